"""Inside a framework a method gives the plain loop's parameters, resumes, and shows one model.

Every framework trains on the same batches in the same order, with accumulation and clipping.
"""

from __future__ import annotations

import functools
import itertools
import math
import multiprocessing
import time
import warnings
from pathlib import Path

import grids
import pytest
import torch
import torch.distributed as dist
from class_defaults import pinned
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import thinwire as tw
from thinwire.collectives import all_reduce
from thinwire.compress.few_bits import from_e3m0, to_e3m0
from thinwire.errors import InputError
from thinwire.loop.base import _links
from thinwire.loop.core._refuse import why_not_in_loops
from thinwire.loop.core._timing import StepTimer
from thinwire.methods import METHODS, load_method
from thinwire.methods.continuous._stream import Stream

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]

STEPS, SAVED_AT, PASSES, BATCH = 10, 6, 2, 4
X = torch.randn(STEPS * PASSES * 2 * BATCH, 6, generator=torch.Generator().manual_seed(0))
ROWS = [{"x": x, "labels": x.sum().sin()} for x in X]
RUNNING = [name for name, cls in METHODS.items() if not why_not_in_loops(cls(), 2)]
DETERMINISTIC = [name for name in RUNNING if METHODS[name].traits.synchronous]
RESUMED = ["diloco", "sparseloco", "streaming", "topk", "powersgd", "odsgd"]
NOT_RESUMED = [name for name in RUNNING if name not in RESUMED]
TRAINERS = ("trainer", "lightning")


def line(method):
    wanted = {"every": 4, "density": 0.25, "check": 4}
    fields = load_method(method).__dataclass_fields__
    more = {"streaming": {"fragments": 2, "delay": 1}}.get(method, {})
    settings = {key: value for key, value in (wanted | more).items() if key in fields}
    return {"method": method, **pinned(method, settings)}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.base = nn.Linear(6, 6).requires_grad_(False)
        self.layers = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1))
        self.evaluated, self.seen = [], []

    def forward(self, x, labels):
        if self.training:
            self.seen += x[:, 0].tolist()
        else:
            self.evaluated.append(weights(self))
        return {"loss": nn.functional.mse_loss(self.layers(self.base(x))[:, 0].float(), labels)}


def weights(model):
    return torch.cat([p.detach().flatten() for p in model.parameters()]).tolist()


def sgd(model, method):
    plain = load_method(method).traits.momentum == "method" or load_method(method).num_servers
    return torch.optim.SGD(model.layers.parameters(), lr=0.05, momentum=0 if plain else 0.5)


def batches():
    return list(DataLoader(ROWS, BATCH))[tw.rank() :: 2]


def step(model, optimizer, number):
    for batch in batches()[number * PASSES :][:PASSES]:
        loss = model(**batch)["loss"]
        (loss / PASSES).backward()
        tw.log(loss=loss)
    nn.utils.clip_grad_norm_(model.parameters(), 0.5)
    optimizer.step()
    optimizer.zero_grad()


@functools.cache
def plain_loop(method):
    model, more = Net(), {}
    if METHODS[method].traits.kind == "overlapped":
        more = {"accumulate": PASSES}
    if method in ("topk", "gtopk"):  # on DDP's buckets the exchange comes before the clipping
        more = {"clipping": "exchanged"}
    with tw.distribute(model, sgd(model, method), **line(method), **more) as (_, optimizer):
        for number in range(STEPS):
            step(model, optimizer, number)
    return weights(model)


def trainer_for(method, folder, settings=(), **more):
    from transformers import Trainer, TrainingArguments

    from thinwire.integrations.transformers import ThinwireCallback

    given = dict(
        use_cpu=True, max_steps=STEPS, per_device_train_batch_size=BATCH, max_grad_norm=0.5,
        gradient_accumulation_steps=PASSES, lr_scheduler_type="constant", disable_tqdm=True,
        eval_strategy="steps", eval_steps=SAVED_AT, save_steps=SAVED_AT, save_on_each_node=True,
        train_sampling_strategy="sequential",
    )  # fmt: skip
    model, args = Net(), TrainingArguments(f"{folder}/host{tw.rank()}", **given | more)
    return Trainer(
        model, args, train_dataset=ROWS, eval_dataset=ROWS[:16],
        optimizers=(sgd(model, method), None),
        callbacks=[ThinwireCallback(**line(method) | dict(settings))],
    )  # fmt: skip


