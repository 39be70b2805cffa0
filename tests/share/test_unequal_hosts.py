"""Offloading to a faster joiner, spare joiners and brief checks, in simulated time."""

import functools
import re

import pytest
from share_lab import Lab
from spending import run, small, speed_up

from warm import programs

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

FAST = dict(bob=1 / 3)
EQUAL = dict(bob=1)
DENSE = "Net.name = 'dense'"
CONTRASTIVE = """
Net.forward = lambda net, x, labels: {"loss": F.cross_entropy(net.hidden(x - x.mean(0)), labels)}
"""


@pytest.fixture(scope="module")
def lab():
    with programs.with_frameworks():
        lab = Lab("from transformers import Trainer")
    yield lab
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    return functools.partial(run, lab, tmp_path)


def num_steps(result, state):
    return sum(count for name, count in result.figures["step_states"].items() if state in name)


OFFLOADED = {
    "a batch of one": (DENSE, "loop(66, 1)"),
    "LoRA": ("loop(66, 1)",),
    "a batch of two": (DENSE, "loop(66, 2)"),
    "a contrastive Trainer": (CONTRASTIVE, "trainer(66, 4, 1)"),
}


@pytest.mark.parametrize("case", OFFLOADED)
def test_a_much_faster_joiner_computes_whole_steps_exactly(share, case):
    result = share(*OFFLOADED[case], slowness=FAST)
    result.is_pythons(part=0.75, says="Starting `thinwire share` on bob")
    assert speed_up(result, 15) > 2.8  # with one check in 50 steps
    assert "unlike on one PC" not in result.output.lower()
    assert "trains on first alone" not in result.output


@pytest.mark.parametrize(
    ("scripts", "advice"),
    [
        ((DENSE, "loop(20, 1)"), "--delay could make the passes of Net about"),
        ((CONTRASTIVE, "trainer(30, 4, 1)"), "With gradient_accumulation_steps"),
    ],
    ids=["loop", "Trainer"],
)
def test_a_joiner_that_is_hardly_faster_gets_no_step(share, scripts, advice):
    result = share(*scripts, slowness=dict(bob=0.95))
    result.is_pythons(part=0, says="trains on first alone: ")
    assert advice in result.output


def test_a_large_batch_is_still_split_with_a_faster_joiner(share):
    result = share("loop(30, 24)", slowness=FAST)
    result.is_pythons()
    assert speed_up(result, 15) > 3.8


def test_an_explicit_delay_holds_also_with_a_faster_joiner(share):
    assert "one step late" in share(DENSE, "loop(16, 1)", slowness=FAST, delay=True).output


def test_two_fast_joiners_beat_offloading_with_the_delay(share):
    result = share("loop(40, 1)", slowness=dict(bob=1 / 3, carol=1 / 3), delay=True)
    assert "one step late" in result.output
    assert speed_up(result, 15) > 4


def advised_speed_up(result, means):
    [line] = [line for line in result.output.splitlines() if "--delay" in line]
    assert f"but {means} can raise the loss" in line
    return float(re.findall(r"about (\S+)× as fast", line)[0])


FLOOR = """
Spend.forward = staticmethod(lambda _, x: spend(0.02) or x.clone())
Spend.backward = staticmethod(lambda _, x: spend(0.04) or x)
"""


@pytest.mark.parametrize(
    ("scripts", "slowness"),
    [(["loop(50, 1)"], 1), (["loop(50, 1)"], 2), ([FLOOR, "loop(50, 2)"], 1)],
    ids=["an equal joiner", "a slow joiner", "splitting saves nothing"],
)
def test_lora_trains_exactly_and_one_line_says_what_the_delay_would_save(share, scripts, slowness):
    exact = share(*scripts, slowness=dict(bob=slowness))
    assert exact.error < 1e-4
    assert "one step late" not in exact.output
    advised = advised_speed_up(exact, "delayed gradients")
    without = speed_up(exact, 20)
    for log in exact.folder.glob("*.log"):
        log.unlink()
    delayed = share(*scripts, slowness=dict(bob=slowness), delay=True)
    assert speed_up(delayed, 20) / without == pytest.approx(advised, rel=0.15)
    assert "could make" not in delayed.output


@pytest.mark.parametrize(
    ("script", "slowness"),
    [("loop(40, 24)", 1), ("loop(40, 1, 4)", 1), ("loop(120, 1)", 12), ("trainer(20, 4, 2)", 1)],
    ids=["split", "accumulating", "a useless joiner", "a Trainer on a cable"],
)
def test_the_delay_is_not_mentioned_where_it_saves_nothing(share, script, slowness):
    assert "--delay" not in share(script, slowness=dict(bob=slowness)).output


