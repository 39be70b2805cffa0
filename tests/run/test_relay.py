"""What a pool's processes print goes through the process that draws the display."""

import multiprocessing
import sys

from thinwire._base.observing import tell
from thinwire.run._tasks._relay import Relay


def test_a_terminals_text_is_passed_on_and_a_notice_only_once(capsys, monkeypatch):
    relay = Relay(multiprocessing.SimpleQueue())
    with monkeypatch.context() as in_the_pool:
        in_the_pool.setattr(sys.stderr, "isatty", lambda: True)
        in_the_pool.setattr(sys, "stderr", sys.stderr)
        relay.take_terminal()
        for _ in range(2):
            tell("compiling")
            print("a warning", file=sys.stderr)
        print("to a file")
    assert capsys.readouterr() == ("to a file\n", "")
    relay.show()
    assert capsys.readouterr().err == "thinwire: compiling\na warning\na warning\n"
