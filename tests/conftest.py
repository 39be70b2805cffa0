"""What all tests share."""

from __future__ import annotations

import contextlib
import functools
import gc
import importlib.util
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
from _pytest.assertion import rewrite

HERE = Path(__file__).parent
sys.path += [str(HERE / "helpers"), str(HERE / "cuda_standin")]


def module_at(file: Path) -> ModuleType:
    """A script that is in no package."""
    spec = importlib.util.spec_from_file_location(file.stem, file)
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[file.stem] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def docs_module(name: str) -> ModuleType:
    """A script of tools/."""
    return module_at(HERE.parent / "tools" / f"{name}.py")


tiers = module_at(HERE / "tiers.py")

if sys.platform == "win32":  # under `make test-windows`; nothing can be forked there
    programs: Any = SimpleNamespace(install=lambda: None)
else:
    programs = (sys.modules.get("warm") or module_at(HERE / "warm.py")).programs


def pytest_configure(config: pytest.Config) -> None:
    """A survived error fails its test, and a test marked `device` gets GPUs."""
    config.pluginmanager.import_plugin("survived_errors")
    config.pluginmanager.import_plugin("gpus")


def pytest_sessionstart(session: pytest.Session) -> None:
    """Processes of tests, and the workers of pytest-xdist, are forked with torch imported."""
    # Where a shell has started this in the background, Ctrl-C is ignored, and by all it starts.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if hasattr(signal, "SIGHUP"):  # the same under nohup
        signal.signal(signal.SIGHUP, signal.SIG_DFL)
    # Examples and frameworks take any card that they see, and tests expect the CPU's bits.
    os.environ["CUDA_VISIBLE_DEVICES"] = ""
    # With torch and all tests in memory, the default of 700 spends a tenth of the time collecting.
    gc.set_threshold(50_000)
    programs.install()
    programs.active = bool(getattr(session.config.option, "numprocesses", 0))
    if programs.active and not sys.dont_write_bytecode:
        programs.begin()
        _rewrite_asserts(session.config)


def _rewrite_asserts(config: pytest.Config) -> None:
    """Fill pytest's cache of test modules while the server imports, or each worker would do it."""
    for file in HERE.rglob("test_*.py"):
        cached = rewrite.get_cache_dir(file) / (file.stem + rewrite.PYC_TAIL)
        with contextlib.suppress(Exception):  # the workers then do it, and report what is wrong
            if rewrite._read_pyc(file, cached) is None:
                cached.parent.mkdir(exist_ok=True)
                stamp, code = rewrite._rewrite_test(file, config)
                rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, stamp, cached)


def pytest_collection_finish() -> None:
    """The tests stay to the end, so no collection of garbage need go through them."""
    gc.collect()
    gc.freeze()


def pytest_sessionfinish() -> None:
    """pytest collects five times more, for errors in finalizers: let the rest be small."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """More than cores with tests of several processes, which wait as long as they compute."""
    return (os.cpu_count() or 1) + ("not distributed" not in config.option.markexpr)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Where a mark says so, the programs of a test and of all its fixtures start warm."""
    programs.active = any(item.get_closest_marker(m) for m in ("distributed", "warm", "device"))


@pytest.fixture(scope="session")
def _state_folders(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(folder := tmp_path_factory.mktemp("state")))
        yield folder


@pytest.fixture(autouse=True)
def _own_state(_state_folders: Path) -> Iterator[None]:
    """No test sees the ledgers and saved clocks of the user or of another test."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(_state_folders / uuid.uuid4().hex))
        yield


@pytest.fixture
def frameworks(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The programs that a test starts, by `run_processes` too, have the frameworks imported."""
    spawning = multiprocessing.get_context("spawn")
    monkeypatch.setattr("thinwire.testing.processes.fork_context", lambda: spawning)
    with programs.with_frameworks():
        yield


@pytest.fixture
def reserved_port() -> Iterator[int]:
    """A port that the system gives to nobody else. A server with SO_REUSEADDR can listen there."""
    with socket.socket() as held:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


@pytest.fixture
def num_hosts() -> int:
    return 2


@pytest.fixture(scope="module")
def _host_groups() -> Iterator[dict[int, Any]]:
    groups: dict[int, Any] = {}
    yield groups
    for group in groups.values():
        group.close()


@pytest.fixture
def on_hosts(
    request: pytest.FixtureRequest,
    frameworks: None,
    tmp_path: Path,
    num_hosts: int,
    _host_groups: dict[int, Any],
) -> Iterator[Any]:
    """The test's function runs on several ranks: see `helpers/host_processes.py`."""
    from host_processes import HostProcesses

    if num_hosts not in _host_groups:
        _host_groups[num_hosts] = HostProcesses(request.path, num_hosts)
    yield _host_groups[num_hosts]
    if not _host_groups[num_hosts].usable:
        _host_groups.pop(num_hosts).close()


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Call a test with the fixture `on_hosts` there, and not here."""
    fixtures = pyfuncitem.funcargs
    if "on_hosts" not in fixtures:
        return None
    parameters = pyfuncitem.callspec.params if hasattr(pyfuncitem, "callspec") else {}
    fixtures["on_hosts"].run(pyfuncitem.originalname, parameters, fixtures["tmp_path"])
    return True


@functools.cache
def _addresses(host: str) -> list[str]:
    ask = "import socket, sys; print(*socket.gethostbyname_ex(sys.argv[1])[2])"
    words, env = [sys.executable, "-S", "-c", ask, host], os.environ | {"RES_OPTIONS": ""}
    return subprocess.run(words, env=env, capture_output=True, text=True).stdout.split()


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets a test reach Hugging Face. `make test` turns DNS off for good, so a child asks."""
    if not _addresses("huggingface.co"):
        pytest.skip("no model hub answers")
    plain = socket.getaddrinfo

    def look_up(host: str | None, *args: Any, **kwargs: Any) -> Any:
        return plain(host and [*_addresses(host), host][0], *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Reject a line of the support table that its page has no place for. Put the pages of the
    manual first: they take longest, and at the end other workers would have nothing left to do."""
    tiers.mark_second_tier(config, items)
    tiers.thin_out_grids(config, items)
    items.sort(key=lambda item: item.path.name != "test_docs.py")
    support = None
    for item in items:
        for mark in item.iter_markers("support"):
            support = support or docs_module("support")
            area, what, outcome = mark.args
            if area not in support.AREAS or outcome not in support.OUTCOMES or not what:
                valid = f"areas {support.AREAS}, outcomes {support.OUTCOMES}"
                raise pytest.UsageError(f"{item.nodeid}: support{mark.args}; valid: {valid}")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """After `pytest -m support`: the table, with what each test has just found."""
    if terminalreporter.config.option.markexpr != "support":
        return
    found = {
        report.nodeid.partition("[")[0].rpartition("::")[2]: outcome
        for outcome in ("passed", "skipped", "failed", "error")
        for report in terminalreporter.stats.get(outcome, ())
    }
    for line in _table(found):
        terminalreporter.write_line(line)


def _table(found: dict[str, str]) -> Iterator[str]:
    area = ""
    for row in docs_module("support").rows():
        if row.area != area:
            area = row.area
            yield f"\n{area}"
        seen = found.get(row.test, "not run")
        yield f"  {row.what:<78} {row.outcome if seen == 'passed' else seen.upper()}"
