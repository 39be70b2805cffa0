"""Under `thinwire run`, each form of `torch.compile` trains as the plain script does, keeps its
graphs, and compiles nothing of thinwire's."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest
import torch
from torch import nn

import thinwire as tw

SCRIPT = """
import json, sys, torch, torch.distributed as dist
from torch import nn
from torch._dynamo.convert_frame import input_codes
from torch.nn.parallel import DistributedDataParallel
import thinwire as tw

class Net(nn.Module):
    def __init__(self, *layers):
        super().__init__()
        self.layers = nn.Sequential(*layers)
    def forward(self, x):
        return self.layers(x)

def train(form):
    graphs, calls = [], []
    def backend(graph, _):
        graphs.append(graph)
        # Only the optimizer's graph adds in place.
        part = "optimizer" if ".add_(" in graph.code else "model" if "linear" in graph.code else ""
        return lambda *args: calls.append(part) or graph(*args)
    def compiled(function, word, **options):
        return torch.compile(function, backend=backend, **options) if word in form else function

    torch.manual_seed(0)
    # torch inlines the hooks of its own modules, and calls those of others.
    net = (nn.Sequential if "Sequential" in form else Net)(nn.Linear(4, 8), nn.Linear(8, 4))
    if "net.compile" in form:
        net.compile(backend=backend, fullgraph=True)
    model = DistributedDataParallel(compiled(net, "inside DDP", fullgraph=True))
    model = compiled(model, "outside DDP")
    optimizer = torch.optim.SGD(net.parameters(), 0.05)
    update = optimizer.step if "kept" in form else lambda: optimizer.step()
    update = compiled(update, "compiled update")
    def step(x):
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        update()
    step = compiled(step, "whole step")
    torch.manual_seed(1 + dist.get_rank())
    counts = []
    for x in torch.randn(14, 8, 4):
        calls.clear()
        step(x)
        counts.append(len(graphs))
    parts = sorted(set(calls) - {""})
    model.eval()
    with torch.no_grad():
        score = compiled(lambda x: net(x), "evaluation", fullgraph=True)(torch.ones(4))
    steps = tw.stats().steps
    tw.finish()
    files = [code().co_filename for code in input_codes.seen if code() is not None]
    return {
        "values": torch.cat([score, *(param.flatten() for param in net.parameters())]).tolist(),
        "steps": steps,
        "parts": parts,
        "late graphs": counts[-1] - counts[1],
        "ours": [file for file in files if file.startswith(tw.__path__[0])],
    }

dist.init_process_group("gloo")
results = {}
for form in sys.argv[1:]:
    torch.compiler.reset()
    results[form] = train(form)
print(json.dumps(results), file=open(f"results{dist.get_rank()}.json", "w"))
dist.destroy_process_group()
"""

FORMS = {
    "inside DDP": ["model"],
    "outside DDP": ["model"],
    "net.compile": ["model"],
    "net.compile of a Sequential, and evaluation": ["model"],
    "whole step": ["model", "optimizer"],
    "compiled update": ["optimizer"],
    "kept, compiled update": ["optimizer"],
    "kept update": [],
    "evaluation": [],
}
"""With the parts of a step that must run as graphs."""


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    folder = tmp_path_factory.mktemp("compiling")
    (folder / "train.py").write_text(SCRIPT)
    # The steps end inside a round, so only the ranks' mean gives both the same score.
    command = ["run", "--hosts", "1", "--processes", "2", "--method", "localsgd:every=4"]
    command += ["train.py", "plain", *FORMS]
    subprocess.run([sys.executable, "-m", "thinwire", *command], cwd=folder, check=True)
    return [json.loads((folder / f"results{rank}.json").read_text()) for rank in range(2)]


@pytest.mark.distributed
@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_a_compiled_script_trains_as_the_plain_one(results, form):
    for result in (of_rank[form] for of_rank in results):
        assert result["values"] == pytest.approx(results[0]["plain"]["values"], abs=1e-6)
        assert result["steps"] == 14
        assert result["parts"] == FORMS[form]
        assert result["late graphs"] == 0
        assert result["ours"] == []


UNEQUAL_SCRIPT = """
import json, sys, torch, torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

graphs, sizes = [], set()
def compiled(function, form):
    def backend(graph, _):
        graphs.append(graph.code.count("._nn.linear("))
        return graph
    return torch.compile(function, backend=backend) if form == sys.argv[1] else function

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 4))
    def forward(self, x):
        return self.layers(x)

dist.init_process_group("gloo")
torch.manual_seed(0)
samples, net = torch.randn(160, 4), Net()
net.forward = compiled(net.forward, "its forward")
model = compiled(DistributedDataParallel(compiled(net, "inside DDP")), "outside DDP")
optimizer = torch.optim.SGD(net.parameters(), 0.05)
for x in DataLoader(samples, 8, sampler=DistributedSampler(samples)):
    optimizer.zero_grad()
    (model(x) - x).square().mean().backward()
    optimizer.step()
    sizes.add(len(x))
if dist.get_rank() == 0:
    print(json.dumps([max(sizes), [*filter(None, graphs)]]), file=open("graphs.json", "w"))
dist.destroy_process_group()
"""


@pytest.mark.distributed
@pytest.mark.slow
@pytest.mark.parametrize("form", ["outside DDP", "inside DDP", "its forward"])
def test_a_larger_batch_leaves_the_models_graph_whole(tmp_path, form):
    (tmp_path / "train.py").write_text(UNEQUAL_SCRIPT)
    command = ["run", "--hosts", "1", "--processes", "2", "--parts", "3:1", "train.py", form]
    subprocess.run([sys.executable, "-m", "thinwire", *command], cwd=tmp_path, check=True)
    largest, layers_in_graphs = json.loads((tmp_path / "graphs.json").read_text())
    assert largest == 12
    assert layers_in_graphs in ([2], [2, 2])  # one for each size, if the first batch was equal


@pytest.mark.slow
def test_a_whole_graph_that_holds_a_training_pass_names_the_cure():
    model = nn.Linear(2, 2)
    with tw.distribute(model, torch.optim.SGD(model.parameters()), progress=True):
        forward = torch.compile(lambda x: model(x), backend="eager", fullgraph=True)
        with pytest.raises(RuntimeError, match="Leave out fullgraph=True here"):
            forward(torch.ones(2))