def test_a_trainer_on_a_slow_link_is_told_what_stale_weights_would_save(share):
    script = """
        Spend.pace *= 10
        (net := Net()).lora.append(nn.Embedding(2000, 64))  # which only fills the link
        Net.hidden = lambda net, x: x + Spend.apply(net.lora[0](x) + net.lora[4].weight.mean())
        trainer(30, 4, 4, net)
    """
    exact = share(script, slowness=EQUAL, rate=7e4)
    assert "the step before" not in exact.output
    advised = advised_speed_up(exact, "stale weights")
    without = speed_up(exact, 14)
    for log in exact.folder.glob("*.log"):
        log.unlink()
    stale = share(script, slowness=EQUAL, rate=7e4, delay=True)
    assert speed_up(stale, 14) / without == pytest.approx(advised, rel=0.15)


LEAVING = """
def hidden(net, x, plain=Net.hidden):
    if HOST == "bob" and os.path.exists("../leave"):
        os._exit(0)
    return plain(net, x)
Net.hidden = hidden
def leave(call):
    if HOST == "first" and call == WHEN:
        open("../leave", "w").close()
"""


def test_a_spare_joiner_gets_nothing_until_the_working_one_leaves(share):
    script = """
        def before(call):
            leave(call)
            if HOST == "first" and call in (20, 70):
                peer = ENGINE.pool.peers["carol"]
                print("carol's last request:", peer.last_request.number)
        loop(100, 1, before=before)
    """
    leaving = LEAVING.replace("WHEN", "75")
    result = share(DENSE, leaving, script, slowness=dict(bob=1 / 3, carol=1 / 2))
    result.is_pythons(part=0.75, says="carol waits")
    early, late = re.findall(r"carol's last request: (\d+)", result.output)
    assert early == late
    assert speed_up(result, 20, 70) > 2.8
    assert speed_up(result, 82) > 1.9


@pytest.mark.parametrize(
    ("script", "slowness", "least"),
    [
        ("", dict(bob=1, carol=1, dave=40), 2.9),
        (small("dave", 0), dict(bob=1, carol=1, dave=0.1), 2.9),
    ],
    ids=["slow", "small"],
)
@pytest.mark.survives("OutOfMemoryError")
def test_a_useless_further_host_costs_nothing(share, script, slowness, least):
    result = share(script, "loop(70, 24)", slowness=slowness)
    result.is_pythons()
    assert result.part("dave") == 0
    assert speed_up(result, 19) > least


def test_accumulated_calls_go_to_no_more_joiners_than_help(share):
    result = share("loop(56, 1, 4)", slowness=dict(bob=1, carol=1, dave=1))
    result.is_pythons()
    assert sum(result.part(name) > 0 for name in ("bob", "carol", "dave")) < 3


@pytest.mark.parametrize("script", ["loop(70, 24)", "trainer(70, 1, 8)"], ids=["loop", "Trainer"])
def test_a_recurring_check_leaves_its_step_shared(share, script):
    dropout = """
        Net.hidden = lambda net, x, plain=Net.hidden: plain(net, x) + 0 * torch.rand_like(x)
    """
    result = share(dropout, script, slowness=EQUAL)
    result.is_pythons()
    assert num_steps(result, "as a check") == 2
    assert speed_up(result, 19) > 1.97


@pytest.mark.parametrize("script", ["loop(76, 24)", "trainer(70, 1, 4)"], ids=["loop", "Trainer"])
def test_a_brief_check_finds_what_has_changed_on_one_host(share, script):
    planted = """
        factor = lambda: 1.4 if HOST == "first" and ENGINE.pool.clock.passes > 30 else 1.0
        Net.hidden = lambda net, x, plain=Net.hidden: plain(net, x) * factor()
    """
    result = share(planted, script, slowness=EQUAL)
    [last] = re.findall(r"took part in steps \d+ to (\d+), so these may have", result.output)
    assert int(last) < 62


CUTS = """
from thinwire.share._joiner.trials import CutTrials
CutTrials.search = lambda *x, plain=CutTrials.search: print("searches") or plain(*x)
"""


@pytest.mark.parametrize(("slowness", "searches", "least"), [(1, False, 1.99), (2, True, 1.38)])
def test_a_trainers_cut_is_searched_only_where_it_helps(share, slowness, searches, least):
    result = share(CUTS, "trainer(30, 12, 2)", slowness=dict(bob=slowness))
    result.is_pythons(part=0.1)
    assert ("searches" in (result.folder / "bob.log").read_text()) == searches
    assert speed_up(result, 20) > least
