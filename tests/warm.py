"""Python programs that start with their libraries imported.

Importing torch, and its compiler with the first optimizer, costs each process five seconds of a
core: most of what the tests of commands and launchers took. After `programs.install()`, a program
that this process starts with its own interpreter, by `subprocess` or `multiprocessing`, is forked
from a server that has done so. What it starts itself comes warm, too: torchrun's ranks.

It is a child of the process that started it, as any other: with its pid, exit code, streams,
descriptors, folder, environment, signals and group. What differs: all share the order of sets of
words, the system shows the server's command line for them, imports have no effects or costs
that a test could see, and `gc.get_freeze_count()` stays what it was in the server.

A program starts afresh where it asks for something that is settled when an interpreter starts
(options, variables like `OMP_NUM_THREADS`), in the hands of another program (a shell), and
elsewhere than on Linux. Folders may be added to `PYTHONPATH`, also with a `sitecustomize`, unless
they hide a loaded module.

Frameworks cost five seconds more. Within `programs.with_frameworks()`, programs come from a second
server that has imported them, too. Within `programs.with_gpus()`, they come from servers that see
the GPUs and haven't started CUDA, which no fork could use then.
"""

from __future__ import annotations

import _posixsubprocess
import atexit
import contextlib
import ctypes
import gc
import importlib
import io
import json
import linecache
import locale
import os
import pkgutil
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

__all__ = ["programs", "without_starting_cuda"]

ELASTIC = "torch.distributed.elastic"
LIBRARIES = (
    *("sklearn.datasets", "torch.utils.data", "torch.distributed.launcher.api"),
    *(f"{ELASTIC}.agent.server.local_elastic_agent", f"{ELASTIC}.rendezvous.registry"),
    *("thinwire.cli.main", "thinwire.report", "thinwire.run.experiment", "thinwire.tasks"),
    *(
        "thinwire.wire.sockets",
        "thinwire.run._simulated.guest",
        "thinwire.run._tasks.real",
        "thinwire.run._simulated.script",
    ),
    *("thinwire.compress._numba", "thinwire.loop", "thinwire.testing.processes", "pytest"),
    *("thinwire.run._unedited.rank", "thinwire.hosts.first", "thinwire.hosts.joiner"),
    *(
        "thinwire.collectives._backend.group",
        "thinwire.compress._numba_changes",
        "torch.utils.flop_counter",
    ),
    *("networkx", "cryptography.x509", "safetensors.torch", "safetensors.numpy"),
)
FRAMEWORKS = ("peft", "peft.tuners.lora.bnb", "torchmetrics", "datasets")
"""What the trainers spend their import on. They themselves stay out: Lightning reads its rank on
import, and thinwire patches and recognizes them by their import."""
STARTS_CUDA = "peft.tuners.lora.bnb"
"""bitsandbytes asks for the properties of a GPU when it is imported."""
SETTLED = ("PYTHON", "OMP_", "MKL_", "GOMP_", "LD_", "MALLOC_", "GLIBC_", "TORCH_", "LC_",
           "LANG", "LOGLEVEL", "NUMBA_")  # fmt: skip
"""Variables that are read when an interpreter starts or a library is imported."""
SETTLED_BY_FRAMEWORKS = (*SETTLED, "HF_")
UNSETTLED = ("PYTHONUNBUFFERED=", "PYTHONPATH=", "PYTHONIOENCODING=utf-8", "TORCH_NCCL",
             "TORCH_DISABLE_SHARE", "TORCH_CPP_LOG_LEVEL=ERROR")  # fmt: skip
"""Exceptions that a copy follows, or reads later. With the last, it only prints more than asked."""
HELD = {signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT}
"""Signals that reach a whole group: a server outlives them, and ends with the one it serves."""
PATH = [folder for folder in sys.path if folder != str(Path(__file__).parent)]
PYTHONPATH = os.environ.get("PYTHONPATH", "")
YOUNG_OBJECTS = 50_000
"""Between two collections. With Python's 700, they take a quarter of the time of imports."""
PDEATHSIG, CHILD_SUBREAPER = 1, 36


