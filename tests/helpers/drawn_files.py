"""Draws what three ranks do to their files between two barriers, and what they then look at.

A step is a function of a folder. The tests apply it to the common folder, and to one plain disk.
"""

import glob
import os
import random
import shutil
from pathlib import Path

import numpy as np
import safetensors.torch
import torch

FOLDERS = ["", "a/", "a/b/", "c/", ".hidden/"]
ENDINGS = [".txt", ".txt", ".pt", ".npy", ".safetensors"]
RANKS = 3


def write(path: Path, number: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    values = torch.arange(number % 50 + 1) + number
    if path.suffix == ".pt":
        torch.save(values, path)
    elif path.suffix == ".npy":
        np.save(path, values.numpy())
    elif path.suffix == ".safetensors":
        safetensors.torch.save_file({"x": values}, path)
    else:
        path.write_text(f"{number}\n" * (number % 4))


def read(path: Path):
    try:
        if path.suffix == ".pt":
            return torch.load(path).tolist()
        if path.suffix == ".npy":
            return np.load(path).tolist()
        if path.suffix == ".safetensors":
            return safetensors.torch.load_file(path)["x"].tolist()
        return path.read_text()
    except FileNotFoundError:
        return None


def append(path: Path, number: int) -> None:
    with path.open("a") as file:
        print(number, file=file)


def replace(path: Path, number: int) -> None:
    write(temporary := path.with_name(f"new-{path.name}"), number)
    os.replace(temporary, path)


def link(path: Path, target: Path) -> None:
    path.unlink(missing_ok=True)
    path.symlink_to(os.path.relpath(target, path.parent))


def draw_changes(rng: random.Random, disk: Path) -> list:
    """For one interval, pairs of a rank and a step. Each path has one writer."""
    paths = sorted(x.relative_to(disk) for x in disk.rglob("*") if not x.is_symlink())
    files = [x for x in paths if (disk / x).is_file()]
    folders = [x for x in paths if (disk / x).is_dir()]
    taken: list[Path] = []
    steps = []
    for _ in range(rng.randint(1, 6)):
        n = rng.randrange(10**6)
        new = Path(f"{rng.choice(FOLDERS)}{rng.randrange(3)}{rng.choice(ENDINGS)}")
        choices = [(write, [new], n), (write, [new], n), (replace, [new], n)]
        if files:
            old = rng.choice(files)
            other = old.with_stem(str(rng.randrange(4)))
            alias = Path(f"latest{old.suffix}")
            choices += [(write, [old], n), (os.remove, [old]), (link, [alias, old])]
            choices += [(append, [old], n)] * 2 * (old.suffix == ".txt")
            choices += [(x, [old, other]) for x in (os.replace, shutil.copy) if other != old]
        if folders:
            folder = rng.choice(folders)
            moved = Path(rng.choice("acd"))
            choices += [(shutil.rmtree, [folder]), (link, [Path("newest"), folder])]
            choices += [(os.rename, [folder, moved])] * (moved not in paths)
        function, names, *more = rng.choice(choices)
        if not any(a.is_relative_to(b) or b.is_relative_to(a) for a in names for b in taken):
            taken += names
            steps.append((rng.randrange(RANKS), _bound(function, names, more)))
    return steps


def draw_looks(rng: random.Random, disk: Path) -> list:
    """The same for steps that change nothing, and return what they see."""
    names = sorted(x.relative_to(disk) for x in disk.rglob("*") if not x.is_dir())
    steps = []
    for _ in range(rng.randint(0, 8)):
        folder = rng.choice([*FOLDERS, "newest/"])
        guess = Path(f"{folder}{rng.randrange(3)}{rng.choice(ENDINGS)}")
        name = rng.choice([*names, *names, guess])
        look = rng.choice([read, read, read, _status, _listing, _pattern, _walk, _sizes])
        steps.append((rng.randrange(RANKS), _bound(look, [name], [])))
    return steps


def everything(top: Path) -> dict:
    return {x.relative_to(top): x.is_file() and read(x) for x in sorted(top.rglob("*"))}


def _bound(function, names, more):
    def step(top: Path):
        return function(*(top / name for name in names), *more)

    step.__qualname__ = f"{function.__name__}{(*map(str, names), *more)}"
    return step


def _status(path: Path):
    size = path.is_file() and path.suffix != ".pt" and path.stat().st_size
    return os.path.exists(path), size, path.is_symlink() and os.readlink(path)


def _listing(path: Path):
    return path.parent.is_dir() and sorted(os.listdir(path.parent))


def _pattern(path: Path):
    return sorted(glob.glob(f"**/*{path.suffix}", root_dir=path.parent, recursive=True))


def _walk(path: Path):
    return sorted((sorted(folders), sorted(files)) for _, folders, files in os.walk(path.parent))


def _sizes(path: Path):
    entries = list(os.scandir(path.parent)) if path.parent.is_dir() else []
    return sorted((x.name, x.stat().st_size) for x in entries if x.is_file())
