"""`share --devices`: joiners on the first host's own further cards."""

import json
import os
import re
import signal
import subprocess
import sys
from types import ModuleType, SimpleNamespace

import pytest
import torch
import two_cards
from pcs import ENGINE, survivors
from simulated_card import needs_card

from thinwire.api import demo
from thinwire.errors import InputError
from thinwire.hosts import _cards
from thinwire.hosts._share.baseline import Baseline
from thinwire.hosts._share.local import LocalDevices

CUDA = "CUDA_VISIBLE_DEVICES"
HIP = "HIP_VISIBLE_DEVICES"


@pytest.fixture
def cards(monkeypatch):
    monkeypatch.setattr(_cards, "card_names", lambda: ["T4", "A10", "L4"])
    monkeypatch.setenv(CUDA, "3,5,7")


@pytest.mark.parametrize(
    ("text", "chosen"),
    [("all", "3 5 7"), ("cuda:2,cuda:0", "7 3"), (" CUDA:1, 0,", "5 3"), ("cuda,cpu", "3 -1")],
)
def test_devices_are_counted_among_the_visible_cards(cards, text, chosen):
    assert [device.variables[CUDA] for device in _cards.read_devices(text)] == chosen.split()


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("cuda:0,cuda:3", r"cuda:3 is no device here, where torch finds cuda:0 \(T4\), cuda:1"),
        ("cuda:1,1", "names cuda:1 twice"),
        ("train.py", "train.py is no device"),
        ("all,cpu", "give all, or GPUs"),
    ],
)
def test_a_wrong_device_is_named(cards, text, cause):
    with pytest.raises(InputError, match=cause):
        _cards.read_devices(text)


@pytest.mark.parametrize(
    ("build", "model", "chosen"),
    [("hip", "gfx1100", "1 2"), ("cuda", "AMD Radeon", "1 2"), ("cuda", "T4", "3 5")],
)
def test_amds_own_variable_counts_on_its_gpus_alone(cards, monkeypatch, build, model, chosen):
    monkeypatch.setattr(_cards, "_torch_builds", lambda: [build])
    monkeypatch.setattr(_cards, "card_names", lambda: [model, model])
    monkeypatch.setenv(HIP, "1,2")
    devices = _cards.read_devices("0,1,cpu")
    for variable in (CUDA, HIP):
        assert [device.variables[variable] for device in devices] == [*chosen.split(), "-1"]
    with _cards.one_card("cuda:1") as variables:
        assert variables[HIP] == chosen[-1]


