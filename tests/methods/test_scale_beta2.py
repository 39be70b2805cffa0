"""`scale_beta2`: a rank's second moment has as many samples as DDP's."""

from __future__ import annotations

import copy

import pytest
import torch

import thinwire as tw
from thinwire.errors import InputError
from thinwire.methods import METHODS
from thinwire.methods._fitting import RULES, Facts, fitted
from thinwire.methods.table import PAPERS_FORMS, method_from_repr
from thinwire.run.settings import MethodSpec
from thinwire.testing.processes import run_processes
from thinwire.wire.virtual import World
from thinwire.worker import Plan, Worker, worker
from thinwire.worker.second_moment import Share, lowest_beta2, with_longer_memory
from thinwire.worker.stepping import rates_times

LOCAL = {name: kind for name, kind in METHODS.items() if hasattr(kind, "lr_scale")}
SETTLED = Share(0.5, 10_000)


def weight():
    return torch.nn.Parameter(torch.zeros(4))


class Lion(torch.optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {"lr": 0.1, "betas": (0.9, 0.81)})


class Renamed(torch.optim.AdamW):
    pass


@pytest.mark.parametrize("kind", ["Adam", "AdamW", "NAdam", "RAdam", "Adamax", "SparseAdam"])
def test_adams_relatives_get_the_root_of_beta2_for_half_a_batch(kind):
    optimizer = getattr(torch.optim, kind)([weight()], betas=(0.8, 0.81))
    with with_longer_memory(optimizer, SETTLED):
        assert optimizer.param_groups[0]["betas"] == pytest.approx((0.8, 0.9))
    assert optimizer.param_groups[0]["betas"] == (0.8, 0.81)


def test_rmsprop_gets_it_for_its_alpha():
    optimizer = torch.optim.RMSprop([weight()], alpha=0.81)
    with with_longer_memory(optimizer, SETTLED):
        assert optimizer.param_groups[0]["alpha"] == pytest.approx(0.9)
    assert optimizer.param_groups[0]["alpha"] == 0.81


def test_only_a_second_moment_counts():
    others = Lion([weight()]), torch.optim.ASGD([weight()]), torch.optim.SGD([weight()])
    assert lowest_beta2(others) == 1
    assert lowest_beta2([*others, Renamed([weight()], betas=(0.9, 0.95))]) == 0.95


def step_sizes(kind, share_at):
    """Under a constant gradient, every step of a rightly corrected Adam is its learning rate."""
    x, sizes = weight(), []
    optimizer = kind([x])
    for step in range(600):
        x.grad, before = torch.ones(4), x[0].item()
        with rates_times(optimizer, 1.0, Share(share_at(step), step)):
            optimizer.step()
        sizes.append(before - x[0].item())
    return sizes


@pytest.mark.parametrize(
    "share_at",
    [
        lambda step: 0.25,
        lambda step: 1.0 if step < 7 else 0.25,
        lambda step: 0.25 if step < 20 else 1.0,
        lambda step: 0.25 if step < 250 else 1.0,
        lambda step: (0.2, 0.8)[step // 30 % 2],
    ],
    ids=["steady", "after exact steps", "alone early", "alone later", "changing batches"],
)
@pytest.mark.parametrize(
    "kind",
    [
        lambda params: torch.optim.Adam(params, 0.01, betas=(0.9, 0.95)),
        lambda params: torch.optim.RMSprop(params, 0.01, alpha=0.95),
    ],
    ids=["Adam", "RMSprop"],
)
def test_no_change_of_the_share_upsets_the_bias_correction(kind, share_at):
    assert step_sizes(kind, share_at) == pytest.approx(step_sizes(kind, lambda _: 1.0), rel=0.03)


def test_a_scheduler_in_a_step_hook_sees_and_keeps_the_scripts_beta2():
    x, seen = weight(), []
    x.grad = torch.ones(4)
    optimizer = torch.optim.AdamW([x], betas=(0.9, 0.81))
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, 10)
    optimizer.register_step_post_hook(lambda *_: scheduler.step())
    for _ in range(2):
        with rates_times(optimizer, 1.0, SETTLED):
            optimizer.step()
        seen.append(optimizer.param_groups[0]["betas"])
    assert seen[0][0] != seen[1][0]
    assert [betas[1] for betas in seen] == [0.81, 0.81]
    assert optimizer.state[x]["exp_avg_sq"][0] == pytest.approx(1 - 0.9**2)