def prctl(option: int, value: int) -> None:
    ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


@dataclass(frozen=True)
class Order:
    """A program to become, and its place."""

    command: list[str]
    network: str
    host_setup: list[str]
    variables: dict[str, str]
    folder: str
    descriptors: list[int]
    new_session: bool
    group: int
    umask: int
    masked: list[int]
    ignored: list[int]


class Server:
    """The asking end: programs are started by the process that made it."""

    def __init__(self, line: socket.socket | None = None):
        self.active = True
        self._line = line
        self._others: dict[tuple[Any, ...], socket.socket] = {}
        self._has_gpus = False
        self._servers: list[subprocess.Popen[bytes]] = []
        self._owner = os.getpid()
        self._lock = threading.Lock()
        self._fork_exec: Callable[..., int] = _posixsubprocess.fork_exec
        copied = sys.modules if line else ()
        self._names = SETTLED_BY_FRAMEWORKS if "huggingface_hub" in copied else SETTLED
        self._settled = _settled(os.environ, self._names)

    def install(self) -> None:
        """From now on, what this process starts comes from here where that is possible."""
        if sys.platform == "linux" and sys.version_info >= (3, 11):
            _posixsubprocess.fork_exec = subprocess._fork_exec = self._start  # pyright: ignore

    def begin(self) -> None:
        """Have the server begin to import; returns at once."""
        if self._line is None:
            self._line = self._server(False, LIBRARIES)

    @contextlib.contextmanager
    def with_frameworks(self) -> Iterator[None]:
        """Within, programs have FRAMEWORKS imported as well."""
        self.begin()
        libraries = tuple(x for x in FRAMEWORKS if not (self._has_gpus and x == STARTS_CUDA))
        with self._other_server(True, libraries, SETTLED_BY_FRAMEWORKS):
            yield

    @contextlib.contextmanager
    def with_gpus(self) -> Iterator[None]:
        """Within, programs come from a server that was started with the present variables."""
        self._has_gpus = True
        try:
            with self._other_server(False, LIBRARIES, SETTLED):
                yield
        finally:
            self._has_gpus = False

    @contextlib.contextmanager
    def _other_server(
        self, warm: bool, libraries: tuple[str, ...], names: tuple[str, ...]
    ) -> Iterator[None]:
        plain = self._line, self._names, self._settled
        settled = _settled(os.environ, names)
        if (libraries, settled) not in self._others:
            self._others[libraries, settled] = self._server(warm, libraries)
        self._line = self._others[libraries, settled]
        self._names, self._settled = names, settled
        try:
            yield
        finally:
            self._line, self._names, self._settled = plain

    def _server(self, warm: bool, libraries: Sequence[str]) -> socket.socket:
        ours, theirs = socket.socketpair()
        active, self.active = self.active, warm
        words = [sys.executable, __file__, str(theirs.fileno()), *libraries]
        env = os.environ | {"PYTHONPATH": PYTHONPATH}
        self._servers.append(subprocess.Popen(words, env=env, pass_fds=[theirs.fileno()]))
        self.active = active
        theirs.close()
        return ours

    def _start(self, *asked: Any) -> int:
        # A process has one fork server, which outlives the test that happens to start it.
        lasting = "multiprocessing.forkserver" in str(asked[0])
        wanted = (self.active or lasting) and os.getpid() == self._owner
        order = self._order(*asked) if wanted else None
        if order is None:
            return self._fork_exec(*asked)
        order, sent = order
        with self._lock:
            self.begin()
            assert self._line is not None
            data = json.dumps(asdict(order)).encode()
            # The server's child loses its parent at once, and falls to this process.
            prctl(CHILD_SUBREAPER, 1)
            try:
                socket.send_fds(self._line, [len(data).to_bytes(8, "little")], sent)
                self._line.sendall(data)
                return int.from_bytes(_receive(self._line, 8), "little")
            finally:
                prctl(CHILD_SUBREAPER, 0)

    def _order(
        self, args: Sequence[Any], executables: Sequence[bytes], close_fds: bool,
        keep: Sequence[int], folder: Any, env: Sequence[bytes] | None, stdin: int, _0: int,
        _1: int, stdout: int, _2: int, stderr: int, _errors: int, errors: int, _restore: bool,
        new_session: bool, group: int, gid: Any, gids: Any, uid: Any, umask: int, before: Any,
        *_rest: Any,
    ) -> tuple[Order, list[int]] | None:  # fmt: skip
        """What the arguments of `_posixsubprocess.fork_exec` ask for, and the descriptors to send;
        None: an interpreter must be started."""
        command, network, host_setup = list(map(os.fsdecode, args)), "", []
        executable = os.fsdecode(executables[0])
        if command[:3] == ["ip", "netns", "exec"]:
            network, executable, command = command[3], command[4], command[4:]
            if command[:4] == ["unshare", "-u", "sh", "-c"]:  # a script that ends in `exec "$@"`
                host_setup, executable, command = command[2:6], command[6], command[6:]
        variables = dict(os.environ)
        if env is not None:
            variables = dict(os.fsdecode(pair).split("=", 1) for pair in env)
        special = [gid, gids, uid, before] != [None] * 4 or not close_fds
        if special or not self.can(executable, command, variables):
            return None
        wanted = {0: stdin, 1: stdout, 2: stderr}
        pairs = {to: to if fd == -1 else fd for to, fd in wanted.items()}
        pairs |= {fd: fd for fd in keep if fd != errors}
        pairs = {to: fd for to, fd in pairs.items() if _is_open(fd)}
        order = Order(
            command=command,
            network=network,
            host_setup=host_setup,
            variables=variables,
            folder=os.path.join(os.getcwd(), os.fsdecode(folder or "")),
            descriptors=list(pairs),
            new_session=new_session,
            group=os.getpgrp() if group == -1 else group,
            umask=umask,
            masked=list(map(int, signal.pthread_sigmask(signal.SIG_BLOCK, []))),
            ignored=[int(s) for s in HELD if signal.getsignal(s) == signal.SIG_IGN],
        )
        return order, list(pairs.values())

    def can(self, executable: str, command: list[str], variables: dict[str, str]) -> bool:
        """Whether a copy of the server can be what this asks for."""
        _, words = _options(command)
        known = words and (words[0] in ("-m", "-c") or words[0][0] != "-")
        alike = _settled(variables, self._names) == self._settled and _can_extend_path(variables)
        return bool(known) and executable == sys.executable and alike


