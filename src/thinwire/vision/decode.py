"""The one decoder of images and masks, for training, scoring and prediction alike."""

from __future__ import annotations

import io
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, TypeVar

import numpy as np

from thinwire.errors import InputError
from thinwire.extras import needs
from thinwire.vision.images import IGNORE, OWN_EXTREMES, Levels, Mask, Record

with needs("pillow", "reading images"):
    from PIL import ExifTags, Image

MAX_PIXELS = 250_000_000
"""The largest image. Its header is enough to refuse a larger one."""

COLOUR = 1 << 24
"""Added to 0xRRGGBB, to tell a mask's colours from its numbers."""

# Pillow's own limit would refuse the photos of 200-megapixel phones.
if Image.MAX_IMAGE_PIXELS:
    Image.MAX_IMAGE_PIXELS = max(Image.MAX_IMAGE_PIXELS, MAX_PIXELS)

_FORMATS = ("JPEG", "PNG", "BMP", "GIF", "PPM", "TIFF", "WEBP", "JPEG2000", "AVIF", "HEIF")
"""Not all of Pillow's: it hands EPS files to Ghostscript."""

_HEIC = re.compile(rb"....ftyp(he[iv][cxms]|m[is]f1)", re.S)

_TURNS = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}

T = TypeVar("T")
Source = Record | str | os.PathLike[str] | bytes
Size = int | tuple[int, int] | None


class ImageError(InputError):
    """A file that can't be decoded."""

    def __init__(self, file: str, problem: str):
        super().__init__(file, problem)
        self.file, self.problem = file, problem

    def __str__(self) -> str:
        return f"{self.file}: {self.problem}"


def load_image(
    source: Source, size: Size = None, *, at_least: int = 0, levels: Levels | None = None
) -> Image.Image:
    """An image in 8-bit RGB, turned upright, with transparency on white.

    Args:
        source: a record, a path or a file's bytes.
        size: stretch it to this side, or width and height.
        at_least: without `size`, let a large JPEG decode faster, to sides no shorter than this.
        levels: black and white, if it has more than 8 bits. By default they are a record's own,
            and else they follow from the image's values.

    Raises:
        ImageError: unreadable, damaged, or larger than `MAX_PIXELS`.
    """
    size = (size, size) if isinstance(size, int) else size
    if levels is None and isinstance(source, Record):
        levels = source.levels
    with _opened(source) as file:
        if side := 2 * max(size) if size else at_least:
            file.draft(None, (side, side))
        image = _turned(_rgb(file, levels), _orientation(file))
    image.info.clear()  # so that nobody turns it twice, or saves a photo's position in a report
    return image.resize(size, Image.Resampling.BILINEAR) if size else image


def image_size(source: Source) -> tuple[int, int]:
    """Width and height of the upright image."""
    return inspect(source, decode=False)[0]


def inspect(source: Source, *, decode: bool) -> tuple[tuple[int, int], int]:
    """The upright size and the EXIF orientation. Decoding also finds truncated files."""
    return examine(source, decode=decode)[:2]


def examine(source: Source, *, decode: bool) -> tuple[tuple[int, int], int, Levels | None]:
    """What `inspect` gives, and the range of the values of a decoded image of more than 8 bits."""
    values = None
    with _opened(source) as file:
        (width, height), orientation = file.size, _orientation(file)
        if decode:
            file.draft(None, (1, 1))
            file.load()
            values = _deep_values(file)
    size = (height, width) if orientation >= 5 else (width, height)
    return size, orientation, None if values is None else _range(values)


def load_mask(record: Record, size: Size = None) -> np.ndarray:
    """Class indices or `IGNORE`, uint8, height by width; by default at the size of the image."""
    mask = record.mask
    if mask is None:
        raise InputError(f"{record.path} has no mask")
    if mask.path:
        values = merged_values(mask)
    else:
        values = np.zeros(mask.size[::-1], np.int32)
        for value, shape in mask.shapes:
            values[_filled(shape, *mask.size)] = value
    size = (size, size) if isinstance(size, int) else size or image_size(record)
    image = _turned(Image.fromarray(values), mask.orientation)
    values = np.asarray(image.resize(size, Image.Resampling.NEAREST))
    classes = np.full(values.shape, IGNORE, np.uint8)
    for value, index in mask.index.items():
        classes[values == value] = index
    return classes


