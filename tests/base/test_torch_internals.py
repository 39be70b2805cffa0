"""Patches of torch come off again, and a renamed private name costs one feature."""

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


def test_this_torch_has_every_name_and_the_page_every_patch():
    assert [
        p for p in (*internals.PATCHES, *internals.SIMULATED_DDP) if not internals.find(p)
    ] == []
    page = (Path(__file__).parents[2] / "docs/reference/torch.md").read_text()
    assert [p for p in internals.PATCHES if ".".join(p.split(".")[-2:]) not in page] == []


def test_no_other_file_imports_a_private_name_of_torch():
    private = re.compile(r"\btorch(\.\w+)*\._[a-zA-Z]|from torch\S* import (.*, )?_")
    files = Path(thinwire.__file__).parent.rglob("*.py")
    assert [f.name for f in files if private.search(f.read_text())] == ["torch_internals.py"]


def test_no_other_file_assigns_to_a_name_of_torch():
    assigns = re.compile(r"setattr\((torch|dist|c10d|parallel)\b|^ *(torch|dist)(\.\w+)+ = ", re.M)
    files = Path(thinwire.__file__).parent.rglob("*.py")
    assert [f.name for f in files if assigns.search(f.read_text())] == []
    assert [p for p in internals.OVERWRITTEN if not internals.find(p)] == []


@pytest.mark.parametrize("first", [0, 1])
def test_patches_are_undone_in_any_order(first):
    before, scaler = torch.GradScaler.scale, torch.GradScaler("cpu", enabled=False)
    undo = [
        internals.patch("GradScaler.scale", lambda plain, *args, n=n: [*plain(*args), n])
        for n in range(2)
    ]
    assert scaler.scale([]) == [0, 1]
    undo[first]()
    assert scaler.scale([]) == [1 - first]
    undo[1 - first]()
    assert torch.GradScaler.scale is before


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
    monkeypatch.delattr(f"torch.{internals.CLIP}")
    monkeypatch.delattr(f"torch.{internals.UNSCALE}")
    with pytest.warns(UserWarning, match="clipping sees only this rank's gradient"):
        stop = watch_gradients(Fake(body=Fake(comm=Fake(size=2))))
    try:
        assert torch.GradScaler("cpu", enabled=False).scale(3) == 3
        with pytest.raises(InputError, match="can't use a GradScaler"):
            torch.GradScaler("cpu").scale(torch.ones(1))
    finally:
        stop()
