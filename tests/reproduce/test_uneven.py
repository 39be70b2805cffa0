"""The comparisons of OD-SGD, ADSP, ASHL and ASTW, on tasks that take no time."""

from __future__ import annotations

import pytest

from thinwire.api.reproduce import adsp, ashl, astw, load_reproduction, odsgd
from thinwire.api.reproduce._uneven_bed import Small
from thinwire.api.reproduce.base import with_data
from thinwire.errors import InputError
from thinwire.tasks.digits import Digits
from thinwire.testing.toys import Quadratic

pytestmark = pytest.mark.slow


def test_odsgds_epoch_is_shorter_than_ssgds_and_asgds():
    tuned = dict.fromkeys(("S-SGD", "ASGD", "OD-SGD"), (0.01, 0.0))
    lines = odsgd.compare(Quadratic(dim=200, num_samples=1536), tuned, seeds=1)
    sync, _, delayed = (line for line in lines if line.unit == "s")
    assert sync.ours == pytest.approx(6 * 2, rel=0.05)  # 6 steps, each as long again on the wire
    assert delayed.holds


def test_adsp_reaches_the_loss_sooner_than_bsp():
    first, *_ = adsp.compare(Quadratic(), dict.fromkeys(adsp.CONTENDERS, 0.45), seeds=1)
    assert (first.name, first.holds) == ("against BSP", True)


def test_ashls_saving_is_that_of_the_times_shown():
    tuned = dict.fromkeys(("ASHL", "ASHL as released", "ADSP", "ADSP, accumulating"), (0.3, 1))
    lines = list(ashl.compare(Quadratic(), ashl.MIXES["3 workers, steps of 2:3:4"], tuned, seeds=1))
    assert lines[4].ours == pytest.approx(100 * (1 - lines[0].ours / lines[2].ours))


def test_astw_uploads_the_share_that_the_papers_cnn_gives():
    task = Small(whole=Digits(), net="cnn")
    *_, share = astw.compare(task, {"FedAvg": 0.05, "ASTW": 0.05}, seeds=1, rounds=15)
    assert share.ours == pytest.approx(39.3, abs=3)  # rank 0's own uploads don't travel


@pytest.mark.parametrize("name", ["odsgd", "adsp", "ashl", "astw"])
def test_missing_data_are_named(name, tmp_path):
    with pytest.raises(InputError, match=r"(?i)fashion"):
        with_data(load_reproduction(name), tmp_path).run()
