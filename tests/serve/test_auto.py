"""`auto` on a server, whose workers report times that the test makes up."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest
import torch

from thinwire.checkpoints._files import read_file, write_file
from thinwire.loop.runtime import Runner
from thinwire.methods.averaging import UpdateCodec
from thinwire.methods.serving import Message
from thinwire.planner.rule import Situation
from thinwire.run.serve.auto import _announcement, _rounds_for
from thinwire.run.serve.job import Setup, describe
from thinwire.run.serve.protocol import Commit, pack_numbers, unpack_numbers
from thinwire.worker.batches import SampleStream

ADAM = {"optimizer": "adamw", "lr": 0.01}
STEP, LENGTH = 1000.0, 4000
PAIR = Situation(step_times=(1.0, 1.0), num_params=1000, exchange=0.1, steps=500, rate=0.05)


def rounds(lab, workers, count, exchange):
    """What the first worker is told after so many rounds, on a link on which all values travel in
    so many steps."""
    told = [unpack_numbers(each.fetch()[0].numbers) for each in workers]
    for _ in range(count):
        replies = []
        for worker, now in zip(workers, told, strict=True):
            trip = vars(worker).get("trip", 0.0)
            worker.trip = exchange * STEP / (4 if now["up"] else 1)
            numbers = {"round": now["round"], "short": 0, "length": LENGTH, "step": STEP}
            buffers, *change = lab.tensors(0.01)
            change = UpdateCodec("int8").encode(change[0], None, 0)[0] if now["up"] else change
            commit = Commit(0, 1, numbers=pack_numbers({**numbers, "trip": trip}))
            replies.append(lab.start(partial(worker.commit, commit, (buffers, *change))))
        told = [unpack_numbers(reply.result(120)[0].numbers) for reply in replies]
    return told[0]


@pytest.mark.parametrize(
    ("fields", "chooses_bits", "every", "bits"),
    [
        ({"by_speed": False}, True, 4, None),
        ({}, True, 8, None),  # a round by the clock also waits for the last step
        ({"exchange": 8.0}, True, 32, "int8"),
        ({"exchange": 2.0}, False, 32, None),
        ({"exchange": 1e4}, True, 32, "int8"),  # the training keeps ten rounds
        ({"exchange": 1e4, "steps": None}, True, 512, "int8"),
        ({"exchange": 1e4, "steps": 5}, True, 4, "int8"),
    ],
)
def test_rounds_are_the_shortest_that_lose_little_time(fields, chooses_bits, every, bits):
    settings = _rounds_for(replace(PAIR, **fields), chooses_bits).settings
    assert (settings["every"], settings.get("up"), settings.get("down")) == (every, bits, bits)


def test_the_outer_step_and_the_rate_suit_the_training():
    def outer(**fields):
        settings = _rounds_for(replace(PAIR, **fields), True).settings
        return settings["outer_lr"], settings["outer_momentum"], settings.get("lr_scale")

    assert outer() == (0.85, 0.3, 1.2)
    assert outer(rate=0.0) == (0.85, 0.3, None)
    assert outer(steps=20) == (1, 0, 1.4)
    assert outer(step_times=(1.0,)) == (1, 0, None)


@pytest.mark.parametrize(("exchange", "warns"), [(4.0, False), (8.0, True)])
def test_long_rounds_get_a_warning(exchange, warns):
    situation = replace(PAIR, exchange=exchange)
    text = _announcement(situation, _rounds_for(situation, True))
    assert ("the loss may end more than 2 % above DDP's" in text) is warns


@pytest.mark.slow
def test_the_server_follows_the_link_and_resumes_with_its_last_choice(lab):
    server, workers = lab.server("auto", ADAM), [lab.link(), lab.link()]
    start = server.shard.model()[1]
    for exchange, every in ((0.1, 8), (30.0, 128)):
        told = rounds(lab, workers, 4, exchange)
        assert (told["every"], told["lr_scale"]) == (every, 1.2)
        choice = f'for 2 workers auto chose method="diloco", every={every},'
        assert sum(choice in line for line in lab.lines) == 1
    assert told["up"]
    assert "compressed" in told
    assert (server.shard.model()[1] - start).min() > 0.07  # each round has counted, in either form
    server.save()
    server.close()
    lab.server("auto", ADAM)
    resumed = unpack_numbers(lab.link().fetch()[0].numbers)
    assert (resumed["every"], resumed["up"]) == (told["every"], 1)


def test_one_worker_keeps_its_rate_and_spares_the_link(lab):
    lab.server("auto", ADAM)
    told = rounds(lab, [lab.link()], 3, exchange=100.0)
    assert told["lr_scale"] == 1
    assert told["every"] >= 160


def test_rounds_that_the_user_has_set_stay(lab):
    lab.server("auto:every=5", ADAM)
    told = rounds(lab, [lab.link(), lab.link()], 3, exchange=30.0)
    assert (told["every"], told["lr_scale"], told["up"]) == (5, 1, 0)


def test_a_ramp_is_told_in_the_steps_of_all_workers(lab):
    lab.server("localsgd:lr_scale=1.4:lr_ramp=50", ADAM)
    assert rounds(lab, [lab.link(), lab.link()], 1, exchange=1.0)["lr_ramp"] == 100


def test_a_folder_from_before_the_rule_keeps_its_rounds(lab):
    lab.server("auto", ADAM).close()
    state = read_file(path := lab.folder / "run/state.pt")
    del state["rule"]["chosen"]
    write_file(path, state)
    for _ in range(2):
        server = lab.server("auto", ADAM)
        told = rounds(lab, [lab.link(), lab.link()], 3, exchange=10.0)
        assert (told["every"], told["lr_scale"], told["up"]) == (20, 1, 0)
        assert told["seconds"] == pytest.approx((1 + 10) * 10 * STEP, abs=120)
        server.save()
        server.close()


def test_a_worker_scales_its_rate_and_sends_what_8_bits_left_out(lab):
    def commits(*replies):
        setup = Setup(describe(lab.task, "auto", {"train.momentum": 0.0}))
        base = {"round": 1, "seconds": float("inf"), "stride": 1, "every": 1, "held": 0}
        runner, sent = Runner(setup.method, setup.replica, SampleStream(256, 0)), []
        runner.worker.state.fetched, later = base | replies[0], iter(replies[1:])

        def commit(message):
            sent.append(message.tensors)
            numbers = next(later, None)
            return numbers and Message((start,), base | numbers)

        start = setup.params.clone()
        setup.method.work(runner.worker, commit)
        return sent

    (first,), (second,) = commits({"up": 0}, {"up": 0})
    ((scaled,),) = commits({"up": 0, "lr_scale": 1.4})
    torch.testing.assert_close(scaled, 1.4 * first)
    ((early,),) = commits({"up": 0, "lr_scale": 1.4, "lr_ramp": 2})
    torch.testing.assert_close(early, first)
    _, (later,) = commits({"up": 0}, {"up": 0, "lr_scale": 1.4, "lr_ramp": 2})
    torch.testing.assert_close(later, 1.2 * second)
    narrow, (rest,) = commits({"up": 1}, {"up": 0})
    rounded = UpdateCodec("int8").decode(narrow, lab.numel)
    torch.testing.assert_close(rounded + rest, first + second, atol=1e-7, rtol=0)
    assert (rounded - first).abs().max() > 1e-6
