"""A file holds what the ranks share, however a script has copied the weights.

An own loop and a hooked script follow one rule. The right values come from plain torch.
"""

from __future__ import annotations

import copy
import json
import pickle
import threading
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from framework_hosts import gathered, said
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.export import export
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import thinwire as tw
from thinwire._base import advice
from thinwire.checkpoints._writing import wait_for_writers
from thinwire.loop.hooks import _checkpoints
from thinwire.loop.shared import _mean
from thinwire.methods import LocalSGD, Traits

pytestmark = [pytest.mark.distributed, pytest.mark.slow, pytest.mark.usefixtures("on_hosts")]
on_both_paths = pytest.mark.parametrize("path", ["own loop", "hook"])


class Training:
    """A script that keeps a moving average of its weights, without a state dict."""

    def __init__(self, path, method=None, patience=60.0):
        _mean._OWN_LOOP_PATIENCE = patience  # all ranks come, however busy the machine is
        torch.manual_seed(0)
        self.net = nn.Sequential(
            nn.Embedding(40, 16), nn.Linear(16, 24), nn.BatchNorm1d(24), nn.Linear(24, 24),
            nn.Linear(24, 3),
        )  # fmt: skip
        self.net[3].requires_grad_(False)
        self.trained = [p for p in self.net.parameters() if p.requires_grad]
        self.optimizer, self.steps = torch.optim.AdamW(self.trained, lr=0.01), 0
        self.average = [p.detach().clone() for p in self.trained]
        method = method or LocalSGD(every=4)
        if path == "hook":
            self.model = DistributedDataParallel(self.net)
            self.hook = tw.ddp_hook(self.model, method=method, deadline=120)
        else:
            self.model, _ = tw.distribute(self.net, self.optimizer, method=method, deadline=120)

    def train(self, steps, after=lambda: None):
        for _ in DataLoader(range(steps)):
            generator = torch.Generator().manual_seed(10 * self.steps + tw.rank())
            self.optimizer.zero_grad()
            error = self.model(torch.randperm(40, generator=generator))
            (error - torch.randn(40, 3, generator=generator)).square().mean().backward()
            self.optimizer.step()
            self.steps += 1
            for mean, param in zip(self.average, self.trained, strict=True):
                mean.lerp_(param.detach(), 0.2)
            after()
        return self

    def mean(self):
        """The ranks' mean as a plain module."""
        net, every = copy.deepcopy(self.net), gathered([p.tolist() for p in self.net.parameters()])
        for param, values in zip(net.parameters(), zip(*every, strict=True), strict=True):
            param.data = torch.tensor(values).mean(0)
        return net

    def put(self, values):
        for param, x in zip(self.trained, values, strict=True):
            param.data.copy_(x)


def write(value, name):
    kind = Path(name).suffix
    if kind == ".pt":
        torch.save(value, name)
    elif kind == ".npy":
        np.save(name, value.numpy())
    elif kind == ".npz":
        np.savez(name, weights=value.numpy())
    else:
        with open(name, "w" if kind == ".json" else "wb") as file:
            json.dump(value.tolist(), file) if kind == ".json" else pickle.dump(value, file)


def read(name):
    kind = Path(name).suffix
    if kind in (".npy", ".npz"):
        return torch.tensor(np.load(name) if kind == ".npy" else np.load(name)["weights"])
    if kind == ".json":
        return torch.tensor(json.loads(Path(name).read_text()))
    return torch.load(name) if kind == ".pt" else pickle.loads(Path(name).read_bytes())


COPIES = {
    "row.pt": lambda net: net[0].weight[9].clone(),
    "view of rows.pt": lambda net: net[0].weight[30:],
    "half.pt": lambda net: net[1].weight.half(),
    "narrow row.pt": lambda net: net[0].weight[3].bfloat16(),
    "transposed.npz": lambda net: net[1].weight.T.contiguous(),
    "column.npy": lambda net: net[0].weight[:, 5].clone(),
    "bias.pkl": lambda net: net[4].bias.clone(),
    "list.json": lambda net: net[1].weight,
}
"""What thinwire can take from the mean instead."""

