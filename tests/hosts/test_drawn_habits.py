"""Scripts with drawn habits train on two uneven hosts behind a slow link, are stopped, and resume.
They must ship what DDP ships in one run.

HABIT_SEEDS=50 draws more scripts, and HABITS="prunes scaler" names the habits of one.
"""

import json
import os
import signal
import subprocess
import sys
from collections import Counter

import home_network
import pytest
import torch
from habit_scripts import EPOCHS, HABITS, MACHINE, SAMPLES, STOP_IN, draw, script_with

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

TOLERANCE = 1.1
"""Of a held-out loss over DDP's. The untrained model has 12 times that loss."""

NEAR = 0.25
"""Of a final distance between weights, over the way that they have come since the resume."""

SLEEP = 0.0004
"""The first host's seconds for a sample. An exact exchange takes as long as ten of its steps."""

KEEP_EXACT_GRADIENTS = {"master_weights", "own_sums"}

machine = {}
exec(MACHINE, machine)


def drawn():
    if "HABITS" in os.environ:
        return [os.environ["HABITS"].split()]
    return [draw(seed) for seed in range(int(os.environ.get("HABIT_SEEDS", "3")))]


def write_project(folder, habits):
    (folder / "shards").mkdir(parents=True)
    (folder / "train.py").write_text(script_with(habits))
    (folder / "machine.py").write_text(MACHINE)
    x, y = machine["samples"]()
    for number, rows in enumerate(torch.arange(SAMPLES).chunk(4)):
        torch.save((x[rows], y[rows]), folder / "shards" / f"part{number}")


def variables(notes, sleep):
    notes.mkdir()
    return {"NOTES": str(notes), "SLEEP": str(sleep)}


def noted(notes, rank, kind):
    """By the rank's last process. The launchers start a script again if unequal batches fail."""
    lines = max(notes.glob(f"{rank} *")).read_text().splitlines()
    return [value for own_kind, value in map(json.loads, lines) if own_kind == kind]


def noted_weights(file):
    return torch.load(file)["last.weight"][0, :64]


def loss_of(file):
    (net := machine["Net"]()).load_state_dict(torch.load(file))
    return machine["held_out_loss"](net)


def test_the_seeds_draw_every_habit_in_a_script_that_compiles():
    scripts = [draw(seed) for seed in range(len(HABITS))]
    assert {habit for habits in scripts for habit in habits} == set(HABITS)
    for habits in scripts:
        compile(script_with(habits), "train.py", "exec")


@pytest.mark.skipif(not home_network.is_possible(with_nft=False), reason="needs root and ip")
@pytest.mark.parametrize("habits", drawn(), ids="+".join)
def test_a_stopped_and_resumed_script_ships_what_ddp_ships(pc, tmp_path, habits):
    write_project(ddp := tmp_path / "ddp", habits)
    # Now and then, a thread of gloo aborts a process that is ending.
    (ddp / "main.py").write_text("import os, train; os._exit(0)")
    torchrun = "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", "main.py"
    env = os.environ | variables(tmp_path / "ddp's notes", 0)
    subprocess.run([sys.executable, *torchrun], cwd=ddp, env=env, check=True)

    with home_network.SlowLink("10mbit") as link:
        a, b = (pc(x, torch=True, prefix=p) for x, p in zip("ab", link.hosts, strict=True))
        write_project(a.folder, habits)
        env = variables(tmp_path / "first notes", SLEEP) | {"STOP": "1"}
        b.join(a.host("train.py", listen=None, env=env), env=env)
        a.wait_for("waiting for the stop")
        a.process.send_signal(signal.SIGINT)
        a.ends_with(130)
        b.process.wait(600)
        if KEEP_EXACT_GRADIENTS.isdisjoint(habits):
            assert "auto chose" in a.output
            assert "continuous" in a.output

        env = variables(notes := tmp_path / "notes", SLEEP)
        b.join(a.host("train.py", listen=None, env=env), env=env)
        a.ends_with(0)
        b.ends_with(0)

    assert noted(notes, 0, "first") == noted(notes, 1, "first") == [STOP_IN]
    seen = Counter(x for rank in (0, 1) for batch in noted(notes, rank, "samples") for x in batch)
    assert seen == dict.fromkeys(range(SAMPLES), EPOCHS - STOP_IN)
    assert noted(notes, 0, "validation") == noted(notes, 1, "validation")
    # This easy task forgives ranks that go their own ways, and an average that stands still.
    first, *_, last = torch.tensor(noted(notes, 0, "weights"))
    others = {"rank 1": torch.tensor(noted(notes, 1, "weights")[-1])}
    if "kept_state_dict" in habits:
        lag = noted_weights(ddp / "out/average.pt") - noted_weights(ddp / "out/model.pt")
        others["the average"] = noted_weights(a.folder / "out/average.pt") - lag
    for name, weights in others.items():
        distance = (weights - last).norm() / (first - last).norm()
        print(f"{name}: {distance:.3f} of the way since the resume from rank 0")
        assert distance < NEAR, a.output
    shipped = [x.name for x in (ddp / "out").iterdir() if not x.name.startswith(("last", "epoch"))]
    assert "model.pt" in shipped
    for name in shipped:
        files = [folder / "out" / name for folder in (a.folder, ddp)]
        ours, ddps = map(loss_of, files)
        print(f"{name}: {ours / ddps:.3f} times DDP's loss of {ddps:.4f}")
        assert ours < TOLERANCE * ddps, a.output
        zeros = [torch.load(file)["first.weight"] == 0 for file in files]
        assert torch.equal(*zeros), a.output