def in_trainer(method, folder, resume):
    from safetensors.torch import load_file

    trainer = trainer_for(method, folder)
    checkpoint = f"{trainer.args.output_dir}/checkpoint-{SAVED_AT}"
    trainer.train(resume and checkpoint)
    return trainer.model, load_file(f"{checkpoint}/model.safetensors")


def in_lightning(method, folder, resume):
    import lightning as L

    from thinwire.integrations.lightning import ThinwireCallback

    class Module(Net, L.LightningModule):
        def training_step(self, batch, index):
            return self(**batches()[self.current_epoch * SAVED_AT * PASSES + index])["loss"]

        def validation_step(self, batch, index):
            self.log("val_loss", self(**batches()[0])["loss"], batch_size=1)

        def configure_optimizers(self):
            return sgd(self, method)

    saver = L.pytorch.callbacks.ModelCheckpoint(folder, "{step}", save_top_k=-1)
    trainer = L.Trainer(
        accelerator="cpu", devices=1, num_nodes=2, strategy="ddp", max_steps=STEPS, logger=False,
        accumulate_grad_batches=PASSES, gradient_clip_val=0.5, num_sanity_val_steps=0,
        callbacks=[ThinwireCallback(**line(method)), saver], enable_progress_bar=False,
        enable_model_summary=False,
    )  # fmt: skip
    model, file = Module(), f"{folder}/step={SAVED_AT}.ckpt"
    trainer.fit(model, range(SAVED_AT * PASSES), range(1), ckpt_path=file if resume else None)
    return model, torch.load(file)["state_dict"]


def own_steps(hook, model, optimizer, resume, save):
    for number in range(SAVED_AT if resume else 0, STEPS):
        step(model.train(), optimizer, number)
        if number + 1 == SAVED_AT:
            with hook.shared(), torch.no_grad():
                model.eval()(**batches()[0])
                save()
    tw.finish()
    dist.barrier()


def in_accelerate(method, folder, resume):
    from accelerate import Accelerator
    from safetensors.torch import load_file

    accelerator, net = Accelerator(cpu=True), Net()
    model, optimizer = accelerator.prepare(net, sgd(net, method))
    hook = tw.ddp_hook(model, **line(method))
    if resume:
        accelerator.load_state(folder)
    own_steps(hook, model, optimizer, resume, lambda: accelerator.save_state(folder))
    return net, load_file(f"{folder}/model.safetensors")


def in_fabric(method, folder, resume):
    import lightning as L

    fabric, net = L.Fabric(accelerator="cpu", devices=1, num_nodes=2, strategy="ddp"), Net()
    fabric.launch()
    model, optimizer = fabric.setup(net, sgd(net, method))
    hook = tw.ddp_hook(model, **line(method))
    state = {"optimizer": optimizer, "model": model}
    if resume:
        fabric.load(f"{folder}/saved", state)
    own_steps(hook, model, optimizer, resume, lambda: fabric.save(f"{folder}/saved", state))
    return net, torch.load(f"{folder}/saved")["model"]


def in_ddp(method, folder, resume, of_rank=None):
    """The optimizer is made, and loaded, after the hook."""
    model = DistributedDataParallel(net := Net())
    hook = tw.ddp_hook(model, **line(method))
    optimizer, file = sgd(net, method), f"{folder}.{tw.rank() if of_rank is None else of_rank}"
    if resume:
        net.load_state_dict(torch.load(file)[0])
        optimizer.load_state_dict(torch.load(file)[1])

    def save():
        torch.save([net.state_dict(), optimizer.state_dict()], file)

    own_steps(hook, model, optimizer, resume, save)
    return net, torch.load(file)[0]


FRAMEWORKS = {
    "trainer": in_trainer,
    "lightning": in_lightning,
    "accelerate": in_accelerate,
    "fabric": in_fabric,
    "ddp": in_ddp,
}


