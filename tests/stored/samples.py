"""Stores what a version writes; test_samples.py runs the same code on today's version.

From the root of the version that is to be kept, here 9a843c7:

    PYTHONPATH=$PWD/src python .../tests/stored/samples.py .../tests/stored/9a843c7
"""

from __future__ import annotations

import contextlib
import io
import json
import platform
import re
import shutil
import sys
import tarfile
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import torch
from torch import nn
from torch.utils.data import DataLoader

import thinwire as tw
from thinwire.checkpoints import Store
from thinwire.cli.main import app
from thinwire.report import read_record
from thinwire.run._tasks.real import Running, run_here
from thinwire.run.serve.client import Client, ClientSettings
from thinwire.run.serve.job import Setup, describe
from thinwire.run.serve.server import ElasticServer, ServerSettings
from thinwire.run.settings import MethodSpec
from thinwire.testing.processes import run_processes
from thinwire.testing.toys import DropoutMoons
from thinwire.wire._invitations.address import Address
from thinwire.wire.keys import Keys, new_keys

STOP = 7
"""Steps before a checkpoint: inside the second round, while a fragment is under way."""

SPECS = ["ssgd", "gtopk:density=0.2", "bytescheduler", "diloco:every=4", "astw:every=4",
         "streaming:every=4:fragments=2:delay=2", "sparseloco:every=4:density=0.25",
         "fedavg:every=4", "fedavg:every=4:density=0.5"]  # fmt: skip
LOOPS = [*SPECS, "powersgd:rank=1", "slowmo:every=4"]
TASK = "thinwire.testing.toys:DropoutMoons"
TOKEN = "0" * 32
PLAN = "plan --params 1M --step-time 0.1s --nodes 4 --link 100mbit"
PLACE = "place scenario.toml --decisions 0"


def thinwire(folder: Path, words: str) -> str:
    with contextlib.chdir(folder), contextlib.redirect_stdout(io.StringIO()) as out:
        assert not app(words.split(), standalone_mode=False)
    return out.getvalue()


def loop(folder: Path, spec: str, resume: bool, same_base: bool) -> list[float]:
    """The final weights of a loop with a frozen layer, batch norm, dropout and a schedule."""
    torch.manual_seed(resume)
    model = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.BatchNorm1d(4), nn.Linear(4, 6),
                          nn.Tanh(), nn.Dropout(0.2), nn.Linear(6, 2))  # fmt: skip
    if resume and same_base:  # format 2 stores only a digest of the frozen layer
        torch.manual_seed(0)
        model[0].reset_parameters()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    data = torch.rand(8 * 14, 4, generator=torch.Generator().manual_seed(1))
    kept = {
        "loader": tw.shard(DataLoader(data, batch_size=4, shuffle=True)),
        "scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
    }
    record = folder / "record" if spec == "ssgd" and not resume else None
    with tw.distribute(model, optimizer, method=MethodSpec.parse(spec).build(), record=record):
        start = tw.load(folder, best=0.0, **kept)
        assert (start.steps, start.best) == ((STOP, 0.5) if resume else (0, 0.0))
        for step, x in enumerate(kept["loader"], start.steps + 1):
            optimizer.zero_grad()
            (loss := (model(x) - x[:, :2]).square().mean()).backward()
            optimizer.step()
            kept["scheduler"].step()
            tw.log(loss=loss)
            if step == STOP:
                tw.save(folder, best=0.5, **kept)
    return weights(model.state_dict())


def weights(state) -> list[float]:
    return torch.cat([x.reshape(-1) for x in state.values()]).tolist()


def task(folder: Path, spec: str, resume: bool, _: bool) -> list[float]:
    """The final test loss of `thinwire run --resume`, on rank 0."""
    save, out = Store.save, folder / ("resumed" if resume else "record")
    given = {"train.epochs": 1, "train.batch": 8, "train.evals": 1, "train.momentum": 0.5}
    request = Running(cluster="gigabit", task=TASK, method=spec, given=given, resume=str(folder))
    with patch.object(Store, "save", lambda s, steps, **k: steps == STOP and save(s, steps, **k)):
        run_here(replace(request, out=out))
    if tw.rank():
        return []
    [run] = read_record(out).runs
    return [run.evals[-1].loss, run.end.steps + STOP * resume]


def trainings(rank: int, size: int, folder: Path, *how: bool) -> dict[str, list[float]]:
    return {
        f"{train.__name__} {spec}": train(folder / f"{train.__name__}-{i}", spec, *how)
        for train, specs in ((loop, LOOPS), (task, SPECS))
        for i, spec in enumerate(specs)
    }


def on_two_ranks(folder: Path, resume: bool, same_base: bool = False):
    env = {"OMP_NUM_THREADS": "1"}
    return run_processes(trainings, 2, folder, resume, same_base, env=env, deadline=600)


def served(folder: Path, epochs: int) -> list[float]:
    """The model after one worker has trained with the server of this folder."""
    job, keys = describe(TASK, "asgd", {"train.epochs": epochs, "train.momentum": 0.5}), Keys(TOKEN)
    server = ElasticServer(
        Setup(job), folder, keys, ServerSettings(listen=Address("127.0.0.1", 0)), id
    )
    with ThreadPoolExecutor() as pool, contextlib.closing(server):
        client = Client(ClientSettings(addresses=(server.address,), name="w", task=TASK), keys, id)
        with patch.object(DropoutMoons, "flops_per_sample", 1.0):  # counting isn't thread-safe
            work = pool.submit(client.run)
            server.run()
            work.result()
    return weights(torch.load(folder / "model.pt"))


def without_secrets(key_file: Path) -> str:
    text = re.sub(r"\A\w+", TOKEN, key_file.read_text())
    return re.sub(r"(?s)(BEGIN PRIVATE KEY-----\n).*(-----END)", r"\1removed\n\2", text)


def _write_runs(runs: Path, scratch: Path) -> None:
    served(runs / "serve", 1)
    ends = {
        "trainings": on_two_ranks(runs, False),
        "serve": served(shutil.copytree(runs / "serve", scratch / "serve"), 2),
    }
    thinwire(runs, f"{PLAN} --write plan.toml")
    ends["plan"] = json.loads(thinwire(runs, f"{PLAN} --json"))
    thinwire(
        runs, "bench --device cpu --only 256 --seconds 0.01 --precisions fp32 --json card.json"
    )
    shutil.copy("src/thinwire/planner/placement/scenarios/cameras.toml", runs / "scenario.toml")
    ends["place"] = thinwire(runs, PLACE)
    for file in new_keys(scratch):
        (runs / file.name).write_text(without_secrets(file))
    (runs / "ends.json").write_text(json.dumps(ends))


def main(folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        _write_runs(runs := Path(scratch, "runs"), Path(scratch))
        with tarfile.open(folder / "runs.tar.xz", "w:xz") as archive:
            for file in sorted(runs.rglob("*")):
                if file.is_file() and (file.parent.name != "record" or file.suffix == ".jsonl"):
                    data = file.read_bytes()
                    if file.suffix in (".jsonl", ".json", ".toml"):  # nothing of this machine
                        data = re.sub(rb'(?<=[" ])\.*/[\w./-]+/', b"", data)
                        data = data.replace(f'"{platform.node()}'.encode(), b'"host')
                    entry = tarfile.TarInfo(str(file.relative_to(runs)))
                    entry.size = len(data)
                    archive.addfile(entry, io.BytesIO(data))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
