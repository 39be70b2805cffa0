"""A verdict must change when its method is broken.

The methods here fail silently, as real faults do. Whole reproductions take minutes, so each test
takes the lines that run the method, in a small form where there is one. That the same lines hold
for the intact method is tested beside each reproduction.
"""

from __future__ import annotations

import dataclasses
import itertools
from functools import partial

import numpy as np
import pytest

from thinwire import methods
from thinwire.api.reproduce import _ashl_stages as stages
from thinwire.api.reproduce import (
    adsp,
    ashl,
    astw,
    ddto,
    diloco,
    fedcv,
    gtopk,
    lags,
    load_reproduction,
    lossless_survey,
    mgwfbp,
    odsgd,
    oktopk,
    saps,
    sazd,
)
from thinwire.api.reproduce._uneven_bed import Small
from thinwire.api.reproduce.line import RUNNING
from thinwire.coded import Code
from thinwire.methods.averaging import ServerOptimizer
from thinwire.methods.changes import Changes
from thinwire.methods.sparseloco import SparseLoCo
from thinwire.methods.streaming import StreamingDiLoCo
from thinwire.planner.placement import SOLVERS
from thinwire.tasks import Digits
from thinwire.testing.toys import Quadratic

pytestmark = pytest.mark.slow


def failed(lines) -> str:
    return "; ".join(line.name for line in lines if line.holds is False)


@pytest.fixture
def breaks(monkeypatch):
    """Give a method's class another program."""
    return lambda kind, program: monkeypatch.setattr(kind, "worker", program)


def dense(self, w):
    """Plain S-SGD: it learns, but saves no bytes and hides no exchange."""
    methods.SSGD().worker(w)


def never_learns(self, w):
    w.evaluate(0)
    for _ in w.batches():
        pass


def alone(self, w):
    """It forgets the exchange."""
    for batch in w.batches():
        w.apply(w.gradient(batch))


@pytest.mark.parametrize(
    ("kind", "lines"),
    [(methods.GTopK, gtopk._trained), (methods.LAGS, lags._trained)],
)
def test_a_sparse_method_that_learns_nothing(breaks, kind, lines):
    breaks(kind, never_learns)
    found = list(lines())
    assert "test accuracy of" in failed(found)
    assert all(line.basis in RUNNING for line in found if line.judged)


def test_a_sparse_method_that_sends_everything(breaks):
    breaks(methods.LAGS, dense)
    assert failed(lags._simulated(lags._FITTED, workers=4)) == "over ssgd; over topk"
    breaks(methods.SAPS, dense)
    assert "its bytes" in failed(saps._trained(epochs=1))


@pytest.mark.parametrize("program", [alone, dense])
def test_oktopk_that_sends_nothing_or_everything(breaks, program):
    breaks(methods.OkTopk, program)
    assert oktopk._trained(4).holds is False


def test_lossless_methods_that_forget_the_exchange(breaks):
    for kind in (methods.WFBP, methods.ByteScheduler, methods.ParameterServer):
        breaks(kind, alone)
    assert [line.holds for line in lossless_survey._lossless()] == [False] * 6


def test_overlapped_methods_that_do_not_overlap(breaks):
    breaks(methods.WFBP, dense)
    breaks(methods.ByteScheduler, dense)
    assert [line.holds for line in mgwfbp._simulated()] == [False] * 2
    assert [line.holds for line in lossless_survey._overlap()] == [False] * 5


def test_odsgd_that_waits_for_its_exchange(breaks):
    program = methods.ODSGD.worker
    breaks(methods.ODSGD, lambda self, w: program(dataclasses.replace(self, warmup=10**6), w))
    tuned = dict.fromkeys(("S-SGD", "ASGD", "OD-SGD"), (0.01, 0.0))
    *_, time = odsgd.compare(Quadratic(dim=200, num_samples=1536), tuned, seeds=1)
    assert (time.name, time.holds) == ("OD-SGD", False)


def overshooting(monkeypatch, kind):
    """The workers' commits count a thousand times."""
    work = kind.work

    def broken(self, w, commit):
        def scaled(message):
            message.tensors[0].mul_(1000)
            return commit(message)

        work(self, w, scaled)

    monkeypatch.setattr(kind, "work", broken)


