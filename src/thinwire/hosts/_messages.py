"""What the launchers say to each other, in the order in which they say it.

    joiner                 first host
    Hello            →
                     ←     Note, while the files are not yet known; Alive and Offer
    Wanted           →
                     ←     the bytes of the wanted files
    Ready            →
                     ←     Note, now and then; another Offer if files have changed
                     ←     Start for `run --hosts`, or Help for `share`
    Alive, Done      ↔     Alive, Note, Done
    Again or Failed  →     if a rank asks for a restart, or has failed
                     ←     Advice, after Failed, if the ranks don't start again
    Halt             ↔     Halt, if they may; then all from the Offer on, or End

A joiner that comes before a shared script trains gets an early Offer and an early Help first.

A program under `share` may train several times, in other processes. Each training has a number,
and the program's own has 0. After a Done with `has_next`, the joiner calls again with a Hello.

Either side may send End in place of any message. A joiner may send Logged and Paused before any
message, and so may the first host send Paused after the Start or the last Help.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from thinwire.run._unedited.restarts._fallback import Fallback
from thinwire.share._joiner.place import Place

MAX_PROCESSES = 16
"""Ranks on one host."""

MAY_WORK = b"\0"
IS_OVER = b"\1"
"""The answers to the Hello of a joiner's script."""

_Count = Annotated[int, msgspec.Meta(ge=0)]
_Line = Annotated[str, msgspec.Meta(max_length=4096)]


class File(msgspec.Struct, frozen=True):
    """A file as the joiner stores it: a relative path with "/", its bytes, and their SHA-256."""

    name: _Line
    size: _Count
    digest: _Line


class Package(msgspec.Struct, frozen=True):
    """A distribution on the first host.

    Attributes:
        module: a top-level module that it brings.
        required: whether the program can't start without it.
        from_source: whether it was installed from a folder or an address. A package of that name in
            an index may be somebody else's.
        oldest_python: This version installs on that Python and all later ones. None if it may not,
            as with compiled code.
    """

    name: _Line
    version: _Line
    module: _Line
    required: bool
    from_source: bool = False
    oldest_python: tuple[int, int] | None = None


class _Message(msgspec.Struct, tag=True, kw_only=True, frozen=True):
    pass


class Hello(_Message, kw_only=True, frozen=True):
    """Who joins. All versions of thinwire must be able to read this, and `End`.

    Attributes:
        version: That of `code_version`.
        ticket: A random word by which the first host knows a joiner that calls again.
        is_back: Whether it has already been in this run, for another training.
        training: The number of the training whose script has called.
    """

    version: _Line
    name: _Line = ""
    system: _Line = ""
    has_script: bool = False
    ticket: _Line = ""
    is_back: bool = False
    training: _Count = 0


class Offer(_Message, kw_only=True, frozen=True):
    """What the joiner is to run.

    Attributes:
        host: the first host's name.
        project: a name for the joiner's folder, which is the same at each run of this project.
        command: the program and its arguments, with paths inside that folder.
        options: the options of `thinwire run` that all ranks get.
        python: The first host's major and minor version of Python.
        withheld: The files that the program seems to need, and that aren't sent for a secret.
        folders: The folders that must exist, although no file in them is sent.
        import_folders: Those that belong on Python's path.
        working_folder: Where the script runs, below the joiner's folder.
        for_ranks: Whether the run is one of `run --hosts`, which prints less.
        is_early: Whether the files are only those known so far, and another offer follows.
        training: The training's number.
    """

    host: _Line
    project: _Line
    command: list[str]
    options: list[str]
    files: list[File]
    packages: list[Package]
    python: tuple[int, int] | None = None
    withheld: list[_Line] = []
    folders: list[_Line] = []
    import_folders: list[_Line] = []
    working_folder: _Line = ""
    for_ranks: bool = False
    is_early: bool = False
    training: _Count = 0


class Wanted(_Message, kw_only=True, frozen=True):
    """The positions in `Offer.files` of the files that the joiner lacks, and what it warns of.

    Attributes:
        begun: By a file's position, the bytes that an interrupted transfer has brought.
    """

    files: list[_Count]
    begun: dict[int, _Count] = {}
    warning: str = ""


class Ready(_Message, kw_only=True, frozen=True):
    """The joiner has the files.

    Attributes:
        processes: the number of ranks that it will start.
        machine: equal for hosts that run on one machine, and so share its cores.
        devices: What it computes on, for people.
        leftovers: What earlier runs have written into the joiner's folder.
    """

    processes: Annotated[int, msgspec.Meta(ge=1, le=MAX_PROCESSES)]
    machine: _Line
    devices: _Line = ""
    leftovers: list[File] = []