DERIVED = {
    "average.pt": lambda t: t.average,
    "average in an object.pkl": lambda t: SimpleNamespace(shadow=[x.numpy() for x in t.average]),
    "row of the average.npy": lambda t: t.average[0][9],
    "average in one vector.pt": lambda t: torch.cat([x.flatten() for x in t.average]).half(),
    "picked rows.pt": lambda t: t.net[0].weight[[7, 2, 30]],
    "normalised.npy": lambda t: nn.functional.normalize(t.net[0].weight[20:25]),
    "quantised.pt": lambda t: (t.net[1].weight * 300).round().to(torch.int8),
    "merged.pt": lambda t: t.net[3].weight + 0.05 * t.net[1].weight @ t.net[1].weight.T,
}
UNRELATED = {
    "data.npy": lambda t: torch.randn(100, 16, generator=torch.Generator().manual_seed(1)),
    "labels.pt": lambda t: [torch.arange(64), torch.eye(16), torch.zeros(24), torch.ones(40, 2)],
    "losses.json": lambda t: torch.linspace(3, 0, 50).exp(),
    "optimizer.pt": lambda t: t.optimizer.state_dict(),
    "frozen.pt": lambda t: [t.net[3].weight.half(), t.net[3].weight[2].clone()],
}


def named(files, argument):
    """Write the files; returns those that got a warning."""
    with said() as messages, torch.no_grad():
        for name, make in files.items():
            value = make(argument)
            write(value.detach() if torch.is_tensor(value) else value, name)
    return [name for name in files if any(f" {name}" in text for text in messages())]


@pytest.mark.support("Frameworks", "files of slices and casts of the weights", "works")
@on_both_paths
@pytest.mark.parametrize("file", COPIES)
def test_a_copy_that_rank_0_alone_writes_inside_a_round_is_taken_from_the_mean(path, file):
    training = Training(path).train(6)
    expected = COPIES[file](training.mean()).detach()
    assert not torch.equal(expected, COPIES[file](training.net))
    training.train(0)
    warned = [] if tw.rank() else named({file: COPIES[file]}, training.net)
    tw.finish()
    if not tw.rank():
        assert warned == []
        torch.testing.assert_close(read(file), expected, rtol=0, atol=0)


@pytest.mark.parametrize("is_strict", [False, True])
@pytest.mark.parametrize("mode", ["train", "eval"])
def test_an_export_inside_a_round_holds_the_mean_and_the_training_goes_on(mode, is_strict):
    def weights_after(action):
        training = Training("hook").train(6)
        action(training)
        training.train(3)
        tw.finish()
        return training.net[1].weight

    def export_on_rank_0(training):
        mean = training.mean()
        training.train(0)
        if not tw.rank():
            net = training.net.train(mode == "train")
            exported = export(net, (torch.arange(40),), strict=is_strict)
            torch.testing.assert_close(exported.state_dict["1.weight"], mean[1].weight)
            net.train()

    assert torch.equal(weights_after(export_on_rank_0), weights_after(lambda _: None))


@pytest.mark.parametrize("way", ["plain", "get_state_dict", "flattened"])
def test_a_distributed_checkpoint_holds_rank_0s_optimizer_and_can_be_loaded_again(tmp_path, way):
    training = Training("hook").train(8)
    model, optimizer = training.model, training.optimizer
    weight = training.net[1].weight
    saved_weight = weight.clone()
    options = StateDictOptions(flatten_optimizer_state_dict=way == "flattened")

    def state():
        if way == "plain":
            dicts = model.state_dict(), optimizer.state_dict()
        else:
            dicts = get_state_dict(model, optimizer, options=options)
        return dict(zip(("model_state_dict", "optim_state_dict"), dicts, strict=True))

    def moments():
        return [x.tolist() for each in optimizer.state.values() for x in each.values()]

    first, second = gathered(moments())[:2]
    assert first != second
    dcp.save(state(), checkpoint_id=tmp_path / "best")
    training.train(4)
    dcp.load(loaded := state(), checkpoint_id=tmp_path / "best")
    if way == "plain":
        model.load_state_dict(loaded["model_state_dict"])
        optimizer.load_state_dict(loaded["optim_state_dict"])
    else:
        set_state_dict(model, optimizer, **loaded, options=options)
    assert torch.equal(weight, saved_weight)
    assert moments() == first
    training.train(4)
    tw.finish()


def test_a_wrapper_whose_buckets_thinwire_sends_can_be_saved_whole():
    training = Training("hook", "ssgd").train(2)
    content = pickle.dumps(training.model)
    assert b"thinwire" not in content
    assert torch.equal(pickle.loads(content).module[1].weight, training.net[1].weight)
    training.train(1)
    tw.finish()


