"""Pictures of 32 pixels that look like photos or like masks, and tables, for tests of readers."""

import zlib

import numpy as np


def photo(name, size=(32, 32)):
    return np.random.default_rng(zlib.crc32(name.encode())).integers(0, 255, (*size, 3), np.uint8)


def photos(names):
    return {name: photo(name) for name in names}


def square(top, side=8, value=255, size=32):
    mask = np.zeros((size, size), np.uint8)
    mask[top : top + side, top : top + side] = value
    return mask


def table(header, rows):
    return "\n".join([header, *rows]) + "\n"


def voc_box(name="cat", corners=(2, 2, 12, 12)):
    box = "<xmin>{}</xmin><ymin>{}</ymin><xmax>{}</xmax><ymax>{}</ymax>".format(*corners)
    return f"<annotation><object><name>{name}</name><bndbox>{box}</bndbox></object></annotation>"
