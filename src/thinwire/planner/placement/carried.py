"""A placement carried out on the virtual cluster, to see whether it takes what was predicted.

Each device, its part of the gateway and its part of the cloud are nodes. Inputs travel as packets,
at the rates that the placement sets, while the device works on the tasks that it keeps.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from thinwire.planner.placement.problem import CLOUD, EDGE, LOCAL, Outcome, Problem, evaluate

_FREE = 1e15
"""Bytes per second of a line that is none of the model's."""


@dataclass(frozen=True, kw_only=True)
class Carried:
    """What it took.

    Args:
        delay_N: seconds by device, until the last of its tasks was done.
        energy_N: joules by device, those of servers that worked for it included.
    """

    delay_N: np.ndarray
    energy_N: np.ndarray

    def off(self, predicted: Outcome) -> float:
        """The largest difference from a prediction, over the largest of its kind."""
        pairs = (
            (self.delay_N, predicted.delay_BN[0]),
            (self.energy_N, predicted.energy_BN[0]),
        )
        return max(float(abs(a - b).max() / max(b.max(), 1e-12)) for a, b in pairs)


def carry_out(problem: Problem, places: np.ndarray) -> Carried:
    """Run every task where it was placed.

    Args:
        problem: what is placed.
        places: (T,) numbers of `PLACES`.
    """
    import torch

    from thinwire.cluster import Cluster, Link, Node
    from thinwire.wire.base import Comm, Work
    from thinwire.wire.packet import Packet
    from thinwire.wire.virtual import World

    num_devices = len(problem.radio_N)
    rate_N = evaluate(problem, places).rate_BN[0] * problem.signal_N
    tasks = [np.flatnonzero(owned) for owned in problem.owned_TN.T]
    delay_N, energy_N = np.zeros(num_devices), np.zeros(num_devices)
    done = Packet(())
    backhaul_N, latency_N, radio_latency_N = (
        np.broadcast_to(value, num_devices)
        for value in (problem.backhaul, problem.latency, problem.radio_latency)
    )

    def inputs(chosen: np.ndarray) -> Packet:
        size = round(float(problem.size_T[chosen].sum()))
        return Packet((torch.empty(size, dtype=torch.uint8, device="meta"),))

    def work(comm: Comm, device: int, task: int, place: int) -> None:
        begun, seconds = comm.now(), float(problem.work_T3[task, place])
        comm.spend(Work(elapsed=seconds))
        taken = comm.now() - begun  # others may run meanwhile, and add to the same sum
        if seconds:
            energy_N[device] += problem.energy_T3[task, place] * taken / seconds

    def program(comm: Comm) -> None:
        role, device = divmod(comm.rank, num_devices)
        own = {place: tasks[device][places[tasks[device]] == place] for place in range(3)}
        sent = np.concatenate([own[EDGE], own[CLOUD]])
        gateway, cloud = device + num_devices, device + 2 * num_devices

        def forward(comm: Comm) -> None:
            for task in own[CLOUD]:
                comm.post(cloud, inputs(np.array([task])))
                comm.wait(cloud)

        def serve(comm: Comm) -> None:
            for task in own[CLOUD]:
                comm.wait(gateway)
                work(comm, device, task, CLOUD)
                comm.post(gateway, done)

        if role == CLOUD:
            comm.start(serve, "cloud").wait()
        elif role == EDGE and len(sent):
            sending = comm.wait(device).time - radio_latency_N[device] / 2
            energy_N[device] += problem.send_power_N[device] * sending
            forwarding = comm.start(forward, "cloud")
            for task in own[EDGE]:
                work(comm, device, task, EDGE)
            forwarding.wait()
            comm.post(device, done)
        elif role == LOCAL:
            if len(sent):
                comm.post(gateway, inputs(sent))
            for task in own[LOCAL]:
                work(comm, device, task, LOCAL)
            if len(sent):
                comm.wait(gateway)
            delay_N[device] = comm.now()

    # Signals and shares are in what a device may send; nothing else slows the way to the gateway.
    egress = [*np.maximum(rate_N, 1.0), *np.minimum(backhaul_N, _FREE)]
    egress += [_FREE] * num_devices
    nodes = tuple(
        Node(name=f"n{i}", flops=1.0, memory_rate=1.0, egress=float(rate), ingress=_FREE)
        for i, rate in enumerate(egress)
    )
    links: dict[tuple[int, int], Link] = {}
    for near, round_trip in enumerate([*radio_latency_N, *latency_N]):
        far = near + num_devices
        links[near, far] = links[far, near] = Link(latency=float(round_trip) / 2)
    cluster = Cluster(name="placement", nodes=nodes, default_latency=0.0, links=links)
    World(cluster, charge_headers=False).run(program)
    return Carried(delay_N=delay_N, energy_N=energy_N)
