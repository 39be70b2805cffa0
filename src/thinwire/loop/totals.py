"""Numbers over all ranks: sums, and an evaluation that the ranks share."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import count, islice
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from thinwire._base.flat import digest
from thinwire.errors import InputError
from thinwire.loop._division import Division
from thinwire.loop._generators import Generators
from thinwire.loop._loaders import check_undivided, is_plain, made_generators
from thinwire.loop._measured import Values, joined, mean, packed, sum_of, unpacked
from thinwire.loop._running import running
from thinwire.loop._same_data import warn_of_unequal
from thinwire.loop._talk import AbstractTalk
from thinwire.loop.public import rank, size
from thinwire.loop.sharding import ShardedLoader
from thinwire.seeds import seed_for
from thinwire.tasks.fingerprint import data_fingerprint
from thinwire.wire.packet import DTYPES

__all__ = ["evaluate", "total"]

Measure: TypeAlias = Callable[..., Any]


def total(**numbers: Any) -> dict[str, Any]:
    """The sum of each number over all ranks, the same on every rank.

        found = tw.total(correct=correct, count=len(y))
        accuracy = found["correct"] / found["count"]

    Whole numbers are summed exactly, others with one rounding at the end. Tensors of several
    elements are summed by element. All ranks call, between `distribute` and `finish`. Blocks.

    Raises:
        InputError: no number, or no way to the other ranks.
    """
    talk = _talk()
    if talk is None and size() > 1:
        raise InputError(
            "total() needs the other ranks: call it on all of them, after tw.distribute() and "
            "before tw.finish()"
        )
    own = {key: packed(_checked(key, value)) for key, value in numbers.items()}
    told = [own] if talk is None else talk.share(own, "total")
    if any(each.keys() != own.keys() for each in told):
        names = " / ".join(", ".join(each) for each in told)
        raise InputError(f"total() was given other names on other ranks: {names}")
    return {key: sum_of([unpacked(each[key]) for each in told]) for key in own}


def evaluate(
    model: nn.Module,
    data: Iterable[Any],
    measure: Measure,
    metric: Callable[..., Any] | None = None,
) -> Any:
    """Test a model on data that the ranks share out, with the result of a single process.

        accuracy = tw.evaluate(model, tests, lambda x, y: model(x).argmax(dim=1) == y)

    The model is in eval mode and without gradients meanwhile, on all ranks with rank 0's parameters
    and buffers; afterwards it and all random generators are as they were. Batches stay whole: have
    as many as ranks, or more. All ranks call, between `distribute` and `finish`. Blocks. At other
    times there is no way to the other ranks, and each goes through all the data itself.

    Args:
        model: for several, a `torch.nn.ModuleList` of them.
        data: a DataLoader that isn't divided, or any other batches, the same on all ranks.
        measure: called with what a batch consists of. Gives a value for each sample (a tensor, of
            which each element counts alike), or a number, which counts for each sample of the
            batch; or several by name, in a dict.
        metric: called with the values of all samples, in the order of the data, by name where they
            have names; by default their mean. For what is no mean, such as an AUC.

    Returns:
        What `metric` does, or the mean, exact but for the rounding in `measure`; by name where
        `measure` gives names.

    Raises:
        InputError: no samples, or data that are divided already.
    """
    talk = _talk()
    place = (0, 1) if talk is None else (rank(), size())
    found: dict[str, Values] = {}
    whole = data.whole if isinstance(data, ShardedLoader) else data
    if isinstance(whole, DataLoader):
        check_undivided(whole)
    if talk is not None and not getattr(whole, "_compared", False):
        marks = talk.share([data_fingerprint(getattr(whole, "dataset", whole))], "evaluated data")
        if not place[0]:
            warn_of_unequal(marks)
        if isinstance(whole, DataLoader):  # once: from now on its caches differ by rank
            vars(whole)["_compared"] = True
    with _borrowed(model, talk), _undisturbed(model, whole):
        for batch in _seeded(_part(whole, *place), *place):
            values = measure(*batch) if isinstance(batch, list | tuple) else measure(batch)
            named = values if isinstance(values, Mapping) else {"": values}
            for name, value in named.items():
                found.setdefault(name, Values(metric is not None)).add(value, batch)
    own = {name: values.packed() for name, values in found.items()}
    told = [own] if talk is None else talk.share(own, "evaluation")
    names = list(dict.fromkeys(name for each in told for name in each))
    if not names:
        raise InputError("evaluate() was given no data")
    parts = {name: [each[name] for each in told if name in each] for name in names}
    if metric is None:
        means = {name: mean(part) for name, part in parts.items()}
        return means[""] if names == [""] else means
    every = {name: joined(part) for name, part in parts.items()}
    return metric(every[""]) if names == [""] else metric(**every)


def _checked(name: str, value: Any) -> Any:
    """A number, or a tensor of several."""
    if isinstance(value, np.generic) or (isinstance(value, torch.Tensor) and value.numel() == 1):
        value = value.item()
    if isinstance(value, int | float | torch.Tensor):
        return value
    raise InputError(
        f"total({name}={value!r}): a {type(value).__name__}; allowed: numbers, tensors"
    )


def _talk() -> AbstractTalk | None:
    """The way to the other ranks; None where there are none, or no loop."""
    return running[0].talk if running and running[0].comm.size > 1 else None


# The part of a rank.


def _part(data: Iterable[Any], rank: int, size: int) -> Iterable[Any]:
    """Every `size`-th batch. Of a dataset with indices, the others aren't read."""
    if size == 1:
        return data
    if (
        not isinstance(data, DataLoader)
        or not is_plain(data)
        or isinstance(data.dataset, IterableDataset)
    ):
        return islice(data, rank, None, size)
    part: ShardedLoader[Any] | None = vars(data).get("_part")
    if part is None:
        division = Division(rank=rank, size=size, step=size, whole=True, even=False)
        part = ShardedLoader(data, division, seed=0)
        if data.persistent_workers:
            vars(data)["_part"] = part
    return part


