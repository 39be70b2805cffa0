"""The conformance suite finds what it is for, and passes what keeps its promises."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import ClassVar

import grids
import pytest
import torch

from thinwire.errors import InputError
from thinwire.methods import METHODS, Method, Traits
from thinwire.testing.check_method import CHECKS, check_method

HERE = "test_check_method"


@pytest.fixture(autouse=True)
def _importable(monkeypatch):
    """Lets `module:Class` find this file's classes."""
    import sys

    monkeypatch.setitem(sys.modules, HERE, sys.modules[__name__])


@dataclass(frozen=True, kw_only=True)
class RandomPairs(Method):
    every: int = 1

    def worker(self, w):
        for step, batch in enumerate(w.batches()):
            w.apply(w.gradient(batch))
            if step % self.every:
                continue
            order = torch.randperm(w.size, generator=w.shared_rng).tolist()
            seat = order.index(w.rank) ^ 1
            if seat < w.size:
                theirs = w.exchange(order[seat], w.params)
                w.params.add_(theirs).div_(2)


@dataclass(frozen=True, kw_only=True)
class Careless(Method):
    """Says that replicas agree and lets them differ; draws from global generators."""

    traits: ClassVar[Traits] = Traits(traffic="0", staleness="0", agree=True)

    def worker(self, w):
        for batch in w.batches():
            w.apply(w.gradient(batch) * (1 + 0.01 * random.random()))


@dataclass(frozen=True, kw_only=True)
class Waiting(Method):
    """Waits for what nobody sends."""

    def worker(self, w):
        for batch in w.batches():
            w.gradient(batch)
            w.comm.wait((w.rank + 1) % (w.size + 1) % w.size, "never")


def broken(name):
    return {f.promise: f.detail for f in check_method(name) if not f.kept}


@pytest.mark.slow
def test_a_users_method_of_a_few_lines_keeps_every_promise():
    assert broken(f"{HERE}:RandomPairs") == {}


@pytest.mark.slow
def test_broken_promises_are_named_with_what_to_do():
    found = broken(f"{HERE}:Careless")
    assert "use w.rng" in found["two runs with one seed are the same in every number"]
    assert "agree=False" in found["replicas end equal, where the method says so"]
    assert "Python's global" in found["global random state, grad mode and clock stay untouched"]


@pytest.mark.slow
def test_a_method_that_waits_for_nothing_is_reported_not_hung():
    details = " ".join(broken(f"{HERE}:Waiting").values())
    assert "waits for" in details


LEARNING = grids.covering(list(METHODS), lambda name: [METHODS[name].traits.kind])
ON_PROCESSES = "real processes"
COSTLY = (
    "runs on 1 to 5 workers, equal and uneven",
    "replicas end equal, where the method says so",
    ON_PROCESSES,
)
"""methods/test_methods.py and run/test_parity.py ask much the same, so these are a sparse grid."""
METHODS_OF = {check: grids.paired_with(check, COSTLY, list(METHODS)) for check in COSTLY}


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("name", METHODS)
def test_every_method_of_the_table_keeps_every_promise(name, monkeypatch):
    # This check takes longer than all others, and test_every_method_learns has each method too.
    if name not in LEARNING:
        monkeypatch.delitem(CHECKS, "learns two toy tasks")
    for check, names in METHODS_OF.items():
        if check != ON_PROCESSES and name not in names:
            monkeypatch.delitem(CHECKS, check)
    settings = {"density": 0.1} if name in ("topk", "gtopk", "oktopk") else {}
    findings = list(check_method(name, settings, real=name in METHODS_OF[ON_PROCESSES]))
    assert [f for f in findings if not f.kept] == []
    assert len(findings) >= len(CHECKS)


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize(("name", "is_real"), [("diloco", True), ("asgd", False)])
def test_a_right_method_passes_the_whole_check(name, is_real):
    findings = list(check_method(name, real=True))
    assert [f.kept for f in findings] == [True] * (len(CHECKS) + is_real)


def test_an_unknown_method_is_refused_by_name():
    with pytest.raises(InputError, match="gtopk"):
        list(check_method("gtpok"))


@dataclass(frozen=True, kw_only=True)
class EveryThird(Method):
    traits: ClassVar[Traits] = Traits(traffic="", staleness="", agree_after_rounds=True)
    declared: int = 3

    @property
    def period(self):
        return self.declared

    def worker(self, w):
        for step, batch in enumerate(w.batches(), start=1):
            w.apply(w.gradient(batch))
            if step % 3 == 0:
                w.all_reduce_(w.params).div_(w.size)


def test_the_trait_of_equal_replicas_after_each_round_is_verified():
    check = CHECKS["replicas are equal after each round, where the method says so"]
    check(EveryThird())
    with pytest.raises(AssertionError, match="after 2 steps the workers have different"):
        check(EveryThird(declared=2))
