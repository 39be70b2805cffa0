"""Where in its script the first host trains, so that a joiner's script never gets past that.

A joiner stays at its first training pass in torch. But a library may choose another framework on
another kind of PC, as Unsloth chooses MLX on a Mac, and then no such pass ever comes. So the first
host tells the statement in which it trains. A joiner is stopped before that statement if it lacks
the model that the first host had there, and otherwise when it comes out of the statement.

This imports no torch, since the script must be the first to do that.
"""

from __future__ import annotations

import ast
import dis
import functools
import itertools
import linecache
import os
import re
import sys
import traceback
import warnings
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Any, NoReturn

import msgspec

from thinwire._base.own_code import is_scripts_own
from thinwire._base.patching import Patch, patch

TRAINS = re.compile(r"backward|fit(_\w+)?|fine_tune|learn|step|train")
"""The usual names of functions that train. They only decide how far a script may run ahead."""

_trains = functools.cache(TRAINS.fullmatch)

_REPEATING = (ast.For, ast.While, ast.comprehension)
_PLAIN = (ast.With, ast.FunctionDef, ast.ClassDef)
"""The statements whose bodies run once and in order, if at all. So does an `if` without `else`."""


class Line(msgspec.Struct, frozen=True):
    """A frame as all hosts name it. `file` has no folder, and may be a notebook's cell."""

    file: str
    function: str
    number: int


class Place(msgspec.Struct, frozen=True):
    """A statement that runs once.

    Attributes:
        callers: The frames above it, the outermost first.
        start: Its first line.
        end: The number of its last line.
        has_model: Whether the first host had built all its parameters before it.
    """

    callers: list[Line]
    start: Line
    end: int
    has_model: bool


def script_frames() -> list[FrameType]:
    """The caller's frames, from the script's outermost one on."""
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))][::-1]
    is_main = [x.f_globals is vars(sys.modules["__main__"]) for x in frames]
    return frames[is_main.index(True) :] if any(is_main) else []


def line_of(frame: FrameType) -> Line:
    """Where a frame stands now."""
    code = frame.f_code
    return Line(os.path.basename(code.co_filename), code.co_name, frame.f_lineno or 0)


def find_places(built: Sequence[Line]) -> list[Place]:
    """The script's statements that hold the caller, the outermost first.

    Args:
        built: The `script_frames` in which the last parameter was made, or nothing.
    """
    places = []
    callers: list[Line] = []
    for frame in itertools.takewhile(is_scripts_own, script_frames()):
        line = line_of(frame)
        if not (statement := _statement(frame.f_code.co_filename, line.number)):
            break
        depth = len(callers)
        start = msgspec.structs.replace(line, number=statement.lineno)
        end = statement.end_lineno or line.number
        builds = list(built[:depth]) == callers and any(
            _is_in(x, start) and start.number <= x.number <= end for x in built[depth : depth + 1]
        )
        places.append(Place(callers, start, end, has_model=bool(built) and not builds))
        if any(isinstance(x, _REPEATING) for x in ast.walk(statement)):
            break
        callers = [*callers, line]
    return places


def _statement(file: str, number: int) -> ast.stmt | None:
    """The statement that has this line. A loop, a `try` or a choice of branches counts as one."""
    try:
        with warnings.catch_warnings(action="ignore"):
            body = ast.parse("".join(linecache.getlines(file))).body
    except (SyntaxError, ValueError):
        return None
    statement = None
    while inner := next((x for x in body if x.lineno <= number <= (x.end_lineno or 0)), None):
        scopes = (x for x in ast.walk(inner) if isinstance(x, ast.FunctionDef))
        scope = next((x for x in scopes if x.lineno < number <= (x.end_lineno or 0)), None)
        statement = scope or inner
        is_plain = isinstance(statement, ast.If) and not statement.orelse
        body = getattr(statement, "body", []) if is_plain or isinstance(statement, _PLAIN) else []
    return statement


def _is_in(line: Line, other: Line) -> bool:
    return (line.file, line.function) == (other.file, other.function)


