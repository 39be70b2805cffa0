"""Stores the folders that a version leaves under frameworks, a split, and its commands.

Each training is stopped early and stored. A copy is then resumed, and where it ends is stored too.
test_folders.py resumes with today's version. From the root of the version that is to be kept, here
7f12194, with the names of the trainings to store:

    export PYTHONPATH=$PWD/src:.../tests/helpers:.../tests/stored
    python .../tests/stored/samples.py .../tests/stored/7f12194
    python .../tests/stored/folders.py .../tests/stored/7f12194 split streaming_keep ...
"""

from __future__ import annotations

import contextlib
import hashlib
import io
import itertools
import json
import os
import platform
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import warnings
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import torch
from torch import nn

import thinwire as tw
from thinwire.testing.processes import run_processes

STOP, STEPS = 6, 10
"""The checkpoint lies inside the second round."""

METHODS = [{"method": "diloco", "every": 4}, {"method": "topk", "density": 0.25}]
X = torch.rand(STEPS * 2 * 4, 6, generator=torch.Generator().manual_seed(0))
ROWS = [{"x": x, "labels": x.sum().sin()} for x in X]


def weights(state) -> list[float]:
    """Up to 300 of the floating-point values, evenly spread."""
    values = torch.cat([x.flatten() for _, x in sorted(state.items()) if x.is_floating_point()])
    return values[:: len(values) // 300 + 1].tolist()


def saved_weights(path: str) -> list[float]:
    from safetensors.torch import load_file

    return weights(load_file(path) if path.endswith(".safetensors") else torch.load(path))


# Frameworks.


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.base = nn.Linear(6, 6).requires_grad_(False)
        self.layers = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1))

    def forward(self, x, labels):
        return {"loss": nn.functional.mse_loss(self.layers(self.base(x))[:, 0], labels)}

    def sgd(self):
        return torch.optim.SGD(self.layers.parameters(), lr=0.05, momentum=0.5)


def batch(step: int):
    return torch.utils.data.default_collate(ROWS[8 * step + 4 * tw.rank() :][:4])


def in_trainer(folder: str, method: dict, resume: bool) -> Net:
    from transformers import Trainer, TrainingArguments

    from thinwire.integrations.transformers import ThinwireCallback, last_checkpoint

    model, folder = Net(), f"{folder}/host{tw.rank()}"
    args = TrainingArguments(
        folder, use_cpu=True, max_steps=STEPS, per_device_train_batch_size=4, save_steps=STOP,
        save_on_each_node=True, disable_tqdm=True, report_to="none",
    )  # fmt: skip
    trainer = Trainer(model, args, train_dataset=ROWS, optimizers=(model.sgd(), None),
                      callbacks=[ThinwireCallback(**method)])  # fmt: skip
    checkpoint = last_checkpoint(folder)
    assert checkpoint == (f"{folder}/checkpoint-{STOP}" if resume else None)
    trainer.train(checkpoint)
    torch.distributed.barrier()
    shutil.rmtree(f"{folder}/checkpoint-{STEPS}", ignore_errors=True)
    return model


def in_lightning(folder: str, method: dict, resume: bool) -> Net:
    import lightning as L

    from thinwire.integrations.lightning import ThinwireCallback

    class Module(Net, L.LightningModule):
        def training_step(self, _, index):
            return self(**batch(self.global_step))["loss"]

        def configure_optimizers(self):
            return self.sgd()

    saver = L.pytorch.callbacks.ModelCheckpoint(folder, "{step}", every_n_train_steps=STOP)
    trainer = L.Trainer(
        accelerator="cpu", devices=1, num_nodes=2, strategy="ddp", max_steps=STEPS, logger=False,
        callbacks=[ThinwireCallback(**method), saver], enable_progress_bar=False,
        enable_model_summary=False,
    )  # fmt: skip
    checkpoint = f"{folder}/step={STOP}.ckpt" if resume else None
    trainer.fit(model := Module(), range(STEPS), ckpt_path=checkpoint)
    return model


def in_accelerate(folder: str, method: dict, resume: bool) -> Net:
    from accelerate import Accelerator

    accelerator, net = Accelerator(cpu=True), Net()
    model, optimizer = accelerator.prepare(net, net.sgd())
    hook = tw.ddp_hook(model, **method)
    if resume:
        accelerator.load_state(folder)
    for step in range(STOP * resume, STEPS):
        accelerator.backward(model(**batch(step))["loss"])
        optimizer.step()
        optimizer.zero_grad()
        if step + 1 == STOP:
            with hook.shared():
                accelerator.save_state(folder)
    tw.finish()
    return net


def host(rank: int, size: int, folder: Path, resume: bool) -> dict[str, list[float]]:
    os.chdir(folder)
    warnings.simplefilter("ignore")
    torch.distributed.init_process_group("gloo")
    ends = {}
    for train, method in itertools.product((in_trainer, in_lightning, in_accelerate), METHODS):
        name = f"{train.__name__[3:]}-{method['method']}"
        ends[name] = weights(train(name, method, resume).state_dict())
    return ends


def on_two_hosts(program, resume: bool):
    common = {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "TORCHELASTIC_RUN_ID": "stored"}
    env_of = [common | {"GROUP_RANK": str(rank), "OMP_NUM_THREADS": "1"} for rank in range(2)]
    return run_processes(program, 2, Path.cwd(), resume, env_of=env_of, deadline=600)