def loaded(state):
    model = Net()
    model.load_state_dict(state)
    return weights(model)


def all_gathered(value):
    dist.all_gather_object(found := [None, None], value)
    return found


@pytest.mark.support("Frameworks", "every method of own loops; resuming inside a round", "works")
@pytest.mark.parametrize(
    ("framework", "method"),
    [
        *itertools.product(TRAINERS, RESUMED),
        *grids.covering(list(itertools.product(TRAINERS, NOT_RESUMED)), tuple),
        *itertools.product(("accelerate", "fabric", "ddp"), ("diloco", "topk")),
    ],
)
def test_a_method_equals_the_plain_loop_shows_one_model_and_resumes(framework, method, tmp_path):
    train, folder = FRAMEWORKS[framework], f"{tmp_path}/run"
    model, saved = train(method, folder, False)
    assert all_gathered(weights(model)) == [weights(model)] * 2
    assert model.evaluated[0] == loaded(saved) != weights(Net())
    assert all_gathered(loaded(saved)) == [loaded(saved)] * 2
    # Without no_sync, DDP's buckets are exchanged in each of a step's passes.
    if method in DETERMINISTIC and (framework in ("trainer", "lightning") or method != "topk"):
        assert weights(model) == plain_loop(method)
    if method in RESUMED:
        assert weights(train(method, folder, True)[0]) == weights(model)


@pytest.mark.parametrize(
    ("method", "published"), [("gtopk", False), ("gtopk", True), ("lags", True)]
)
@pytest.mark.parametrize("framework", ["trainer", "lightning", "accelerate", "fabric"])
def test_a_bare_name_resumes_in_the_form_of_its_checkpoint(
    framework, method, published, tmp_path, monkeypatch
):
    train, folder = FRAMEWORKS[framework], f"{tmp_path}/run"
    monkeypatch.setitem(globals(), "PASSES", 1)
    first = METHODS[method]() if published else method
    monkeypatch.setitem(globals(), "line", lambda _: {"method": first})
    whole = weights(train(method, folder, False)[0])
    monkeypatch.setitem(globals(), "line", lambda _: {"method": method})
    assert weights(train(method, folder, True)[0]) == whole


@pytest.mark.parametrize("framework", ["trainer", "lightning", "ddp"])
def test_a_rounded_mean_is_evaluated_and_saved_and_the_resume_stays_exact(
    framework, tmp_path, monkeypatch
):
    train = FRAMEWORKS[framework]
    exact = loaded(train("streaming", f"{tmp_path}/exact", False)[1])
    monkeypatch.setattr("thinwire.loop.shared._mean._ROUNDED_FROM", 1)
    model, saved = train("streaming", f"{tmp_path}/run", False)
    assert all_gathered(model.evaluated[0]) == [loaded(saved)] * 2
    assert weights(train("streaming", f"{tmp_path}/run", True)[0]) == plain_loop("streaming")

    def mean_of(name, sent):
        def total(comm, x):
            all_reduce(comm, x.copy_(sent(x)), tag=name)

        monkeypatch.setattr("thinwire.loop.shared._mean.sum_in_4_bits", total)
        return loaded(train("streaming", f"{tmp_path}/{name}", False)[1])

    # Rounding each rank's change once is all that sets it apart from the exact mean.
    assert mean_of("whole", torch.clone) == pytest.approx(exact, abs=1e-6)
    assert exact != loaded(saved) == mean_of("rounded", lambda x: from_e3m0(*to_e3m0(x), len(x)))


def fix_times(monkeypatch, exchange, step=1):
    """For `auto`, an exchange and a step take so many seconds."""
    clock = itertools.count(step=step)
    monkeypatch.setattr(_links, "time_all_reduce", lambda *_: (0.0, exchange))
    monkeypatch.setattr(StepTimer, "_busy", lambda _: next(clock))


