"""Whatever plain DDP trains, `auto` trains: by a method, or else by DDP's exact gradients."""

from __future__ import annotations

import contextlib
import copy
import gc
import warnings

import pytest
import torch
import torch.distributed as dist
from framework_hosts import EVERY, X, mean_after, network, said, vector
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

import thinwire as tw
from thinwire.errors import InputError
from thinwire.loop.observer._events import Event
from thinwire.run._unedited._imposed import impose
from thinwire.run.settings import MethodSpec
from thinwire.testing.processes import run_processes

pytestmark = [pytest.mark.distributed, pytest.mark.slow]

AREA = "Frameworks"
STEPS = 6


def sgd(params):
    return torch.optim.SGD(params, lr=0.05)


def backward(model, index, scale=1.0):
    x = X[dist.get_rank(), index]
    (loss := (scale * model(x)[:, 0] - x.sum(1)).abs().square().mean()).backward()
    return loss


def train(model, optimizer, steps=range(STEPS), scale=1.0):
    for index in steps:
        optimizer.zero_grad()
        backward(model, index, scale)
        optimizer.step()


# Scripts that no method suits. Each calls `line(ddp)` where an edited one calls `ddp_hook`.


def line_search(line):
    optimizer = torch.optim.LBFGS((ddp := wrapped()).parameters(), lr=0.1, max_iter=2)
    line(ddp)
    for index in range(3):
        optimizer.step(lambda: optimizer.zero_grad() or backward(ddp, index))  # noqa: B023
    return ddp


def wrapped(model=None, **options):
    return DistributedDataParallel(model or network(), **options)


def ordinary(ddp, line, optimizer=sgd):
    optimizer = optimizer(ddp.parameters())
    line(ddp)
    train(ddp, optimizer)
    return ddp


def own_hook(line):
    (ddp := wrapped()).register_comm_hook(None, lambda _, bucket: allreduce_hook(None, bucket))
    return ordinary(ddp, line)


def smaller_group(line):
    groups = [dist.new_group([rank]) for rank in range(2)]
    return ordinary(wrapped(process_group=groups[dist.get_rank()]), line)


def ignored_parameter(line):
    (model := network())[2].bias.data.fill_(dist.get_rank())
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["2.bias"])
    model[0].bias.requires_grad_(False)
    return ordinary(wrapped(model), line)


def complex_parameter(line):
    class Rotating(nn.Linear):
        def forward(self, x):
            return super().forward(x.to(torch.complex64))

    torch.manual_seed(0)
    return ordinary(wrapped(Rotating(4, 1, dtype=torch.complex64)), line)


def sharded_optimizer(line):
    return ordinary(wrapped(), line, lambda x: ZeroRedundancyOptimizer(x, torch.optim.SGD, lr=0.05))


def unequal_rates(line):
    return ordinary(wrapped(), line, lambda x: torch.optim.SGD(x, lr=0.05 / (1 + dist.get_rank())))


def loose_parameter(line):
    scale = nn.Parameter(torch.ones(()))
    optimizer = sgd([*(ddp := wrapped()).parameters(), scale])
    line(ddp)
    train(ddp, optimizer, scale=scale)
    return ddp


def two_optimizers(line):
    optimizers = [sgd((ddp := wrapped()).parameters()), sgd(ddp.parameters())]
    line(ddp)
    for index in range(STEPS):
        train(ddp, optimizers[index % 2], [index])
    return ddp


def by_hand(line):
    line(ddp := wrapped())
    for index in range(STEPS):
        ddp.zero_grad()
        backward(ddp, index)
        for param in ddp.parameters():
            param.data -= 0.05 * param.grad
    return ddp


def joined(line):
    optimizer = sgd((ddp := wrapped()).parameters())
    line(ddp)
    with ddp.join():
        train(ddp, optimizer, range(STEPS - 2 * dist.get_rank()))
    return ddp


UNSUITED = {
    line_search: "LBFGS",
    own_hook: "communication hook",
    smaller_group: "has 1 ranks",
    ignored_parameter: "ignore the trained parameter '2.bias'",
    complex_parameter: "is complex",
    sharded_optimizer: "by torch.distributed itself",
    unequal_rates: "'lr' of parameter group 0",
    loose_parameter: "not a parameter of the model",
    two_optimizers: "2 optimizers hold the same parameters",
    by_hand: "no optimizer",
    joined: "join()",
}
"""With a part of the reason that is given."""