def frameworks(resume: bool):
    """The final weights of each framework and method, on two hosts."""
    return on_two_hosts(host, resume)


def keeping_host(rank: int, size: int, folder: Path, resume: bool) -> dict[str, list[float]]:
    ends = {}
    for bits in (4, 32):
        model, checkpoints = Net(), folder / f"{bits} bits"
        optimizer = model.sgd()
        settings = {"every": 4, "fragments": 2, "delay": 1, "merge": "keep", "bits": bits}
        with tw.distribute(model, optimizer, method="streaming", **settings):
            start = tw.load(checkpoints).steps
            assert start == STOP * resume
            for step in range(start, STEPS):
                optimizer.zero_grad()
                model(**batch(step))["loss"].backward()
                optimizer.step()
                if step + 1 == STOP:
                    tw.save(checkpoints)
        ends[f"{bits} bits"] = weights(model.state_dict())
    return ends


def streaming_keep(resume: bool):
    """A checkpoint with a fragment under way, and with what rounding has left unsent."""
    return on_two_hosts(keeping_host, resume)


# Split models.

TOKENS = torch.randint(32, (16, 6), generator=torch.Generator().manual_seed(0))


def split_host(rank: int, size: int, folder: Path, resume: bool) -> dict[str, list[float]]:
    import peft
    import transformers

    os.chdir(folder)
    warnings.simplefilter("ignore")
    ends = {}
    for kind in ("lora", "full"):
        model = tw.split_pretrained("base", cuts=[1], bits="exact")
        if kind == "lora":
            torch.manual_seed(0)
            adapters = peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"])
            model = peft.get_peft_model(model, adapters)
        args = transformers.TrainingArguments(
            kind, use_cpu=True, max_steps=3, save_steps=2, per_device_train_batch_size=2,
            gradient_accumulation_steps=2, learning_rate=0.01, adam_epsilon=1e-3,
            disable_tqdm=True, report_to="none",
        )  # fmt: skip
        rows = [{"input_ids": row, "labels": row} for row in TOKENS]
        trainer = transformers.Trainer(model, args, train_dataset=rows)
        with patch.object(trainer, "training_step", wraps=trainer.training_step) as batches:
            trainer.train(resume)
        assert batches.call_count == (2 if resume else 6)
        own = {k: p.detach() for k, p in model.named_parameters() if not p.is_meta}
        ends[kind] = weights({k: p for k, p in own.items() if kind == "full" or "lora" in k})
    return ends


def split(resume: bool):
    """The Trainer's checkpoints of adapters and of all weights, and each rank's final weights."""
    if not resume:
        from transformers import LlamaConfig, LlamaForCausalLM

        torch.manual_seed(0)
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1}
        config = LlamaConfig(vocab_size=128, num_hidden_layers=2, attention_dropout=0.2, **sizes)
        LlamaForCausalLM(config).save_pretrained("base")
    ends = on_two_hosts(split_host, resume)
    for last in Path().glob("*/checkpoint-3"):
        shutil.rmtree(last)
    return ends


# Served scripts. The first worker dies after twelve steps.

OWN_LOOP = """
import os, torch, thinwire as tw

torch.manual_seed(0)
loader = tw.shard(torch.utils.data.DataLoader(torch.rand(24, 4), batch_size=4))
base = torch.nn.Linear(4, 4).requires_grad_(False)
model = torch.nn.Sequential(base, torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model[1:].parameters(), lr=0.05)
tw.distribute(model, optimizer, method="localsgd", every=3, pace="equal")
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
tw.load("unused", loader=loader)
for epoch in range(loader.epoch, 3):
    if epoch == 2 and os.environ["DIES"]:
        os._exit(9)
    for x in loader:
        optimizer.zero_grad()
        (model(x) - x[:, :1]).square().mean().backward()
        optimizer.step()
    scheduler.step()
tw.finish()
torch.save(model.state_dict(), "end.pt")
"""

TRAINER = """
import os, torch
from transformers import Trainer, TrainerCallback, TrainingArguments
from thinwire.integrations.transformers import ThinwireCallback

class Net(torch.nn.Sequential):
    def forward(self, x, labels):
        return {"loss": (super().forward(x) - labels).square().mean()}

class Dies(TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        if state.global_step == 13 and os.environ["DIES"]:
            os._exit(9)

torch.manual_seed(0)
rows = [{"x": x, "labels": x[:1]} for x in torch.rand(24, 4)]
model = Net(torch.nn.Linear(4, 4).requires_grad_(False), torch.nn.Linear(4, 1))
args = TrainingArguments("out", max_steps=18, per_device_train_batch_size=4, learning_rate=0.05,
                         use_cpu=True, save_strategy="no", report_to="none", disable_tqdm=True)
callbacks = [ThinwireCallback(method="localsgd", every=3, pace="equal"), Dies()]
Trainer(model, args, train_dataset=rows, callbacks=callbacks).train()
torch.save(model.state_dict(), "end.pt")
"""


@contextlib.contextmanager
def started(words: str, **env: str):
    command = [sys.executable, "-m", "thinwire", *words.split()]
    with subprocess.Popen(command, env=os.environ | env) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def reserved_address():
    """A server can listen there, but no other process gets the port by chance."""
    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{held.getsockname()[1]}"


