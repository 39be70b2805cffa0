"""Draws what three ranks do to their files between two barriers, and what they then look at.

Half of the changes are made by other programs and by mappings. A step is a function of a folder.
The tests apply it to the common folder, and to one plain disk.
"""

import glob
import os
import random
import shlex
import shutil
import subprocess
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


def map_and_write(path: Path, number: int) -> None:
    np.load(path, mmap_mode="r+")[number % 2 :] = number


def shell(line: str, is_blind: bool = False):
    """A step by another program. A blind one has no path in its command."""

    def step(*words):
        text = line.format(*(shlex.quote(str(word)) for word in words))
        if is_blind:
            subprocess.run(["sh", "-e"], input=text, text=True, check=True, capture_output=True)
        else:
            subprocess.run(["sh", "-ec", text], check=True, capture_output=True)

    step.__name__ = f"{'blindly' * is_blind} {line} "
    return step


BY_PROGRAMS = {
    os.remove: "rm {0}",
    append: "echo {1} >> {0}",
    os.replace: "mv -T {0} {1}",
    os.rename: "mv -T {0} {1}",
    shutil.copy: "cp {0} {1}",
    shutil.rmtree: "rm -r {0}",
}
OF_TEXTS = {write: "echo {1} > {0}", replace: "echo {1} > {0}.new; mv {0}.new {0}"}


def _by_others(rng: random.Random, function, names: list, disk: Path, may_be_blind: bool):
    """The same step, or one like it, where Python's calls don't show it."""
    path = names[0]
    if function is write and path.suffix == ".npy" and (disk / path).is_file():
        return map_and_write
    is_text = path.suffix == ".txt" and (disk / path).parent.is_dir()
    line = (BY_PROGRAMS | (OF_TEXTS if is_text else {})).get(function)
    # The first host keeps a hidden file to itself, unless the script is seen to write it.
    is_blind = may_be_blind and rng.random() < 0.3 and ".hidden" not in str(names)
    return shell(line, is_blind) if line and os.name == "posix" else function


def draw_changes(rng: random.Random, disk: Path, may_be_blind: bool = False) -> list:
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
            choices += [(write, [old], n)] * 3 * (old.suffix == ".npy")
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
            if rng.random() < 0.85:  # there is no such step for four of ten
                function = _by_others(rng, function, names, disk, may_be_blind)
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
        look = rng.choice(
            [read, read, _read_by_program, _status, _listing, _pattern, _walk, _sizes]
        )
        steps.append((rng.randrange(RANKS), _bound(look, [name], [])))
    return steps


def everything(top: Path) -> dict:
    return {x.relative_to(top): x.is_file() and read(x) for x in sorted(top.rglob("*"))}


def _bound(function, names, more):
    def step(top: Path):
        return function(*(top / name for name in names), *more)

    step.__qualname__ = f"{function.__name__}{(*map(str, names), *more)}"
    return step


def _read_by_program(path: Path):
    if path.suffix != ".txt" or os.name != "posix":
        return read(path)
    cat = subprocess.run(["cat", path], capture_output=True, text=True, env={"PATH": os.defpath})
    if "Is a directory" in cat.stderr:
        raise IsADirectoryError(path)
    return cat.returncode, cat.stdout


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
