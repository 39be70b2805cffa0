"""Which of the first host's files a joiner may fetch during a run, and the advice on all others.

No list that is made before the start can know which checkpoint a script will choose. But all ranks
run one script, so a joiner needs what rank 0 uses. Its *evidence* decides: the files that it has
read, and the checkpoints that it has listed or looked for. A joiner's request is no evidence.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
from itertools import islice
from pathlib import Path

from thinwire._base.observing import explain
from thinwire._base.secrets import KEY_FOLDERS
from thinwire.hosts._files.bundle import Bundle
from thinwire.hosts._files.changes import parents_of
from thinwire.hosts._files.checkpoints import holds, holds_checkpoint, is_weights
from thinwire.hosts._files.listing import send_options, some
from thinwire.hosts._files.remarks import place_to_send
from thinwire.hosts._files.selection import Selection, is_output_folder
from thinwire.hosts._files.uses import pieces_of
from thinwire.run._unedited.one_folder._requests import OF_ONE_HOST, WEIGHTS, Use, form_of

_MAX_NAMES = 6

_OF_SYSTEM = re.compile(r"/(etc|proc|sys|dev|usr)\b")


class Offers:
    """The first host's decisions.

    Args:
        bundle: What the joiners have got before the start. With --no-send it has no command.
        began: When that was, in nanoseconds.
        is_restarted: Whether ranks have run since then.

    Attributes:
        sends: False under --no-send.
        unchanged: The names of the files that joiners are known to have as they are.
        folders: The names of those that joiners have from the start.
        selection: Names the paths, and knows those that are never sent.
    """

    def __init__(self, bundle: Bundle, began: int, is_restarted: bool = False):
        self.sends = bool(bundle.command)
        self.selection = Selection(Path.cwd(), bundle.working_folder)
        self.selection.asked.update(bundle.places)
        self._bundle = bundle
        self._began = began
        self._sent = {file.name for file in bundle.files}
        self.unchanged = set() if is_restarted else self._sent
        self.folders = {folder for name in self._sent for folder in parents_of(name)}
        self.folders |= {".", *bundle.folders, *map(self.name_of, bundle.outputs)}
        self._read: set[Path] = set()
        self._seen: set[str] = set()
        self._listed: set[str] = set()
        self._missed: dict[Path, None] = {}
        self._is_of_checkpoints = functools.cache(self._holds_checkpoint)

    def note(self, path: Path, use: Use) -> None:
        """Rank 0 uses this path."""
        if use in ("overwrite", "replace") or not os.path.exists(path) or self._is_sent(path):
            return
        self._seen.update(map(form_of, [path, *path.parents]))
        if use == "list":
            self._listed.add(form_of(path))
        elif use in ("read", "append", "edit", "command") and os.path.isfile(path):
            self._read.add(path)
        # Each rank may load its own part of a checkpoint.
        if (is_weights(path) or path.name == ".metadata") and path.parent != self.selection.root:
            self._listed.add(form_of(path.parent))

    def unsent_in(self, folder: Path) -> list[Path]:
        """The entries that joiners haven't got, and that rank 0's evidence could offer."""
        with contextlib.suppress(OSError):
            names = [name for name in sorted(os.listdir(folder)) if not OF_ONE_HOST.search(name)]
            start = f"{self.name_of(folder)}/".removeprefix("./")
            paths = [folder / name for name in names if start + name not in self.unchanged]
            paths = list(filter(self._is_unsent, paths))
            return [x for x in paths if x.name[0] != "." or self._is_of_checkpoints(folder)]
        return []

    def is_listed(self, folder: Path) -> bool:
        """Whether the evidence lets a joiner see the names in a folder."""
        return form_of(folder) in self._listed

    def may_be_seen(self, path: Path) -> bool:
        """Whether a joiner may know that this exists. Secrets and hidden files seem not to."""
        real = self.resolved(path)
        is_hidden = any(part[0] == "." for part in self._parts_of(real))
        return self.is_offered(path) or not (is_hidden or self.why_not(real))

    def is_offered(self, path: Path) -> bool:
        """Whether the evidence lets a joiner have a file that the script hasn't written."""
        real = self.resolved(path)
        is_seen = form_of(path) in self._seen or form_of(path.parent) in self._listed
        if real.name[0] == ".":
            is_wanted = is_seen and self._is_of_checkpoints(real.parent)
        else:
            is_saved = is_seen and (
                WEIGHTS.search(real.name) or self._is_of_checkpoints(real.parent)
            )
            is_wanted = real in self._read or is_saved
        return bool(is_wanted) and os.path.isfile(real) and not self.why_not(real)

    def is_named_as_output(self, name: str, is_new: bool) -> bool:
        """Whether the program's code seems to write a path of this name, apart from its numbers.
        Only that shows who has made a file that native code has opened and closed."""
        bundle = self._bundle
        pieces = pieces_of(name)
        return bool(pieces) and pieces - bundle.written <= (bundle.passed if is_new else set())

    def listing(self, folder: Path, limit: int) -> list[Path]:
        """The entries that a joiner's listing shows, with at most so many that it can't get."""
        paths = self.unsent_in(folder)
        offered = set(filter(self.is_offered, paths))
        others = [x for x in paths if x not in offered and self.name_of(x) not in self.folders]
        if others:
            self.note_missed(folder, "list")
        seen = filter(self.may_be_seen, others if self.is_listed(folder) else ())
        return sorted([*offered, *islice(seen, max(0, limit))])

    def resolved(self, path: Path) -> Path:
        """The path without its links, unless they lead out of the project."""
        real = Path(os.path.realpath(path))
        return real if real.is_relative_to(self.selection.top) else path

    def is_inside(self, path: Path) -> bool:
        """Whether a path lies in the project, or in a place that the command names."""
        selection = self.selection
        return selection.holds(path) or not selection.asked.isdisjoint([path, *path.parents])

    def why_not(self, path: Path) -> str:
        """Why a path stays here whatever the evidence; empty if it may go."""
        if not self.sends:
            return "--no-send keeps it there"
        if not self.is_inside(path) or not KEY_FOLDERS.isdisjoint(self._parts_of(path)):
            return "it lies outside the project"
        if self.selection.is_secret(path):
            return "it seems to hold a token or password"
        # What is hidden goes wherever its folder may, if the run has written or loaded it.
        while any(part[0] == "." for part in self._parts_of(path)) and not path.is_symlink():
            if (path := path.parent) == self.selection.top:
                return ""
        return self.selection.why_not(path)

    def may_be_changed(self, path: Path) -> bool:
        """Whether a joiner's script may write here: in the project, or in the named output."""
        selection = self.selection
        real = Path(os.path.realpath(path.parent), path.name)
        # An output folder that the command names may be a link to a second disk.
        above = selection.asked.intersection([path, *path.parents])
        places = [x for x in above if selection.holds(x) or x in self._bundle.outputs]
        named = [Path(os.path.realpath(place)) for place in places]
        is_inside = any(map(real.is_relative_to, [selection.top, *named]))
        if not is_inside or not (places or selection.holds(path)) or OF_ONE_HOST.search(str(real)):
            return False
        is_private = selection.is_installed(real) or selection.is_secret(real)
        return not is_private and KEY_FOLDERS.isdisjoint(self._parts_of(real))

    def was_sent(self, name: str) -> bool:
        """Whether joiners have got this file before the start."""
        return name in self._sent

    def name_of(self, path: Path) -> str:
        """A joiner's name for a path. Below a named place, a hidden name stays as it is."""
        selection = self.selection
        above = () if path.is_relative_to(selection.top) else path.parents
        if place := next((x for x in above if x in selection.asked), None):
            return f"{selection.name_of(place)}/{path.relative_to(place).as_posix()}"
        return selection.name_of(path)

    def _parts_of(self, path: Path) -> tuple[str, ...]:
        return Path(self.name_of(path)).parts

    def _is_sent(self, file: Path) -> bool:
        if self.selection.name_of(file) not in self._sent:
            return False
        with contextlib.suppress(OSError):  # the ranks' first start may have changed it
            return file.stat().st_ctime_ns < self._began
        return False

    def _is_unsent(self, file: Path) -> bool:
        return not self._is_sent(file)

    def _holds_checkpoint(self, folder: Path) -> bool:
        return not self.selection.root.is_relative_to(folder) and holds_checkpoint(folder)

    # The advice.

    def note_missed(self, path: Path, use: Use) -> None:
        """A joiner's script doesn't get a path that this host has."""
        selection = self.selection
        with contextlib.suppress(OSError):
            if path in self._missed or path == selection.root or not selection.send_adds(path):
                return
            # Each script makes its output folder, and looks whether it is there.
            is_output = os.path.isdir(path) and (is_output_folder(path) or self._is_fresh(path))
            if is_output and (self.sends or not holds(path, self._is_unsent)):
                return
            explain(f"a joiner's script has looked for {some([selection.shown(path)])}, in vain")
            self._missed[place_to_send(path, selection)] = None

    def missed(self) -> list[Path]:
        """What `--send` would have to get for the paths that joiners have looked for in vain."""
        return list(self._missed)

    def _is_fresh(self, folder: Path) -> bool:
        """Whether it is empty, or was filled during this run."""
        return all(path.lstat().st_ctime_ns >= self._began for path in folder.iterdir())

    def advice(self) -> str:
        """The sentences on what joiners lack, for the error of a failed rank."""
        sentences = [self._advice_on_unsent()]
        if outside := [name for name in self._bundle.outside if not _OF_SYSTEM.match(name)]:
            sentences.append(
                f"The code names {some(outside, _MAX_NAMES)} outside the working folder, "
                "where --send can't put it. If the script needs that, make the path an argument"
            )
        return ". ".join(filter(None, sentences))

    def _advice_on_unsent(self) -> str:
        # What a script has been seen to miss comes first.
        missed = map(self.selection.shown, self.missed())
        names = list(dict.fromkeys([*missed, *self._bundle.unsent]))
        if not names:
            return ""
        listed = some(names, _MAX_NAMES)
        if not self.sends:
            return (
                f"With --no-send, joiners don't get {listed}. If the script needs that, copy it to "
                "each joiner, or give --send in place of --no-send"
            )
        remedy = f"If the script needs that, start the run with {send_options(names[:_MAX_NAMES])}"
        return f"Joiners didn't get {listed}. {remedy}"