def merged_values(mask: Mask) -> np.ndarray:
    """The `mask_values` of a mask's files, each drawn over those before it."""
    assert mask.path
    if not mask.layers:
        return mask_values(mask.path)
    merged, binary = None, True
    for path, value in mask.layers:
        values = mask_values(path)
        merged = np.zeros(values.shape, np.int32) if merged is None else merged
        if values.shape != merged.shape:
            raise ImageError(path, f"its size differs from that of {mask.path}")
        own = values[drawn := values != 0]
        merged[drawn] = value or own
        binary = binary and not value and bool((own == 1).all() or (own == 255).all())
    assert merged is not None
    # One file may mark the object by 1 and another by 255.
    return np.where(merged > 0, merged.max(), merged) if binary else merged


def sample_pixels(path: str, side: int = 256) -> tuple[np.ndarray, tuple[int, int], bool]:
    """Evenly spaced pixels by channel, unblended; the stored size; and whether it is lossy."""
    with _opened(path) as file:
        size, lossy = file.size, file.format in ("JPEG", "MPO", "WEBP", "AVIF", "HEIF")
        file.draft(None, (2 * side, 2 * side))
        small = file.resize((min(side, size[0]), min(side, size[1])), Image.Resampling.NEAREST)
        pixels = np.asarray(small if small.mode[0] in "IF" else small.convert("RGBA"))
    return np.atleast_3d(pixels), size, lossy


def mask_values(path: str) -> np.ndarray:
    """The numbers in a mask file: palette indices, grey levels, or colours above `COLOUR`."""
    with _opened(path) as file:
        lossy = file.format == "JPEG"
        image = _turned(file, _orientation(file))
        values = np.asarray(image.convert("L") if image.mode == "1" else image)
        if values.ndim == 3:
            pixels = np.asarray(image.convert("RGBA"), np.int32)
            red, green, blue, alpha = np.moveaxis(pixels, 2, 0)
            values = np.where(
                (red == green) & (red == blue), red, COLOUR | red << 16 | green << 8 | blue
            )
            if lossy:
                values = pixels[..., :3].max(2)
            elif not alpha.all():
                values = np.where(alpha > 0, values, 0) if values[alpha > 0].any() else alpha
        if values.dtype != np.uint8:
            values = np.where(values == 65535, 255, values) if values.itemsize > 1 else values
            values = values.astype(np.int32)
        if 200 < values.max() <= 255 and values.min() >= 0:
            # JPEG and smooth resizing put many levels along the edges of a black and white mask.
            counts = np.array(Image.fromarray(values.astype(np.uint8)).histogram())
            smooth = np.count_nonzero(counts[32:224]) > 8 and counts[1:255].max() < counts[255] / 4
            if (lossy or smooth) and counts[32:224].sum() < values.size / 5:
                return (values > 127).astype(np.uint8) * 255
        if lossy and values.any():
            raise ImageError(path, "JPEG blurs class numbers: save this mask as PNG")
    return values


def _filled(shape: Any, width: int, height: int) -> np.ndarray:
    with needs("faster-coco-eval", "reading COCO masks"):
        from faster_coco_eval.core import mask

    coco: Any = mask
    if isinstance(shape, list):
        shape = coco.merge(coco.frPyObjects([p.tolist() for p in shape], height, width))
    elif isinstance(shape["counts"], list):
        shape = coco.frPyObjects(shape, height, width)
    return coco.decode(shape).astype(bool)


@contextmanager
def _opened(source: Source) -> Iterator[Image.Image]:
    source = source.path if isinstance(source, Record) else source
    name = "image" if isinstance(source, bytes) else os.fspath(source)
    Image.init()
    try:
        with _open(source if isinstance(source, bytes) else name, name) as file:
            if file.width * file.height > MAX_PIXELS:
                raise Image.DecompressionBombError
            yield file
    except (ImageError, MemoryError):
        raise
    except (Image.DecompressionBombError, Image.DecompressionBombWarning):
        raise ImageError(name, f"more than the limit of {MAX_PIXELS:,} pixels") from None
    except Image.UnidentifiedImageError:
        kinds = "JPEG, PNG, TIFF, WebP, BMP, GIF, AVIF, HEIC"
        raise ImageError(name, f"not an image in a format that is read ({kinds})") from None
    except Exception as error:  # Pillow's parsers raise many kinds on damaged files
        raise ImageError(name, getattr(error, "strerror", None) or f"damaged: {error}") from None


