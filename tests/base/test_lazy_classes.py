"""A lazy dataclass is a plain one, whatever is done with it first."""

import dataclasses
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from thinwire._base import lazy_classes
from thinwire._base.lazy_classes import build_dataclasses, dataclass


@pytest.fixture(autouse=True)
def _lazy(monkeypatch):
    monkeypatch.setattr(lazy_classes, "_is_lazy", True)


def new_class():
    @dataclass(frozen=True)
    class Point:
        __qualname__ = "Point"
        x: int
        tags: tuple = dataclasses.field(default_factory=tuple)

    return Point


def test_the_first_instances_build_the_class_in_any_thread():
    cls = new_class()
    assert "__init__" not in vars(cls)
    with ThreadPoolExecutor(4) as threads:
        [point] = set(threads.map(cls, [1] * 8))
    assert repr(dataclasses.replace(point, x=2)) == "Point(x=2, tags=())"
    with pytest.raises(dataclasses.FrozenInstanceError):
        point.x = 2


def test_the_first_instance_may_come_from_another_host(monkeypatch):
    monkeypatch.setitem(globals(), "Point", cls := new_class())
    data = pickle.dumps(cls(1))
    monkeypatch.setitem(globals(), "Point", new_class())
    assert pickle.loads(data) == pickle.loads(data)
    assert repr(msgspec.convert({"x": 1}, new_class())) == "Point(x=1, tags=())"


@pytest.mark.parametrize("decorator", [dataclass, dataclasses.dataclass])
def test_a_subclass_inherits_the_fields(decorator):
    @decorator(frozen=True, kw_only=True)
    class Child(new_class()):
        y: int

    assert dataclasses.astuple(Child(1, y=2)) == (1, (), 2)


def test_all_classes_can_be_built_ahead():
    earlier = new_class()
    build_dataclasses()
    assert "__init__" in vars(earlier)
    assert "__init__" in vars(new_class())


SCRIPT = """
import socket, torch
from thinwire._base.lazy_classes import _unbuilt
from thinwire.share._first import FirstHost, Link, Sharing

with FirstHost(Sharing(), "first", lambda _: None, lambda: None) as first:
    model = torch.nn.Linear(4, 1)
    for _ in range(30):
        model(torch.ones(2, 4)).sum().backward()
    print(len(_unbuilt))
    near, far = socket.socketpair()
    first._arrivals.append(("joiner", Link(near, limit=0)))
    first.pool.poll()
    print(len(_unbuilt))
"""


@pytest.mark.slow
def test_share_builds_most_of_its_classes_only_when_a_joiner_comes(tmp_path):
    # With an option, it starts afresh.
    output = subprocess.check_output([sys.executable, "-s", "-c", SCRIPT], cwd=tmp_path)
    alone, joined = map(int, output.split())
    assert alone > 50
    assert joined == 0
