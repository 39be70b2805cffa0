"""Random combinations of method, ranks, data and what a loop does give the right result, or a
known refusal.

Each draw trains twice: undisturbed, and with evaluations, peeks, compilation and a resume in other
processes. Every sample must be trained on once an epoch, both trainings must end with equal bits,
and a method that plain torch can imitate must end as that does.

    COMBINATIONS=2000 COMBINATIONS_SEED=0 pytest -s tests/loop/test_combinations.py

Draws are numbered from the seed, so `COMBINATIONS=1 COMBINATIONS_SEED=N` repeats draw N.
"""

import collections
import contextlib
import dataclasses
import gc
import io
import math
import os
import pickle
import random
import re
import runpy
import sys
import time
import traceback
import warnings
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

import thinwire as tw
from thinwire.checkpoints._writing import wait_for_writers
from thinwire.errors import InputError
from thinwire.methods import METHODS, build_method, load_method
from thinwire.run._simulated.script import Scripting, run_script
from thinwire.testing.processes import run_processes

# A virtual run takes this file as its script, and has no helpers on its path.
pinned = runpy.run_path(str(Path(__file__).parents[1] / "helpers/class_defaults.py"))["pinned"]

COUNT = int(os.environ.get("COMBINATIONS", "120"))
SEED = int(os.environ.get("COMBINATIONS_SEED", "0"))
RARE = (168, 182, 556, 865, 1043, 1607, 1900, 1980)
"""Draws of a long run whose combinations the default ones lack."""
EPOCHS, CLIP, FREEZE_AT, OVERFLOW_AT = 3, 0.3, 2, 3
X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
SMALL = {"every": 3, "density": 0.3, "dense_below": 8, "fragments": 2, "after": 2, "rank": 1}
EXACT = ("ssgd", "ddp", "wfbp", "bytescheduler")

REFUSALS = {
    "one process": lambda d: d.method == "alone",
    "thinwire run": lambda d: d.method == "gradcode",
    "thinwire serve": lambda d: d.method == "backup",
    "does not support resuming": lambda d: d.stop and not d.traits.resumable,
    "keeps the model on a server": lambda d: d.saver == "torch" and d.servers,
    "was frozen when": lambda d: d.freeze == "thaw" and (d.servers or not d.traits.resumable),
}
"""Words of an InputError, and the draws for which it is an answer."""
WARNINGS = "DeprecationWarning|SettingsWarning"
"""All others fail a draw: these scripts are correct."""


def draw(number):
    pick = random.Random(number).choice
    d = SimpleNamespace(number=number, size=pick([1, 2, 2, 2, 3]))
    d.method = pick(pick([sorted(METHODS), sorted(METHODS), [*EXACT, "localsgd", "diloco"]]))
    d.traits = load_method(d.method).traits
    d.servers = build_method(d.method, method_of(d)).servers(2)
    d.way = pick(["loop", "loop", "loop", "ddp", "virtual"]) if d.size > 1 else "loop"
    d.optimizer = "sgd" if d.method in ("dgc", "demo") else pick(["sgd", "momentum", "adamw"])
    d.data, d.batch = pick(["shuffled", "shuffled", "ordered", "stream"]), pick([3, 4])
    d.samples = 3 * d.batch * d.size + pick(range(-1, d.batch * d.size))
    d.accumulate = pick([1, 1, 2])
    d.clip, d.scale, d.schedule = (pick([False, False, True]) for _ in range(3))
    d.freeze = pick(["", "", "", "start", *(["later", "thaw"] if d.way != "ddp" else [])])
    d.evaluate = pick(["", "", "epoch", "step", "shared", "with gradients"])
    d.peek = pick(["", "", "before", "start", "step"])
    d.compile = pick([""] * 18 + ["first", "resumed"])
    d.stop = pick([0, 1, 2, 3, 4] if d.traits.resumable else [0] * 9 + [2])
    d.saver = pick(["thinwire"] * 3 + ["torch"]) if d.way != "ddp" else "torch"
    changes = ["", "", "path", "ranks", "batch", "weight_decay" if d.schedule else "lr"]
    d.change = pick(changes) if d.stop and d.saver == "thinwire" else ""
    d.new_size = pick([n for n in (1, 2, 3) if n != d.size]) if d.change == "ranks" else d.size
    return d


def choices_of(number):
    return [value for key, value in vars(draw(number)).items() if key not in ("number", "traits")]