OLD_DRIVER = """
import types
def init():
    raise RuntimeError("The NVIDIA driver is too old\\n(found version 11040).")
accelerator = types.SimpleNamespace(device_count=lambda: 0, current_accelerator=lambda: "cuda")
get_device_module = lambda *_: types.SimpleNamespace(init=init)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("builds", "has_driver", "reason"),
    [
        (["cuda"], True, "too old (found version 11040)"),
        ([], True, "built for the CPU only"),
        (["cuda"], False, "driver isn't installed"),
    ],
)
def test_a_gpu_that_torch_cannot_use_is_explained(
    project, monkeypatch, capsys, builds, has_driver, reason
):
    monkeypatch.setenv("PYTHONPATH", str(project({"torch.py": OLD_DRIVER})))
    monkeypatch.delenv(CUDA, raising=False)
    monkeypatch.setattr(_cards, "_torch_builds", lambda: builds)
    monkeypatch.setattr(_cards, "_has_nvidia_driver", lambda: has_driver)
    for text in ("all", "cuda:0,cuda:1"):
        with pytest.raises(InputError, match=re.escape(reason)):
            _cards.read_devices(text)
    with pytest.raises(InputError, match=re.escape(reason)), _cards.one_card("cuda:0"):
        pass
    with _cards.one_card(None):
        assert (reason in capsys.readouterr().err) == has_driver
    assert (reason in demo._choose_setting().description) == has_driver


@pytest.mark.parametrize(
    ("seconds", "words"), [(16, "1.50× sooner"), (24.5, "saved no time"), (36, "was 50 % slower")]
)
def test_the_demo_says_which_run_was_faster(tmp_path, seconds, words):
    alone, shared = (demo.Run(command="", seconds=x, test_loss=1, losses=[]) for x in (24, seconds))
    assert words in demo.Demo(alone=alone, shared=shared, setting="", folder=tmp_path).verdict


def baseline(ignored=None):
    return Baseline(_cards.read_devices("cuda:1,cuda:0")[0], ignored or {})


@pytest.mark.slow
@pytest.mark.parametrize(("own", "larger"), [(None, 12), ("0,1", 8), ("0", None)])
def test_the_batch_that_a_trainer_would_take_on_all_gpus_is_named(cards, monkeypatch, own, larger):
    from transformers import Trainer

    monkeypatch.setattr(Trainer, "train", plain := lambda _: watching.finish())
    watching = baseline(own and {CUDA: own})
    line = Trainer.train(SimpleNamespace(args=SimpleNamespace(per_device_train_batch_size=4)))
    assert Trainer.train is plain
    if larger:
        assert f"cuda:1 alone, with a batch of 4. With {larger // 4} visible GPUs" in line
        assert f"would take {larger}," in line
    else:
        assert line == ""


@pytest.mark.slow
@pytest.mark.parametrize(("options", "is_told"), [({}, True), ({"devices": 1}, False)])
def test_lightning_is_named_if_it_would_take_all_gpus(cards, monkeypatch, options, is_told):
    from lightning.pytorch import Trainer

    monkeypatch.setattr(Trainer, "train_dataloader", SimpleNamespace(batch_size=4))
    monkeypatch.setattr("thinwire.hosts._share.baseline.script_frames", list)
    watching = baseline()
    Trainer(logger=False, **options)
    assert ("batch of 4. With 3 visible GPUs, Lightning" in watching.finish()) == is_told


@pytest.mark.parametrize("factor", ["max(1, torch.cuda.device_count())", "1"])
def test_a_script_that_counts_the_gpus_is_told_its_batch(cards, project, monkeypatch, factor):
    code = f"for x in torch.utils.data.DataLoader(range(4), 4 * {factor}):\n    line = finish()"
    script = project({"t.py": code}) / "t.py"
    monkeypatch.setitem(sys.modules, "__main__", main := ModuleType("__main__"))
    vars(main).update(torch=torch, finish=baseline().finish)
    exec(compile(code, script, "exec"), vars(main))
    assert bool(re.search(r"a batch of 4\. .* is 1 here, and 3", main.line)) == (factor != "1")


def test_without_cards_the_cores_are_divided(monkeypatch):
    monkeypatch.setattr(_cards, "card_names", list)
    with pytest.raises(InputError, match=r"finds no GPU.* give cpu,cpu"):
        _cards.read_devices("all")
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr("thinwire._base.cores.num_cores", lambda _: 7)
    devices = _cards.read_devices("cpu,cpu")
    assert [device.variables["OMP_NUM_THREADS"] for device in devices] == ["3", "3"]


@pytest.mark.parametrize(
    ("memory", "free", "advice"),
    [((9, 0, 0), "5", "2 more GPUs"), ((0, 9, 0), "3", "2 more GPUs"), ((9, 9, 0), "7", "")],
)
def test_a_join_avoids_the_first_hosts_card_and_an_idle_one_gets_a_line(
    cards, monkeypatch, capsys, memory, free, advice
):
    cuda = SimpleNamespace(device_count=lambda: 3, memory_reserved=memory.__getitem__)
    monkeypatch.setattr(torch, "get_device_module", lambda: cuda)
    first = LocalDevices((), ["train.py"], False, None, print)
    first.take_own()
    with _cards.one_card(None) as before_the_training:
        assert before_the_training[CUDA] == "5"
    first.advise()
    with _cards.one_card(None) as in_the_training:
        assert in_the_training[CUDA] == free
    first.close()
    line = capsys.readouterr().err
    assert advice in line
    assert ("--devices all" in line) == bool(advice)


@pytest.mark.slow
@pytest.mark.distributed
@needs_card
def test_two_cards_give_the_weights_and_the_files_of_python(project, monkeypatch):
    monkeypatch.setenv("SIMULATED_CARDS", "RTX 4090,RTX 3060")  # which add in different orders
    refusal = "import os, sys\nassert not os.path.exists(sys.argv[1])\n"
    folder = project({"train.py": refusal + two_cards.SCRIPT, "launcher.py": two_cards.LAUNCHER})
    subprocess.run([sys.executable, "train.py", "alone", "12", "0"], check=True)
    options = ["--devices", "cuda:1,cuda:0", "--parts", "1:2", "--listen", "127.0.0.1:0"]
    words = ["launcher.py", "share", *options, "--out", "record", "train.py", "shared", "12", "0"]
    done = subprocess.run([sys.executable, *words], capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    assert "cuda:1 (Slow card), and sees only that GPU, as cuda:0" in done.stderr
    assert json.loads((folder / "record/share.json").read_text())["parts"]["cuda:0"] > 0.3
    torch.testing.assert_close(torch.load("shared/model.pt"), torch.load("alone/model.pt"))
    assert (folder / "shared/log.txt").read_text() == "card 1"
    assert sorted(os.listdir()) == ["alone", "launcher.py", "record", "shared", "train.py"]


WITH_OTHER_GPUS = """
import torch
torch._C._has_mps = True
torch._C._mps_is_available = torch.xpu._is_compiled = lambda: True
torch.xpu._cached_device_count = 1
train([gpu.is_available() for gpu in (torch.backends.mps, torch.mps, torch.xpu)])
print("first host:", torch.backends.mps.is_available())
"""


@pytest.mark.slow
@pytest.mark.distributed
def test_who_has_chosen_the_cpu_sees_no_gpu_of_apple_or_intel(pc):
    a, b, c = pc("a"), pc("b"), pc("c")
    a.write({"t.py": WITH_OTHER_GPUS})
    invitation = a.share("--devices", "cpu", "--hosts", 3, "t.py")
    b.join(invitation, "--device", "cpu")
    c.join(invitation)
    a.ends_with(0, "b brings [False, False, False]")
    assert "c brings [True, True, True]" in a.output
    assert "first host: False" in a.output


LINGERS = """
import os, subprocess, sys, time
if "WANDB_MODE" in os.environ:  # on a joiner
    subprocess.Popen(["sleep", "300"])
