"""Runs a script under `python` and under share's engine, each host in a forked process.

One server has imported the libraries, so a scenario costs little more than its own steps. A script
calls `track(model)` before it trains, and `record(values)` for whatever else must be equal. `HOST`
is "python", "first", or a joiner's name, and `ENGINE` that host's end. With a `rate` for the link
in bytes a second, the time is simulated, and passes by the script's calls of `spend(seconds)`.
That link is the first host's, and all remote joiners share it. `jot(path, *words)` appends a line
to a file unseen, since a pass that is seen to write stays on the first host.

With `local=True`, or a list of names, joiners use shared memory as those of `--devices` do, also
for the smallest tensors. `SHARE_LAB_LOCAL=1` makes that the default of all runs in real time.
`variables={"bob": {...}}` adds to the environment of a host.
"""

import builtins
import contextlib
import functools
import gc
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import textwrap
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch

from thinwire._base import log

JOINERS = ("bob", "carol", "dave")
DEADLINE = 900
LIVES = 100

needs_torchscript = pytest.mark.skipif(
    not hasattr(torch.jit, "script"), reason="this torch has no TorchScript"
)

CHAOS = """
import pathlib, random, signal, time
from thinwire.share._transport import link as _link
from thinwire.share._transport import peer as _peer
from thinwire.share._pool import scheduler as _scheduler

_link._TURN, _link._BEAT, _peer.SILENCE = 700, 0.02, 0.06
# A joiner that has fallen behind rests by the clock, so a fast machine would see fewer faults.
_scheduler._LONGEST_BEHIND = 0.0
(faults := pathlib.Path("../faults")).touch()
armed = pathlib.Path("../armed")
chance = random.Random(f"{HOST} {faults.read_text().count(HOST)}")
links = []

def tempt(place):
    # Two deaths in the first trial of a cut would end that cut.
    if HOST in ("python", "first") or not (links and armed.exists()):
        return
    if chance.random() > RATES[place]:
        return
    # In turn, because chance would now and then leave a rare place without one of the kinds.
    kind = ["kill", "freeze", "cut", "freeze", "cut"][faults.read_text().count(place) % 5]
    jot(faults, HOST, kind, place, os.getpid())
    if kind == "cut":
        links[-1].close()
    else:
        os.kill(os.getpid(), signal.SIGKILL if kind == "kill" else signal.SIGSTOP)

def tempting(plain, place):
    def move(link):
        links[:] = [link]
        if (moved := plain(link)) > 8:
            tempt(place)
        return moved
    return move

_link.Link._read = tempting(_link.Link._read, "receiving")
_link.Link._write = tempting(_link.Link._write, "sending")

def revive(*_):
    # Steps wait for the joiners, so that the machine's speed doesn't decide how many they see.
    while HOST == "first" and ENGINE.pool.has_begun:
        if ENGINE.pool.clock.passes == 3:
            armed.touch()
        if sum(peer.is_free for peer in ENGINE.pool.poll()) == 2:
            return
        last = {line.split()[0]: line.split() for line in faults.read_text().splitlines()}
        for *_, pid in last.values():
            try:
                os.kill(int(pid), signal.SIGCONT)
            except ProcessLookupError:
                pass
        time.sleep(0.003)

os.tempt = tempt  # where no joiner follows the first host's `chance`

class Tempt(torch.autograd.Function):
    forward = staticmethod(lambda _, x: os.tempt("forward") or x.clone())
    backward = staticmethod(lambda _, x: os.tempt("backward") or x)
"""
"""Two joiners die, freeze or lose their link at seeded points, by the script's `RATES`."""


@dataclass
class Result:
    folder: Path
    python: dict
    shared: dict
    output: str

    @property
    def error(self):
        """The distance from the weights of `python`, as a part of their whole change."""
        change = self.python["weights"] - self.python["start"]
        assert change.norm() > 0
        return float((self.shared["weights"] - self.python["weights"]).norm() / change.norm())

    @property
    def figures(self):
        return json.loads((self.folder / "first/report/share.json").read_text())

    @property
    def gain(self):
        """In simulated time, that of `python` over that of the shared run."""
        return self.python["seconds"] / self.shared["seconds"]

    def part(self, name="bob"):
        return self.figures["parts"].get(name, 0.0)

    def is_pythons(self, part=0.25, says=""):
        """With `part=0` the joiners must have computed nothing."""
        others = 1 - self.part("first")
        assert others >= part if part else others == 0, self.output
        assert says in self.output
        assert self.error < 1e-4, self.output
        pairs = zip(self.shared["records"], self.python["records"], strict=True)
        wrong = [
            (a, b) for a, b in pairs if a != b and a != pytest.approx(b, 1e-4, 1e-5, nan_ok=True)
        ]
        assert not wrong, wrong


