"""Each rank gets its own part of a loader's data, whatever the loader."""

from __future__ import annotations

import itertools
import pickle
import random
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
    get_worker_info,
)

import thinwire as tw
from thinwire.errors import InputError
from thinwire.loop._position import Position
from thinwire.loop.sharding import _Part

Make = Callable[[], DataLoader]
Join = Callable[[int, int], None]


@pytest.fixture
def join(monkeypatch: pytest.MonkeyPatch) -> Join:
    """Make this process a rank, with random numbers of its own."""

    def join(rank: int, size: int) -> None:
        for name, value in {"RANK": rank, "WORLD_SIZE": size, "MASTER_PORT": 1}.items():
            monkeypatch.setenv(name, str(value))
        seed_all(100 + rank)

    return join


def seed_all(seed: int) -> None:
    torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)


def numbers(batch: Any) -> list[Any]:
    return batch.tolist() if isinstance(batch, torch.Tensor) else batch


def epochs(loader: DataLoader, count: int = 2) -> list[list[Any]]:
    """The batches of some epochs, each as long as `len` says where it says something."""
    found = [[numbers(batch) for batch in loader] for _ in range(count)]
    try:
        assert [len(each) for each in found] == [len(loader)] * count
    except TypeError:
        assert isinstance(loader.dataset, IterableDataset)
    return found


def of_all(make: Make, size: int, join: Join, **options: Any) -> list[list[list[Any]]]:
    """By rank, by epoch: the batches."""
    found = []
    for rank in range(size):
        join(rank, size)
        found.append(epochs(tw.shard(make(), **options)))
    return found


def flat(batches: Any) -> list[int]:
    """All numbers in nested lists."""
    if not isinstance(batches, list):
        return [batches]
    return [number for each in batches for number in flat(each)]


class Lazy:
    """A sampler that draws from the global generators while it is gone through."""

    def __iter__(self) -> Iterator[int]:
        left = list(range(22))
        while left:
            choice = (np.random.randint, random.randrange)[len(left) % 2](len(left))
            yield left.pop(choice)

    def __len__(self) -> int:
        return 22


class Buckets:
    """Batches of various sizes, in another order in each epoch."""

    def __iter__(self) -> Iterator[list[int]]:
        borders = [0, 3, 4, 9, 11, 16, 20]
        batches = [list(range(a, b)) for a, b in itertools.pairwise(borders)]
        np.random.shuffle(order := np.arange(6))
        return (batches[i] for i in order)

    def __len__(self) -> int:
        return 6


class Stream(IterableDataset):
    """Numbers in a random order, which workers divide among themselves."""

    def __init__(self, count: int = 22):
        self.count = count

    def __iter__(self) -> Iterator[int]:
        worker = get_worker_info()
        first, step = (0, 1) if worker is None else (worker.id, worker.num_workers)
        left = list(range(first, self.count, step))
        while left:
            yield left.pop(random.randrange(len(left)))


def rows(count: int = 22) -> TensorDataset:
    return TensorDataset(torch.arange(count))


def first_column(batch: list[tuple[torch.Tensor]]) -> torch.Tensor:
    return torch.stack([row for (row,) in batch])


LOADERS: dict[str, Make] = {
    "in order": lambda: DataLoader(range(22), 4),
    "shuffled": lambda: DataLoader(range(22), 4, shuffle=True),
    "with a generator": lambda: DataLoader(
        range(22), 4, shuffle=True, generator=torch.Generator().manual_seed(3)
    ),
    "with a sampler": lambda: DataLoader(range(22), 4, sampler=SubsetRandomSampler(range(22))),
    "with a sampler of one's own": lambda: DataLoader(range(22), 4, sampler=Lazy()),
    "with a collate function": lambda: DataLoader(rows(), 4, shuffle=True, collate_fn=first_column),
    "with torch's batch sampler": lambda: DataLoader(
        range(22), batch_sampler=BatchSampler(RandomSampler(range(22)), 4, False)
    ),
    "without batches": lambda: DataLoader(range(22), None, shuffle=True),
    "with workers": lambda: DataLoader(range(22), 4, shuffle=True, num_workers=1),
    "read in order": lambda: DataLoader(Stream(), 4),
}


# Alone.


