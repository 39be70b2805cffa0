"""Whatever an own loop evaluates, writes, loads or ends with is the model that all ranks share."""

from __future__ import annotations

import warnings

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import thinwire as tw
from thinwire._base.flat import for_mean
from thinwire.loop.core._running import running_loop
from thinwire.loop.shared import _mean
from thinwire.loop.shared._sharing import LocalModelWarning
from thinwire.testing.processes import run_processes

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

X = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))


def pair(dtype=torch.float32, lr=0.1):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 64), nn.BatchNorm1d(64), nn.Linear(64, 2)).to(dtype)
    return model, torch.optim.SGD(model.parameters(), lr=lr)


def step(model, optimizer, number):
    x = torch.randn(8, 4, generator=torch.Generator().manual_seed(10 * number + tw.rank()))
    optimizer.zero_grad()
    model(x.to(model[0].weight.dtype)).sub(1).square().mean().backward()
    optimizer.step()


def state(model):
    return {name: x.tolist() for name, x in model.state_dict().items()}


def evaluated(rank):
    """A base of 400 kB is frozen; one small frozen tensor has changed on rank 1."""
    model, optimizer = pair()
    model.base = nn.Parameter(torch.ones(100_000), requires_grad=False)
    model.scale = nn.Parameter(torch.ones(2), requires_grad=False)
    with tw.distribute(model, optimizer, method="localsgd", every=4):
        for number in range(2):
            step(model, optimizer, number)
        model.scale.data += rank
        own, meter = state(model), running_loop("the test").comm.meter
        sent = meter.sent
        outputs = tw.evaluate(model, X.split(2), lambda x: model(x) * model.scale, lambda y: y)
        return own, outputs.tolist(), meter.sent - sent, state(model) == own


def ended(method, **settings):
    model, optimizer = pair()
    with tw.distribute(model, optimizer, method=method, **settings):
        for steps in tw.rounds(6):
            for number in steps:
                step(model, optimizer, number)
        if not tw.rank() and method == "localsgd":
            model[2].bias.data += 3
    return state(model)


def loaded(method, ranks):
    """Weights are loaded after distribute(); with a rate of 0 they must stay."""
    model, optimizer = pair(lr=0.0)
    with (
        warnings.catch_warnings(record=True, action="always") as said,
        tw.distribute(model, optimizer, method=method),
    ):
        if tw.rank() in ranks:
            model[2].load_state_dict({"weight": torch.ones(2, 64), "bias": torch.ones(2)})
        for number in range(3):
            step(model, optimizer, number)
        during = model[2].bias.tolist()
    return during + model[2].bias.tolist(), [str(x.message) for x in said if "first step" in str(x)]


def written(folder):
    _mean._OWN_LOOP_PATIENCE = 60.0  # all ranks come, however busy the machine is
    model, optimizer = pair()
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("default")
        with tw.distribute(model, optimizer, method="localsgd", every=4):
            for number in range(1, 8):
                step(model, optimizer, number)
                if number in (2, 3, 4):
                    torch.save(model.state_dict(), folder / f"step{number}")
                    tw.save(folder.parent / "checkpoints")
                if number == 5:
                    save_file(model[0].state_dict(), folder / "part")
                    torch.save({"optimizer": optimizer.state_dict(), "x": X}, folder / "other")
                    torch.save([model.state_dict(), tw.state_dict()], folder / "to resume")
        torch.save(model.state_dict(), folder / "last")
    return [str(x.message) for x in said if x.category is LocalModelWarning]


def saved_last(folder, steps, **settings):
    """After 6 steps rank 1 ends, and the others save. Also counts this rank's copies."""
    (model, optimizer), copies, on_host = pair(), [], _mean.Weights.on_host

    def counting(weights, *args):
        made = on_host(weights, *args)
        copies.append(made.params["0.weight"].data_ptr() != model[0].weight.data_ptr())
        return made

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_mean.Weights, "on_host", counting)
        with tw.distribute(model, optimizer, method="streaming", fragments=1, **settings):
            for numbers in tw.rounds(steps[tw.rank()]):
                for number in numbers:
                    step(model, optimizer, number)
                if running_loop("the test").steps == 6:
                    own = model[0].weight.tolist()
                    if tw.rank() != 1:
                        torch.save(model.state_dict(), folder / "at 6")
    saved = torch.load(folder.parent / "0" / "at 6")["0.weight"].tolist()
    return own, saved, sum(copies)


