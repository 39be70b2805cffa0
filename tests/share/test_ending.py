"""How a shared run ends: its summary, its page, `thinwire report`, and the script's traceback."""

import json
import sys
import tarfile
from pathlib import Path
from unittest import mock

import pytest
from pcs import Pc

from thinwire import cli
from thinwire.hosts._share.arguments import without_secrets
from thinwire.share._record import Unshared
from thinwire.share._report import Journal, Outcome

STORED = Path(__file__).parents[1] / "stored"


def outcome(seconds=20.0, saved=10.0, **more):
    journal = Journal("alice")
    journal.devices |= {"alice": "CPU", "[red]bob": "CPU"}
    for step in range(10):
        journal.add({"alice": 3, "[red]bob": 1}, 1 / (1 + step))
    journal.note("bob has passed the check")
    return Outcome(journal=journal, seconds=seconds, saved=saved, traffic=0, **more)


def after_interrupt(error):
    error.__context__ = KeyboardInterrupt()
    return error


@pytest.mark.parametrize(
    ("error", "opening"),
    [
        (None, "the run took"),
        (SystemExit(0), "the run took"),
        (ValueError("a secret"), "the script failed with ValueError, and the run took"),
        (SystemExit(3), "the script failed with exit code 3, and"),
        (SystemExit("a secret"), "the script failed with exit code 1, and"),
        (KeyboardInterrupt(), "the script was interrupted, and"),
        (after_interrupt(SystemExit(1)), "the script was interrupted, and"),
    ],
)
def test_the_summary_and_the_page_say_how_the_script_has_ended(tmp_path, error, opening):
    ended = outcome(error=error)
    page = ended.write(tmp_path).read_text("utf-8")
    assert ended.record.summary.startswith(opening)
    assert f">T{opening[1:]}" in page
    assert ("may be incomplete" in page) == ("script" in opening)
    assert "secret" not in page + (tmp_path / "share.json").read_text()


def test_a_page_is_written_although_the_gpu_gives_no_loss_back(tmp_path):
    class Lost:
        def __float__(self):
            raise RuntimeError("device-side assert triggered")

    ended = outcome(error=RuntimeError())
    ended.journal.points[3].loss = Lost()
    assert "failed with RuntimeError" in ended.write(tmp_path).read_text("utf-8")


@pytest.mark.parametrize(
    ("seconds", "alone", "words"),
    [
        (83.7, 100, ("83.7 s", "100 s")),
        (83.7, 121, ("1 min 24 s", "2 min 1 s")),
        (5400, 9000, ("1 h 30 min", "2 h 30 min")),
    ],
)
def test_the_two_times_have_the_same_units(seconds, alone, words):
    expected = "took {}. By thinwire's estimate, alice alone would have needed about {},".format(
        *words
    )
    assert expected in outcome(seconds, alone - seconds).verdict


def test_the_time_alone_leaves_out_thinwires_own_start_and_end(tmp_path):
    ended = outcome(seconds=20.0, saved=10.0, own=2.0)
    assert ended.verdict.endswith("needed about 28 s, 1.40× as long")
    assert "the 2 s of thinwire's own start" in ended.write(tmp_path).read_text("utf-8")


@pytest.mark.parametrize(
    ("unshared", "ending"),
    [
        (Unshared(before=0.9, pauses=0.9, between_steps=0.9), "computed 25 %"),
        (Unshared(before=1.5), "computed 25 %"),
        (
            Unshared(before=1.5, pauses=0.5, between_steps=4.5),
            "computed 25 %. 30 % of the run went into work that stays on alice: 1.5 s before the "
            "training; 4.5 s between steps, as for loading and the optimizer",
        ),
    ],
)
def test_the_summary_names_the_work_that_stays_if_it_is_much(unshared, ending):
    assert outcome(unshared=unshared).record.summary.endswith(ending)


@pytest.mark.parametrize(
    "line",
    [
        "--hub_token SECRET",
        "--wandb-api-key=SECRET",
        "+db.password=SECRET",
        "--password 12345",
        "--password SECRET=x",
        "--token SECRET==",
        "-p SECRET",
        "--keys first SECRET",
        "--db postgres://me:SECRET@localhost/db",
        "--data https://example.org/a.zip?sig=SECRET",
        '--config {"api_key":"SECRET"}',
        "--id 0f3a9c1e77b24d05SECRET",
    ],
)
def test_an_argument_that_may_be_a_secret_is_left_out(line):
    shown = without_secrets(["--lr", "0.1", *line.split(), "--epochs", "3"])
    assert shown.startswith("--lr 0.1 ")
    assert shown.endswith(" --epochs 3")
    assert "SECRET" not in shown
    assert "12345" not in shown


def test_ordinary_arguments_are_shown():
    line = "train data=a.yaml --tokenizer gpt2 --max_new_tokens 512 --model meta/Llama-3.1-8B -x -1"
    assert without_secrets(line.split()) == line


def report(path):
    argv = mock.patch.multiple(sys, argv=["thinwire", "report", str(path)], path=list(sys.path))
    with argv, pytest.raises(SystemExit) as ended:
        cli.main()
    return ended.value.code or 0


def test_report_writes_a_shared_runs_page_again(tmp_path, capsys):
    page = outcome(error=ValueError(), arguments="--name <b>").write(tmp_path)
    before = page.read_text("utf-8")
    page.write_text("damaged")
    assert report(page) == 0
    assert page.read_text("utf-8") == before
    assert "--name &lt;b&gt;" in before
    shown = capsys.readouterr().out
    assert shown.startswith("The script failed with ValueError")
    assert "[red]bob (CPU) computed 25 %" in shown


