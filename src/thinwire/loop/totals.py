"""Numbers over all ranks: sums, and an evaluation that the ranks share."""

from __future__ import annotations

import contextlib
import math
import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from fractions import Fraction
from itertools import count, islice, zip_longest
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from thinwire.errors import InputError
from thinwire.loop.base._control import Control
from thinwire.loop.base._generators import Generators
from thinwire.loop.base._place import rank, size
from thinwire.loop.core._catching_up import catch_up
from thinwire.loop.core._running import running
from thinwire.loop.data._checks import warn_of_unequal
from thinwire.loop.data._loaders import Division, check_undivided, is_plain, made_generators
from thinwire.loop.record._journal import num_samples
from thinwire.loop.sharding import ShardedLoader
from thinwire.loop.shared._own_loop import shared_model
from thinwire.seeds import seed_for
from thinwire.tasks.fingerprint import data_fingerprint

Measure: TypeAlias = Callable[..., Any]


def total(**numbers: Any) -> dict[str, Any]:
    """Sum each number over all ranks, and return the sums by name on every rank.

        found = tw.total(correct=correct, count=len(y))
        accuracy = found["correct"] / found["count"]

    Whole numbers are summed exactly, others with one rounding at the end. Tensors of several
    elements are summed by element. Call it on all ranks, between `distribute` and `finish`. Blocks.

    Raises:
        InputError: a value is not a number, or the ranks are not connected.
    """
    control = _control()
    if control is None and size() > 1:
        raise InputError(
            "total() needs the other ranks: call it on all of them, after tw.distribute() and "
            "before tw.finish()"
        )
    own = {key: packed(_checked(key, value)) for key, value in numbers.items()}
    told = [own] if control is None else control.share(own, "total")
    if any(each.keys() != own.keys() for each in told):
        names = " / ".join(", ".join(each) for each in told)
        raise InputError(f"total() was given different names on different ranks: {names}")
    return {key: sum_of([unpacked(each[key]) for each in told]) for key in own}


def evaluate(
    model: nn.Module,
    data: Iterable[Any],
    measure: Measure,
    metric: Callable[..., Any] | None = None,
) -> Any:
    """Evaluate a model on batches that are divided among the ranks; all ranks get the result.

        accuracy = tw.evaluate(model, tests, lambda x, y: model(x).argmax(dim=1) == y)

    All ranks evaluate one model, in eval mode and without gradients. If the ranks' parameters
    differ after local steps, their mean is evaluated, with rank 0's buffers. Only tensors that
    differ are sent. Afterwards the model and all random generators are as they were. Batches are
    not split, so have at least as many as ranks.

    Between `distribute` and `finish`, call it on all ranks; it blocks. At other times the ranks
    are not connected, and each evaluates all the data itself.

    Args:
        model: the module to evaluate. Pass several as a `torch.nn.ModuleList`.
        data: a DataLoader that isn't divided, or any other batches, the same on all ranks.
        measure: a function that is called with the parts of a batch, such as `x, y`. It returns a
            tensor with a value for each sample, in which all elements count equally. It may also
            return one number that stands for every sample of the batch, or a dict of such results.
        metric: a function for a result that is not a mean, such as an AUC. It gets the values of
            all samples in the order of the data, by name if `measure` returns a dict. By default
            the values are averaged.

    Returns:
        The result of `metric`, or else the mean, which is exact except for rounding in `measure`.
        If `measure` returns a dict, the means are a dict too.

    Raises:
        InputError: no samples, or data that are divided already.
    """
    control = _control()
    place = (0, 1) if control is None else (rank(), size())
    found: dict[str, Values] = {}
    whole = data.whole if isinstance(data, ShardedLoader) else data
    if isinstance(whole, DataLoader):
        check_undivided(whole)
    if control is not None and not getattr(whole, "_compared", False):
        marks = control.share(
            [data_fingerprint(getattr(whole, "dataset", whole))], "evaluated data"
        )
        if not place[0]:
            warn_of_unequal(marks)
        if isinstance(whole, DataLoader):  # once: from now on its caches differ by rank
            vars(whole)["_compared"] = True
    with shared_model(model), _undisturbed(model, whole):
        for batch in _seeded(_part(whole, *place), *place):
            values = measure(*batch) if isinstance(batch, list | tuple) else measure(batch)
            named = values if isinstance(values, Mapping) else {"": values}
            for name, value in named.items():
                found.setdefault(name, Values(metric is not None)).add(value, batch)
    own = {name: values.packed() for name, values in found.items()}
    told = [own] if control is None else control.share(own, "evaluation")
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