@pytest.mark.support("Data", "the same script alone: the batches of the plain loader", "works")
@pytest.mark.parametrize("kind", LOADERS)
def test_alone_a_sharded_loader_is_the_loader_to_the_last_random_number(kind: str):
    found = []
    for change in (lambda loader: loader, tw.shard):
        seed_all(0)
        found.append((epochs(change(LOADERS[kind]())), torch.rand(2).tolist(), random.random()))
    assert found[0] == found[1]


def test_settings_of_the_loader_can_still_be_read():
    data = rows()
    loader = tw.shard(DataLoader(data, 4, drop_last=True))
    assert isinstance(loader, DataLoader)
    assert loader.dataset is data
    assert (loader.batch_size, loader.drop_last, loader.num_workers) == (4, True, 0)


# In a group.


@pytest.mark.support("Data", "any DataLoader, divided by `loader = tw.shard(loader)`", "works")
@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("kind", [k for k in LOADERS if k != "without batches"])
def test_each_sample_of_an_epoch_comes_once_on_all_ranks_together(kind: str, size: int, join: Join):
    found = of_all(LOADERS[kind], size, join)
    for epoch in range(2):
        assert sorted(flat([rank[epoch] for rank in found])) == list(range(22))
        assert len({len(rank[epoch]) for rank in found}) == 1
        assert max(len(batch) for rank in found for batch in rank[epoch]) == 4


@pytest.mark.support("Data", "shuffle=True without `set_epoch`: each epoch another order", "works")
def test_each_epoch_has_another_order_and_each_seed_others(join: Join):
    first, second = of_all(LOADERS["shuffled"], 2, join)[0]
    assert first != second
    assert first != of_all(LOADERS["shuffled"], 2, join, seed=1)[0][0]
    assert [first, second] == of_all(LOADERS["shuffled"], 2, join)[0]


def test_set_epoch_chooses_the_epoch(join: Join):
    join(0, 2)
    loader = tw.shard(LOADERS["shuffled"]())
    _, second, third = epochs(loader, 3)
    for number, expected in ((1, second), (2, third), (1, second)):
        loader.set_epoch(number)
        assert loader.epoch == number
        assert epochs(loader, 1) == [expected]
    assert epochs(loader, 1) == [third]


@pytest.mark.parametrize("count", range(1, 30))
def test_no_sample_is_lost_and_no_rank_has_a_step_more(count: int, join: Join):
    for size, batch_size in itertools.product((2, 3, 4), (1, 2, 5)):
        with warnings.catch_warnings(record=True) as told:
            warnings.simplefilter("always")
            found = of_all(lambda b=batch_size: DataLoader(range(count), b), size, join)
        given = flat([rank[0] for rank in found])
        assert set(given) == set(range(count))
        assert len({len(rank[0]) for rank in found}) == 1
        repeated = len(given) - count
        if batch_size > 1 and count >= batch_size * size:
            assert not repeated
        assert [f"{repeated} more are given a second time" in str(w.message) for w in told] == (
            [True] if repeated else []
        )


def test_the_ranks_batches_make_one_batch_of_a_single_process(join: Join):
    found = of_all(lambda: DataLoader(range(24), 3), 2, join)
    steps = [
        sorted(flat(list(batches))) for batches in zip(*(rank[0] for rank in found), strict=True)
    ]
    assert steps == [list(range(start, start + 6)) for start in range(0, 24, 6)]


@pytest.mark.support(
    "Data", "`batch_size` kept for all ranks together: split_batches=True", "works"
)
def test_split_batches_are_those_of_one_process(join: Join):
    found = of_all(lambda: DataLoader(range(23), 5), 3, join, split_batches=True)
    steps = [
        sorted(flat(list(batches))) for batches in zip(*(rank[0] for rank in found), strict=True)
    ]
    assert steps == [numbers(batch) for batch in DataLoader(range(23), 5)]
    with pytest.raises(InputError, match="batch_size = 2 can't be split among 3 ranks"):
        tw.shard(DataLoader(range(8), 2), split_batches=True)


def test_drop_last_gives_full_batches_only(join: Join):
    found = of_all(lambda: DataLoader(range(23), 4, drop_last=True), 2, join)
    assert [[len(batch) for batch in rank[0]] for rank in found] == [[4, 4]] * 2
    with pytest.raises(InputError, match="7 samples are fewer than the 8 of a step of 2 ranks"):
        tw.shard(DataLoader(range(7), 4, drop_last=True))


