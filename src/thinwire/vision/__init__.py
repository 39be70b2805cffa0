"""Labelled images: readers, one decoder, and splits over clients."""

from thinwire.vision.decode import load_image, load_mask
from thinwire.vision.images import ImageSet
from thinwire.vision.readers import image_files, read_images
from thinwire.vision.splits import split_clients

__all__ = ["ImageSet", "image_files", "load_image", "load_mask", "read_images", "split_clients"]
