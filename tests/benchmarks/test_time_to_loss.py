"""The benchmark of the time to DDP's loss: its search, its real runs, and its tables."""

import importlib
import math
import re
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from thinwire.run._tasks import compare

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
if sys.platform != "linux":
    pytest.skip("the benchmark runs on Linux", allow_module_level=True)

sys.path.insert(0, str(BENCHMARKS))
benchmark = importlib.import_module("published.time_to_loss")
cells = importlib.import_module("published._loss_cells")
real_runs = importlib.import_module("published._loss_real")
searching = importlib.import_module("published._loss_search")

ASHL = cells.Cell("SGD", "uneven", "ashl")


@pytest.fixture(scope="module")
def search():
    rows = benchmark.StoredRows(benchmark.RESULTS)
    return searching.Search(benchmark.stored(rows, "simulated"), benchmark.stored(rows, "real"))


def test_the_pages_have_the_stored_runs(search):
    for page, text in benchmark.pages(search).items():
        assert page.read_text("utf-8") == text, "run `time_to_loss.py tables`"


@pytest.mark.parametrize("parts", ["", "equal"])
def test_the_shipped_comparison_has_the_tuned_rates_lengths_and_settings(search, parts):
    ready = compare._prepare(compare.with_defaults(cluster="uneven-hosts", parts=parts))
    assert {job.label for job in ready.jobs} == set(cells.METHODS) - {"powersgd"}
    for job in ready.jobs:
        has_parts = not parts and job.label + cells.PARTS in cells.WITH_PARTS
        assert (len(set(job.shares)) > 1) == has_parts
        trial = search.tuned(ASHL._replace(method=job.label + cells.PARTS * has_parts))
        assert job.train.lr == trial.lr
        assert ready.steps[job.label] * trial.ranks == pytest.approx(trial.batches, abs=4)
        assert job.label == "auto" or job.method == cells.method_of(trial)


def test_the_shipped_comparison_adds_no_sparse_traffic_to_named_settings():
    request = compare.with_defaults(cluster="uneven-hosts")
    methods = ("ashl:variant=released", "adsp")
    ready = compare._prepare(replace(request, methods=methods, given={"adsp.density": 1.0}))
    assert [job.method.down for job in ready.jobs] == ["none", "none"]


def test_a_sleep_follows_the_batchs_size_but_for_a_tenth():
    fast, *_, slowest = real_runs._training(cells.Trial(ASHL, 0.1, 4, 0))["batch_ends"]
    assert fast(1.0, 16) == pytest.approx(1.040, abs=1e-4)
    assert fast(1.0, 32) == pytest.approx(1.076, abs=1e-4)
    assert slowest(1.0, 8) == pytest.approx(1.066, abs=1e-4)


def test_a_simulated_host_takes_as_long_for_its_share_as_a_real_one_sleeps():
    ready = compare._prepare(compare.with_defaults(cluster="uneven-hosts", methods=("lags",)))
    job = cells.with_fixed_time(ready.jobs[0])
    assert job.shares == (23, 23, 11, 7)
    batch_ends = real_runs._training(cells.Trial(ASHL, 0.1, 4, 0))["batch_ends"]
    for node, share, batch_end in zip(job.cluster.nodes, job.shares, batch_ends, strict=True):
        simulated = 3 * share * cells.TASK.flops_per_sample / node.rate
        assert simulated == pytest.approx(batch_end(0.0, share))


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

    guide, results = benchmark.pages(searching.Search(by_formula(2), run_real)).values()
    assert f"| `ashl` | 2897† | {shown} | 2897† |" in guide
    assert f"| {shown} | 2896.9 |" in results


@pytest.mark.parametrize("mark", ["†", ""])
def test_the_rows_with_parts_show_their_real_runs_once_those_are_stored(mark):
    def simulate(trial):
        return by_formula(1)(trial) | {"seconds": trial.batches / (1 + trial.cell.has_parts)}

    def run_real(trial):
        if mark and trial.cell.has_parts:
            raise searching.NotStoredError
        return simulate(trial)

    guide, results = benchmark.pages(searching.Search(simulate, run_real)).values()
    assert f"| `auto` | **1448** | **724**{mark} | **724**{mark} |" in guide
    assert f"| `lags --parts auto` |  | **724**{mark} | **724**{mark} |  |" in guide
    assert ("| `lags --parts auto` | 0.2 |" in results) == (not mark)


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
