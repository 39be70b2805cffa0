"""What users do with a model works in the middle of a training, and does not disturb it."""

from __future__ import annotations

import copy
import io
import pickle
import warnings
from collections.abc import Callable
from multiprocessing.reduction import ForkingPickler
from typing import Any

import pytest
import torch
import torch.distributed as dist
from class_defaults import pinned
from torch import multiprocessing, nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.errors import InputError
from thinwire.testing.processes import run_processes

STEPS = 6
AREA = "The model"
METHODS: list[tuple[str, dict[str, Any]]] = [("topk", {"density": 0.3}), ("wfbp", {})]


def network() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 200), nn.Tanh(), nn.Linear(200, 3))


def loss_of(model: nn.Module, step: int) -> torch.Tensor:
    draw = torch.Generator().manual_seed(100 * step + tw.rank())
    x, y = torch.randn(8, 6, generator=draw), torch.randint(0, 3, (8,), generator=draw)
    return nn.functional.cross_entropy(model(x).float(), y)


def nothing(model: nn.Module, step: int) -> None:
    """The reference."""


def copied(model: nn.Module, step: int) -> None:
    """Copies are apart, train by themselves, and carry nothing of ours."""
    for twin in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        assert not twin._forward_pre_hooks
        assert torch.equal(flat(twin), flat(model))
        twin.zero_grad()
        loss_of(twin, step).backward()
        torch.optim.SGD(twin.parameters(), lr=0.5).step()
        assert not torch.equal(flat(twin), flat(model))


def averaged(model: nn.Module, step: int) -> None:
    average = torch.optim.swa_utils.AveragedModel(model)
    average.update_parameters(model)
    with torch.no_grad():
        torch.testing.assert_close(average(torch.ones(1, 6)), model(torch.ones(1, 6)))


def saved(model: nn.Module, step: int) -> None:
    """A part is as large as it would be in a plain script, and so is the whole."""
    for part, reference in ((model[2], network()[2]), (model, network())):
        assert abs(size_of(part.state_dict()) - size_of(reference.state_dict())) < 200
        assert abs(size_of(part) - size_of(reference)) < 400


def size_of(what: Any) -> int:
    torch.save(what, file := io.BytesIO())
    return len(file.getvalue())


def moved_and_back(model: nn.Module, step: int) -> None:
    model.double()
    model.float()


def loaded(model: nn.Module, step: int) -> None:
    model.load_state_dict({k: v.clone() for k, v in model.state_dict().items()})


def shared(model: nn.Module, step: int) -> None:
    """Another process that has the model sees each later step."""
    if step == 2:
        model.share_memory()
        _seen_elsewhere[tw.rank()] = pickle.loads(bytes(ForkingPickler.dumps(model[0].weight)))
    else:
        assert torch.equal(_seen_elsewhere[tw.rank()], model[0].weight)


_seen_elsewhere: dict[int, torch.Tensor] = {}

USES: list[Callable[[nn.Module, int], None]] = [
    copied, averaged, saved, moved_and_back, loaded, shared
]  # fmt: skip


def flat(model: nn.Module) -> torch.Tensor:
    return torch.cat([p.detach().reshape(-1) for p in model.parameters()])


def train(
    method: str, settings: dict[str, Any], use: Callable[[nn.Module, int], None] = nothing
) -> list[float]:
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    with tw.distribute(model, optimizer, method=method, progress=True, **pinned(method, settings)):
        for step in range(STEPS):
            optimizer.zero_grad()
            loss_of(model, step).backward()
            optimizer.step()
            if step in (2, 4):
                use(model, step)
    use(model, STEPS)
    return flat(model).tolist()


def all_uses(rank: int, size: int) -> dict[str, bool]:
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    multiprocessing.set_sharing_strategy("file_system")
    equal = {}
    for method, settings in METHODS:
        reference = train(method, settings)
        for use in USES:
            equal[f"{method}, {use.__name__}"] = train(method, settings, use) == reference
    return equal


