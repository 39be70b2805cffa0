"""Whether two hosts, or a run and its checkpoint, have the same data.

A fingerprint looks at a bounded sample, so it takes milliseconds and can miss a single edited row.
It ignores what differs between hosts with equal data: folders, line endings, the spelling of
paths, the width of integers, and the last bits of floats.
"""

from __future__ import annotations

import contextlib
import copy
import hashlib
import math
import os
import random
import re
from collections.abc import Mapping
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset, IterableDataset

from thinwire._base.system.names import comparable_path, text_size
from thinwire._base.torch_internals import without_subclasses
from thinwire.tasks.base import Task
from thinwire.tasks.text import AbstractText

VOCABULARY = "data vocabulary"
"""What token and class numbers mean: must be equal even where hosts have their own samples."""

_NAMES = ("classes", "class_to_idx", "label2id", "vocab", "stoi", "itos", "chars", "alphabet")
_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
_ROWS, _ELEMENTS, _OBJECTS, _SUMS, _READS = 256, 1 << 16, 20_000, 64, 4
_PATH = re.compile(r"(/|[A-Za-z]:[/\\]).{0,255}|.{1,255}\.[A-Za-z][A-Za-z0-9]{0,4}")
"""What may be a path on another host, or below a folder that the data set knows."""
_TEXT_FILE = 4 << 20
"""Bytes up to which a file is looked into for its line endings."""


def data_fingerprint(data: Any) -> dict[str, str]:
    """Length, vocabulary and a digest of the samples in order, of a task or any data set.

    What can't be known is left out. A stream is never read.

    >>> data_difference(data_fingerprint(range(200)), data_fingerprint(range(201)))
    'data length: 200 against 201'
    """
    found, samples, names = {}, _Digest(any_system=True), []
    if isinstance(data, Task):
        found["data length"] = str(data.num_train)
        samples.add(data.train_data())
        names = _vocabularies(data)
    elif isinstance(data, IterableDataset) or not hasattr(data, "__len__"):
        names = _vocabularies(data)
    else:
        with contextlib.suppress(Exception):  # a user's class: what fails here fails in the loop
            found["data length"] = str(len(data))
            _add_dataset(data, samples, names, [])
    if names:
        digest = hashlib.sha256(repr(names).encode()).hexdigest()[:8]
        found[VOCABULARY] = f"{len(names[0])} tokens or classes ({digest})"
    if samples.count:
        # Before version 0.5, texts had another digest. Under a new key, a stored one is ignored.
        found[f"data samples or their order{' (texts)' * samples.has_text}"] = samples.hex()
    return found


def data_difference(first: Mapping[str, str], second: Mapping[str, str]) -> str:
    """The first difference between two fingerprints; "" if there is none."""
    differ = (key for key in first if second.get(key, first[key]) != first[key])
    return next((f"{key}: {first[key]} against {second[key]}" for key in differ), "")


def sample_digest(sample: Any) -> str:
    """8 hex digits of tensors, arrays, images, texts and numbers in any containers."""
    digest = _Digest()
    with without_subclasses():  # a subclass may refuse to be sliced
        digest.add(sample)
    return digest.hex()


def _vocabularies(data: Any) -> list[list[str]]:
    if isinstance(data, AbstractText):
        return [
            [data.decode(token) for token in torch.arange(data.vocabulary, device="cpu")[:, None]]
        ]
    found = [getattr(data, name, None) for name in _NAMES]
    found.append(getattr(getattr(data, "tokenizer", None), "get_vocab", dict)())
    if isinstance(features := getattr(data, "features", None), Mapping):  # Hugging Face
        found += [getattr(each, "names", None) for each in features.values()]
    return [
        sorted(f"{k} {v}" for k, v in x.items()) if isinstance(x, Mapping) else list(map(str, x))
        for x in found
        if isinstance(x, Mapping | list | tuple | str) and x
    ]


def _add_dataset(data: Any, digest: _Digest, names: list[list[str]], seen: list[int]) -> None:
    """Add the lists and arrays that a data set holds: reading samples may have side effects."""
    if id(data) in seen:
        return
    seen.append(id(data))
    names += _vocabularies(data)
    if _is_column(data) or isinstance(data, Mapping):
        digest.add(data)
        return
    if hasattr(data, "with_format"):  # Hugging Face: the stored rows, without decoding them
        digest.add(data.with_format("arrow")[_spread(len(data), _SUMS).tolist()].to_pylist())
        return
    before, held = digest.count, list(vars(data).values())
    for value in held:
        if isinstance(value, Mapping):
            parts = list(islice(value.values(), _SUMS))
        else:
            parts = value[:_SUMS] if isinstance(value, list | tuple) else []
        for part in [value] if _is_column(value, len(data)) else [value, *parts]:
            if isinstance(part, Dataset) or hasattr(part, "with_format"):
                _add_dataset(part, digest, names, seen)
            elif _is_column(part, len(data)):
                # Each rank fills a cache with its own samples, so it counts as an empty one.
                digest.add(None if _is_cache(part) else part)
    if digest.count == before and not any(isinstance(value, _GENERATORS) for value in held):
        twin = copy.copy(data)  # files that it opens must not be inherited by loader workers
        if (read := _read(twin)).hex() == _read(twin).hex():
            has_text = digest.has_text or read.has_text
            digest.add(read.hex())
            digest.has_text = has_text