elif fork := os.fork():  # as a loader's worker that outlives the first host
    print("fork", fork, flush=True)
else:
    time.sleep(600)
train(os.getpid(), until="never")
"""


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL])
def test_a_joiner_is_started_again_and_ends_with_the_first_host(pc, ending):
    a, b = pc("a"), pc("b")
    a.write({"t.py": LINGERS})
    invitation = a.share("--devices", "cpu,cpu", "t.py")
    pid = int(a.wait_for(r"cpu:1 brings (\d+)")[1])
    fork = int(a.wait_for(r"fork (\d+)")[1])
    try:
        if ending == signal.SIGINT:  # else the joiner is to be older than the fork
            os.kill(pid, signal.SIGKILL)
            a.wait_for(r"(?s)Starting it again.*cpu:1 brings")
        b.join(invitation)
        a.wait_for("b brings")
        processes = [process for process in a.descendants() if process.pid != fork]
        a.process.send_signal(ending)
        assert survivors(processes) == []
    finally:
        os.kill(fork, signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.distributed
def test_each_training_in_a_child_gets_its_own_joiner_with_its_folder_and_variables(pc):
    a = pc("a")
    gui = """
import os, subprocess, sys
for name in "ab":
    env = os.environ | {"CUDA_VISIBLE_DEVICES": "0", "CHOSEN": name}
    subprocess.run([sys.executable, "../t.py"], cwd=name, env=env, check=True)
"""
    script = """
import os
train([os.environ["CHOSEN"], open("data").read(), os.environ["CUDA_VISIBLE_DEVICES"]])
"""
    a.write({"gui.py": gui, "t.py": script, "a/data": "1", "b/data": "2"})
    a.write({"site/sitecustomize.py": ENGINE})
    env = {"PYTHONPATH": str(a.folder / "site"), "PYTHONNOUSERSITE": "1"}
    a.share("--devices", "cpu,cpu", "--hosts", 2, "gui.py", env=env)
    a.ends_with(0, "cpu:1 brings ['a', '1', '-1']")
    assert "cpu:1 brings ['b', '2', '-1']" in a.output


@pytest.mark.slow
@pytest.mark.distributed
def test_a_joiner_that_fails_says_why_and_the_training_goes_on(pc):
    a = pc("a")
    script = "import os\nif os.environ.get('WANDB_MODE'):\n    print('hint')\n    1 / 0\n"
    a.write({"t.py": script + "train(1, until='go')"})
    a.share("--devices", "cpu,cpu", "t.py")
    a.wait_for(r"(?s)cpu:1: hint.*cpu:1 could not start: t.py failed with ZeroDivisionError")
    a.write({"go": ""})
    a.ends_with(0)


@pytest.mark.slow
@pytest.mark.distributed
def test_the_demo_trains_twice_to_one_loss_and_writes_both_curves(pc):
    a = pc("a", torch=True).start(
        "demo", "share", "--seconds", "0.1", "--out", "demo", env={CUDA: ""}
    )
    a.ends_with(0, "thinwire share --devices all train.py")
    assert "`thinwire demo` shows" in a.output
    alone, shared = (
        json.loads((a.folder / f"demo/{name}-losses.json").read_text())
        for name in ("python", "share")
    )
    assert shared["test_loss"] == pytest.approx(alone["test_loss"], rel=1e-4)
    assert f"test loss {alone['test_loss']:.6f}" in a.output
    page = (a.folder / "demo/report.html").read_text()
    assert "thinwire share --devices cpu,cpu" in page
    record = json.loads((a.folder / "demo/share/share.json").read_text())
    assert all(f"computed {100 * part:.0f} %" in page for part in record["parts"].values())
    assert ("share of the work" in page) == bool(record["stretches"])  # the chart's name
    a.write({"mine/train.py": "print()"})
    a.start("demo", "share", "--out", "mine").ends_with(2, "has another train.py")
