"""The live line and thinwire's other lines, as a terminal of 40 columns shows them."""

import contextlib
import os
import re
import subprocess
import sys

import pytest

termios = pytest.importorskip("termios")

COLUMNS = 40
ROWS = 4

PROGRAM = """
import logging, os, subprocess, sys
from thinwire._base import live_line
from thinwire._base.observing import tell
from thinwire._base.printing import say
logging.basicConfig(format="%(message)s")  # it keeps the stream from before the watch
unwatch = live_line.watch_terminal(".")
draw = live_line.draw
def in_other_process(code):
    start = "from thinwire._base import live_line, printing; live_line.watch_terminal('.')"
    subprocess.run([sys.executable, "-c", f"{start}; {code}"], check=True)
"""


class Screen:
    """Obeys the codes that the line and tqdm use. Its last `ROWS` rows are the window."""

    def __init__(self, output: str):
        self.rows = [[]]
        self.row = self.column = 0
        for token in re.findall(r"(?s)\x1b\[\d*A|\x1b.|.", output):
            self._obey(token)

    def _obey(self, token):
        top = max(len(self.rows) - ROWS, 0)
        if token == "\r":
            self.column = 0
        elif token in ("\n", "\x1bD"):
            self._go_down()
        elif token == "\x1b7":
            self._saved = self.row - top, self.column
        elif token == "\x1b8":
            self.row = self._saved[0] + top
            self.column = self._saved[1]
        elif token.startswith("\x1b["):
            self.row -= int(token[2:-1] or 1)
        else:
            self._write(token)

    def _go_down(self):
        self.row += 1
        if self.row == len(self.rows):
            self.rows.append([])

    def _write(self, character):
        if self.column == COLUMNS:
            self.column = 0
            self._go_down()
        row = self.rows[self.row]
        row += " " * (self.column + 1 - len(row))
        row[self.column] = character
        self.column += 1

    @property
    def lines(self):
        return "\n".join("".join(row).rstrip() for row in self.rows).rstrip().splitlines()


@pytest.fixture
def shown(tmp_path):
    def run(code, **streams):
        screen, terminal = os.openpty()
        termios.tcsetwinsize(terminal, (ROWS, COLUMNS))
        process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM + code],
            cwd=tmp_path,
            env=os.environ | {"TERM": "xterm"},
            **{"stdout": terminal, "stderr": terminal} | streams,
        )
        os.close(terminal)
        output = b""
        with open(screen, "rb", buffering=0) as reader, contextlib.suppress(OSError):
            while data := reader.read(4096):  # Linux ends it by an error
                output += data
        process.communicate()
        assert process.returncode == 0, output
        return Screen(output.decode()).lines

    return run


def test_the_line_stays_below_the_lines_of_the_script_and_of_the_launcher(shown):
    code = """
draw("step 1 of a long training"); print("a"); logging.warning("b"); tell("c")
draw("step 2 of a long training"); in_other_process("printing.say('d')")
draw("step 3 of a long training"); in_other_process("print('e')")
draw("step 4 " + "x" * 50); draw("step 5")
"""
    assert shown(code) == ["a", "b", "thinwire: c", "d", "e", "step 5"]


def test_a_line_that_a_process_has_begun_goes_on_above_it(shown):
    code = """
print("\\n" * 5, end="."); sys.stdout.flush(); draw("step 1 of 100"); print(end=".", flush=True)
draw("step 2 of 100"); print(" done"); in_other_process("print(end='saving')"); draw("step 3")
"""
    assert shown(code)[5:] == [".. done", "saving", "step 3"]


def test_nested_bars_keep_their_rows(shown):
    pytest.importorskip("tqdm")
    code = """
import threading
from tqdm import tqdm, trange
tqdm.set_lock(threading.RLock())  # its own is a semaphore, which `os._exit` would leak
style = dict(mininterval=0, bar_format="{desc} {n}")
for epoch in trange(2, desc="epoch", **style):
    for batch in trange(3, desc="batch", leave=False, **style):
        draw(f"step {epoch}.{batch} of a long training")
        if (epoch, batch) == (1, 2):
            tell("a note")
            os._exit(0)
"""
    assert shown(code) == ["thinwire: a note", "epoch 1", "batch 2", "step 1.2 of a long training"]


def test_a_write_that_is_not_watched_gets_a_row_of_its_own(shown):
    code = "draw('step 1'); os.write(1, b'from C\\n'); draw('step 2')"
    assert shown(code) == ["step 1", "from C", "step 2"]


def test_the_launcher_erases_the_line_of_a_rank_that_was_killed(shown):
    code = """in_other_process("live_line.draw('step 1'); import os; os._exit(0)"); unwatch()"""
    assert shown(code) == []


def test_nothing_is_drawn_beside_a_pipe(shown):
    assert shown("assert not draw('step 1')", stdout=subprocess.PIPE) == []
    assert shown("assert not draw('step 1')", stderr=subprocess.PIPE) == []


def test_long_lines_break_between_words_but_a_command_stays_whole(shown):
    code = f"""
tell("the loss may end above it by 2 % with --method continuous")
say("on the other machine, run this command today:\\n  thinwire join {"x" * 30}")
"""
    assert shown(code) == [
        "thinwire: the loss may end above it by",
        "2 % with --method continuous",
        "on the other machine, run this command",
        "today:",
        "  thinwire join " + "x" * 24,
        "x" * 6,
    ]
