"""Under `run`, a script's optimizers and schedulers are found without a search of the heap."""

import subprocess
import sys

import pytest

SCRIPT = """
import copy, gc, inspect, pickle
import torch
from torch.optim import lr_scheduler
from thinwire.loop.core._schedulers import schedulers_for
from thinwire.loop.interface import optimizers_of
from thinwire.run._unedited._imposed import impose
from thinwire.run.settings import MethodSpec

class WithoutInit(lr_scheduler.LRScheduler):
    pass

early = torch.nn.Linear(2, 2)
earlier = torch.optim.SGD(early.parameters())
signature = inspect.signature(WithoutInit)
impose(MethodSpec.parse("auto"), lambda model: None)
search, gc.get_referrers = gc.get_referrers, None
assert inspect.signature(WithoutInit) == signature
assert optimizers_of(early) == [earlier]

model = torch.nn.Linear(2, 2)
torch.optim.SGD(model.parameters())
optimizer = torch.optim.AdamW(model.parameters())
assert optimizers_of(model) == [optimizer]

# This class doesn't call its base's `__init__`, and neither does a copy.
phases = [lr_scheduler.LinearLR(optimizer), lr_scheduler.ConstantLR(optimizer)]
scheduler = lr_scheduler.SequentialLR(optimizer, phases, [5])
assert schedulers_for([optimizer]) == [scheduler]
for duplicate in (copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))):
    twin, twins_optimizer = duplicate((early, earlier))
    assert optimizers_of(twin) == [twins_optimizer]

class WithOwnNew(torch.optim.SGD):
    def __new__(cls, *args):
        return object.__new__(cls)

gc.get_referrers = search
model = torch.nn.Linear(2, 2)
unusual = WithOwnNew(model.parameters())
assert optimizers_of(model) == [unusual]
"""


@pytest.mark.slow
def test_optimizers_and_schedulers_are_found_however_they_were_made():
    # In a process of its own, since the classes stay changed.
    done = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
