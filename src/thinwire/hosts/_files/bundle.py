"""What a joiner gets: the files that a command names, and that command with the joiner's paths."""

from __future__ import annotations

import contextlib
import functools
import glob
import io
import json
import os
import re
import sys
import time
from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from pathlib import Path

from thinwire._base.collecting import long_lived
from thinwire._base.observing import tell
from thinwire._base.secrets import is_secret_argument, stream_holds_secret, suggests_secret, text_of
from thinwire.errors import InputError
from thinwire.hosts._files.checkpoints import holds, holds_checkpoint, is_checkpoint, is_weights
from thinwire.hosts._files.companions import OPENED_UNSEEN, SAMPLE, with_companions
from thinwire.hosts._files.contents import described, is_settled
from thinwire.hosts._files.imports import Imports, is_importable_from
from thinwire.hosts._files.interfaces import trains_itself
from thinwire.hosts._files.leftovers import ESCAPES
from thinwire.hosts._files.listing import send_options, some
from thinwire.hosts._files.mentions import named_in_code
from thinwire.hosts._files.named import inputs_named, labels_beside, named_among
from thinwire.hosts._files.packages import packages_of
from thinwire.hosts._files.remarks import Remarks, may_read_more, remarks_on
from thinwire.hosts._files.selection import (
    OUTPUT_FOLDER,
    Candidate,
    Selection,
    is_data,
    is_output_folder,
    is_text,
)
from thinwire.hosts._files.settings_files import is_settings, rewritten
from thinwire.hosts._files.tables import Tables
from thinwire.hosts._files.uses import Uses, pieces_of
from thinwire.hosts._messages import File, Package
from thinwire.run._unedited.one_folder._requests import signature
from thinwire.run.program import Program
from thinwire.units import format_size

_OUTPUT = re.compile(
    r"o|out|output|dirpath"
    r"|(.*_)?(out|outputs?|save|export|default_root)_?(dir|directory|folder|path|file)"
)
"""The names of options and keys whose values a run writes to."""

_LIKELY_OUTPUT = re.compile(
    r"(.*_)?(logs?|logging|checkpoints?|ckpt|results?|work|cache)_?(dir|directory|folder)"
)
"""Those that some scripts read from, so that `--send` may overrule the guess."""

_PLACE = re.compile(
    r"dir|path|folder|root|file|data|model|tokenizer|adapter|weight|checkpoint|ckpt|resume|conf"
    r"|train|val|test|dev$|image|img|mask|annot|audio|video|corpus|input|source|src|base|location",
    re.I,
)
"""Keys whose value is meant as a path. Under another key, a word may name a folder by chance."""

_TRACKER_KEY = re.compile(r"report[-_]to|log[-_]with|logger|tracker")

_QUANTIZED = re.compile(r"BitsAndBytes|load_in_[48]bit|quantization_bit|bnb[-_]|adamw?_8bit|paged_")
"""Transformers imports bitsandbytes for these, and the script doesn't."""

_SLOW_BYTES = 10**9

_MAX_GUESSED_BYTES = 2 * 10**9
"""What a folder may have that only the code names. A string may name it by chance, and a larger one
takes a slow link so long that the user should decide."""

_SMALL_CHECKPOINT = 10**6
"""Bytes up to which it isn't worth opening a file to see whether it is a checkpoint."""

_JOINS = re.compile(r"[#:@=;|+?\[\]]+")
_MAX_PARTS = 12
"""What joins a path to more, as in a.json#400 or train=a.json, and a value's most parts."""

_LONG_LIST = 5000
"""Files whose listing takes a noticeable time."""

_MAX_MET_SETTINGS = 1 << 18
"""Bytes of all settings files together that are read although no argument names them."""


