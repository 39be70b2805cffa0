"""A renamed private name of torch costs one feature."""

from __future__ import annotations

import re
import runpy
from pathlib import Path
from types import SimpleNamespace as Fake

import pytest
import torch

import thinwire
from thinwire._base import torch_internals as internals
from thinwire.errors import InputError
from thinwire.loop.gradients import watch_gradients


def test_this_torch_has_every_name_that_a_simulated_ddp_needs():
    assert [path for path in internals.SIMULATED_DDP if not internals.find(path)] == []


def test_no_other_file_imports_a_private_name_of_torch():
    private = re.compile(r"\btorch(\.\w+)*\._[a-zA-Z]|from torch\S* import (.*, )?_")
    files = Path(thinwire.__file__).parent.rglob("*.py")
    # A quoted name is the target of a patch, whose row in the registry says what its absence costs.
    texts = {f.name: re.sub(r'"torch\.[\w.]+"', "", f.read_text()) for f in files}
    assert [name for name, text in texts.items() if private.search(text)] == ["torch_internals.py"]


def test_without_private_names_the_module_imports_and_says_what_is_lost():
    with pytest.MonkeyPatch.context() as renamed:
        for name in (
            "_C._current_graph_task_id",
            "_C._is_any_autocast_enabled",
            "autograd.Variable._execution_engine",
            "utils._pytree.tree_leaves",
            "utils._pytree.tree_map",
            "utils._python_dispatch.TorchDispatchMode",
            "nn.modules.batchnorm._NormBase",
        ):
            renamed.delattr(f"torch.{name}")
        renamed.setattr(torch.Tensor, "_version", None)
        found = runpy.run_path(internals.__file__)
        with pytest.raises(InputError, match="TorchDispatchMode, so thinwire can't count"):
            found["TorchDispatchMode"]()
    with pytest.warns(UserWarning, match="_current_graph_task_id, so a wait") as said:
        assert found["graph_task_id"]() == found["graph_task_id"]() == -1
    assert len(said) == 1
    with pytest.warns(UserWarning, match=r"unless tw\.exchange"):
        found["version"](torch.ones(1))
    tree = {"a": [1, (2.0, 3)], "b": None}
    assert found["tree_leaves"](tree) == internals.tree_leaves(tree)
    assert found["tree_map_only"](int, str, tree) == {"a": ["1", (2.0, "3")], "b": None}
    assert found["NormBase"] is torch.nn.modules.batchnorm._NormBase


def test_clipping_warns_and_a_scaler_is_refused_when_their_names_are_gone(monkeypatch):
    monkeypatch.delattr(internals.CLIP)
    monkeypatch.delattr(internals.UNSCALE)
    with pytest.warns(UserWarning, match="has no torch") as warned:
        watch_gradients(loop := Fake(stops=[], body=Fake(comm=Fake(size=2))))
    try:
        assert "clipping sees only this rank's gradient" in str(warned[0].message)
        assert "_unscale_grads_" in str(warned[1].message)
        assert torch.GradScaler("cpu", enabled=False).scale(3) == 3
        with pytest.raises(InputError, match="can't use a GradScaler"):
            torch.GradScaler("cpu").scale(torch.ones(1))
    finally:
        for stop in loop.stops:
            stop()