def method_of(d):
    fields = {field.name for field in dataclasses.fields(load_method(d.method))}
    return pinned(d.method, {key: value for key, value in SMALL.items() if key in fields})


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(4, 6), nn.Linear(6, 1)

    def forward(self, x):
        return (self.last(self.first(x).tanh()) - x.sum(1, True)).square()


class Stream(IterableDataset):
    def __init__(self, count):
        self.count = count

    def __iter__(self):
        return iter(random.sample(range(self.count), self.count))


def changed(d):
    return {d.change: 0.01} if d.change in ("lr", "weight_decay") else {}


def build(d, resumed=False):
    torch.manual_seed(0)
    model = Network()
    model.first.requires_grad_(d.freeze not in ("start", "thaw"))
    settings = {"lr": 0.03} | (changed(d) if resumed else {})
    if d.optimizer == "adamw":
        optimizer = torch.optim.AdamW(model.parameters(), eps=1e-4, **settings)
    else:
        momentum = 0.8 * (d.optimizer == "momentum")
        optimizer = torch.optim.SGD(model.parameters(), momentum=momentum, **settings)
    return model, optimizer


def before_step(d, model, step):
    if step >= FREEZE_AT and d.freeze in ("later", "thaw"):
        model.first.requires_grad_(d.freeze == "thaw")


def weights(model):
    return torch.cat([p.detach().flatten() for p in model.parameters()]).tolist()


class Script:
    """One rank's training: the "unbroken" one, the "first" part or the "resumed" rest."""

    def __init__(self, d, part, folder):
        self.d, self.part, self.folder = d, part, folder / str(d.number)
        self.model, self.optimizer = build(d, part == "resumed")
        data = Stream(d.samples) if d.data == "stream" else range(d.samples)
        batch = d.batch + (part == "resumed" and d.change == "batch")
        self.loader = tw.shard(DataLoader(data, batch, shuffle=d.data == "shuffled"))
        self.scaler = torch.GradScaler("cpu", 4.0, growth_interval=3, enabled=d.scale)
        self.kept = {"loader": self.loader} | ({"scaler": self.scaler} if d.scale else {})
        if d.schedule:
            self.kept["scheduler"] = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.batches, self.frozen, self.net = [], [], self.model

    def run(self):
        d, settings = self.d, {"method": self.d.method, "deadline": 30.0, **method_of(self.d)}
        self.disturb("before")
        if d.way == "ddp":
            self.net = self.ddp = nn.parallel.DistributedDataParallel(self.net)
        elif d.traits.kind == "overlapped":
            settings["accumulate"] = d.accumulate
        if d.compile == self.part:
            self.net = torch.compile(self.net, backend="eager", dynamic=True)
        begin = tw.ddp_hook if d.way == "ddp" else tw.distribute
        with begin(self.net, optimizer=self.optimizer, **settings) as self.hook:
            self.train(self.load())
        wait_for_writers(self.folder)
        return {"batches": self.batches, "weights": weights(self.model), "frozen": self.frozen}

    def train(self, step):
        d, passes = self.d, 0
        self.disturb("start")
        for epoch in range(self.loader.epoch, EPOCHS):
            torch.default_generator.manual_seed(epoch)  # alone, a peek draws as in plain torch
            for rows in self.loader:
                before_step(d, self.model, step)
                passes += 1
                held = passes % d.accumulate
                with self.ddp.no_sync() if held and d.way == "ddp" else contextlib.nullcontext():
                    loss = self.net(X[rows]).mean()
                    tw.log(loss=loss)
                    if d.scale and step == OVERFLOW_AT and tw.rank() == tw.size() - 1:
                        loss = loss * math.inf
                    self.scaler.scale(loss).backward()
                self.batches.append((epoch, rows.tolist()))
                if held:
                    continue
                if d.clip:
                    self.scaler.unscale_(self.optimizer)
                    nn.utils.clip_grad_norm_(self.model.parameters(), CLIP)
                self.scaler.step(self.optimizer)
                self.scaler.update()
                self.optimizer.zero_grad()
                step += 1
                self.frozen.append(weights(self.model.first))
                if step % 2:
                    self.disturb("step")
                if step == d.stop and self.part == "first":
                    return self.save()
                if step == d.stop:
                    self.optimizer.param_groups[0].update(changed(d))
            if d.schedule:
                self.kept["scheduler"].step()
            self.disturb("epoch")

    def disturb(self, where):
        d = self.d
        if self.part == "unbroken":
            return
        if d.peek == where and tw.rank() == 0:
            next(iter(self.loader))
        if (d.evaluate, where) == ("shared", "step"):
            with self.hook.shared() if d.way == "ddp" else contextlib.nullcontext():
                tw.evaluate(self.model, self.loader, lambda rows: self.model(X[rows]))
        elif d.evaluate == where or (d.evaluate, where) == ("with gradients", "epoch"):
            with torch.set_grad_enabled(d.evaluate != where):
                self.model.train(d.evaluate == where)
                for rows in self.loader:
                    self.model(X[rows])
                self.model.train()

    def by_hand(self):
        parts = {"model": self.model, "optimizer": self.optimizer, **self.kept}
        file = self.folder.with_suffix(f".{tw.rank()}")
        return parts | ({} if self.d.way == "ddp" else {"method": tw}), file

    def save(self):
        if self.d.saver == "thinwire":
            assert tw.save(self.folder, step=self.d.stop, **self.kept)
        else:
            parts, file = self.by_hand()
            torch.save({name: part.state_dict() for name, part in parts.items()}, file)

    def load(self):
        if self.part != "resumed":
            self.loader.state_dict()
            return 0
        if self.d.saver == "thinwire":
            path = max(self.folder.iterdir()) if self.d.change == "path" else self.folder
            return tw.load(path, step=0, **self.kept).step
        parts, file = self.by_hand()
        for name, state in torch.load(file).items():
            parts[name].load_state_dict(state)
        return self.d.stop