@on_both_paths
def test_what_else_a_file_holds_is_written_as_it_is(path):
    training = Training(path).train(6)
    files = DERIVED | UNRELATED
    warned = named(files, training)
    tw.finish()
    assert warned == []
    torch.testing.assert_close(read("average.pt"), training.average, rtol=0, atol=0)
    assert not hasattr(torch.save, "__wrapped__")


@on_both_paths
@pytest.mark.parametrize("steps", [6, 8])
@pytest.mark.parametrize("barrier", [False, True])
def test_an_average_that_only_rank_0_puts_into_the_model_is_not_mixed(path, steps, barrier):
    training = Training(path).train(steps)
    if barrier:
        dist.barrier()
    if not tw.rank():
        kept = [p.detach().clone() for p in training.trained]
        training.put(training.average)
        warned = named({"smooth.pt": lambda net: net.state_dict()}, training.net)
        training.put(kept)
    tw.finish()
    if not tw.rank():
        assert warned == []
        assert torch.equal(read("smooth.pt")["1.weight"], training.average[1])


@pytest.mark.parametrize("others", ["barrier", "total", "evaluate", "save", "epoch", "write"])
def test_an_own_loop_saves_the_mean_wherever_the_others_are_and_trains_as_without(others, tmp_path):
    def trained(saves):
        training = Training("own loop").train(5)
        mean = training.train(1).mean()
        training.train(0)
        if saves and (others == "write" or not tw.rank()):
            torch.save([training.net, training.net.state_dict()], "model.pt")
        {
            "barrier": dist.barrier,
            "total": lambda: tw.total(x=1),
            "evaluate": lambda: tw.evaluate(training.net, [torch.arange(4)] * 2, training.net),
            "save": lambda: tw.save(tmp_path / str(saves), every=6),
        }.get(others, lambda: None)()
        state = copy.deepcopy(training.train(1).net.state_dict())
        tw.finish()
        return mean, state

    (mean, state), (_, plain) = trained(True), trained(False)
    torch.testing.assert_close(state, plain, rtol=0, atol=0)
    if not tw.rank():
        module, weights = torch.load("model.pt", weights_only=False)
        torch.testing.assert_close(weights, mean.state_dict(), rtol=0, atol=0)
        torch.testing.assert_close(module.state_dict(), weights, rtol=0, atol=0)


def test_an_own_loop_does_not_wait_for_a_rank_that_waits_for_the_file():
    store = dist.distributed_c10d._get_default_store()
    training = Training("own loop", patience=0.0).train(6)
    with said() as messages:
        if not tw.rank():
            torch.save(training.net.state_dict(), "own.pt")
            store.set("own.pt", "")
        store.wait(["own.pt"])
    tw.finish()
    if not tw.rank():
        (text,) = messages()
        assert "writes its own model to own.pt at step 6, because rank 1 is busy" in text
        assert "save after tw.finish(), or at multiples of 4 steps" in text


@pytest.mark.parametrize("files", ["one", "method first", "model first"])
def test_a_script_that_saves_each_ranks_state_resumes_exactly(files):
    def parts(training):
        named = {"model": training.net, "optimizer": training.optimizer, "method": tw}
        return dict(reversed(named.items())) if files == "method first" else named

    training = Training("own loop").train(6)
    own = training.net[1].weight.detach().clone()
    with said():
        if files == "one":
            torch.save({name: x.state_dict() for name, x in parts(training).items()}, "all")
        for name, part in parts(training).items() if files != "one" else ():
            torch.save(part.state_dict(), name)
    training.train(3)
    tw.finish()
    saved = torch.load("all") if files == "one" else {x: torch.load(x) for x in parts(training)}
    assert torch.equal(saved["model"]["1.weight"], own) == (files != "model first")
    resumed = Training("own loop")
    for name in ("method", "model", "optimizer"):
        parts(resumed)[name].load_state_dict(saved[name])
    resumed.steps = 6
    resumed.train(3)
    tw.finish()
    torch.testing.assert_close(resumed.trained, training.trained, rtol=0, atol=0)


class UsersMethod(tw.Method):
    traits = Traits(traffic="", staleness="", synchronous=True, agree_after_rounds=True)
    period = 4

    def worker(self, w):
        for batch in w.batches():
            w.apply(w.gradient(batch))
            if (w.steps + 1) % 4 == 0:
                w.all_reduce_(w.params).div_(w.size)