def served(script: str, resume: bool) -> list[float]:
    Path("train.py").write_text(script)
    token = {"THINWIRE_TOKEN": "0" * 32}
    serve = "serve --out run --page off --timeout 300"
    with (
        reserved_address() as address,
        started(f"{serve} --listen {address} train.py", DIES="", **token) as server,
        started(f"join {address} --name w train.py", DIES="" if resume else "1", **token) as worker,
    ):
        assert worker.wait(400) == (0 if resume else 9)
        if not resume:
            server.terminate()
        assert server.wait(400) == (0 if resume else 130)
    return saved_weights("end.pt") if resume else []


def served_loop(resume: bool):
    return served(OWN_LOOP, resume)


def served_trainer(resume: bool):
    return served(TRAINER, resume)


# `auto` on a simulated slow link, where its choice repeats exactly.

AUTO = """
import json, torch, thinwire as tw
from thinwire.loop.core._running import running
from thinwire.wire.base import Work

torch.manual_seed(0)
model, data = torch.nn.Linear(16, 16), torch.rand(96, 2, 4, 16)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.AdamW(model.parameters(), 1e-5)
with tw.distribute(model, optimizer, method="auto", steps=96, progress=False):
    start = tw.load("checkpoints").steps
    method = repr(running[0].method)
    for step in range(start, 96 if start else 21):
        model(data[step, tw.rank()]).square().mean().backward()
        running[0].comm.spend(Work(elapsed=1.0))
        optimizer.step()
        optimizer.zero_grad()
    if not start:
        tw.save("checkpoints")
    elif tw.rank() == 0:
        end = {"start": start, "method": method, "weights": model.weight[0].tolist()}
        with open("end.json", "w") as file:
            json.dump(end, file)
"""


def auto(resume: bool):
    """A checkpoint inside a round, after `auto` has chosen local steps."""
    if not resume:
        from thinwire.cluster import Cluster, Node, cluster_to_toml

        rates = {"flops": 1e12, "memory_rate": 1e12, "egress": 200.0, "ingress": 200.0}
        nodes = tuple(Node(name=name, **rates) for name in "ab")
        cluster = Cluster(name="two", nodes=nodes, default_latency=0.025)
        Path("two.toml").write_text(cluster_to_toml(cluster))
    Path("train.py").write_text(AUTO)
    with started("simulate two.toml train.py") as simulation:
        assert simulation.wait(400) == 0
    shutil.rmtree("runs", ignore_errors=True)
    return json.loads(Path("end.json").read_text()) if resume else None


# A joiner's folder.

ON_HOSTS = """
import pathlib, sys, torch, thinwire as tw

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
with tw.distribute(model, optimizer, method="localsgd", every=4, pace="equal"):
    start = tw.load("checkpoints").steps
    for file in sorted(pathlib.Path(sys.argv[1]).iterdir()):
        optimizer.zero_grad()
        model(torch.tensor([float(file.read_text()) + tw.rank()])).backward()
        optimizer.step()
    tw.save("checkpoints")
print("END", start, model.weight.item())
"""


def received_folder(first, joiner) -> Path:
    """The name that ddbe0dc0 would have given the joiner's folder on this machine."""
    mark = hashlib.sha256(f"{socket.gethostname()} {first.folder}".encode()).hexdigest()[:6]
    return joiner.folder / f"thinwire-work-{mark}"


def joiner_folder(resume: bool):
    """The folders of both hosts. Before the second run, the first host's user deletes a file."""
    from pcs import Pc

    with tempfile.TemporaryDirectory() as root, contextlib.ExitStack() as stack:
        first, joiner = (Pc(Path(root), name, torch=True) for name in ("first", "joiner"))
        stack.callback(first.stop)
        stack.callback(joiner.stop)
        places = {"first": first.folder, "joiner": received_folder(first, joiner)}
        if resume:
            Path("first/data/3").unlink()
            for name, place in places.items():
                shutil.copytree(name, place, dirs_exist_ok=True)
        else:
            first.write({"train.py": ON_HOSTS, "data/1": "1", "data/2": "2", "data/3": "3"})
        joiner.join(first.host("train.py", "data"), env={"THINWIRE_VERBOSE": "1"}).ends_with(0)
        first.ends_with(0)
        if not resume:
            for name, place in places.items():
                shutil.copytree(place, name, ignore=shutil.ignore_patterns("runs"))
            return None
        return {
            "end": list(map(float, joiner.wait_for(r"END (\S+) (\S+)").groups())),
            "kept": int(joiner.wait_for(r"(\d+) of \d+ files were already here")[1]),
            "data": " ".join(sorted(os.listdir(joiner.received / "data"))),
        }


SHARED = """
import torch
torch.manual_seed(0)
model = torch.nn.Linear(6, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for x in torch.rand(8, 8, 6):
    optimizer.zero_grad()
    (model(x) - x[:, :1]).square().mean().backward()
    optimizer.step()
"""