def _control() -> Control | None:
    """The way to the other ranks; None where there are none, or no loop. All ranks call. Blocks."""
    catch_up()
    return running[0].control if running and running[0].comm.size > 1 else None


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
        torch.random.fork_rng([device] if more else [], device_type=device.type if more else "cpu"),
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


class Values:
    """What was measured batch after batch: its sum and number, or all of it.

    Args:
        keep: all of it.
    """

    def __init__(self, keep: bool):
        self._keep = keep
        self._kept: list[Any] = []
        self._sum: Fraction | float = Fraction(0)
        self._count = 0

    def add(self, value: Any, batch: Any) -> None:
        """Add a batch's.

        Args:
            value: a tensor of a value for each sample, or one number for all.
            batch: whose samples the number counts for.

        Raises:
            InputError: one number where that is not enough.
        """
        value = torch.as_tensor(value).detach().cpu()
        count = value.numel() if value.dim() else num_samples(batch)
        if not value.dim() and (self._keep or not count):
            raise InputError(
                "measure returned one number for a batch, but a value for each sample is needed: "
                + ("`metric` takes all of them" if self._keep else "the batch holds no tensor")
            )
        if self._keep:
            self._kept.append(packed(value))
            return
        found = value.double() if value.is_floating_point() else value
        self._sum += _exact(found.sum().item()) * (1 if value.dim() else count)
        self._count += count

    def packed(self) -> list[Any]:
        """For `mean` or `joined`, as numbers, texts and lists."""
        return self._kept if self._keep else [str(self._sum), self._count]


def _exact(number: Any) -> Fraction | float:
    """As a fraction, so that sums don't depend on their order; NaN and infinities as they are."""
    try:
        return Fraction(number)
    except (ValueError, OverflowError):
        return float(number)


def mean(parts: Sequence[list[Any]]) -> float:
    """Of what all ranks have measured; NaN of no values, as in torch."""
    count = sum(part[1] for part in parts)
    return float(sum(_exact(part[0]) for part in parts) / count) if count else math.nan


def joined(parts: Sequence[list[Any]]) -> torch.Tensor:
    """All that the ranks have kept, in the order of the data, which they had batch by batch."""
    rounds = zip_longest(*parts)
    return torch.cat([unpacked(each) for batches in rounds for each in batches if each is not None])


def packed(value: Any) -> Any:
    """A number as it is, a tensor as its type, shape and bytes."""
    if not isinstance(value, torch.Tensor):
        return value
    flat = value.detach().cpu().contiguous().view(-1)
    data = flat.view(torch.uint8).numpy().tobytes()
    return [str(value.dtype).removeprefix("torch."), list(value.shape), data]


def unpacked(value: Any) -> Any:
    """What `packed` was given."""
    if not isinstance(value, list):
        return value
    name, shape, data = value
    flat = torch.tensor(bytearray(data), dtype=torch.uint8, device="cpu")
    return flat.view(getattr(torch, name)).view(shape)


def sum_of(values: Sequence[Any]) -> Any:
    """Of numbers, rounded once, or of tensors."""
    if isinstance(values[0], torch.Tensor):
        return torch.stack(list(values)).sum(dim=0)
    if all(isinstance(value, int) for value in values):
        return sum(values)
    return float(sum(map(_exact, values)))
