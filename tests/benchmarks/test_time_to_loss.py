"""The benchmark of the time to DDP's loss: its search, its real runs, and its tables."""

import importlib
import math
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from thinwire.run._tasks import compare

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
if sys.platform != "linux":
    pytest.skip("the benchmark runs on Linux", allow_module_level=True)

sys.path.insert(0, str(BENCHMARKS))
benchmark = importlib.import_module("published.time_to_loss")
cells = importlib.import_module("published._loss_cells")
searching = importlib.import_module("published._loss_search")

ASHL = cells.Cell("SGD", "uneven", "ashl")


@pytest.fixture(scope="module")
def search():
    rows = benchmark.StoredRows(benchmark.RESULTS)
    return searching.Search(benchmark.stored(rows, "simulated"), benchmark.stored(rows, "real"))


def test_the_pages_have_the_stored_runs(search):
    for page, text in benchmark.pages(search).items():
        assert page.read_text("utf-8") == text, "run `time_to_loss.py tables`"


def test_the_shipped_comparison_has_the_tuned_rates_lengths_and_settings(search):
    ready = compare._prepare(compare.with_defaults(cluster="uneven-hosts"))
    assert {job.label for job in ready.jobs} == set(cells.METHODS) - {"powersgd"}
    for job in ready.jobs:
        trial = search.tuned(ASHL._replace(method=job.label))
        assert job.train.lr == trial.lr
        assert ready.steps[job.label] * trial.ranks == pytest.approx(trial.batches, abs=4)
        assert job.label == "auto" or job.method == cells.method_of(trial)


def by_formula(handicap: float, floor: float = 0.0):
    """Runs in which ASHL needs `handicap` times DDP's batches. The seeds like different rates."""

    def run(trial):
        is_ashl = trial.cell.method == "ashl"
        best = (0.05 if is_ashl else 0.2) if trial.seed == searching.TUNING_SEED else 0.1
        loss = (trial.batches / (handicap if is_ashl else 1)) ** -0.1
        loss *= 1 + math.log(trial.lr / best) ** 2
        return {"seconds": trial.batches, "loss": max(loss, floor), "commit": "", "busy_cores": 1}

    return run


@pytest.mark.parametrize("handicap", [0.6, 1.45, 1.55, 3.0])
def test_a_real_run_that_misses_or_overshoots_gets_the_time_that_it_needs(handicap):
    arrival = searching.Search(by_formula(1.5), by_formula(handicap)).real(ASHL)
    assert arrival.trial.lr == 0.05
    assert arrival.seconds == pytest.approx(handicap * 1600 / 1.01**10)
    assert arrival.result["seconds"] == pytest.approx(arrival.seconds, rel=0.1)


@pytest.mark.parametrize(("floor", "shown"), [(0.9, "not in 6400"), (cells.DIVERGED, "diverged")])
def test_the_table_tells_of_cells_that_never_arrive_and_of_simulated_ones(floor, shown):
    def run_real(trial):
        if trial.cell != ASHL:
            raise searching.NotStoredError
        return by_formula(1, floor)(trial)

    _, guide, results = benchmark.pages(searching.Search(by_formula(2), run_real)).values()
    assert f"| `ashl` | 2897† | {shown} | 2897† |" in guide
    assert f"| {shown} | 2896.9 |" in results


@pytest.mark.slow
@pytest.mark.distributed
def test_a_real_run_ends_at_its_simulations_loss_and_no_sooner_than_its_links_allow():
    if not shutil.which("tc") or subprocess.run(["unshare", "-Urnm", "true"]).returncode:
        pytest.skip("it needs iproute2 and user namespaces")
    words = ["try", "SGD/uneven/gtopk", "--lr=0.4", "--batches=32"]
    done = subprocess.run(
        [sys.executable, benchmark.__file__, *words], capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stderr
    real, simulated = map(float, re.findall(r"loss ([\d.]+)", done.stdout))
    assert real == pytest.approx(simulated, abs=1e-3)
    real, simulated = map(float, re.findall(r"seconds ([\d.]+)", done.stdout))
    assert real > 0.8 * simulated