def own_copy(resume: bool):
    """A joiner's folder under `share`, with its user's copy of a file that has a password."""
    from pcs import Pc

    script = f"print('READ', open('db.ini').read()){SHARED}"
    with tempfile.TemporaryDirectory() as root, contextlib.ExitStack() as stack:
        first, joiner = (Pc(Path(root), name, torch=True) for name in ("first", "joiner"))
        stack.callback(first.stop)
        stack.callback(joiner.stop)
        folder = received_folder(first, joiner)
        first.write({"train.py": script, "db.ini": "password = made-up"})
        invitation = first.share("--parts", "1:1", "train.py")
        if resume:
            shutil.copytree("joiner", folder)
        else:
            joiner.join(invitation).ends_with(1, "put a copy")
            (folder / "db.ini").write_text("the joiner's own")
            invitation = first.share("--parts", "1:1", "train.py")  # the first run has gone on
        joiner.join(invitation).ends_with(0)
        first.ends_with(0)
        if not resume:
            shutil.copytree(folder, "joiner")
            return None
        return {"read": joiner.wait_for("READ (.*)")[1], "left": (folder / "db.ini").read_text()}


def set_host_key(present: bool) -> None:
    """The private key is the number 1, and is left out of the stored file."""
    from cryptography.hazmat.primitives import serialization as s

    path = Path("first/thinwire/pairs/host.key")
    key = known_key(1).private_bytes(s.Encoding.PEM, s.PrivateFormat.PKCS8, s.NoEncryption())
    public = path.read_text().partition("-----BEGIN PRIVATE")[0]
    path.write_text(public + key.decode() * present)


def pairing(resume: bool):
    """Both sides of a pairing, and the record of a shared run. The second run needs no consent."""
    from pcs import Pc

    from thinwire.hosts.pairs import keys_for_run

    states = {name: {"XDG_STATE_HOME": str(Path(name).resolve())} for name in ("first", "joiner")}
    if not resume:
        maker = "cryptography.hazmat.primitives.asymmetric.ec.generate_private_key"
        with patch.dict(os.environ, states["first"]), patch(maker, return_value=known_key(1)):
            keys_for_run(True)
    set_host_key(True)
    with tempfile.TemporaryDirectory() as root, contextlib.ExitStack() as stack:
        first, joiner = (Pc(Path(root), name, torch=True) for name in states)
        stack.callback(first.stop)
        stack.callback(joiner.stop)
        first.write({"train.py": SHARED})
        options = ["--parts", "1:1", "--out", "record", *["--pair"] * (not resume)]
        invitation = first.share(*options, "train.py", env=states["first"])
        words = ["join", invitation, "--stay", "--name", "joiner"]
        joiner.start(*words, answer="" if resume else "y\n", env=states["joiner"])
        first.ends_with(0)
        joiner.wait_for("waiting for the next run")
        record = (first.folder / "record/share.json").read_text()
    set_host_key(False)
    name = json.dumps(socket.gethostname().partition(".")[0][:40])
    record = record.replace(name, '"first"')
    if not resume:
        Path("share.json").write_text(record)
        [file] = Path("joiner/thinwire/pairs").glob("*.json")
        file.write_text(file.read_text().replace(name, '"first"'))
        return None
    now, then = json.loads(record), json.loads(Path("share.json").read_text())
    return {
        "pairings": " ".join(sorted(path.name for path in Path().glob("*/thinwire/pairs/*"))),
        "keys that are gone": " ".join(key for key in then if key not in now),
        "steps": now["steps"],
        "hosts with a part": " ".join(name for name, part in now["parts"].items() if part),
        "losses": [loss for _, loss in now["losses"]],
    }


# Images.


def draw_sites() -> None:
    from PIL import Image

    rng = np.random.default_rng(0)
    for site, label, i in itertools.product(("north", "south"), "abc", range(6)):
        path = Path("data", site, "train" if i > 1 else "test", label)
        path.mkdir(parents=True, exist_ok=True)
        pixels = rng.integers(0, 100, (8, 8, 3), np.uint8)
        pixels[..., "abc".index(label)] += 150
        Image.fromarray(pixels).save(path / f"{i}.png")


def tiny_transformer() -> str:
    """Transformers renames the weights of this kind between its versions."""
    from transformers import Dinov2Config, Dinov2Model

    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 1, "mlp_ratio": 1}
    Dinov2Model(Dinov2Config(image_size=32, patch_size=8, **sizes)).save_pretrained("dino")
    Path("dino/preprocessor_config.json").write_text(
        json.dumps({"image_mean": [0.5] * 3, "image_std": [0.25] * 3})
    )
    return "dino"


def fed_simulation(resume: bool):
    """A stopped run, and what two finished models predict."""
    from thinwire.federated.study import train_images
    from thinwire.vision.task import VisionTask

    def stop(stage, done, *_):
        if stage.startswith("Fed") and done == 2 and not resume:
            raise KeyboardInterrupt

    small = {"model": "small", "size": 8}
    if not resume:
        draw_sites()
        for name, model in (("small", small), ("dino", {"model": tiny_transformer(), "size": 32})):
            train_images("data", model=model, rounds=1, baselines=()).task.save(f"{name}-model")
        shutil.rmtree("dino")
    with contextlib.suppress(KeyboardInterrupt):
        train_images("data", model=small | {"frozen": True}, rounds=3, up="topk:0.1", baselines=(),
                     server="adam", out="run", progress=stop)  # fmt: skip
    if not resume:
        return None
    files = sorted(Path("data/north/test").rglob("*.png"))
    ends = {"run": saved_weights("run/model/model.safetensors")}
    for name in ("small-model", "dino-model"):
        found = VisionTask.load(Path(name)).predict(files)
        ends[name] = torch.stack([each.probabilities for each in found]).flatten().tolist()
    return ends