@dataclass(frozen=True, kw_only=True)
class Bundle:
    """All that a joiner needs to run a command.

    Args:
        command: the program and its arguments, as the joiner is to give them.
        options: the options of `thinwire run` that the joiner's ranks get.
        files: what is sent.
        sources: for each file its path here, or its bytes if paths in it were rewritten.
        packages: what the program imports.
        remarks: lines on what is not sent.
        withheld: The files that the program seems to need, and that stay here for a secret.
        folders: those that the program expects to exist, although no file in them is sent.
        import_folders: those of the working folder that this Python has on its path.
        for_ranks: Whether it is for `run --hosts`.
        working_folder: Where the ranks run, below the joiner's folder.
        unsent: The paths that a joiner's script may miss, as `--send` takes them.
        outside: Further ones, which the code names outside the project, so `--send` doesn't help.
        places: The folders and files that the command names, also as its output.
        outputs: Those of `places` that the command names as its output.
        written: The pieces of the names that the code writes to, without folders and numbers.
        passed: The same for the command's words, and for the names that any other call gets which
            doesn't seem to read.
        is_early: whether the program may still read further files before it trains.
        may_grow: whether an early bundle's code, tables or settings name further files.
        trains_itself: whether the user's code trains, and is no GUI and starts no other program.
        signatures: For `is_current`, those of the files' folders, and of the files that are left
            out or sent with other content.
    """

    command: list[str]
    options: list[str] = field(default_factory=list)
    files: list[File] = field(default_factory=list)
    sources: list[Path | bytes] = field(default_factory=list)
    packages: list[Package] = field(default_factory=list)
    remarks: list[str] = field(default_factory=list)
    withheld: list[str] = field(default_factory=list)
    folders: list[str] = field(default_factory=list)
    import_folders: list[str] = field(default_factory=list)
    for_ranks: bool = False
    working_folder: str = ""
    unsent: list[str] = field(default_factory=list)
    outside: list[str] = field(default_factory=list)
    places: list[Path] = field(default_factory=list)
    outputs: list[Path] = field(default_factory=list)
    written: set[str] = field(default_factory=set)
    passed: set[str] = field(default_factory=set)
    is_early: bool = False
    may_grow: bool = False
    trains_itself: bool = False
    signatures: dict[Path, tuple[int, ...]] = field(default_factory=dict, compare=False)

    @property
    def top(self) -> Path:
        """The folder here that a joiner's folder stands for."""
        return Selection(Path.cwd(), self.working_folder).top

    def is_intact(self) -> bool:
        """Whether its files can still be sent as they are listed. That is found out much sooner
        than whether there are further ones."""
        try:
            return list(map(described, (x.name for x in self.files), self.sources)) == self.files
        except OSError:
            return False

    def is_current(self) -> bool:
        """Whether the list is a long one, and neither its files nor their folders have changed.

        A short list is better made anew, which also finds a new file in any other folder.
        """
        is_complete = all(signature(path) == old for path, old in self.signatures.items())
        return bool(self.signatures) and is_complete and self.is_intact()


def make_bundle(
    command: Sequence[str],
    send: Sequence[str] = (),
    out: Path | None = None,
    *,
    options: Sequence[str] = (),
    files: bool = True,
    read: Sequence[Path] = (),
    opened: Set[Path] = frozenset(),
    written: Sequence[Path] = (),
    is_early: bool = False,
    for_ranks: bool = False,
) -> Bundle:
    """Find what a command needs in and around the working folder.

    Args:
        command: a script, a notebook, `-m` and a module, or a tool's name; then its arguments.
        send: further files, folders or patterns.
        out: the folder of thinwire's own record.
        options: for the joiner's `thinwire run`. A method among them may be a local module.
        files: False to find the packages only.
        read: the files that the running program has opened, and the folders that it has listed.
            Only those in the working folder count.
        opened: The files that any other code has opened. They count if the program names them.
        written: What the running program has made or written. No remark names it.
        written: The pieces of the names that the code writes to, without folders and numbers.
        passed: The same for the command's words, and for the names that any other call gets which
            doesn't seem to read.
        is_early: whether the program is still being watched. A file that its code only names is
            then not opened, since that would look like the program's own reading.
        for_ranks: Whether it is for `run --hosts`, whose ranks start together. Nobody can watch the
            script read first, so what its code names is sent. Checkpoints follow on demand.

    Raises:
        InputError: the program or something of `send` may not be sent, the program holds a
            secret, a file can't be read, or there is too much.
    """
    if odd := [word for word in command if not is_text(word)]:
        raise InputError(f"the argument {odd[0]!r} is not valid text, so it can't be sent")
    try:
        collector = _Collector(files, is_early, for_ranks)
        with long_lived():  # or the collector of garbage would search all files again and again
            return collector.collect(command, options, send, out, read, opened, written)
    except OSError as error:
        raise InputError(f"{error.filename} can't be read to be sent: {error.strerror}") from None


def check_at_start(send: Sequence[str]) -> None:
    """Raise an InputError if something of `send` is missing, or is never sent."""
    collector = _Collector(with_files=True, is_early=True)
    for text in send:
        if not re.search("[*?]", text):  # the script may yet make a pattern's files
            collector.check_asked(text)


def refuse_secrets(command: Sequence[str], send: Sequence[str], follows_imports: bool) -> None:
    """Raise now what `make_bundle` would raise later, if the program holds a secret.

    Without `follows_imports`, only the script, its arguments and their settings are searched.
    """
    collector = _Collector(with_files=True, is_early=True)
    with contextlib.suppress(OSError):  # the list will name that file
        collector.check_program(command, send, follows_imports)


