"""DDP and the frameworks train under CUDA, with an NCCL that refuses the host's tensors.

Two hosts share no folder. Each training evaluates and saves inside a round, and a second one
resumes from that checkpoint. The right values are those of replicas in plain torch.
"""

import contextlib
import os
import runpy
import sys
import traceback
import warnings
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from framework_hosts import TINY, X, network, vector
from gpus import become_host
from split_models import once, run_ranks, with_lora
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.testing.processes import run_processes

pytestmark = pytest.mark.device(gpus=2)

STOP, STEPS, LR = 3, 5, 0.05
METHODS = {"ssgd": {}, "localsgd": {"every": 2}}
TOKENS = torch.randint(32, (2, STEPS, 2, 6), generator=torch.Generator().manual_seed(0))


class Net(nn.Module):
    """Picks its batch by rank and step, so that all frameworks see the same data."""

    def __init__(self, rank=None, first_step=0):
        super().__init__()
        self.rank, self.steps = tw.rank() if rank is None else rank, first_step
        self.inner, self.evaluated = self.build(), None

    def build(self):
        return network()

    def loss(self, inner, device):
        x = X[self.rank, self.steps].to(device)
        return (inner(x)[:, 0] - x.sum(1)).square().mean()

    def forward(self, labels, wrapped=None):
        assert labels.device == self.trained()[0].device
        loss = self.loss(wrapped or self.inner, labels.device)
        self.has_used_gpu = loss.is_cuda
        self.steps += self.training
        if not self.training and self.steps == STOP:
            self.evaluated = self.weights()
        return {"loss": loss}

    def trained(self):
        return [param for param in self.parameters() if param.requires_grad]

    def weights(self):
        return vector(dict(enumerate(self.trained())))

    def sgd(self):
        return torch.optim.SGD(self.trained(), lr=LR)


def replicas(make, steps, every=1, device="cpu"):
    """Their mean, under local SGD. With `every=1` that is what DDP gives."""
    models = [make(rank) for rank in range(2)]
    for step in range(1, steps + 1):
        for model in models:
            model.zero_grad()
            model.train()(torch.zeros(1, device=device))["loss"].backward()
            model.sgd().step()
        if step % every == 0 or step == steps:
            for params in zip(*(model.trained() for model in models), strict=True):
                mean = torch.stack(params).mean(0).detach()
                for param in params:
                    param.data.copy_(mean)
    return models[0].weights()


def own_loop(model, optimizer, first_step, save):
    labels = torch.zeros(1, device="cuda")
    for step in range(first_step + 1, STEPS + 1):
        optimizer.zero_grad()
        model.train()(labels)["loss"].backward()
        optimizer.step()
        if step == STOP:
            with torch.no_grad():
                model.eval()(labels)
            save()
    tw.finish()


def in_ddp(method, resume):
    net = Net(first_step=STOP * resume).cuda()
    model, optimizer = DistributedDataParallel(net), net.sgd()
    tw.ddp_hook(model, **method)
    if resume:
        saved = torch.load("checkpoint.pt")
        net.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])

    def save():
        torch.save(
            {"model": net.state_dict(), "optimizer": optimizer.state_dict()}, "checkpoint.pt"
        )

    own_loop(model, optimizer, STOP * resume, save)
    return net


def in_accelerate(method, resume):
    from accelerate import Accelerator
    from accelerate.utils import ProjectConfiguration

    accelerator = Accelerator(project_config=ProjectConfiguration(save_on_each_node=True))
    net = Net(first_step=STOP * resume)
    model, optimizer = accelerator.prepare(net, net.sgd())
    tw.ddp_hook(model, **method)
    if resume:
        accelerator.load_state("checkpoint")
    own_loop(model, optimizer, STOP * resume, lambda: accelerator.save_state("checkpoint"))
    return net


