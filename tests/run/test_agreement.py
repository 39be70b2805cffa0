"""Which differences between two ranks' data stop a run, which warn, and which are fine."""

import contextlib
import itertools
import random
import sys
import warnings
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, Subset

import thinwire as tw
from thinwire.errors import InputError
from thinwire.run._unedited.start import _samples
from thinwire.run._unedited.start._agreement import Facts, compare_ranks, source_of
from thinwire.run._unedited.start._starting import describe_change

X = torch.randn(400, 3, generator=torch.Generator().manual_seed(0))
ROWS = [(x, number % 4) for number, x in enumerate(X[:200])]
OTHERS = [(x, number % 3) for number, x in enumerate(X[200:350])]


def compared(
    *datasets, seeds=(0, 0), divided=True, configs=(None, None), collates=(None, None), on_rank=id
):
    """Rank 0's warnings. Each rank is run again until it finds all that the other one says."""
    board = {}
    for _, rank in itertools.product(range(3), (1, 0)):

        def share(name, value, rank=rank):
            board[name, rank] = value
            return [board[name, 0], board[name, 1]]

        on_rank(rank)
        data = datasets[rank]
        sampler = DistributedSampler(data, 2, rank, seed=seeds[rank]) if divided else None
        source = source_of(DataLoader(data, 4, sampler=sampler, collate_fn=collates[rank]), 2)
        with (
            warnings.catch_warnings(record=True, action="always") as said,
            contextlib.suppress(KeyError),
        ):
            compare_ranks(share, source, configs[rank], None, speaks=True)
            return [str(warning.message) for warning in said]
    raise AssertionError("the ranks never met")


class Augmented(Dataset):
    def __init__(self, number=lambda label: label):
        self.rows, self.number = ROWS, number

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, place):
        x, label = self.rows[place]
        return {"x": x + torch.randn(3) * random.random(), "labels": self.number(label)}


def split(seed):
    return Subset(Augmented(), random.Random(seed).sample(range(200), 160))


@pytest.mark.parametrize(
    ("first", "second", "options", "cause"),
    [
        (ROWS, [(x, 3 - y) for x, y in ROWS], {}, "the same samples have the label"),
        (Augmented(), Augmented(lambda y: y ^ 1), {"divided": False}, "samples have the label"),
        (split(0), split(1), {}, "different orders"),
        (ROWS, ROWS[::-1], {}, "sample 0 of rank 0 is sample 199 of rank 1"),
        (ROWS, ROWS[:-1], {}, "samples is 200 on rank 0 and 199 on rank 1"),
        (ROWS, ROWS, {"seeds": (0, 1)}, "seed of the order is 0 on rank 0 and 1 on rank 1"),
    ],
    ids=["labels", "labels made late", "split", "order", "length", "seed"],
)
def test_a_proven_mismatch_stops_the_run(first, second, options, cause, monkeypatch):
    with pytest.raises(InputError, match=f"{cause}.*thinwire share"):
        compared(first, second, **options)
    monkeypatch.setenv("THINWIRE_OWN_DATA", "1")
    assert compared(first, second, **options) == []


def test_hosts_with_their_own_samples_must_still_number_their_classes_alike():
    configs = [SimpleNamespace(label2id=ids) for ids in ({"cat": 0, "dog": 1}, {"dog": 0})]
    with pytest.raises(InputError, match=r"'dog' in config\.label2id has the number 1 on rank 0"):
        compared(ROWS, OTHERS, divided=False, configs=configs)


def test_random_augmentation_and_own_data_pass_and_draw_no_random_number():
    before = random.getstate(), torch.get_rng_state().tolist()
    assert compared(Augmented(), Augmented()) == []
    assert compared(ROWS, OTHERS, divided=False) == []
    assert (random.getstate(), torch.get_rng_state().tolist()) == before


@pytest.mark.parametrize(
    "second",
    [
        OTHERS + ROWS[:5],
        [(-x if y else x, y) for x, y in ROWS],
        [(x, random.Random(place).randrange(4)) for place, (x, _) in enumerate(ROWS)],
    ],
    ids=["own data", "stored augmentation", "random labels"],
)
def test_a_difference_that_may_be_meant_only_warns(second):
    assert "divide different data" in compared(ROWS, second)[0]


@pytest.mark.parametrize("splits", [False, True])
def test_a_loader_that_keeps_the_scripts_batch_is_known(splits, monkeypatch):
    monkeypatch.setattr("thinwire.loop.sharding.size", lambda: 2)
    division = source_of(tw.shard(DataLoader(ROWS, 4), split_batches=splits), 2).division
    assert (division.batch, division.splits_batches) == (4, splits)


def test_a_batch_sampler_that_is_repeated_without_end_still_divides_the_data():
    batches = torch.utils.data.BatchSampler(DistributedSampler(ROWS, 2, 0), 4, False)
    endless = type("Endless", (), {"sampler": batches})()
    division = source_of(DataLoader(ROWS, batch_sampler=endless), 2).division
    assert (division.batch, division.divided) == (4, True)