def _options(command: list[str]) -> tuple[list[str], list[str]]:
    """The options that a copy can follow, and the program's words; options of this interpreter's
    own are those of the other, too."""
    known = ["-u", *subprocess._args_from_interpreter_flags()]  # pyright: ignore[reportAttributeAccessIssue]
    if command[1:3] == ["-P", "-c"]:  # as thinwire asks torch for its GPUs
        known.append("-P")
    start = next((i for i, word in enumerate(command) if i and word not in known), len(command))
    return command[1:start], command[start:]


def _settled(variables: Any, names: tuple[str, ...]) -> frozenset[str]:
    pairs = (f"{name}={value}" for name, value in variables.items() if name.startswith(names))
    # `run --hosts` draws one hash seed for all its ranks. Warm ones have the server's in common.
    unsettled = (*UNSETTLED, "PYTHONHASHSEED=") if "THINWIRE_SEED" in variables else UNSETTLED
    # `share --devices` sets these two, where they only repeat what holds anyway.
    implied = {f"MKL_NUM_THREADS={variables.get('OMP_NUM_THREADS')}"}
    if locale.getencoding() == "UTF-8":
        implied.add("PYTHONUTF8=1")
    return frozenset(pair for pair in pairs if not pair.startswith(unsettled)) - implied