ON_BUCKETS = [
    script for script in UNSUITED if script not in (own_hook, smaller_group, complex_parameter)
]


# Scripts that take local steps.


def two_models(line, order=lambda models: models, late=False):
    """The layers of `network`, each in a wrapper of its own."""
    model = network()
    first, last = wrapped(model[0]), wrapped(model[2])
    optimizer = None if late else sgd([*last.parameters(), *first.parameters()])
    hooks = [line(ddp) for ddp in order([first, last])]
    optimizer = optimizer or sgd(model.parameters())
    train(lambda x: last(first(x).tanh()), optimizer)
    for hook in filter(None, hooks):
        with hook.shared():
            assert vector(model) == pytest.approx(mean_after(STEPS), abs=1e-6)
    return model


def two_models_and_one_line(line):
    return two_models(line, lambda models: models[1:])


def two_models_and_a_late_optimizer(line):
    return two_models(line, late=True)


def two_models_that_resume(line, stop=3):
    def run(steps, saved=None):
        model = network()
        first, last = wrapped(model[0]), wrapped(model[2])
        optimizer = sgd(model.parameters())
        line(first), line(last)
        if saved:
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
        train(lambda x: last(first(x).tanh()), optimizer, steps)
        dist.barrier()
        saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
        tw.finish()
        return model, saved

    return run(range(stop, STEPS), run(range(stop))[1] if stop else None)[0]


def two_models_in_one_go(line):
    return two_models_that_resume(line, stop=0)


def frozen_model_in_the_optimizer(line):
    frozen = nn.Linear(2, 2).requires_grad_(False)
    return ordinary(wrapped(), line, lambda params: sgd([*params, *frozen.parameters()]))


def keyword_of_the_step(line):
    class Sized(torch.optim.SGD):
        def step(self, closure=None, rate=None):
            self.param_groups[0]["lr"] = rate
            return super().step(closure)

    optimizer = Sized((ddp := wrapped()).parameters())
    line(ddp)
    for index in range(STEPS):
        optimizer.zero_grad()
        backward(ddp, index)
        optimizer.step(rate=0.05)
    return ddp


def static_graph(line):
    return ordinary(wrapped(static_graph=True), line)


def hook_of_torch(line):
    (ddp := wrapped()).register_comm_hook(None, allreduce_hook)
    return ordinary(ddp, line)


def second_optimizer(line):
    """The second stage is longer than a round, and must not go unexchanged."""
    optimizer = sgd((ddp := wrapped()).parameters())
    line(ddp)
    train(ddp, optimizer, range(EVERY))
    train(ddp, sgd(ddp.parameters()), range(EVERY, 2 * EVERY + 2))
    return ddp


LOCAL = dict.fromkeys(
    [
        two_models, two_models_and_one_line, two_models_and_a_late_optimizer,
        two_models_that_resume, frozen_model_in_the_optimizer, keyword_of_the_step,
        static_graph, hook_of_torch,
    ],
    STEPS,
) | {second_optimizer: 2 * EVERY + 2}  # fmt: skip
"""With their steps."""


def communicating_optimizer(line):
    """It shows what it does only in its first step, which leaves the ranks' moments unequal."""

    class Communicating(torch.optim.Adam):
        def step(self, closure=None):
            dist.all_reduce(torch.ones(1))
            return super().step(closure)

    ddp = ordinary(wrapped(), line, Communicating)
    ddp.register_buffer("before_the_end", torch.tensor(vector(ddp)))
    return ddp


def outcome(script, line):
    """The weights and all that was said, or the error."""
    with said() as messages:
        try:
            model = script(line)
            tw.finish()
        except InputError as error:
            return {"error": str(error)}
    params = (torch.view_as_real(p) if p.is_complex() else p for p in model.parameters())
    weights = getattr(model, "before_the_end", None)
    weights = vector(dict(enumerate(params))) if weights is None else weights.tolist()
    return {"weights": weights, "said": "\n".join(messages())}


