"""After a change on the first host, a joiner's pass gives the same result or names that change."""

import copy
import importlib
import sys

import pytest
import torch

from thinwire.share._errors import UndividableError
from thinwire.share._evaluation.check import Reference, Tolerance
from thinwire.share._script.following import (
    Follower,
    History,
    apply_changes,
    digests_of,
    hide_if_outdated,
)
from thinwire.share._script.globals import is_of_script
from thinwire.share._script.marks import name_of
from thinwire.share._script.placeholders import original_of, refusing_placeholders
from thinwire.share._script.state import State

LIBRARY = """
import io, threading
class Node:
    def __init__(self, value):
        self._val = value
        self._lock = threading.Lock()
class Tree:
    "Keeps each value in a node, as OmegaConf does."
    def __init__(self, **values):
        vars(self)["_content"] = {name: Node(value) for name, value in values.items()}
    def __getattr__(self, name):
        if name not in vars(self).get("_content", ()):
            raise AttributeError(name)
        assert isinstance(self._content[name], Node)
        return self._content[name]._val
    def __setattr__(self, name, value):
        self._content[name]._val = value
class Slots:
    __slots__ = ("value", "unset")
    def __init__(self, value):
        self.value = value
class Twice(dict):
    "Has each value as an attribute too, as Diffusers' settings do."
    def __init__(self, **values):
        super().__init__(values)
        vars(self).update(values)
class ReadOnly(dict):
    __setitem__ = None
class Writer:
    def __init__(self):
        self.file, self.count = io.StringIO(), 0
"""
library = {"__name__": "library"}
exec(LIBRARY, library)

SCRIPT = """
import functools, re, string, torch
from types import SimpleNamespace as Names
from torch import nn
from torch.distributions import Independent, Laplace, Normal
def nested(kind, depth):
    return kind(a=nested(kind, depth - 1)) if depth else 1
def by_closure(n):
    return lambda: n
def by_default(n):
    return lambda n=n: n
def echo(n):
    return n
class One:
    __call__ = lambda self: 1
class Two:
    __call__ = lambda self: 2
pair = lambda: 1, lambda: 2
class Net(nn.Linear):
    def forward(self):
        x = self.x
        return {use}
    @staticmethod
    def helper():
        return 1
net = Net(1, 1)
net.x = {start}
"""


class Hosts:
    def __init__(self, start, use):
        self.first, self.joiner = (library | {"__name__": "__main__"} for _ in range(2))
        for names in (self.first, self.joiner):
            exec(SCRIPT.format(start=start, use=use), names)
        self.state = State({"": self.first["net"]})
        self.history = History(self.state)
        self.follower = None

    def agree_after(self, change):
        exec(change, self.first)
        self.state = self.state.again()
        theirs = State({"": self.joiner["net"]})
        self.follower = self.follower or Follower(self.state, digests_of(theirs))
        self.history.note(self.state)
        changes = copy.deepcopy(self.follower.changes(self.state, self.history))
        apply_changes(theirs, changes)
        hidden = [name_of(x[0]) for x in changes.unsent.items() if hide_if_outdated(theirs, *x)]
        with refusing_placeholders(hidden):
            return self.joiner["net"]() == self.first["net"]()


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(
    ("start", "later", "use"),
    [
        ("pair[0]", "pair[1]", "x()"),
        ("by_default(1)", "by_default(2)", "x()"),
        ("functools.partial(echo, 1)", "functools.partial(echo, 2)", "x()"),
        ("echo", "functools.partial(echo, n=2)", "x.__call__(n=1)"),
        ("One()", "Two()", "x()"),
        ("One()", "Two()", "isinstance(x, One)"),
        ("None", "{'a': 1}", "x and x['a']"),
        ("[One()]", "[One(), Two()]", "x[-1]()"),
        ("[nn.ReLU()]", "[nn.Tanh()]", "x[0](torch.ones(1))"),
        ("(torch.ones(1),)", "(torch.zeros(1),)", "x[0]"),
        ("[1.0] * 9000", "[2.0] * 9000", "sum(x)"),
        ("string.Template('a')", "string.Template('b')", "x.substitute()"),
        ("re.compile('a')", "re.compile('b')", "x.pattern"),
        ("re.compile('a').findall", "re.compile('b').findall", "x('a')"),
        ("torch.float32", "torch.float16", "torch.ones(1).to(x).dtype"),
        ("Normal(0.0, 1.0)", "Slots(1)", "x.mean"),
    ],
)
def test_a_value_that_cannot_travel_is_named_until_the_script_takes_it_back(
    start, later, use, is_late
):
    hosts = Hosts(start, use)
    assert is_late or hosts.agree_after("")
    with pytest.raises(UndividableError, match="has changed x,"):
        hosts.agree_after(f"net.x = {later}")
    assert hosts.agree_after(f"net.x = {start}")


@pytest.mark.parametrize("name", ["echo", "Net.helper"])
def test_so_is_a_global_function_or_a_method(name):
    hosts = Hosts("None", "echo(1) + self.helper()")
    with pytest.raises(UndividableError, match=f"has changed {name},"):
        hosts.agree_after(f"old = {name}; {name} = lambda *_: 2")
    assert hosts.agree_after(f"{name} = {'old' if name == 'echo' else 'staticmethod(old)'}")


