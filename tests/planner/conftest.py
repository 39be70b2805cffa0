import pytest

from thinwire.cluster import Cluster, Node
from thinwire.planner import make_workload, plan
from thinwire.planner.machines import delivered
from thinwire.planner.refine import Simulation
from thinwire.planner.result import Objective
from thinwire.planner.simulate import Scene
from thinwire.planner.timed import load_of_table


@pytest.fixture(scope="session")
def switch():
    """Makes machines n0, n1 ... of these slowdowns on one switch."""

    def make(*slowdowns, rate=12.5e6, latency=1e-4, **node):
        nodes = tuple(
            Node(name=f"n{i}", flops=5e12, memory_rate=3e11, egress=rate, ingress=rate,
                 slowdown=slowdown, **node)
            for i, slowdown in enumerate(slowdowns)
        )  # fmt: skip
        return Cluster(name="test", nodes=nodes, default_latency=latency)

    return make


@pytest.fixture(scope="session")
def simulated():
    """Makes a simulated plan, by default of 2M parameters and steps of 0.2 s."""

    def make(cluster, target="time", samples=None, deadline=None, job=None, **how):
        job = job or make_workload(params=2_000_000, batch=8, step_time=0.2)
        scene = Scene.of(job, delivered(cluster), load_of_table(job.described))
        aim = Objective(target=target, samples=samples, deadline=deadline)
        tuned = [name for name, _ in how["methods"]] if "methods" in how else None
        refine = Simulation(scene=scene, **{"budget": 1e3, **how})
        return plan(job, cluster, aim=aim, methods=tuned, refine=refine)

    return make