class Barrier:
    """On a joiner, traces the script's thread until `close`. Under a debugger it does nothing.

    Args:
        places: Gives the first host's, once that trains. Blocks.
        has_model: Whether the script has built a module with parameters.
        stop: Ends the process, with a reason.
    """

    def __init__(
        self,
        places: Callable[[], list[Place]],
        has_model: Callable[[], bool],
        stop: Callable[[str], NoReturn],
    ):
        self._ask = places
        self._has_model = has_model
        self._stop = stop
        self._process = os.getpid()
        self._places: list[Place] = []
        self._functions: set[str] = set()
        self._entered: list[Place] = []
        self._imports = Patch()

    def open(self, is_early: bool) -> None:
        """An early script runs ahead of the first host, until it calls what may be a training."""
        if sys.gettrace() is not None:
            return
        if is_early:
            sys.settrace(self._hold)
        else:
            self._watch()
        if self._is_tracing():
            self._imports = patch("builtins.__import__", self._import)

    def close(self) -> None:
        """Let the script run at full speed."""
        self._imports()
        if self._is_tracing():
            sys.settrace(None)

    def _is_tracing(self) -> bool:
        return getattr(sys.gettrace(), "__self__", None) is self

    def _import(self, plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Imports are most of a joiner's start, and tracing would nearly double their time."""
        if not self._is_tracing():
            return plain(*args, **kwargs)
        trace = sys.gettrace()
        sys.settrace(None)
        try:
            return plain(*args, **kwargs)
        finally:
            sys.settrace(trace)

    def _hold(self, frame: FrameType, _event: str, _value: Any) -> None:
        code = frame.f_code
        if not (_trains(code.co_name) and frame.f_back and is_scripts_own(frame.f_back)):
            return
        # The script's own `train()` often builds the model too, and torch's only sets a mode.
        is_function = is_scripts_own(frame) and code.co_qualname == code.co_name
        is_torchs = str(frame.f_globals.get("__name__")).startswith("torch.")
        if not (is_function or is_torchs) and os.getpid() == self._process:
            self._watch()

    def _watch(self) -> None:
        self._places = self._ask()
        self._functions = {place.start.function for place in self._places}
        sys.settrace(self._on_call if self._places else None)
        for frame in script_frames():
            if on_line := self._on_call(frame, "call", None):
                frame.f_trace = on_line
                on_line(frame, "line", None)

    def _on_call(self, frame: FrameType, _event: str, _value: Any) -> Any:
        if frame.f_code.co_name not in self._functions:
            return None
        for place in self._places:
            callers = itertools.islice(traceback.walk_stack(frame), 1, 1 + len(place.callers))
            lines = [line_of(caller) for caller, _ in callers]
            if _is_in(line_of(frame), place.start) and lines[::-1] == place.callers:
                return functools.partial(self._on_line, place)
        return None

    def _on_line(self, place: Place, frame: FrameType, event: str, _value: Any) -> Any:
        number = frame.f_lineno or 0
        # A frame also "returns" with an error, which must reach the user as it is.
        returns = event == "return" and "RETURN" in dis.opname[frame.f_code.co_code[frame.f_lasti]]
        has_come = event == "line" and number >= place.start.number
        if (has_come or returns) and os.getpid() == self._process:
            self._judge(place, number, returns)
        return frame.f_trace

    def _judge(self, place: Place, number: int, returns: bool) -> None:
        if returns or number > place.end:
            if place in self._entered or (number > place.end and not self._has_model()):
                self._refuse(place, "has passed", "without a training pass in torch")
        elif place not in self._entered:
            self._entered.append(place)
            if place.has_model and not self._has_model():
                self._refuse(place, "has come to", "without a model of torch")

    def _refuse(self, place: Place, verb: str, lack: str) -> NoReturn:
        self._stop(
            f"its script {verb} {place.start.file}, line {place.start.number}, {lack}. The first "
            "host trains there, and only torch's training can be shared. A library may choose "
            "another framework on another kind of PC, as Unsloth chooses MLX on a Mac"
        )
