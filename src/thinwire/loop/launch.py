"""The launch context: what the command that runs this script asks of thinwire's lines in it.

`tw.distribute`, `tw.ddp_hook` and the callbacks ask `current_launch()` before they start:

    python, torchrun                  nothing is asked, and the script's arguments hold
    compare, run --method, launch     `method` takes the place of the script's method
    run, run --hosts                  `default` is the method of a script that names none
    serve, join                       `role` takes the training over

A launcher sets the context once, before the script's first line.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, NoReturn, Protocol

from torch import nn

from thinwire._base.advice import advise_flags
from thinwire._base.parts import Parts
from thinwire.methods import Method, load_method
from thinwire.methods.table import resolve_alias


class Role(Protocol):
    """The server or a worker of a served run. The script is then a world of one."""

    def distribute(self, model: nn.Module, optimizer: Any, arguments: Mapping[str, Any]) -> None:
        """Begin the training of an own loop, with the keyword arguments of `tw.distribute`."""
        ...

    def trainer_events(self, callback: Any, arguments: Mapping[str, Any]) -> Any:
        """The `TrainerCallback` to which a `ThinwireCallback` passes the Trainer's events."""
        ...

    def rounds(self, steps: int) -> Iterator[Iterator[int]]:
        """What `tw.rounds` yields."""
        ...

    def skip_checkpoint(self) -> None:
        """The script has called `tw.save` or `tw.load`, whose work is the server's."""
        ...


class Restarting(Protocol):
    """A launcher that can start all ranks again with equal batches, if unequal ones fail."""

    def allow(self) -> None:
        """The trial of unequal batches begins, so any failure of a rank asks for a restart."""
        ...

    def forbid(self) -> None:
        """The trial is over, and a failure ends the run."""
        ...

    def request(self, reason: str) -> NoReturn:
        """Ask for the restart, and wait until the launcher ends this process. It raises an error
        if a host is lost meanwhile."""
        ...


class Ending(NamedTuple):
    """How a training has ended: its summary, the folder and host of its record, and the further
    sentences that only the log and `--verbose` show."""

    outcome: str
    folder: str
    host: str
    details: str = ""


@dataclass(frozen=True, kw_only=True)
class Launch:
    """What a launcher asks for.

    Args:
        method: a name or `module:Class`, in place of the script's; None keeps the script's.
        settings: of that method.
        role: takes the training over; None where the script's ranks train by themselves.
        on_start: called with the model, in its wrappers, whenever a method has begun to train it.
        default: the method where the script names neither a method nor a setting.
        record: the run folder. With one, every host prints its progress.
        quiet: whether this host leaves out those lines.
        is_silent: whether this rank leaves the method's lines to another one of its host.
        on_end: called on the first rank of each host when such a training has ended.
        same_samples: says whether the ranks together train on as many samples as one host would,
            or None if that is unknown.
        parts: the ranks' shares of each batch, as `--parts` gives them; None without the flag.
        restart: under `run --hosts`, until it has been used; otherwise None.
        is_stopping: says whether the user has stopped the run, so that any rank may be gone.
        on_captured_step: called when the script captures a step in a CUDA graph. It starts the
            script again without a method, or else returns how the user can get that.
    """

    method: str | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)
    role: Role | None = None
    on_start: Callable[[nn.Module], None] = lambda model: None
    default: str | None = None
    record: str | None = None
    quiet: bool = False
    is_silent: bool = False
    on_end: Callable[[Ending], None] = lambda ending: None
    same_samples: Callable[[], bool | None] = lambda: None
    parts: Parts | None = None
    restart: Restarting | None = None
    is_stopping: Callable[[], bool] = lambda: False
    on_captured_step: Callable[[], str] = lambda: ""

    @property
    def fixes_shares(self) -> bool:
        """Whether the user has given each rank's share, so that no steps go by speed."""
        return isinstance(self.parts, tuple)

    def method_for(
        self, own: str | Method, settings: Mapping[str, Any]
    ) -> tuple[str | Method, dict[str, Any]]:
        """The method and settings to train with, given the script's own.

        The script's settings hold only for the script's method.

        >>> Launch(method="gtopk").method_for("gtopk", {"density": 0.1})
        ('gtopk', {'density': 0.1})
        >>> Launch(method="gtopk", settings={"density": 0.5}).method_for("gtopk", {"density": 0.1})
        ('gtopk', {'density': 0.5})
        >>> [Launch(method=m).method_for("wfbp", {"accumulate": 2}) for m in ("ddp", "ssgd")]
        [('ddp', {'accumulate': 2}), ('ssgd', {})]
        """
        if isinstance(own, str):
            own, settings = resolve_alias(own, settings)
        if self.method is None:
            return own, dict(settings)
        new, old = load_method(self.method), load_method(own) if isinstance(own, str) else type(own)
        kept: dict[str, Any] = {}
        if new is old:
            fields = () if isinstance(own, str) else dataclasses.fields(own)
            kept = {**{each.name: getattr(own, each.name) for each in fields}, **settings}
        elif counts_passes(new) and counts_passes(old) and "accumulate" in settings:
            kept = {"accumulate": settings["accumulate"]}
        return self.method, {**kept, **self.settings}


def counts_passes(cls: type[Method]) -> bool:
    """Whether `accumulate` describes the loop, its backward passes a step, and not the method."""
    return cls.traits.kind == "overlapped" and "accumulate" not in cls.__dataclass_fields__


_current = Launch()


def current_launch() -> Launch:
    """The launch context of this process."""
    return _current


def set_launch(launch: Launch) -> None:
    """Set the launch context of this process. Only launchers call this."""
    global _current
    _current = launch
    advise_flags(launch.method is not None)