class _Collector:
    def __init__(self, with_files: bool, is_early: bool, for_ranks: bool = False):
        selection = Selection(Path.cwd(), is_brief=True)
        self._tables = Tables(selection)
        self._is_early = is_early
        self._for_ranks = for_ranks
        selection.leaves_checkpoints = for_ranks
        self._holds_checkpoint = functools.cache(holds_checkpoint)
        self._uses = Uses()
        self._places: list[Path] = []
        self._outputs: list[Path] = []
        self._selection, self._root, self._with_files = selection, selection.root, with_files
        self._imports = Imports()
        self._on_path = [
            folder
            for folder in dict.fromkeys(map(selection.absolute, sys.path))
            if self._root in folder.parents and folder.is_dir() and not selection.why_not(folder)
        ]
        if for_ranks:  # as after PYTHONPATH=..
            entries = os.environ.get("PYTHONPATH", "").split(os.pathsep)
            self._on_path += [x for x in map(selection.absolute, entries) if self._is_near(x)]
        self._roots = [self._root, *self._on_path]
        self._asked: dict[Path, str] = {}
        self._inputs: dict[Path, None] = {}
        self._needed: set[Path] = set()
        self._rewritten: dict[Path, bytes | None] = {}
        self._doubtful: dict[Path, None] = {}
        self._written: list[Path] = []
        self._secret_arguments: dict[str, None] = {}
        self._is_named = True  # whether the command leads to the values that are being read

    def collect(
        self,
        command: Sequence[str],
        options: Sequence[str],
        send: Sequence[str],
        out: Path | None,
        read: Sequence[Path],
        opened: Set[Path],
        written: Sequence[Path],
    ) -> Bundle:
        selection = self._selection
        began = time.time()
        if out is not None:
            selection.add_output(selection.absolute(out))
        self._asked = {path: f"--send {text}" for text in send for path in self._demanded(text)}
        selection.asked.update(self._asked)
        selection.released.update(map(selection.absolute, [*send, command[0]]))
        program = self._program(command)
        trains_here = trains_itself(self._imports)
        words = [*program, *self._arguments(command[len(program) :])]
        options = [self._method(word) if ":" in word else word for word in options]
        if not self._with_files:
            return Bundle(
                command=[],
                options=options,
                packages=self._packages(command),
                for_ranks=self._for_ranks,
                is_early=self._is_early,
                trains_itself=trains_here,
            )
        self._add_demanded(command[0])
        self._take(self._dotenv_files())
        self._add_inputs()
        self._is_named = False
        self._add_hydras_settings()
        # The JSON files of a folder are mostly its samples' labels.
        self._follow([file for file in selection.files.values() if not file.name.endswith(".json")])
        if opened:
            read = [*read, *named_among(self._imports, command[len(program) :], opened)]
        if read and not self._is_early:
            self._add_read(read)
        if self._for_ranks:
            self._add_named(command[len(program) :])
            self._doubtful.update(dict.fromkeys(self._folders_in_variables()))
        named = named_in_code(self._imports.texts, selection)
        self._add_package_data(named)
        named = self._unsent(named)
        self._refuse_secrets(filter(self._is_sent, self._program_files()), send)
        names = sorted(selection.files)
        if selection.size > _SLOW_BYTES:
            tell(f"reading {len(names):,} files, {format_size(selection.size)}, for their digests")
        sources = [self._rewritten.get(selection.files[n]) or selection.files[n] for n in names]
        remarks = Remarks([], [], []) if self._is_early else self._remarks(named, set(written))
        on_path = [folder for folder in self._on_path if folder.is_relative_to(selection.top)]
        return Bundle(
            command=words,
            options=options,
            files=list(map(described, names, sources, map(selection.statuses.get, names))),
            sources=sources,
            packages=self._packages(command),
            remarks=remarks.lines,
            withheld=self._withheld(),
            folders=self._folders(named),
            import_folders=list(map(selection.name_of, on_path)),
            for_ranks=self._for_ranks,
            working_folder=self._working_folder(),
            unsent=remarks.unsent,
            outside=remarks.outside,
            places=[*filter(self._is_place, self._asked), *self._places],
            outputs=self._outputs,
            written=pieces_of(*self._uses.written & self._uses.values),
            passed=pieces_of(*self._uses.passed & self._uses.values - self._uses.read, *command),
            is_early=self._is_early,
            may_grow=self._is_early
            and may_read_more(selection, self._tables, [*named, *self._doubtful]),
            trains_itself=trains_here,
            signatures=self._signatures(began) if len(names) >= _LONG_LIST else {},
        )

    def _is_place(self, asked: Path) -> bool:
        """The ranks get the places outside the project in a variable, which has no room for all
        files of a pattern."""
        selection = self._selection
        return selection.holds(asked) or asked in selection.released or selection.is_folder(asked)

    def _signatures(self, began: float) -> dict[Path, tuple[int, ...]]:
        """Empty if one of the paths may have changed since the listing began."""
        selection = self._selection
        inner = {str(file).rpartition(os.sep)[0] for file in selection.files.values()}
        above = {parent for folder in inner for parent in Path(folder).parents}
        folders = [self._root, *map(Path, inner), *filter(selection.holds, above)]
        files = filter(os.path.isfile, [*self._rewritten, *selection.left_out])
        signatures = {path: signature(path) for path in [*folders, *files]}
        with contextlib.suppress(OSError):
            if all(is_settled(path.stat(), began) for path in signatures):
                return signatures
        return {}

    def _remarks(self, named: Sequence[Path], written: set[Path]) -> Remarks:
        """The program's own output is no file that a joiner could miss."""
        imports = self._imports
        if self._for_ranks:
            inputs = [(text, file) for text, file in imports.texts if self._uses.may_be_input(text)]
            named = self._unsent(named_in_code(inputs, self._selection))
            named = [path for path in named if not self._follows(path)]
            self._selection.deferred.update(filter(self._follows, self._selection.left_out))
        elif named:
            # Only the files with such a name are parsed again. A tool may have hundreds of others.
            names = {path.name for path in named}
            uses = imports.uses(
                {file for text, file in imports.texts if os.path.basename(text) in names}
            )
            inputs = [(text, file) for text, file in imports.texts if not uses.is_output(text)]
            named = self._unsent(named_in_code(inputs, self._selection))
        if written:
            named = [path for path in named if written.isdisjoint([path, *path.parents])]
        return remarks_on(self._selection, self._tables, named, self._doubtful)

    def _unsent(self, paths: Iterable[Path]) -> list[Path]:
        sent = set(self._selection.files.values())
        return [path for path in paths if path not in sent]

    def _follows(self, path: Path) -> bool:
        """Whether a joiner gets it on demand."""
        selection = self._selection
        if path in selection.read:  # it was meant to go ahead, but there were too many
            return False
        # A checkpoint's hidden files go wherever its folder may.
        is_hidden = path.name.startswith(".") and os.path.isfile(path) and not path.is_symlink()
        if not selection.holds(path) or selection.is_private(path.parent if is_hidden else path):
            return False
        if os.path.isdir(path):
            return is_checkpoint(path) or (
                is_output_folder(path) and bool(holds(path, is_checkpoint))
            )
        is_inner = self._root in path.parent.parents and path in selection.left_out
        if is_inner and self._holds_checkpoint(path.parent):
            return not selection.is_secret(path)
        return is_weights(path) and not is_hidden

    def check_asked(self, text: str) -> None:
        for path in self._demanded(text):
            if not self._selection.send_adds(path):
                raise self._never_sent(f"--send {text}", path)

    def check_program(
        self, command: Sequence[str], send: Sequence[str], follows_imports: bool
    ) -> None:
        selection = self._selection
        script = selection.absolute(command[0])
        selection.released.add(script)
        self._strip_notebook(script)
        if follows_imports:
            with contextlib.suppress(InputError):  # Python itself says what is wrong with a script
                self._program(command)
        selection.program.update(self._imports.imported - self._imports.plain)
        list(self._arguments(command[1:]))
        files = filter(os.path.isfile, {script, *selection.program})
        self._refuse_secrets([file for file in files if not selection.why_not(file)], send)

    def _never_sent(self, given: str, path: Path) -> InputError:
        advice = f"Copy what the other machines need to a visible place in {self._root}"
        if self._root in path.parents and os.path.isfile(path):
            advice += ", or put a copy into each joiner's folder"
        self._selection.asked.add(path)
        return InputError(
            f"{given}: this is never sent ({self._selection.why_not(path)}). {advice}"
        )

    def _add_demanded(self, program: str) -> None:
        selection = self._selection
        demanded = dict(self._asked)
        if (script := selection.absolute(program)) in self._imports.files:
            demanded[script] = program
        selection.add_files(demanded)
        for path, given in demanded.items():
            if not (reason := selection.left_out.get(path)):
                self._read_inside(path)
            elif not selection.send_adds(path):
                raise self._never_sent(given, path)
            elif path == script:
                raise InputError(f"{given} is not sent ({reason}), unless --send names it too")

    def _add_inputs(self) -> None:
        self._selection.program.update(self._imports.imported - self._imports.plain)
        taken = set(self._selection.files.values())
        modules = [file for file in self._imports.files if file not in taken]
        self._selection.add_files([*self._inputs, *modules])
        self._needed.update(self._inputs, self._imports.imported)
        self._inputs.clear()

    def _dotenv_files(self) -> list[Path]:
        """python-dotenv finds its file without a name in the code."""
        files = [folder / ".env" for folder in self._roots if "dotenv" in self._imports.modules]
        return list(filter(os.path.isfile, files))

    def _withheld(self) -> list[str]:
        selection = self._selection
        needed = (x for x in selection.left_out if x in self._needed or x in selection.read)
        unsent = (x for x in needed if self._root in x.parents and not self._is_sent(x))
        names = map(selection.name_of, filter(selection.is_secret, unsent))
        return sorted(name for name in names if is_text(name) and not ESCAPES.search(name))

    def _is_sent(self, file: Path) -> bool:
        return self._selection.name_of(file) in self._selection.files

    def _program_files(self) -> set[Path]:
        return {*self._imports.files, *self._rewritten, *self._selection.program}

    def _add_read(self, read: Sequence[Path]) -> None:
        selection = self._selection
        named = named_in_code(self._imports.texts, selection)
        files = with_companions(read, named, selection, self._tables)
        selection.read.update(files)
        selection.add_files(files)
        files = [file for file in files if file not in selection.left_out]
        for file in files:
            if file.suffix == ".py":
                self._read_inside(file)
        self._follow(files)

    def _add_named(self, arguments: Sequence[str]) -> None:
        """Take what the code names, and what the settings and tables among that name."""
        selection = self._selection
        # An argument may have named further code, such as an experiment's file.
        self._uses = self._imports.uses(self._imports.files)
        files, folders = inputs_named(self._imports, self._uses, arguments, selection)
        # Settings first, since they name the output folder. Only then can it be left out.
        settings = [x for x in files if is_settings(x) and not selection.why_not(x)]
        # The JSON files that a pattern matches are samples, and no settings.
        self._follow([x for x in settings if x.suffix != ".json" or len(files) < 100])
        selection.read.update(files)
        self._add_guess(selection.candidates(files))
        for file in files:
            if file.name.endswith(".py") and file not in selection.left_out:
                self._read_inside(file)
        self._add_inputs()
        folders += labels_beside(self._needed)
        places = set(self._places)
        for folder in sorted(dict.fromkeys(folders), key=lambda path: -len(path.parts)):
            if folder not in places and not selection.why_not(folder):
                if self._uses.writes_to(folder):
                    selection.saved_to.add(folder)
                self._add_guess(_unless_large(selection.candidates([folder])))
        rows = self._unsent(self._tables.named_by(list(selection.files.values())))
        # Any text may mention a file that lies beside the script.
        beside = len(self._root.parts) + 1
        rows = [
            x
            for x in rows
            if len(x.parts) > beside or x.parent != self._root or SAMPLE.fullmatch(x.name)
        ]
        self._add_guess(selection.candidates(filter(selection.holds, rows)))

    def _folders_in_variables(self) -> list[Path]:
        """An installed program may find its data by a variable. Most variables are for other
        programs, so such a folder is only named, and the user decides."""
        values = (value for name, value in os.environ.items() if name != "OLDPWD")
        folders = map(self._selection.absolute, filter(os.path.isdir, values))
        inner = (x for x in folders if self._root in x.parents and x not in self._on_path)
        return [x for x in inner if not (self._selection.why_not(x) or is_output_folder(x))]

    def _add_guess(self, candidates: Iterable[Candidate]) -> None:
        """A guess must not stop the run. The list then names its files as not sent."""
        left_out = self._selection.left_out
        known = len(left_out)
        try:
            self._selection.take(map(_readable, candidates))
        except (InputError, OSError):
            while len(left_out) > known:
                left_out.popitem()

    def _is_near(self, folder: Path) -> bool:
        """Whether a folder above the working folder may be the project's."""
        if folder not in self._root.parents[:2]:
            return False
        return not any(part.startswith(".") for part in self._root.relative_to(folder).parts)

    def _follow_imports_up(self) -> None:
        """If the program imports from above its working folder, a joiner gets that layout."""
        selection = self._selection
        self._uses = self._imports.uses(self._imports.files)
        for folder in [*self._imports.added, *self._on_path]:
            modules = (x for x in self._imports.imported if not x.is_relative_to(self._root))
            if any(module.is_relative_to(folder) for module in modules):
                top = next((x for x in self._root.parents if folder.is_relative_to(x)), self._root)
                if top in selection.top.parents and self._is_near(top):
                    selection.top = top

    def _working_folder(self) -> str:
        return "" if self._selection.top == self._root else self._selection.name_of(self._root)

    def _add_hydras_settings(self) -> None:
        for folder in self._imports.settings:
            pattern = "*.y*ml" if folder == self._root else "**/*.y*ml"
            self._selection.add_files(self._selection.matches(folder / pattern))

    def _follow(self, files: Sequence[Path]) -> None:
        """Take what the settings among these files name."""
        met = filter(is_settings, files)
        size = 0
        for file in sorted(met, key=lambda file: (file.suffix == ".json", len(file.parts))):
            size += file.stat().st_size
            if size <= _MAX_MET_SETTINGS:
                self._read_inside(file)
        self._add_inputs()

    def _add_package_data(self, named: Sequence[Path]) -> None:
        packages = {file.parent for file in self._imports.files if file.name == "__init__.py"}
        packages.difference_update(self._roots)
        data = [path for path in self._unsent(named) if path.parent in packages] if packages else []
        self._selection.add_files(filter(Path.is_file, data))

    def _packages(self, command: Sequence[str]) -> list[Package]:
        imports = self._imports
        words = [*command, *imports.names, *(text for text, _ in imports.texts)]
        words += (text_of(file.read_bytes()) for file in self._rewritten if is_settings(file))
        implied = {"bitsandbytes": False} if any(map(_QUANTIZED.search, words)) else {}
        return packages_of(implied | imports.modules)

    def _program(self, command: Sequence[str]) -> list[str]:
        """Read the program's imports. Returns the words that start it on a joiner."""
        if (program := Program.of(command)).is_module:
            if not self._imports.read_module(program.target, self._roots):
                self._imports.modules[program.target.partition(".")[0]] = True
            if self._for_ranks:
                self._follow_imports_up()
            return list(command[:2])
        if tool := program.tool:
            self._imports.modules[tool.module.partition(".")[0]] = True
            return [tool.name]
        script = self._selection.absolute(command[0])
        # Scripts put the folders above them on sys.path by hand, or rely on PYTHONPATH.
        above = [folder for folder in script.parents if folder.is_relative_to(self._root)]
        self._roots = list(dict.fromkeys([script.parent, *above, *self._roots]))
        self._strip_notebook(script)
        self._imports.read(script, self._roots)
        if script.parent != self._root and self._imports_from_root():
            self._on_path.append(self._root)
        if self._for_ranks:
            self._follow_imports_up()
        return [self._selection.relative_name(script)]

    def _strip_notebook(self, script: Path) -> None:
        if script.suffix.lower() == ".ipynb":
            self._rewritten[script] = _without_outputs(script)

    def _imports_from_root(self) -> bool:
        """Whether the program relies on this Python to find modules of the working folder."""
        inner = (x for x in self._imports.imported if self._root in x.parents)
        names = {x.relative_to(self._root).parts[0].partition(".")[0] for x in inner}
        return any(is_importable_from(self._root, name) for name in names)

    def _method(self, text: str) -> str:
        """Note the user's own method, as in mine:Method or mine.py:Method:every=2."""
        if file := re.match(r"(.+\.py)(:.*)", text):
            return self._value("", file[1]) + file[2]
        named = re.match(r"([\w.]+):\w+(:|$)", text)
        if named and not self._imports.read_module(named[1], [self._root]):
            self._imports.modules[named[1].partition(".")[0]] = True
        return text

    def _demanded(self, text: str) -> list[Path]:
        path = self._selection.absolute(text)
        if paths := [path] if os.path.lexists(path) else self._selection.matches(path):
            return paths
        raise InputError(f"--send {text}: there is no such file or folder in {self._root}")

    def _read_inside(self, path: Path) -> None:
        if path.suffix == ".py":
            self._imports.read(path, [*self._roots, path.parent], required=False)
        elif path not in self._rewritten and is_settings(path):
            self._rewritten[path] = None
            self._rewritten[path] = rewritten(path, lambda key, text: self._value(key, text, path))

    def _arguments(self, words: Sequence[str]) -> Iterator[str]:
        key = ""
        for word in words:
            if pair := re.fullmatch(r"([-+]*[\w.-]+=)(.*)", word, re.S):
                yield pair[1] + self._value(pair[1], pair[2])
                key = ""
            elif word.startswith("-"):
                yield (key := word)
            else:
                yield self._value(key, word)
                key = "" if _is_output(key) else key

    def _value(self, key: str, text: str, file: Path | None = None) -> str:
        """Note what a value of an argument or a file names. Returns it as the joiner needs it."""
        if file is None and is_secret_argument(key, text):
            self._secret_arguments[f"the argument {key.rstrip('=')}".strip()] = None
        if not text or len(text) > 1024 or re.search(r"[\0\n]|://", text):
            return text
        if _TRACKER_KEY.search(key) and text.isidentifier():
            return text
        selection = self._selection
        path = selection.absolute(text)
        if key.strip("-=") in ("dataset", "eval_dataset"):
            self._take(self._catalogued(text))
        if _is_output(key):
            return self._output(key, text, path)
        if _name_in_code(key) in self._uses.written and is_data(path) and path != self._root:
            selection.saved_to.add(path)
            if self._is_only_result(key, path):
                self._places.append(path)
                return self._translated(text, path)
        if paths := [path] if is_data(path) else selection.matches(path):
            if file is None and is_settings(path) and not suggests_secret(key):
                selection.program.add(path)
            meant = self._take_meant(paths, key, text, file)
            # What is not sent, such as a model in ~/.cache, may be at the same place on the joiner.
            stays = path != self._root and all(map(selection.is_private, meant))
            if stays and self._root in path.parents and selection.is_secret(path):
                stays = False  # the joiner's user is told to put a copy into its folder
            return text if stays else self._translated(text, path)
        if file is not None and is_data(neighbour := selection.absolute(text, file.parent)):
            self._take_meant([neighbour], key, text, file)
        elif below := re.fullmatch(r"\$\{[^}]*\}/(\w.*)", text):  # as in ${paths.root}/data
            self._value(key, f"./{below[1]}", file)
        elif "," in text:
            return ",".join(self._value(key, part, file) for part in text.split(","))
        else:
            # A class, as in Lightning's class_path.
            is_class = bool(re.fullmatch(r"\w+(\.\w+)*[.:]\w+", text)) and (
                self._imports.read_module(text.replace(":", "."), self._roots, required=False)
            )
            if (joined := self._joined_paths(key, text, file, is_class)) is not None:
                return joined
            if re.match(r"(~|\.\.|\w:)?[/\\]", text) and _could_be_made(path):
                self._places.append(path)
                return self._translated(text, path)
        return text

    def _joined_paths(self, key: str, text: str, file: Path | None, is_class: bool) -> str | None:
        """As `_value`, for the paths in a value such as a.json#400. None if it has none."""
        selection = self._selection
        is_place = _PLACE.search(key) is not None
        # Under another key, a text with spaces is a sentence.
        joins = list(re.finditer(_JOINS.pattern + r"| +" * is_place, text))
        if not 0 < len(joins) < _MAX_PARTS:
            return None

        def is_path(start: int, end: int) -> bool:
            part = text[start:end]
            if not re.search(r"\w", part) or (start, end) == (0, len(text)):
                return False
            path = selection.absolute(part)
            if start and not selection.holds(path):  # as in server:/data, which isn't this host's
                return False
            if os.path.isdir(path):  # a word may name one by chance, as in cuda:0
                is_word = not re.search(r"[/\\]", part)
                return not is_word or (is_place and not is_class and " " not in text)
            is_beside = file is not None and os.path.isfile(file.parent / part)
            return is_beside or os.path.isfile(path) or bool(selection.matches(path))

        ends = [len(text), *(join.start() for join in reversed(joins))]
        translated = ""
        done = 0
        for start in (0, *(join.end() for join in joins)):
            # The longest first, since a name may have such a sign in it.
            if start >= done and (end := next((x for x in ends if is_path(start, x)), 0)):
                translated += text[done:start] + self._value(key, text[start:end], file)
                done = end
        return translated + text[done:] if done else None

    def _is_only_result(self, key: str, path: Path) -> bool:
        """Whether the ranks need none of what they write to here, except for a checkpoint."""
        is_read = _name_in_code(key) in self._uses.passed
        return not is_read or (os.path.isfile(path) and is_weights(path))

    def _output(self, key: str, text: str, path: Path) -> str:
        selection = self._selection
        self._places.append(path)
        if self._is_named and (not os.path.lexists(path) or not selection.is_private(path)):
            self._outputs.append(path)
        self._written.append(path if os.path.isdir(path) else path.parent)
        is_asked = any(asked.is_relative_to(path) for asked in self._asked)
        is_guess = not _is_output(key, [_OUTPUT])
        if self._is_named and not (is_guess and is_asked):
            selection.add_output(path, is_guess)
        # The ranks of `run` get their checkpoints on demand, so the line would mislead.
        if is_data(path) and selection.why_not(path) and not self._for_ranks:
            self._inputs[path] = None  # only to be named among what is not sent
        return self._translated(text, path) if not os.path.exists(path) or is_data(path) else text

    def _take_meant(self, paths: list[Path], key: str, text: str, file: Path | None) -> list[Path]:
        """Take and return those of a value's paths that it doesn't name by chance."""
        is_place = _PLACE.search(key) is not None
        if file is not None and _name_in_code(key) in self._uses.passed and re.search(r"\w", text):
            is_place = True  # the ranks' code hands this setting on
        if file is not None and not is_place and not re.search(r"\w", text):  # punctuation
            return []

        asked = self._selection.asked

        def is_meant(path: Path) -> bool:
            if asked and (path in asked or not asked.isdisjoint(path.parents)):
                return True
            if file is None:
                return path != self._root or is_place or len(key.strip("-=")) <= 1
            if path == self._root or not (self._is_named or self._selection.holds(path)):
                return False
            return is_place or re.search(r"[/\\.]", text) is not None

        meant = list(filter(is_meant, paths))
        if file in self._selection.read and not self._for_ranks:
            # The script has shown which of them it opens.
            self._take([path for path in meant if OPENED_UNSEEN.fullmatch(path.name)])
        else:
            self._take(meant)
            if self._for_ranks and len(meant) == 1 and not self._selection.why_not(meant[0]):
                self._places += meant
            self._doubtful.update({} if meant else dict.fromkeys(paths))
        return meant

    def _catalogued(self, names: str) -> list[Path]:
        """LLaMA-Factory finds the files of its data sets in a catalogue, by their names."""
        catalogue = self._root / "data" / "dataset_info.json"
        with contextlib.suppress(OSError, ValueError, AttributeError, TypeError):
            entries = json.loads(catalogue.read_bytes())
            named = [entries[name] for name in map(str.strip, names.split(",")) if name in entries]
            files = [
                self._selection.absolute(x.get("file_name", catalogue.name), catalogue.parent)
                for x in named
            ]
            self._rewritten.setdefault(catalogue, None)  # it also names all other data sets
            return [catalogue, *filter(is_data, files)] if named else []
        return []

    def _take(self, paths: Sequence[Path]) -> None:
        for path in paths:
            self._inputs[path] = None
            self._selection.note_named(path)
            is_read = path.name.endswith(".py") or is_settings(path)
            if is_read and path.is_file() and not self._selection.why_not(path):
                self._read_inside(path)

    def _translated(self, text: str, path: Path) -> str:
        """A relative path that stays inside the working folder is the same on every system."""
        is_portable = not re.search(r"^[/~]|^\w:|\.\.", text) and (
            os.sep == "/" or os.sep not in text
        )
        # A bare "/" or "~" may be a separator, and is never sent if it is a folder.
        if is_portable or not re.search(r"\w", text):
            return text
        return self._selection.relative_name(path) + "/" * text.endswith(("/", os.sep))

    def _folders(self, named: Sequence[Path]) -> list[str]:
        folders = list(self._written)
        if self._selection.top != self._root:
            folders.append(self._root)
        # A script's own `mkdir` may fail if the folder is there.
        if self._imports.names.isdisjoint(["mkdir", "makedirs"]):
            heads = (re.match(r"(\./)?(\w[\w/-]*)/", text) for text, _ in self._imports.texts)
            for path in [*named, *(self._root / head[2] for head in heads if head)]:
                if os.path.isdir(path) and self._root in path.parents:
                    is_output = OUTPUT_FOLDER.fullmatch(path.name) or not glob.glob(
                        "*", root_dir=path
                    )
                    folders += [path] if is_output else []
        names = {self._selection.name_of(folder) for folder in folders if os.path.isdir(folder)}
        return sorted(name for name in names if is_text(name) and not re.search(r"(^|/)\.", name))

    def _refuse_secrets(self, files: Iterable[Path], send: Sequence[str]) -> None:
        """A joiner can't do without the program, so a secret in it keeps all files here.

        A copy without the value would be another program, which might compute something else.
        """
        selection = self._selection
        names = []
        for file in sorted(set(files) - set(map(selection.absolute, send))):
            source = self._rewritten.get(file) or file
            if _holds_secret(described(file.name, source), source):
                names.append(selection.shown(file))
        if not (places := [*self._secret_arguments, *names]):
            return
        other_way = "give --no-send, and start each joiner with its own script and arguments"
        if not self._secret_arguments:
            other_way = f"let each joiner have it by {send_options(names)}"
        raise InputError(
            f"there seems to be a token or password in {some(places, 12)}, which joiners would "
            "get. Take it from an environment variable such as HF_TOKEN, since variables are not "
            f"sent. Or {other_way}"
        )


