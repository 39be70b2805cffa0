"""CUDA fails after a fork, so a loader's worker must never free a pinned batch of its parent."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.device

SCRIPT = """
import gc, torch, thinwire
from torch.utils.data import DataLoader

class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 2
    def __getitem__(self, index):
        gc.collect()  # as parsing a large file of annotations does
        return torch.ones(8)

def train_one_epoch():
    cycle = []
    cycle.append(cycle)
    for batch in DataLoader(Rows(), num_workers=1, pin_memory=True, multiprocessing_context="fork"):
        cycle.append(batch)
        total = batch.cuda(non_blocking=True).sum().item()
    return total

gc.disable()
print(train_one_epoch(), train_one_epoch())
"""


def test_a_worker_outlives_garbage_that_holds_a_pinned_batch(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "train.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert (done.returncode, done.stdout) == (0, "8.0 8.0\n"), done.stderr
