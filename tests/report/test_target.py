from __future__ import annotations

import math

import pytest

from thinwire.errors import InputError
from thinwire.report import compare, parse_target, verdict
from thinwire.report.html import report_html
from thinwire.report.record import Step

FALLING = [4 - i / 10 for i in range(30)]


@pytest.fixture
def script(make_run):
    def run_of(label, losses, every=1.0):
        run = make_run(label, accuracies=[])
        run.steps = [
            Step(run=run.start.run, rank=0, step=i, time=i * every, loss=loss)
            for i, loss in enumerate(losses, start=1)
        ]
        return run

    return run_of


def test_a_test_loss_is_interpolated(make_run, make_record):
    record = make_record(make_run("gtopk", accuracies=[0.5, 0.9]))
    assert verdict(compare(record, "loss 0.2")) == "gtopk reaches 0.2 test loss after 1.75 s."


@pytest.mark.parametrize("shift", [0, -10])
def test_scripts_without_accuracy_are_ranked_by_their_loss(script, make_record, shift):
    losses = [loss + shift for loss in FALLING]
    record = make_record(script("ddp", losses, every=3.0), script("gtopk", losses))
    comparison = compare(record)
    assert comparison.target.value == pytest.approx(4 - 0.97 * 2.8 + shift)
    assert verdict(comparison).endswith("training loss 3.0× sooner than plain DDP.")
    assert 'id="m-loss" checked' in report_html(record, comparison)


def test_final_losses_near_zero_are_not_told_apart(script, make_record):
    ddp = script("ddp", [*FALLING, *[1e-8] * 30], every=3.0)
    record = make_record(ddp, script("gtopk", [*FALLING, *[2e-8] * 30]))
    assert verdict(compare(record, "loss 2")).endswith("sooner than plain DDP.")


def test_one_easy_batch_reaches_no_target(script, make_record):
    record = make_record(script("ddp", [4.0] * 15 + [0.0] + [4.0] * 14))
    assert verdict(compare(record, "loss 2")).endswith("Train longer, or raise the target.")


@pytest.mark.parametrize("end", [9.0, math.nan])
def test_a_run_that_diverges_after_the_target_is_not_chosen(script, make_record, end):
    record = make_record(script("ddp", FALLING, every=3.0), script("gtopk", FALLING + [end] * 5))
    comparison = compare(record, "loss 2")
    assert comparison.chosen.label == "ddp"
    assert "<span>not kept</span>" in report_html(record, comparison)


def test_a_loss_logged_now_and_then_is_no_divergence(script, make_record):
    losses = [loss if i % 5 == 0 else math.nan for i, loss in enumerate(FALLING)]
    assert compare(make_record(script("ddp", losses)), "loss 2").chosen is not None


def test_what_was_not_logged_is_asked_for(script, make_record):
    assert "tw.log(loss=" in verdict(compare(make_record(script("a", []), script("b", []))))
    assert "--target loss" in verdict(compare(make_record(script("a", FALLING)), "0.9"))


def test_per_cent_can_be_absolute():
    assert parse_target("95% accuracy", {"alone": 0.5}).accuracy == 0.95


@pytest.mark.parametrize("text", ["0.95%", "loss nan", "loss low", "loss 95% accuracy"])
def test_an_unclear_target_is_refused(text):
    with pytest.raises(InputError, match="target = "):
        parse_target(text, {})