def findings(resume: bool):
    """What a model of several findings an image predicts."""
    from thinwire.federated.study import train_images
    from thinwire.vision.task import VisionTask

    if not resume:
        draw_sites()
        Path("scans").mkdir()
        rows = ["image,Edema,Mass"]
        for i, file in enumerate(sorted(Path("data").rglob("*.png"))):
            rows.append(f"{i}.png,{file.parent.name in 'ab':d},{file.parent.name in 'bc':d}")
            file.rename(f"scans/{i}.png")
        Path("scans/labels.csv").write_text("\n".join(rows))
        model = {"model": tiny_transformer(), "size": 32}
        train_images("scans", model=model, rounds=1, baselines=()).task.save("model")
        shutil.rmtree("dino")
    task = VisionTask.load(Path("model"))
    predictions = task.predict([Path(f"scans/{i}.png") for i in range(6)])
    return {
        "task": " ".join([task.settings.task, *task.settings.classes]),
        "probabilities": [p for each in predictions for p in each.probabilities.tolist()],
    }


def manifest(resume: bool):
    """What is read from the manifests that `fed data` has written, as a CSV file and a workbook."""
    from PIL import Image

    from thinwire.cli.main import app
    from thinwire.vision import load_mask, read_images

    files = ("written.csv", "written.xlsx")
    if not resume:
        Path("photos").mkdir()
        pixels = np.random.default_rng(0).integers(0, 255, (3, 8, 8, 3), np.uint8)
        for i in range(3):
            Image.fromarray(pixels[i]).save(f"photos/{i}.png")
        Image.fromarray(np.eye(8, dtype=np.uint8) * 2).save("photos/mask.png")
        Path("photos/manifest.csv").write_text(
            "image,label,findings,uncertain,mask,boxes,crowds,patient,site,split,tone,mask_classes\n"
            "0.png,AK/SCC,Edema|Mass,,mask.png,1 2 5 6.5 mole,,007,north,train,II,"
            "0=background|2=cup\n"
            "1.png,'NA,none,Mass,none,0 0 2 2 cell|3 3 7 7 mole,0 0 8 8 cell,P2,south,test,V,\n"
            "2.png,é,Mass,,none,none,,P3,south,val,I,\n",
            "utf-8",
        )
        for file, task in zip(files, ("classification", "findings"), strict=True):
            words = ["fed", "data", "photos", "--task", task, "--manifest", file]
            assert not app(words, standalone_mode=False)
        Path("photos/manifest.csv").unlink()
        return None

    def facts(record) -> str:
        fields = ("label", "findings", "uncertain", "group", "client", "split")
        boxes = [box[:6] for box in record.boxes]
        mask = int(np.sum(load_mask(record)))
        values = [getattr(record, field) for field in fields]
        return json.dumps(
            [Path(record.path).name, *values, record.columns.get("tone"), boxes, mask]
        )

    return {file: " ".join(map(facts, read_images(Path(file)))) for file in files}


def both_rules(resume: bool):
    """What a model of one common and two rare classes answers, by default and by each rule."""
    from thinwire.api import fed
    from thinwire.federated.study import train_images

    if not resume:
        draw_sites()
        for i in range(20):
            shutil.copy("data/north/train/a/2.png", f"data/north/train/a/copy{i}.png")
            with open(f"data/north/train/a/copy{i}.png", "ab") as file:
                file.write(bytes(i + 1))
        model = {"model": "small", "size": 8, "frozen": True}
        train_images("data", model=model, rounds=1, baselines=(), out="run")
        shutil.move("run/model", "model")
        shutil.rmtree("run")
        return None
    answers = {}
    for rule in (None, "balanced", "probable"):
        results = fed.predict(Path("model"), [Path("data/south/test")], "cpu", answer=rule)
        answers[str(rule)] = [p for result in results for p in result["probabilities"].values()]
    return answers


def ranked_classes(resume: bool):
    """What `skin` and `fed` answer where melanoma is the fourth class, and a resumed run."""
    from PIL import Image

    from thinwire.api import fed, skin
    from thinwire.federated.study import train_images
    from thinwire.skin.settings import members_of
    from thinwire.skin.training import train
    from thinwire.vision import read_images

    def federate(rounds: int) -> None:
        model = {"model": "small", "size": 8, "frozen": True}
        train_images("data", model=model, rounds=rounds, clients=2, baselines=(), out="fed")

    if not resume:
        rng = np.random.default_rng(0)
        counts = {"nevus": 50, "a": 13, "b": 13, "melanoma": 12, "c": 6, "d": 6, "e": 6}
        for number, (label, count) in enumerate(counts.items()):
            for i in range(count + 1):
                path = Path("data", "train" if i else "test", label)
                path.mkdir(parents=True, exist_ok=True)
                pixels = rng.integers(0, 200, (8, 8, 3), np.uint8)
                pixels[..., 0] += 8 * number
                Image.fromarray(pixels).save(path / f"{i}.png")
        train(read_images("data"), Path("skin"), members_of(None, [f"{tiny_transformer()}@32"]))
        shutil.rmtree("dino")
        federate(rounds=1)
        return None
    photo = [Path("data/test/melanoma/0.png")]
    (by_skin,) = skin.predict(Path("skin"), photo)
    ends = {"skin": by_skin["balanced"]}
    for rounds in (1, 3):
        if rounds > 1:
            federate(rounds)
        for rule in ("balanced", "probable"):
            (by_fed,) = fed.predict(Path("fed"), photo, "cpu", answer=rule)
            ends[f"fed, {rounds} rounds, {rule}"] = by_fed["probabilities"]
    return ends