def averaged_halves(method):
    model, optimizer = pair(torch.bfloat16, lr=0.0)
    before = model[0].weight.clone()
    with tw.distribute(model, optimizer, method=method):
        for number in range(8):
            step(model, optimizer, number)
            tw.log(loss=1.0)
    return torch.equal(model[0].weight, before)


def everything(rank, size, folder):
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    (own := folder / str(rank)).mkdir()
    return {
        "evaluated": evaluated(rank),
        "ended": [ended("ssgd"), ended("localsgd", every=3, pace="speed"), ended("easgd")],
        "loaded on one": [loaded(method, [0]) for method in ("ssgd", "diloco", "wfbp")],
        "loaded on all": [loaded(method, range(3)) for method in ("ps", "asgd", "adsp")],
        "written": written(own),
        "equal": saved_last(own, (6, 6, 6), every=6, delay=2),
        "by speed": saved_last(own, (6, 6, 6), every=6, delay=2, pace="speed"),
        "one goes on": saved_last(own, (6, 6, 12), every=6, delay=2),
        "halves": {m: averaged_halves(m) for m in ("localsgd", "adacomm", "postlocal", "saps")},
    }


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    results = run_processes(everything, 3, tmp_path_factory.mktemp("files"), deadline=120)
    assert all(isinstance(each, dict) for each in results), results
    return results


def test_an_evaluation_inside_a_round_scores_the_mean_and_sends_no_frozen_base(found):
    states, outputs, sent, restored = zip(*(each["evaluated"] for each in found), strict=True)
    model = pair()[0].eval()
    model.load_state_dict({k: torch.tensor(states[0][k]) for k in model.state_dict()})
    for name, param in model.named_parameters():
        param.data = torch.tensor([each[name] for each in states]).mean(0)
    assert outputs[0] == outputs[1] == outputs[2]
    torch.testing.assert_close(torch.tensor(outputs[0]), model(X).detach())
    assert max(sent) < 20_000
    assert all(restored)


def test_all_ranks_end_with_one_state_dict(found):
    assert found[0]["ended"] == found[1]["ended"] == found[2]["ended"]


def test_weights_that_only_rank_0_loads_reach_all_ranks(found):
    for each in found:
        assert [weights for weights, _ in each["loaded on one"]] == [[1.0] * 4] * 3
    for _, (warning,) in found[0]["loaded on one"]:
        assert "rank 1, 2 had other weights than rank 0 ('2.weight' and 1 more)" in warning


def test_weights_that_are_loaded_after_distribute_reach_the_server(found):
    assert [each["loaded on all"] for each in found] == [[([1.0] * 4, [])] * 3] * 3


def test_no_file_of_an_own_loop_gets_a_warning(found):
    assert [each["written"] for each in found] == [[]] * 3


@pytest.mark.parametrize(("case", "copies"), [("equal", 0), ("by speed", 0), ("one goes on", 1)])
def test_a_rank_that_has_ended_copies_its_weights_only_if_others_go_on(found, case, copies):
    own, saved, made = zip(*(each[case] for each in found), strict=True)
    assert own[0] != own[1]
    torch.testing.assert_close(torch.tensor(saved[0]), torch.tensor(own).mean(0))
    assert made[1] == copies


def test_the_mean_of_equal_bfloat16_models_is_that_model(found):
    assert found[0]["halves"] == dict.fromkeys(found[0]["halves"], True)


def test_only_the_plain_mean_of_two_ranks_travels_in_half_precision():
    x = torch.ones(1, dtype=torch.bfloat16)
    found = [for_mean(x, size, share).itemsize for size, share in ((2, 0.5), (2, 0.75), (3, 0.5))]
    assert found == [2, 4, 4]
