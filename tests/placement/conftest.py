"""A problem small enough to be computed by hand."""

from __future__ import annotations

import numpy as np
import pytest

from thinwire.planner.placement import Problem


@pytest.fixture
def pair() -> Problem:
    """Two devices with a task each, 10 MB/s between them."""
    return Problem(
        owned_TN=np.eye(2),
        radio_N=np.zeros(2, dtype=int),
        rate_R=np.array([10e6]),
        size_T=np.array([4e6, 1e6]),
        work_T3=np.array([[8.0, 1.0, 0.5], [2.0, 1.0, 0.5]]),
        energy_T3=np.array([[16.0, 3.0, 5.0], [4.0, 3.0, 5.0]]),
        send_power_N=np.array([1.0, 1.0]),
        signal_N=np.array([1.0, 0.25]),
        load_T=np.ones(2),
        backhaul=20e6,
        latency=0.05,
        delay_price=3.0,
    )
