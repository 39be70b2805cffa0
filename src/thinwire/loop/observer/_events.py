"""An event keeps its listeners in order, and has torch wrapped only while there are some."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar

from thinwire._base.captures import is_capturing, under_way
from thinwire._base.fibers import inside_backward
from thinwire._base.patching import this_thread
from thinwire.loop.observer._listeners import Listener

Undo: TypeAlias = Callable[[], object]

Function = TypeVar("Function", bound=Callable[..., Any])


class _Entry(NamedTuple):
    place: int
    function: Callable[..., Any]
    thread: tuple[int, int]


class Event(Generic[Function]):
    """Something that a script does. The type's parameter is that of the listeners' functions.

    Args:
        order: the listeners that may hear of it; see `_listeners.py`.
        attach: wraps what causes the event, and returns how to undo that. An event that thinwire's
            own code tells needs none.
        by_name: whether scripts import those functions by name. Each new listener then has them
            looked for again, and hears only of its own thread and of backward passes.
        in_captures: whether it is also told while the script captures a CUDA graph. Nothing is
            computed then, and what a listener launched would become a part of the graph.

    Attributes:
        functions: those of the present listeners, in order.
    """

    def __init__(
        self,
        order: Sequence[Listener],
        attach: Callable[[Event[Function]], Undo] = lambda _: lambda: None,
        by_name: bool = False,
        in_captures: bool = False,
    ):
        self.functions: tuple[Function, ...] = ()
        self._order = order
        self._attach = attach
        self._by_name = by_name
        self._in_captures = in_captures
        self._entries: list[_Entry] = []
        self._inside_out: list[_Entry] = []
        self._detach: Undo | None = None

    def listen(self, listener: Listener, function: Function) -> Callable[[], None]:
        """Have the function hear of the event, and return how to stop that.

        One listener may add several, as for each of a script's models. `tell` calls those in the
        order in which they came.
        """
        assert listener in self._order, f"give {listener} a place in this event's order"
        entry = _Entry(self._order.index(listener), function, this_thread())
        if self._detach is None or self._by_name:
            former, self._detach = self._detach, self._attach(self)
            if former is not None:
                former()
        self._keep([*self._entries, entry])

        def stop() -> None:
            self._keep([other for other in self._entries if other is not entry])
            if not self._entries and self._detach is not None:
                detach, self._detach = self._detach, None
                detach()

        return stop

    def _keep(self, entries: list[_Entry]) -> None:
        # New sequences, because a listener may come or go while the others are being called.
        self._entries = sorted(entries, key=lambda entry: entry.place)
        self.functions = tuple(entry.function for entry in self._entries)  # pyright: ignore
        # Of one listener's functions the newest is the outermost.
        self._inside_out = sorted(entries, key=lambda entry: -entry.place)

    def tell(self, *args: Any) -> None:
        """Call each listener."""
        if under_way and self._is_silent():
            return
        for function in self.functions:
            function(*args)

    def around(self, plain: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Make a call inside the listeners. Each gets what it is to call, and the arguments."""
        if under_way and self._is_silent():
            return plain(*args, **kwargs)
        for entry in self._inside_out:
            if not self._by_name or _acts_for(entry.thread):
                plain = functools.partial(entry.function, plain)
        return plain(*args, **kwargs)

    def _is_silent(self) -> bool:
        return not self._in_captures and is_capturing()


def _acts_for(thread: tuple[int, int]) -> bool:
    """Whether the caller does that thread's work. On an accelerator a backward pass has a thread of
    its own, for which the script waits. Its waits for other ranks are no computing either."""
    caller = this_thread()
    return caller == thread or (caller[0] == thread[0] and inside_backward())
