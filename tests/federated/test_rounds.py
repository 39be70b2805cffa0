"""The client, the server and the simulator, against plain loops and the published rules."""

import copy
import gc
import math
import random
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from simulated_accelerator import simulate_accelerator
from torch import nn
from torch.nn.utils import parameters_to_vector

from thinwire.errors import InputError, ThinwireError
from thinwire.federated import (
    Client,
    Server,
    Settings,
    TensorWorkload,
    build_model,
    central,
    simulate,
)
from thinwire.federated.client import batches
from thinwire.federated.machines import SITES
from thinwire.federated.message import Message
from thinwire.federated.simulation import alone
from thinwire.methods.averaging import ServerOptimizer, UpdateCodec
from thinwire.seeds import seed_for
from thinwire.testing.processes import run_processes

X = torch.randn(120, 30, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > X[:, 0].median()).long()
PARTS = {"a": torch.arange(60), "b": torch.arange(60, 100), "c": torch.arange(100, 120)}
CODECS = ["topk:0.1", "randk:0.5", "sign", "int8", "fp16", "bf16"]


def workload(norm=nn.BatchNorm1d, width=64, x=X):
    def build():
        return nn.Sequential(nn.Linear(30, width), norm(width), nn.ReLU(), nn.Linear(width, 2))

    return TensorWorkload(build, (x, Y), (X, Y))


NORMED, PLAIN = workload(), workload(nn.Identity)


def assert_same(a, b, atol=0.0):
    torch.testing.assert_close(a.state_dict(), b.state_dict(), rtol=0, atol=atol)


def cluster(**last):
    """Three slow machines, the last of which differs."""
    nodes = [replace(SITES.nodes[0], name=name, flops=1e6) for name in PARTS]
    return replace(SITES, nodes=(*nodes[:2], replace(nodes[2], **last), SITES.nodes[1]))


def server_of(settings, names=PARTS):
    server = Server(build_model(NORMED, settings), settings)
    for name in names:
        server.join(name)
    return server


def answer(job, name, settings, states, task=NORMED):
    """As a deployed client does it: a new model, and only bytes and numpy arrays from before."""
    client = Client(task, build_model(task, settings), settings)
    state = {key: torch.from_numpy(x) for key, x in states.get(name, {}).items()}
    reply, state = client.train(Message.from_bytes(job.to_bytes()), PARTS[name], state)
    states[name] = {key: x.numpy() for key, x in state.items()}
    return Message.from_bytes(reply.to_bytes())


def fit(task, model, name, settings, number):
    start = parameters_to_vector(model.parameters()).detach()
    optimizer = torch.optim.SGD(model.parameters(), lr=settings.lr, momentum=0.9)
    for batch in batches(PARTS[name], settings, seed_for(0, number, name)):
        optimizer.zero_grad()
        distance = (parameters_to_vector(model.parameters()) - start).square().sum()
        (task.loss(model, batch) + settings.proximal / 2 * distance).backward()
        optimizer.step()
    return model


def test_one_client_is_a_plain_loop_bit_for_bit():
    settings = Settings(rounds=3)
    model = build_model(NORMED, settings)
    for number in (1, 2, 3):
        fit(NORMED, model, "a", settings, number)
    assert_same(simulate(NORMED, {"a": PARTS["a"]}, settings).model, model)


def test_one_full_batch_step_is_central_gradient_descent():
    settings = Settings(rounds=4, batch=0)
    assert_same(simulate(PLAIN, PARTS, settings).model, central(PLAIN, PARTS, settings).model, 1e-6)


@pytest.mark.parametrize("proximal", [0, 2.0])
def test_parameters_and_buffers_are_weighted_by_data_and_keep_their_dtypes(proximal):
    settings = Settings(rounds=1, batch=8, proximal=proximal)
    own = [fit(NORMED, build_model(NORMED, settings), n, settings, 1).state_dict() for n in PARTS]
    mean = {key: (3 * own[0][key] + 2 * own[1][key] + own[2][key]) / 6 for key in own[0]}
    mean["1.num_batches_tracked"] = torch.tensor(6)
    torch.testing.assert_close(dict(simulate(NORMED, PARTS, settings).model.state_dict()), mean)


@pytest.mark.parametrize("name", ["momentum", "nesterov"])
def test_server_momentum_is_torchs_sgd(name):
    ours, x, theirs = ServerOptimizer(name, 0.5), X[0], X[0].clone()
    optimizer = torch.optim.SGD([theirs], lr=0.5, momentum=0.9, nesterov=name == "nesterov")
    for mean in X[1:5]:
        x, theirs.grad = ours.step(x, mean), theirs - mean
        optimizer.step()
    torch.testing.assert_close(x, theirs)


