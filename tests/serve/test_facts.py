"""Every setting of a script's optimizer, schedule, clipping and model is compared, and named."""

from __future__ import annotations

import msgspec
import pytest
import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_
from torch.optim import SGD, Adam, AdamW
from torch.optim.lr_scheduler import ConstantLR, LambdaLR, OneCycleLR, SequentialLR, StepLR

from thinwire._base.flat import Flat
from thinwire._base.patching import patch
from thinwire._base.torch_internals import CLIP
from thinwire.run.serve import facts
from thinwire.run.serve.agreement import Agreement
from thinwire.run.serve.protocol import Join, ProtocolError


def described(kind=AdamW, second=None, schedule=None, layer=None, swap=False, **settings):
    model = nn.Sequential(nn.Linear(2, 2), layer or nn.Dropout(0.1))
    weight, bias = list(model.parameters())[:: -1 if swap else 1]
    optimizer = kind([{"params": [weight]}, {"params": [bias], **(second or {})}], **settings)
    schedulers = [schedule(optimizer)] if schedule else []
    found = facts.optimizer_facts(optimizer, Flat(model)) | facts.model_facts(model)
    return facts.schedule_facts(schedulers) | found


def in_turn(milestone):
    return lambda o: SequentialLR(o, [ConstantLR(o), StepLR(o, 5)], [milestone])


@pytest.mark.parametrize(
    ("first", "second", "words"),
    [
        ({}, {"kind": Adam}, "optimizer: AdamW against Adam"),
        ({}, {"second": {"lr": 0.9}}, "optimizer lr of group 1: 0.001 against 0.9"),
        ({}, {"second": {"betas": (0.9, 0.95)}}, "betas of group 1: 0.9, 0.999 against 0.9, 0.95"),
        ({}, {"maximize": True}, "maximize of group 0: False against True"),
        ({"kind": SGD}, {"kind": SGD, "momentum": 0.9}, "momentum of group 0: 0 against 0.9"),
        ({}, {"swap": True}, "optimizer groups"),
        ({}, {"layer": nn.Dropout(0.5)}, "model Dropout.p: 0.1 against 0.5"),
        ({"layer": nn.ReLU()}, {"layer": nn.GELU()}, "Linear, ReLU against GELU, Linear"),
        ({}, {"schedule": lambda o: StepLR(o, 5)}, "schedule: none against StepLR"),
        ({"schedule": in_turn(3)}, {"schedule": in_turn(4)}, "milestones: 3 against 4"),
        (
            {"schedule": lambda o: OneCycleLR(o, 0.1, 100)},
            {"schedule": lambda o: OneCycleLR(o, 0.1, 100, pct_start=0.1)},
            "OneCycleLR.schedule_phases",
        ),
        (
            {"schedule": lambda o: LambdaLR(o, lambda step: min(1, step / 100))},
            {"schedule": lambda o: LambdaLR(o, lambda step: min(1, step / 200))},
            "LambdaLR.factors",
        ),
    ],
)
def test_a_difference_is_named(first, second, words):
    assert described(**first) == described(**first)
    assert words in facts.differences(described(**first), described(**second))


def test_kernels_and_ways_to_write_a_number_are_no_difference():
    other = described(foreach=False, lr=torch.tensor(1e-3), weight_decay=0.0)
    assert facts.differences(described(fused=True, weight_decay=0), other) == ""


def test_a_group_for_each_of_many_tensors_fits_into_a_message():
    def many(last):
        model = nn.ParameterList(torch.zeros(1) for _ in range(500))
        groups = [{"params": [p], "lr": 1 / (1 + i)} for i, p in enumerate(model)]
        groups[-1]["lr"] = last
        return facts.optimizer_facts(AdamW(groups), Flat(model))

    assert len(msgspec.json.encode(first := many(1))) < 10_000
    assert facts.differences(first, many(2)).startswith("optimizer lr of the groups from 16")


@pytest.mark.parametrize(
    ("clip", "words"),
    [
        (lambda params: clip_grad_norm_(params, 0.5), "norm to 0.5"),
        (lambda params: clip_grad_norm_(params, 2.0, norm_type=1), "1-norm to 2"),
        (lambda params: clip_grad_value_(params, 3), "values to 3"),
        (lambda params: clip_grad_norm_(params, float("inf")), ""),
    ],
)
def test_clipping_is_seen_however_it_was_imported(clip, words):
    (param := torch.zeros(2)).grad, seen = torch.ones(2), set()

    def watch(plain, *args, **kwargs):
        seen.add(facts.clipping_in_progress())
        return plain(*args, **kwargs)

    undo = patch(CLIP, watch)
    try:
        clip([param])
    finally:
        undo()
    assert seen == {words}


def test_a_stored_run_of_unknown_length_admits_a_worker_that_knows_it():
    def stored(steps):
        return Agreement({"agreement": {"facts": {"steps": steps}}}, "command")

    worker = Join("0" * 32, "w", "", facts={"steps": "300"})
    assert "steps: open against 300" in stored("open").admit(worker, [])
    with pytest.raises(ProtocolError, match="steps: 200 against 300"):
        stored("200").admit(worker, [])


def test_the_first_applied_update_fixes_the_facts_and_a_new_command_frees_only_some():
    def join(**changes):
        return Join("0" * 32, "w", "", facts={"clipping": "none", "data length": "9"} | changes)

    run = Agreement({}, "command")
    assert run.admit(join(clipping="norm to 1"), []) == run.admit(join(), []) == ""
    run.fix(join())
    saved = {"agreement": run.state_dict()}
    with pytest.raises(ProtocolError, match="clipping: none against norm to 1"):
        Agreement(saved, "command").admit(join(clipping="norm to 1"), [])
    edited = Agreement(saved, "another command")
    assert "clipping: none against norm to 1" in edited.admit(join(clipping="norm to 1"), [])
    with pytest.raises(ProtocolError, match=r"data length: 9 against 8.*--own-data"):
        edited.admit(join(**{"data length": "8"}), [])