@on_both_paths
def test_a_users_method_with_the_trait_saves_after_a_round_without_the_others(path):
    store, warned = dist.distributed_c10d._get_default_store(), []

    def save_late():
        store.set(f"{path} {training.steps} {tw.rank()}", "")
        if training.steps in (4, 6) and not tw.rank():
            store.wait([f"{path} {training.steps + 1} 1"])
            warned.extend(named({f"{training.steps}.pt": lambda x: x.state_dict()}, training.net))

    training = Training(path, UsersMethod())
    training.train(8, save_late)
    tw.finish()
    assert tw.rank() or warned == ["6.pt"]


@pytest.mark.parametrize("first", ["the request", "the collective"])
def test_a_request_that_races_a_collective_of_every_step_gets_the_mean(first):
    """Rank 0 saves before the step's all-reduce, in which rank 1 copies weights only if asked."""
    store, training = dist.distributed_c10d._get_default_store(), Training("hook")
    sharing = training.hook.sharing
    mean = training.train(5, lambda: dist.all_reduce(torch.ones(1))).train(1).mean()
    sharing._service._published, sharing._num_collectives = {}, [1, 0]
    if not tw.rank():
        store.wait([first])
        warned = named({"model.pt": lambda net: net.state_dict()}, training.net)
    elif first == "the request":
        store.set(first, "")
        sharing.loop.comm.until(lambda: sharing._service.wanted(sharing._moment))
    else:
        entered = sharing._service.collectives

        def tell_once_entered():
            while sharing._service.collectives == entered:
                threading.Event().wait(0.01)
            store.clone().set(first, "")

        threading.Thread(target=tell_once_entered).start()
    dist.all_reduce(torch.ones(1))
    tw.finish()
    if not tw.rank():
        is_mean = torch.equal(read("model.pt")["1.weight"], mean[1].weight)
        assert (is_mean, warned) == (True, [])


def test_advice_to_an_unedited_script_names_flags(monkeypatch):
    monkeypatch.setattr(advice, "_flags", True)
    training = Training("hook").train(6)
    with said(verbose=False) as messages:
        training.hook.sharing.warn_of_own("writes its own model to a.pt", "it is late")
        training.hook.sharing.warn_of_own("writes its own model to b.pt", "it is late")  # no second
    tw.finish()
    (own,) = messages()
    assert own.endswith("set every=N in --method so that N divides 6, or use --method ssgd")


def test_a_state_that_rank_0_has_is_not_sent():
    """Lightning gathers the ranks' states for each file, twice with `save_last`."""

    def gather():
        before, own = meter.sent, training.hook.part()
        parts = _checkpoints.gather_parts(training.hook)
        sent = gathered(meter.sent - before)[1]
        theirs = gathered(pickle.dumps(own))[1]
        if not tw.rank():
            state, right = parts[1]["state"][0], pickle.loads(theirs)["state"][0]
            for key in ("params", "optimizer"):
                torch.testing.assert_close(state[key], right[key], rtol=0, atol=0)
            assert state["params"].data_ptr() != parts[0]["state"][0]["params"].data_ptr()
        return sent

    training = Training("hook").train(6)
    meter, size = training.hook.comm.meter, sum(p.nbytes for p in training.trained)
    first, again = gather(), gather()
    training.train(2)
    assert not _checkpoints._gathered
    at_round_end = gather()
    tw.finish()
    assert again < first - 2.5 * size
    assert at_round_end < first - 0.9 * size


@pytest.mark.parametrize("method", ["localsgd", "diloco", "continuous", "dpsgd", "asgd"])
def test_the_model_of_a_checkpoint_is_the_mean_and_each_rank_keeps_its_own(method, tmp_path):
    training = Training("own loop", method).train(6)
    expected = training.mean().state_dict()
    own = copy.deepcopy(training.net.state_dict())
    expected["2.running_mean"] = torch.tensor(gathered(own["2.running_mean"].tolist())[0])
    assert tw.save(tmp_path / str(tw.rank()))
    torch.testing.assert_close(training.net.state_dict(), own, rtol=0, atol=0)
    tw.finish()
    wait_for_writers(tmp_path / str(tw.rank()))
    (folder,) = (tmp_path / str(tw.rank())).glob("0*")
    saved = torch.load(folder / "model.pt")
    for name in ("0.weight", "1.bias", "2.running_mean"):
        torch.testing.assert_close(saved[name], expected[name])
    (entry,) = torch.load(folder / f"rank-{tw.rank()}-of-2.pt")["runners"]
    assert torch.equal(entry["params"]["0.weight"], own["0.weight"])
