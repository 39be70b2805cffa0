"""GPUs by name."""

from __future__ import annotations

import pytest

from thinwire.cluster import cluster_from_toml
from thinwire.cluster.gpus import GPUS
from thinwire.errors import InputError
from thinwire.planner import make_workload, plan, quick_cluster

FILE = """schema = 1
name = "lab"
latency = "1 ms"
defaults = {link = "1 Gbit/s", gpu = "T4"}
[[nodes]]
name = "old"
[[nodes]]
name = "new"
gpu = "RTX 3090"
flops = "20 TFLOP/s"
"""


def test_a_gpu_gives_the_rates_that_its_table_does_not():
    nodes = cluster_from_toml(FILE).nodes
    assert [(n.flops, n.memory_rate) for n in nodes] == [(26e12, 320e9), (20e12, 936e9)]


def test_another_gpu_is_not_taken_for_a_similar_one():
    with pytest.raises(InputError, match=r":9: .*unknown GPU 'RTX 3090 Ti'"):
        cluster_from_toml(FILE.replace("3090", "3090 Ti"))


@pytest.mark.parametrize(("params", "said"), [(10**9, False), (2 * 10**9, True)])
def test_a_model_that_exceeds_the_memory_is_said(params, said):
    workload = make_workload(params=params, step_time=1.0)
    cluster, _ = quick_cluster(2, 1e8, gpu=GPUS["rtx3090"], workload=workload)
    assert ("does not fit in memory" in plan(workload, cluster).verdict) == said