@pytest.mark.parametrize("exchange", [0.0, 100.0])
@pytest.mark.parametrize("framework", ["trainer", "lightning", "ddp"])
def test_auto_chooses_by_the_link_and_resumes_with_its_choice(
    framework, exchange, tmp_path, monkeypatch
):
    monkeypatch.setitem(globals(), "SAVED_AT", 9)  # after the choice
    fix_times(monkeypatch, exchange)
    # Each step waits for its average. On a busy machine, ten steps may else pass within one round.
    wait = Stream._wait_until_within
    monkeypatch.setattr(Stream, "_wait_until_within", lambda stream, _: wait(stream, 1))
    whole = weights(FRAMEWORKS[framework]("auto", f"{tmp_path}/run", False)[0])
    assert all_gathered(whole) == [whole] * 2
    assert (whole == plain_loop("ssgd")) == (not exchange)
    fix_times(monkeypatch, 100 - exchange)
    resumed = weights(FRAMEWORKS[framework]("auto", f"{tmp_path}/run", True)[0])
    assert all_gathered(resumed) == [resumed] * 2
    assert (resumed == plain_loop("ssgd")) == (not exchange)
    # Which steps an average holds depends on timing.
    assert math.dist(resumed, whole) <= 0.1 * math.dist(weights(Net()), whole) * bool(exchange)


def test_auto_goes_by_speed(tmp_path, monkeypatch):
    monkeypatch.setitem(globals(), "SAVED_AT", 9)
    fix_times(monkeypatch, 0.0, step=1 + 3 * tw.rank())
    trainer = trainer_for("auto", tmp_path, max_steps=2 * STEPS)
    clock = itertools.count(step=1 + 3 * tw.rank())
    monkeypatch.setattr(StepTimer, "_busy", lambda _: next(clock))
    trainer.model.register_forward_hook(lambda *_: time.sleep(0.1 * tw.rank()))
    trainer.train()
    fast, slow = all_gathered(trainer.model.seen)
    assert sorted(fast + slow) == sorted(2 * X[:, 0].tolist())
    assert len(fast) > len(slow)


def test_a_script_is_told_what_is_not_resumed(tmp_path):
    whole = weights(in_ddp("diloco", f"{tmp_path}/a", False)[0])
    for method, text in (
        ("diloco", "lacks the per-rank state"),
        ("localsgd", "was saved with DiLoCo"),
    ):
        with warnings.catch_warnings(record=True, action="always") as told:
            model, _ = in_ddp(method, f"{tmp_path}/a", True, of_rank=0)
        assert any(text in str(each.message) for each in told) == (tw.rank() == 0)
        # With the outer momentum, the mean of two replicas trains almost as they would have.
        assert (weights(model) == pytest.approx(whole, abs=0.01)) == (method == "diloco")


def test_a_state_dict_inside_a_round_is_the_shared_model(tmp_path):
    model = DistributedDataParallel(net := Net())
    optimizer = sgd(net, "diloco")
    with tw.ddp_hook(model, **line("diloco")):
        step(model, optimizer, 0)
        tw.save(f"{tmp_path}/ours")
        own, shown = weights(net), loaded(net.state_dict())
        assert all_gathered(shown) == [shown] * 2
        assert shown != own


@pytest.mark.support("Frameworks", "the Trainer: steps by speed", "works")
@pytest.mark.parametrize("method", ["diloco", "streaming"])
def test_a_trainer_goes_by_speed(method, tmp_path, monkeypatch):
    """Each sample is trained on once, also after resuming inside a round."""
    clock = itertools.count(step=100 + 200 * tw.rank())
    monkeypatch.setattr(StepTimer, "_busy", lambda _: next(clock))
    monkeypatch.setitem(globals(), "SAVED_AT", 3)  # a fragment is under way
    more = {"train_sampling_strategy": "random", "logging_steps": 1, "lr_scheduler_type": "linear"}
    longer = {"delay": 2, "merge": "keep"} if method == "streaming" else {}
    for resume in (False, True):
        trainer = trainer_for(method, tmp_path, {"pace": "speed", **longer}, **more)
        with warnings.catch_warnings(record=True, action="always") as told:
            trainer.train(resume and f"{trainer.args.output_dir}/checkpoint-{SAVED_AT}")
        assert not any("has been overridden" in str(each.message) for each in told)
        fast, slow = all_gathered(trainer.model.seen)
        order = torch.randperm(len(X), generator=torch.Generator().manual_seed(42))
        due = X[order[resume * SAVED_AT * PASSES * 2 * BATCH :], 0].tolist()
        assert sorted(fast + slow) == sorted(due)
        assert len(fast) > len(slow)
        assert trainer.lr_scheduler.last_epoch == STEPS
        assert all_gathered(weights(trainer.model)) == [weights(trainer.model)] * 2