def test_fedadam_steps_parameters_and_only_averages_buffers():
    plain = Settings(rounds=1)
    start, mean = build_model(NORMED, plain), simulate(NORMED, PARTS, plain).model
    adam = simulate(NORMED, PARTS, replace(plain, server="adam", server_lr=5)).model
    assert torch.equal(adam[1].running_var, mean[1].running_var)
    d = mean[0].weight - start[0].weight
    expected = start[0].weight + 5 * 0.1 * d / (0.1 * d.abs() + 1e-3)
    torch.testing.assert_close(adam[0].weight, expected)


def test_fedbn_keeps_each_clients_statistics():
    shifted = torch.cat([X[:100], X[100:] + 5])
    task = replace(workload(x=shifted), test=(shifted, Y))
    shared, own = (
        simulate(task, PARTS, Settings(rounds=10, steps=8, share=share), tests=PARTS, eval_every=0)
        for share in ("all", "no-norm")
    )
    assert own.by_client["c"]["score"] > 0.9 > shared.by_client["c"]["score"]
    assert [int(own.local[name]["1.num_batches_tracked"]) for name in PARTS] == [80] * 3
    assert own.up < shared.up


def test_bytes_are_the_wires_and_only_chosen_clients_compute():
    settings = Settings(rounds=1, per_round=2)
    run = simulate(PLAIN, PARTS, settings)
    meter, size = run.world.endpoints[-1].meter, sum(p.nbytes for p in run.model.parameters())
    assert (run.up, run.down) == (meter.received, meter.sent)
    assert 0 < run.up + run.down - 2 * 2 * size < 4 * 128
    assert [name for name in PARTS if run.computed[name]] == run.rounds[0].clients
    assert run.time == pytest.approx(0.04 + 8 * (run.up / 10e6 + run.down / 50e6) / 2, rel=0.01)


def test_head_only_sends_a_tenth_and_leaves_the_rest_alone():
    whole, head = (simulate(NORMED, PARTS, Settings(rounds=2, share=s)) for s in ("all", "head"))
    assert head.up + head.down < (whole.up + whole.down) / 10
    assert_same(head.model[:3], build_model(NORMED, Settings())[:3])


@pytest.mark.parametrize("text", CODECS)
def test_a_codec_loses_nothing_and_learns_in_both_directions(text):
    codec = UpdateCodec(text)
    sent, memory = codec.encode(X[0], X[1], 0)
    sent = [torch.from_numpy(x.numpy()) for x in sent]
    torch.testing.assert_close(codec.decode(sent, 30) + memory, X[0] + X[1])
    with pytest.raises(InputError):
        codec.decode(sent, 31)
    run = simulate(NORMED, PARTS, Settings(rounds=15, batch=10, up=text, down=text), eval_every=0)
    assert run.scores["score"] > 0.95
    assert max(run.rounds[-1].up, run.rounds[-1].down) < 0.6 * run.rounds[0].down


STATEFUL = Settings(rounds=6, per_round=2, up="topk:0.1", down="topk:0.1", server="adam")


@pytest.mark.parametrize("loses_base", [False, True])
def test_new_processes_in_any_order_with_repeats_equal_the_simulation(loses_base):
    server, states = server_of(STATEFUL), {}
    while jobs := server.assign():
        for name in reversed(jobs):
            reply = answer(jobs[name], name, STATEFUL, states)
            server.receive(name, reply)
            server.receive(name, reply)
        if loses_base and "a" in states:
            states["a"]["base"] = states["a"]["base"] * 0
    assert_same(server.model, simulate(NORMED, PARTS, STATEFUL).model)


@pytest.mark.parametrize("share", ["all", "no-norm"])
def test_an_interrupted_run_resumes_bit_for_bit(tmp_path, share):
    def interrupt(closed):
        if closed.number == 4:
            raise KeyboardInterrupt

    settings = replace(STATEFUL, share=share)
    simulate(NORMED, PARTS, replace(settings, rounds=2), folder=tmp_path)
    with pytest.raises(KeyboardInterrupt):
        simulate(NORMED, PARTS, settings, folder=tmp_path, on_round=interrupt)
    resumed, whole = (simulate(NORMED, PARTS, settings, folder=f) for f in (tmp_path, None))
    assert_same(resumed.model, whole.model)
    assert (resumed.rounds, resumed.sent) == (whole.rounds, whole.sent)
    assert len(list(tmp_path.iterdir())) == 1 + len(PARTS)


