"""The training of `faults.py`: a DDP loop or a Trainer without thinwire, and one joiner's fault.

Its argument is a `Case` as JSON, and the folder in which each rank leaves what it has seen.
"""

import hashlib
import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

CASE, FOLDER = json.loads(sys.argv[1]), Path(sys.argv[2])
FAULT, RANK = CASE["fault"], int(os.environ["RANK"])
SAMPLES, BATCH, EPOCHS = CASE["samples"], 16, CASE["epochs"]
SECONDS = CASE["seconds"] * (2 if CASE["uneven"] and RANK == 1 else 1)  # of a sample

generator = torch.Generator().manual_seed(0)
X = torch.randn(SAMPLES + 1000, 32, generator=generator)
SCORES = X @ torch.randn(32, 10, generator=generator) / 2
Y = torch.multinomial(SCORES.softmax(1), 1, generator=generator)[:, 0]
TRAIN = [{"index": i, "labels": Y[i]} for i in range(SAMPLES)]
HELD_OUT = [{"index": i, "labels": Y[i]} for i in range(SAMPLES, SAMPLES + 250)]

events = (FOLDER / f"events-{RANK}.jsonl").open("w", buffering=1)
epoch = steps_in_epoch = 0
is_armed = bool(FAULT) and FAULT["rank"] == RANK


def note(**event):
    events.write(json.dumps(event | {"time": time.time(), "epoch": epoch}) + "\n")


def strike():
    note(fault=FAULT["kind"])
    if FAULT["kind"] == "exception":
        raise RuntimeError("the planned fault")
    if FAULT["kind"] == "cut":
        subprocess.run(["ip", "link", "set", "e0", "down"], check=True)
        return
    number = signal.SIGSTOP if FAULT["kind"] == "sleep" else signal.SIGKILL
    if FAULT["kind"] != "kill":
        os.kill(os.getppid(), number)  # the host's launcher
    os.kill(os.getpid(), number)


def strike_after_posts(count):
    """In the midst of an exchange: so many packets of weights or gradients still leave."""
    from thinwire.wire._transport import Transport

    post = Transport.post

    def counted(transport, src, dst, item, packet, *rest):
        nonlocal count
        post(transport, src, dst, item, packet, *rest)
        count -= packet.kind != "control" and packet.nbytes > 200
        if count == 0:
            Transport.post = post
            strike()

    Transport.post = counted


def reach(moment):
    """The script is at a "step", an "evaluation" or a "save"."""
    global is_armed
    if not is_armed or epoch < FAULT["epoch"]:
        return
    if moment != FAULT["moment"].replace("exchange", "step"):
        return
    if moment == "step" and steps_in_epoch < FAULT["step"] and epoch == FAULT["epoch"]:
        return
    is_armed = False
    if FAULT["moment"] == "exchange":
        strike_after_posts(FAULT["posts"])
    elif FAULT["kind"] == "exception":
        strike()
    else:
        threading.Timer(FAULT["delay"], strike).start()


def begin_epoch(number):
    global epoch, steps_in_epoch
    epoch, steps_in_epoch = number, 0


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(32, 128), nn.Tanh(), nn.Linear(128, 10))

    def forward(self, index, labels):
        global steps_in_epoch
        reach("step" if self.training else "evaluation")
        time.sleep(SECONDS * len(index))  # stands for a GPU
        if self.training:
            steps_in_epoch += 1
            note(samples=index.tolist())
        logits = self.layers(X[index])
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


def train_by_ddp(net):
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(net)
    loader = DataLoader(TRAIN, BATCH, sampler=DistributedSampler(TRAIN))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS * len(loader))
    for number in range(EPOCHS):
        begin_epoch(number)
        loader.sampler.set_epoch(number)
        model.train()
        for batch in loader:
            optimizer.zero_grad()
            model(**batch)["loss"].backward()
            optimizer.step()
            schedule.step()
        model.eval()
        totals = torch.zeros(2)
        with torch.no_grad():
            for batch in DataLoader(HELD_OUT, BATCH):  # a divided evaluation would end the run
                count = len(batch["index"])
                totals += torch.tensor([count * model(**batch)["loss"], count])
        note(evaluated=totals[1].item(), loss=(totals[0] / totals[1]).item())
        reach("save")
        dist.barrier()
        if RANK == 0:
            torch.save(net.state_dict(), FOLDER / "model.pt")
        dist.barrier()
    dist.destroy_process_group()


def train_by_trainer(net):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Places(TrainerCallback):
        def on_epoch_begin(self, args, state, control, **_):
            begin_epoch(round(state.epoch))

        def on_evaluate(self, args, state, control, **_):
            reach("save")

    def metrics(prediction):
        note(evaluated=len(prediction.label_ids))
        labels = Y[SAMPLES : SAMPLES + len(HELD_OUT)]
        assert prediction.label_ids.tolist() == labels.tolist()
        return {"accuracy": (prediction.predictions.argmax(1) == prediction.label_ids).mean()}

    arguments = TrainingArguments(
        "out", num_train_epochs=EPOCHS, per_device_train_batch_size=BATCH, learning_rate=3e-3,
        per_device_eval_batch_size=BATCH, eval_strategy="epoch", save_strategy="epoch",
        logging_steps=20, disable_tqdm=True, use_cpu=True, ddp_find_unused_parameters=False,
    )  # fmt: skip
    trainer = Trainer(
        net, arguments, train_dataset=TRAIN, eval_dataset=HELD_OUT, compute_metrics=metrics,
        callbacks=[Places()],
    )  # fmt: skip
    trainer.train()
    trainer.predict(HELD_OUT)
    if RANK == 0:
        torch.save(net.state_dict(), FOLDER / "model.pt")


torch.manual_seed(0)
net = Net()
{"ddp": train_by_ddp, "trainer": train_by_trainer}[CASE["script"]](net)
with torch.no_grad():
    weights = nn.utils.parameters_to_vector(net.parameters()).numpy().tobytes()
    loss = nn.functional.cross_entropy(net.layers(X[SAMPLES:]), Y[SAMPLES:]).item()
note(digest=hashlib.sha256(weights).hexdigest()[:16], final_loss=loss)
