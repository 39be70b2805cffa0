"""A reply of the wrong type or form is its joiner's malformed message, and nothing else."""

import pytest
from share_lab import Lab

from thinwire.share._by_rows.division import CallPlan, Rows
from thinwire.share._by_rows.task import InputGradients, RowsOutputs
from thinwire.share._checking.terms import Verdict
from thinwire.share._errors import MalformedError
from thinwire.share._script.rows import Cut, Weighting
from thinwire.share._trainer.plan import StepPlan
from thinwire.share._trainer.task import StepRecords
from thinwire.share._transport.messages import Accepted, Done, Failed, pack, unpack_reply

CUT = Cut((0, None), (1, 1))


def verdict(plan):
    return Verdict(seconds=1.0, plan=plan, problem="", may_differ=False, is_weak=False, epsilon=0.0)


def received(reply, expected):
    return unpack_reply(bytearray(b"".join(pack(reply))), lambda _: expected)[0]


@pytest.mark.parametrize(
    "plan",
    [
        CallPlan(cut=CUT, merges=[Rows(0), [Weighting("rows")]], effects=[("", "steps")]),
        StepPlan(cut=CUT, weightings=[Weighting("rows")], watched={("<trainer>", "seen"): "sum"}),
    ],
)
def test_a_plan_arrives_as_its_ways_own(plan):
    assert received(verdict(plan), Verdict[type(plan)]).plan == plan


def test_any_request_may_fail():
    assert received(Failed(cause="memory"), RowsOutputs) == Failed(cause="memory")


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        (Done(seconds=1.0), RowsOutputs),
        (InputGradients(seconds=1.0, present=[]), Done),
        (Accepted(device="", tensors=[]), StepRecords),
        (RowsOutputs(seconds=1.0, nodes=1, plain_values=None), RowsOutputs),
        (StepRecords(seconds=1.0, nodes=0, records=[1]), StepRecords),
        (verdict([]), Verdict[CallPlan]),
        (verdict({"cut": Cut((0,), ())}), Verdict[CallPlan]),
        (verdict({"cut": Cut((0,), (0,))}), Verdict[CallPlan]),
        (verdict({"cut": CUT, "merges": [[]]}), Verdict[CallPlan]),
        (verdict({"cut": CUT}), Verdict[StepPlan]),
        (verdict({"watched": {(): "sum"}}), Verdict[StepPlan]),
    ],
)
def test_a_reply_of_another_type_or_form_is_malformed(reply, expected):
    with pytest.raises(MalformedError):
        received(reply, expected)


@pytest.fixture(scope="module")
def lab():
    lab = Lab()
    yield lab
    lab.close()


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("name", ["Verdict", "RowsOutputs", "InputGradients"])
@pytest.mark.survives("MalformedError")
def test_only_the_joiner_that_sends_a_wrong_reply_is_dismissed(lab, tmp_path, name):
    script = f"""
        from thinwire.share._joiner import requests
        from thinwire.share._transport.messages import Done
        def pack(reply, tensors, plain=requests.pack):
            if HOST == "carol" and type(reply).__name__ == "{name}":
                reply = Done(request=reply.request, seconds=0.0)
            return plain(reply, tensors)
        requests.pack = pack
        optimizer = torch.optim.SGD(track(net := nn.Linear(8, 4)).parameters(), 0.1)
        for step in range(12):
            optimizer.zero_grad()
            net(torch.randn(12, 8)).square().mean().backward()
            optimizer.step()
    """
    result = lab.run(tmp_path, script, parts=(1, 1, 1))
    result.is_pythons(part=0.15, says="it has sent a malformed message")
    assert result.part("carol") == 0
