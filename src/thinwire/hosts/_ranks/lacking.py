"""What a failed joiner seems to lack, and the question whether to send it.

A joiner's requests and its error only shape that question. Nothing goes without the user's yes,
apart from the files that rank 0 has open or mapped itself.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from thinwire._base.system.terminal import ask_at_terminal, discard_typed
from thinwire.hosts._files.bundle import Bundle
from thinwire.hosts._files.checkpoints import is_checkpoint
from thinwire.hosts._files.listing import counted, some
from thinwire.hosts._files.on_demand import Offers
from thinwire.hosts._files.remarks import place_to_send
from thinwire.hosts._files.selection import Selection, is_data, is_output_folder
from thinwire.units import format_size

_QUOTED = re.compile(r"""(?<!\w)(['"`])(.+?)\1""")
_AROUND = "'\"`()[]{}<>,;:"
_JOINERS_FOLDER = re.compile(r".*/thinwire-[\w-]+/")

_PART = re.compile(
    r"(train|val|test|dev|eval|image|img|label|mask|annot|audio|wav|clip|video|raw|processed|meta"
    r"|split|shard|part)[a-z]{0,7}[-_]?\d*|\d+|\w+=.*",
    re.I,
)
"""The names of folders that hold only a part of a data set."""

_MAX_PLACES = 6


def without_advice(error: str) -> str:
    """A rank's error without a final dot, and without the advice that ends a refusal."""
    return error.partition("Joiners didn't get")[0].rstrip(". ")


class Lacking:
    """The first host's view of one start of the ranks.

    Args:
        offers: Knows what joiners have looked for in vain.
        bundle: What they have got.
        began: When the run has started, in nanoseconds. What is newer is the ranks' own.
    """

    def __init__(self, offers: Offers, bundle: Bundle, began: int):
        self.offers = offers
        self._selection = offers.selection
        self._bundle = bundle
        self._began = began

    def note_error(self, error: str) -> list[Path]:
        """Add the unsent paths in a joiner's error to the advice, and return them. Only there does
        a native reader's miss show."""
        paths = dict.fromkeys(self._paths_in(without_advice(error)))
        named = list(filter(self._is_lacking, paths))
        for path in named:
            self.offers.note_missed(path, "read")
        return named

    def data_sets(self, paths: Sequence[Path]) -> list[Path]:
        """What to send if a joiner lacks these paths."""
        places = dict.fromkeys(map(self._data_set_of, filter(self._is_lacking, paths)))
        return [path for path in places if places.keys().isdisjoint(path.parents)][:_MAX_PLACES]

    def ask(self, places: Sequence[Path]) -> bool:
        """Whether the user agrees to send these, all of which the question names. Blocks."""
        sizes = [size for place in places for size in self._unsent_sizes(place)]
        names = some(list(map(self._selection.shown, places)), _MAX_PLACES)
        discard_typed()
        answer = ask_at_terminal(
            f"Send {names} ({counted(len(sizes), 'file')}, {format_size(sum(sizes))}) to each "
            "joiner, and start the script again? [y/N] "
        )
        return answer.lower() in ("y", "yes")

    def _paths_in(self, error: str) -> Iterator[Path]:
        words = [word.rstrip(f".{_AROUND}").lstrip(_AROUND) for word in error.split()]
        phrases = [phrase.rstrip(". ") for phrase in error.split(": ")]
        quoted = [text for _, text in _QUOTED.findall(error)]
        for text in (*quoted, *words, *phrases):
            name = re.sub(r"[^/]*\*.*", "", re.sub(r"\\+", "/", text))  # a pattern's folder
            name, is_from_top = _JOINERS_FOLDER.subn("", name, count=1)
            if "\0" in name or os.path.isabs(name):
                continue
            selection = self._selection
            path = Path(os.path.normpath((selection.top if is_from_top else selection.root) / name))
            # As in "no data found", a word may name a folder by chance.
            if not text.isalpha() or text in quoted or os.path.isfile(path):
                yield path

    def _is_lacking(self, path: Path) -> bool:
        return self._may_go(path) and next(self._unsent_sizes(path), None) is not None

    def _may_go(self, path: Path) -> bool:
        selection = self._selection
        if not selection.holds(path) or selection.root.is_relative_to(path) or not is_data(path):
            return False
        is_output = path in self._bundle.outputs or (path.is_dir() and is_output_folder(path))
        return not is_output and selection.send_adds(path)

    def _unsent_sizes(self, path: Path) -> Iterator[int]:
        """Those of the files that `--send` with this path would add."""
        selection = Selection(self._selection.root, self._bundle.working_folder)
        selection.asked.add(path)
        with contextlib.suppress(OSError):
            for name, file, status, _ in selection.candidates([path]):
                is_unsent = status.st_mtime_ns < self._began and not self.offers.was_sent(name)
                if is_unsent and not selection.is_secret(file):
                    yield status.st_size

    def _data_set_of(self, path: Path) -> Path:
        """A table's rows may name the files beside it, and the script will want its other split."""
        place = place_to_send(path, self._selection)
        while not is_checkpoint(place) and self._may_go(place.parent):
            if place.is_dir() and not _PART.fullmatch(place.name):
                break
            place = place.parent
        return place
