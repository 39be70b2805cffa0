"""A joiner whose script trains without torch runs neither that training nor the code after it."""

import contextlib
import json
import sys
import textwrap
import types

import pytest
from pcs import Pc

from thinwire.run.program import Program
from thinwire.share._joiner.place import Barrier, find_places, line_of, script_frames


class StoppedError(BaseException):
    """As the end of a joiner's process."""


class Host:
    """Stands for a library, with a framework for each kind of PC."""

    def __init__(self, uses_torch):
        self.uses_torch = uses_torch
        self.built = []
        self.places = None
        self.log = []

    def build(self):
        if self.uses_torch:
            self.built = list(map(line_of, script_frames()))
        return self

    def train(self):
        if self.uses_torch:
            self.places = find_places(self.built)
            self.log.append("stays")
            raise StoppedError
        self.log.append("trains")


@pytest.fixture(params=["late", "early"])
def join(request, tmp_path, monkeypatch):
    """Runs a script on a first host and then on a joiner. Returns what the joiner has done."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "argv", [])
    monkeypatch.setattr("thinwire.run.program.guard_loader_workers", lambda: None)
    monkeypatch.setitem(sys.modules, "library", library := types.ModuleType("library"))
    monkeypatch.setitem(globals(), "__name__", "thinwire.library")  # so no code of the user's

    def join(*texts, uses_torch=False):
        texts = ["from library import host, is_first", *map(textwrap.dedent, texts)]
        name = "train.py" if len(texts) == 2 else "train.ipynb"
        cells = [{"cell_type": "code", "source": text} for text in texts]
        (tmp_path / name).write_text(
            "\n".join(texts) if len(texts) == 2 else json.dumps({"cells": cells, "nbformat": 4})
        )
        first, joiner = Host(True), Host(uses_torch)

        def stop(reason):
            joiner.log.append(reason.partition(". The")[0])
            raise StoppedError

        vars(library).update(host=first, is_first=True)
        with pytest.raises(StoppedError):
            Program(target=name).take_over()
        vars(library).update(host=joiner, is_first=False)
        barrier = Barrier(lambda: first.places, lambda: bool(joiner.built), stop)
        with contextlib.suppress(StoppedError), contextlib.closing(barrier):
            barrier.open(is_early=request.param == "early")
            Program(target=name).take_over()
        return joiner.log

    return join


AFTER = "host.log.append('after')"

BUILT_BEFORE = {
    "flat": f"host.build()\nstats = host.train(\n)\n{AFTER}",
    "in a loop": f"host.build()\nfor epoch in range(3):\n    host.train()\n{AFTER}",
    "in main": f"""
        def main():
            host.build()
            with open(__file__):
                host.train()
            {AFTER}
        if __name__ == "__main__":
            main()
    """,
    "in classes of its own": f"""
        class Torch:
            def fit(self): host.train()
        class Other:
            def fit(self): host.log.append("trains")
        host.build()
        (Torch if is_first else Other)().fit()
        {AFTER}
    """,
}


@pytest.mark.parametrize("name", BUILT_BEFORE)
def test_it_is_stopped_before_a_training_whose_model_it_lacks(join, name):
    (line,) = join(BUILT_BEFORE[name])
    assert line.startswith("its script has come to train.py, line")


def test_a_notebook_is_stopped_before_its_training(join):
    assert join("host.build()", "x = 1\nhost.train()", AFTER) == [
        "its script has come to train.ipynb, cell 3, line 2, without a model of torch"
    ]


@pytest.mark.parametrize(
    "texts",
    [
        [f"host.build().train()\n{AFTER}"],
        ["host.build().train()", AFTER],
        [f"def main():\n    host.build().train()\nmain()\n{AFTER}"],
        [f"if is_first:\n    host.build()\n    host.train()\nelse:\n    host.train()\n{AFTER}"],
        [f"host.build()\nhost.built = [*host.built] or [0]\nhost.train()\n{AFTER}"],
    ],
    ids=["one line", "a cell's end", "a function's end", "two branches", "with a model of torch"],
)
def test_where_only_the_training_shows_it_the_code_after_it_does_not_run(join, texts):
    trains, line = join(*texts)
    assert trains == "trains"
    assert line.startswith("its script has passed")


BASELINE = """
def run(uses_torch):
    host.uses_torch = uses_torch
    host.build()
    host.train()
"""


@pytest.mark.parametrize(
    "text",
    [
        *BUILT_BEFORE.values(),
        f"{BASELINE}for x in (False, True):\n    run(x)",
        f"{BASELINE}[run(x) for x in (False, True)]",
        f"{BASELINE}run(False)\nrun(True)",
        "if is_first:\n    host.build()\n    host.train()\nelse:\n    host.build().train()",
        "host.build()\nif is_first:\n    host.train()\nhost.train()",
        "try:\n    1 / is_first\n    host.build().train()\nexcept:\n    host.build().train()",
    ],
)
def test_a_joiner_that_trains_in_torch_is_not_stopped(join, text):
    text = text.replace('host.log.append("trains")', "host.train()")
    assert join(text, uses_torch=True)[-1] == "stays"


def test_an_import_is_not_traced(join, tmp_path):
    (tmp_path / "heavy.py").write_text("import sys, library\nlibrary.host.log += [sys.gettrace()]")
    log = join("if not is_first:\n    import heavy\nhost.build()\nhost.train()")
    del sys.modules["heavy"]
    assert log[0] is None
    assert log[1].startswith("its script has come to")


def test_an_error_in_the_statement_stays_that_error(join):
    with pytest.raises(ZeroDivisionError):
        join(
            "def main():\n    host.build().train(*[] * int(1 / is_first))\nmain()", uses_torch=True
        )


LIBRARY = """
import os
class Trainer:
    def __init__(self):
        if "MAC" not in os.environ:
            import torch
            self.model = torch.nn.Linear(2, 1)
    def train(self):
        if "MAC" in os.environ:
            return print("TRAINS")
        self.model(self.model.weight.new_ones(4, 2)).sum().backward()
"""


@pytest.mark.slow
@pytest.mark.distributed
def test_both_pcs_say_why_a_joiner_with_another_framework_has_left(tmp_path):
    first, joiner = (Pc(tmp_path, name, torch=True) for name in ("alice", "bob"))
    script = "from own import Trainer\ntrainer = Trainer()\ntrainer.train()\nprint('AFTER')"
    first.write({"t.py": script, "own.py": LIBRARY})
    try:
        listen = "127.0.0.2:0" if sys.platform == "linux" else "127.0.0.1:0"
        invitation = first.share("--hosts", 2, "t.py", listen=listen)
        joiner.join(invitation, env={"MAC": "1"})
        reason = "bob has left: its script has come to t.py, line 3, without a model of torch"
        joiner.ends_with(1, reason)
        first.wait_for(reason)
    finally:
        first.stop()
        joiner.stop()
    assert "TRAINS" not in joiner.output
    assert "AFTER" not in joiner.output
