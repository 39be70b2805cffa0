"""A Mac, imitated, trains with a Linux host on its CPU. The result is that of two such hosts."""

import contextlib
import os
import signal
import sys
import traceback
import warnings
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from class_defaults import pinned
from framework_hosts import X, network, trainer_for
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.compress.sign import Sign
from thinwire.testing.processes import run_processes

pytestmark = [
    pytest.mark.distributed,
    pytest.mark.slow,
    pytest.mark.skipif(torch.__version__ < "2.14", reason="this torch can't simulate a device"),
]

DEVICES = []
"""Of the parameters, whenever a scenario computes a loss."""


def loss_of(model, rank, step):
    device = next(model.parameters()).device
    DEVICES.append(device.type)
    x = X[rank, step].to(device)
    return (model(x)[:, 0] - x.sum(1)).square().mean()


def train(model, optimizer, backward=torch.Tensor.backward):
    for step in range(5):
        optimizer.zero_grad()
        backward(loss_of(model, int(os.environ["RANK"]), step))
        optimizer.step()


def on_host(model):
    return torch.cat([p.detach().cpu().flatten() for p in model.parameters()]).tolist()


def trainer(device):
    """It comes first, so that TrainingArguments makes the process group."""
    settings = dict(max_steps=5, eval_strategy="steps", eval_steps=5, per_device_eval_batch_size=24)
    made = trainer_for(
        "diloco", optim="sgd", use_cpu=device.type == "cpu", save_strategy="steps",
        ddp_find_unused_parameters=False, dataloader_pin_memory=False, **settings,
    )  # fmt: skip
    assert made.args.world_size == 2
    made.train()
    DEVICES.append(next(made.model.parameters()).device.type)
    return [*on_host(made.model), made.state.log_history[-2]["eval_loss"]]


def accelerate(device):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState
    from accelerate.utils import ProjectConfiguration, clean_state_dict_for_safetensors

    AcceleratorState._reset_state(reset_partial_state=True)
    project = ProjectConfiguration(save_on_each_node=True)
    accelerator = Accelerator(cpu=device.type == "cpu", project_config=project)
    model = network().to(accelerator.device)
    model, optimizer = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.05))
    with tw.ddp_hook(model, method="topk:paper", density=0.3):
        train(model, optimizer, accelerator.backward)
    with tw.ddp_hook(model, method="localsgd", every=5):
        train(model, optimizer, accelerator.backward)
        # Accelerate drops all but one of the tensors that share a storage.
        weights = accelerator.get_state_dict(model)
        assert len(clean_state_dict_for_safetensors(weights)) == 4
        accelerator.load_state(accelerator.save_state("state"))
    rows = accelerator.gather(torch.full((1, 2), accelerator.process_index, device=device))
    return [*on_host(model), *rows.flatten().tolist()]


def lightning_module():
    import lightning as L

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = network()

        def training_step(self, batch, index):
            loss = loss_of(self.net, self.global_rank, self.global_step)
            self.log("loss", loss, sync_dist=True, on_epoch=True, batch_size=1)
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.05)

    return Module()


def lightning(device):
    import lightning as L

    from thinwire.integrations.lightning import ThinwireCallback

    fitter = L.Trainer(
        accelerator="cpu" if device.type == "cpu" else "auto", devices=1, num_nodes=2,
        strategy="ddp", logger=False, max_steps=5, enable_progress_bar=False,
        enable_model_summary=False, callbacks=[ThinwireCallback(method="localsgd", every=2)],
    )  # fmt: skip
    fitter.fit(module := lightning_module(), range(5))
    return [*on_host(module), fitter.callback_metrics["loss_epoch"].item()]


def fabric(device):
    import lightning as L

    accelerator = "cpu" if device.type == "cpu" else "mps"
    launched = L.Fabric(accelerator=accelerator, devices=1, num_nodes=2, strategy="ddp")
    launched.launch()
    model = network().to(launched.device)
    model, optimizer = launched.setup(model, torch.optim.SGD(model.parameters(), lr=0.05))
    train(model, optimizer, launched.backward)
    return on_host(model)