@pytest.mark.support(
    "Data", "a batch sampler of one's own: its batches are assigned whole", "works"
)
def test_batches_of_ones_own_stay_whole(join: Join):
    make = lambda: DataLoader(range(20), batch_sampler=Buckets())  # noqa: E731
    whole = sorted(numbers(batch) for batch in make())
    found = of_all(make, 3, join)
    for epoch in range(2):
        assert sorted(batch for rank in found for batch in rank[epoch]) == whole
    assert found[0][0] != found[0][1]
    with pytest.warns(UserWarning, match="6 batches can't be divided evenly among 4 ranks: 2 more"):
        found = of_all(make, 4, join)
    assert [len(rank[0]) for rank in found] == [2] * 4
    with pytest.raises(InputError, match="go to the ranks whole"):
        tw.shard(make(), split_batches=True)


@pytest.mark.support("Data", "ranks with unequal numbers of batches: even=False", "works")
def test_uneven_ranks_get_each_batch_once(join: Join):
    for make in (lambda: DataLoader(range(9), None), lambda: DataLoader(range(9), 1)):
        found = of_all(make, 4, join, even=False)
        assert [len(rank[0]) for rank in found] == [3, 2, 2, 2]
        assert sorted(flat([rank[0] for rank in found])) == list(range(9))


def test_samples_drawn_with_replacement_are_divided_too(join: Join):
    weights = [1.0] * 10 + [0.0] * 12
    make = lambda: DataLoader(range(22), 4, sampler=WeightedRandomSampler(weights, 40))  # noqa: E731
    found = of_all(make, 2, join)
    assert len(flat([rank[0] for rank in found])) == 40
    assert found[0][0] != found[1][0]


# Datasets that are read in order.


@pytest.mark.slow
@pytest.mark.support("Data", "an IterableDataset, with workers that divide it or live on", "works")
@pytest.mark.parametrize("workers", [0, 2])
def test_a_stream_is_read_by_all_and_divided(workers: int, join: Join):
    more = {"num_workers": workers, "persistent_workers": True} if workers else {}
    found = of_all(lambda: DataLoader(Stream(44), 4, **more), 2, join)
    for epoch in range(2):
        assert sorted(flat([rank[epoch] for rank in found])) == list(range(44))
        assert len({len(rank[epoch]) for rank in found}) == 1
    assert found[0][0] != found[0][1]


class Range(IterableDataset):
    """As in torch's documentation: what a worker reads is set by `divide`."""

    def __init__(self, start: int, end: int):
        self.start, self.end = start, end

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.start, self.end))


def divide(worker: int) -> None:
    info: Any = get_worker_info()
    data = info.dataset
    start, end = data.start, data.end
    each = (end - start) // info.num_workers
    data.start, data.end = start + worker * each, start + (worker + 1) * each


@pytest.mark.slow
def test_a_worker_init_fn_finds_the_dataset(join: Join):
    make = lambda: DataLoader(Range(0, 24), 3, num_workers=2, worker_init_fn=divide)  # noqa: E731
    found = of_all(make, 2, join)
    assert sorted(flat([rank[0] for rank in found])) == list(range(24))


def test_a_divided_stream_can_be_sent_to_workers_that_are_not_forked(join: Join):
    join(1, 2)
    loader = tw.shard(DataLoader(Range(0, 8), 2))
    part = _Part(loader.dataset, loader._division, Position(0, seed=0, streams=(0,)))
    assert [batch for batch, _ in pickle.loads(pickle.dumps(part))] == [[1, 3], [5, 7]]


# What is divided already, or can't be.


class Node(Dataset):
    """As Hugging Face's after split_dataset_by_node."""

    _distributed = (0, 2)

    def __len__(self) -> int:
        return 4


class Repeating(DataLoader):
    """As in timm: goes through its data by itself."""

    def __iter__(self) -> Any:
        return super().__iter__()