def test_adsp_that_diverges(monkeypatch):
    overshooting(monkeypatch, methods.ADSP)
    lines = adsp.compare(Quadratic(), dict.fromkeys(adsp.CONTENDERS, 0.45), seeds=1)
    assert "against BSP" in failed(lines)


def test_ashl_that_diverges(monkeypatch):
    tuned = {"ASHL": (0.3, 1), "ASHL as released": (0.3, 1), "ADSP": (0.3, 1)}
    tuned["ADSP, accumulating"] = 0.001, 1

    def saves() -> bool | None:
        lines = ashl.compare(Quadratic(), ashl.MIXES["3 workers, steps of 2:3:4"], tuned, seeds=1)
        return next(x.holds for x in lines if x.name == "ASHL against ADSP, accumulating")

    assert saves() is True
    overshooting(monkeypatch, methods.ASHL)
    assert saves() is False


def test_ashl_whose_fine_stage_sends_nothing(monkeypatch):
    task, cluster = Quadratic(noise=0.0, num_samples=512), "fast links"
    tuned = {"ASHL": stages.Setting(0.1, 0), "ADSP": stages.Setting(0.001, 2)}
    monkeypatch.setitem(stages.BEDS, cluster, stages.BEDS[cluster]._replace(fine_from=1e9))
    monkeypatch.setattr(stages, "_VARIANTS", {})

    def saves() -> bool | None:
        lines = stages.compare(cluster, tuned, partial(stages.trial, task, cluster), seeds=[0])
        return next(x.holds for x in lines if x.name == "time saved")

    assert saves() is True
    pack = Changes.pack

    def empty(self, change, density):
        tensors = pack(self, change, density)
        return (0 * tensors[0], *tensors[1:]) if len(tensors) == 2 else tensors

    monkeypatch.setattr(Changes, "pack", empty)
    assert saves() is False


def test_diloco_that_learns_nothing(breaks):
    breaks(methods.DiLoCo, never_learns)
    assert next(diloco._losses(30)).holds is False


def test_a_federation_whose_server_keeps_its_model(monkeypatch):
    monkeypatch.setattr(fedcv, "_SEEDS", (0,))
    monkeypatch.setattr(ServerOptimizer, "step", lambda self, params, mean: params)
    digits = dataclasses.replace(fedcv._DIGITS, rounds=1, clients=2)
    found = failed(itertools.islice(fedcv._lines(digits, None), 6))
    assert found.startswith("central")  # it is trained as a federation of one
    assert "IID - alone" in found


def test_astw_that_uploads_every_layer(monkeypatch):
    task = Small(whole=Digits(), net="cnn")
    monkeypatch.setitem(astw.CONTENDERS, "ASTW", astw.CONTENDERS["time weights only"])
    lines = astw.compare(task, {"FedAvg": 0.05, "ASTW": 0.05}, seeds=1, rounds=5)
    assert "ASTW over FedAvg" in failed(lines)


def test_rounds_that_exchange_at_every_step(breaks):
    breaks(methods.DiLoCo, dense)
    assert "H = 32" in failed(load_reproduction("wan-grid").run().lines)


def test_streaming_and_sparseloco_that_send_whole_models(breaks):
    def whole(self, w):
        methods.DiLoCo(every=self.every).worker(w)

    breaks(StreamingDiLoCo, whole)
    breaks(SparseLoCo, whole)
    assert [line.holds for line in (*diloco._exchange(), *diloco._streaming())] == [False] * 5


def test_a_decoder_that_is_slightly_off(monkeypatch):
    decode = Code.decode
    monkeypatch.setattr(Code, "decode", lambda *given: 1.01 * decode(*given))
    assert "sazd-rows, 256" in failed([next(sazd._wide_layers())])


def test_ddto_that_places_at_random(monkeypatch):
    problem, rng = ddto.random_scenario(1, 1, 0).problem, np.random.default_rng(0)
    kind = type(SOLVERS["ddto-refined"](problem, 0))
    monkeypatch.setattr(
        kind, "place", lambda self, problem: rng.integers(3, size=problem.num_tasks)
    )
    assert next(ddto._larger()).holds is False
