"""`thinwire run --method M SCRIPT`: one rank of a script that needs no line of thinwire.

The method acts through a Trainer, through DistributedDataParallel or through the script's own line
of thinwire. Whether it did is checked, so that no script trains in its plain way unnoticed.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
import traceback
from collections.abc import Sequence
from typing import Any, NoReturn

from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from thinwire._base.observing import tell
from thinwire._base.patching import substitute
from thinwire.errors import InputError, ThinwireError
from thinwire.loop import finish, rank, size
from thinwire.loop.interface import choose_method, close_hooks, end_loops, running
from thinwire.run._frameworks import place_frameworks
from thinwire.run._imposed import impose
from thinwire.run.program import Program
from thinwire.run.settings import MethodSpec
from thinwire.wire.rendezvous import place_from_environment

_TRIAL_STEPS = 10
"""Optimizer steps that a script may take before the method has begun, as for a warm-up."""

_LAUNCHER = re.compile(
    r"(^|[\s/])(torchrun|deepspeed|accelerate launch|torch\.distributed\.(run|launch)"
    r"|accelerate\.commands\.launch)\s"
)


def check_method(method: str) -> MethodSpec:
    """Read `--method`; raises an InputError for an unknown name or setting."""
    spec = MethodSpec.parse(method)
    choose_method(spec.name, spec.settings)
    return spec


def run_with_method(program: Program, method: str) -> int:
    """Run a program as this process's rank, with a method in place of its own. Blocks.

    Returns:
        0, or 1 after an exception of the program, which has been printed.

    Raises:
        InputError: the method can't act in this program.
    """
    spec = check_method(method)
    program.check()
    if place_from_environment() is None:
        script = f"-m {program.target}" if program.is_module else program.target
        line = f"thinwire run --method {method} {script}"
        raise InputError(
            f"a method needs several processes. On this machine: torchrun --nproc-per-node 2 -m "
            f"{line}. On several: thinwire launch --method {method} hosts.toml {script}"
        )
    watch = _Watch(program, spec)
    place_frameworks()
    impose(spec, watch.on_start)
    try:
        try:
            program.run()
        except SystemExit as end:
            if end.code:
                raise
        finish()
        watch.check_end()
    except BaseException as error:
        close_hooks(error)
        end_loops(list(running), error)
        if isinstance(error, ThinwireError) or not isinstance(error, Exception):
            raise
        _print_from_program(error)
        return 1
    return 0


class _Watch:
    """Checks that the method acts: before the script has trained for long, and at its end."""

    def __init__(self, program: Program, spec: MethodSpec):
        self._program, self._spec = program, spec
        self._started, self._steps, self._pid = False, 0, os.getpid()
        self._counting = register_optimizer_step_pre_hook(self._on_step)
        sys.addaudithook(self._on_event)
        for name in ("spawn", "start_processes"):
            substitute(f"torch.multiprocessing.{name}", self._refuse_spawn)

    def on_start(self, model: nn.Module) -> None:
        """See `Launch`."""
        if not self._started and rank() == 0 and size() > 1:
            tell(f"{self._program.name} trains with {self._spec.label} on {size()} ranks")
        self._started = True
        self._counting.remove()

    def check_end(self) -> None:
        """Raise an InputError if the method never began."""
        asked_for_help = not {"-h", "--help"}.isdisjoint(self._program.arguments)
        if not (self._started or asked_for_help or (self._steps and _unwrapped_alone())):
            self._refuse("has ended")

    def _on_step(self, *_: Any) -> None:
        self._steps += 1
        if self._steps > _TRIAL_STEPS and not _unwrapped_alone():
            self._refuse(f"has taken {_TRIAL_STEPS} optimizer steps")

    def _refuse(self, when: str) -> NoReturn:
        raise InputError(
            f"{self._program.name} {when} without reaching a place where {self._spec.name} can "
            "act. --method needs a training by Transformers' Trainer, Lightning, Accelerate, "
            "Fabric or DistributedDataParallel, each with a whole model on every rank: no FSDP or "
            "DeepSpeed. In a plain loop, add `model, optimizer = tw.distribute(model, optimizer)`; "
            "see docs/guides/own_loop.md"
        )

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Ranks that the program starts itself would not have the method."""
        if event not in ("subprocess.Popen", "os.exec", "os.system") or self._started:
            return
        words = arguments[0 if event == "os.system" else 1]
        line = _line(words if isinstance(words, list | tuple) else [words])
        if os.getpid() == self._pid and _LAUNCHER.search(line):
            raise InputError(
                f"{self._program.name} starts ranks of its own, which {self._spec.name} can't "
                f"reach: {line}. Give thinwire the script or module of that line instead"
            )

    def _refuse_spawn(self, *_: Any, **__: Any) -> NoReturn:
        raise InputError(
            f"{self._program.name} starts ranks of its own by torch.multiprocessing, which "
            f"{self._spec.name} can't reach. torchrun has started the ranks already: call the "
            "worker's function directly, with RANK and WORLD_SIZE from the environment"
        )


def _line(words: Sequence[Any]) -> str:
    texts = [os.fsdecode(word) for word in words]
    return texts[0] if len(texts) == 1 else shlex.join(texts)


def _unwrapped_alone() -> bool:
    """Accelerate doesn't wrap the model of a single rank, as when the other hosts have left."""
    return size() == 1 and "accelerate.accelerator" in sys.modules


def _print_from_program(error: BaseException) -> None:
    """The traceback as `python` would print it, without the launcher's frames."""
    trace = error.__traceback__
    while trace is not None and trace.tb_next is not None:
        if not trace.tb_frame.f_globals.get("__name__", "").startswith(("thinwire.run.", "runpy")):
            break
        trace = trace.tb_next
    traceback.print_exception(type(error), error, trace)