def work(rank, size, folder):
    """One process takes its rank in many trainings."""
    torch.set_num_threads(1)
    gc.freeze()  # collecting among torch's objects would take longer than the trainings
    found = {}
    for number, part in pickle.loads((folder / "jobs").read_bytes()):
        d = draw(number)
        if d.way == "ddp" and not dist.is_initialized():
            dist.init_process_group("gloo")
        with (
            warnings.catch_warnings(record=True, action="always") as told,
            contextlib.redirect_stderr(io.StringIO()),
        ):
            try:
                result = Script(d, part, folder).run()
            except InputError as error:
                result = {"error": f"InputError: {error}"}
            except Exception:
                result = {"error": traceback.format_exc(-3)}
        result["warnings"] = [f"{each.category.__name__}: {each.message}" for each in told]
        found[number, part] = result
    print(f"rank {rank} of {size}: {len(found)} trainings, {time.process_time():.1f} CPU-s")
    (folder / f"rank-{rank}").write_bytes(pickle.dumps(found))


def run_all(jobs, folder, results):
    groups = collections.defaultdict(list)
    # A virtual run has as many servers as its first training asks for.
    for d, part in sorted(jobs, key=lambda job: -job[0].servers):
        # A refusal ends a whole virtual run, so those draws take real sockets.
        virtual = d.way == "virtual" and not any(may(d) for may in REFUSALS.values())
        size = d.new_size if part == "resumed" else d.size
        groups[size, virtual and size == 2].append((d.number, part))
    for (size, virtual), group in sorted(groups.items(), key=lambda item: not item[0][1]):
        (folder / "jobs").write_bytes(pickle.dumps(group))
        if virtual:
            script = {"script": Path(__file__), "arguments": (str(folder),)}
            out = folder / f"virtual-{group[0][1]}"
            run_script(Scripting(cluster="gigabit", workers=size, out=out, **script))
        else:
            ended = run_processes(work, size, folder, deadline=120 + 2 * len(group))
            assert ended == [None] * size
        for file in (folder / f"rank-{rank}" for rank in range(size)):
            for (number, part), result in pickle.loads(file.read_bytes()).items():
                results[number].setdefault(part, []).append(result)
            file.unlink()


def plain_torch(d, passes):
    """The weights after these passes, each every rank's (epoch, rows), without thinwire."""
    replicas = [build(d) for _ in range(d.size if d.method == "localsgd" else 1)]
    steps = len(passes) // d.accumulate
    for step in range(steps):
        own = passes[step * d.accumulate : (step + 1) * d.accumulate]
        for rank, (model, optimizer) in enumerate(replicas):
            before_step(d, model, step)
            optimizer.param_groups[0]["lr"] = 0.03 * 0.5 ** (own[-1][0][0] * d.schedule)
            optimizer.param_groups[0].update(changed(d) if step >= d.stop else {})
            for batches in (each[rank :: len(replicas)] for each in own):
                (sum(model(X[rows]).mean() for _, rows in batches) / len(batches)).backward()
            if d.clip:
                nn.utils.clip_grad_norm_(model.parameters(), CLIP)
            if not (d.scale and step == OVERFLOW_AT and rank == len(replicas) - 1):
                optimizer.step()
            optimizer.zero_grad()
        if (step + 1) % SMALL["every"] == 0 or step + 1 == steps:
            for params in zip(*(model.parameters() for model, _ in replicas), strict=True):
                mean = torch.stack(params).mean(0).detach()
                for param in params:
                    param.data.copy_(mean)
    return weights(replicas[0][0])


