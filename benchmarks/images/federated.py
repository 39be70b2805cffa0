"""The federated simulator: its speed, its memory, and what FedAvg's variants cost.

    python benchmarks/images/federated.py speed      # CPU time beside a plain loop
    python benchmarks/images/federated.py flower     # beside Flower's; needs unshare and ip
    python benchmarks/images/federated.py memory     # 1,000 clients, 20 a round
    python benchmarks/images/federated.py variants   # accuracy, bytes and virtual time
    python benchmarks/images/federated.py personalized CIFAR10   # beside global and local models

The first four train on the digits. The engines do the same steps, and their parameters are
compared. The last takes a folder of images with a train and a test split.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import itertools
import os
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import nn

from thinwire.federated import Settings, TensorWorkload, build_model, simulate
from thinwire.federated.client import batches
from thinwire.federated.machines import SITES
from thinwire.federated.server import Round
from thinwire.methods.averaging import choose
from thinwire.seeds import seed_for
from thinwire.tasks.digits import Digits
from thinwire.tasks.models import digits_cnn
from thinwire.worker.parts import parts_of

DIGITS = TensorWorkload(digits_cnn, Digits().train_data(), Digits().test_data())
JOB = Settings(rounds=30, per_round=2, steps=8, batch=16, lr=0.02)


def clients(count: int) -> dict[str, torch.Tensor]:
    return {f"{i:04}": (torch.arange(128 + 16 * (i % 4)) + 200 * i) % 1437 for i in range(count)}


def spread(values: Sequence[float], form: str = ".2f") -> str:
    return f"{statistics.median(values):{form}} ({min(values):{form}}–{max(values):{form}})"


def distance(a: dict, b: dict) -> float:
    return max(float((a[key] - b[key]).abs().max()) for key in a)


def fit(model: nn.Module, start: dict, part: torch.Tensor, seed: int) -> dict:
    model.load_state_dict(start)
    optimizer = torch.optim.SGD(model.parameters(), lr=JOB.lr, momentum=JOB.momentum)
    for batch in batches(part, JOB, seed):
        optimizer.zero_grad()
        DIGITS.loss(model, batch).backward()
        optimizer.step()
    return {key: x.clone() for key, x in model.state_dict().items()}


def plain_loop(parts: dict[str, torch.Tensor], rounds: int) -> dict:
    model, state = build_model(DIGITS, JOB), build_model(DIGITS, JOB).state_dict()
    for number in range(rounds):
        chosen = choose(list(parts), JOB.per_round, 0, number)
        total = sum(len(parts[name]) for name in chosen)
        own = {n: fit(model, state, parts[n], seed_for(0, number + 1, n)) for n in chosen}
        state = {k: sum(own[n][k] * (len(parts[n]) / total) for n in chosen) for k in state}
    model.load_state_dict(state)
    with torch.no_grad():
        DIGITS.evaluate(model)
    return state


def simulator(parts: dict[str, torch.Tensor], rounds: int) -> dict:
    return simulate(DIGITS, parts, replace(JOB, rounds=rounds), eval_every=0).model.state_dict()


def speed() -> None:
    for parts in (clients(2), clients(100)):
        apart, ratios = distance(plain_loop(parts, 3), simulator(parts, 3)), []
        for _ in range(7):
            times = []
            for engine in (plain_loop, simulator):
                began = time.process_time()
                engine(parts, JOB.rounds)
                times.append(time.process_time() - began)
            ratios.append(times[1] / times[0])
        print(f"2 of {len(parts)}: {spread(ratios)} × a plain loop; {apart:.0e} apart at round 3")


def flower() -> None:
    if "THINWIRE_OWN_NETWORK" not in os.environ:
        # Ray listens on every interface, so it gets a network of its own.
        shell = ["sh", "-c", 'ip link set lo up && THINWIRE_OWN_NETWORK=1 exec "$@"', "sh"]
        os.execvp("unshare", ["unshare", "-rn", *shell, sys.executable, *sys.argv])
    home = tempfile.TemporaryDirectory()
    os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")
    os.environ.update(RAY_USAGE_STATS_ENABLED="0", FLWR_HOME=home.name, FLWR_LOG_LEVEL="ERROR")
    from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp
    from flwr.serverapp import Grid, ServerApp
    from flwr.serverapp.strategy import FedAvg
    from flwr.simulation import run_simulation

    client, server, parts = ClientApp(), ServerApp(), clients(2)
    ends, models = {"Flower": [], "thinwire": []}, []

    @client.train()
    def train(job: Message, context: Context) -> Message:
        name = list(parts)[int(context.node_config["partition-id"])]
        seed = seed_for(0, job.content["config"]["server-round"], name)
        state = fit(digits_cnn(), job.content["arrays"].to_torch_state_dict(), parts[name], seed)
        size = MetricRecord({"num-examples": len(parts[name])})
        return Message(RecordDict({"arrays": ArrayRecord(state), "metrics": size}), reply_to=job)

    def closed(_: int, arrays: ArrayRecord) -> None:
        ends["Flower"].append(time.perf_counter())
        models.append(arrays)

    @server.main()
    def serve(grid: Grid, _: Context) -> None:
        start = ArrayRecord(build_model(DIGITS, JOB).state_dict())
        FedAvg(fraction_evaluate=0).start(grid, start, JOB.rounds, timeout=300, evaluate_fn=closed)

    ray = {"num_cpus": 1, "object_store_memory": 200 << 20, "include_dashboard": False}
    config = {"client_resources": {"num_cpus": 1, "num_gpus": 0.0}, "init_args": ray}
    run_simulation(server, client, len(parts), backend_config=config)
    ours = ends["thinwire"]
    simulate(DIGITS, parts, JOB, eval_every=0, on_round=lambda _: ours.append(time.perf_counter()))
    rounds = {n: 1000 * torch.tensor(t[-25:], dtype=torch.float64).diff() for n, t in ends.items()}
    for name, times in rounds.items():
        print(f"{name}: {spread(times.tolist(), '.0f')} ms a round, elapsed, without start-up")
    apart = distance(models[3].to_torch_state_dict(), simulator(parts, 3))
    ratio = rounds["Flower"].median() / rounds["thinwire"].median()
    print(f"Flower takes {ratio:.1f} × as long; {apart:.0e} apart at round 3")


def memory() -> None:
    def wide() -> nn.Module:
        return nn.Sequential(nn.Flatten(), nn.Linear(64, 13_400), nn.ReLU(), nn.Linear(13_400, 10))

    def show(closed: Round) -> None:
        if closed.number in (2, 5, 10, 20, 29):
            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6
            print(f"round {closed.number}: peak {peak:.0f} MB", flush=True)

    print("1,000 clients, each with an error memory of a million parameters (2 GB on disk)")
    settings = replace(JOB, per_round=20, steps=1, lr=0.002, up="topk:0.01")
    simulate(replace(DIGITS, build=wide), clients(1000), settings, eval_every=0, on_round=show)


VARIANTS = {
    "FedAvg": {},
    "--proximal 0.01": {"proximal": 0.01},
    "--server momentum": {"server": "momentum"},
    "--server adam": {"server": "adam"},
    "--buffer 4 --rounds 40": {"buffer": 4, "rounds": 40},
    "--up topk:0.01": {"up": "topk:0.01"},
    "--up topk:0.01 --down topk:0.1": {"up": "topk:0.01", "down": "topk:0.1"},
    "--up topk:0.01 --down topk:0.01": {"up": "topk:0.01", "down": "topk:0.01"},
}


def variants() -> None:
    site, server = SITES.nodes
    nodes = [replace(site, name=f"site{i}") for i in range(7)]
    cluster = replace(SITES, nodes=(*nodes, replace(site, egress=site.egress / 10), server))
    for name, options in VARIANTS.items():
        runs = []
        for seed in range(3):
            parts = parts_of("dirichlet:0.5", DIGITS.train[1], 8, seed)
            named = {str(i): part for i, part in enumerate(parts)}
            settings = replace(Settings(seed=seed), **options)
            runs.append(simulate(DIGITS, named, settings, cluster=cluster, eval_every=0))
        scores, run = spread([100 * run.scores["score"] for run in runs], ".1f"), runs[0]
        sizes = f"{run.up / 1e6:.2f} | {run.down / 1e6:.2f}"
        print(f"| {name} | {scores} | {sizes} | {run.time:.1f} |", flush=True)


def personalized(folder: str) -> None:
    """Choose epochs and rate on 1,000 spare training images, and then score on the test images."""
    from thinwire.federated import personal
    from thinwire.federated.client_models import commonest_class_scores
    from thinwire.federated.images import ImageWorkload
    from thinwire.federated.study import train_images
    from thinwire.vision import read_images
    from thinwire.vision.splits import class_counts, train_test

    def drawn(images, start, stop):  # as in `thinwire reproduce fedcv`
        return images.subset(np.sort(np.random.default_rng(0).permutation(len(images))[start:stop]))

    pool, tests = train_test(read_images(folder, check=False), task="classification")
    train, validation, test = drawn(pool, 0, 3000), drawn(pool, 3000, 4000), drawn(tests, 0, 1000)
    run = {"model": {"size": 96}, "split": "dirichlet:0.1", "clients": 10, "eval_every": 0}
    study, found = train_images((train, validation), baselines=(), **run), {}
    workload = ImageWorkload(study.task, train, validation)
    for epochs, lr in itertools.product((1, 5, 20), (0.003, 0.01, 0.03)):
        how, right = personal.Personalization(epochs=epochs, lr=lr), 0.0
        models = personal.personalized(workload, study.parts, study.settings, study.federated, how)
        for name, model, _ in models:
            if len(rows := torch.as_tensor(study.tests[name])):
                right += len(rows) * workload.evaluate(model, rows)["score"]
        found[epochs, lr] = 100 * right / len(validation)
        print(f"validation: {epochs} epochs at {lr}: {found[epochs, lr]:.1f}", flush=True)
    epochs, lr = max(found, key=found.__getitem__)
    print(f"chosen: --personalize {epochs} --personal-lr {lr}")
    means = {}
    for seed in range(3):
        study = train_images(
            (train, test), baselines=["alone"], personalize=epochs, personal_lr=lr, seed=seed, **run
        )
        assert study.personalized.metric == "accuracy"
        names = list(study.personalized.by_client)
        counts = {
            name: class_counts(train.subset(part), "classification").sum(0)
            for name, part in study.parts.items()
        }
        rows = {
            "personalized": study.personalized.by_client,
            "global": {name: study.federated.by_client[name]["score"] for name in names},
            "alone": {name: study.alone[name].by_client[name]["score"] for name in names},
            "commonest class": commonest_class_scores(test, study.tests, counts, "accuracy"),
        }
        sizes = [study.personalized.tested[name] for name in names]
        for title, scores in rows.items():
            values = [100 * scores[name] for name in names]
            means.setdefault(title, []).append((np.average(values, weights=sizes), np.mean(values)))
            print(f"seed {seed}, {title}:", *(f"{x:.1f}" for x in values), flush=True)
        print(f"seed {seed}, test images:", *sizes)
    print("| model | weighted by test images | mean client |")
    for title, seeds in means.items():
        cells = (f"{x.mean():.1f} ({x.min():.1f}–{x.max():.1f})" for x in np.array(seeds).T)
        print(f"| {title} | {' | '.join(cells)} |")


if __name__ == "__main__":
    studies = {each.__name__: each for each in (speed, flower, memory, variants, personalized)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("study", choices=studies, nargs="?", default="speed")
    parser.add_argument("folder", nargs="?", help="the images, for personalized")
    arguments = parser.parse_args()
    if (arguments.study == "personalized") != bool(arguments.folder):
        parser.error("personalized needs a folder, and the other studies take none")
    torch.set_num_threads(1)
    studies[arguments.study](*filter(None, [arguments.folder]))
