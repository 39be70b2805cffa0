"""Stores the checkpoints of scripts under `continuous`, in each of the states of `ENDS`.

test_continuous_runs.py resumes them with today's version. From the root of the version that is to
be kept, here 8e23c637, with the cases to store, or else all:

    export PYTHONPATH=$PWD/src:.../tests/helpers:.../tests/stored
    python .../tests/stored/continuous_runs.py .../tests/stored/8e23c637 "ddp signs" ...

The writing of signs and waits patches private names of that version.
"""

import functools
import json
import re
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from pcs import Pc

ENDS = ("all", "lost", "signs", "waits")
"""A checkpoint has the states of all ranks, is from after the joiner's death, or follows signs. The
last follows signs too, and lies within a wait that goes on for 12 steps."""

CASES = [f"{script} {end}" for script in ("ddp", "accelerate", "trainer") for end in ENDS]

EPOCH = 24

SCRIPT = f"""
import dataclasses, json, os, sys, time, torch, torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler
from thinwire.loop.interface import running

script, end, stage = sys.argv[1:]
rank, resumes = int(os.environ["RANK"]), stage == "resume"
X = torch.rand({EPOCH} * 8, 6, generator=torch.Generator().manual_seed(0))
ROWS = [dict(index=index, labels=x.sum().sin()) for index, x in enumerate(X)]
notes = dict(samples=[])
writes_signs = end in ("signs", "waits") and not resumes
if writes_signs:  # only the writing knows how to get signs on a fast link
    from thinwire.methods import _steering
    _steering.choose_form = lambda **_: _steering.RoundForm(bits=0.34, density=0.05)
if end == "waits" and not resumes:
    from thinwire.methods import _gap
    def judge(gap, reports):
        gap._state[:] = _gap.Wait(is_on=True, steps_left=12, length=32, rate=0.003)
    _gap.Gap.judge = judge

def weights():
    return [x.item() for param in net.parameters() for x in (param.sum(), param.norm())]

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Linear(6, 96), nn.Tanh(), nn.Linear(96, 1))

    def forward(self, index, labels):
        if not notes["samples"]:
            method = running[0].method
            notes.update(step=running[0].steps, first=weights(), method=dataclasses.asdict(method))
        notes["samples"] += index.tolist()
        if (end, stage, rank) == ("lost", "begin", 1) and len(notes["samples"]) > 40:
            os._exit(9)
        if writes_signs:
            time.sleep(0.05)
            if len(notes["samples"]) == {EPOCH} * 4:
                assert running[0].worker.under_way["stream"]._steering.form.density
        return dict(loss=nn.functional.mse_loss(self.layers(X[index])[:, 0], labels))

net = Net()
if script == "trainer":
    from transformers import Trainer, TrainingArguments
    args = TrainingArguments(
        "saved", use_cpu=True, num_train_epochs=1 + resumes, per_device_train_batch_size=4,
        save_strategy="no" if resumes else "epoch", learning_rate=0.003, disable_tqdm=True,
        lr_scheduler_type="constant", report_to="none",
    )
    Trainer(net, args, train_dataset=ROWS).train(resumes)
elif script == "accelerate":
    from accelerate import Accelerator
    accelerator = Accelerator(cpu=True)
    optimizer = torch.optim.AdamW(net.parameters(), 0.003)
    model, optimizer, loader = accelerator.prepare(net, optimizer, DataLoader(ROWS, 4))
    if resumes:
        accelerator.load_state("saved")
    for batch in loader:
        optimizer.zero_grad()
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
    if not resumes:
        accelerator.save_state("saved")
    accelerator.end_training()
else:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(net.parameters(), 0.003)
    if resumes:
        saved = torch.load("saved/epoch.pt")
        net.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
    for batch in DataLoader(ROWS, 4, sampler=DistributedSampler(ROWS)):
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()
    if rank == 0 and not resumes:
        os.mkdir("saved")
        torch.save(dict(model=net.state_dict(), optimizer=optimizer.state_dict()), "saved/epoch.pt")
    dist.destroy_process_group()
if resumes:
    with open(f"notes{{rank}}.json", "w") as file:
        json.dump(notes | dict(last=weights()), file)
"""

METHOD = ("--method", "continuous", "--parts", "1:1")


def run_case(name: str, resume: bool, first: Pc, joiner: Pc) -> list[dict[str, Any]]:
    """Only the run that loses a joiner needs a second host."""
    first.write({"train.py": SCRIPT})
    words = (*METHOD, "train.py", *name.split(), "resume" if resume else "begin")
    if resume:
        shutil.copytree(name, first.folder / "saved")
    if name.endswith("lost") and not resume:
        joiner.join(first.host(*words))
        first.ends_with(0, "the run goes on without joiner")
    else:
        first.start("run", "--hosts", 1, "--processes", 2, *words).ends_with(0)
    if not resume:
        shutil.copytree(first.folder / "saved", name)
        return []
    ranks = [json.loads((first.folder / f"notes{rank}.json").read_text()) for rank in range(2)]
    if name.endswith("waits"):
        ranks[0]["waits_from"] = re.findall(r"from step (\d+) on, each step waits", first.output)[
            :1
        ]
    return ranks


def continuous_runs(resume: bool, names: Sequence[str] = CASES) -> dict[str, Any]:
    """By case and rank: the method, the first step, the samples, and the first and last weights."""
    ends = {}
    for name in names:
        with tempfile.TemporaryDirectory() as root:
            machines = [Pc(Path(root), role, torch=True) for role in ("first", "joiner")]
            try:
                ends[name] = run_case(name, resume, *machines)
            finally:
                for machine in machines:
                    machine.stop()
    return ends


if __name__ == "__main__":
    import folders

    chosen = functools.partial(continuous_runs, names=sys.argv[2:] or CASES)
    folders.TRAININGS = (functools.update_wrapper(chosen, continuous_runs),)
    folders.main(Path(sys.argv[1]).resolve())
