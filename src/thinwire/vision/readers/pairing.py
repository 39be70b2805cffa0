"""Which pictures are masks, and whose.

A picture is another's mask if it is named after it, has its size and holds few values. Pictures
whose paths have one pattern are judged together, by a sample. A name such as masks/ or _mask also
makes a mask, since an image may hold few values too.
"""

from __future__ import annotations

import os
import random
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, lru_cache
from typing import NamedTuple, TypeVar

import numpy as np

from thinwire.errors import InputError
from thinwire.vision.decode import ImageError, image_size, sample_pixels
from thinwire.vision.images import Record
from thinwire.vision.readers.columns import FOLDER, NO_MASKS
from thinwire.vision.readers.folder import Folder, Index, MaskFile, MaskKind, in_plain_folder, stem

_MASK_FOLDER = re.compile(
    r"mask|segmentation|ground.?truth|trimap|^(labels?|annotations?|ann(_dir)?|gt|segs?)$", re.I
)
_MASK_ENDING = re.compile(r"[_. -](mask|segmentation|seg|gt|label)$")
_TOKEN = re.compile(r"[^\W\d_]+|\d+")
_SAMPLE = 8

T = TypeVar("T")
_Tokens = tuple[str, ...]


class _Look(NamedTuple):
    """Whether a picture is `flat`, as masks are, and its number of values without blurred edges."""

    flat: bool
    num_values: int
    grey: bool
    size: tuple[int, int]


def find_masks(folder: Folder) -> None:
    """Set the folder's `masks`, and by today's rules also what follows them in its attributes."""
    if folder.chosen.masks == NO_MASKS:
        return
    named = _named_like_masks(folder)
    if not folder.rules.judges_masks_by_content:
        folder.masks = named
        return
    look = cache(_look)
    if not any(map(in_plain_folder, folder.pictures)) and _are_photos(named, look):
        named = []  # a class may be called "mask"
    chosen = _chosen(folder)
    masks = {*named, *chosen}
    families = list(_flat_families(folder, look))
    if families:
        flat = {path for family in families for path in family}
        photos = [path for path in folder.pictures if path not in flat and path not in masks]
        masks.update(_masks_among(folder, families, _Owners(photos, masks | flat), look))
        if any(seen.num_values > 64 for seen in filter(None, map(look, photos[:2]))):
            unpaired = (own for own in families if own[0] not in masks and _drawn(own[:8], look))
            folder.drawings.update(path for own in unpaired for path in own)
    folder.masks = [path for path in folder.pictures if path in masks]
    owners = _Owners(folder.images if masks else [], masks)
    for path in chosen or folder.masks:
        images, kind = owners.of(path)
        if len(images) == 1:
            folder.mask_files[images[0]].append(MaskFile(path, kind, chosen.get(path, 0)))
        else:
            problem = f"could be the mask of {' or '.join(images[:2])}"
            folder.unpaired[path] = problem if images else "no image has its name"


def mask_stem(name: str) -> str:
    """The stem of the image that a mask belongs to, if the mask has one of the usual endings."""
    return _MASK_ENDING.sub("", stem(name))


def refuse_masks_as_classes(folder: Folder, records: Sequence[Record]) -> None:
    """Raise `InputError` if a class folder may hold masks, or other copies, of the other images."""
    by_class: dict[str | None, list[str]] = defaultdict(list)
    for record in records:
        by_class[record.label].append(record.path)
    labelled = {record.path for record in records}
    rest = [path for path in folder.images if path not in labelled]
    doubts = [why for path, why in folder.doubts.items() if path in labelled]
    for own in by_class.values() if len(by_class) <= 2 else ():
        if 2 * len(folder.drawings.intersection(own)) > len(own):
            doubts.append(f"{own[0]} holds few values, unlike the pictures of other folders")
    if not doubts and len(by_class) <= 3:
        groups = [*by_class.values(), *[rest] * bool(rest and len(by_class) == 1)]
        doubts = [why for own in groups[1:] if (why := _twins(groups[0], own, len(by_class) == 1))]
    if doubts:
        raise InputError(
            f"{folder.root}: some folders may hold masks, and not classes: "
            f"{folder.relative(doubts[0])}. If they are masks, give --masks with the name of their "
            f"folder or their ending. If they are classes, give --label {FOLDER}"
        )