def _is_column(value: Any, rows: int = 0) -> bool:
    if isinstance(value, torch.Tensor | np.ndarray) or hasattr(value, "iloc"):
        return value.ndim > 0 and len(value) >= rows
    return isinstance(value, list | tuple | range) and len(value) >= rows


def _is_cache(column: Any) -> bool:
    """Whether it is a list of mostly None, in which a data set keeps the samples that it reads."""
    if type(column) is not list:
        return False
    rows = _spread(len(column), _ROWS).tolist()
    return 2 * sum(column[row] is None for row in rows) > len(rows)


def _read(data: Any) -> _Digest:
    """The digest of a few samples, with random transforms seeded."""
    states = random.getstate(), np.random.get_state(), torch.get_rng_state()
    try:
        for seed in (random.seed, np.random.seed, torch.default_generator.manual_seed):
            seed(0)
        digest = _Digest(any_system=True)
        digest.add([data[i] for i in _spread(len(data), _READS).tolist()])
        return digest
    finally:
        random.setstate(states[0])
        np.random.set_state(states[1])
        torch.set_rng_state(states[2])


def _spread(length: int, most: int) -> np.ndarray:
    """Up to `most` indices from the first to the last."""
    count = min(length, most)
    return np.arange(count) * (length - 1) // max(count - 1, 1)


def _on_any_system(text: str) -> str:
    """A file by its name and size, a folder by its name, and a text with plain line endings."""
    if os.path.isfile(text):
        size = os.path.getsize(text)
        with contextlib.suppress(OSError):
            size = text_size(Path(text)) if size <= _TEXT_FILE else size
        return f"{comparable_path(os.path.basename(text))} {size}"
    if os.path.isdir(text) or _PATH.fullmatch(text):
        path = comparable_path(text)
        whole = os.path.isdir(text) or re.match("/|[a-z]:/", path)
        return path.rpartition("/")[2] if whole else path
    return text.replace("\r\n", "\n")


class _Digest:
    """Hashes integers and texts exactly, and floats as a few coarsely rounded sums.

    Args:
        any_system: whether texts and paths count as all systems would have them.
    """

    def __init__(self, any_system: bool = False) -> None:
        self.count = 0
        self.has_text = False
        self._any_system = any_system
        self._hash = hashlib.sha256()
        self._floats: list[Any] = []

    def add(self, value: Any, share: int = 1) -> None:
        """Add a value that is one of `share`: the more there are, the less is read of each."""
        self.count += 1
        if self.count > _OBJECTS:
            return
        if hasattr(value, "iloc"):  # pandas
            value = value.iloc[_spread(len(value), _ROWS)].to_numpy().tolist()
        if isinstance(value, np.generic):
            value = value.item()
        if isinstance(value, Mapping):
            value = [value[key] for key in sorted(value, key=str)]
        if isinstance(value, float):
            self._floats.append([value])
        elif isinstance(value, str | os.PathLike):
            text, self.has_text = str(value), True
            if self._any_system:
                text = _on_any_system(text)
            elif os.path.isfile(text):
                text = f"{os.path.basename(text)} {os.path.getsize(text)}"
            elif os.path.isabs(text) or os.path.isdir(text):
                text = os.path.basename(text)
            self._hash.update(ascii(text).encode())
        elif isinstance(value, int | bytes):
            self._hash.update(value if isinstance(value, bytes) else b"%d," % value)
        elif isinstance(value, list | tuple | range):
            rows = _spread(len(value), max(_ROWS // share, 8)).tolist()
            # Not by a subclass's own __getitem__, which may load a file.
            read = list.__getitem__ if isinstance(value, list) else type(value).__getitem__
            for row in rows:
                self.add(read(value, row), share * len(rows))  # pyright: ignore
        elif isinstance(value, torch.Tensor):
            if value.layout is torch.strided and not (value.is_meta or value.is_nested):
                self._add_array(value.detach(), share)
        elif hasattr(value, "__array_interface__"):
            self._add_array(np.asarray(value), share)

    def _add_array(self, array: Any, share: int) -> None:
        array = array[None]
        shape = tuple(array.shape)
        self._hash.update(repr(shape).encode())
        if not (total := math.prod(shape)):
            return
        # In runs, so that few pages of a memory-mapped file are read.
        starts = _spread(total, max(_ELEMENTS // _ROWS // share, 4))
        index = np.unique((starts[:, None] + np.arange(min(_ROWS, total))) % total)
        some = array[np.unravel_index(index, shape)]
        if isinstance(some, torch.Tensor):
            some = (some.cpu().double() if some.is_floating_point() else some.cpu()).numpy()
        if some.dtype.kind in "fc":
            self._floats.append(np.real(some))
        elif some.dtype.kind in "biu":
            self._hash.update(some.astype("<i8").tobytes())
        else:
            self.add(some.tolist(), share)

    def hex(self) -> str:
        """Floats that differ in their last bit change it about once in 100,000 data sets."""
        found = self._hash.copy()
        if self._floats:
            values = np.arcsinh(np.nan_to_num(np.concatenate(self._floats).astype(np.float64)))
            places = np.arange(len(values))
            sums = np.bincount(places % _SUMS, values * np.sin(1.0 + places**2 % 65_521))
            exponent = math.frexp(np.abs(sums).mean())[1]
            rounded = np.rint(np.ldexp(sums, 2 - exponent)).astype(int)
            found.update(repr((exponent, rounded.tolist())).encode())
        return found.hexdigest()[:8]
