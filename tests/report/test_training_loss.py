"""A script's training loss over all ranks, and the verdicts that its noise allows."""

import csv
import io
import json
import math

import numpy as np
import pytest

from thinwire.report import compare, verdict
from thinwire.report.columns import best_rows, columns_of
from thinwire.report.html import report_html
from thinwire.report.record import MeanLoss, Step
from thinwire.report.summary import curves_csv, summary_json
from thinwire.report.verdict import remarks

STEPS = 120


def sample_losses(seed):
    """Those of 32 samples in each step, around a curve that falls from 4 to 2."""
    curve = 2 + 2 * np.exp(-np.arange(STEPS) / 20)
    return curve[:, None] + np.random.default_rng(seed).normal(0, 1.0, (STEPS, 32))


@pytest.fixture
def script(make_run):
    def run_of(label, losses, step_time=1.0, first_share=16, local=False):
        run = make_run(label, accuracies=[])
        run.end.time, run.end.steps = STEPS * step_time, STEPS
        for step, batch in enumerate(losses, start=1):
            parts = batch[:first_share], batch[first_share:]
            run.mean_losses += [
                MeanLoss(run="", rank=rank, step=step, samples=len(x), loss=x.mean(), local=local)
                for rank, x in enumerate(parts)
            ]
            if step == 1 or step % 10 == 0:
                line = Step(run="", rank=0, step=step, time=step * step_time, loss=parts[0].mean())
                run.steps.append(line)
        return run

    return run_of


def stars(comparison, key):
    return best_rows(next(x for x in columns_of(comparison) if x.key == key), comparison)


def test_the_same_training_has_the_same_loss_and_the_shorter_run_wins(script, make_record):
    losses = sample_losses(0)
    record = make_record(script("ddp", losses), script("ssgd", losses, 0.9, first_share=24))
    comparison = compare(record)
    finals = [row.final_loss.mean for row in comparison.rows]
    assert finals == pytest.approx([losses[-12:].mean()] * 2)
    assert verdict(comparison).endswith("1.1× sooner than plain DDP.")
    assert stars(comparison, "final_loss") == []


def test_the_noise_is_twice_the_standard_error(script, make_record):
    runs = [script("ddp", sample_losses(seed), first_share=24) for seed in range(20)]
    noises = [compare(make_record(run)).rows[0].loss_noise for run in runs]
    assert np.mean(noises) == pytest.approx(2 / math.sqrt(12 * 32), rel=0.1)


def test_equal_methods_on_other_samples_get_no_verdict(script, make_record):
    for seed in range(1, 21):
        record = make_record(script("ddp", sample_losses(0)), script("ssgd", sample_losses(seed)))
        comparison = compare(record)
        assert verdict(comparison).startswith("No verdict: the training loss is too noisy"), seed
        assert json.loads(summary_json(record, comparison))["chosen"] is None
        assert stars(comparison, "time_to_target") == []


def test_a_lead_beyond_the_noise_gets_its_verdict(script, make_record):
    record = make_record(script("ddp", sample_losses(0)), script("topk", sample_losses(1), 0.2))
    assert compare(record, "loss 2.5").chosen.label == "topk"


def test_local_steps_can_lose_by_their_training_loss_but_not_win(script, make_record):
    losses = sample_losses(0)
    record = make_record(script("ddp", losses), script("auto", losses - 0.5, 0.5, local=True))
    comparison = compare(record)
    assert verdict(comparison).startswith("No verdict: auto reaches")
    assert "local steps can flatter" in verdict(comparison)
    assert (comparison.chosen, stars(comparison, "final_loss")) == (None, [])
    assert 'class="pill"' not in report_html(record, comparison)
    record = make_record(script("ddp", losses), script("auto", losses, 2.0, local=True))
    assert verdict(compare(record)).startswith("Plain DDP is fine here")


def test_a_held_out_loss_ranks_local_steps(script, make_run, make_record):
    runs = [script("ddp", sample_losses(0)), script("auto", sample_losses(1), local=True)]
    for run, every in zip(runs, (2.0, 1.0), strict=True):
        run.evals = make_run(run.start.label, every=every).evals
    assert compare(make_record(*runs), "loss").chosen.label == "auto"


@pytest.mark.parametrize("is_old", [False, True])
def test_the_curves_file_has_the_training_loss(script, make_record, is_old):
    losses = sample_losses(0)
    run = script("ddp", losses, 0.5, first_share=24)
    expected = list(zip(range(1, STEPS + 1), losses.mean(1), strict=True))
    if is_old:
        run.mean_losses.clear()
        expected = [(line.step, line.loss) for line in run.steps]
    record = make_record(run)
    rows = csv.DictReader(io.StringIO(curves_csv(record)))
    table = np.array([[float(row[key]) for key in ("step", "time", "train_loss")] for row in rows])
    assert table == pytest.approx(np.array([[step, step / 2, loss] for step, loss in expected]))
    assert ("only that of rank 0" in " ".join(remarks(compare(record), record))) == is_old
