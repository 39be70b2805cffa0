"""Three and four unequal hosts, with the defaults and in simulated time."""

import functools

import pytest
from share_lab import Lab
from spending import run, small

from thinwire.share._checking.signs import GraphSizes
from warm import programs


@pytest.fixture(scope="module")
def lab():
    with programs.with_frameworks():
        lab = Lab("from transformers import Trainer")
    yield lab
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    return functools.partial(run, lab, tmp_path)


THREE = dict(bob=2, carol=0.5)
FOUR = dict(bob=1, carol=2, dave=4)


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("slowness", [THREE, FOUR], ids=["three", "four"])
@pytest.mark.parametrize("script", ["loop(100, 44)", "trainer(60, 6, 4)"], ids=["rows", "Trainer"])
def test_each_host_computes_the_samples_that_its_speed_earns(share, script, slowness):
    result = share(script, slowness=slowness)
    result.is_pythons()
    joint_speed = 1 + sum(1 / factor for factor in slowness.values())
    # A slow joiner has less than that over the whole run, since each check takes it several steps.
    for name, factor in slowness.items():
        assert 0.5 < result.part(name) * factor * joint_speed < 1.1
    assert result.gain > 0.7 * joint_speed
    states = result.figures["step_states"]
    assert sum(states.values()) == result.figures["steps"]
    assert states["shared"] > 0.75 * result.figures["steps"]


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize(
    ("window", "slowness", "speed_up"),
    [(8, THREE, 2.2), (8, FOUR, 1.6), (1, THREE, 2.1), (1, FOUR, 1.55)],
    ids=["whole calls, three", "whole calls, four", "delayed, three", "delayed, four"],
)
def test_whole_calls_are_no_slower_than_with_the_best_joiner_alone(
    share, window, slowness, speed_up
):
    result = share(f"loop(200, 1, {window})", slowness=slowness, delay=window == 1)
    assert result.gain > speed_up
    assert ("one step late" in result.output) == (window == 1)
    assert result.error < (0.2 if window == 1 else 1e-4)


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("host", ["bob", "carol"])
@pytest.mark.parametrize("window", [1, 4])
@pytest.mark.survives("OutOfMemoryError")
def test_a_joiner_without_memory_for_a_call_leaves_the_calls_to_the_others(share, window, host):
    script = f"loop(120, 1, {window})"
    result = share(small(host, 0), script, slowness=dict(bob=1, carol=1), delay=window == 1)
    assert result.part(host) == 0
    assert result.part("bob") + result.part("carol") > 0.35
    assert result.gain > 1.4
    assert window == 1 or result.error < 1e-4


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.survives("OutOfMemoryError")
def test_whole_calls_begin_when_a_larger_joiner_follows_a_small_one(share):
    script = """
        def before(call):
            pool = HOST == "first" and ENGINE.pool
            if pool and call == 1:  # the pool forgets carol, as if she had yet to come
                os.carol = pool.peers.pop("carol")
            if pool and call == 40:
                pool.peers["carol"] = os.carol
        Net.forward = lambda net, x, y: {"loss": F.cross_entropy(net.hidden(x - x.mean(0)), y)}
        loop(160, 2, 4, before)
    """
    result = share(small("bob", 1), script, slowness=dict(bob=1, carol=1))
    result.is_pythons(part=0.25, says="bob gets no batches of Net")


@pytest.mark.slow
@pytest.mark.distributed
def test_a_trainers_short_last_steps_hold_up_no_other_step(share):
    script = "trainer(40, 1, 4, num_points=5)"
    result = share(script, slowness=dict(bob=1))
    # Every second step has one sample. That allows a speed-up of 5/3, and a quarter of the steps.
    result.is_pythons(part=0.2)
    assert result.gain > 1.5
    assert "trains on first alone" not in result.output


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.survives("OutOfMemoryError")
def test_a_small_joiner_leaves_a_trainers_whole_micro_batches_to_the_others(share):
    """A hook on a gradient must see each micro-batch's by itself, so none may be cut."""
    script = "(net := Net()).lora[0].bias.register_hook(lambda x: x / 2); trainer(30, 6, 4, net)"
    result = share(small("carol", 3), script, slowness=dict(bob=1, carol=1))
    result.is_pythons(part=0.3)


LATE_TERMS = """
def hidden(net, x, plain=Net.hidden):
    x = plain(net, x)
    for _ in range(min(net.step // 9, HARMLESS)):
        x = x + 0.01 * x.square()
    return x - x.mean(0) if net.step >= 9 * HARMLESS + 11 else x
Net.hidden = hidden
optimizer = torch.optim.SGD(track(net := Net()).parameters(), 0.05)
for net.step, x in enumerate(torch.randn(9 * HARMLESS + 20, 12, 8)):
    optimizer.zero_grad()
    net(x, x[:, :4].argmax(1))["loss"].backward()
    optimizer.step()
"""


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize(("hosts", "harmless"), [(3, 1), (4, 2), (2, 3)])
def test_a_term_that_combines_samples_is_noticed_after_harmless_changes(share, hosts, harmless):
    script = LATE_TERMS.replace("HARMLESS", str(harmless))
    result = share(script, slowness={}, parts=(1,) * hosts, bits=32)
    result.is_pythons(part=0.2, says="changes when the batch is split")


def test_graphs_of_ever_new_sizes_call_for_only_a_few_trials():
    graphs = GraphSizes()
    assert sum(map(graphs.is_change, range(1000))) == 3


def test_a_change_after_a_steady_stretch_calls_for_trials_also_after_many_others():
    graphs = GraphSizes()
    changes = [graphs.is_change(size) for size in range(8) for _ in range(100)]
    assert sum(changes) == 7


def test_a_change_that_another_host_has_met_calls_for_no_second_trial():
    graphs = GraphSizes()
    graphs.is_change(10)
    graphs.expect_change()
    assert [graphs.is_change(size) for size in (11, 11, 12)] == [False, False, True]
