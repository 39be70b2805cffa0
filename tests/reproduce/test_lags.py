"""LAGS's iterations: the closed forms that they are made of, and which claims fail."""

from __future__ import annotations

import pytest
from schedule_formulas import next_budgets, sparse_finish

from thinwire.api.reproduce import lags, load_reproduction
from thinwire.api.reproduce.lags import MODELS, WORKERS, Model
from thinwire.schedule import Cost, kept_of, layer_ratios, ring, whole

BY_NAME = {model.title: model for model in MODELS}

GATHER_TEN, REDUCE_TEN = (1.4e-4, 2.0e-10), (9.0810e-4, 7.3957e-10)
"""Start-up and seconds a byte on 10 GbE with 16 workers: of an all-gather by gathered bytes, of an
all-reduce by a worker's bytes."""


@pytest.mark.slow
def test_the_lines_that_fail_are_the_lstm_and_the_dense_ones():
    result = load_reproduction("lags").run()
    assert {line.name.partition(",")[0] for line in result.failed if "dense" not in line.name} == {
        "LSTM-PTB"
    }
    assert (result.count(running=True), result.count(running=False)) == ((5, 5), (4, 8))


def test_the_fitted_iterations_are_the_published_ones():
    c, model = lags.fit(), BY_NAME["ResNet-50"]
    one = lags.sparse_iteration(model, False, c.host, c.beside)
    layers = lags.sparse_iteration(model, True, c.host, c.beside)
    assert one == pytest.approx(model.whole)
    assert layers == pytest.approx(model.layers, rel=1e-6)
    assert lags.dense_iteration(model, c.dense) == pytest.approx(model.dense)


@pytest.mark.parametrize("model", MODELS, ids=lambda m: m.title)
def test_top_k_of_all_is_the_sum_of_its_parts(model: Model):
    load, numel = lags._load(model)
    startup, per_byte = model.gather

    def gather(kept: int) -> float:
        return 2 * (startup + per_byte * 4 * WORKERS * kept)

    _, end = sparse_finish(whole(load.order), load.ready, numel, model.density, lags.select, gather)
    ours = lags.sparse_iteration(model, False, 0.0, 1.0)
    assert ours == pytest.approx(model.forward + end)


def test_the_bound_is_what_perfect_overlap_gains():
    model = BY_NAME["Inception-v4"]
    for exchange in (0.1, 0.524, 2.0):
        apart = model.forward + model.backward + exchange
        together = model.forward + max(model.backward, exchange)
        assert lags._bound(model, exchange) == pytest.approx(apart / together)


@pytest.mark.parametrize("model", MODELS, ids=lambda m: m.title)
def test_the_published_figures_follow_from_the_authors_own_formulas(model: Model):
    assert lags.select(sum(lags._load(model)[1])) == pytest.approx(model.select, rel=0.002)
    if model.bound is not None:
        assert lags._bound(model, model.select) == pytest.approx(model.bound, rel=0.01)


@pytest.mark.parametrize("model", MODELS, ids=lambda m: m.title)
@pytest.mark.parametrize("fast", [False, True], ids=["1 Gbit", "10 GbE"])
def test_tensors_are_sent_whole_where_that_hides_and_only_there(model: Model, fast: bool):
    load, numel = lags._load(model)
    startup, per_byte = GATHER_TEN if fast else model.gather
    ten = Cost(startup=REDUCE_TEN[0], per_byte=REDUCE_TEN[1])
    reduce = ten if fast else ring(WORKERS, *lags.RING)

    def exchange(n: int, ratio: float) -> float:
        gathers = 2 * (startup + per_byte * 4 * WORKERS * kept_of(n, ratio))
        return reduce(4 * n) if ratio == 1.0 else gathers

    budget = next_budgets(load.ready)
    ratios = layer_ratios(numel, budget, exchange, lags.select, 1 / model.density)
    hidden = [exchange(n, 1.0) <= left for n, left in zip(numel, budget, strict=True)]
    assert [ratio == 1.0 for ratio in ratios] == hidden
