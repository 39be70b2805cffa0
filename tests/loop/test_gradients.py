"""What a loop may want of gradients that ranks share: weights, skipped steps, norms, numbers."""

from __future__ import annotations

import math
import warnings
from typing import Any

import pytest
import torch
from class_defaults import pinned
from torch import nn
from torch.nn.utils import clip_grad_norm_

import thinwire as tw
from thinwire.errors import InputError
from thinwire.loop.core._running import running_loop
from thinwire.testing.processes import run_processes

AREA = "The training step"


def pair(lr: float = 0.1) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))
    return model, torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9)


def samples(step: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Of all ranks together."""
    draw = torch.Generator().manual_seed(step)
    return torch.randn(10, 6, generator=draw), torch.randint(0, 3, (10,), generator=draw)


def flat(model: nn.Module) -> list[float]:
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()]).tolist()


def weighed(rank: int) -> list[float]:
    """Rank 0 has seven of ten samples, and once all of them."""
    model, optimizer = pair()
    with tw.distribute(model, optimizer):
        for step in range(5):
            x, y = samples(step)
            border = 10 if step == 2 else 7
            own = slice(0, border) if rank == 0 else slice(border, 10)
            optimizer.zero_grad()
            if len(y[own]):
                nn.functional.cross_entropy(model(x[own]), y[own]).backward()
            tw.weigh(len(y[own]))
            optimizer.step()
    return flat(model)


def skipping(rank: int, bad: int | None, method: str) -> tuple[list[float], tuple[int, int]]:
    """Without the third batch, or with a NaN in it on rank 1."""
    model, optimizer = pair()
    settings = {"density": 0.3} if method == "topk" else {}
    with tw.distribute(
        model, optimizer, method=method, non_finite="skip", **pinned(method, settings)
    ):
        for step in range(5):
            if step == 2 and bad is None:
                continue
            x, y = samples(2 * step + rank)
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x), y)
            (loss * (math.nan if (step, rank) == (2, bad) else 1.0)).backward()
            clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
        told = tw.stats()
    return flat(model), (told.steps, told.skipped)


def norms(rank: int) -> list[float]:
    """The norm is read before the step, after it, and from `stats`."""
    model, optimizer = pair()
    with tw.distribute(model, optimizer):
        model(torch.ones(2, 6) * (1 + rank)).sum().backward()
        tw.exchange()
        before = nn.utils.get_total_norm([p.grad for p in model.parameters()])
        optimizer.step()
        sent = tw.stats().sent
        after = nn.utils.get_total_norm([p.grad for p in model.parameters()])
        assert tw.stats().sent == sent
        found = [float(before), float(after), tw.stats().grad_norm]
        tw.digests()  # a rank that ended now would be sent an answer, between the other's readings
    return found


def clipped_with_own_layer(rank: int) -> list[float]:
    """Only rank 1 uses the last layer, and no `zero_grad` has given rank 0 a gradient of it."""
    model, optimizer = pair()
    with tw.distribute(model, optimizer):
        (model if rank else model[0])(torch.ones(6)).sum().backward()
        clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        return flat(model)


def astray(rank: int) -> tuple[list[float], list[str]]:
    """Rank 1 changes its parameters behind everybody's back."""
    model, optimizer = pair()
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        with tw.distribute(model, optimizer):
            for _step in range(3):
                optimizer.zero_grad()
                model(torch.ones(2, 6)).sum().backward()
                optimizer.step()
            if rank == 1:
                model[0].bias.data.add_(1.0)
    return flat(model), [str(w.message) for w in said]


def counted(rank: int) -> dict[str, float | None]:
    model, optimizer = pair()
    with tw.distribute(model, optimizer):
        for step in range(4):
            optimizer.zero_grad()
            model(torch.ones(2, 6) + step).sum().backward()
            optimizer.step()
    return tw.stats()._asdict()


def local_overflow(rank: int, method: str, way: str) -> tuple[Any, ...]:
    """Rank 1 overflows inside a round, rank 0 at its end. "by hand" is the reference: steps without
    any gradient, which torch's optimizers pass over."""
    model, optimizer = pair()
    scaler, calls = torch.amp.GradScaler("cpu", enabled=way in ("scaler", "norm")), []
    rule = "skip" if way == "skip" else "raise"
    settings = pinned(method, {"every": 6})
    with tw.distribute(model, optimizer, method=method, non_finite=rule, **settings):
        plain_step = optimizer.step  # as Accelerate finds out whether to step the scheduler
        optimizer.step = lambda: calls.append(plain_step())
        for step in range(12):
            bad = (step, rank) in ((2, 1), (5, 0))
            x, y = samples(2 * step + rank)
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x), y)
            if not (bad and way == "by hand"):
                scaler.scale(loss * (math.inf if bad else 1.0)).backward()
            scaler.unscale_(optimizer)
            if clip_grad_norm_(model.parameters(), 1.0).isfinite() or way != "norm":
                scaler.step(optimizer)
            scaler.update()
            if step == 9:
                # The check of the first batches sends beside the loop, whenever its turn comes.
                running_loop("the test")._first_batches._task.wait()
                messages = tw.stats().messages
    return flat(model), messages, tw.stats().steps, len(calls), tw.stats().skipped


