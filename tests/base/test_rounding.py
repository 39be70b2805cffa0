"""Processors that round differently are found out before the training."""

from __future__ import annotations

import pytest
import torch

from thinwire._base.rounding import REMEDY, round_alike, rounding, rounding_warning
from thinwire.testing.processes import run_processes


def facts(rank: int, size: int) -> dict[str, str]:
    return rounding()


def test_the_same_process_rounds_as_it_did_and_draws_nothing():
    state = torch.get_rng_state()
    first, second = rounding(), rounding()
    assert first == second
    assert round_alike([first, second])
    assert rounding_warning([first, second]) == ""
    assert torch.equal(torch.get_rng_state(), state)


@pytest.mark.distributed
@pytest.mark.skipif(
    torch.backends.cpu.get_cpu_capability() == "DEFAULT", reason="this processor has one kind"
)
def test_a_processor_without_avx2_is_named_and_the_remedy_makes_all_ranks_alike():
    name, _, value = REMEDY.partition("=")
    mixed = run_processes(facts, 2, env_of=[{}, {name: value}])
    assert not round_alike(mixed)
    text = rounding_warning(mixed)
    assert mixed[0]["kernels"] in text
    assert "DEFAULT: rank 1" in text
    assert REMEDY in text
    assert round_alike(run_processes(facts, 2, env={name: value}))


def test_other_architectures_get_no_remedy_that_would_not_help():
    kinds = [{"architecture": a, "kernels": "DEFAULT", "elementwise": a} for a in ("x86_64", "arm")]
    text = rounding_warning(kinds)
    assert "rank 1" in text
    assert REMEDY not in text


def test_of_many_ranks_of_a_kind_a_few_are_named():
    old, new = ({"architecture": "x", "kernels": k, "elementwise": k} for k in ("old", "new"))
    assert "0, 1, 2, 3, 4, 5, 6, 7 and 92 more" in rounding_warning([old] * 100 + [new])