@pytest.mark.parametrize(
    ("living", "lr_scale", "share"),
    [([0, 1, 2, 3], 2.0, 0.1), ([0, 2], 2**0.5, 0.25), ([0], 1.0, None)],
)
def test_rate_and_memory_follow_the_batches_of_the_living(
    fed, monkeypatch, living, lr_scale, share
):
    base, cluster = fed
    monkeypatch.setattr(worker, "living_ranks", lambda comm: living)
    plan = Plan(shares=(1, 2, 3, 4), steps=1, speeds=(1.0,) * 4)

    def program(comm):
        body, seen = base(plan, comm.rank, [(4,)], [torch.zeros(4)]), []
        body.apply = lambda _, lr_scale=1.0, share=None: seen.extend([lr_scale, share])
        w = Worker(comm, body)
        w.scales_beta2 = True
        w.apply(torch.zeros(4), 2.0)
        return seen

    seen = World(cluster(4)).run(program)[0]
    assert seen == [pytest.approx(lr_scale), share and Share(share, 0)]


@pytest.mark.parametrize("name", LOCAL)
def test_it_is_off_for_a_class_a_papers_form_and_an_older_checkpoint(name):
    kind = LOCAL[name]
    assert kind.scale_beta2 is False
    assert "scale_beta2" not in repr(kind())
    assert method_from_repr(repr(kind()), [kind]).scale_beta2 is False
    if name in PAPERS_FORMS:
        given = PAPERS_FORMS[name]
        assert not fitted(kind, Facts(ranks=2, rate=0.01, beta2=0.95, given=given)).scale_beta2


@pytest.mark.parametrize("name", [name for name, kind in LOCAL.items() if kind in RULES])
def test_a_bare_name_gets_it_only_for_a_short_memory(name):
    kind = LOCAL[name]
    short, long = (fitted(kind, Facts(ranks=2, beta2=beta2)) for beta2 in (0.98, 0.99))
    assert (short.scale_beta2, long.scale_beta2) == (True, False)
    assert method_from_repr(repr(short), [kind]) == short


@pytest.mark.parametrize("text", ["topk", "gtopk", "oktopk", "lags", "adsp:local=accumulate"])
def test_it_needs_local_steps(text):
    with pytest.raises(InputError, match="scale_beta2 needs"):
        MethodSpec.parse(f"{text}:scale_beta2=true").build()


def betas_of_a_script(method, **settings):
    """β₂ inside each step and after it, in a loop that is resumed after 12 steps."""

    class NotingAdam(torch.optim.Adam):
        def step(self):
            inside.append(self.param_groups[0]["betas"][1])
            super().step()

    inside, outside, state = [], [], None
    for steps in 12, 24:
        model = torch.nn.Linear(8, 8)
        optimizer = NotingAdam(model.parameters(), betas=(0.9, 0.25))
        with tw.distribute(model, optimizer, method=method, **settings):
            if state:
                tw.load_state_dict(state)
            for round_of_steps in tw.rounds(steps):
                for _ in round_of_steps:
                    optimizer.zero_grad()
                    model(torch.ones(8)).sum().backward()
                    optimizer.step()
                    outside.append(optimizer.state_dict()["param_groups"][0]["betas"][1])
            state = copy.deepcopy(tw.state_dict())
    return inside, set(outside)


def scripts(rank, size):
    names = "topk", "gtopk", "oktopk", "lags", "saps", "diloco"
    seen = {name: betas_of_a_script(name) for name in names}
    seen["continuous"] = betas_of_a_script("continuous", pace="equal")
    for name in "localsgd", "streaming", "sparseloco":
        seen[name] = betas_of_a_script(name, every=4, scale_beta2=True)
    return seen, betas_of_a_script("diloco", scale_beta2=False)


@pytest.mark.slow
@pytest.mark.distributed
def test_a_scripts_steps_have_it_also_after_a_resume_and_its_state_has_not():
    for seen, without in run_processes(scripts, 2):
        assert without == ([0.25] * 24, {0.25})
        for name, betas in seen.items():
            assert betas == ([0.25] * 5 + [0.5] * 19, {0.25}), name