@pytest.mark.support(
    AREA, "`copy.deepcopy`, pickle and `torch.save` during training and after it", "works"
)
@pytest.mark.support(AREA, "an average of the weights (EMA, SWA) made during training", "works")
@pytest.mark.support(AREA, "saving a part of the model: the file holds that part only", "works")
@pytest.mark.support(
    AREA, "`load_state_dict`, `share_memory`, moving and back during training", "works"
)
@pytest.mark.slow
def test_a_model_can_be_used_as_ever_alone():
    found = all_uses(0, 1)
    assert found == dict.fromkeys(found, True)


@pytest.mark.distributed
@pytest.mark.slow
def test_a_model_can_be_used_as_ever_on_two_ranks():
    for found in run_processes(all_uses, 2, env={"OMP_NUM_THREADS": "1"}, deadline=120):
        assert isinstance(found, dict), found
        assert found == dict.fromkeys(found, True)


@pytest.mark.parametrize("whole_vector", [False, True])
def test_a_saved_state_dict_has_the_size_of_the_model(whole_vector: bool, monkeypatch):
    """Also where DLPack exports a slice as its whole storage with an offset, as MPS does."""
    model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(8)))
    plain, export = size_of(model.state_dict()), torch.from_dlpack

    def with_offset(part: torch.Tensor) -> torch.Tensor:
        whole = export(part.new_empty(0).set_(part.untyped_storage()))
        return whole[part.storage_offset() :][: len(part)]

    if whole_vector:
        monkeypatch.setattr(torch, "from_dlpack", with_offset)
    with tw.distribute(model, torch.optim.SGD(model.parameters())):
        assert size_of(model.state_dict()) == pytest.approx(plain, rel=0.05)
        if not whole_vector:
            assert size_of(model[0].state_dict()) < plain / 7


def compiled(before: bool) -> torch.Tensor:
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    forward = torch.compile(model, backend="eager", fullgraph=before) if before else model
    with tw.distribute(forward, optimizer):
        if not before:
            forward = torch.compile(model, backend="eager")
        for step in range(3):
            optimizer.zero_grad()
            loss_of(forward, step).backward()  # pyright: ignore[reportArgumentType]
            optimizer.step()
    return flat(model)


@pytest.mark.slow
@pytest.mark.support(AREA, "`torch.compile`, before `distribute` or after it", "works")
def test_a_model_may_be_compiled_before_or_after(recwarn: pytest.WarningsRecorder):
    plain = network()
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for step in range(3):
        optimizer.zero_grad()
        loss_of(plain, step).backward()
        optimizer.step()
    assert torch.equal(compiled(before=True), flat(plain))
    assert torch.equal(compiled(before=False), flat(plain))
    assert [str(w.message) for w in recwarn if "greenlet" in str(w.message)] == []


def test_a_model_that_was_moved_for_good_is_followed_and_it_is_said():
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with tw.distribute(model, optimizer, method="localsgd", every=2):
        model.double()
        model(torch.ones(1, 6, dtype=torch.float64)).sum().backward()
        before = flat(model).clone()
        with pytest.warns(UserWarning, match="moved or shared during the training"):
            optimizer.step()
        assert flat(model).dtype == torch.float64
        assert not torch.equal(flat(model), before)


def test_a_parameter_that_was_replaced_is_named():
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with tw.distribute(model, optimizer):
        model.load_state_dict({k: v.clone() for k, v in model.state_dict().items()}, assign=True)
        loss_of(model, 0).backward()
        with pytest.raises(InputError, match=r"'0\.weight' was replaced.*assign=True"):
            optimizer.step()


def wrapped_after(rank: int, size: int) -> str:
    dist.init_process_group("gloo")
    model = network()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    try:
        with tw.distribute(model, optimizer):
            loss_of(DistributedDataParallel(model), 0)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    finally:
        dist.destroy_process_group()
    return "nothing was said"


@pytest.mark.distributed
@pytest.mark.support(
    AREA, "`DistributedDataParallel` around a model that is distributed already", "refused"
)
def test_a_wrapper_that_would_exchange_everything_again_is_refused():
    for found in run_processes(wrapped_after, 2):
        assert "wrapped in DistributedDataParallel after distribute()" in str(found)
        assert "tw.ddp_hook" in str(found)