@pytest.mark.parametrize(
    ("release", "says"), [("27dd766c", "too short to time first"), ("f74c9f73", "about 55.3 s")]
)
def test_report_opens_what_a_release_has_stored_and_keeps_its_page(tmp_path, capsys, release, says):
    with tarfile.open(STORED / release / "pairing.tar.xz") as archive:
        record = archive.extractfile("share.json").read()
    (tmp_path / "share.json").write_bytes(record)
    assert report(tmp_path) == 0
    assert says in capsys.readouterr().out
    page = tmp_path / "report.html"
    assert "joiner (CPU, 1 thread) computed" in page.read_text("utf-8")
    page.write_text("that release's page")
    assert report(tmp_path) == 0
    assert page.read_text() == "that release's page"
    assert (tmp_path / "share.json").read_bytes() == record


@pytest.mark.parametrize("change", [None, {"parts": {}}, {"seconds": "x"}, {"edges": []}])
def test_report_names_a_damaged_record(tmp_path, capsys, change):
    outcome().write(tmp_path)
    file = tmp_path / "share.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | change) if change else '{"sec')
    assert report(tmp_path) == 2
    assert "no record of thinwire share" in " ".join(capsys.readouterr().err.split())


LOOP = """
import sys, torch
class Failing(torch.autograd.Function):
    forward = staticmethod(lambda _, x: x.clone())
    backward = staticmethod(lambda _, x: 1 / 0)
net = torch.nn.Sequential(torch.nn.Linear(8, 4), torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(net.parameters(), 0.1)
def step(width, then=lambda x: x):
    optimizer.zero_grad()
    then(net(torch.randn(16, width))).square().mean().backward()
    optimizer.step()
for _ in range(12):
    step(8)
"""

TRAINER = """
import torch
from transformers import Trainer, TrainingArguments
class Net(torch.nn.Linear):
    def forward(self, x, labels):
        if trainer.state.global_step == 9:
            x = x[:, :7]
        return {"loss": torch.nn.functional.cross_entropy(super().forward(x), labels)}
rows = [{"x": x, "labels": 0} for x in torch.randn(120, 8)]
args = TrainingArguments("out", save_strategy="no", disable_tqdm=True)
trainer = Trainer(Net(8, 8), args, train_dataset=rows)
trainer.train()
"""

SCRIPTS = {
    "forward": LOOP + "step(7)",
    "backward, chained": LOOP
    + "try:\n    step(8, Failing.apply)\nexcept ZeroDivisionError:\n    torch.optim.SGD([], 0.1)",
    "trainer": TRAINER,
}


def traceback_of(pc):
    text = pc.output[pc.output.index("Traceback") :].replace(f"{pc.folder}/", "")
    return [line for line in text.splitlines() if not line.startswith("thinwire: ")]


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("name", SCRIPTS)
@pytest.mark.survives("cannot be multiplied")
def test_a_failing_script_has_pythons_traceback_and_a_report_that_says_so(tmp_path, request, name):
    if name == "trainer":
        request.getfixturevalue("frameworks")
    alone, first, joiner = (Pc(tmp_path, name, torch=True) for name in ("alone", "alice", "bob"))
    try:
        for pc in (alone, first):
            pc.write({"train.py": SCRIPTS[name]})
        alone._program = []
        alone.start("train.py").ends_with(1)
        words = ["--parts", "1:1", "--out", "run", "train.py", "--lr", "3", "--api_key", "none"]
        joiner.join(first.share(*words))
        first.ends_with(1, "the script failed with")
    finally:
        for pc in (alone, first, joiner):
            pc.stop()
    assert traceback_of(first) == traceback_of(alone)
    record = json.loads((first.folder / "run/share.json").read_text())
    assert record["arguments"] == "--lr 3 --api_key ..."
    assert record["parts"]["bob"] > 0
    assert 0 < record["seconds_in_thinwire"] < record["seconds"]


@pytest.mark.slow
@pytest.mark.distributed
def test_a_training_in_another_process_has_pythons_traceback_too(tmp_path):
    # With an option it starts afresh, and only a real interpreter tells exit handlers of an error.
    command = "[sys.executable, '-s', 'train.py']"
    launcher = f"import subprocess, sys; sys.exit(subprocess.call({command}))"
    pc = Pc(tmp_path, "alice", torch=True)
    pc.write({"launch.py": launcher, "train.py": SCRIPTS["forward"]})
    try:
        pc.start("share", "--listen", "127.0.0.1:0", "launch.py")
        pc.ends_with(1, "the script failed with RuntimeError")
    finally:
        pc.stop()
    assert "in forward" in pc.output
    assert "in routed" not in pc.output


BUGS = {
    "in its own line": "watcher._trained_parameter = None",
    "inside torch": "watcher.weights_of = torch.nn.ModuleList",
}


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("bug", BUGS)
def test_a_bug_of_thinwire_keeps_its_frames(tmp_path, bug):
    script = f"import torch\nfrom thinwire.share._script import watcher\n{BUGS[bug]}\n"
    pc = Pc(tmp_path, "alice", torch=True)
    pc.write({"train.py": script + "torch.nn.Linear(1, 1)(torch.ones(1))"})
    try:
        pc.start("share", "--listen", "127.0.0.1:0", "train.py").ends_with(1, "in routed")
    finally:
        pc.stop()
    assert "train.py" in traceback_of(pc)[1]