def run_scripts(rank, size, method):
    """Without a method the scripts are edited, or run as plain DDP."""
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    dist.init_process_group("gloo")
    local = {"method": "localsgd", "every": EVERY}
    lines = {
        "plain": (lambda ddp: None, UNSUITED),
        "auto": (lambda ddp: tw.ddp_hook(ddp, method="auto"), [*UNSUITED, communicating_optimizer]),
        "localsgd": (lambda ddp: tw.ddp_hook(ddp, **local), [*LOCAL, own_hook]),
        "bare": (lambda ddp: tw.ddp_hook(ddp, method="gtopk"), ON_BUCKETS),
        "topk": (
            lambda ddp: tw.ddp_hook(ddp, method="topk:paper", density=0.25),
            [two_models_that_resume, two_models_in_one_go],
        ),
    }
    results = {}
    for name, (line, scripts) in lines.items():
        for script in scripts if method in (None, name) else ():
            gc.freeze()
            with contextlib.ExitStack() as undo:
                if method is not None:
                    undo.enter_context(
                        imposed(f"localsgd:every={EVERY}" if name != "auto" else name)
                    )
                results[name, script.__name__] = outcome(
                    script, (lambda _: None) if method else line
                )
    return results


@contextlib.contextmanager
def imposed(method):
    """As in a new process of `thinwire run --method`."""
    listen = Event.listen
    with contextlib.ExitStack() as undo, pytest.MonkeyPatch.context() as patches:
        patches.setattr(Event, "listen", lambda *args: undo.callback(listen(*args)))
        impose(MethodSpec.parse(method), lambda model: None)
        yield


@pytest.fixture(scope="module")
def ranks():
    """By way, by rank."""
    results = {}
    for method in (None, "auto", "localsgd"):
        outcomes = run_processes(run_scripts, 2, method, deadline=400)
        assert all(isinstance(outcome, dict) for outcome in outcomes), outcomes
        results[method] = outcomes
    return results


def test_two_models_with_one_optimizer_each_resume_with_their_error_feedback(ranks):
    for results in ranks[None]:
        resumed = results["topk", "two_models_that_resume"]
        assert resumed["weights"] == results["topk", "two_models_in_one_go"]["weights"]


def names(scripts):
    return pytest.mark.parametrize("script", scripts, ids=lambda script: script.__name__)


@names(ON_BUCKETS)
def test_a_bare_sparse_method_takes_buckets_where_it_cannot_select_from_updates(ranks, script):
    first, second = (results["bare", script.__name__] for results in ranks[None])
    assert "error" not in first | second
    assert UNSUITED[script] in first["said"].partition("It can't select from updates")[2]
    assert first["weights"] == second["weights"] or script in (ignored_parameter, unequal_rates)


WAYS = pytest.mark.parametrize("unedited", [False, True], ids=["edited", "unedited"])


@pytest.mark.support(AREA, "`auto` in a DDP script that no method suits", "works")
@WAYS
@names(UNSUITED)
def test_auto_keeps_the_gradients_of_ddp_and_says_why(ranks, script, unedited):
    for rank, results in enumerate(ranks["auto" if unedited else None]):
        result, plain = (
            results["auto", script.__name__],
            ranks[None][rank]["plain", script.__name__],
        )
        assert result.get("weights") == pytest.approx(plain["weights"], abs=1e-6), result
        assert result["said"].count("auto keeps DDP's exact gradients, because") == (rank == 0)
        assert rank or UNSUITED[script] in result["said"]


@WAYS
def test_an_optimizer_that_communicates_is_noticed_and_the_ranks_stay_equal(ranks, unedited):
    first, second = (
        x["auto", "communicating_optimizer"] for x in ranks["auto" if unedited else None]
    )
    assert first["weights"] == second["weights"]
    assert "by torch.distributed itself" in first["said"]


@pytest.mark.support(AREA, "one optimizer over several DDP models, with local steps", "works")
@WAYS
@names(LOCAL)
def test_local_steps_equal_those_of_one_plain_model(ranks, script, unedited, monkeypatch):
    monkeypatch.setattr(tw, "size", lambda: 2)
    for results in ranks["localsgd" if unedited else None]:
        result = results["localsgd", script.__name__]
        assert result.get("weights") == pytest.approx(mean_after(LOCAL[script]), abs=1e-6), result


@pytest.mark.parametrize(
    ("way", "advice"), [(None, 'method="auto"'), ("localsgd", "--method auto")]
)
def test_a_named_method_is_refused_with_advice_that_its_user_can_follow(ranks, way, advice):
    for results in ranks[way]:
        error = results["localsgd", "own_hook"]["error"]
        assert "communication hook" in error
        assert f"With {advice} the script trains" in error
