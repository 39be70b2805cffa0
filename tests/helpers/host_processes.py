"""Runs a test's function on several ranks, each a host with a folder of its own.

    pytestmark = pytest.mark.usefixtures("on_hosts")

    def test_all_ranks_end_with_one_model(): ...

One group of processes serves all tests of a module, and has torch's default group on gloo. A test
may take its own parameters, `tmp_path` (which the hosts share) and `monkeypatch`. The parameter or
fixture `num_hosts` sets the number of ranks. After a failure, the next test gets new processes.
"""

from __future__ import annotations

import ast
import contextlib
import gc
import inspect
import multiprocessing
import os
import sys
import time
import traceback
import warnings
from multiprocessing.connection import wait
from pathlib import Path
from types import ModuleType

import pytest
import torch
import torch.distributed as dist
from _pytest.assertion.rewrite import rewrite_asserts

from thinwire.wire.store import host_store

DEADLINE = 600.0
"""Seconds for one test."""

_AFTER_FAILURE = 3.0
"""Seconds for the other ranks to report, since the first report may be only a consequence."""


class HostProcesses:
    """The ranks for the tests of one file."""

    def __init__(self, file, size):
        self._store, self._pipes, self._processes = host_store("127.0.0.1"), [], []
        context = multiprocessing.get_context("spawn")
        for rank in range(size):
            ours, theirs = context.Pipe()
            process = context.Process(
                target=_serve, args=(theirs, file, rank, size, self._store.port)
            )
            process.start()
            theirs.close()
            self._pipes.append(ours)
            self._processes.append(process)
        self.usable = True

    def run(self, name, arguments, folder):
        """Call a test on all ranks, and fail with the traceback of each rank that failed."""
        self.usable, failures, grouped = False, [], True
        for pipe in self._pipes:
            pipe.send((name, arguments, folder))
        running, until = list(self._pipes), time.monotonic() + DEADLINE
        while running and (ready := wait(running, max(0.0, until - time.monotonic()))):
            for pipe in ready:
                running.remove(pipe)
                try:
                    failure, grouped = pipe.recv()
                except (EOFError, OSError):
                    failure = "its process has ended"
                if failure:
                    failures.append(f"rank {self._pipes.index(pipe)}: {failure}")
                    until = min(until, time.monotonic() + _AFTER_FAILURE)
        failures += [f"rank {self._pipes.index(pipe)}: still running" for pipe in running]
        if failures:
            pytest.fail("\n".join(failures), pytrace=False)
        self.usable = grouped

    def close(self):
        for process in self._processes:
            process.kill()
            process.join()


def _serve(pipe, file, rank, size, port):
    os.environ.update(
        RANK=str(rank), GROUP_RANK=str(rank), WORLD_SIZE=str(size), LOCAL_RANK="0",
        LOCAL_WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), OMP_NUM_THREADS="1",
        TORCHELASTIC_RUN_ID="test", TORCHELASTIC_USE_AGENT_STORE="True",
    )  # fmt: skip
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    warnings.filterwarnings("error", "thinwire: ")
    _import_with_values(Path(__file__).with_name("framework_hosts.py"))
    tests = _import_with_values(file)
    dist.init_process_group("gloo")
    while True:
        name, arguments, folder = pipe.recv()
        test, failure = getattr(tests, name), ""
        gc.freeze()  # or each Trainer's collections walk through all that is imported
        (own := folder / f"host{rank}").mkdir()
        with contextlib.chdir(own), pytest.MonkeyPatch.context() as monkeypatch:
            known = arguments | {"tmp_path": folder, "monkeypatch": monkeypatch}
            try:
                test(**{key: known[key] for key in inspect.signature(test).parameters})
            except BaseException:
                failure = traceback.format_exc()
        pipe.send((failure, dist.is_initialized()))


def _import_with_values(file):
    """Import a file so that its failed asserts show their values, as they do in pytest itself."""
    module, source = ModuleType(file.stem), file.read_bytes()
    module.__file__, sys.modules[file.stem] = str(file), module
    rewrite_asserts(tree := ast.parse(source), source, str(file))
    exec(compile(tree, file, "exec", dont_inherit=True), vars(module))
    return module
