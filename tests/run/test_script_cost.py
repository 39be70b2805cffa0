"""A simulated script is charged the operations that its steps do."""

import json
import subprocess
import sys

import pytest
import torch
from torch import nn

from thinwire._base.operations import FlopCount
from thinwire._base.passes import OPERATIONS
from thinwire.cluster import cluster_from_toml, cluster_to_toml
from thinwire.errors import InputError
from thinwire.planner.measure.kernels import measure_operations
from thinwire.report import read_record

# A product of the script takes one second. The second node counts it twice.
CLUSTER = """
schema = 1
name = "two"
latency = "1 us"
[defaults]
link = "1 Gbit/s"
flops = "524288 FLOP/s"
memory_rate = "1000 GB/s"
[[nodes]]
name = "plain"
[[nodes]]
name = "weighted"
operation_weights = { matmul = 2 }
"""

SCRIPT = """
import json, types, torch, thinwire as tw
from torch import nn
from torch.utils.checkpoint import checkpoint
from thinwire.loop.core._running import running

class Foreign(nn.Linear):
    def forward(self, x):
        return torch.from_numpy(x.numpy() @ self.weight.detach().numpy())

class Net(nn.Sequential):
    def forward(self, x):
        if case == "object":
            x = x.rows
        if case in ("recomputed", "reentrant"):
            rest = lambda h: self[2](self[1](h)).tanh()
            return checkpoint(rest, self[0](x), use_reentrant=case == "reentrant")
        if case == "skipping" and step % 2:
            return self[0](x)
        return super().forward(x)

found = {}
torch.manual_seed(tw.rank())
for case in CASES:
    model = Net(*[nn.Linear(256, 256) for _ in range(3)]).train(case != "eval")
    model[1].requires_grad_(case not in ("frozen", "thawed"))
    if case == "foreign":
        model[0] = Foreign(256, 256).requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with tw.distribute(model, optimizer, method="ddp" if case == "overlapped" else "ssgd"):
        for step in range(6):
            before, x = running[0].comm.meter.computed, torch.randn(4, 256)
            if case == "thawed" and step == 5:
                model.requires_grad_()
            if case == "object":
                x = types.SimpleNamespace(rows=x[:2] if step == 5 else x)
            if case == "eval":
                model(x)  # a test that forgot no_grad
            optimizer.zero_grad()
            (model.forward(x) if case == "parts" else model(x)).sum().backward()
            optimizer.step()
        found[case] = running[0].comm.meter.computed - before
json.dump(found, open(f"{tw.rank()}.json", "w"))
"""

PRODUCTS_OF_THE_LAST_STEP = {
    **dict.fromkeys(("plain", "eval", "parts", "overlapped", "thawed"), 8),
    **dict.fromkeys(("recomputed", "reentrant"), 10),
    **{"frozen": 7, "object": 4, "skipping": 2, "foreign": 5},
}


@pytest.mark.slow
@pytest.mark.distributed
def test_a_step_takes_the_time_of_the_products_that_it_runs(tmp_path):
    (tmp_path / "c.toml").write_text(CLUSTER)
    (tmp_path / "t.py").write_text(f"CASES = {list(PRODUCTS_OF_THE_LAST_STEP)}{SCRIPT}")
    command = [sys.executable, "-m", "thinwire", "simulate", "c.toml", "--out", "out", "t.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    for rank, weight in enumerate((1, 2)):
        found = json.loads((tmp_path / f"{rank}.json").read_text())
        expected = {case: weight * n for case, n in PRODUCTS_OF_THE_LAST_STEP.items()}
        assert found == pytest.approx(expected, rel=1e-4)
    [note] = read_record(tmp_path / "out").runs[0].notes
    assert "Foreign is not counted" in note.text
    assert done.stderr.count(note.text) == 1


def counted(call):
    with FlopCount() as forward:
        out = call()
    with FlopCount() as backward:
        out.sum().backward()
    assert not forward.uncounted | backward.uncounted
    return forward.total, backward.total


@pytest.mark.parametrize("bias", [True, False])
def test_a_fused_lstm_counts_as_its_products(bias):
    lstm = nn.LSTM(8, 16, 2, bias=bias, bidirectional=True)
    x, state = (torch.randn(shape, requires_grad=True) for shape in ((5, 3, 8), (4, 3, 16)))
    flops = 2 * 5 * 3 * 2 * (64 * (8 + 16) + 64 * (32 + 16))
    assert counted(lambda: lstm(x, (state, state))[0]) == (flops, 2 * flops)


def test_attention_on_a_cpu_is_counted_in_both_passes():
    x = torch.randn(2, 4, 32, 8, requires_grad=True)
    product = 2 * 2 * 4 * 32 * 32 * 8
    found = counted(lambda: nn.functional.scaled_dot_product_attention(x, x, x))
    assert found == (2 * product, 5 * product)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("kind", "more"), [("Linear4bit", {}), ("Linear8bitLt", {"has_fp16_weights": False})]
)
def test_a_quantised_layer_counts_as_a_frozen_one(kind, more):
    layer = getattr(pytest.importorskip("bitsandbytes").nn, kind)(64, 128, **more).to("cpu")
    x = torch.randn(6, 64, requires_grad=True)
    assert counted(lambda: layer(x)) == (2 * 6 * 64 * 128,) * 2


def test_a_heavy_operation_without_a_formula_is_named():
    with FlopCount() as count:
        nn.functional.interpolate(torch.ones(1, 1, 4, 4), 8, mode="bilinear")
        torch.fft.rfft(torch.ones(8))
    assert list(count.uncounted) == ["_fft_r2c"]


def test_weights_are_written_read_and_checked():
    cluster = cluster_from_toml(CLUSTER)
    assert cluster_from_toml(cluster_to_toml(cluster)) == cluster
    for wrong in ("matmull = 2", "matmul = -1", "matmul = 'fast'"):
        with pytest.raises(InputError, match="matmul"):
            cluster_from_toml(CLUSTER.replace("matmul = 2", wrong))


@pytest.mark.slow
def test_the_probe_prices_every_kind_of_operation():
    assert tuple(measure_operations(0.0)) == OPERATIONS
