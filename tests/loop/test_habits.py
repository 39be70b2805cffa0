"""Scripts with drawn habits keep DDP's samples, rates and files on uneven ranks, also if the run
is killed and started again. HABIT_SEEDS sets the number of scripts."""

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter

import pytest
import torch
from torch.utils.data import DistributedSampler

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

ROWS, BATCH, EPOCHS = 31, 4, 3
SAMPLES = 2 * ROWS * BATCH

SCHEDULES = [
    "LambdaLR(optimizer, lambda step: 1 - step / planned)",
    "OneCycleLR(optimizer, 0.1, planned + 1)",
    "ChainedScheduler([LinearLR(optimizer, 0.1, total_iters=9), ExponentialLR(optimizer, 0.98)])",
]

SCRIPT = """
import json, os, random, time, torch, torch.distributed as dist
from torch.optim.lr_scheduler import *
from torch.utils.data import DataLoader, DistributedSampler, default_collate
dist.init_process_group("gloo"); rank = dist.get_rank(); torch.manual_seed(0)
log = open(f"log {{os.environ['LAUNCH']}} {{rank}} {{os.getpid()}}", "a", buffering=1)
data = range({samples}); sampler = DistributedSampler(data)
loader = DataLoader(data, {batch}, sampler=sampler); n = len(loader)
net = torch.nn.Embedding({samples}, 4); model = torch.nn.parallel.DistributedDataParallel(net)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
per_epoch = -(-len(loader) // {passes}); planned = {epochs} * per_epoch
scheduler = {schedule}
first, skip, steps, average = 0, 0, 0, net.weight.detach().clone()

def save(file, **place):
    parts = dict(net=net, optimizer=optimizer, scheduler=scheduler)
    torch.save(place | {{name: part.state_dict() for name, part in parts.items()}}, "part")
    os.replace("part", file)

if os.path.exists("last.pt"):
    saved = torch.load("last.pt"); net.load_state_dict(saved["net"])
    optimizer.load_state_dict(saved["optimizer"]); scheduler.load_state_dict(saved["scheduler"])
    {resume}
for epoch in range(first, {epochs}):
    sampler.set_epoch(epoch); total = 0
    loader.collate_fn = lambda samples, mark=epoch: (default_collate(samples), mark)
    for i, (x, mark) in enumerate(loader):
        {skipping}
        time.sleep(len(x) * (0.009 if rank == {slow} else 0.003))
        model(x).square().mean().backward(); total += 1.0
        print(json.dumps([epoch, mark, x.tolist(), optimizer.param_groups[0]["lr"]]), file=log)
        if (i + 1) % {passes} == 0 or i + 1 == {length}:
            optimizer.step(); optimizer.zero_grad(); scheduler.step(); steps += 1
            {after_step}
            if rank == 0 and random.random() < 0.15:
                save("now.pt")
            if rank == 0 and random.random() < 0.15:
                with torch.no_grad():
                    net.eval(); net(x); net.train()
    print("mean", epoch, total / len(loader), file=log)
    {after_epoch}
{at_end}
dist.destroy_process_group()
"""

BY_COUNT = "steps = saved['steps']; first, skip = divmod(steps, per_epoch)"
CAP = "optimizer.param_groups[0].update(lr=min(0.05, scheduler.get_last_lr()[0]))"
PLAIN = {
    "resume": "first = saved['epoch'] + 1",
    "skipping": "",
    "length": "len(loader)",
    "after_step": [],
    "after_epoch": "rank or save('last.pt', epoch=epoch)",
    "at_end": "rank or save('final.pt')",
}
HABITS = {
    "stores its count": {"resume": BY_COUNT, "after_epoch": "rank or save('last.pt', steps=steps)"},
    "resumes inside an epoch": {
        "resume": BY_COUNT,
        "skipping": "if epoch == first and i < skip * {passes}: continue",
        "after_step": ["if rank == 0 and steps % 7 == 0: save('last.pt', steps=steps)"],
        "after_epoch": "",
    },
    "ends by its count": {
        "resume": "first = saved['epoch'] + 1; steps = first * per_epoch",
        "after_step": ["if rank == 0 and steps == planned: save('final.pt')"],
        "at_end": "",
    },
    "keeps the length": {"length": "n"},
    "caps the rate": {"after_step": [CAP]},
    "averages": {"after_step": ["average.lerp_(net.weight.detach(), 0.1)"]},
}


