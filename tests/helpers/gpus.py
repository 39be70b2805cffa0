"""Gives NVIDIA GPUs to the programs that a test marked `device` starts, also in its fixtures.

    @pytest.mark.device                                 # one GPU
    @pytest.mark.device(gpus=2)                         # two
    @pytest.mark.device(standin="4090:1:200,3060:1.5")  # model : slowness : MiB, for each GPU

They are real if the machine has enough, and else those of tests/cuda_standin. With `standin`, they
are never real. pytest's own process doesn't use them.
"""

from __future__ import annotations

import contextlib
import functools
import multiprocessing
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import standin

from thinwire.hosts import _cards

# conftest.py hides the GPUs from all other tests, after this module is imported. The workers of
# pytest-xdist start later than that, so a variable keeps the user's choice for them.
_VISIBLE = os.environ.setdefault("GPUS_OF_TESTS", os.environ.get("CUDA_VISIBLE_DEVICES", "all"))


@functools.cache
def _real_gpus() -> list[str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        if _VISIBLE != "all":
            patch.setenv("CUDA_VISIBLE_DEVICES", _VISIBLE)
        return [gpu.card for gpu in _cards.all_cards() if gpu.name.startswith("cuda")]


def variables_for(mark: pytest.Mark) -> dict[str, str]:
    """Those that give a program the GPUs of this mark. Skips the test if nothing can."""
    if mark.args or mark.kwargs.keys() - {"gpus", "standin"}:
        raise pytest.UsageError("the mark `device` takes only the keywords gpus and standin")
    count, models = mark.kwargs.get("gpus", 1), mark.kwargs.get("standin")
    if not models and len(_real_gpus()) >= count:
        # The tests compare weights more closely than TF32 computes them.
        return {"CUDA_VISIBLE_DEVICES": ",".join(_real_gpus()[:count]), "NVIDIA_TF32_OVERRIDE": "0"}
    if reason := standin.why_unavailable():
        pytest.skip(reason if models else f"too few GPUs, and {reason}")
    return standin.variables() | {"STANDIN_GPUS": models or ",".join(["4090"] * count)}


def become_host(rank: int) -> None:
    """In a test's program, before CUDA starts: be a PC of its own, with one of the test's GPUs."""
    os.environ.update(LOCAL_RANK="0", LOCAL_WORLD_SIZE="1", GROUP_RANK=str(rank))
    os.environ["CUDA_VISIBLE_DEVICES"] = visible_gpus()[rank]


def take_workspaces() -> None:
    """Before the first product: cuBLAS's workspaces are taken for good, so no later peak has them.

    There is one for each thread that multiplies. By default, torch takes one for each product.
    """
    import torch

    os.environ["TORCH_CUBLAS_WORKSPACE_CACHE"] = "1"
    torch.nn.Linear(4, 4).cuda()(torch.ones(2, 4).cuda()).sum().backward()


def visible_gpus() -> list[str]:
    """The present test's GPUs, as words for CUDA_VISIBLE_DEVICES."""
    if visible := os.environ.get("CUDA_VISIBLE_DEVICES"):
        return visible.split(",")
    return [str(index) for index, _ in enumerate(os.environ["STANDIN_GPUS"].split(","))]


_LENT = pytest.StashKey[contextlib.ExitStack]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item: pytest.Item) -> Iterator[None]:
    """A fixture would come too late for the fixtures of the test's module."""
    if mark := item.get_closest_marker("device"):
        variables = variables_for(mark)
        if not hasattr(os, "fork"):
            pytest.skip("the programs of these tests are forked")
        from warm import programs

        stack = item.stash[_LENT] = contextlib.ExitStack()
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        for name, value in variables.items():
            patch.setenv(name, value)
        spawning = multiprocessing.get_context("spawn")  # the one fork server sees no GPU
        patch.setattr("thinwire.testing.processes.fork_context", lambda: spawning)
        stack.enter_context(programs.with_gpus())
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Iterator[None]:
    with item.stash.get(_LENT, contextlib.ExitStack()):
        return (yield)


@pytest.fixture(scope="session")
def _gpu_labs() -> Iterator[dict]:
    yield (labs := {})
    for lab in labs.values():
        lab.close()


_FRAMEWORKS = """
import importlib.util
from warm import without_starting_cuda
with without_starting_cuda():
    from transformers import LlamaForCausalLM, Trainer
    if importlib.util.find_spec("lightning"):
        import lightning
"""


@pytest.fixture
def gpu_share(request: pytest.FixtureRequest, _gpu_labs: dict, tmp_path: Path) -> Callable:
    """`share_lab.Lab.run` in the test's folder. Each host sees one of the test's GPUs, in turn.

    `visible={"first": "0,1", "bob": ""}` changes that, and `python` sees what the first host sees.
    If the test has the fixture `frameworks`, Transformers and Lightning are imported already.
    """
    from share_lab import JOINERS, Lab

    assert request.node.get_closest_marker("device"), "gpu_share needs the mark `device`"
    setup = ""
    if "frameworks" in request.fixturenames:
        request.getfixturevalue("frameworks")
        setup = _FRAMEWORKS
    kind = setup, "STANDIN_GPUS" in os.environ
    if kind not in _gpu_labs:
        with pytest.MonkeyPatch.context() as patch:
            for name in _standin_settings():  # they are this test's, and the lab outlives it
                patch.delenv(name)
            _gpu_labs[kind] = Lab(setup)

    def run(*texts, visible=None, folder=tmp_path, **settings):
        gpus = visible_gpus()
        variables = {}
        for position, host in enumerate(["first", *JOINERS]):
            indices = (visible or {}).get(host, str(position % len(gpus)))
            own = ",".join(gpus[int(index)] for index in indices.split(",") if index)
            variables[host] = _standin_settings() | {"CUDA_VISIBLE_DEVICES": own}
        variables["python"] = variables["first"]
        return _gpu_labs[kind].run(folder, *texts, variables=variables, **settings)

    return run


def _standin_settings() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.startswith("STANDIN_")}