def _open(source: bytes | str, name: str) -> Image.Image:
    """Loads the library for HEIC when it meets the first such photo, whatever its ending."""

    def attempt() -> Image.Image:
        formats = [each for each in _FORMATS if each in Image.OPEN]
        return Image.open(io.BytesIO(source) if isinstance(source, bytes) else source, "r", formats)

    try:
        return attempt()
    except Image.UnidentifiedImageError:
        with io.BytesIO(source) if isinstance(source, bytes) else open(source, "rb") as stream:
            if not _HEIC.match(stream.read(12)):
                raise
    try:
        with needs("pillow-heif", "a HEIC photo"):
            import pillow_heif
    except InputError as error:
        raise ImageError(name, str(error)) from None
    pillow_heif.register_heif_opener()
    return attempt()


def _orientation(file: Image.Image) -> int:
    if file.format == "TIFF":  # Pillow turns these itself
        return 1
    try:
        orientation = file.getexif().get(ExifTags.Base.Orientation, 1)
    except (SyntaxError, ValueError):  # damaged metadata leave the picture usable
        return 1
    return orientation if orientation in _TURNS else 1


def _turned(image: Image.Image, orientation: int) -> Image.Image:
    return image if orientation == 1 else image.transpose(_TURNS[orientation])


def common_levels(ranges: Iterable[Levels]) -> Levels:
    """Black and white for images whose values have these ranges: 0..1, or 8, 12, 14 or 16 bits.

    >>> common_levels([(0, 200), (10, 3000)]), common_levels([(-1000, 400)])
    ((0, 4095), (-1000, 3095))
    """
    lows, highs = zip(*ranges, strict=True)
    black = min(0, *lows)
    top = max(highs) - black
    if 1 < top < 32:  # standardized values, which would be nearly black as 8 bits
        return black, black + top
    return black, black + next(
        (level for level in (1, 255, 4095, 16383, 65535) if top <= level), top
    )


def worth_a_thread(path: str) -> bool:
    """Threads pay only where decoding, which releases the GIL, takes most of the time."""
    return os.path.isfile(path) and os.path.getsize(path) > 30_000


def in_threads(work: Callable[[int], T], paths: Sequence[str]) -> Iterator[T]:
    """`work(i)` for each of these image files, in order."""
    with ThreadPoolExecutor(min(8, os.cpu_count() or 1)) as pool:
        for start in range(0, len(paths), 256):
            large = worth_a_thread(paths[start])
            yield from (pool.map if large else map)(work, range(start, len(paths))[:256])


def _deep_values(image: Image.Image) -> np.ndarray | None:
    """The values of an image with more than 8 bits, which Pillow would clip at 255."""
    return np.nan_to_num(np.asarray(image, np.float32)) if image.mode[0] in "IF" else None


def _range(values: np.ndarray) -> Levels:
    """The extremes without a thousandth of the pixels at each end, which may be hot or dead."""
    spare = -(-values.size // 1000) if values.size > 16 else 0
    ends = spare, values.size - 1 - spare
    low, high = np.partition(values, ends, axis=None)[list(ends)].tolist()
    return low, high


def _rgb(image: Image.Image, levels: Levels | None) -> Image.Image:
    if (values := _deep_values(image)) is not None:
        if levels == OWN_EXTREMES:
            values = values - min(values.min(), 0)
            top = values.max()
            levels = 0, next((level for level in (1, 255, 4095, 65535) if top <= level), top)
        black, white = levels or common_levels([_range(values)])
        values = (values - black) * (255 / (white - black))
        image = Image.fromarray(values.round().clip(0, 255).astype(np.uint8))
    elif image.has_transparency_data:
        return _on_white(image)
    return image.convert("RGB")


def _on_white(image: Image.Image) -> Image.Image:
    """Strip by strip, since each whole copy of a large photo takes hundreds of megabytes."""
    flat = Image.new("RGB", image.size)
    step = max(1, 2**20 // image.width)
    for top in range(0, image.height, step):
        strip = image.crop((0, top, image.width, min(top + step, image.height))).convert("RGBA")
        flat.paste(Image.alpha_composite(Image.new("RGBA", strip.size, "white"), strip), (0, top))
    return flat
