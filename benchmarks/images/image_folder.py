"""CPU time and memory to read and split a large folder, beside torchvision's ImageFolder.

python benchmarks/images/image_folder.py --images 100000

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import io
import resource
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from PIL import Image
from torchvision.datasets import ImageFolder

from thinwire.vision import read_images, split_clients


def measure(name: str, work: Callable[[], Any]) -> Any:
    began, result = time.process_time(), work()
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    print(f"{name:34} {time.process_time() - began:5.1f} CPU s, peak {peak:.0f} MiB", flush=True)
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--images", type=int, default=100_000)
    count = parser.parse_args().images
    Image.effect_noise((32, 32), 40).convert("RGB").save(jpeg := io.BytesIO(), "jpeg")
    with tempfile.TemporaryDirectory() as root:
        for i in range(count):
            Path(root, str(i % 100)).mkdir(exist_ok=True)
            Path(root, str(i % 100), f"{i}.jpg").write_bytes(jpeg.getvalue())
        measure("after imports", lambda: None)
        images = measure("read and decode all", lambda: read_images(root))
        measure("split over 1,000 clients", lambda: split_clients(images, "dirichlet:0.1", 1000))
        measure("ImageFolder, decoding all", lambda: sum(1 for _ in ImageFolder(root)))


if __name__ == "__main__":
    main()