def spread(items: Sequence[T], count: int = _SAMPLE) -> list[T]:
    """The first two items, and others from all over the sequence."""
    # Even steps would meet only one kind of picture where two kinds alternate.
    places = [0, 1, *random.Random(0).sample(range(len(items)), min(count - 2, len(items)))]
    return [items[i] for i in dict.fromkeys(places) if 0 <= i < len(items)]


def _twins(first: Sequence[str], second: Sequence[str], one_class: bool) -> str:
    """How two folders show the same scenes: by equal names, and by sizes that vary together."""
    by_stem = {stem(path): path for path in second}
    pairs = [(path, by_stem[stem(path)]) for path in first if stem(path) in by_stem]
    if 2 * len(pairs) <= min(len(first), len(second)):
        return ""
    try:
        sizes = [(image_size(one), image_size(other)) for one, other in spread(pairs)]
    except ImageError:
        return ""
    if all(one == other for one, other in sizes) and (one_class or len(set(sizes)) >= 3):
        return f"{pairs[0][0]} has the name and the size of {pairs[0][1]}, and so do the others"
    return ""


def _named_like_masks(folder: Folder) -> list[str]:
    """Pictures that are named like masks, if they pair with other pictures."""
    pictures = folder.pictures
    top = len(os.path.commonpath(pictures[:1] + pictures[-1:] or [folder.root])) + 1
    masks, others = [], []
    for path in pictures:
        named = _holds_masks(os.path.dirname(path[top:])) or _MASK_ENDING.search(stem(path))
        (masks if named else others).append(path)
    stems = set(map(stem, others)) if masks else set()
    if 2 * len(stems) <= len(others) and len(set(map(os.path.dirname, masks))) == 1:
        # One class among several that all number their files alike is called "mask".
        masks = [path for path in masks if mask_stem(path) != stem(path)]
    paired = sum(mask_stem(path) in stems for path in masks)
    return masks if 2 * paired > min(len(masks), len(others)) else []


@lru_cache(maxsize=1024)
def _holds_masks(folder: str) -> bool:
    return any(map(_MASK_FOLDER.search, folder.split("/")))


def _are_photos(paths: Sequence[str], look: Callable[[str], _Look | None]) -> bool:
    return all((seen := look(path)) and not (seen.flat or seen.grey) for path in spread(paths))


def _chosen(folder: Folder) -> dict[str, int]:
    """The pictures that --masks names. Of several names, each is a class with its number."""
    names = [name.strip() for name in (folder.chosen.masks or "").split(",") if name.strip()]
    chosen: dict[str, int] = {}
    for number, name in enumerate(names, start=1):
        word = re.escape(name.replace("\\", "/").removeprefix("./"))
        before, after = r"(?<![^\W_])" * name[0].isalnum(), r"(?![^\W\d_])" * name[-1].isalpha()
        fits = re.compile(before + word + after, re.I).search
        if not (own := [path for path in folder.pictures if fits(folder.relative(path))]):
            raise InputError(f"--masks {name}: no picture has this in its folder or name")
        chosen = dict.fromkeys(own, number * (len(names) > 1)) | chosen
        if names[1:]:
            folder.mask_names[number] = name.strip("_-./ ")
    return chosen


def _look(path: str) -> _Look | None:
    try:
        pixels, size, lossy = sample_pixels(path)
    except ImageError:
        return None
    colours = pixels[..., :3].astype(np.float32)
    grey = bool(np.ptp(colours, axis=2).max() <= 8 * lossy)
    values = pixels.view(np.uint32)[..., 0] if pixels.shape[2] == 4 else pixels[..., 0]
    distinct, counts = np.unique(values, return_counts=True)
    repeats = values[:, 1:] == values[:, :-1]
    evenness = repeats.sum() / max(1, repeats.size)
    if len(distinct) <= 4 or (len(distinct) <= 32 and evenness >= 0.6):
        return _Look(True, len(distinct), grey, size)
    drawn = values[:, 1:] != distinct[counts.argmax()]
    if not lossy and len(distinct) <= 256 and repeats[drawn].sum() >= 0.7 * drawn.sum():
        return _Look(True, min(32, len(distinct)), grey, size)  # a number for each of many objects
    # Smooth resizing and JPEG put further values along the edges.
    counts = np.sort(counts)[::-1]
    blurred = counts[:4].sum() >= 0.9 * values.size and counts[1:4].sum() >= 0.6 * counts[1:].sum()
    if lossy:
        between = ((colours >= 32) & (colours < 224)).any(2)
        bright = (colours >= 224).any(2) & ~between
        sharp = between.mean() <= 0.1 and between.sum() < min(bright.sum(), (~bright).sum())
        blurred = sharp or (evenness >= 0.6 and counts[:4].sum() >= 0.6 * values.size > counts[0])
    return _Look(bool(blurred), 4 if blurred else len(distinct), grey, size)