@pytest.mark.parametrize(("method", "slow"), [("ashl", 1), ("adsp", 0), ("ashl", None)])
def test_a_trainer_takes_batches_on_demand_and_resumes(method, slow, tmp_path, monkeypatch):
    """One rank stands still in its second step, until the other has taken all that it can."""
    monkeypatch.setattr("thinwire.loop.dealing._on_demand.OnDemand._step_time", lambda _: 99.0)
    monkeypatch.setitem(globals(), "SAVED_AT", 8)
    far, limit = tmp_path / "far", time.monotonic() + 120

    def stall(net, *_):
        steps = len(net.seen) / BATCH / PASSES
        if steps == 11:
            far.touch()
        while tw.rank() == slow and steps > 1 and not far.exists():
            assert time.monotonic() < limit, "the other rank waits for this one"
            time.sleep(0.01)

    # Without a stall, the fine stage holds the ranks back as often as it can.
    stage = {"threshold": 1e-30 if slow else 99.0, "bound": 0, "coarse": 1, "fine": 1}
    settings = stage if method == "ashl" else {}
    for resume in (False, True):
        trainer = trainer_for(method, tmp_path, settings, logging_steps=1, max_steps=2 * STEPS)
        trainer.model.register_forward_hook(stall)
        trainer.train(resume and f"{trainer.args.output_dir}/checkpoint-{SAVED_AT}")
        due = (2 * X[:, 0].tolist())[resume * SAVED_AT * PASSES * 2 * BATCH :]
        assert sorted(itertools.chain(*all_gathered(trainer.model.seen))) == sorted(due)
        assert trainer.lr_scheduler.last_epoch == 2 * STEPS
        assert all_gathered(weights(trainer.model)) == [weights(trainer.model)] * 2


def test_a_trainer_on_demand_has_one_order_and_stores_plain_arguments(tmp_path, monkeypatch):
    """The sampler draws from torch's generator, as the model does, and one rank more often."""
    from transformers.trainer_pt_utils import LengthGroupedSampler

    def draw(*_):
        torch.rand(1 + tw.rank())

    trainer = trainer_for("adsp", tmp_path, max_steps=3 * STEPS, eval_strategy="no")
    sampler = LengthGroupedSampler(BATCH, lengths=[1] * len(ROWS))
    monkeypatch.setattr(trainer, "_get_train_sampler", lambda *_: sampler)
    trainer.model.register_forward_hook(draw)
    trainer.train()
    seen = itertools.chain(*all_gathered(trainer.model.seen))
    assert sorted(seen) == sorted(3 * X[:, 0].tolist())
    stored = Path(trainer.args.output_dir, f"checkpoint-{SAVED_AT}/training_args.bin")
    assert b"thinwire." not in stored.read_bytes()


FORKING = multiprocessing.get_context("fork")


class NotingRows(torch.utils.data.Dataset):
    """Writes down each read, and whether a worker made it."""

    def __init__(self, file):
        self.file = file

    def __len__(self):
        return len(ROWS)

    def __getitem__(self, index):
        with open(self.file, "a", encoding="utf-8") as file:
            print(index, torch.utils.data.get_worker_info() is not None, file=file)
        return ROWS[index]


