import numpy as np
import pytest
from PIL import Image

from thinwire.vision import read_images


@pytest.fixture
def make(tmp_path):
    """Writes images by name, then other files with their contents, and reads the folder.

    `read` has arguments of `read_images`; the other options are those of saving an image.
    """
    spot = np.zeros((20, 40), np.uint8)
    spot[2:10, 4:20] = 255

    def make(images, files=(), read=(), **options):
        names = images.split() if isinstance(images, str) else images
        for name, content in (dict.fromkeys(names, spot) | dict(files)).items():
            path = tmp_path / name
            path.parent.mkdir(parents=True, exist_ok=True)
            if isinstance(content, str | bytes):
                path.write_bytes(content.encode() if isinstance(content, str) else content)
            else:
                image = Image.fromarray(content) if isinstance(content, np.ndarray) else content
                image.save(path, **options if name in names else {})
        return read_images(tmp_path, **dict(read))

    return make
