"""One observer wraps each of torch's names once, and tells its listeners in a written order."""

from __future__ import annotations

import contextlib
import copy
import json
import os
import pickle
import re
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

import thinwire as tw
import thinwire.loop
from thinwire.loop.core._running import running
from thinwire.loop.dealing._loaders import DealtLoaders
from thinwire.loop.observer._calls import Kind
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.wire._address import free_port

LOOP = Path(thinwire.loop.__file__).parent
UNEDITED = LOOP.parent / "run/_unedited"
SOURCES = {path: path.read_text() for x in (LOOP, UNEDITED) for path in x.rglob("*.py")}


def noting(calls, name):
    def around(plain, *args, **kwargs):
        calls.append(name)
        return plain(*args, **kwargs)

    return around


@pytest.mark.parametrize("step", [1, -1])
def test_listeners_hear_in_the_written_order_whenever_they_came(step):
    calls, plain = [], DataLoader.__iter__
    listeners = [Listener.ONE_MODEL, Listener.START, Listener.ON_DEMAND]
    with contextlib.ExitStack() as undo:
        for listener in listeners[::step]:
            undo.callback(observer.loader.listen(listener, noting(calls, listener)))
        assert DataLoader.__iter__.__wrapped__ is plain
        assert [x.item() for x in DataLoader([7])] == [7]
    assert calls == listeners
    assert DataLoader.__iter__ is plain


def test_a_listener_needs_a_place_in_the_order():
    with pytest.raises(AssertionError, match="a place in this event's order"):
        observer.loader.listen(Listener.RESCUE, print)


def test_a_listener_that_comes_during_an_event_hears_the_next_one():
    model, calls = nn.Linear(1, 1), []
    with contextlib.ExitStack() as undo:

        def begin(_):
            stop()
            undo.callback(observer.before_forward(model, Listener.METHOD, calls.append))

        stop = observer.before_forward(model, Listener.OPTIMIZERS, begin)
        model(torch.ones(1))
        assert calls == []
        model(torch.ones(1))
        assert len(calls) == len(model._forward_pre_hooks) == 1
        assert not copy.deepcopy(model)._forward_pre_hooks
    assert not model._forward_pre_hooks


def test_the_kind_of_each_pass_is_decided_once_for_all_listeners():
    model, x, passes = nn.Linear(1, 1), torch.ones(1), []
    stop = observer.before_forward(model, Listener.METHOD, passes.append)
    for mode in (model.train, model.eval):
        mode()(x)
        with torch.no_grad():
            model(input=x)
    checkpoint(model.train(), x, use_reentrant=False).backward()
    stop()
    assert [(forward.kind, forward.trains) for forward in passes] == [
        (Kind.TRAINING, True),
        (Kind.WITHOUT_GRADIENTS, False),
        (Kind.IN_EVAL_MODE, True),
        (Kind.EVALUATION, False),
        (Kind.TRAINING, True),
        (Kind.TRAINING, False),
    ]
    assert (passes[0].args, passes[1].kwargs) == ((x,), {"input": x})


class Subclass(DistributedDataParallel):
    def forward(self, x):
        return super().forward(x)


@pytest.mark.parametrize("kind", [DistributedDataParallel, Subclass])
def test_a_wrappers_forward_is_a_pass_also_where_the_script_calls_it_directly(kind):
    heard = []
    with contextlib.ExitStack() as undo:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        undo.callback(dist.destroy_process_group)
        ddp = kind(nn.Linear(1, 1))
        ddp.register_forward_hook(lambda *_: heard.append("the script's hook"))
        for stop in (
            observer.before_wrapper.listen(Listener.HOOKING, lambda _: heard.append(1)),
            observer.before_forward(ddp, Listener.MUTING, lambda _: heard.append(2)),
            observer.after_forward(ddp, Listener.MUTING, lambda *_: heard.append(3)),
            observer.after_wrapper.listen(Listener.HOOKING, lambda *_: heard.append(4)),
        ):
            undo.callback(stop)
        ddp(torch.ones(1))
        ddp.forward(torch.ones(1))
        with pytest.raises(TypeError):
            ddp.forward("no tensor")
    assert heard == [1, 2, "the script's hook", 3, 4, 1, 2, 3, 4, 1, 2, 3]


def test_each_listener_hears_of_the_files_of_its_own_thread(tmp_path):
    calls = []
    with contextlib.ExitStack() as undo:

        def listen_and_write(listener):
            undo.callback(observer.write.listen(listener, noting(calls, listener)))
            torch.save(1, tmp_path / "file")

        listen_and_write(Listener.STOPPING)
        thread = threading.Thread(target=listen_and_write, args=[Listener.FILES])
        thread.start()
        thread.join()
    assert calls == [Listener.STOPPING, Listener.FILES]


def test_a_methods_step_goes_around_torchs_and_keeps_the_written_order():
    model, heard = nn.Linear(1, 1), []
    optimizer = torch.optim.SGD(model.parameters())
    with tw.distribute(model, optimizer), contextlib.ExitStack() as undo:
        events = running[0].events
        expected = [
            (events.before_zero_grad, Listener.ONE_MODEL),
            (events.before_step, Listener.CATCHING_UP),
            (events.before_step, Listener.UNEQUAL),
            (observer.before_update, Listener.HOOKING),
            (observer.after_update, Listener.HOOKING),
            (events.after_step, Listener.UNEQUAL),
            (events.after_step, Listener.ON_DEMAND),
            (events.before_finish, Listener.UNEQUAL),
            (events.before_finish, Listener.ON_DEMAND),
        ]
        for pair in reversed(expected):
            undo.callback(pair[0].listen(pair[1], lambda *_, pair=pair: heard.append(pair)))
        optimizer.zero_grad()
        model(torch.ones(1)).backward()
        optimizer.step()
        tw.finish()
    assert heard == expected


