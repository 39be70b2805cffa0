"""`share --devices` with its default settings, on two simulated cards of unlike speed."""

import contextlib
import time

import psutil
import pytest
import torch
import two_cards
from pcs import survivors, with_word

on_both_systems = pytest.mark.parametrize("system", ["Linux", "Windows"])


def share(start, system, folder, script, *arguments):
    folder.mkdir()
    (folder / "train.py").write_text(script)
    (folder / "hold").touch()
    (folder / "launcher.py").write_text(two_cards.LAUNCHER)
    return start(system, "launcher.py", "share", "--devices", "all", "train.py", *arguments)


def processes_in(folder):
    """Wine's processes aren't children of the one that has started them."""
    processes = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process.cwd() == str(folder) and "python" in process.cmdline()[0]:
                processes.append(process)
    return processes


@on_both_systems
def test_the_slower_card_gets_the_smaller_part_and_the_weights_are_pythons(system, start, tmp_path):
    folder = tmp_path / system
    # A step of seconds, beside which a busy machine's delays are small.
    first = share(start, system, folder, two_cards.SCRIPT, "shared", 5, 0.2)
    part = first.wait_for(r"cuda:1 \(MUSA\) computes (\d+) %")[1]
    (folder / "hold").unlink()
    print(output := first.finish())
    assert 15 < int(part) < 45
    assert processes_in(folder) == []
    start("Linux", "train.py", "alone", output.count("STEP"), 0, folder=system).finish()
    torch.testing.assert_close(*(torch.load(folder / x / "model.pt") for x in ("shared", "alone")))
    assert (folder / "shared/log.txt").read_text() == "card 0"


@on_both_systems
@pytest.mark.parametrize("ending", ["press_ctrl_c", "kill"])
def test_no_process_is_left(system, ending, start, tmp_path):
    folder = tmp_path / system
    first = share(start, system, folder, "import time\nprint('asleep')\ntime.sleep(3600)")
    first.wait_for("asleep")
    until = time.monotonic() + 600
    while not with_word(processes_in(folder), "helper"):
        assert time.monotonic() < until
        time.sleep(0.1)
    processes = processes_in(folder)
    getattr(first, ending)()
    assert survivors(processes) == []
