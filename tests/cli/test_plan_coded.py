"""`thinwire plan --coded`, and its times beside those of the layers themselves."""

from __future__ import annotations

import json

import pytest

from thinwire.api.reproduce._sazd_bed import iteration
from thinwire.api.reproduce.bench import Network
from thinwire.coded import Pauses
from thinwire.coded.timing import LayerShape, step_time
from thinwire.models import describe
from thinwire.planner.coding import large_layers

CLUSTER = ("--nodes", "4", "--link", "10gbit", "--device-flops", "10 GFLOP/s")


@pytest.mark.parametrize(("s", "probability", "rel"), [(0, 0, 0.02), (2, 0, 0.02), (2, 0.1, 0.1)])
@pytest.mark.slow
def test_the_planned_step_is_that_of_a_coded_layer(s, probability, rel):
    cluster = Network(latency=1e-4, rate=125e6).cluster(7, flops=1e10, memory_rate=1e10)
    layers = [LayerShape(inputs=512, outputs=512, positions=32)]
    pauses = Pauses(probability=probability, seconds=0.03)
    planned = step_time(cluster, layers, k=4, s=s, pauses=pauses)
    assert planned == pytest.approx(iteration("workers", s, probability)[0], rel=rel)


@pytest.mark.parametrize(
    ("arguments", "answer"),
    [
        (
            ("--widths", "2048,2048", "--nodes", "6", "--pauses", "0.1:100ms"),
            "Coding pays: k = 3, s = 2",
        ),
        (("--widths", "64,64", "--pauses", "0.01:2ms", "--batch", "1"), "Coding pays only if"),
        (("--widths", "2048,2048"), "Coding saves no time"),
    ],
)
@pytest.mark.slow
def test_the_answer_follows_the_stragglers_and_the_layers(thinwire, arguments, answer):
    code, out, _ = thinwire("plan", "--coded", *CLUSTER, *arguments, "--json")
    assert code == 0
    assert json.loads(out)["answer"].startswith(answer)


def test_the_layers_of_known_models_are_found():
    bert = large_layers(describe("bert-base", batch=2))
    assert bert.count(LayerShape(inputs=768, outputs=3072, positions=2 * 64)) == 12
    resnet = large_layers(describe("resnet18", batch=1))
    assert LayerShape(inputs=512, outputs=512, positions=49, kernel=9) in resnet


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ((), "either --model or --widths"),
        (("--widths", "64"), "two or more"),
        (("--widths", "64,4"), "not sound"),
        (("--widths", "64,64", "--pauses", "10:30ms"), "such as 0.1:30ms"),
        (("--widths", "64,64", "--nodes", "3"), "at least 3 workers"),
        (("--widths", "64,64", "--density", "0.1"), "--density has no effect"),
        (("--model", "resnet20"), "nothing to code"),
    ],
)
def test_bad_input_is_exit_code_2(thinwire, arguments, named):
    code, _, err = thinwire("plan", "--coded", *CLUSTER, *arguments)
    assert code == 2
    assert named in err