def test_a_load_has_one_wrapper_and_comes_before_its_open(tmp_path):
    torch.save(7, file := tmp_path / "file")
    calls, plain = [], (torch.load, open)
    with contextlib.ExitStack() as undo:
        undo.callback(observer.open.listen(Listener.ONE_DISK, noting(calls, Listener.ONE_DISK)))
        for listener in (Listener.ON_DEMAND, Listener.RESUMING):
            undo.callback(observer.load.listen(listener, noting(calls, listener)))
        assert (torch.load.__wrapped__, open.__wrapped__) == plain
        assert pickle.loads(pickle.dumps((torch.load, open))) == (torch.load, open)
        calls.clear()
        assert torch.load(file) == 7
        assert calls[:3] == [Listener.RESUMING, Listener.ON_DEMAND, Listener.ONE_DISK]
    assert (torch.load, open) == plain


def test_a_file_to_load_may_be_given_by_its_keyword(tmp_path):
    torch.save(7, tmp_path / "file")
    with DealtLoaders().undo:
        assert torch.load(f=tmp_path / "file") == 7


@pytest.mark.parametrize("listener", Listener)
def test_each_listener_names_a_file_in_which_it_listens(listener):
    folder, _, name = listener.value.partition("/")
    other = {"run": LOOP.parent / listener.value if name.startswith("serve/") else UNEDITED / name}
    assert f"Listener.{listener.name}" in other.get(folder, LOOP / listener.value).read_text()


def test_only_the_observer_asks_what_a_pass_is_or_wraps_the_calls_of_a_step():
    asking = [path.name for path, text in SOURCES.items() if "is_grad_enabled" in text]
    assert asking == ["_calls.py"]
    of_a_step = re.compile(
        r"register_optimizer_step|patch_everywhere\(\s*\"torch"
        r"|\"(torch\.load|builtins\.open)\""
        r"|(patch|wrap)\(\s*(NEXT_|f?\"torch\.(autograd|Tensor|GradScaler|nn|utils\.data\.D))"
        r"(?!\.parallel\.distributed\._sync_module_states)"  # that is in DDP's constructor
    )
    wrapping = [path.name for path, text in SOURCES.items() if of_a_step.search(text)]
    assert wrapping == ["_observer.py"]
    assert [path.name for path, text in SOURCES.items() if "compiler.disable(" in text] == []


SCRIPT = """
import collections, json, torch, torch.distributed as dist
from torch.optim import optimizer as optimizers
from torch.utils.data import DataLoader, DistributedSampler
from thinwire._base import patching

def wrappers():
    counts = collections.Counter()
    for top in list(patching._topmost.values()):
        each = top
        while each is not None:
            counts[f"{top._key[0]} {top._name}"] += 1
            each = each._below
    for function, arounds in patching._arounds.items():
        counts[f"{function.__module__}.{function.__name__}"] = len(arounds)
    for name, module in (("wrapper", model), ("model", model.module)):
        counts[f"before the {name}"] = len(module._forward_pre_hooks)
        counts[f"after the {name}"] = len(module._forward_hooks)
    counts["before a step"] = len(optimizers._global_optimizer_pre_hooks)
    return counts

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
data = torch.randn(96, 4)
most = collections.Counter()
for x in DataLoader(data, 4, sampler=DistributedSampler(data)):
    optimizer.zero_grad()
    model(x).square().mean().backward()
    optimizer.step()
    model.state_dict()
    most |= wrappers()
if dist.get_rank() == 0:
    print(json.dumps(most), file=open("wrappers.json", "w"))
dist.destroy_process_group()
"""


@pytest.mark.distributed
@pytest.mark.slow
@pytest.mark.parametrize("method", ["auto", "continuous"])
def test_no_name_has_two_wrappers_in_a_plain_loop(tmp_path, method):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = ["run", "--hosts", "1", "--processes", "2", "--method", method, "train.py"]
    subprocess.run([sys.executable, "-m", "thinwire", *command], cwd=tmp_path, check=True)
    most = json.loads((tmp_path / "wrappers.json").read_text())
    assert most["torch.distributed.distributed_c10d.all_reduce"] == most["before the model"] == 1
    assert {name: count for name, count in most.items() if count > 1} == {}


LOADED = """
import sys, torch, torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for x in torch.randn(3, 4):
    model(x).backward()
    optimizer.step()
print(*sys.modules, file=open("modules.txt", "w"))
"""


@pytest.mark.distributed
@pytest.mark.slow
def test_a_rank_loads_no_other_verb_and_no_package_that_it_leaves_unused(tmp_path):
    (tmp_path / "train.py").write_text(LOADED)
    # With an option the interpreter starts afresh. A warm one has imported all verbs.
    command = [sys.executable, "-s", "-m", "thinwire", "run", "train.py"]
    place = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1"}
    place["MASTER_PORT"] = str(free_port())
    subprocess.run(command, cwd=tmp_path, env=os.environ | place, check=True)
    names = (tmp_path / "modules.txt").read_text().split()

    def loaded(package):
        return {x.rpartition(".")[2] for x in names if x.startswith(f"thinwire.{package}.")}

    assert loaded("coded") == loaded("skin") == set()
    # A rank parses the options of `run`, and reads its meters for the record.
    assert {name for name in loaded("cli") if name[0] != "_"} == {"main", "running", "everyday"}
    assert loaded("energy").isdisjoint({"control", "curve", "fit", "search", "slack", "sweep"})
