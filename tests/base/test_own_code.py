"""All features have one rule for what is the script's own code."""

import json
import sys
import types

import pytest
import torch

from thinwire._base.own_code import is_own_module, is_programs, is_scripts_own
from thinwire.share._script.globals import is_of_script

SITE = "/env/lib/site-packages"

MODULES = {
    "a script": ("__main__", "/lab/train.py", True),
    "a notebook": ("__main__", None, True),
    "a module of the script": ("nets.small", "/lab/nets/small.py", True),
    "a folder that only sounds installed": ("nets", "/my-site-packages-test/nets.py", True),
    "an installed module after -m": ("__main__", f"{SITE}/lab/train.py", True),
    "that module in a spawned worker": ("__mp_main__", f"{SITE}/lab/train.py", True),
    "an installed command": ("trl.cli", f"{SITE}/trl/cli.py", False),
    "a package of Debian": ("yaml", "/usr/lib/python3/dist-packages/yaml/__init__.py", False),
    "an environment inside the project": ("timm", "/lab/.venv/site-packages/timm.py", False),
    "the standard library": ("json.decoder", json.decoder.__file__, False),
    "a clone of torch": ("torch.nn", "/lab/pytorch/torch/nn/__init__.py", False),
    "a clone of transformers": ("transformers.trainer", "/lab/transformers/trainer.py", False),
    "Inductor's cache": ("torch._inductor.runtime.compile_tasks.cabc", "/cache/cabc.py", False),
    "a module without a file": ("made_up", None, False),
}


def frame_in(variables, file="<string>"):
    exec(compile("import sys; frame = sys._getframe()", file, "exec"), variables)
    return variables.pop("frame")


@pytest.fixture
def answers(monkeypatch):
    """Asks by a module's variables, by its frame and by its name."""

    def ask(name, file):
        module = types.ModuleType(name)
        if file is not None:
            module.__file__ = file
        frame = frame_in(vars(module), file or "<cell 1>")
        with monkeypatch.context() as patches:
            patches.setitem(sys.modules, name, module)
            by_name = is_of_script.__wrapped__(name)
        return [is_own_module(vars(module)), is_scripts_own(frame), by_name]

    return ask


@pytest.mark.parametrize("case", MODULES)
def test_a_module_its_frame_and_its_name_get_one_answer(answers, case):
    name, file, is_own = MODULES[case]
    assert answers(name, file) == [is_own] * 3


def test_a_package_that_was_installed_into_any_folder_is_a_library(answers, tmp_path):
    (tmp_path / "lib-1.dist-info").mkdir()
    (tmp_path / "lib-1.dist-info/RECORD").write_text("lib/__init__.py,,\nlib/a/b.py,,\n")
    assert answers("lib", str(tmp_path / "lib/__init__.py")) == [False] * 3
    assert answers("lib.a.b", str(tmp_path / "lib/a/b.py")) == [False] * 3
    assert answers("nets", str(tmp_path / "nets.py")) == [True] * 3


def test_the_code_of_a_graph_is_not_the_scripts():
    frames = []

    def note():
        frames.append(sys._getframe(1))

    graph = torch.fx.Graph()
    graph.output(graph.call_function(note))
    torch.fx.GraphModule(torch.nn.Module(), graph)()
    assert frames[0].f_code.co_filename.startswith("<eval_with_key>")
    assert not is_scripts_own(frames[0])


def test_code_from_exec_belongs_to_the_module_in_which_it_runs():
    """As the `__init__` of a dataclass does."""
    assert is_scripts_own(frame_in({"__name__": "nets", "__file__": "/lab/nets.py"}))
    assert not is_scripts_own(frame_in({"__name__": "trl", "__file__": f"{SITE}/trl.py"}))


@pytest.mark.parametrize(
    ("name", "file", "belongs"),
    [
        ("trl.cli", f"{SITE}/trl/cli.py", True),
        ("transformers.trainer", "/lab/transformers/trainer.py", True),
        ("profile", "/lab/profile.py", True),
        ("torch.nn", f"{SITE}/torch/nn/__init__.py", False),
        ("json.decoder", json.decoder.__file__, False),
    ],
)
def test_a_program_includes_its_libraries_above_torch(name, file, belongs):
    assert is_programs(frame_in({"__name__": name, "__file__": file}, file)) is belongs