def in_trainer(method, resume, net=None, model=None, kind=None):
    from transformers import PrinterCallback, Trainer, TrainingArguments

    from thinwire.integrations.transformers import ThinwireCallback

    net, rows = net or Net(first_step=STOP * resume), [{"labels": 0.0}] * 2
    args = TrainingArguments(
        "out", max_steps=STEPS, per_device_train_batch_size=1, lr_scheduler_type="constant",
        max_grad_norm=0, save_steps=STOP, eval_strategy="steps", eval_steps=STOP, disable_tqdm=True,
        label_names=["labels"],
    )  # fmt: skip
    trainer = (kind or Trainer)(
        model or net, args, train_dataset=rows * STEPS, eval_dataset=rows,
        optimizers=(net.sgd(), None), callbacks=[ThinwireCallback(**method)],
    )  # fmt: skip
    trainer.remove_callback(PrinterCallback)
    trainer.train(resume and f"out/checkpoint-{STOP}")
    return net


def in_lightning(method, resume):
    import lightning as L

    from thinwire.integrations.lightning import ThinwireCallback

    class Module(Net, L.LightningModule):
        def training_step(self, batch, index):
            return self(batch)["loss"]

        validation_step, configure_optimizers = training_step, Net.sgd

    saver = L.pytorch.callbacks.ModelCheckpoint("out", "{step}", save_top_k=-1)
    trainer = L.Trainer(
        accelerator="cuda", devices=1, strategy="ddp", num_nodes=2, max_steps=STEPS, logger=False,
        callbacks=[ThinwireCallback(**method), saver], enable_progress_bar=False,
        enable_model_summary=False, num_sanity_val_steps=0,
    )  # fmt: skip
    net, batches = Module(first_step=STOP * resume), batches_of(STOP)
    trainer.fit(net, batches, batches_of(1), ckpt_path=f"out/step={STOP}.ckpt" if resume else None)
    return net


def batches_of(count):
    return torch.utils.data.DataLoader(torch.zeros(2 * count))


class QLoRA(Net):
    """A Llama of 4 bits with adapters."""

    def build(self):
        from peft import prepare_model_for_kbit_training
        from transformers import AutoModelForCausalLM, BitsAndBytesConfig

        packed = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
        base = AutoModelForCausalLM.from_pretrained(
            os.environ["BASE"], quantization_config=packed, device_map={"": 0}
        )
        checkpointing = {"gradient_checkpointing_kwargs": {"use_reentrant": False}}
        model = with_lora(
            prepare_model_for_kbit_training(base, **checkpointing),
            target_modules=["q_proj", "v_proj"],
        )
        generator = torch.Generator().manual_seed(0)
        for param in model.parameters():
            if param.requires_grad:
                param.data.copy_(0.2 * torch.randn(param.shape, generator=generator))
        return model

    def loss(self, inner, device):
        ids = TOKENS[self.rank, min(self.steps, STEPS - 1)].to(device)
        return inner(ids, labels=ids, use_cache=False).loss


def in_qlora(method, resume):
    from transformers import Trainer

    net = QLoRA(first_step=STOP * resume)

    class OwnBatches(Trainer):
        """The Trainer has the PEFT model itself, so that it saves and loads adapters."""

        def compute_loss(self, model, inputs, return_outputs=False, **_):
            net.train(model.training)
            loss = net(inputs["labels"], model)["loss"]
            return (loss, {}) if return_outputs else loss

    return in_trainer(method, resume, net, net.inner, OwnBatches)


SCENARIOS = {
    f"{train.__name__[3:]} {name}": (train, {"method": name, **settings})
    for train in (in_ddp, in_accelerate, in_trainer, in_lightning, in_qlora)
    for name, settings in METHODS.items()
    if (train, name) != (in_qlora, "ssgd")
}


def outcome_of(train, method):
    outcome, nccl = {}, dist.group.WORLD._get_backend(torch.device("cuda"))
    assert isinstance(nccl, dist.ProcessGroupNCCL)
    for resume in (False, True):
        num_collectives = nccl._get_sequence_number_for_group()
        net = train(method, resume)
        outcome["resumed" if resume else "end"] = net.weights()
        outcome["steps after resuming"] = net.steps - STOP
        outcome.setdefault("evaluated", net.evaluated)
        assert net.has_used_gpu
        assert nccl._get_sequence_number_for_group() > num_collectives
    return outcome