def test_the_folder_of_another_run_is_refused(tmp_path):
    settings = Settings(rounds=2)
    simulate(NORMED, PARTS, settings, folder=tmp_path)
    for why, *given in [
        ("lr = 0.05, not 0.1", NORMED, PARTS, replace(settings, lr=0.1)),
        ("from round 2", NORMED, PARTS, replace(settings, rounds=1)),
        ("split", NORMED, PARTS | {"c": [1, 2]}, settings),
        ("another model: 1.bias", PLAIN, PARTS, settings),
    ]:
        with pytest.raises(InputError, match=why):
            simulate(*given, folder=tmp_path)
    (tmp_path / "server.pt").write_bytes(b"torn")
    with pytest.raises(InputError, match="damaged"):
        simulate(NORMED, PARTS, settings, folder=tmp_path)


@pytest.mark.parametrize(
    ("part", "node", "why"),
    [
        ([], {}, "has no training samples"),
        ([118, 119], {}, "NaN"),
        ([500, 501], {}, "raised IndexError"),
        ([1, 2], {"slowdown": 1e3}, "missed the deadline of 2 s"),
        ([1, 2], {"away": ((0.01, math.inf),)}, "has left"),
    ],
)
def test_a_bad_client_is_named_and_changes_nothing(part, node, why):
    task = workload(x=torch.cat([X[:-1], X[-1:] * math.nan]))
    settings, good = Settings(rounds=3, deadline=2), {name: PARTS[name] for name in "ab"}
    run = simulate(task, good | {"c": part}, settings, cluster=cluster(**node))
    assert why in run.rounds[0].left_out["c"]
    assert run.notes[0].startswith("Left out c")
    assert ("raised" in why) == run.notes[-1].startswith("c, round 1:\nTraceback")
    assert_same(run.model, simulate(task, good, settings).model)


@pytest.mark.parametrize("buffer", [0, 2])
def test_rounds_without_updates_keep_the_model(buffer):
    settings = Settings(rounds=2, buffer=buffer)
    run = simulate(NORMED, {"a": [], "b": []}, settings)
    assert_same(run.model, build_model(NORMED, settings))
    assert "a (2×), b (2×)" in run.notes[0]


def test_a_newcomer_trains_from_the_next_round():
    run = simulate(NORMED, PARTS, Settings(rounds=2), cluster=cluster(away=((0, 0.1),)))
    assert [each.clients for each in run.rounds] == [["a", "b"], ["a", "b", "c"]]


def test_a_federation_that_all_have_left_says_so():
    gone = cluster(away=((1, math.inf),)).select([2, 3])
    with pytest.raises(ThinwireError, match="every client has left"):
        simulate(NORMED, PARTS, Settings(), cluster=gone)


@pytest.mark.parametrize(
    ("task", "seed", "why"),
    [
        (PLAIN, 0, "1.bias is (missing) on the client"),
        (workload(width=8), 0, "0.bias is (frozen, shape [8]"),
        (NORMED, 1, "0.bias is (frozen, shape [64], checksum"),
    ],
)
def test_another_model_is_named_with_its_first_difference(task, seed, why):
    settings = Settings(share="head")
    server = server_of(settings, "a")
    server.receive("a", answer(server.assign()["a"], "a", replace(settings, seed=seed), {}, task))
    server.assign()
    assert why in server.rounds[0].left_out["a"]


@pytest.mark.parametrize("up", ["none", *CODECS])
def test_damaged_replies_never_raise_or_make_the_model_non_finite(up):
    settings, rng = Settings(up=up, server="adam"), random.Random(0)
    fresh = server_of(settings, "a")
    data, refused = answer(fresh.assign()["a"], "a", settings, {}).to_bytes(), 0
    for _ in range(60):
        server, damaged = copy.deepcopy(fresh), bytearray(data)
        for _ in range(3):
            damaged[rng.randrange(len(data))] = rng.choice([0, 127, 255])
        try:
            server.receive("a", Message.from_bytes(bytes(damaged)))
        except InputError:
            continue
        server.assign()
        refused += len(server.rounds[0].left_out)
        assert all(x.isfinite().all() for x in server.model.state_dict().values())
    assert refused


def test_fedbuff_with_a_full_buffer_is_fedavg():
    a, b = (simulate(NORMED, PARTS, Settings(rounds=3, buffer=k)).model for k in (0, 3))
    assert_same(a, b, 1e-6)


def test_fedbuff_discounts_a_stale_update():
    settings = Settings(buffer=1)
    server = server_of(settings, "ab")
    start, changes = server.state_dict()["params"], []
    for name, job in server.assign().items():
        reply = answer(job, name, settings, {})
        changes.append(reply.tensors["change.0"])
        server.receive(name, reply)
        server.assign()
    expected = start + changes[0] + changes[1] / math.sqrt(2)
    torch.testing.assert_close(server.state_dict()["params"], expected)


