"""A folder for each class, possibly inside folders for splits and sites."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable

from thinwire.vision.images import Record
from thinwire.vision.readers._identities import id_of_folder
from thinwire.vision.readers.folder import HEALTHY, SITE, SPLITS, Entry, Folder, own_folders


def read_classes(folder: Folder) -> list[Entry]:
    """Label images by folder. Of two levels, the upper names sites if the lower repeats."""
    images = folder.images
    places = dict.fromkeys(map(os.path.dirname, images))
    levels = {place: own_folders(folder.relative(f"{place}/"), splits=True) for place in places}
    splits = _take_splits(levels, folder.split_in)
    levels = {place: names for place, names in levels.items() if names}
    if not levels:
        return []
    paths = list(levels.values())
    # One folder around everything is what unpacking an archive leaves.
    while all(names[1:] and names[0] == paths[0][0] for names in paths):
        for names in paths:
            del names[0]
    # So does a level further down that is the same everywhere: it tells no images apart.
    named_sites = all(SITE.match(names[0]) for names in paths)
    while (
        folder.rules.reads_nested_folders
        and not named_sites
        and all(n[1:] and n[1] == paths[0][1] for n in paths)
    ):
        for names in paths:
            del names[1]
    nested = Counter(name for _, name in {tuple(names[:2]) for names in paths if names[1:]})
    shared = sum(count for count in nested.values() if count > 1)
    sites = bool(nested) and (2 * shared >= nested.total() or named_sites)
    if folder.rules.reads_nested_folders and any(
        HEALTHY.fullmatch(n[0]) or n[0].lower() == "benign" for n in paths
    ):
        sites = False
    patients = (
        folder.rules.joins_all_ids and sites and all(id_of_folder(names[0]) for names in paths)
    )
    if nested:
        form = "PATIENT/CLASS" if patients else "SITE/CLASS" if sites else "CLASS/SUBFOLDER"
        folder.notes.append(f"Folders are read as {form}. If that is wrong, add a CSV table.")
    entries = []
    for path in images:
        place = os.path.dirname(path)
        if len(names := levels.get(place, [])) > sites:
            client = names[0] if sites and not patients else None
            entries.append(Entry(Record(path, names[sites], splits.get(place), client=client)))
    return entries


def _take_splits(
    levels: dict[str, list[str]], split_in: Callable[[str], str | None]
) -> dict[str, str | None]:
    """Remove split folders from the paths. A class may be called "train" or "test tube" too."""
    siblings: dict[tuple[str, ...], set[str]] = {}
    for names in levels.values():
        for depth, name in enumerate(names):
            siblings.setdefault(tuple(names[:depth]), set()).add(name)
    dividing = {
        above
        for above, names in siblings.items()
        if (all(map(split_in, names)) and len(set(map(split_in, names))) > 1)
        or 2 * sum(name.lower() in SPLITS for name in names) > len(names)
        or all(split_in(name) and (*above, name) in siblings for name in names)
        or any(name.lower() in SPLITS and (*above, name) in siblings for name in names)
    }
    splits = {}
    for place, names in levels.items():
        for depth, name in enumerate(names):
            if tuple(names[:depth]) in dividing and (split_in(name) or name == names[-1]):
                splits[place] = split_in(name)
                # Archives often repeat the folder, as in seg_train/seg_train/forest.
                repeated = siblings.get(tuple(names[: depth + 1])) == {name}
                del names[depth : depth + 1 + repeated]
                break
    return splits