def host(rank, size, folder):
    become_host(rank)
    os.environ.update(TORCHELASTIC_RUN_ID="test", BASE=str(folder / "base"))
    warnings.simplefilter("ignore")
    warnings.filterwarnings("error", "thinwire: ")
    dist.init_process_group("nccl", timeout=timedelta(seconds=200))
    outcomes = {}
    for name, (train, method) in SCENARIOS.items():
        (own := folder / name / f"host{rank}").mkdir(parents=True)
        try:
            with contextlib.chdir(own):
                outcomes[name] = outcome_of(train, method)
        except Exception:
            traceback.print_exc()
            outcomes[name] = traceback.format_exc()
    # On the GPU, since bitsandbytes has other kernels for the CPU. Each rank computes one.
    outcomes["plain qlora"] = replicas(QLoRA, (STOP, STEPS)[rank], 2, "cuda")
    return outcomes


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    def run(folder):
        from transformers import LlamaConfig, LlamaForCausalLM

        torch.manual_seed(0)
        config = LlamaConfig(**TINY, initializer_range=0.3)  # for gradients far above rounding
        LlamaForCausalLM(config).save_pretrained(folder / "base")
        return run_ranks(host, 2, folder)

    return once(tmp_path_factory, "frameworks on GPUs", run)[1]


@pytest.mark.parametrize("name", SCENARIOS)
def test_evaluated_final_and_resumed_weights_are_those_of_plain_replicas(hosts, name):
    for outcomes in hosts:
        assert isinstance(outcomes, dict), outcomes
        assert isinstance(outcomes[name], dict), outcomes[name]
    every = SCENARIOS[name][1].get("every", 1)
    evaluated, end = [replicas(Net, steps, every) for steps in (STOP, STEPS)]
    if "qlora" in name:
        evaluated, end = (outcomes["plain qlora"] for outcomes in hosts)
    assert end != pytest.approx(evaluated, abs=1e-3)
    first, second = (outcomes[name] for outcomes in hosts)
    assert first["evaluated"] == pytest.approx(evaluated, abs=1e-6)
    assert first["end"] == pytest.approx(end, abs=1e-6)
    assert first["resumed"] == pytest.approx(end, abs=1e-6)
    assert first["steps after resuming"] == STEPS - STOP
    assert second == first


UNEDITED = """
import torch, torch.distributed as dist
from framework_hosts import X, network

dist.init_process_group("nccl")
device = torch.accelerator.current_accelerator()
model = torch.nn.parallel.DistributedDataParallel(network().to(device))
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
for x in torch.utils.data.DataLoader(X[dist.get_rank(), :5], None):
    optimizer.zero_grad()
    (model(x.to(device))[:, 0] - x.to(device).sum(1)).square().mean().backward()
    optimizer.step()
with torch.no_grad():
    output = model.eval().module[0](torch.ones(1, 4, device=device))
torch.save(output.cpu(), f"{dist.get_rank()}.pt")
if dist.get_rank() == 0:
    torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
"""


def by_the_command(rank, size, folder):
    become_host(rank)
    os.chdir(folder)
    sys.argv[1:] = ["run", "--method", "localsgd:every=2", "train.py"]
    with pytest.raises(SystemExit) as end:
        runpy.run_module("thinwire", run_name="__main__", alter_sys=True)
    return end.value.code or 0


def test_an_unedited_script_evaluates_and_saves_the_mean_from_the_gpu(tmp_path):
    (tmp_path / "train.py").write_text(UNEDITED)
    assert run_processes(by_the_command, 2, tmp_path, deadline=400) == [0, 0]
    saved = torch.load(tmp_path / "model.pt", map_location="cpu")
    assert vector(saved) == pytest.approx(replicas(Net, STEPS, every=2), abs=1e-6)
    for rank in (0, 1):
        output = torch.load(tmp_path / f"{rank}.pt")[0]
        torch.testing.assert_close(output, saved["0.weight"].sum(1) + saved["0.bias"])