def _added_folders(variables: Any) -> list[str]:
    folders = variables.get("PYTHONPATH", "").split(os.pathsep)
    return [folder for folder in folders if folder and folder not in PATH]


def _can_extend_path(variables: Any) -> bool:
    """Whether PYTHONPATH has all of the server's folders, and others only with other modules."""
    kept = {*PYTHONPATH.split(os.pathsep)} <= {
        "",
        *variables.get("PYTHONPATH", "").split(os.pathsep),
    }
    names = {module.name for module in pkgutil.iter_modules(_added_folders(variables))}
    return kept and sys.modules.keys().isdisjoint(names - {"sitecustomize"})


def _is_open(fd: int) -> bool:
    try:
        os.fstat(fd)
    except OSError:
        return False
    return True


def _receive(line: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        piece = line.recv(size - len(data))
        if not piece:
            raise ConnectionError("the server of warm programs has ended")
        data += piece
    return data


# In the server.


def main(orders: int, libraries: Sequence[str]) -> NoReturn:
    """The server of a whole run of tests."""
    signal.pthread_sigmask(signal.SIG_BLOCK, HELD)
    gc.set_threshold(YOUNG_OBJECTS)
    with without_starting_cuda():
        for name in libraries:
            importlib.import_module(name)
        _do_first_uses()
    for finalizer in list(vars(weakref.finalize)["_registry"]):
        finalizer.atexit = False  # or each program unregisters torch's operators at its end
    gc.collect()
    gc.freeze()
    # Counting walks through all that is frozen, and each host of `share` asks several times.
    gc.get_freeze_count = partial(int, gc.get_freeze_count())
    _use_huge_pages()
    line = socket.socket(fileno=orders)
    _detach(line)
    _serve(line)


@contextlib.contextmanager
def without_starting_cuda() -> Iterator[None]:
    """Within, `torch.cuda.is_available()` asks NVML, so that later forks can still use CUDA."""
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    try:
        yield
    finally:
        os.environ.pop("PYTORCH_NVML_BASED_CUDA_CHECK", None)


def _do_first_uses() -> None:
    """What each program would otherwise do once, and keep."""
    from thinwire._base.forks import load_compiler
    from thinwire._base.patches import COLLECTIVES, WRITERS
    from thinwire._base.patching import patch_everywhere
    from thinwire.report.pages import _environment

    for package, names in (("cli.main", ["app"]), ("report", ["render", "Recorder", "LiveView"])):
        for name in names:
            getattr(importlib.import_module(f"thinwire.{package}"), name)
    load_compiler()
    groups = COLLECTIVES, "destroy_process_group", "_broadcast_coalesced", "send batch_isend_irecv"
    collectives = [("torch.distributed", names) for names in groups]
    for module, names in (*WRITERS.items(), *collectives):
        patch_everywhere(module, names.split(), print)()
    for template in _environment().list_templates():
        _environment().get_template(template)


def _use_huge_pages() -> None:
    """A fork copies an entry for each page, and each program takes three forks. A kernel that can't
    join the pages refuses, which only costs time."""
    madvise, huge, collapse = ctypes.CDLL(None).madvise, 2 << 20, 25
    for row in Path("/proc/self/maps").read_text().splitlines():
        span, access, _, _, inode, *_ = row.split()
        start, end = (int(address, 16) for address in span.split("-"))
        if access == "rw-p" and inode == "0":
            for page in range(start + -start % huge, end - huge + 1, huge):
                madvise(ctypes.c_void_p(page), ctypes.c_size_t(huge), collapse)


def _serve(line: socket.socket) -> NoReturn:
    """Fork a process for each order, until nobody is left to give any."""
    global programs
    while True:
        order, received = _next_order(line)
        line.detach()  # closed with all others
        _take_place(order, received)
        line, theirs = socket.socketpair()
        server = os.fork()
        if server:
            theirs.close()
            programs = Server(line)
            programs.install()
            os.execve = partial(_execve, os.execve)
            _become(order.command)
        line.close()
        _detach(theirs)
        line = theirs


def _next_order(line: socket.socket) -> tuple[Order, list[int]]:
    """Returns in the process that is to carry it out."""
    while True:
        head, received, _, _ = socket.recv_fds(line, 8, 250)
        if not head:
            os._exit(0)
        order = Order(**json.loads(_receive(line, int.from_bytes(head, "little"))))
        reading, writing = os.pipe()
        between = os.fork()
        if not between:
            between = os.getpid()
            pid = os.fork()
            if pid:
                os.write(writing, pid.to_bytes(8, "little"))
                os._exit(0)
            while os.getppid() == between:
                time.sleep(0.0002)
            return order, received
        os.waitpid(between, 0)
        with contextlib.suppress(BrokenPipeError):
            line.sendall(os.read(reading, 8))
        for fd in (reading, writing, *received):
            os.close(fd)


def _detach(line: socket.socket) -> None:
    """Be a server beside the program it serves: hold nothing of it, and end with it."""
    signal.pthread_sigmask(signal.SIG_BLOCK, HELD)
    prctl(PDEATHSIG, signal.SIGKILL)
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in range(3):
        os.dup2(nothing, number)
    _close_all_but({0, 1, 2, line.fileno()})


def _close_all_but(kept: set[int]) -> None:
    for name in os.listdir("/proc/self/fd"):
        if int(name) not in kept:
            with contextlib.suppress(OSError):  # the folder's own
                os.close(int(name))


def _take_place(order: Order, received: list[int]) -> None:
    high = max([*received, *order.descriptors]) + 1
    copies = []
    for fd in received:
        copies.append(high)
        os.dup2(fd, high)
        high += 1
    for copy, number in zip(copies, order.descriptors, strict=True):
        os.dup2(copy, number, inheritable=True)
    _close_all_but(set(order.descriptors))
    if order.new_session:
        os.setsid()
    else:
        with contextlib.suppress(PermissionError):
            os.setpgid(0, order.group)
    if order.network:
        _enter(order.network)
    if order.host_setup:
        assert ctypes.CDLL(None).unshare(0x04000000) == 0  # a host name of its own
        assert os.spawnvp(os.P_WAIT, "sh", [*order.host_setup, "true"]) == 0
    if order.umask >= 0:
        os.umask(order.umask)
    os.chdir(order.folder)
    os.environ.clear()
    os.environ.update(order.variables)
    for number in HELD:
        handler = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if number in order.ignored else handler)
    signal.pthread_sigmask(signal.SIG_SETMASK, order.masked)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed()


