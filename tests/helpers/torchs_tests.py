"""Runs PyTorch's own `distributed_test`, from the installed torch, on thinwire's backend.

torch starts new processes for each test. Here the same ranks run all tests, each in a new default
group. `torchs_tests_left_out.txt` names those that aren't run. To compare with gloo or NCCL:

    python tests/helpers/torchs_tests.py gloo 3 torch [NAME ...]
"""

import contextlib
import faulthandler
import fnmatch
import importlib.util
import os
import sys
import tempfile
import time
import traceback
import types
import unittest
import warnings
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from thinwire.testing.processes import run_processes
from thinwire.wire import process_group

PASSED, SKIPPED = "passed", "skipped by torch"

_LONGEST = 180
"""Seconds for one test. Then the ranks end with the stacks of their threads."""


def left_out(backend):
    """The patterns of names."""
    lines = Path(__file__).with_name("torchs_tests_left_out.txt").read_text("utf-8").splitlines()
    rows = [line.split() for line in lines if line and not line.startswith("#")]
    return [pattern for backends, pattern in rows if backend in backends.split(",")]


def _import_tests():
    if importlib.util.find_spec("expecttest") is None:  # torch needs only its base class here
        sys.modules["expecttest"] = types.SimpleNamespace(TestCase=unittest.TestCase)
    from torch.testing._internal.distributed import distributed_test

    # The profiler doesn't see thinwire's backend. The same tests still check the values.
    for name, backends in vars(distributed_test).items():
        if name.endswith("PROFILING_SUPPORTED_BACKENDS"):
            backends.clear()
    distributed_test.HAS_TORCHVISION = False  # or some add a ResNet-50, which takes many minutes
    return distributed_test


class _Barrier:
    """torch's own looks at files ten times a second, which would take most of the time."""

    def __init__(self, store, size):
        self._store = store
        self._size = size
        self._count = 0

    def __call__(self, wait_for=None, timeout=60):
        self._count += 1
        if self._store.add(f"arrived {self._count}", 1) == (wait_for or self._size):
            self._store.set(f"open {self._count}", "")
        self._store.wait([f"open {self._count}"], timedelta(seconds=max(timeout, 60)))


def _run_one(module, tests, name, store, rank, size):
    case = tests(name)
    case.rank = rank
    case.file_name = os.path.join(os.environ["TEMP_DIR"], name)
    case._barrier = _Barrier(dist.PrefixStore("barrier", store), size)
    if getattr(getattr(tests, name), "__unittest_skip__", False):
        return SKIPPED
    timeout = timedelta(seconds=module.CUSTOM_PG_TIMEOUT.get(name, module.default_pg_timeout))
    group_store = dist.PrefixStore("group", store)
    dist.init_process_group(
        module.BACKEND, store=group_store, rank=rank, world_size=size, timeout=timeout
    )
    assert dist.get_backend() == module.BACKEND
    assert (dist.group.WORLD.name() == "thinwire") is (os.environ["THINWIRE_BACKEND"] != "torch")
    variables = dict(os.environ)
    torch.manual_seed(1234)
    try:
        getattr(case, name)()
        outcome = PASSED
    except unittest.SkipTest:
        outcome = SKIPPED
    except SystemExit as end:
        is_skip = any(end.code == skip.exit_code for skip in module.TEST_SKIPS.values())
        outcome = SKIPPED if is_skip else traceback.format_exc()
    except Exception:
        outcome = traceback.format_exc()
    if outcome in (PASSED, SKIPPED):  # otherwise the end of the group frees the other ranks
        with contextlib.suppress(RuntimeError):
            _Barrier(dist.PrefixStore("end", store), size)()
    else:
        store.set("end/open 1", "")
    if dist.is_initialized():
        dist.destroy_process_group()
    os.environ.clear()
    os.environ.update(variables)
    dist.set_debug_level_from_env()
    return outcome


def _rank(rank, size, patterns):
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    process_group.shown_backend = lambda offers: ""  # torch's name, as under `run --hosts`
    process_group.tell = lambda text: None
    module = _import_tests()
    tests = type("Tests", (module.TestDistBackend, module.DistributedTest._DistTestBase), {})
    names = [name for name in dir(tests) if name.startswith("test_")]
    if patterns:
        names = [name for name in names if any(fnmatch.fnmatch(name, x) for x in patterns)]
    else:
        for pattern in left_out(module.BACKEND):
            names = [name for name in names if not fnmatch.fnmatch(name, pattern)]
    store = dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
    outcomes = {}
    for name in names:
        began = time.monotonic()
        faulthandler.dump_traceback_later(_LONGEST, exit=True)
        outcomes[name] = _run_one(module, tests, name, dist.PrefixStore(name, store), rank, size)
        if outcomes[name] != SKIPPED and (rank == 0 or outcomes[name] != PASSED):
            last_line = outcomes[name].strip().splitlines()[-1][:300]
            print(
                f"{time.monotonic() - began:5.1f} s, rank {rank}, {name}: {last_line}", flush=True
            )
    return outcomes


def run(backend, size, setting="thinwire", patterns=()):
    """Return the names of the tests that have passed on all ranks, and the others' tracebacks."""
    with tempfile.TemporaryDirectory() as folder:
        env = {"BACKEND": backend, "THINWIRE_BACKEND": setting, "TEMP_DIR": folder}
        env |= {"LOCAL_WORLD_SIZE": str(size), "INIT_METHOD": f"file://{folder}/store"}
        env["PYTORCH_PRINT_REPRO_ON_FAILURE"] = "0"
        Path(folder, "test_dir").mkdir()
        ranks = run_processes(_rank, size, patterns, env=env, deadline=900)
    assert all(isinstance(outcomes, dict) for outcomes in ranks), ranks
    passed = [name for name in ranks[0] if all(outcomes[name] == PASSED for outcomes in ranks)]
    failures = {
        f"{name} on rank {rank}": outcome
        for rank, outcomes in enumerate(ranks)
        for name, outcome in outcomes.items()
        if outcome not in (PASSED, SKIPPED)
    }
    return passed, failures


if __name__ == "__main__":
    passed, failures = run(sys.argv[1], int(sys.argv[2]), sys.argv[3], sys.argv[4:])
    print(*(f"{name}\n{text}" for name, text in failures.items()), sep="\n")
    print(f"{len(passed)} passed, {len(failures)} failures")
