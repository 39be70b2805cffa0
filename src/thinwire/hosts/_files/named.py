"""The files of the working folder that a program's code names, where its reading can't be seen."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set
from pathlib import Path

from thinwire.hosts._files.checkpoints import (
    MAX_CHECKPOINTS,
    checkpoints_among,
    is_checkpoint,
    is_weights,
)
from thinwire.hosts._files.companions import OPENED_UNSEEN
from thinwire.hosts._files.imports import Imports
from thinwire.hosts._files.mentions import named_in_code
from thinwire.hosts._files.selection import Selection, is_output_folder
from thinwire.hosts._files.uses import Uses
from thinwire.run._notebook import SUFFIX, read_notebook

_Text = tuple[str, Path]

_STATE = re.compile(r".*\.(pt|pth|pth\.tar|ckpt|pkl|pickle|joblib|np[yz]|bin|safetensors|cache)")

_FIELD = r"\{[^{}\n]{0,80}\}|%\d*[sd]"
_TEMPLATE = re.compile(rf"""["']((?:[\w./-]|{_FIELD}){{0,200}}\.[A-Za-z]\w*)["']""")
_MAX_STEMS = 1000

_SAVED_DATA_SET = ("dataset_dict.json", "state.json")


def named_among(imports: Imports, arguments: Sequence[str], files: Set[Path]) -> list[Path]:
    """Those of some files that strings and patterns in the code name, alone or joined."""
    names = {"", ".", "..", *(part.lower() for file in files for part in file.parts)}

    def may_lead_there(text: str) -> bool:
        last = re.split(r"[/\\]", text)[-1].lower()
        return last in names or "*" in last or "?" in last

    texts = [*imports.texts, *_folders_among(arguments)]
    values = [word.rpartition("=")[2] for word in arguments]
    stems = [x for x in (*values, *(text for text, _ in texts)) if re.fullmatch(r"[\w-]{1,60}", x)]
    patterns = {pattern: file for file in imports.files for pattern in _patterns(file)}
    for pattern, file in patterns.items():
        if pattern.startswith("*."):  # it would match every file of its type
            texts += [(stem + pattern[1:], file) for stem in stems[:_MAX_STEMS]]
        else:
            texts.append((pattern, file))
    texts = [(text, file) for text, file in texts if may_lead_there(text)]
    return [path for path in _inside(texts, Selection(Path.cwd(), is_brief=True)) if path in files]


def inputs_named(
    imports: Imports, uses: Uses, arguments: Sequence[str], selection: Selection
) -> tuple[list[Path], list[Path]]:
    """The files and the folders of the project that the ranks of `run` may read.

    A joiner gets a file that rank 0 reads in any case. But each rank may fill its own number into a
    name. Such a pattern may match anything, so it counts only for the formats of arrays and state.
    """
    texts = [(text, file) for text, file in imports.texts if uses.may_be_input(text)]
    texts += _folders_among(arguments)
    texts += _joined(texts, arguments, selection.root)
    # With --dataset books, the code may read data/books.
    words = [
        word.rpartition("=")[2] for word in arguments if not word.startswith("-") or "=" in word
    ]
    texts += [
        (x, selection.root / "arguments")
        for x in words
        if x.isidentifier() and not os.path.exists(x)
    ]
    # One that knows no output folder, since the script may keep its progress there.
    anywhere = selection.without_outputs()
    paths = _inside(texts, anywhere)
    guessed = [(x, file) for file in imports.files for x in _patterns(file) if x[:2] != "*."]
    guessed += [*texts, *((text, file) for text, file in imports.texts if "*" in text)]
    paths += [path for path in _inside(guessed, anywhere) if _STATE.fullmatch(path.name)]
    code = {folder for file in imports.files for folder in file.parents}
    # A package isn't sent whole for its name, but a library may load a tokenizer from it.
    beside_code = [file for path in paths if path in code for file in sorted(path.glob("*"))]
    paths += [file for file in beside_code if OPENED_UNSEEN.fullmatch(file.name)]
    paths = list(dict.fromkeys(paths))
    files = _without_results([x for x in paths if not anywhere.is_folder(x)], uses, selection.root)
    folders = []
    for folder in (path for path in paths if anywhere.is_folder(path) and path not in code):
        if "cache" in folder.name or any(os.path.exists(folder / x) for x in _SAVED_DATA_SET):
            files += filter(Path.is_file, sorted(folder.rglob("*")))
        elif not _is_output(folder, uses):
            folders.append(folder)
    return files, folders


def _without_results(files: list[Path], uses: Uses, root: Path) -> list[Path]:
    """Weights may be the last run's result. A joiner gets those that its script opens."""
    only_read = {re.split(r"[/\\]", text)[-1] for text in uses.read - uses.written}
    weights: dict[str, list[str]] = defaultdict(list)
    for file in files:
        if is_weights(file) and file.name not in only_read:
            weights[str(file).removesuffix(file.name)].append(file.name)
    results: set[Path] = set()
    for place, names in weights.items():
        folder = Path(place)
        if len(names) > MAX_CHECKPOINTS and not uses.writes_to(folder):
            saved = uses.written.intersection(names)
        elif folder == root or is_checkpoint(folder):
            saved = set(names)
        else:
            saved = uses.written.intersection(names) | checkpoints_among(folder, names)
        results.update(folder / name for name in saved)
    return [file for file in files if file not in results]


def _is_output(folder: Path, uses: Uses) -> bool:
    is_model = (folder / "config.json").exists() and any(map(is_weights, folder.iterdir()))
    if is_model and uses.writes_to(folder):
        return True
    return is_output_folder(folder) or is_checkpoint(folder)


def labels_beside(paths: Iterable[Path]) -> list[Path]:
    """YOLO's settings name the folders of images, and it finds their labels by this rule."""
    images = (path.as_posix() for path in paths if "images" in str(path))
    labels = (re.sub(r"(.*)/images(/|$)", r"\1/labels\2", name) for name in images)
    return [Path(name) for name in labels if "/labels" in name and os.path.isdir(name)]


def _joined(texts: Sequence[_Text], arguments: Sequence[str], root: Path) -> list[_Text]:
    """The names in the working folder that two strings make, as in f"data_{language}"."""
    words = {text.removeprefix("./").partition("/")[0] for text, _ in texts}
    words.update(word.rpartition("=")[2] for word in arguments)
    names = []
    for name in os.listdir(root):
        for at in range(2, len(name) - 1):
            if name[:at] in words and (name[at:] in words or name[at:].isdecimal()):
                names.append((name, root / "arguments"))
    return names


def _folders_among(arguments: Sequence[str]) -> list[_Text]:
    """An argument may give the folder, and the code the file's name."""
    values = [word.rpartition("=")[2] for word in arguments]
    return [(value, Path.cwd() / "arguments") for value in values if os.path.isdir(value)]


def _patterns(file: Path) -> Iterator[str]:
    """The names that a file's code fills in, such as epoch*.pt for f"{out}/epoch{number}.pt"."""
    if file.suffix in (".py", SUFFIX):
        code = (
            read_notebook(file).source
            if file.suffix == SUFFIX
            else file.read_text("utf-8", "replace")
        )
        for template in _TEMPLATE.findall(code):
            pattern = re.sub(rf"(?:{_FIELD})+|^(?=\.\w+$)", "*", template).removeprefix("*/")
            if "*" in pattern:
                yield pattern


def _inside(texts: Sequence[_Text], selection: Selection) -> list[Path]:
    paths = named_in_code(texts, selection)
    return [path for path in paths if selection.holds(path) and path != selection.top]
