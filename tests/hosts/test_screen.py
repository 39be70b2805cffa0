"""A plain run on two hosts says little, and its log has the rest."""

import re
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

SCRIPT = f"""
import sys, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
sys.path.append({str(Path(__file__).parents[1] / "helpers")!r})
from fixed_measurements import auto_measures
auto_measures(exchange=1.0).start()
dist.init_process_group("gloo")
torch.manual_seed(0)
data = torch.randn(1600, 8)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for x in DataLoader(data, 8, sampler=DistributedSampler(data)):
    optimizer.zero_grad(); model(x).square().mean().backward(); optimizer.step()
if dist.get_rank() == 0:
    torch.save(model.module.state_dict(), "model.pt")
dist.destroy_process_group()
"""

ONLY_LOGGED = ["can't encrypt", "have met", "trains with auto", "--method continuous", "were sent"]


def test_a_plain_run_prints_few_lines_and_logs_the_others(pc):
    first, joiner = pc("first", torch=True), pc("joiner", torch=True)
    first.write({"train.py": SCRIPT})
    invitation = first.host("train.py", env={"XDG_STATE_HOME": str(first.home)})
    joiner.join(invitation, env={"XDG_STATE_HOME": str(joiner.home)}).ends_with(0)
    first.ends_with(0)
    for machine in (first, joiner):
        # A busy machine gets lines of progress, and a new one compiles.
        lines = [x for x in machine.output.splitlines() if not re.search("step \\d|compiling", x)]
        assert len(lines) <= 18, machine.output
        assert sum(line.startswith("thinwire: ") for line in lines) <= 7, machine.output
        (choice,) = [line for line in lines if line.startswith("thinwire: auto chose")]
        assert len(choice) <= 180
        assert "alone would take" in machine.output
        log = "".join(path.read_text("utf-8") for path in machine.home.rglob("*.log"))
        for text in ONLY_LOGGED:
            assert (text in machine.output, text in log) == (False, True), text