def judge(d, parts):
    """The strongest check that a draw has passed. Raises an AssertionError if it fails one."""
    results = [result for ranks in parts.values() for result in ranks]
    if errors := [result["error"] for result in results if "error" in result]:
        named = " ".join(error for error in errors if error.startswith("InputError"))
        assert any(words in named and may(d) for words, may in REFUSALS.items()), named or errors[0]
        return "refused"
    told = [text for result in results for text in result["warnings"]]
    padded = any("given a second time" in text for text in told) and d.change == "ranks"
    for text in told:
        expected = (padded and "second time" in text) or (
            d.way == "ddp" and "its own model" in text
        )
        # torch says so too when it has loaded an optimizer itself.
        expected |= d.way == "ddp" and "`lr_scheduler.step()` before" in text
        assert expected or re.match(WARNINGS, text), text
    broken = [parts[name] for name in ("first", "resumed") if name in parts]
    passes = [x for ranks in broken for x in zip(*(r["batches"] for r in ranks), strict=True)]
    for epoch in range(EPOCHS):
        seen = [row for each in passes for at, rows in each if at == epoch for row in rows]
        assert sorted(set(seen) if padded else seen) == list(range(d.samples)), "samples seen"
    ends, verdict = [result["weights"] for result in broken[-1]], "samples only"
    assert all(map(math.isfinite, ends[0])), "weights are not finite"
    assert not d.traits.agree or ends == ends[:1] * len(ends), "the ranks' weights differ"
    if d.freeze == "start" or (d.freeze == "later" and d.traits.synchronous and d.traits.agree):
        # What the layer had learned until then may take two rounds to arrive.
        settled = 0 if d.freeze == "start" else FREEZE_AT + 2 * SMALL["every"]
        frozen = torch.tensor([x for ranks in broken for x in ranks[0]["frozen"]][settled:])
        assert torch.allclose(frozen, frozen[:1], atol=1e-6), "a frozen layer moves"
    if "unbroken" in parts:
        assert ends == [result["weights"] for result in parts["unbroken"]], "not the unbroken run"
        verdict = "unbroken run"
    if d.method in EXACT or (d.method == "localsgd" and d.change != "ranks"):
        assert ends[0] == pytest.approx(plain_torch(d, passes), abs=1e-5), "not plain torch"
        verdict = "plain torch"
    return verdict


@pytest.mark.slow
@pytest.mark.distributed
def test_any_combination_is_right_or_refused(tmp_path):
    import grids  # a virtual run takes this file as its script, without the helpers

    drawn = grids.covering(range(SEED, SEED + COUNT), choices_of)
    numbers = [*drawn, *(() if "COMBINATIONS" in os.environ else RARE)]
    draws, results = [draw(n) for n in dict.fromkeys(numbers)], collections.defaultdict(dict)
    exact = [d for d in draws if d.traits.synchronous and d.change not in ("ranks", "batch")]
    run_all([(d, "first") for d in draws] + [(d, "unbroken") for d in exact], tmp_path, results)
    saved = [
        d for d in draws if d.stop and all("error" not in r for r in results[d.number]["first"])
    ]
    run_all([(d, "resumed") for d in saved], tmp_path, results)
    verdicts, failures = collections.Counter(), []
    for d in draws:
        try:
            verdicts[judge(d, results[d.number])] += 1
        except AssertionError as error:
            about = " ".join(f"{k}={v}" for k, v in vars(d).items() if v and k != "traits")
            failures.append(f"{about}\n    " + str(error).partition("\nassert")[0])
    print(dict(verdicts))
    if failures:
        pytest.fail(
            f"{len(failures)} of {len(draws)} draws:\n" + "\n".join(failures), pytrace=False
        )
    assert verdicts["refused"] <= 5 + len(drawn) // 4


if __name__ == "__main__":
    work(tw.rank(), tw.size(), Path(sys.argv[1]))