def draw(seed):
    """Every third script has no habit that could tell. The others take each in turn, and maybe one
    that stores nothing."""
    rng, parts = random.Random(seed), dict(PLAIN)
    names = [] if seed % 3 == 0 else [[*HABITS][(seed - seed // 3 - 1) % len(HABITS)]]
    names += rng.sample([*HABITS][3:], rng.randrange(2)) if names else []
    for name in dict.fromkeys(names):
        steps = parts["after_step"] + HABITS[name].get("after_step", [])
        parts |= HABITS[name] | {"after_step": sorted(steps, key=lambda line: "save" in line)}
    parts["after_step"] = "\n            ".join(parts["after_step"])
    parts["after_epoch"] += rng.choice(["", "\n    dist.all_reduce(torch.ones(1))"])
    passes = rng.choice([1, 2])
    parts["skipping"] = parts["skipping"].format(passes=passes)
    schedule = rng.choice(SCHEDULES[: 2 if "caps the rate" in names else 3])
    return names, parts | {"passes": passes, "schedule": schedule, "slow": rng.randrange(2)}, rng


def ddps_rates(names, parts):
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], 0.1)
    planned = EPOCHS * -(-ROWS // parts["passes"])
    known = vars(torch.optim.lr_scheduler) | {"optimizer": optimizer, "planned": planned}
    scheduler, rates = eval(parts["schedule"], known), []
    for step in range(planned):
        cap = 0.05 if step and "caps the rate" in names else 1
        rates.append(min(cap, optimizer.param_groups[0]["lr"]))
        optimizer.step()
        scheduler.step()
    return rates


def row_of(epoch):
    rows = {}
    for rank in range(2):
        sampler = DistributedSampler(range(SAMPLES), 2, rank)
        sampler.set_epoch(epoch)
        rows |= {sample: place // BATCH for place, sample in enumerate(sampler)}
    return rows


def logged(folder, launch):
    texts = (file.read_text() for file in folder.glob(f"log {launch} *"))
    return [line for text in texts for line in text.split("\n")[:-1]]


def launch(folder, flags, number, kill_after=None):
    command = [sys.executable, "-m", "thinwire", "run", "--hosts", "1", "--processes", "2", *flags]
    env, limit = os.environ | {"LAUNCH": str(number)}, time.monotonic() + 240
    env["THINWIRE_VERBOSE"] = "1"
    with open(folder / "output", "a") as output:
        run = subprocess.Popen([*command, "train.py"], cwd=folder, env=env, stderr=output)
    try:
        while run.poll() is None and len(logged(folder, number)) < (kill_after or float("inf")):
            assert time.monotonic() < limit, "the run hangs"
            time.sleep(0.01)
    finally:
        if run.poll() is None:
            run.kill()
            for file in folder.glob(f"log {number} *"):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(file.name.split()[-1]), signal.SIGKILL)
        run.wait()
    return run.returncode


@pytest.mark.parametrize("seed", range(int(os.environ.get("HABIT_SEEDS", "6"))))
def test_each_sample_comes_once_an_epoch_at_ddps_rate_and_the_files_are_ddps(seed, tmp_path):
    names, parts, rng = draw(seed)
    sizes = {"samples": SAMPLES, "batch": BATCH, "epochs": EPOCHS}
    (tmp_path / "train.py").write_text(SCRIPT.format(**sizes, **parts))
    # Only with equal batches does `auto` come to ask whether the loop could tell.
    flags = ["--parts", rng.choice(["equal", "auto"]) if names else "equal"]
    if (seed + seed // 9) % 2:
        flags = ["--method", "ashl"]
    launch(tmp_path, flags, 0, kill_after=rng.randrange(2 * ROWS + 9, 4 * ROWS))
    per_epoch, rates = -(-ROWS // parts["passes"]), ddps_rates(names, parts)
    saved = torch.load(tmp_path / "last.pt") if (tmp_path / "last.pt").exists() else {"steps": 0}
    done = saved["steps"] if "steps" in saved else (saved["epoch"] + 1) * per_epoch
    code, output = launch(tmp_path, flags, 1), (tmp_path / "output").read_text()
    assert code == 0, output
    assert ("assigns the loader's batches" in output) == (not names), output
    assert "from now on" not in output

    seen, rows = Counter(), [row_of(epoch) for epoch in range(EPOCHS)]

    def step_of(epoch, sample):
        return epoch * per_epoch + rows[epoch][sample] // parts["passes"]

    for number in range(2):
        for line in logged(tmp_path, number):
            if line.startswith("mean"):
                is_resumed = number and int(line.split()[1]) == done // per_epoch
                assert line.endswith(" 1.0") or (is_resumed and done % per_epoch)
                continue
            epoch, mark, samples, rate = json.loads(line)
            assert mark == epoch
            assert [rates[step_of(epoch, x)] for x in samples] == pytest.approx(
                [rate] * len(samples)
            )
            seen.update((epoch, x) for x in samples if number or step_of(epoch, x) < done)
    assert set(seen.values()) == {1}
    missing = {step_of(e, x) for e in range(EPOCHS) for x in range(SAMPLES) if (e, x) not in seen}
    assert missing <= set(range(done - 16, done))  # where a rank was behind at the kill
    final = torch.load(tmp_path / "final.pt")["scheduler"]
    assert final.get("_schedulers", [final])[0]["last_epoch"] == len(rates)
    if (tmp_path / "now.pt").exists():
        assert "step" not in torch.load(tmp_path / "now.pt")["scheduler"]
