"""Labelled images: readers, one decoder, and splits over clients."""

from thinwire.vision.decode import MAX_PIXELS, ImageError, image_size, load_image, load_mask
from thinwire.vision.images import IGNORE, TASKS, Box, Flaw, ImageSet, Mask, Record
from thinwire.vision.readers import image_files, read_images
from thinwire.vision.splits import class_counts, split_clients, train_test

__all__ = [
    "IGNORE",
    "MAX_PIXELS",
    "TASKS",
    "Box",
    "Flaw",
    "ImageError",
    "ImageSet",
    "Mask",
    "Record",
    "class_counts",
    "image_files",
    "image_size",
    "load_image",
    "load_mask",
    "read_images",
    "split_clients",
    "train_test",
]
