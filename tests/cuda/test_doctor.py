"""`thinwire doctor --share` under CUDA, and the notebook that runs it."""

import importlib
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from thinwire.api._doctor import checks, runs

NOTEBOOK = Path(__file__).parents[2] / "examples/two_gpus.ipynb"

TINY_MODEL = """
import string, tokenizers, transformers as hf
letters = {letter: number for number, letter in enumerate(string.ascii_lowercase)}
tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(letters, []))
hf.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained("tiny")
config = hf.GPT2Config(vocab_size=32, n_embd=16, n_layer=1, n_head=2, initializer_range=0.2)
hf.GPT2LMHeadModel(config).save_pretrained("tiny")
"""


def test_the_notebook_installs_a_peft_that_works_beside_an_old_torchao(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("thinwire-1-py3-none-any.whl").touch()
    cell = next(x for x in json.loads(NOTEBOOK.read_text("utf-8"))["cells"] if "outputs" in x)
    installing = "".join(cell["source"]).partition('find_spec("thinwire"):')[2]
    words = []
    names = {"Path": Path, "importlib": importlib, "python": lambda *more: words.extend(more)}
    exec(f"if True:{installing}", names)
    assert "peft>=0.22" in words


@pytest.mark.device(standin="T4,T4")
def test_the_notebook_finds_nothing_wrong_and_trains_on_both_gpus(
    frameworks, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    subprocess.run([sys.executable, "-c", TINY_MODEL], check=True)
    names = {}
    for cell in json.loads(NOTEBOOK.read_text("utf-8"))["cells"]:
        first, *rest = cell["source"]
        if first.startswith("%%writefile"):
            Path(first.split()[1]).write_text("".join(rest), "utf-8")
        elif cell["cell_type"] == "code":
            # So small a model is shared only by force.
            exec("".join(cell["source"]).replace("--hosts 2", "--parts 1:1"), names)
            names |= {"MODEL": "tiny", "STEPS": 8, "LENGTH": 8}
    output = capsys.readouterr().out
    print(output)
    for name in checks.CASES.keys() - {"offloading"}:  # which goes by measured times
        assert re.search(f"^{name} +ok: weights .* peak ", output, re.M)
    assert re.search("^quantizing on cuda:1 +ok", output, re.M)
    assert re.search(r"cuda:1 \(.*\) computed [1-9]\d %", output)
    early, alone, shared = (
        float(Path(run, "loss.txt").read_text()) for run in ("warm-up", "alone", "shared")
    )
    assert abs(shared - alone) < (early - alone) / 4
    assert "\nspeed-up: " in output


DOCTOR = """
import sys, tempfile
from pathlib import Path
from thinwire.api._doctor import checks, runs
tempfile.tempdir = str(Path.cwd())
runs.SCRIPT = Path("script.py").absolute()
checks.CASES = {name: checks.CASES[name] for name in sys.argv[1:]}
sys.exit(checks.check_share(print, width=32).exit_code)
"""

# The run's own check compares the hosts' gradients before they travel, so it sees neither bug.
BUGS = """
import sys, torch
from thinwire.share._transport.stream import GradientStream, WeightStream
def encode(self, number, params, scale, bits, plain=GradientStream.encode):
    return plain(self, number, params, 1.01 * scale, bits)
def hoard(self, *args, plain=WeightStream.__init__, **kwargs):
    self.hoard = torch.empty(1 << 21, device="cuda")
    plain(self, *args, **kwargs)
if "--batch-norm" in sys.argv:
    WeightStream.__init__ = hoard
else:
    GradientStream.encode = encode
"""


@pytest.fixture
def doctor(tmp_path):
    def run(*cases, planted=""):
        (tmp_path / "script.py").write_text(planted + runs.SCRIPT.read_text("utf-8"), "utf-8")
        command = [sys.executable, "-c", DOCTOR, *cases]
        done = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True)
        print(done.stdout)
        return done.returncode, dict(re.findall(r"^(\w.*?)  +(.*)", done.stdout, re.M))

    return run


@pytest.mark.device
def test_an_only_gpu_is_checked_beside_the_cpu_and_beside_itself(doctor):
    code, verdicts = doctor("split batch", "delayed gradients")
    assert code == 0
    assert [verdict[:3] for verdict in verdicts.values()] == ["ok:"] * 3


@pytest.mark.device(standin="4090,3060,T4")
def test_a_wrong_gradient_and_wasted_memory_are_reported(doctor):
    code, verdicts = doctor("split batch", "delayed gradients", "batch norm", planted=BUGS)
    assert code == 1
    for case in ("split batch", "delayed gradients"):
        assert verdicts[case] == "FAILED: the weights aren't those of python"
    assert verdicts["batch norm"] == "FAILED: it needs too much memory"
