"""A cache of a frozen backbone's features, so that each image passes through it once."""

from __future__ import annotations

import hashlib
import os
import shutil
import sqlite3
import warnings
import weakref
from collections.abc import Callable, Hashable, Sequence
from contextlib import suppress
from pathlib import Path

import safetensors.torch
import torch
from torch import Tensor, nn

from thinwire._base.system.files import cache_folder
from thinwire.errors import InputError
from thinwire.vision.images import OWN_EXTREMES, Record

_CHUNK = 16
_MIN_FREE_DISK = 2 * 2**30
_TENSOR_OVERHEAD = 1024


def image_key(record: Record) -> str:
    """A cache key that changes when the image's file does."""
    try:
        status = os.stat(record.path)
    except OSError:
        return record.path  # never cached, so the decoder reports the problem
    scale = "" if record.levels in (None, OWN_EXTREMES) else f" {record.levels}"
    return f"{record.path} {status.st_size} {status.st_mtime_ns}{scale}"


def stacked(pixels: list[Tensor], device: str | torch.device) -> Tensor | list[Tensor]:
    """A batch on the device. Images of several shapes, as DETR takes them, stay a list."""
    if len({image.shape for image in pixels}) > 1:
        return [image.to(device) for image in pixels]
    return torch.stack(pixels).to(device)


class MemoryCache(dict[Hashable, list[Tensor]]):
    """Keeps the first `limit` bytes. Epochs visit images equally often: eviction gains nothing."""

    def __init__(self, limit: int):
        self.room = limit

    def keep(self, key: Hashable, tensors: list[Tensor]) -> list[Tensor]:
        """Store the tensors if they fit, and return them."""
        size = sum(tensor.nbytes + _TENSOR_OVERHEAD for tensor in tensors)
        if size <= self.room:
            self[key] = tensors
            self.room -= size
        return tensors


class FeatureCache:
    """Features by key, in memory up to a limit and in one SQLite file for each backbone.

    Feature maps are rounded to 16 bits, also on first use, so a cold and a warm cache agree.
    Processes may share the folder. If the disk is full or fails, it warns and recomputes.

    Args:
        backbone: maps a batch of images to a list of tensors. It is moved to `device`.
        folder: by default thinwire/features in the user's cache folder.
        device: where the backbone computes.
        memory: bytes to keep in memory.

    Attributes:
        digest: of the backbone's weights.
        computed: how many images have passed through the backbone.
    """

    def __init__(
        self,
        backbone: nn.Module,
        folder: str | Path | None = None,
        device: str | torch.device = "cpu",
        memory: int = 512 * 2**20,
    ):
        weights = hashlib.sha256()
        for tensor in (*backbone.parameters(), *backbone.buffers()):
            weights.update(tensor.detach().cpu().flatten().view(torch.uint8).numpy().data)
        self.digest = weights.digest()
        # The printed structure differs between library versions, so only the file name has it.
        weights.update(repr(backbone).encode())
        if folder is None:
            folder = cache_folder() / "features"
        self.file = Path(folder).expanduser() / f"{weights.hexdigest()[:24]}.sqlite"
        self.backbone, self.device = backbone.to(device), device
        self.computed = 0
        self._memory = MemoryCache(memory)
        self._database: sqlite3.Connection | None = None
        self._readable = self._writable = True

    def __contains__(self, key: str) -> bool:
        if key in self._memory or not self._readable:
            return key in self._memory
        with suppress(OSError, sqlite3.Error):  # `get` reports these
            query = "SELECT 1 FROM features WHERE key = ?"
            return bool(self._open().execute(query, (os.fsencode(key),)).fetchall())
        return False

    def get(
        self,
        keys: Sequence[str],
        load: Callable[[int], Tensor],
        progress: Callable[[int], object] | None = None,
    ) -> list[Tensor]:
        """The stacked features of `keys`, as float32 on the CPU.

        Args:
            keys: one for each image.
            load: gives the pixels for `keys[i]`; called only for those that aren't cached.
            progress: called with the number of images done since its last call.
        """
        rows = [self._memory.get(key) or self._read(key) for key in keys]
        missing = [i for i, row in enumerate(rows) if not row]
        if progress:
            progress(len(keys) - len(missing))
        for start in range(0, len(missing), _CHUNK):
            chunk = missing[start : start + _CHUNK]
            features = self._compute([load(i) for i in chunk])
            for place, i in enumerate(chunk):
                rows[i] = self._memory.keep(keys[i], [x[place].clone() for x in features])
            self._write({keys[i]: rows[i] for i in chunk})
            if progress:
                progress(len(chunk))
        return [torch.stack(level).float() for level in zip(*rows, strict=True)]

    @torch.no_grad()
    def _compute(self, pixels: list[Tensor]) -> list[Tensor]:
        features = [
            x.cpu().contiguous() for x in self.backbone.eval()(stacked(pixels, self.device))
        ]
        if not all(x.isfinite().all() for x in features):
            raise InputError("the backbone returned NaN or infinity: its weights are damaged")
        self.computed += len(pixels)
        largest = torch.finfo(torch.half).max
        return [x.half() if x.ndim > 2 and x.abs().max() < largest else x for x in features]

    def _open(self) -> sqlite3.Connection:
        if self._database is None:
            self.file.parent.mkdir(parents=True, exist_ok=True)
            if not self.file.exists():
                self.file.touch(0o600)  # features reveal much of their images
            self._database = sqlite3.connect(self.file, timeout=60, check_same_thread=False)
            weakref.finalize(self, self._database.close)
            self._database.execute("CREATE TABLE IF NOT EXISTS features (key PRIMARY KEY, data)")
        return self._database

    def _read(self, key: str) -> list[Tensor]:
        if not self._readable:
            return []
        try:
            query = "SELECT data FROM features WHERE key = ?"
            rows = self._open().execute(query, (os.fsencode(key),)).fetchall()
            if not rows:
                return []
            stored = safetensors.torch.load(rows[0][0])
        except (OSError, sqlite3.Error, safetensors.SafetensorError) as error:
            self._readable = self._writable = False
            self._warn(error)
            return []
        return self._memory.keep(key, [stored[str(i)] for i in range(len(stored))])

    def _write(self, rows: dict[str, list[Tensor]]) -> None:
        if not self._writable:
            return
        try:
            if shutil.disk_usage(self.file.parent).free < _MIN_FREE_DISK:
                raise OSError("less than 2 GiB of disk is free")
            with self._open() as database:
                for key, row in rows.items():
                    data = safetensors.torch.save({str(i): x for i, x in enumerate(row)})
                    database.execute("REPLACE INTO features VALUES (?,?)", (os.fsencode(key), data))
        except (OSError, sqlite3.Error) as error:
            self._writable = False
            self._warn(error)

    def _warn(self, error: Exception) -> None:
        warnings.warn(
            f"feature cache {self.file}: {error}. Features that don't fit in memory will be "
            "recomputed. Delete the file, or point XDG_CACHE_HOME at another folder.",
            stacklevel=2,
        )