class Start(_Message, kw_only=True, frozen=True):
    """The joiner's place in the run.

    Attributes:
        host: the position of the receiver in `names` and `processes`.
        names: all hosts' names, each different.
        processes: each host's number of ranks.
        machines: each host's `Ready.machine`.
        silence: the seconds of silence after which the run ends.
        removed: The positions in `Ready.leftovers` of those that the first host no longer has.
        devices: Each host's `Ready.devices`.
        hash_seed: PYTHONHASHSEED of all ranks.
        seed: The seed of what all ranks draw before the training.
        top: The first host's folder that a joiner's folder stands for.
        depth: The levels by which the working folder lies below it.
        fallbacks: The restarts so far, with this one.
        tls: Whether the ranks encrypt what they send to other hosts.
        goes_on: Whether the training may go on without a lost joiner.
    """

    host: _Count
    names: list[str]
    processes: list[int]
    machines: list[str]
    silence: float
    removed: list[_Count]
    devices: list[str]
    hash_seed: _Count
    seed: _Count
    top: _Line
    depth: _Count
    fallbacks: tuple[Fallback, ...] = ()
    tls: bool = True
    goes_on: bool = False


class Again(_Message, kw_only=True, frozen=True):
    """A joiner's rank asks for this restart."""

    fallback: Fallback


class Failed(_Message, kw_only=True, frozen=True):
    """A joiner's rank has failed. Only the first host can tell whether that is for lack of a file.

    Attributes:
        may_restart: Whether the joiner could undo what its ranks have done to its files.
    """

    error: _Line
    may_restart: bool


class Advice(_Message, kw_only=True, frozen=True):
    """What a failed joiner's error is to say about the files that it lacks."""

    text: str


class Halt(_Message, kw_only=True, frozen=True):
    """The joiner is to end its ranks for another start. It answers with the same when it has."""


class Help(_Message, kw_only=True, frozen=True):
    """The joiner of a shared training is to start the script.

    Attributes:
        name: What all hosts call the receiver.
        coded: Whether the training is shared with `--coded`, whose joiners run no script.
        removed: As in `Start`.
        hash_seed: The first host's PYTHONHASHSEED, if it has one.
        utf8: Whether the first host's script reads text as UTF-8 by default.
        is_early: As in `Offer`.
        imports_only: Whether an early script is to wait after its opening imports.
        training: As in `Offer`.
        is_rank: Whether a launcher such as torchrun has started the script, as its only rank.
        places: Where the first host's script trains, if the receiver has the same script.
    """

    name: _Line
    coded: bool
    removed: list[_Count]
    hash_seed: _Count | None
    utf8: bool
    is_early: bool = False
    imports_only: bool = False
    training: _Count = 0
    is_rank: bool = False
    places: list[Place] = []


class Invite(_Message, kw_only=True, frozen=True):
    """The first host's name and an invitation: a lasting one, or that of its present run.

    Attributes:
        training: The number of trainings that have begun in that run.
    """

    host: _Line
    invitation: _Line
    training: _Count = 0


class Note(_Message, kw_only=True, frozen=True):
    """A line for the joiner's user."""

    text: str


class Logged(_Message, kw_only=True, frozen=True):
    """A record of the joiner's log, for that of the first host. The level is one of `logging`."""

    level: Annotated[int, msgspec.Meta(ge=10, le=50, multiple_of=10)]
    text: str


class Alive(_Message, kw_only=True, frozen=True):
    """A sign of life."""


class Paused(_Message, kw_only=True, frozen=True):
    """The hosts whose users have pressed Ctrl-Z, without the receiver. Empty when all go on."""

    hosts: list[_Line]


class Done(_Message, kw_only=True, frozen=True):
    """A joiner's ranks have ended well. From the first host: those of all hosts have.

    Attributes:
        has_next: Whether the program of `share` goes on, and may train in another process.
        failure: Why the script of `share` has ended, unless it has ended well.
        is_interrupted: Whether that was its user's Ctrl-C, which is no error of anybody's.
    """

    has_next: bool = False
    failure: _Line = ""
    is_interrupted: bool = False


class Weights(_Message, kw_only=True, frozen=True):
    """Comes before the first host's End, once its ranks have trained.

    Attributes:
        are_lost: Whether rank 0 has died with them, so that the joiner is to save its own.
            Otherwise a Note follows the End if they have been saved, and says where.
    """

    are_lost: bool


class End(_Message, kw_only=True, frozen=True):
    """The sender gives up, for this reason.

    Attributes:
        may_return: Whether it was only stopped by its user, or is about to call again.
        signal: The signal that a stopped first host has given its ranks, for the joiner's too.
        needs_lost_rank: Whether a rank has failed for lack of a lost one, so that no run goes on.
    """

    reason: str
    may_return: bool = False
    signal: str = ""
    needs_lost_rank: bool = False


Message = (
    Hello
    | Offer
    | Wanted
    | Ready
    | Start
    | Again
    | Failed
    | Advice
    | Halt
    | Help
    | Invite
    | Note
    | Logged
    | Alive
    | Paused
    | Done
    | Weights
    | End
)