@pytest.mark.support("Data", "tw.shard() of what a DistributedSampler divides already", "refused")
def test_what_is_divided_already_is_refused():
    sampler = DistributedSampler(range(8), 2, 0)
    wrapped = BatchSampler(sampler, 2, False)
    for loader, told in (
        (DataLoader(range(8), sampler=sampler), "DistributedSampler divides"),
        (DataLoader(range(8), batch_sampler=wrapped), "DistributedSampler divides"),
        (DataLoader(Node()), r"split_dataset_by_node\(\) has"),
        (tw.shard(DataLoader(range(8))), "call it once"),
        (Repeating(range(8)), "Repeating overrides __iter__"),
        ([torch.ones(2)], "batch_size=None"),
    ):
        with pytest.raises(InputError, match=told):
            tw.shard(loader)
    whole = DistributedSampler(range(8), 1, 0)
    assert len(tw.shard(DataLoader(range(8), sampler=whole))) == 8


# Going on in the middle of an epoch.


def plain(state: dict[str, Any]) -> dict[str, Any]:
    """As it comes out of a file."""
    import io

    torch.save(state, file := io.BytesIO())
    file.seek(0)
    return torch.load(file, weights_only=True)


def draws(count: int) -> list[float]:
    """What a model and its augmentation draw during a step."""
    return [*torch.rand(count).tolist(), random.random()]


def trained(loader: Any, stop: int | None = None) -> tuple[list[Any], Any]:
    """Two epochs with random numbers drawn between the batches; state at a batch."""
    seen, state, count = [], None, 0
    for epoch in range(loader.epoch, 2):
        for batch in loader:
            seen.append((epoch, numbers(batch), draws(3)))
            count += 1
            if count == stop:
                everything = torch.get_rng_state(), random.getstate(), np.random.get_state()
                state = plain(loader.state_dict()), everything
    return seen, state


@pytest.mark.support("Data", "going on from the middle of an epoch, with the next batch", "works")
@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize(
    "kind", [k for k in LOADERS if k not in ("with a sampler of one's own", "read in order")]
)
@pytest.mark.slow
def test_a_loader_goes_on_in_the_middle_of_an_epoch(kind: str, size: int, join: Join):
    make = LOADERS[kind]
    for stop in (2, 3, 5):
        join(0, size)
        whole, (state, everything) = trained(tw.shard(make()), stop)
        loader = tw.shard(make())
        epochs(loader, 1)  # whatever it did before
        seed_all(7)
        torch.set_rng_state(everything[0])
        random.setstate(everything[1])
        loader.load_state_dict(state)
        assert loader.state_dict().keys() == state.keys()
        went_on, _ = trained(loader)
        if "generator" in kind and size == 1:  # which is the script's to save
            went_on, whole = ([w for w in all_ if not w[0]] for all_ in (went_on, whole))
        assert went_on == whole[stop:]


def test_a_stream_goes_on_where_it_was(join: Join):
    for size in (1, 2):
        join(0, size)
        make = lambda: DataLoader(Range(0, 20), 2)  # noqa: E731
        whole, (state, _) = trained(tw.shard(make()), 3)
        loader = tw.shard(make())
        loader.load_state_dict(state)
        assert [seen[:2] for seen in trained(loader)[0]] == [seen[:2] for seen in whole[3:]]


def test_another_number_of_ranks_goes_on_with_the_samples_that_are_left(join: Join):
    make = LOADERS["shuffled"]
    for before, after in itertools.permutations((1, 2, 3), 2):
        used, states = [], []
        for rank in range(before):
            join(0 if before == 1 else rank, before)
            loader = tw.shard(make())
            used += [numbers(batch) for batch in itertools.islice(loader, 2)]
            states.append(loader.state_dict())
        for rank in range(after):
            join(rank, after)
            loader = tw.shard(make())
            loader.load_state_dict(states[0])
            used += epochs_left(loader)
        assert sorted(flat(used)) == list(range(22)), (before, after)


def epochs_left(loader: DataLoader) -> list[Any]:
    return [numbers(batch) for batch in loader]


def test_a_pass_that_was_left_early_is_an_epoch(join: Join):
    join(0, 2)
    first, second = (epochs(tw.shard(LOADERS["shuffled"]()))[i] for i in (0, 1))
    loader = tw.shard(LOADERS["shuffled"]())
    for batch in loader:
        assert numbers(batch) == first[0]
        break
    assert loader.epoch == 0
    assert epochs(loader, 1) == [second]


def test_loaders_in_order_need_no_sampler(join: Join):
    join(1, 2)
    loader = tw.shard(DataLoader(range(8), 2, sampler=SequentialSampler(range(8))))
    assert epochs(loader, 1) == [[[1, 3], [5, 7]]]