def known_key(number: int):
    from cryptography.hazmat.primitives.asymmetric import ec

    return ec.derive_private_key(number, ec.SECP256R1())


def set_private_keys(present: bool) -> None:
    """The private keys are the numbers 1, 2 and 3, and are left out of the stored files."""
    from cryptography.hazmat.primitives import serialization as s

    for number, name in enumerate(("server", "north", "south"), 1):
        path, form = Path(f"keys/{name}.key"), (s.Encoding.PEM, s.PrivateFormat.PKCS8)
        key = known_key(number).private_bytes(*form, s.NoEncryption()).decode() if present else ""
        path.write_text(json.dumps(json.loads(path.read_text()) | {"key": key}, indent=2))
        path.chmod(0o600)


def fed_deployed(resume: bool):
    """The keys and folders of a server and two sites after two rounds; the third follows."""
    if not resume:
        from thinwire.federated.flower import keys

        draw_sites()
        with patch.object(keys, "new_key", map(known_key, itertools.count(1)).__next__):
            keys.new_keys(Path("keys"), ["north", "south"])
    set_private_keys(True)
    options = f"--model small --size 8 --frozen --rounds {2 + resume} --server adam --up topk:0.1"
    client = "fed client {0} data/{1} --keys keys/{1}.key --wait 300 --device cpu"
    with (
        reserved_address() as address,
        started(f"fed server --listen {address} --keys keys/server.key {options}") as server,
        started(client.format(address, "north")) as north,
        started(client.format(address, "south")) as south,
    ):
        assert [each.wait(400) for each in (server, north, south)] == [0, 0, 0]
    set_private_keys(False)
    return saved_weights("runs/fed-server/model/model.safetensors")


@contextlib.contextmanager
def private_state():
    """Ledgers lie in this folder, their secret is all zeros, and no feature is cached."""
    zeros = SimpleNamespace(token_hex=lambda size: "00" * size)
    with (
        tempfile.TemporaryDirectory() as cache,
        patch.dict(os.environ, XDG_STATE_HOME="state", XDG_CACHE_HOME=cache),
        patch("thinwire.federated.privacy.ledger.secrets", zeros, create=True),
    ):
        yield


def ledger(resume: bool):
    """Three sites have made a secure sum, and one of the two noised sums of a budget.

    They give the noised sum the same noise again, and refuse what their history forbids.
    """
    from thinwire.federated.privacy import head
    from thinwire.federated.privacy.budget import Budget
    from thinwire.federated.privacy.gate import Field, Gate
    from thinwire.federated.privacy.ledger import Ledger
    from thinwire.federated.privacy.ledger_files import ledger_file
    from thinwire.federated.privacy.masks import FixedPoint
    from thinwire.federated.privacy.refusals import RefusalError
    from thinwire.federated.privacy.sums import Event, Sums, TooFewSitesError
    from thinwire.federated.privacy.terms import Limits, Terms

    steps = {"add": {"x": Field("numbers", summed=FixedPoint(32, 2.0**-23))}, "sum": head.FIELDS}
    values = dict.fromkeys(("x", "sum"), torch.arange(4.0)) | {"subject": "these"}

    def total(names: str, run: str = "", question: int = 0) -> list[float] | str:
        def gather(requests, deadline=None):
            for name, request in requests.items():
                try:
                    yield Event(
                        name, gates[name].answer(request, lambda _: steps, lambda _: values)
                    )
                except RefusalError as error:
                    yield Event(name, problem=error.kind)

        limits = Limits(epsilon=3.5 if run else None)
        gates = {n: Gate(n, [f"{n}.png"], limits, Ledger(ledger_file(n))) for n in names}
        budget = Budget(epsilon=3, delta=1e-5, releases=2, run=run) if run else None
        sums = Sums(SimpleNamespace(gather=gather), Terms(secure=not run, budget=budget), steps, 1)
        request = {"step": "sum" if run else "add", "arguments": {"question": question}}
        try:
            [summed] = sums.total("it", lambda *_: request, list(names)).values.values()
        except TooFewSitesError:
            return "refused"
        return summed.tolist()

    for name in "abc":
        Path(f"{name}.png").write_text(f"the image of {name}")
    with private_state():
        ends = {"spent": Ledger(ledger_file("a")).spent(1e-5)} if resume else {}
        if resume:
            ends["with fewer sites"] = total("ab")
            ends["another run"] = total("abc", "second")
        ends["secure"] = total("abc")
        ends["noised"] = total("abc", "first")
        if resume:
            ends["the last of the budget"] = total("abc", "first", 1)
            ends["beyond the budget"] = total("abc", "first", 2)
    return ends