@pytest.mark.parametrize(
    ("start", "change", "use"),
    [
        ("by_closure(1)", "net.x = by_closure(2)", "x()"),
        ("functools.partial(echo, n=1)", "net.x = functools.partial(echo, n=2)", "x()"),
        ("[[1]]", "net.x[0].append(2)", "x"),
        ("None", "net.x = {(1, 2): 0.5}", "x"),
        ("[torch.ones(1)]", "net.x = [torch.zeros(1)]", "x[0]"),
        ("net.y = 1", "del net.y", "hasattr(self, 'y')"),
        ("None", "net.x = echo", "x is None, bool(x)"),
        ("[]", "net.x += [0.5] * 9000", "1"),
        ("Normal(0.0, 1.0)", "net.x.scale = torch.tensor(2.0)", "x.entropy()"),
        ("Independent(Normal(torch.ones(2), 1.0), 1)", "net.x.base_dist.loc.add_(1)", "x.mean[0]"),
        ("(0, Normal(0.0, 1.0))", "net.x[1].scale.fill_(3)", "x[1].entropy()"),
        ("nested(Tree, 4)", "net.x.a.a.a.a = 2", "x.a.a.a.a"),
        ("nested(Names, 6)", "net.x.a.a.a.a.a.a = 2", "x.a.a.a.a.a.a"),
        ("Tree(a=[Node(1)], b='x')", "net.x = Tree(a=[Node(2)], b='y')", "x.a[0]._val, x.b"),
        ("None; cfg = Tree(a=1)", "cfg.a = 2", "cfg.a"),
        ("net.y = Tree(a=1)", "net.x = net.y = Tree(a=2)", "x.a, self.y.a"),
        ("Normal(0.0, 1.0)", "net.x = Laplace(0.0, 2.0)", "x.entropy()"),
        ("[Normal(0.0, 1.0)]", "net.x.append(Normal(0.0, 2.0))", "x[-1].entropy()"),
        ("[Normal(0.0, 1.0), Normal(0.0, 2.0), Normal(0.0, 3.0)]", "del net.x[1:]", "len(x)"),
        ("Slots(1)", "net.x.value = 2", "x.value"),
        ("Node(Twice(a=1))", "net.x._val = Twice(a=2)", "x._val.a"),
        ("Node(nn.Dropout(0.1))", "net.x._val.p = 0.2", "x._val.p"),
        (
            "torch.optim.lr_scheduler.StepLR(torch.optim.SGD(net.parameters(), 0.5), 1)",
            "net.x.optimizer.step(); net.x.step()",
            "x.last_epoch, x.optimizer.param_groups[0]['lr']",
        ),
    ],
)
def test_a_change_that_travels_or_that_no_pass_uses_keeps_the_joiner(start, change, use):
    assert Hosts(start, use).agree_after(change)


@pytest.mark.parametrize(
    ("start", "change", "use", "name"),
    [
        ("Tree(a=1)", "net.x = Tree(a=1, b=2)", "x.b", "x.b"),
        ("Node(torch.ones(20_000))", "net.x._val = torch.zeros(20_000)", "x._val.sum()", "x"),
        ("Node(ReadOnly(a=1))", "net.x._val = ReadOnly(a=2)", "x._val['a']", "x.a"),
        ("[Node(1), Node(2)]; net.y = net.x[0]", "net.y = net.x[1]", "self.y._val", "y"),
    ],
)
def test_a_change_in_a_librarys_object_that_cannot_travel_is_named(start, change, use, name):
    with pytest.raises(UndividableError, match=f"has changed {name},"):
        Hosts(start, use).agree_after(change)


def test_a_joiner_keeps_its_own_writers_handles_and_tokens():
    start = "Tree(writer=Writer(), handle=id(net), token='a')"
    hosts = Hosts(start, "1")
    assert hosts.agree_after("net.x.writer.count += 1; net.x.token = 'secret'")
    own = hosts.joiner["net"]
    assert (own.x.writer.count, own.x.handle) == (0, id(own))
    assert original_of(own.x.token) == "a"


def test_a_module_is_a_library_if_a_record_lists_its_file(tmp_path, monkeypatch, request):
    folder = tmp_path / "my-packages"
    files = {
        "in_target/__init__.py": "",
        "in_target/inner.py": "",
        "in_target-1.dist-info/RECORD": "in_target/__init__.py,,\nin_target/inner.py,,\n",
        "editable/__init__.py": "",
        "editable-1.dist-info/RECORD": "__editable__.editable-1.pth,,\n",
        "editable.egg-info/SOURCES.txt": "editable/__init__.py\n",
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    monkeypatch.syspath_prepend(folder)
    names = ["in_target", "in_target.inner", "editable"]
    request.addfinalizer(lambda: [sys.modules.pop(name) for name in names])
    modules = map(importlib.import_module, names)
    assert [is_of_script(module.__name__) for module in modules] == [False, False, True]


@pytest.mark.parametrize(("num_flipped", "expected"), [(1, ""), (8, "the predictions")])
def test_another_gpus_generated_text_counts_up_to_its_first_flipped_token(num_flipped, expected):
    own = torch.ones(8, 20, dtype=torch.long)
    other = torch.ones(8, 25, dtype=torch.long)
    other[:num_flipped, 5:] = 2
    reference = Reference({}, (None, own, None), is_generated=True)
    assert reference.mismatch((None, other, None), Tolerance.of(2**-7, True)) == expected
    assert reference.mismatch((None, other, None), Tolerance.of(2**-7, False))