def _flat_families(folder: Folder, look: Callable[[str], _Look | None]) -> Iterator[list[str]]:
    """The pictures that hold few values, grouped by the pattern of their paths."""

    def flat_share(paths: Sequence[str]) -> float:
        flat = []
        for seen in filter(None, map(look, spread(paths))):
            flat.append(seen.flat)
            if flat == [False] * 3:
                break
        return sum(flat) / max(1, len(flat))

    place = cache(lambda path: tuple(p if p.isdigit() else _pattern(p) for p in path.split("/")))
    for family in _grouped(
        folder.pictures,
        lambda path: (place(os.path.dirname(path)), _pattern(stem(path)), path[-3:].lower()),
    ):
        share = flat_share(family)
        parts = _grouped(family, lambda path: _tokens(path)[-1:]) if 0 < share < 1 else []
        if 0 < len(parts) <= min(_SAMPLE, len(family) / 2):  # a_0.png beside a_1.png
            yield from (part for part in parts if flat_share(part) >= 0.75)
        elif share >= 0.75:
            yield family


def _grouped(paths: Iterable[str], key: Callable[[str], object]) -> list[list[str]]:
    groups = defaultdict(list)
    for path in paths:
        groups[key(path)].append(path)
    return list(groups.values())


def _pattern(name: str) -> str:
    """A name without its numbers and hashes.

    >>> _pattern("case 12_leftImg8bit"), _pattern("a3f9c2_mask")
    ('case #_leftImg#bit', '#_mask')
    """
    name = re.sub(r"[^\W_]+", lambda word: "0" if _TOKEN.findall(word[0])[4:] else word[0], name)
    return re.sub(r"\d+", "#", name)


def _masks_among(
    folder: Folder,
    families: Sequence[list[str]],
    owners: _Owners,
    look: Callable[[str], _Look | None],
) -> list[str]:
    """The families whose pictures are named after richer pictures of their size."""
    masks, blank, kinds = [], [], set()
    for family in families:
        # Only some images may be there, so the sample is larger than that of the pixels.
        matches = [(path, *owners.of(path)) for path in spread(family, 64)]
        pairs = [(path, images[0], kind) for path, images, kind in matches if len(images) == 1]
        looks = [(a, b) for p, image, _ in spread(pairs) if (a := look(p)) and (b := look(image))]
        if not looks or (in_plain_folder(family[0]) and not pairs[0][2].ending):
            named = _holds_masks(os.path.dirname(folder.relative(family[0])))
            if owners.count and (named or len(matches[0][1]) == 2) and _drawn(family, look):
                folder.doubts[family[0]] = f"{family[0]} holds few values, unlike other pictures"
            continue
        if 2 * sum(image.num_values >= 2 * mask.num_values for mask, image in looks) <= len(looks):
            continue
        if 2 * sum(sorted(mask.size) == sorted(image.size) for mask, image in looks) <= len(looks):
            if _drawn(family, look):
                folder.doubts[family[0]] = (
                    f"{pairs[0][0]} holds few values and is named after {pairs[0][1]}, but has "
                    "another size"
                )
        elif pairs[0][2].ending or _drawn(family, look):
            masks += family
            kinds.add(pairs[0][2])
        else:
            blank.append((pairs[0][2], family))
    # Blank pictures are the masks of healthy images if others of their kind are masks.
    return masks + [path for kind, family in blank if kind in kinds for path in family]


def _drawn(family: Sequence[str], look: Callable[[str], _Look | None]) -> bool:
    return any(seen.num_values > 1 for seen in filter(None, map(look, spread(family, 200))))


