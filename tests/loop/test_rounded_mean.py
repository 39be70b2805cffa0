"""Under a method that rounds what it sends, the mean for an evaluation or a file is cheap too."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import thinwire as tw
from thinwire.compress.few_bits import from_e3m0, to_e3m0
from thinwire.loop.core._running import running_loop
from thinwire.loop.shared import _mean
from thinwire.testing.processes import run_processes

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

WIDTH, RANKS = 256, 3
INT8 = {"method": "localsgd", "up": "int8", "down": "int8"}
CASES = {
    "8 bits": (INT8, 1),
    "16 bits": ({"method": "diloco:paper", "up": "bf16", "down": "bf16"}, 2),
    "streaming": ({"method": "streaming", "fragments": 1, "merge": "keep"}, 0.516),
    "sparseloco": ({"method": "sparseloco"}, 1),
    "32 bits": ({"method": "diloco:paper"}, 4),
    "edited": (INT8, 4),
    "unlike global models": (INT8, 4),
}
"""The method, and the bytes in which a value of the mean is to travel."""


def in_4_bits(x):
    return torch.cat([from_e3m0(*to_e3m0(part), len(part)) for part in x.tensor_split(RANKS)])


def evaluated(model):
    seen = []
    tw.evaluate(model, torch.ones(RANKS, 1).split(1), lambda x: seen.append(model.weight + 0) or x)
    return seen[0]


def trained(case, file=None):
    """The own and the shown weights inside the second round, the bytes sent for the latter, and
    the weights at the end. Without a file, nothing is shown."""
    torch.manual_seed(0)
    model, own, shown, sent = nn.Linear(WIDTH, WIDTH, bias=False), None, [], 0
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    torch.manual_seed(tw.rank())
    with tw.distribute(model, optimizer, every=4, **CASES[case][0]):
        loop = running_loop("the test")
        for step, x in enumerate(torch.randn(8, 2, WIDTH), start=1):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
            if step == 6 and file:
                if case == "edited":
                    model.weight.data.mul_(2)
                if case == "unlike global models":
                    loop.runner.global_params[0] += tw.rank()
                own, before = model.weight.detach().clone(), loop.comm.meter.sent
                shown = evaluated(model)
                sent = loop.comm.meter.sent - before
                loop.control.share(0, "counted")  # or a quick rank's file would count, too
                torch.save(model.state_dict(), file)
                assert torch.equal(torch.load(file)["weight"], shown)
                base = loop.runner.global_params.view(WIDTH, WIDTH)
                own, shown = (own - base).tolist(), [(shown - base).tolist(), shown.tolist()]
    return own, shown, sent, model.weight.tolist()


def everything(rank, size, folder):
    _mean._OWN_LOOP_PATIENCE = 60.0  # all ranks come, however busy the machine is
    found = {case: trained(case, folder / f"{case} {rank}") for case in CASES}
    return found | {"undisturbed": [trained(case)[3] for case in ("8 bits", "streaming")]}


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    results = run_processes(everything, RANKS, tmp_path_factory.mktemp("files"), deadline=300)
    assert all(isinstance(each, dict) for each in results), results
    return results


@pytest.mark.parametrize("case", CASES)
def test_the_mean_travels_in_the_methods_bits_and_is_equal_on_all_ranks(found, case):
    changes, shown, sent, _ = zip(*(each[case] for each in found), strict=True)
    ring = 2 * (RANKS - 1) / RANKS * WIDTH**2 * CASES[case][1]
    assert sum(sent) / RANKS == pytest.approx(ring, rel=0.05, abs=15_000)
    assert shown[0][1] == shown[1][1] == shown[2][1]
    mean, change = torch.tensor(changes).mean(0).flatten()[1:], torch.tensor(shown[0][0])
    if case == "streaming":  # each rank's change is rounded, and so is their sum
        mean = in_4_bits(sum(in_4_bits(x.flatten() / RANKS) for x in torch.tensor(changes)))[1:]
    assert (change.flatten()[1:] - mean).norm() < 0.03 * mean.norm()


def test_a_rounded_mean_leaves_the_training_as_it_is(found):
    for each in found:
        assert [each[case][3] for case in ("8 bits", "streaming")] == each["undisturbed"]