@pytest.mark.slow
def test_fedbuff_uses_a_straggler_without_waiting_for_it():
    waits, free = (
        simulate(
            NORMED, PARTS, Settings(buffer=k, batch=10, down="int8"), cluster=cluster(slowdown=20)
        )
        for k in (0, 2)
    )
    assert free.time < waits.time / 4
    assert free.scores["score"] > 0.95
    assert any("c" in each.clients and each.staleness for each in free.rounds)


def test_a_collapse_is_diagnosed_and_convergence_is_not():
    dead = workload(lambda _: nn.Threshold(1e9, 0))
    assert "not learning" in simulate(dead, PARTS, Settings(rounds=6)).notes[0]
    assert simulate(NORMED, PARTS, Settings(rounds=30)).notes == []


def test_baselines_see_as_many_samples_and_use_no_network():
    settings = Settings(rounds=2, per_round=2, steps=3, batch=10, up="sign")
    pooled = central(NORMED, PARTS, settings)
    assert pooled.rounds[0].seen == simulate(NORMED, PARTS, settings).rounds[0].seen == 60
    assert pooled.world.endpoints[0].meter.sent == 0
    each = dict(alone(NORMED, PARTS | {"empty": []}, settings, tests=PARTS))
    assert {name: list(run.by_client) for name, run in each.items()} == {n: [n] for n in PARTS}


def test_clients_that_have_trained_hold_no_tensors():
    def count(_):
        alive.append(sum(type(x) is torch.Tensor for x in gc.get_objects()))

    alive, parts = [], {f"c{i}": [i, i + 1] for i in range(100)}
    simulate(NORMED, parts, replace(STATEFUL, per_round=10, down="fp16"), on_round=count)
    assert max(alive[2:]) <= alive[1] + 4


@pytest.mark.parametrize(
    "wrong",
    [
        {"rounds": 0},
        {"lr": math.nan},
        {"server_lr": 0},
        {"momentum": 1},
        {"server": "yogi"},
        {"server_momentum": 0.5},
        {"steps": 2, "epochs": 2},
        {"per_round": 4},
        {"buffer": 4},
        {"share": "no-norm"},
        *({"up": text} for text in ("topk", "topk:2", "topk:x", "sign:1", "zip", "")),
    ],
)
def test_wrong_settings_are_refused_by_name(wrong):
    with pytest.raises(InputError, match=next(iter(wrong)).replace("up", "codec")):
        simulate(PLAIN, PARTS, Settings(**wrong))


@pytest.mark.slow
def test_three_rounds_equal_flowers_aggregation(monkeypatch):
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")
    app = pytest.importorskip("flwr.app")
    from flwr.serverapp.strategy.strategy_utils import aggregate_arrayrecords

    settings = Settings(rounds=3)
    model = build_model(PLAIN, settings)
    for number in (1, 2, 3):
        replies = []
        for name, part in PARTS.items():
            own = fit(PLAIN, copy.deepcopy(model), name, settings, number).state_dict()
            size = app.MetricRecord({"num-examples": len(part)})
            replies.append(app.RecordDict({"arrays": app.ArrayRecord(own), "metrics": size}))
        model.load_state_dict(aggregate_arrayrecords(replies, "num-examples").to_torch_state_dict())
    assert_same(simulate(PLAIN, PARTS, settings).model, model, 1e-6)


def test_a_round_that_cannot_fit_in_memory_is_refused():
    huge = replace(PLAIN, build=lambda: nn.Linear(10**6, 10**7, device="meta"), device="meta")
    with pytest.raises(InputError, match="lower per_round"):
        simulate(huge, PARTS, Settings())


@pytest.mark.distributed
def test_own_local_training_may_use_loader_workers_and_only_float64_buffers():
    def build():
        (model := nn.Module()).register_buffer("mean", torch.zeros(30, dtype=torch.float64))
        return model

    def local(model, index):
        loader = torch.utils.data.DataLoader(X[index].double(), 16, num_workers=2)
        model.mean = torch.cat(list(loader)).mean(0)
        return 0.0

    task = SimpleNamespace(model=build, evaluate=lambda *_: {"score": 0.0})
    run = simulate(task, PARTS, Settings(rounds=1), local=local)
    torch.testing.assert_close(run.model.mean, X.double().mean(0), rtol=0, atol=1e-14)


def on_both_devices(rank, size):
    devices = "cpu", simulate_accelerator().device
    for share in ("all", "no-norm"):
        settings = replace(STATEFUL, rounds=2, share=share, proximal=0.1, clip=1)
        a, b = (simulate(replace(NORMED, device=d), PARTS, settings) for d in devices)
        assert b.notes == []
        assert_same(a.model, b.model.cpu(), 1e-6)


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.skipif(torch.__version__ < "2.14", reason="the simulated accelerator needs 2.14")
def test_an_accelerator_gives_the_same_model():
    assert run_processes(on_both_devices, 1) == [None]
