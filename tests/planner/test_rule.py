"""The rule behind `plan` and `auto`."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from thinwire.methods import Auto, build_method
from thinwire.methods.harm import Cautions
from thinwire.planner import quick_cluster
from thinwire.planner.rule import Situation, advise
from thinwire.report import Note
from thinwire.run.experiment import Job, resolve_auto, run_virtual
from thinwire.run.settings import TrainSettings
from thinwire.tasks import Digits

LORA = Situation(step_times=(0.55, 0.55), num_params=600_000, exchange=1, steps=160, adapters=True)


def test_the_measured_fine_tune_gets_its_tuned_setting():
    assert advise(LORA).best.arguments == 'method="localsgd", every=20'


def test_the_ends_are_exact_training_and_one_machine():
    assert advise(replace(LORA, exchange=0.02)).best.method == "ssgd"
    assert advise(replace(LORA, exchange=1e5)).one_machine


def test_outside_the_table_the_loss_is_unknown():
    assert "nothing was measured" in advise(replace(LORA, optimizer="muon")).loss


@pytest.mark.filterwarnings("error")
def test_every_advice_is_valid_allowed_and_harmless():
    draw = random.Random(0)
    for _ in range(100):
        steps, room = int(10 ** draw.uniform(1, 5)), draw.choice([0, 8, 9])
        at = Situation(
            step_times=tuple(draw.uniform(1, 3) for _ in range(draw.randint(2, 9))),
            num_params=10 ** draw.randint(0, 9),
            exchange=10 ** draw.uniform(-3, 4),
            optimizer=draw.choice(["sgd", "adamw"]),
            steps=steps,
            by_speed=draw.random() < 0.5,
        )
        for option in advise(at, lambda each, room=room: each.host_bytes <= room).options:
            method = build_method(option.method, option.settings)
            Cautions(method, 0, 2).length(steps)
            assert option.host_bytes <= room
            assert at.by_speed or not method.paced


def test_a_task_trains_by_the_advice_and_records_it():
    cluster, train = quick_cluster(2, 1e5, flops=1e9)[0], TrainSettings(epochs=0.5, evals=1)
    job = Job(run="", label="", name="auto", method=Auto(), cluster=cluster, train=train)
    job, lines = resolve_auto(job, Digits()), []
    assert run_virtual(job, Digits(), lines.append).agree
    (note,) = (line.text for line in lines if isinstance(line, Note))
    assert f"every={job.method.period}" in note