def ledger_by_image(resume: bool):
    """The ε that a site has spent, as later sets of images see it, and the images of its run."""
    from PIL import Image

    from thinwire.federated.privacy.budget import Budget
    from thinwire.federated.privacy.inventory import inventory_of
    from thinwire.federated.privacy.ledger import Ledger
    from thinwire.federated.privacy.ledger_files import ledger_file
    from thinwire.federated.privacy.terms import Limits
    from thinwire.vision.images import Record

    def ledger_of(site: str, *records: Record) -> Ledger:
        ledger = Ledger(ledger_file(site))
        ledger.use(site, inventory_of(records, site))
        return ledger

    used = [Record("0.png", label="a", group="p0"), Record("1.png", findings=("a", "b"))]
    with private_state():
        if not resume:
            for i, pixels in enumerate(np.random.default_rng(0).integers(0, 255, (3, 8, 8, 3))):
                Image.fromarray(pixels.astype(np.uint8)).save(f"{i}.png")
            north = ledger_of("north", *used)
            north.begin("first")
            north.spend(Budget(epsilon=3, delta=1e-5, releases=1, run="first"), Limits(), "sum")
            return None
        with Image.open("1.png") as image:
            image.save("copy.bmp")
        began_with = ledger_of("north").list_of("first")
        return {
            "the run's images": began_with == list(inventory_of(used, "north").entries),
            "another name": ledger_of("south", *used).spent(1e-5),
            "another format": ledger_of("south", Record("copy.bmp")).spent(1e-5),
            "the same patient": ledger_of("north", Record("2.png", group="p0")).spent(1e-5),
            "another patient": ledger_of("north", Record("2.png", group="p2")).spent(1e-5),
        }


def fed_private(resume: bool):
    """A server and two sites with `--secure --epsilon 3`, stopped after the first of two rounds."""
    import local_sites
    import pytest

    from thinwire.federated.flower import trees
    from thinwire.federated.flower.rounds import Coordinator
    from thinwire.federated.flower.site import Site
    from thinwire.federated.flower.sites import Sites
    from thinwire.federated.privacy.gate import Gate
    from thinwire.federated.privacy.ledger import Ledger
    from thinwire.federated.privacy.ledger_files import ledger_file
    from thinwire.federated.privacy.terms import Limits
    from thinwire.vision import read_images

    def start(name: str):
        images = read_images(Path("data", name))
        gate = Gate(name, [r.path for r in images], Limits(epsilon=3), Ledger(ledger_file(name)))
        return Site(images, Path(name), "cpu", None, lambda _: None, gate)

    def num_sums() -> int:
        return sum(request["step"] == "sum" for _, request, _ in link.tapped) // 2

    class Link(local_sites.LocalLink):
        def post(self, message):
            # Between sums: another processor would round a repeated one otherwise, and pay twice.
            request = trees.from_bytes(message.data)[1] or {}
            if request.get("step") == "sum" and num_sums() == 6:
                raise local_sites.Killed
            return super().post(message)

    if not resume:
        draw_sites()
    model = {"model": "small", "size": 8, "frozen": True}
    with private_state(), pytest.MonkeyPatch.context() as monkeypatch:
        local_sites.use_local_messages(monkeypatch)
        local_sites.use_fixed_noise(monkeypatch)
        link = Link(start, ["north", "south"])
        server = Coordinator(Path("run"), None, model, dict(rounds=2, secure=True, epsilon=3), 2)
        sites = Sites(link, "vision", lambda _: None, 100, 30, server.terms)
        sites.wait_for(2)
        with contextlib.suppress(local_sites.Killed):
            server.run(sites)
        spent = [Ledger(ledger_file(name)).spent(1e-5) for name in ("north", "south")]
    if not resume:
        return None
    from safetensors.torch import load_file

    head = {
        k: x for k, x in load_file("run/model/model.safetensors").items() if x.shape[:1] == (3,)
    }
    return {"sums": num_sums(), "spent": spent, "head": weights(head)}


def draw_lesions() -> None:
    from PIL import Image, ImageDraw

    Path("data").mkdir()
    colours, rng = {"nevus": (120, 80, 50), "melanoma": (40, 40, 70)}, np.random.default_rng(0)
    rows = ["image,label,split,x0,y0,x1,y1"]
    for i, label in zip(range(60), itertools.cycle(colours)):
        skin = rng.normal((215, 170, 150), 20, (6, 6, 3)).clip(0, 255).astype(np.uint8)
        image = Image.fromarray(skin).resize((48, 36), Image.Resampling.NEAREST)
        corner = rng.integers(2, (22, 16))
        box = [*corner.tolist(), *(corner + rng.integers((15, 11), (24, 18))).tolist()]
        ImageDraw.Draw(image).ellipse(box, tuple(rng.normal(colours[label], 25).astype(int)))
        image.save(f"data/{i}.png")
        rows.append(",".join(map(str, [f"{i}.png", label, "test" if i < 12 else "train", *box])))
    Path("data/labels.csv").write_text("\n".join(rows))


def draw_lesions_without_boxes() -> None:
    draw_lesions()
    rows = [row.split(",")[:3] for row in Path("data/labels.csv").read_text().split()]
    Path("data/labels.csv").write_text("\n".join(map(",".join, rows)))


def skin(resume: bool):
    """What a finished ensemble predicts, and a fine-tuning that is stopped in its second epoch."""
    from thinwire.skin.model import load_model
    from thinwire.skin.settings import FineTuning, members_of
    from thinwire.skin.training import train
    from thinwire.vision import read_images

    steps = []

    def stop(stage, done, total):
        steps.extend([done] * (stage == "Fine-tuning"))
        if len(steps) == 4 and not resume:
            raise KeyboardInterrupt

    with tempfile.TemporaryDirectory() as cache, patch.dict(os.environ, XDG_CACHE_HOME=cache):
        if not resume:
            draw_lesions()
            members = members_of(None, ["small@32", f"{tiny_transformer()}@32"])
            train(read_images("data"), Path("model"), members)
            shutil.rmtree("dino")
        members, tuning = members_of(None, ["small@32:whole"]), FineTuning(epochs=2, batch=16)
        with contextlib.suppress(KeyboardInterrupt):
            train(read_images("data"), Path("tuned"), members, fine_tuning=tuning, progress=stop)
        tw.finish()
    if not resume:
        return None
    files, ends = [Path(f"data/{i}.png") for i in range(4)], {"steps": steps}
    for name in ("model", "tuned"):
        found = list(load_model(Path(name)).predict(files))
        ends[name] = [each["probabilities"]["nevus"] for each in found]
        ends[f"{name} novelty"] = [each["novelty"] for each in found]
        ends[f"{name} boxes"] = [x for each in found for x in each["box"] or ()]
    return ends


