"""Loaders of a script that thinwire runs, where workers are spawned as on Windows and macOS."""

import sys

import pytest
from torch.utils.data import DataLoader, dataloader

from thinwire.run import _spawning
from thinwire.run.program import Program

START = """
from torch.utils.data import DataLoader

def double(batch):
    return 2 * batch[0]

def train(collate):
    loader = DataLoader(range(3), num_workers=2, persistent_workers=True, collate_fn=collate)
    print(list(loader), list(loader))

"""
GUARD = "if __name__ == '__main__':\n    "


class Workers(list):
    """Stands for the spawned processes."""

    def __init__(self, loader):
        super().__init__(["spawned"])

    def __next__(self):
        return self.pop() if self else next(iter(()))

    _reset = __init__


@pytest.mark.parametrize(
    ("end", "batches", "advice"),
    [
        ("train(double)", "[0, 2, 4]", "under `if __name__"),
        (f"{GUARD}pass\ntrain(double)", "[0, 2, 4]", "under `if __name__"),
        (f"{GUARD}train(lambda batch: 2 * batch[0])", "[0, 2, 4]", "at the top of a file"),
        (f"{GUARD}train(double)", "['spawned']", ""),
    ],
)
def test_workers_are_spawned_only_where_that_can_work(
    end, batches, advice, tmp_path, monkeypatch, capfd
):
    (script := tmp_path / "train.py").write_text(START + end)
    monkeypatch.setattr(DataLoader, "_get_iterator", DataLoader._get_iterator)
    monkeypatch.setattr(dataloader, "_MultiProcessingDataLoaderIter", Workers)
    monkeypatch.setattr(_spawning, "_start_method", lambda: "spawn")
    monkeypatch.setattr(sys, "argv", [])
    monkeypatch.setattr(sys, "path", list(sys.path))
    _spawning.guard_loader_workers.cache_clear()
    _spawning._say_once.cache_clear()
    Program(target=str(script)).run()
    output, notes = capfd.readouterr()
    assert output == f"{batches} {batches}\n"
    assert advice in notes
    assert notes.count("without workers") == bool(advice)
