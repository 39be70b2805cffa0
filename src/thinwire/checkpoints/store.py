"""A folder of checkpoints that a run adds to while it goes on."""

from __future__ import annotations

import contextlib
import io
import os
import secrets
import shutil
import warnings
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch

from thinwire.checkpoints._copy import Copies, copied
from thinwire.checkpoints._files import is_intact, read_file
from thinwire.checkpoints._find import (
    MODEL,
    OPTIMIZER,
    Candidate,
    Found,
    Name,
    files_in,
    newest,
    own_file,
    parts_of,
    seen,
    wanted,
)
from thinwire.checkpoints._ranks import ALONE, Ranks
from thinwire.checkpoints._writing import Writing, wait_for_writers
from thinwire.errors import DeadlineError, InputError

_PATIENCE = 10.0
"""Seconds that a file system may take to make a folder, before the training goes on without."""


class Store:
    """The checkpoints of one run. All ranks make one and call it alike.

    Args:
        folder: shared by all hosts, or of each host's own. Given one checkpoint, `load` takes that
            one, and `save` writes beside it.
        ranks: who takes part.
        keep: checkpoints that stay, at least 1. Until the next save the one before stays in any
            case, as only then it is known that the last is whole on all ranks.

    Attributes:
        folder: where checkpoints are written.
        ranks: as given.
        keep: as given; may be changed.
    """

    def __init__(self, folder: str | os.PathLike[str], ranks: Ranks = ALONE, keep: int = 2):
        if keep < 1:
            raise InputError(f"keep = {keep}: at least 1 checkpoint is needed")
        self._given = Path(folder)
        self.folder = self._given.parent if Name.read(self._given.name) else self._given
        self.ranks = ranks
        self.keep = keep
        self._run = ""
        self._first = False
        self._shared: tuple[str, ...] = ()
        self._next = 1
        self._names: dict[int, str] = {}
        self._written: list[int] = []
        self._writing: Writing | None = None

    # Saving.

    @property
    def busy(self) -> bool:
        """Whether a checkpoint is being written."""
        return self._writing is not None and self._writing.is_alive()

    def wait(self, timeout: float | None = None) -> bool:
        """Block until nothing is being written, or for so many seconds; whether that is so."""
        if self._writing is not None:
            self._writing.join(timeout)
        return not self.busy

    def save(
        self,
        steps: int,
        *,
        alike: Mapping[str, Any],
        own: Mapping[str, Any],
        optimizer: Mapping[str, Any] | None = None,
        prepare: Callable[[Path], None] | None = None,
    ) -> bool:
        """Copy a state and begin to write it. All ranks call. Blocks for the copying, and for a few
        small messages between the ranks.

        What goes wrong warns and does nothing else: earlier checkpoints stay. While one is being
        written on any rank, no other is begun.

        Args:
            steps: done.
            alike: equal on all ranks; the lowest of those that share a folder copies and writes it.
            own: this rank's.
            optimizer: equal on all ranks, too; another one writes it.
            prepare: adds files to the checkpoint's folder first, on the rank that writes `alike`.

        Returns:
            Whether a write has begun, the same on all ranks.
        """
        told = self._share([self.busy, self._written], "checkpoint")
        if any(busy for busy, _ in told) or not (self._run or self._claim()):
            return False
        whole = set.intersection(*(set(written) for _, written in told))
        name = Name(self._next, steps, self._run)
        self._next += 1
        parts = {own_file(self.ranks.rank, self.ranks.size): own}
        parts |= {f: {MODEL: alike, OPTIMIZER: optimizer or {}}[f] for f in self._shared}
        copies: Copies = {}
        writing, problem = None, ""
        try:
            parts = {file: copied(value, file, copies) for file, value in parts.items()}
            writing = Writing(self.folder / str(name), parts, partial(self._ended, name, whole))
            problem = writing.announce(_PATIENCE)
        except (InputError, RuntimeError, MemoryError) as error:
            problem = str(error)
        wanted = False
        try:
            if prepare is not None and self._first and not problem:
                try:
                    prepare(self.folder / str(name))
                except (OSError, RuntimeError, MemoryError) as error:
                    problem = str(error)
            wanted = self._agreed(problem, f"the checkpoint of step {steps} is not written")
        finally:
            if writing is not None:
                writing.decide(wanted)
        self._writing = writing
        self._names[name.number] = str(name)
        return wanted

    def _ended(self, name: Name, whole: set[int], error: Exception | None) -> None:
        """Called in the thread."""
        if error is not None:
            _warn(f"rank {self.ranks.rank}: the checkpoint of step {name.steps} is not written: "
                  f"{error}. The training continues; earlier checkpoints stay")  # fmt: skip
            return
        self._written = [*self._written, name.number][-self.keep - 2 :]
        if self._first:
            kept = {name.number, *sorted(whole)[-max(self.keep - 1, 1) :]}
            for old in [n for n in self._names if n < name.number and n not in kept]:
                shutil.rmtree(self.folder / self._names.pop(old), ignore_errors=True)

    def _claim(self) -> bool:
        """Learn which ranks share the folder, and the next number in it. The lowest of them writes
        the model and removes old checkpoints; the second writes the optimizer."""
        run = self._share(secrets.token_hex(3), "checkpoint run")[0]
        rank, marks, last, problem = self.ranks.rank, self.folder / f".{run}", 0, ""
        try:
            (marks / str(rank)).mkdir(parents=True, exist_ok=True)
            last = max((key.number for n in seen(self.folder) if (key := Name.read(n))), default=0)
        except OSError as error:
            problem = str(error)
        self._next = 1 + max(self._share(last, "checkpoint number"))
        here = [r for r in range(self.ranks.size) if r == rank or os.path.isdir(marks / str(r))]
        agreed = self._agreed(problem, "no checkpoint can be written")
        self._first = rank == here[0]
        if self._first:
            shutil.rmtree(marks, ignore_errors=True)
        writers = {MODEL: here[0], OPTIMIZER: here[:2][-1]}
        self._shared = tuple(file for file, writer in writers.items() if writer == rank)
        self._run = run if agreed else ""
        return agreed

    def _agreed(self, problem: str, what: str) -> bool:
        """Whether no rank has a problem; rank 0 says which have."""
        told = self._share(problem, "checkpoint problem")
        problems = _by_rank(told)
        if problems and self.ranks.rank == 0:
            _warn(f"{what}: {problems}. The training continues; earlier checkpoints stay")
        return not problems

    def _share(self, value: Any, name: str) -> list[Any]:
        try:
            return self.ranks.share(value, name)
        except DeadlineError as error:
            raise DeadlineError(
                f"{error}. All ranks must save, and load, at the same step"
            ) from error

    # Loading.

    def load(self, whole: bool = False) -> Found | None:
        """The newest checkpoint that is whole, the same on all ranks. All ranks call. Blocks.

        What a rank doesn't see it gets over the wire from one that does.

        Args:
            whole: give each rank what all had of their own, where their number has changed.

        Returns:
            None where there is none yet.

        Raises:
            InputError: there were some, but of each something is lost or damaged; or a later
                version wrote it.
        """
        wait_for_writers(self.folder)
        own, single = self._listing()
        damaged: dict[str, list[str]] = {}
        restarts = os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0") != "0"
        restarts = any(self._share(restarts, "checkpoint restarts"))

        def salvage(found: Candidate) -> bool:
            """Whether a host may have left with its files."""
            return (restarts or found.size != self.ranks.size) and found.name not in damaged

        while True:
            choice, broken = newest(self._share(own, "checkpoints"), salvage)
            if choice is None:
                break
            path = self._given if single else self.folder / choice.name
            reads = wanted(choice, self.ranks.size, whole)
            mine = dict.fromkeys(r.file for r in reads if r.src == self.ranks.rank)
            bad = [file for file in mine if not is_intact(path / file)]
            told = self._share(bad, "checkpoint damage")
            if not any(told):
                break
            suspects = dict.fromkeys(file for files in told for file in files)
            damaged.setdefault(choice.name, []).extend(suspects)
            own[choice.name] = [  # another host may have a copy that is intact
                file
                for file in own.get(choice.name, ())
                if file not in suspects or is_intact(path / file)
            ]
        losses = "; ".join(_loss(each, damaged.get(each.name, ())) for each in broken)
        if choice is None:
            if single:
                reason = losses.partition(": ")[2] or "it doesn't exist or was not finished"
                raise InputError(f"{self._given} is not a complete checkpoint: {reason}")
            if losses:
                raise InputError(
                    f"{self.folder} holds no complete checkpoint: {losses}. Copy what is missing "
                    "into this folder of any host, or start over with an empty one"
                )
            return None
        if losses and self.ranks.rank == 0:
            _warn(f"{self.folder}: {losses}. The run resumes from {choice.name}, which is complete")
        if choice.lost and self.ranks.rank == 0:
            _warn(
                f"{self.folder}: {_loss(choice, ())} on all hosts. The run resumes from the other "
                "ranks' files: those ranks' error memories and local steps are lost"
            )
        if single:
            return self._read(choice, whole, self._given)
        self._names = {key.number: name for name in own if (key := Name.read(name))}
        return self._read(choice, whole, self.folder / choice.name)

    def _listing(self) -> tuple[dict[str, list[str]], bool]:
        """The checkpoints that this rank sees, and whether the path is that of a single one."""
        given = self._given
        if given.is_file():
            raise InputError(f"{given} is a file: give a checkpoint's folder, or the one above it")
        if Name.read(given.name):
            return {given.name: files_in(given)}, True
        own = seen(given)
        told = self._share([bool(own), any(given.glob("rank-*-of-*.pt"))], "checkpoint path")
        if any(renamed for _, renamed in told) and not any(holds for holds, _ in told):
            return {str(Name(0, 0, "0")): files_in(given)}, True
        return own, False

    def _read(self, choice: Candidate, whole: bool, folder: Path) -> Found:
        """All ranks call: some read for others."""
        rank, size, files = self.ranks.rank, self.ranks.size, {}
        reads = wanted(choice, size, whole)
        away = next((read for read in reads if read.src != read.dst), None)
        if away is not None and self.ranks.comm is None:
            raise InputError(
                f"{choice.name}/{away.file} is in the folder of rank {away.src}, not in that of "
                f"rank {away.dst}: give all ranks one folder"
            )
        sources: dict[str, Any] = {}
        for file, src, dst in reads:
            if rank == src == dst:
                sources[file] = folder / file, ""
            elif rank in (src, dst):
                data = None
                if rank == src:
                    data = torch.from_file(str(folder / file), size=(folder / file).stat().st_size,
                                           dtype=torch.uint8, device="cpu")  # fmt: skip
                data = self.ranks.pass_on(data, src, dst)
                if rank == dst:
                    name = f"{choice.name}/{file} of rank {src}"
                    sources[file] = io.BytesIO(data.numpy().tobytes()), name
        problem = ""
        try:
            files = {file: read_file(*source) for file, source in sources.items()}
        except InputError as error:
            problem = str(error)
        problems = _by_rank(self._share(problem, "checkpoint reading"))
        if problems:
            raise InputError(problems)
        key = Name.read(choice.name)
        assert key is not None
        self._written = [key.number]
        return Found(
            path=folder,
            steps=key.steps,
            size=choice.size,
            alike=files[MODEL],
            optimizer=files[OPTIMIZER],
            parts={
                part: files[own_file(part, choice.size)]
                for part in parts_of(rank, size, choice.size, whole, choice.ranks)
            },
            taken=tuple(each for each in choice.ranks if each % size == rank),
            lost=tuple(each for each in range(choice.size) if each not in choice.ranks),
        )


def _loss(candidate: Candidate, damaged: Iterable[str]) -> str:
    """What a checkpoint lacks, in words."""
    words = [f"{file} is {'damaged' if file in damaged else 'missing'}" for file in candidate.lost]
    return f"{candidate.name}: {', '.join(words)}"


def _by_rank(told: Iterable[str]) -> str:
    """Problems with their ranks, those that several have once."""
    ranks: dict[str, list[str]] = {}
    for rank, problem in enumerate(told):
        if problem:
            ranks.setdefault(problem, []).append(str(rank))
    return "; ".join(f"rank {', '.join(who)}: {problem}" for problem, who in ranks.items())


def _warn(text: str) -> None:
    """Also in a thread, and where warnings are errors: a checkpoint never ends a training."""
    with contextlib.suppress(Warning):
        warnings.warn(text, stacklevel=3)
