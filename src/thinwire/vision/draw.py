"""Pictures of labelled images, and of their split over clients."""

from __future__ import annotations

import colorsys
from collections.abc import Sequence

import numpy as np
from PIL import Image, ImageDraw, ImageFont

from thinwire.vision.decode import load_image, load_mask
from thinwire.vision.images import IGNORE, Box, ImageSet

_WIDTH, _TILE, _LINE = 1200, 200, 22
_MAX_ROWS, _MAX_NAMES = 40, 24


def annotate(
    image: Image.Image,
    boxes: Sequence[Box] = (),
    mask: np.ndarray | None = None,
    classes: Sequence[str] = (),
) -> Image.Image:
    """A copy of an image with boxes, coloured by their place in `classes`, and a tinted mask."""
    image = image.convert("RGB")
    if mask is not None:
        tints = np.array(
            [(*class_colour(i - 1), 110 * (0 < i < IGNORE)) for i in range(256)], np.uint8
        )
        layer = Image.fromarray(tints[mask]).resize(image.size, Image.Resampling.NEAREST)
        image.paste(layer, mask=layer)
    draw = ImageDraw.Draw(image)
    for box in boxes:
        colour = class_colour(classes.index(box.label) if box.label in classes else 0)
        corners = [value * side for value, side in zip(box[:4], image.size * 2, strict=True)]
        draw.rectangle(corners, outline=colour, width=2)
    for box in {box.label: box for box in boxes}.values():
        at = box.x0 * image.width + 3, box.y0 * image.height + 2
        draw.text(at, _short(box.label), "white", stroke_width=1, stroke_fill="black")
    return image


def sample_sheet(images: ImageSet, count: int = 18) -> Image.Image:
    """Images from all over the set, with their labels as training will see them."""
    records = sorted((r for r in images if not r.outside), key=lambda record: record.label or "")
    chosen = np.linspace(0, len(records) - 1, min(count, len(records))).astype(int)
    columns = _WIDTH // _TILE
    sheet, draw = _canvas(-(-len(chosen) // columns) * (_TILE + _LINE) or 1)
    for i, record in enumerate(records[index] for index in chosen):
        image = load_image(record, at_least=_TILE)
        scale = (_TILE - 8) / max(image.size)
        image = image.resize((max(1, int(image.width * scale)), max(1, int(image.height * scale))))
        mask = load_mask(record, image.size) if record.mask else None
        x, y = i % columns * _TILE + 4, i // columns * (_TILE + _LINE) + 4
        sheet.paste(annotate(image, record.boxes or (), mask, images.box_classes), (x, y))
        caption = record.label or "|".join(record.findings or ()) or record.path.rpartition("/")[2]
        draw.text((x, y + image.height + 2), _short(caption), "black")
    return sheet


def split_chart(
    counts: np.ndarray, clients: Sequence[str], classes: Sequence[str], title: str = ""
) -> Image.Image:
    """A bar for each client, divided by class. `counts` is clients by classes."""
    totals = counts.sum(0)
    named = sorted(int(i) for i in np.argsort(-totals, kind="stable")[:_MAX_NAMES] if totals[i])
    if len(clients) > _MAX_ROWS:
        title += f" (the first {_MAX_ROWS} of {len(clients):,} clients)"
    counts, columns = counts[:_MAX_ROWS], _WIDTH // _TILE
    chart, draw = _canvas((len(counts) + 3 + -(-len(named) // columns)) * _LINE)
    draw.text((4, 8), title, "black")
    scale = (_WIDTH - _TILE - 80) / max(1, counts.sum(1).max())
    for row, (name, own) in enumerate(zip(clients, counts, strict=False)):
        x, y = _TILE, (row + 1.6) * _LINE
        draw.text((4, y), _short(name), "black")
        for i in np.flatnonzero(own).tolist():
            draw.rectangle((x, y, x := x + own[i] * scale, y + _LINE - 5), class_colour(i))
        draw.text((x + 6, y), f"{own.sum():,}", "black")
    for place, i in enumerate(named):
        x, y = place % columns * _TILE + 4, (len(counts) + 2.3 + place // columns) * _LINE
        draw.rectangle((x, y + 2, x + 12, y + 14), class_colour(i))
        draw.text((x + 18, y), _short(classes[i]), "black")
    return chart


def stacked(upper: Image.Image, lower: Image.Image) -> Image.Image:
    """One picture above the other."""
    both, _ = _canvas(upper.height + lower.height)
    both.paste(upper)
    both.paste(lower, (0, upper.height))
    return both


def _canvas(height: int) -> tuple[Image.Image, ImageDraw.ImageDraw]:
    image = Image.new("RGB", (_WIDTH, height), "white")
    draw = ImageDraw.Draw(image)
    try:
        draw.font = ImageFont.truetype("DejaVuSans.ttf", 13)
    except OSError:
        draw.font = ImageFont.load_default(13)
    return image, draw


def class_colour(index: int) -> tuple[int, ...]:
    """Red, green and blue of a class, the same in every picture."""
    rgb = colorsys.hsv_to_rgb((0.58 + 0.382 * index) % 1, 0.7, (0.85, 0.95, 0.65)[index % 3])
    return tuple(round(255 * value) for value in rgb)


def _short(text: str) -> str:
    return text if len(text) <= 23 else f"{text[:20]}..."
