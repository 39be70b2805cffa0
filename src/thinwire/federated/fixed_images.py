"""The images that a simulation with secure sums or a budget began with, as a real site keeps them.

The list is not in the run's folder: whoever has a photo could find its hash there.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import numpy as np

from thinwire._base.files import write_whole
from thinwire._base.system.files import state_folder
from thinwire.errors import InputError
from thinwire.federated.privacy.image_list import listed_part, places_of
from thinwire.federated.privacy.inventory import entry_of, short_hash
from thinwire.vision.images import ImageSet

Data = ImageSet | tuple[ImageSet, ImageSet]
Parts = dict[str, np.ndarray]


@dataclass(frozen=True)
class FixedImages:
    """The entries of the sets that were given, and of the training and the test set.

    `parts` are each client's positions in `train`.
    """

    given: list[list[str]]
    train: list[str]
    test: list[str]
    parts: dict[str, list[int]]

    @staticmethod
    def of(data: Data, train: ImageSet, test: ImageSet, parts: Parts) -> FixedImages:
        """The list of a run that begins."""
        *given, own, held = ([*map(entry_of, each)] for each in (*_sets(data), train, test))
        return FixedImages(given, own, held, {name: x.tolist() for name, x in parts.items()})

    def save(self, folder: Path, checksum: int) -> None:
        """Keep it for the run in `folder`, whose images have this checksum."""
        file = _file(folder, checksum)
        try:
            file.parent.mkdir(0o700, parents=True, exist_ok=True)
            write_whole(file, json.dumps(asdict(self)).encode())
        except OSError as error:
            raise InputError(
                f"{file}, the list of this run's images, cannot be written: {error.strerror}. Set "
                "XDG_STATE_HOME to a folder that can be written"
            ) from None

    @staticmethod
    def load(folder: Path, checksum: int) -> FixedImages | None:
        """What `save` has kept. A run of an earlier version has none, nor has a moved one."""
        try:
            return FixedImages(**json.loads(_file(folder, checksum).read_bytes()))
        except (OSError, ValueError, TypeError):
            return None

    def narrow(self, data: Data) -> tuple[Data, int]:
        """The listed images in their order, and the number of those that wait for the next run."""
        if len(sets := _sets(data)) != len(self.given):
            return data, 0
        kept = list(map(listed_part, sets, self.given))
        waiting = sum(map(len, sets)) - sum(map(len, kept))
        return (kept[0], kept[1]) if kept[1:] else kept[0], waiting

    def divide(self, train: ImageSet, test: ImageSet) -> tuple[ImageSet, ImageSet, int]:
        """These images as the run has divided them, and the number of its images that are gone.

        A test set that is drawn anew may differ, since it can depend on the files' names.
        """
        records = [*train, *test]
        places = places_of([*self.train, *self.test], records)
        own, held = (
            tuple(records[i] for i in some if i is not None)
            for some in (places[: len(self.train)], places[len(self.train) :])
        )
        return replace(train, records=own), replace(test, records=held), places.count(None)

    def remaining_parts(self, train: ImageSet) -> Parts:
        """Each client's positions in what `divide` has left of the training set."""
        places = places_of(self.train, train.records)
        return {
            name: np.array([places[i] for i in part if places[i] is not None], np.int64)
            for name, part in self.parts.items()
        }


def _sets(data: Data) -> tuple[ImageSet, ...]:
    return (data,) if isinstance(data, ImageSet) else data


def _file(folder: Path, checksum: int) -> Path:
    return state_folder() / "simulations" / f"{short_hash(str(folder.resolve()), checksum)}.json"