@contextlib.contextmanager
def _undisturbed(model: nn.Module, data: Any) -> Iterator[None]:
    """Within: eval mode, no gradients, and random numbers that leave the training's alone."""
    made = made_generators(data) if isinstance(data, DataLoader) else ()
    generators = Generators(made=made)
    device = next((p.device for p in model.parameters()), torch.device("cpu"))
    more = device.type not in ("cpu", "meta")
    modes = [(module, module.training) for module in model.modules()]
    with (
        torch.no_grad(),
        generators.at(generators.seeded(0)),
        torch.random.fork_rng([device] if more else [], device_type=device.type if more else None),
    ):
        model.eval()
        try:
            yield
        finally:
            model.train(modes[0][1])  # some modules do more in it than to take note
            for module, mode in modes:
                module.training = mode


def _seeded(batches: Iterable[Any], first: int, step: int) -> Iterator[Any]:
    """The batches, numbered; what one draws on the CPU is the same whoever tests it."""
    left, end = iter(batches), object()
    for number in count(first, step):
        seed = seed_for(0, "evaluation", number)
        torch.default_generator.manual_seed(seed)
        np.random.seed(seed & 0xFFFFFFFF)
        random.seed(seed)
        batch = next(left, end)
        if batch is end:
            return
        yield batch


@contextlib.contextmanager
def _borrowed(model: nn.Module, talk: AbstractTalk | None) -> Iterator[None]:
    """Within: all ranks have rank 0's parameters and buffers. Only what differs is sent."""
    groups: dict[Any, list[torch.Tensor]] = {}
    for kind, tensors in enumerate((model.parameters(), model.buffers()) if talk else ()):
        for tensor in tensors:
            if tensor.dtype in DTYPES:
                groups.setdefault((kind, tensor.dtype), []).append(tensor.data)
    changed = []
    try:
        if talk is not None:
            own = [torch.cat([t.reshape(-1).cpu() for t in group]) for group in groups.values()]
            told = talk.share([digest(each) for each in own], "evaluated model")
            for index, (group, kept) in enumerate(zip(groups.values(), own, strict=True)):
                if any(marks[index] != told[0][index] for marks in told):
                    talk.broadcast(theirs := kept.clone(), index)
                    changed.append((group, kept))
                    _write(group, theirs)
        yield
    finally:
        for group, kept in changed:
            _write(group, kept)


def _write(tensors: list[torch.Tensor], flat: torch.Tensor) -> None:
    for tensor, part in zip(tensors, flat.split([t.numel() for t in tensors]), strict=True):
        tensor.copy_(part.view(tensor.shape))