@pytest.mark.parametrize(("workers", "persistent"), [(0, False), (2, False), (1, True)])
def test_by_speed_each_batch_is_loaded_once_by_the_workers(
    workers, persistent, tmp_path, monkeypatch
):
    clock = itertools.count(step=100 + 200 * tw.rank())
    monkeypatch.setattr(StepTimer, "_busy", lambda _: next(clock))
    trainer = trainer_for(
        "localsgd", tmp_path, {"pace": "speed"}, max_steps=2 * STEPS, eval_strategy="no",
        save_strategy="no", dataloader_num_workers=workers, include_num_input_tokens_seen="all",
        dataloader_persistent_workers=persistent,
    )  # fmt: skip
    monkeypatch.setattr("multiprocessing.context._default_context._actual_context", FORKING)
    trainer.train_dataset, trainer.model.main_input_name = NotingRows(tmp_path / "reads"), "x"
    trainer.train()
    fast, slow = all_gathered(trainer.model.seen)
    assert sorted(fast + slow) == sorted(2 * X[:, 0].tolist())
    # The first round of four steps is equal, and in each later one the fast rank takes 6 of 8.
    assert (len(fast), len(slow)) == (28 * PASSES * BATCH, 12 * PASSES * BATCH)
    reads = (tmp_path / "reads").read_text(encoding="utf-8").splitlines()
    assert sorted(reads) == sorted(2 * [f"{index} {workers > 0}" for index in range(len(ROWS))])
    assert trainer.state.num_input_tokens_seen == 2 * X.numel()


@pytest.mark.support("Frameworks", "the Trainer: `load_best_model_at_end`", "works")
def test_a_trainer_ends_with_its_best_model(tmp_path):
    from safetensors.torch import load_file

    worst = {"metric_for_best_model": "loss", "greater_is_better": True}
    every = {"eval_steps": 3, "save_steps": 3}
    trainer = trainer_for("sparseloco", tmp_path, load_best_model_at_end=True, **worst, **every)
    trainer.train()
    assert trainer.state.best_global_step < STEPS
    best = loaded(load_file(f"{trainer.state.best_model_checkpoint}/model.safetensors"))
    assert all_gathered(weights(trainer.model)) == [best] * 2
    assert trainer.evaluate()["eval_loss"] == trainer.state.best_metric


def test_a_trainer_resumes_from_the_newest_whole_checkpoint(tmp_path):
    from thinwire.integrations.transformers import last_checkpoint

    trainer = trainer_for("diloco", tmp_path, max_steps=7)
    own = Path(trainer.args.output_dir)
    assert last_checkpoint(own) is None
    trainer.train()
    longer = trainer_for("diloco", tmp_path, save_strategy="no")
    longer.train(last_checkpoint(own))  # from the last one, which was saved after the method's end
    assert weights(longer.model) == plain_loop("diloco")
    (own / "checkpoint-7/thinwire_1.pt").unlink(missing_ok=True)
    assert last_checkpoint(own) == str(own / "checkpoint-6")
    trainer = trainer_for("diloco", tmp_path)
    with pytest.raises(InputError, match=r"different steps, by rank: \[6, 7\]"):
        trainer.train(str(own / f"checkpoint-{6 + tw.rank()}"))
    tw.finish()


def test_a_trainer_gets_rank_0s_frozen_weights(tmp_path):
    """DDP doesn't broadcast, and a frozen weight that differs still becomes rank 0's."""
    from transformers import Trainer

    from thinwire.integrations.transformers import ThinwireCallback

    for method, added in ("ssgd", False), ("diloco", False), ("diloco", True):
        trainer = trainer_for(method, tmp_path, eval_strategy="no")
        if added:
            given = {"train_dataset": ROWS, "optimizers": (trainer.optimizer, None)}
            trainer = Trainer(trainer.model, trainer.args, **given)
            trainer.add_callback(ThinwireCallback(**line(method)))
        trainer.model.base.bias.data += tw.rank()
        with pytest.MonkeyPatch.context() as patch:
            patch.delattr("torch.nn.parallel.distributed._sync_module_states")
            trainer.train()
        assert weights(trainer.model) == plain_loop(method)


@pytest.mark.support("Frameworks", "the Trainer: float16", "works")
def test_a_trainer_with_a_grad_scaler_equals_the_plain_loop(tmp_path):
    """With a GradScaler, Accelerate keeps its own reference to the optimizer's step."""
    trainer = trainer_for("diloco", tmp_path)
    trainer.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=1.0)
    trainer.train()
    assert weights(trainer.model) == plain_loop("diloco")