def _tokens(path: str) -> _Tokens:
    return tuple(_TOKEN.findall(stem(path)))


def _cuts(tokens: _Tokens) -> Iterator[tuple[_Tokens, _Tokens, _Tokens]]:
    """A name as beginning, middle and ending, in all likely ways, with the longest middle first."""
    words = next((i for i, token in enumerate(tokens[:2]) if token.isdigit()), 2)
    for dropped in range(min(len(tokens), 8)):
        for first in range(min(dropped, words) + 1):
            last = len(tokens) - dropped + first
            yield tokens[:first], tokens[first:last], tokens[last:]


class _Owners:
    """Finds the images that a mask is named after."""

    def __init__(self, images: Sequence[str], masks: Iterable[str]):
        self.count = len(images)
        tokens = {path: _tokens(path) for path in images}
        ends = Counter((head, tail) for own in tokens.values() for head, _, tail in _cuts(own))
        # What many images have in their names, such as _training, a mask may lack.
        self._usual = {
            pair for pair, count in ends.items() if any(pair) and 4 * count >= self.count
        }

        def numbered(path: str) -> list[str]:
            cuts = _cuts(tokens[path])
            middles = (middle for head, middle, tail in cuts if (head, tail) in self._usual)
            return [" ".join(middle) for middle in middles if any(map(str.isdigit, middle))]

        self._whole = Index(images, keys=lambda path: [" ".join(tokens[path]) or stem(path)])
        self._shortened = Index(images, keys=numbered)
        self._beside = Index(images, keys=lambda path: [os.path.dirname(path)])
        self._image_folders, self._mask_folders = (
            {name for place in set(map(os.path.dirname, paths)) for name in place.split("/")}
            for paths in (images, masks)
        )

    def of(self, mask: str) -> tuple[list[str], MaskKind]:
        """The images that fit best, and what sets the mask's path apart from the first one's."""
        for images, ending in self._candidates(mask):
            images = [image for image in images if not self._of_other_case(mask, image)]
            for better in (lambda image: stem(image) in stem(mask), in_plain_folder):
                images = [image for image in images if better(image)] or images
            if images[1:] and self._whole.alike(images):
                images = images[:1]
            if images:
                theirs = images[0].split("/")[:-1]
                folders = "/".join(name for name in mask.split("/")[:-1] if name not in theirs)
                own = rf"(?<![^\W_]){re.escape(stem(images[0]))}[\W_]+"
                return images, MaskKind(re.sub(own, "", folders, flags=re.I), "_".join(ending))
        return [], MaskKind("", "")

    def _candidates(self, mask: str) -> Iterator[tuple[list[str], Iterable[str]]]:
        tokens, place = _tokens(mask), os.path.dirname(mask)
        cuts = list(_cuts(tokens)) or [((), (stem(mask),), ())]
        inner = [i for i in range(1, len(tokens) - 1) if not tokens[i].isdigit()]
        without_word = [((tokens[i],), tokens[:i] + tokens[i + 1 :], ()) for i in inner]
        for index, own in (self._whole, cuts + without_word), (self._shortened, cuts):
            for head, middle, tail in own:
                # 10_left_mask.png doesn't belong to 10_right.png if 10_left.png is missing.
                if index is self._whole or ((), tail[:1]) not in self._usual:
                    words = [word for word in head + tail if not word.isdigit()] or ["#"]
                    yield index.nearest(" ".join(middle), mask), words * bool(head + tail)
        for name in place.split("/")[:-3:-1]:  # a folder of masks for each image
            yield self._whole.nearest(" ".join(_tokens(name)), mask), ["#"]
        if not any(map(str.isdigit, tokens)):  # a folder for each image, with files of fixed names
            images = self._beside.nearest(place, mask, among=_SAMPLE)
            yield [path for path in images if not any(map(str.isdigit, _tokens(path)))], tokens

    def _of_other_case(self, mask: str, image: str) -> bool:
        """Whether the two lie in the folders of different patients or splits."""
        ours, theirs = (set(path.split("/")[:-1]) for path in (mask, image))
        return bool((ours - theirs) & self._image_folders and (theirs - ours) & self._mask_folders)
