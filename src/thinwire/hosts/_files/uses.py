"""What a program does with its strings, as far as its source shows: whether it reads or writes
what they name. Values are followed through variables by their names, across all of its files."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import PurePath

_WRITER = re.compile(r"save.*|.*_save|dump|to_(csv|json|parquet|pickle|excel)|imwrite|write_.*")
_MAKES = re.compile(r"makedirs|mkdir|rmtree|basicConfig|\w*(Writer|Logger|FileHandler|Checkpoint)")
_READS = re.compile(r".*(load|read|open|exists|is_?file|dir|glob|walk|data|folder|from_).*", re.I)
_SHOWS = re.compile(r"print|info|debug|warn(ing)?|error|log|write|add_argument")
_HERE = re.compile(r"(glob\.|.*Path(\('?\.?/?'?\)|\.cwd\(\)|\(__file__\)\.parent)\.)?[ir]?glob")

_BUILDS_PATH = re.compile(
    r"Path|join|joinpath|str|format|abspath|realpath|expanduser|resolve|with_suffix|get|getenv"
)


@dataclass
class Uses:
    """Each set holds strings, and the names of variables, options and keys of settings.

    Attributes:
        written: Those that reach a call which writes a file or makes a folder.
        read: Those that reach a call which seems to read one.
        passed: Those that reach any call which neither writes nor prints.
        values: The strings that aren't only keys, compared or printed.
        globs: The patterns that are matched in the working folder, or in the code's own.
        sources: By a name, what is assigned to it.
    """

    written: set[str] = field(default_factory=set)
    read: set[str] = field(default_factory=set)
    passed: set[str] = field(default_factory=set)
    values: set[str] = field(default_factory=set)
    globs: set[str] = field(default_factory=set)
    sources: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))

    def writes_to(self, folder: PurePath) -> bool:
        """Whether a string that reaches a writer has this folder's name in it."""
        return any(folder.name in re.split(r"[/\\]", text) for text in self.written)

    def may_be_input(self, text: str) -> bool:
        """Whether the program may read what this string names."""
        # In Path(data).glob("*.txt"), the pattern says nothing about the files beside the script.
        if re.match(r"[^/\\]*[*?]", text) and text not in self.globs:
            return False
        return text in self.values and not self.is_output(text)

    def is_output(self, text: str) -> bool:
        """Whether the program only writes what this string names."""
        return text in self.written and text not in self.passed


def uses_in(nodes: Sequence[ast.AST]) -> Uses:
    """What one file does directly. `nodes` is all of its syntax tree."""
    uses = Uses()
    no_values: set[ast.AST | None] = set()
    for node in nodes:
        match node:
            case ast.Call():
                _note_call(node, uses, no_values)
            case ast.Subscript(slice=key):
                no_values.add(key)
            case ast.Dict(keys=keys):
                no_values.update(keys)
            case ast.Compare(left, _, others):
                no_values.update([left, *others])
        for name, value in _assignments(node):
            uses.sources[name].update(_words(value))
    constants = (node for node in nodes if type(node) is ast.Constant and node not in no_values)
    uses.values = {node.value for node in constants if type(node.value) is str}
    return uses


def combined(files: Iterable[Uses]) -> Uses:
    """What the files do together, also through their variables.

    >>> code = "a = 'out'; b = join(a, 'm.pt'); save(m, b); listdir(cfg['x']); print('docs')"
    >>> uses = combined([uses_in(list(ast.walk(ast.parse(code))))])
    >>> "out" in uses.written, "x" in uses.read, uses.may_be_input("docs")
    (True, True, False)
    """
    uses = Uses()
    for file in files:
        uses.written |= file.written
        uses.read |= file.read
        uses.passed |= file.passed
        uses.values |= file.values
        uses.globs |= file.globs
        for name, words in file.sources.items():
            uses.sources[name] |= words
    for words in (uses.written, uses.read, uses.passed):
        pending = list(words)
        while pending:
            further = uses.sources.get(pending.pop(), set()) - words
            words |= further
            pending += further
    return uses


def _note_call(call: ast.Call, uses: Uses, no_values: set[ast.AST | None]) -> None:
    function = name_of(call.func)
    if function in ("glob", "iglob", "rglob") and _HERE.fullmatch(ast.unparse(call.func)):
        uses.globs.update(str(x.value) for x in call.args if type(x) is ast.Constant)
    if _SHOWS.fullmatch(function):
        shown = [*call.args, *(x.value for x in call.keywords if x.arg != "default")]
        no_values.update(shown)
        no_values.update(part for x in shown if type(x) is ast.JoinedStr for part in x.values)
    elif not _BUILDS_PATH.fullmatch(function):
        words = set(_words_inside(call))
        if writes(call) or _MAKES.fullmatch(function):
            uses.written |= words
        else:
            uses.passed |= words
            if _READS.fullmatch(function):
                uses.read |= words


def writes(call: ast.Call) -> bool:
    """Whether a call writes a file."""
    function = name_of(call.func)
    if function not in ("open", "File", "OSFile"):
        return _WRITER.fullmatch(function) is not None
    arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
    modes = [x.value for x in arguments if type(x) is ast.Constant and type(x.value) is str]
    return any(re.fullmatch("[wax][bt]?", mode) for mode in modes)


def pieces_of(*paths: str) -> set[str]:
    """The parts of their last names between numbers, as a format string has them."""
    names = (re.split(r"[/\\=]", path)[-1] for path in paths)
    return {piece for name in names for piece in re.split(r"\d+", name) if piece}


def name_of(expression: ast.AST) -> str:
    """The last name in `out` or in `args.out`."""
    return getattr(expression, "id", None) or getattr(expression, "attr", "")


def _assignments(node: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    match node:
        case ast.Assign([target], value) | ast.AnnAssign(target, _, ast.expr() as value):
            if name := name_of(target):
                yield name, value
        case ast.Call(ast.Attribute(attr="add_argument"), [*_, ast.Constant(str(flag))]):
            name = flag.lstrip("-").replace("-", "_")
            yield from ((name, x.value) for x in node.keywords if x.arg == "default")
        case ast.arguments(args=parameters, defaults=defaults):
            pairs = zip(reversed(parameters), reversed(defaults), strict=False)
            yield from ((parameter.arg, default) for parameter, default in pairs)
        case ast.Dict(keys, values):
            for key, value in zip(keys, values, strict=True):
                if type(key) is ast.Constant and type(key.value) is str:
                    yield key.value, value


def _words(node: ast.AST) -> Iterator[str]:
    """The strings and names that a value is made of. Another call's result is a value of its own,
    such as the model that was loaded."""
    match node:
        case ast.Constant(str(word)) | ast.Name(word) | ast.Subscript(_, ast.Constant(str(word))):
            yield word
        case ast.Attribute(value, "parent"):
            yield from _words(value)
        case ast.Attribute(_, word):
            yield word
        case ast.Call():
            if _BUILDS_PATH.fullmatch(name_of(node.func)):
                yield from _words_inside(node)
        case ast.Dict():
            return
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _words(child)


def _words_inside(call: ast.Call) -> Iterator[str]:
    owner = [call.func.value] if type(call.func) is ast.Attribute else []
    for operand in (*owner, *call.args, *(keyword.value for keyword in call.keywords)):
        # The "path" of os.path.exists is no variable of the program.
        if not (type(operand) is ast.Attribute and name_of(operand.value) == "os"):
            yield from _words(operand)