@pytest.mark.parametrize("divided", [True, False])
def test_labels_that_a_collate_fn_numbers_are_compared(divided):
    texts = [("abc"[number % 3], f"text {number}") for number in range(60)]

    def run(*numberings):
        def collate(number):  # labels, texts and offsets
            return lambda rows: (torch.tensor([number(y) for y, _ in rows]), rows, torch.zeros(1))

        return compared(texts, texts, divided=divided, collates=list(map(collate, numberings)))

    with pytest.raises(InputError, match="the same samples have the label"):
        run("abc".index, "bac".index)
    noise = random.Random(0)
    assert run("abc".index, "abc".index) == run("abc".index, lambda _: noise.randrange(3)) == []


def test_a_scripts_own_numbering_is_compared_without_reading_its_stream(monkeypatch):
    def number(rank):
        monkeypatch.setitem(vars(sys.modules["__main__"]), "stoi", {"a": rank, "b": 1 - rank})

    stream = torch.utils.data.ChainDataset([])
    with pytest.raises(InputError, match="'a' in the script's stoi has the number 0 on rank 0"):
        compared(stream, stream, divided=False, on_rank=number)


def test_a_rank_whose_reading_ran_out_of_time_starts_no_search(monkeypatch):
    places = set()

    class Noted(Augmented):
        def __getitem__(self, place):
            places.add(place)
            return super().__getitem__(place)

    def hurry(rank):
        monkeypatch.setattr(_samples, "_SECONDS", -1.0 if rank else 60.0)

    assert compared(Noted(), Noted(), on_rank=hurry) == []
    assert len(places) < len(ROWS) / 2


def test_a_sampler_with_the_name_of_accelerates_is_read_like_any_other():
    class BatchSamplerShard(list):
        batch_size = 4

    loader = DataLoader(range(8), batch_sampler=BatchSamplerShard([[0, 2, 4, 6]]))
    division = source_of(loader, 2).division
    assert (division.by_batches, division.batch) == (False, 4)


def test_a_loaders_single_item_is_not_called_one_sample():
    """It may be a whole batch that the data set has made."""
    data = torch.ones(20, 8, 3)
    loader = DataLoader(data, sampler=DistributedSampler(data, 2, 0), collate_fn=lambda x: x[0])
    facts = Facts(division=source_of(loader, 2).division, length=len(data))
    assert "a step has 2 times as many samples as one rank's" in describe_change([facts] * 2, None)


@pytest.mark.parametrize(("drop_last", "count"), [(False, "3 batches"), (True, "about 3 batches")])
def test_an_epoch_that_may_leave_samples_out_gets_no_exact_length(drop_last, count):
    data = range(20)
    loader = DataLoader(data, 4, sampler=DistributedSampler(data, 2, 0), drop_last=drop_last)
    facts = Facts(division=source_of(loader, 2).division, length=len(data))
    assert f"An epoch has {count}" in describe_change([facts] * 2, None)


def test_an_epoch_is_as_long_as_the_scripts_own_sampler_makes_it():
    class Repeating(list):
        num_replicas = 2

    data = range(20)
    loader = DataLoader(data, 4, sampler=Repeating([*data] * 5))
    facts = Facts(division=source_of(loader, 2).division, length=len(data))
    assert "An epoch has about 25 batches" in describe_change([facts] * 2, None)


def test_a_script_that_may_have_divided_its_batch_is_not_told_that_it_grows(monkeypatch):
    monkeypatch.delitem(sys.modules, "accelerate.accelerator", raising=False)
    data = range(20)
    loader = DataLoader(data, 4, sampler=DistributedSampler(data, 2, 0))
    facts = Facts(division=source_of(loader, 2).division, length=len(data))
    text = describe_change([facts] * 2, None)
    assert text.endswith("their batches have 8 samples together. An epoch has 3 batches")


@pytest.mark.parametrize("schedule", [None, SimpleNamespace(fixed_steps=True)])
def test_a_script_that_may_have_divided_its_batch_is_not_denied_its_gain(schedule):
    facts = Facts(division=source_of(DataLoader(range(20), 4), 2).division, steps=40)
    text = describe_change([facts] * 2, schedule)
    assert "saves no time, unless it divides its batch by the number of ranks" in text
    assert "grows" not in text


def test_a_batch_sampler_of_the_script_gets_no_exact_length():
    class WholeBatches(torch.utils.data.BatchSampler):
        def __iter__(self):
            return (batch for batch in super().__iter__() if len(batch) == self.batch_size)

    data = range(20)
    loader = DataLoader(data, batch_sampler=WholeBatches(DistributedSampler(data, 2, 0), 4, False))
    facts = Facts(division=source_of(loader, 2).division, length=len(data))
    assert "An epoch has about 3 batches" in describe_change([facts] * 2, None)


class Doubling(Dataset):
    def __init__(self):
        self.rows = [["name", [1, 2]] for _ in range(8)]

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        counts = self.rows[index][1]
        counts[0] *= 2
        return torch.tensor(counts)


def test_the_comparison_leaves_rows_alone_that_reading_edits():
    data = Doubling()
    assert len(_samples.read_rows(data, 8, 4)) == 4
    assert data.rows == Doubling().rows