class Lab:
    def __init__(self, setup="", is_warm=True):
        """Unless it is warm, each host imports torch's compiler itself, which takes seconds."""
        self._server = subprocess.Popen(
            [sys.executable, *([] if is_warm else ["-s"]), __file__, setup],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def run(self, folder, *texts, parts=(1, 1), bits=32, hosts=2, restart=False, **more):
        for host in ("python", "first", *JOINERS):
            (folder / host).mkdir(parents=True, exist_ok=True)
        (folder / "train.py").write_text("\n".join(map(textwrap.dedent, texts)))
        settings = dict(more, parts=parts, bits=bits, hosts=len(parts) if parts else hosts)
        settings.setdefault("local", "SHARE_LAB_LOCAL" in os.environ and not more.get("rate"))
        print(
            json.dumps([log.path(), str(folder), settings, restart]),
            file=self._server.stdin,
            flush=True,
        )
        codes = json.loads(self._server.stdout.readline())
        logs = {path.stem: path.read_text() for path in folder.glob("*.log")}
        assert codes == [0, 0], "\n".join(f"== {name}\n{text}" for name, text in logs.items())
        print(logs["first"], logs.get("bob", "")[-3000:] * ("Traceback" in logs.get("bob", "")))
        results = [torch.load(folder / f"{host}.pt") for host in ("python", "first")]
        return Result(folder, *results, logs["first"])

    def close(self):
        self._server.communicate()


def _weights(models):
    params = [param for model in models for param in model.parameters()]
    return torch.cat([param.detach().cpu().double().flatten() for param in params])


def _jot(path, *words):
    with ThreadPoolExecutor(1) as pool:  # only the pass's own thread is watched
        file = pool.submit(os.open, path, os.O_WRONLY | os.O_CREAT | os.O_APPEND).result()
    os.write(file, f"{' '.join(map(str, words))}\n".encode())
    os.close(file)


def _fork(folder, host, around, rate=None, has_local=False, variables=None):
    if pid := os.fork():
        return pid
    try:
        signal.alarm(DEADLINE)
        torch.set_num_threads(1)  # else autograd's threads race to make the child's thread pool
        os.chdir(folder / host)
        os.environ.update((variables or {}).get(host, {}))
        log.attach(log.path(), host)
        output = os.open(folder / f"{host}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        for stream in (1, 2):
            os.dup2(output, stream)
        models, starts, records = [], [], []

        def track(model):
            models.append(model)
            starts.append(_weights([model]))
            return model

        def record(*values):
            for value in values:
                is_tensor = isinstance(value, torch.Tensor)
                records.extend(value.detach().flatten().tolist() if is_tensor else [value])

        torch.manual_seed(0)
        names = dict(HOST=host, track=track, record=record, torch=torch, nn=torch.nn, os=os)
        names["jot"] = _jot
        options = {}
        if has_local:
            from thinwire.share._memory import heap

            heap.SMALLEST = 1
        if rate:
            from simulated_time import SimulatedLink, SimulatedTime

            clock = SimulatedTime()
            builtins.spend = clock.spend  # joiners would follow the clock behind a global name
            link = dict(time=clock, rate=rate, is_first=host == "first")
            options["link"] = functools.partial(SimulatedLink, **link)
        with around(**options) as names["ENGINE"]:
            runpy.run_path(str(folder / "train.py"), names | {"F": torch.nn.functional}, "__main__")
        result = dict(weights=_weights(models), start=torch.cat(starts), records=records)
        result["seconds"] = rate and clock.now
        torch.save(result, folder / f"{host}.pt")
        sys.stdout.flush()
        os._exit(0)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)


def _run(folder, settings, restart):
    from thinwire.share._first import FirstHost
    from thinwire.share._joiner.start import Joiner
    from thinwire.share._memory import partner
    from thinwire.share._settings import Sharing

    rate = settings.pop("rate", None)
    fork = functools.partial(_fork, folder, variables=settings.pop("variables", None))
    listeners = {
        n: socket.create_server(("127.0.0.1", 0)) for n in JOINERS[: settings["hosts"] - 1]
    }

    local = settings.pop("local")
    local = list(listeners) if local is True else local or []
    if local:
        settings["local_joiners"] = len(local)
    # The first host is forked once, so it must know each later process of a joiner beforehand.
    lender = partner.Lender()
    handles = {name: [lender.expect() for _ in range(LIVES if restart else 1)] for name in local}

    def say(text):
        print(text, flush=True)

    def without_delay(sock):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock

    def first(**options):
        sharing = Sharing(**settings, out=Path("report"))
        host = FirstHost(sharing, "first", say, lambda: None, **options)

        def accept(name):
            while True:
                arguments = without_delay(listeners[name].accept()[0]), name
                threading.Thread(target=host.serve, args=arguments, daemon=True).start()

        for name in listeners:
            threading.Thread(target=accept, args=(name,), daemon=True).start()
        return host

    def leave(why):
        if why:
            traceback.print_exc()
        os._exit(bool(why))

    def join(name):
        def connect():
            return without_delay(socket.create_connection(listeners[name].getsockname()))

        own = handles[name].pop() if handles.get(name) else None
        joiner = functools.partial(Joiner, connect, say, leave, handles=own)
        return fork(name, joiner, rate, bool(local))

    codes = [os.waitpid(fork("python", lambda **_: contextlib.nullcontext(), rate), 0)[1]]
    if codes[0]:
        return codes
    joiners = {join(name): name for name in listeners}
    leader = fork("first", first, rate, bool(local))
    while (event := os.wait())[0] != leader:
        name = joiners.pop(event[0])
        if os.waitstatus_to_exitcode(event[1]) == 1:
            time.sleep(1)
            os.kill(leader, signal.SIGKILL)  # it would wait for this joiner
        elif restart and event[1]:
            joiners[join(name)] = name
    for pid in joiners:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    for listener in listeners.values():
        listener.close()
    partner.expected.clear()
    return [*codes, event[1]]


if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parents[1] / "cuda_standin"))
    torch.set_num_threads(1)
    with contextlib.redirect_stdout(sys.stderr):
        exec(sys.argv[1])
    for module in ("_router", "_trainer.steps", "_joiner.requests", "_script.watcher", "_outlook"):
        __import__(f"thinwire.share.{module}")
    # On a busy machine, the clock would add takeovers that a scenario doesn't ask for.
    from thinwire.share._pool import pending
    from thinwire.share._transport import peer as _peer

    _peer.SILENCE = 60.0
    pending.STALL = 60.0
    gc.freeze()
    for line in sys.stdin:
        log_file, path, *job = json.loads(line)
        log.attach(log_file, "lab")
        print(json.dumps(_run(Path(path), *job)), flush=True)