def _unless_large(candidates: Iterable[Candidate]) -> Iterator[Candidate]:
    """Raises an InputError beyond the size of a folder that only the code names."""
    size = 0
    for candidate in candidates:
        if candidate.status.st_size <= _SMALL_CHECKPOINT or not is_checkpoint(candidate.path):
            size += candidate.status.st_size
        if size > _MAX_GUESSED_BYTES:
            raise InputError(f"with {candidate.path}, the folder needs --send")
        yield candidate


def _readable(candidate: Candidate) -> Candidate:
    if not os.access(candidate.path, os.R_OK):
        raise InputError(f"{candidate.path} can't be read")
    return candidate


@functools.lru_cache(maxsize=1024)
def _holds_secret(file: File, source: Path | bytes) -> bool:
    """A run lists its files twice."""
    stream = io.BytesIO(source) if isinstance(source, bytes) else source.open("rb")
    return stream_holds_secret(stream, file.name)


def _is_output(key: str, patterns: Sequence[re.Pattern[str]] = (_OUTPUT, _LIKELY_OUTPUT)) -> bool:
    name = _name_in_code(key).lower()
    return any(pattern.fullmatch(name) for pattern in patterns)


def _name_in_code(key: str) -> str:
    return key.strip("-+=").rpartition(".")[2].replace("-", "_") or "-"


def _could_be_made(path: Path) -> bool:
    """Whether it may be a path that the run writes, and not a text such as "/v1/chat"."""
    known = any(os.path.isdir(folder) for folder in path.parents[:-1])
    return known and not os.path.lexists(path)


def _without_outputs(notebook: Path) -> bytes | None:
    """What a notebook's cells have printed may be private, and no joiner needs it."""
    with contextlib.suppress(ValueError, KeyError, TypeError, AttributeError):
        content = json.loads(notebook.read_bytes())
        content.get("metadata", {}).pop("widgets", None)
        for cell in content["cells"]:
            cell.pop("attachments", None)
            if "outputs" in cell:
                cell["outputs"] = []
        return json.dumps(content).encode()
    return None