def uneven_scaled(rank: int) -> list[float]:
    """Rank 1 has ended when rank 0 overflows."""
    model, optimizer = pair()
    scaler = torch.amp.GradScaler("cpu")
    with tw.distribute(model, optimizer, method="ddp"):
        for step in range(2 if rank else 5):
            optimizer.zero_grad()
            scaler.scale(model(torch.ones(6)).sum() * (math.inf if step == 3 else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
    assert all(state["momentum_buffer"].abs().max() < 99 for state in optimizer.state.values())
    return flat(model)


def compiled(rank: int) -> None:
    """Tracing a method's program would warn of its fibres."""
    model, optimizer = pair()
    with warnings.catch_warnings(record=True) as said, tw.distribute(model, optimizer):
        torch.compile(model, backend="eager")(torch.ones(6)).sum().backward()
        torch.compile(lambda: optimizer.step(), backend="eager")()
    assert not [str(each.message) for each in said if "greenlet" in str(each.message)]
    assert tw.stats().steps == 1


LOCAL = ("diloco", "localsgd", "sparseloco", "slowmo", "fedavg")
WAYS = ("by hand", "scaler", "norm", "skip")


def unlike_precision(rank: int) -> tuple[list[float], int]:
    """Only rank 0 has a scaler. It overflows in an unclipped step and in a clipped one."""
    model, optimizer = pair()
    scaler, calls = torch.amp.GradScaler("cpu", enabled=rank == 0), []
    with tw.distribute(model, optimizer):
        plain_step = optimizer.step
        optimizer.step = lambda: calls.append(plain_step())
        for step in range(4):
            x, y = samples(2 * step + rank)
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x), y)
            scaler.scale(loss * (1.0 if rank or step % 2 else math.inf)).backward()
            if step >= 2:
                scaler.unscale_(optimizer)
                clip_grad_norm_(model.parameters(), 0.1)
            scaler.step(optimizer)
            scaler.update()
    return flat(model), len(calls)


def one_scaler(rank: int, method: str = "ssgd") -> str:
    model, optimizer = pair()
    scaler = torch.amp.GradScaler("cpu", enabled=rank == 0)
    try:
        with tw.distribute(model, optimizer, method=method):
            scaler.scale(model(torch.ones(2, 6)).sum()).backward()
            scaler.step(optimizer)
    except Exception as error:
        return str(error)
    return "nothing was said"


def kept_step(rank: int) -> tuple[str, bool]:
    """The error, and whether the weights are still the first ones."""
    model, optimizer = pair()
    step, first = optimizer.step, flat(model)
    try:
        with tw.distribute(model, optimizer, method="ssgd"):
            model(samples(rank)[0]).sum().backward()
            step()
    except InputError as error:
        is_untouched = flat(model) == first
        step()  # the optimizer is an ordinary one again
        return str(error), is_untouched
    return "nothing was said", False


def everything(rank: int, size: int) -> dict[str, Any]:
    torch.set_num_threads(1)
    compiled(rank)
    return {
        "weighed": weighed(rank),
        "skipped": [skipping(rank, 1, method) for method in ("ssgd", "topk")],
        "left out": [skipping(rank, None, method) for method in ("ssgd", "topk")],
        "norms": norms(rank),
        "own layer": clipped_with_own_layer(rank),
        "astray": astray(rank),
        "kept step": kept_step(rank),
        "counted": counted(rank),
        "local": {m: [local_overflow(rank, m, way) for way in WAYS] for m in LOCAL},
        "uneven": uneven_scaled(rank),
        "one scaler": unlike_precision(rank),
        "one scaler, ddp": one_scaler(rank, "ddp"),
    }


@pytest.fixture(scope="module")
def found() -> list[dict[str, Any]]:
    results = run_processes(everything, 2, env={"OMP_NUM_THREADS": "1"}, deadline=120)
    for result in results:
        assert isinstance(result, dict), result
    return results


distributed = pytest.mark.distributed


@distributed
def test_a_step_that_was_taken_before_the_method_is_refused(found):
    for result in found:
        error, is_untouched = result["kept step"]
        assert "each rank would train by itself" in error
        assert is_untouched


@distributed
@pytest.mark.support(
    AREA, "unequal batches that count by their samples or tokens (`tw.weigh`)", "works"
)
def test_a_weighed_step_is_one_process_step_on_all_samples(found):
    model, optimizer = pair()
    for step in range(5):
        x, y = samples(step)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
    assert found[0]["weighed"] == found[1]["weighed"]
    expected = torch.tensor(flat(model))  # sums of ten float32 in another order
    torch.testing.assert_close(torch.tensor(found[0]["weighed"]), expected, rtol=1e-5, atol=1e-6)


