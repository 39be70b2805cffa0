"""Each sample is trained on once an epoch, whatever else a script does with its loader."""

import itertools
import random
import time

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import thinwire as tw

pytestmark = pytest.mark.filterwarnings("error::UserWarning")
COUNT, EPOCHS = 20, 3


class Stop(Exception):
    pass


class Script:
    def __init__(self, folder, stop=None, data=range(COUNT), **options):
        self.model = torch.nn.Linear(1, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.loader = tw.shard(DataLoader(data, 4, **options or {"shuffle": True}))
        self.other = tw.shard(DataLoader(range(28), 4, shuffle=True))
        self.folder, self.stop, self.seen = folder, stop, []

    def backward(self, batch):
        self.model(batch[:, None] / COUNT).square().mean().backward()

    def step(self, *batches):
        for batch in batches:
            self.backward(batch)
            self.seen += batch.tolist()
        self.optimizer.step()
        self.optimizer.zero_grad()
        if tw.stats().steps == self.stop:
            self.save()

    def save(self):
        tw.save(self.folder, loader=self.loader, other=self.other)
        raise Stop

    def run(self, epoch, start=lambda script: None):
        start(self)
        with tw.distribute(self.model, self.optimizer):
            tw.load(self.folder, loader=self.loader, other=self.other)
            start(self)
            try:
                for _ in range(self.loader.epoch, EPOCHS):
                    epoch(self)
            except Stop:
                pass
        return self.seen


def assert_epochs(seen):
    epochs = [sorted(seen[i : i + COUNT]) for i in range(0, len(seen), COUNT)]
    assert epochs == [list(range(COUNT))] * EPOCHS


def plain(s):
    for batch in s.loader:
        s.step(batch)


def peek(s):
    next(iter(s.loader))


def leave(s):
    for _ in s.loader:
        break


@torch.no_grad()
def measure(s):
    assert sum(map(len, s.loader)) == COUNT


def read(s):
    list(s.loader), list(s.other)


def gradients(s):
    for batch in s.loader:
        s.model.zero_grad()
        s.backward(batch)


@pytest.mark.support("Data", "evaluating on the training loader, or peeking at it", "works")
@pytest.mark.parametrize("stop", [7, 10])
@pytest.mark.parametrize("use", [peek, leave, measure, read, gradients])
def test_a_pass_without_steps_leaves_the_position(use, stop, tmp_path):
    def epoch(s):
        for batch in s.loader:
            if use is not gradients:
                use(s)
            s.model.zero_grad()
            s.step(batch)
            use(s)
        use(s)
        assert s.other.epoch == 0

    start = peek if use is gradients else use
    assert_epochs(Script(tmp_path, stop).run(epoch, start) + Script(tmp_path).run(epoch, start))


def test_a_batch_that_was_fetched_but_not_trained_on_comes_again(tmp_path):
    def epoch(s):
        for batch in s.loader:
            if len(s.seen) == 16:
                break
            s.step(batch)
        s.save()

    assert_epochs(Script(tmp_path).run(epoch) + Script(tmp_path).run(plain))


@pytest.mark.parametrize("passes", [2, 6, 11])
def test_gradients_may_accumulate_across_epochs(passes, tmp_path):
    def epoch(s):
        for batch in s.loader:
            s.backward(batch)
            s.seen += batch.tolist()
            if len(s.seen) % (4 * passes) == 0:
                s.step()

    assert_epochs(Script(tmp_path, 1 + (passes == 2)).run(epoch) + Script(tmp_path).run(epoch))


@pytest.mark.parametrize("stop", [3, 5, "between epochs"])
@pytest.mark.parametrize("order", [1, -1])
def test_zipped_loaders_end_their_epochs_together(stop, order, tmp_path):
    def epoch(s):
        for pair in zip(*(s.loader, s.other)[::order], strict=False):
            s.step(pair[::order][0])
        if s.stop == "between epochs":
            s.save()

    assert_epochs(Script(tmp_path, stop).run(epoch) + Script(tmp_path).run(epoch))


def as_rank(rank, size, loader):
    with pytest.MonkeyPatch.context() as patch:
        for name, value in {"RANK": rank, "WORLD_SIZE": size, "MASTER_PORT": 1}.items():
            patch.setenv(name, str(value))
        return tw.shard(loader)


def test_a_new_iterator_for_each_batch_gives_new_batches(tmp_path):
    script = Script(tmp_path)
    script.loader = as_rank(0, 2, DataLoader(range(1000), 1, shuffle=True))

    def epoch(s):
        for _ in range(2):
            s.backward(batch := next(iter(s.loader)))
            s.seen += batch.tolist()
        s.step()

    assert len(set(script.run(epoch))) == 2 * EPOCHS
    first, second = next(zip(script.loader, script.loader, strict=True))
    assert first != second


class Slow(list):
    def __getitem__(self, index):
        time.sleep(0.05 * (index == 0))
        return index


@pytest.mark.slow
def test_unordered_persistent_workers_resume_beside_an_evaluation(tmp_path, capsys):
    def epoch(s):
        for batch in s.loader:
            if len(s.seen) == 4:
                measure(s)
            s.step(batch)

    how = {"num_workers": 2, "in_order": False, "persistent_workers": True}
    first = Script(tmp_path, 2, Slow(range(COUNT)), **how).run(epoch)
    assert_epochs(first + Script(tmp_path, None, Slow(range(COUNT)), **how).run(epoch))
    assert "in_order" in capsys.readouterr().err


@pytest.mark.parametrize("ahead", [list, lambda x: (a for a, _ in itertools.pairwise(x))])
def test_a_loop_that_reads_ahead_is_told(ahead, tmp_path):
    Script(tmp_path, 3).run(lambda s: [s.step(batch) for batch in ahead(s.loader)])
    with pytest.warns(UserWarning, match="reads batches ahead"):
        Script(tmp_path).run(plain)


class Stream(IterableDataset):
    def __iter__(self):
        worker = get_worker_info()
        left = list(range(worker.id, 60, worker.num_workers) if worker else range(60))
        while left:
            yield left.pop(random.randrange(len(left)))


def hugging_face(batch):
    rows = pytest.importorskip("datasets").Dataset.from_dict({"x": range(60)})
    stream = rows.to_iterable_dataset(4).shuffle(seed=1, buffer_size=8)
    return DataLoader(stream, batch, collate_fn=lambda rows: torch.tensor([r["x"] for r in rows]))


LOADERS = {
    "indices": lambda batch: DataLoader(range(60), batch, shuffle=True),
    "stream": lambda batch: DataLoader(Stream(), batch),
    "workers": lambda batch: DataLoader(Stream(), batch, num_workers=2),
    "hugging face": hugging_face,
}


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [(3, 2, 3), (1, 2, 1)])
@pytest.mark.parametrize("kind", LOADERS)
def test_ranks_and_batch_size_may_change_twice_in_an_epoch(kind, sizes):
    seen, state = [], None
    for size, batch, steps in zip(sizes, (2, 5, 3), (3, 1, None), strict=True):
        for rank in range(size):
            loader = as_rank(rank, size, LOADERS[kind](batch))
            loader.load_state_dict(state or {"epoch": 1})
            for each in itertools.islice(loader, steps):
                seen += each.tolist()
                random.random()
        state = loader.state_dict()
    assert sorted(seen) == list(range(60))


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"data": range(COUNT + 1)}, "data length: 20 against 21"),
        ({"data": range(COUNT)[::-1]}, "data samples or their order"),
        ({"shuffle": False}, "differs from the saved one in its order"),
    ],
)
def test_other_data_at_a_resume_are_named(change, words, tmp_path):
    Script(tmp_path, 2).run(plain)
    with pytest.warns(UserWarning, match="repeated or skipped") as told:
        Script(tmp_path, **change).run(plain)
    assert words in str(told[0].message)