def plain_ddp(device):
    ids = None if device.type == "cpu" else [0]
    model = DistributedDataParallel(network().to(device), device_ids=ids)
    train(model, torch.optim.SGD(model.parameters(), lr=0.05))
    unwaited = torch.ones(2, device=device)
    dist.all_reduce(unwaited, async_op=True)
    dist.barrier()
    return [*on_host(model), *unwaited.tolist()]


def own_loop(method, **settings):
    def scenario(device):
        model = network().to(device)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        with tw.distribute(model, optimizer, method=method, **pinned(method, settings)):
            train(model, optimizer)
            tw.save(f"saved-{method}")
        return on_host(model)

    return scenario


def sign_codec(device):
    DEVICES.append(device.type)
    return Sign().decode(Sign().encode(X[0, 0].to(device), None)).tolist()


SCENARIOS = {f.__name__: f for f in (trainer, accelerate, lightning, fabric, plain_ddp, sign_codec)}
SCENARIOS |= {name: own_loop(name) for name in ("auto", "ssgd", "qsgd", "wfbp", "bytescheduler")}
SCENARIOS |= {name: own_loop(name, density=0.3) for name in ("topk", "gtopk", "oktopk", "dgc")}
SCENARIOS |= {name: own_loop(name, every=2) for name in ("localsgd", "diloco", "sparseloco")}
SCENARIOS |= {"streaming": own_loop("streaming", every=2, fragments=2), "demo": own_loop("demo")}
SCENARIOS |= {"powersgd": own_loop("powersgd", rank=1)}


def host(rank, size, folder):
    """By scenario: the results with the model on this host's own device and on its CPU."""
    warnings.simplefilter("ignore")
    Path(folder, f"pid{rank}").write_text(str(os.getpid()))
    device, violations = torch.device("cpu"), []
    if rank == 1:
        sys.path.append(str(Path(__file__).parent))
        from simulated_mac import simulate_mac

        gpu = simulate_mac()
        device, violations = gpu.device, gpu.violations
    outcomes = {}
    for name, scenario in SCENARIOS.items():
        try:
            results = []
            for number, where in enumerate((device, torch.device("cpu"))):
                (own := Path(folder, f"{name}-{rank}-{number}")).mkdir()
                DEVICES.clear()
                with contextlib.chdir(own):
                    results.append((scenario(where), set(DEVICES)))
            outcomes[name] = *results, dist.get_backend(), violations[:]
            violations.clear()
        except (KeyboardInterrupt, SystemExit):  # Lightning turns one into the other
            return outcomes
        except Exception:
            other = int(Path(folder, f"pid{1 - rank}").read_text())
            with contextlib.suppress(ProcessLookupError):
                os.kill(other, signal.SIGINT)  # it may be waiting for this rank to connect
            return outcomes | {name: traceback.format_exc(-8)}
    return outcomes


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    common = {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", "TORCHELASTIC_RUN_ID": "test"}
    common["THINWIRE_HOST_ID"] = "both"  # without /proc, the Mac would take itself for another host
    env_of = [common | {"GROUP_RANK": str(rank), "OMP_NUM_THREADS": "1"} for rank in range(2)]
    return run_processes(host, 2, tmp_path_factory.mktemp("mac"), env_of=env_of, deadline=900)


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_mac_trains_on_its_gpu_as_it_would_on_its_cpu(hosts, name):
    errors = [outcomes.get(name, "not run") for outcomes in hosts]
    assert not any(isinstance(error, str) for error in errors), "\n".join(map(str, errors))
    (linux, _), *_ = hosts[0][name]
    (on_gpu, devices), (on_cpu, _), backend, violations = hosts[1][name]
    assert (devices, backend, violations) == ({"simulated"}, "thinwire", [])
    assert on_gpu == linux
    if name != "auto":  # which chooses by measured times
        assert on_gpu == pytest.approx(on_cpu, abs=1e-5)