def _enter(network: str) -> None:
    """As `ip netns exec`: a network's namespace, and a /sys that shows it."""
    new_net, new_mounts, slaves, lazily = 0x40000000, 0x20000, 0x84000, 2
    libc, name = ctypes.CDLL(None), network.encode()
    space = os.open(f"/run/netns/{network}", os.O_RDONLY)
    done = [libc.setns(space, new_net), libc.unshare(new_mounts)]
    done += [libc.mount(b"", b"/", b"none", slaves, None), libc.umount2(b"/sys", lazily)]
    assert [*done, libc.mount(name, b"/sys", b"sysfs", 0, None)] == [0] * 5
    os.close(space)


# In the program's process.


def _execve(execve: Any, path: Any, args: Sequence[Any], env: Any) -> NoReturn:
    """As `os.execve`: an interpreter of ours that is to become another program needn't start."""
    command, alone = list(map(os.fsdecode, args)), len(os.listdir("/proc/self/task")) == 1
    if not alone or not programs.can(os.fsdecode(path), command, dict(env)):
        execve(path, args, env)
    variables = dict(env)
    os.environ.clear()
    os.environ.update(variables)
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
            if number == signal.SIGINT:
                signal.signal(number, signal.default_int_handler)
    _become(command)


def _become(command: list[str]) -> NoReturn:
    """Be what the interpreter would be with these words, to the end of the process."""
    sys.path[:] = [*(added := _added_folders(os.environ)), *PATH]
    options, words = _options(command)
    _streams("-u" in options or bool(os.environ.get("PYTHONUNBUFFERED")))
    sys.orig_argv = command
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__dict__["__builtins__"] = __builtins__
    interrupted = False
    try:
        if any(Path(folder, "sitecustomize.py").exists() for folder in added):
            sys.modules.pop("sitecustomize", None)
            with contextlib.suppress(ModuleNotFoundError):  # a rank that ends removes its folder
                importlib.import_module("sitecustomize")
        if any(any(Path(folder).glob("*.dist-info")) for folder in added):
            # torchrun's plugins were looked for when the server imported it.
            sys.modules[f"{ELASTIC}.rendezvous.registry"]._register_out_of_tree_handlers()
        _run(words, main, has_safe_path="-P" in options)
        code = 0
    except SystemExit as end:
        code = end.code
        if code is not None and not isinstance(code, int):
            print(code, file=sys.stderr)
            code = 1
        code = (code or 0) & 0xFF
    except BaseException as error:
        _show(error)
        interrupted, code = isinstance(error, KeyboardInterrupt), 1
    threading._shutdown()  # pyright: ignore[reportAttributeAccessIssue]
    atexit._run_exitfuncs()
    sys.modules["__main__"].__dict__.clear()  # closes, and so writes, files that were left open
    gc.collect()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()
    if interrupted:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    os._exit(code)


