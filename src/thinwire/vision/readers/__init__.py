"""Readers of labelled images, one for each layout."""

from thinwire.vision.readers.folder import image_files
from thinwire.vision.readers.read import read_images

__all__ = ["image_files", "read_images"]