@distributed
@pytest.mark.support(
    AREA, 'a NaN on one rank that skips the step on all (`non_finite="skip"`)', "works"
)
def test_a_step_skipped_for_a_nan_leaves_parameters_and_memories_alone(found):
    for skipped, left_out in zip(found[0]["skipped"], found[0]["left out"], strict=True):
        assert skipped[0] == left_out[0]
        assert skipped[1] == (4, 1)
        assert left_out[1] == (4, 0)
    assert found[0]["skipped"] == found[1]["skipped"]


@distributed
def test_the_norm_is_that_of_the_exchanged_gradient_and_reading_it_sends_nothing(found):
    assert found[0]["norms"] == found[1]["norms"]
    before, after, told = found[0]["norms"]
    assert before == after == pytest.approx(told)


@distributed
@pytest.mark.support(
    "Starting and ending", "replicas that differ at the end: brought back, and said", "works"
)
def test_replicas_that_went_astray_are_brought_back_with_a_warning(found):
    (first, said), (second, also) = (each["astray"] for each in found)
    assert first == second
    assert any("rank 1 differed from rank 0's" in text for text in said)
    assert said == also


@distributed
@pytest.mark.support(AREA, "bytes sent, foreseen and counted, waiting, norm (`tw.stats`)", "works")
def test_what_was_sent_is_what_the_method_foresees_and_can_be_read_after_the_end(found):
    for each in found:
        told = each["counted"]
        assert told["steps"] == 4
        assert told["predicted"] > 4 * 4 * 83
        # Beside the gradients, settings are compared once.
        assert told["predicted"] < told["sent"] < told["predicted"] + 2000


@distributed
def test_beside_a_rank_without_a_scaler_an_overflow_counts_as_a_gradient_of_zero(found):
    model, optimizer = pair()
    for step in range(4):
        optimizer.zero_grad()
        for rank in (0, 1) if step % 2 else (1,):
            x, y = samples(2 * step + rank)
            (nn.functional.cross_entropy(model(x), y) / 2).backward()
        if step >= 2:
            clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
    for results in found:
        assert results["one scaler"] == (pytest.approx(flat(model), abs=1e-6), 4)


@distributed
def test_a_method_that_sums_scaled_gradients_refuses_a_scaler_on_one_rank_only(found):
    for each in found:
        assert "only rank 0 has an enabled GradScaler" in each["one scaler, ddp"]


@distributed
@pytest.mark.parametrize("method", LOCAL)
def test_an_overflow_in_a_local_step_sends_nothing_and_the_step_counts(found, method):
    for each in found:
        (weights, messages, *_), *others = each["local"][method]
        assert others == [(weights, messages, 12, 12, 1)] * 3


@distributed
def test_a_rank_that_has_ended_applies_no_scaled_gradient(found):
    assert found[0]["uneven"] == found[1]["uneven"] != flat(pair()[0])


def test_settings_that_a_method_can_not_follow_are_refused():
    model, optimizer = pair()
    with pytest.raises(InputError, match="sends gradients during backward"):
        tw.distribute(model, optimizer, method="wfbp", clipping="own")
    with pytest.raises(InputError, match="a server takes the steps"):
        tw.distribute(model, optimizer, method="asgd", clipping="exchanged")
    with pytest.raises(InputError, match="clipping = 'exchange'; did you mean 'exchanged'"):
        tw.distribute(model, optimizer, clipping="exchange")  # pyright: ignore[reportArgumentType]
    with (
        pytest.raises(InputError, match="can't be used with LocalSGD"),
        tw.distribute(model, optimizer, method="localsgd"),
    ):
        tw.weigh(3)


@distributed
def test_clipping_counts_a_layer_that_only_another_rank_has_used(found):
    model, optimizer = pair()
    ((model(torch.ones(6)).sum() + model[0](torch.ones(6)).sum()) / 2).backward()
    clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    assert found[0]["own layer"] == found[1]["own layer"] == pytest.approx(flat(model), abs=1e-7)


@pytest.mark.parametrize("method", ["ssgd", "bytescheduler"])
def test_a_layer_without_a_gradient_leaves_the_bits_of_the_clipped_norm(method):
    """With the unused layer's two zeros among the norms, about one total in 14 rounds otherwise."""

    def totals(model, optimizer):
        for step in range(100):
            optimizer.zero_grad()
            model[2](torch.randn(8, generator=torch.Generator().manual_seed(step))).sum().backward()
            yield clip_grad_norm_(model.parameters(), 0.1).item()
            optimizer.step()

    with tw.distribute(*pair(), method=method) as both:
        found = list(totals(*both))
    assert found == list(totals(*pair()))
