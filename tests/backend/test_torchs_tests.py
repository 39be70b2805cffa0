"""PyTorch's own tests of gloo, on thinwire's backend. tests/cuda has those of NCCL."""

import pytest
import torchs_tests

pytestmark = [pytest.mark.distributed, pytest.mark.slow]


def test_torchs_own_tests_pass():
    passed, failures = torchs_tests.run("gloo", 3)
    assert not failures, "\n".join(f"{name}\n{text}" for name, text in failures.items())
    assert len(passed) >= 80