def _run(words: list[str], main: ModuleType, has_safe_path: bool) -> None:
    what, *rest = words
    names = main.__dict__
    if what == "-m":
        sys.argv = ["-m", *rest[1:]]
        sys.path.insert(0, os.getcwd())
        runpy._run_module_as_main(rest[0])  # pyright: ignore[reportAttributeAccessIssue]
        return
    if what == "-c":
        sys.argv = ["-c", *rest[1:]]
        if not has_safe_path:
            sys.path.insert(0, "")
        code = compile(rest[0], "<string>", "exec", dont_inherit=True)
        if register := getattr(linecache, "_register_code", None):  # tracebacks show its lines
            register(code, rest[0], "<string>")
        exec(code, names)
        return
    sys.argv = words
    sys.path.insert(0, str(Path(what).resolve().parent))
    names["__file__"] = os.path.abspath(what)
    exec(compile(Path(what).read_bytes(), what, "exec", dont_inherit=True), names)


def _streams(unbuffered: bool) -> None:
    """New ones: those of the server have other buffers."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old, new = getattr(sys, f"__{name}__"), None
        if _is_open(number):
            raw = io.FileIO(number, "w" if number else "r", closefd=False)
            direct = unbuffered and number > 0
            binary = raw if direct else (io.BufferedWriter if number else io.BufferedReader)(raw)
            new = io.TextIOWrapper(
                binary,  # pyright: ignore[reportArgumentType]
                old.encoding,
                old.errors,
                line_buffering=number == 2 or raw.isatty(),
                write_through=direct,
            )
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


def _show(error: BaseException) -> None:
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_code.co_filename == __file__:
        trace = trace.tb_next
    sys.last_value = error
    with contextlib.suppress(SystemExit):
        sys.excepthook(type(error), error.with_traceback(trace), trace)


programs = Server()
"""Of this process."""

if __name__ == "__main__":
    importlib.import_module("warm").main(int(sys.argv[1]), sys.argv[2:])