def skin_models(resume: bool):
    """What a plain and a private model predict. Neither has a detector, whose weights are large."""
    from thinwire.skin.model import load_model
    from thinwire.skin.settings import members_of
    from thinwire.skin.training import train
    from thinwire.vision import read_images

    kinds, ends = {"plain": {}, "private": {"epsilon": 50}}, {}
    with private_state():
        if not resume:
            draw_lesions_without_boxes()
            members = members_of(None, [f"{tiny_transformer()}@32"])
            for name, privacy in kinds.items():
                train(read_images("data"), Path(name), members, **privacy)
            shutil.rmtree("dino")
            for i in range(4, 60):
                Path(f"data/{i}.png").unlink()
        for name in kinds:
            answers = load_model(Path(name)).predict([Path(f"data/{i}.png") for i in range(4)])
            ends[name] = [answer["probabilities"]["nevus"] for answer in answers]
    return ends


def skin_hidden_heads(resume: bool):
    """What a model predicts whose two heads have a hidden layer. So few images get one only if the
    choice is forced."""
    from thinwire.skin.model import load_model
    from thinwire.skin.settings import members_of
    from thinwire.skin.training import train
    from thinwire.vision import read_images

    with private_state():
        if not resume:
            draw_lesions_without_boxes()
            members = members_of(None, [f"{tiny_transformer()}@{size}" for size in (32, 48)])
            with (
                patch.multiple("thinwire.skin._central", _MIN_IMAGES=0, _is_better=lambda *_: True),
                patch("thinwire.skin._hidden_layer._UNITS", 8),  # for a small archive
            ):
                assert train(read_images("data"), Path("model"), members)["hidden_layers"]
            shutil.rmtree("dino")
            for i in range(4, 60):
                Path(f"data/{i}.png").unlink()
        answers = load_model(Path("model")).predict([Path(f"data/{i}.png") for i in range(4)])
        return [answer["probabilities"]["nevus"] for answer in answers]


# Outputs.


def outputs(resume: bool):
    """Files with their hidden note. The exit codes of commands that would replace them."""

    def run(words: str) -> int:
        with started(words) as command:
            return command.wait(400)

    def measure(file: str, command: str = "true") -> int:
        return run(f"energy measure --json {file} {command}")

    if not resume:
        assert run("model resnet18 --toml model.toml") == 0
        for file in ("same.json", "other.json", "edited.json"):
            measure(file)
            assert Path(file).exists()
        Path("edited.json").write_text("{}")
        return None
    return {
        "model replaced": run("model resnet18 --toml model.toml") == 0,
        "same job refused": measure("same.json") == 2,
        "other job refused": measure("other.json", "echo") == 2,
        "edited refused": measure("edited.json") == 2,
    }


TRAININGS = (
    *(frameworks, streaming_keep, split, served_loop, served_trainer, auto, joiner_folder),
    *(own_copy, outputs),
    *(fed_simulation, findings, fed_deployed, fed_private, ledger, ledger_by_image),
    *(skin, skin_models, skin_hidden_heads, pairing, manifest, both_rules, ranked_classes),
)


def pack(source: Path, target: Path) -> None:
    """Without pages, which are drawn again, and without the names and paths of this machine."""
    with tarfile.open(target, "w:xz") as archive:
        for file in sorted(source.rglob("*")):
            if file.is_file() and file.suffix not in (".html", ".pyc", ".log"):
                data = file.read_bytes()
                if file.suffix == ".jsonl":
                    data = re.sub(rb'(?<=[" ])\.*/[\w./-]+/', b"", data)
                    data = data.replace(f'"{platform.node()}'.encode(), b'"host')
                entry = tarfile.TarInfo(str(file.relative_to(source)))
                entry.size = len(data)
                archive.addfile(entry, io.BytesIO(data))


def unpack(source: Path, target: Path) -> None:
    with tarfile.open(source) as archive:
        for entry in archive:
            (target / entry.name).parent.mkdir(parents=True, exist_ok=True)
            (target / entry.name).write_bytes(archive.extractfile(entry).read())


def main(folder: Path, *names: str) -> None:
    """Write the named trainings, by default all."""
    for train in [each for each in TRAININGS if each.__name__ in names or not names]:
        archive = folder / f"{train.__name__}.tar.xz"
        with tempfile.TemporaryDirectory() as first, contextlib.chdir(first):
            train(False)
            pack(Path(first), archive)
        with tempfile.TemporaryDirectory() as copy, contextlib.chdir(copy):
            unpack(archive, Path(copy))
            (folder / f"{train.__name__}.json").write_text(json.dumps(train(True)))


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve(), *sys.argv[2:])
