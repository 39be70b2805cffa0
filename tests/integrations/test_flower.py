"""A Flower app with the mod and the wrapper, beside the same app without them."""

import copy

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common.serde import message_to_proto
from flwr.serverapp.strategy import FedAvg, FedMedian
from flwr.supercore.task_identity import TaskIdentity

from thinwire.errors import InputError
from thinwire.integrations.flower import Compressed, compression_mod

pytestmark = pytest.mark.slow
START = np.random.default_rng(0).normal(size=(100, 100)).astype("f4")
GOAL = START + np.random.default_rng(1).normal(0, 0.1, START.shape).astype("f4")


class Grid:
    """Three nodes that move the weights towards a goal."""

    def __init__(self, mods=(compression_mod,), names=("weight", "running_var", "count")):
        TaskIdentity.run_id = TaskIdentity.task_id = TaskIdentity.node_id = 1
        self.contexts = {i: Context(1, i, {}, RecordDict(), {}) for i in (2, 3, 4)}
        self.app, self.names = ClientApp(mods=list(mods)), names
        self.app.train()(self.train)
        self.app.evaluate()(self.train)
        self.seen, self.up, self.down = {}, 0, 0
        self.step = lambda weight, node: weight + 0.1 * (GOAL - weight)

    def record(self, *arrays):
        return ArrayRecord(
            {n: Array(np.asarray(x)) for n, x in zip(self.names, arrays, strict=True)}
        )

    def train(self, message, context):
        assert set(message.content) <= {"arrays", "config"} or not context.state
        weight, variance, count = message.content["arrays"].to_numpy_ndarrays()
        content = RecordDict({"metrics": MetricRecord({"num-examples": context.node_id})})
        if message.metadata.message_type == "train":
            self.seen.setdefault(message.content["config"]["server-round"], []).append(weight)
            weight = self.step(weight, context.node_id)
            content["arrays"] = self.record(weight, variance / 2, count + 1)
        return Message(content, reply_to=message)

    def get_node_ids(self):
        return list(self.contexts)

    def send_and_receive(self, messages, timeout):
        messages = sorted(messages, key=lambda each: each.metadata.dst_node_id)
        replies = [
            self.app(copy.deepcopy(m), self.contexts[m.metadata.dst_node_id]) for m in messages
        ]
        self.down += sum(message_to_proto(m).ByteSize() for m in messages)
        self.up += sum(message_to_proto(m).ByteSize() for m in replies)
        return replies

    def run(self, strategy, rounds=4, **options):
        first = self.record(START, np.ones(3, "f4"), 0)
        return strategy.start(self, first, rounds, **options).arrays.to_numpy_ndarrays()


@pytest.mark.parametrize("kind", [FedAvg, FedMedian])
def test_error_memory_reaches_the_goal_with_fewer_bytes_both_ways(kind):
    plain, grid = Grid(), Grid()
    plain.run(kind(), 30)
    weight, *_ = grid.run(Compressed(kind(), up="topk:0.1", down="topk:0.2"), 30)
    assert np.linalg.norm(weight - GOAL) < 0.15 * np.linalg.norm(START - GOAL)
    assert plain.up > 10 * grid.up
    assert plain.down > 10 * grid.down


@pytest.mark.parametrize("names", [("weight", "running_var", "count"), "012"])
def test_statistics_and_counters_travel_exactly(names):
    ours, plain = (Grid(names=names).run(each) for each in (Compressed(FedAvg()), FedAvg()))
    for a, b in zip(ours[1:], plain[1:], strict=True):
        np.testing.assert_array_equal(a, b, strict=True)


@pytest.mark.parametrize("down", ["topk:0.05", "randk:0.1", "sign", "bf16", "none"])
def test_sampled_and_restarted_nodes_all_start_from_one_model(down):
    def restart(number, _):
        if number % 3 == 0:
            grid.contexts[2].state = RecordDict()

    grid = Grid()
    strategy = Compressed(FedAvg(fraction_train=0.5, fraction_evaluate=0), down=down)
    grid.run(strategy, 10, evaluate_fn=restart)
    assert [np.array_equal(*pair) for pair in grid.seen.values()] == [True] * 10


def test_large_patches_travel_as_arrays_with_the_same_result(monkeypatch):
    inline = Grid().run(Compressed(FedAvg()))
    monkeypatch.setattr("thinwire.integrations.flower._MAX_INLINE", 0)
    np.testing.assert_array_equal(Grid().run(Compressed(FedAvg()))[0], inline[0])


def test_nodes_without_the_mod_train_as_before():
    ours, plain = (Grid(mods=()).run(each) for each in (Compressed(FedAvg()), FedAvg()))
    np.testing.assert_array_equal(ours[0], plain[0])


def test_a_reply_that_is_no_model_travels_whole():
    grid = Grid()
    grid.step = lambda weight, node: GOAL - weight
    np.testing.assert_allclose(grid.run(Compressed(FedAvg()), 1)[0], GOAL - START, atol=1e-6)


@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_a_diverged_node_is_a_failure_and_spoils_nothing(bad):
    grid = Grid()
    grid.step = lambda weight, node: weight * (bad if node == 3 else 1)
    np.testing.assert_allclose(grid.run(Compressed(FedAvg()))[0], START, atol=1e-5)


def test_secure_aggregation_and_wrong_settings_are_refused():
    grid = Grid()
    message = Message(RecordDict({"secaggplus_configs": ConfigRecord()}), 2, "train")
    with pytest.raises(InputError, match="secure aggregation"):
        grid.app(message, grid.contexts[2])
    with pytest.raises(InputError, match="valid: topk"):
        Compressed(FedAvg(), up="topk")
