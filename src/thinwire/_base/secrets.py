"""Keys, tokens and passwords, known by a file's exact name, by their form or by a setting's name.

Data are full of the words "key" and "token", and a sample that stays behind changes a training.
So a part of a name proves nothing, and neither does a random-looking value alone.
"""

from __future__ import annotations

import functools
import io
import json
import os
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

KEY_FOLDERS = frozenset({".ssh", ".gnupg", ".aws", ".azure", ".kube", ".docker", ".config"})

_SETTINGS = (".yaml", ".yml", ".toml", ".ini", ".cfg", ".conf", ".properties", ".env")
_CODE = (".py", ".ipynb")
_TABLES = (".jsonl", ".ndjson", ".csv", ".tsv")

_OF_ANY_SIZE = (
    *_SETTINGS,
    *(".gin", ".jsonc", ".json5", ".jsonnet"),
    *_CODE,
    *(".pyw", ".pyx", ".js", ".ts", ".c", ".cpp", ".cu", ".h", ".lua", ".r", ".jl"),
    *(".sh", ".bash", ".zsh", ".ps1", ".bat", ".cmd", ".slurm", ".sbatch"),
)
"""The endings of code and settings."""

_MAX_JSON = 64 << 10
_MAX_OTHER = 16 << 10
"""Bytes up to which data are searched. JSON may also be settings, unless it is a list."""

PIECE = 2 << 20
"""Characters that are searched at a time, which bounds both memory and any pattern's time."""

_OVERLAP = 256 << 10
_LONGEST_SECRET = 4 << 10
"""A piece repeats the end of the one before: all of a secret that was cut, and enough records to
tell a column."""

_RECORDS = 8
"""So many values for one name, or random words in one file, are a column of a data set."""

_FILE_NAME = re.compile(
    r"id_(rsa|dsa|ecdsa|ed25519)(_sk)?|[._]?netrc|\.?pgpass(\.conf)?|\.?token|stored_tokens"
    r"|kaggle\.json|rclone\.conf|(server|worker|private)\.key|client_secret.*\.json"
    r"|\.env(rc|[._-].*)?|.+\.(env|p12|pfx|ppk|jks|kdbx)"
    r"|\.?(credentials|secrets|service[-_]account)(\.(json|ya?ml|toml|ini|py))?"
    r"|(hf|hub|huggingface|wandb|openai|github|api|access)[-_]?(api[-_]?)?(token|key)(\.txt|\.json)?"
)
_PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]{0,20}PRIVATE KEY")

# Each begins with fixed letters, which is many times faster to search than one choice of all.
_TOKENS = {
    prefix: re.compile(rf"{prefix}(?<![A-Za-z0-9+]{prefix}){rest}")
    for prefix, rest in {
        "hf_": r"[A-Za-z0-9]{30}",
        "gh": r"[pousr]_[A-Za-z0-9]{30}",
        "github_pat_": r"\w{30}",
        "glpat-": r"[\w-]{20}",
        "sk-": r"((proj|ant|svcacct|or)-[\w-]{30}|[A-Za-z0-9]{32})",
        "AKIA": r"[A-Z0-9]{16}\b",
        "AIza": r"[\w-]{35}(?![\w+/-])",
        "xox": r"[abps]-\d[\w-]{20}",
        "wandb_v1_": r"\w{30}",
        "KGAT_": r"\w{30}",
        "Bearer ": r"(?=[\w.-]{0,200}\d)[\w.-]{20}",
        "hooks": r"\.slack\.com/services/\w+/\w+/\w{16}",
        "discord": r"(app)?\.com/api/webhooks/\d+/[\w-]{30}",
    }.items()
}
_TELEGRAM_TOKEN = re.compile(r":AA(?<=\d{8}:AA)[\w-]{30}")
_LOGIN_IN_ADDRESS = re.compile(r"://[\w.%-]{0,64}:([^\s/@]{6,128})@\w")

_SERVICE = (
    r"hf|hub|hugging_?face|wandb|kaggle|openai|anthropic|aws|telegram|slack|discord|comet|neptune"
    r"|roboflow|civitai|swanlab|clearml"
)
_PASSWORD_NAME = re.compile(
    r".*(pass_?(word|wd|phrase)|secret_?key|(db|sql|smtp|mail|ftp|ssh|user)_(pass|pw))|(\w+_)?pwd"
)
_KEY_NAME = re.compile(
    rf"(\w+_)?({_SERVICE}|github|api|access|private|auth|refresh)_?(key|token|secret)"
    r"|(\w+_)?(client|app)_?secret"
)
_VAGUE_NAME = re.compile(rf"(\w+_)?(token|secret)|pass|{_SERVICE}")
"""Data and tokenizers have these names too, so the value decides."""

_HINT = re.compile(
    r"(\b|_|api|my)keys?(?![a-z])|tokens?(?![a-z])|secret|passw|cred(s|ential)|auth(?!or)"
)
_DIGEST_NAME = re.compile(r"rev(ision)?\b|commit|sha\d*\b|md5|hash|digest|checksum|(\b|_)(uu)?id\b")
_WORD = re.compile(r"(?<![\w+/=-])[\w+/=-]{20,200}(?![\w+/=-])")

_GIVES_VALUE = [
    *(
        re.compile(rf"""{word}[\\"'\]]{{0,3}}\s*[:=>]""")
        for word in f"key|token|secret|pass[a-z_]{{0,7}}|pwd?|{_SERVICE}".split("|")
    ),
    re.compile("--password"),
    re.compile(r"login\("),
]
"""These too begin with fixed letters."""

_NAME = r"(?<![\w.-])([\w.-]{2,80})"
_IN_QUOTES = r"""(?:"([^"\n]{1,300})"|'([^'\n]{1,300})')"""
_IN_JSON = re.compile(r'"([\w .-]{2,80})"\s*:\s*"([^"\n]{1,300})"')
_JSON_NAME = r'"([\w .-]{2,80})"\s*:'
_JSON_TEXT = re.compile(rf'{_JSON_NAME}\s*"((?:[^"\\]++|\\.)*+)')
_START_OF_ENTRY = re.compile(rf"\n|{_JSON_NAME}")
_QUOTED = re.compile(rf"""{_NAME}(?:["']\]? *[:=]|(?: *: *str)? *=) *{_IN_QUOTES}""")
_ELEMENT = re.compile(r"<([\w.-]{2,80})>([^<\n]{1,300})</")
_IN_COMMAND = re.compile(
    r"""(?<![^\s;&?])([\w-]{2,80})(?:=|(?<=--password) )([^\s"';&(),]{1,300})(?![^\s;&])"""
)
_LINE = re.compile(
    rf"""(?:export |set |\$env:|- |^|(?<=[{{,]) ?)["']?([\w.-]+(?: [\w.-]+)?)["']?\s*[:=]\s*"""
    rf"(?:{_IN_QUOTES}|([^\s{{][^\s]*?)(?=[,}}]?(?:\s|$)))"
)
_LOGIN_CALL = re.compile(r"""login\((?:(?:key|token) *= *)?["']([\w-]{16,200})["']""")
_KAGGLE_FILE = re.compile(r'\s*\{\s*"username": *"[^"]*",\s*"key":')

# Placeholders, labels, names of variables, paths, code and small numbers.
_NO_VALUE = re.compile(
    r"\$\{.*|\$[A-Z_]+|\$\(.*|%.*[%s]|<.*>|\{.*\}|\[.*\]|(\w{1,4}[_-])?(.)\2*|[!&*]\w+"
    r"|(?i:none|null|true|false|empty|todo|change_?me|(your|enter|insert|replace)[ _-].*)"
    r"|(?i:([BI]-)?passw[a-z]*[:.]?)|[A-Z_]*(KEY|TOKEN|SECRET|PASSWORD)"  # a label, or a variable
    r"|(~|\.{0,2})/[\w./-]*|[\w./\\:-]+\.(pem|key|json|txt|ya?ml)|[\w.]+[(\[]['\"\w].*"
    r"|-?\d{1,5}|-?\d*\.\d+"  # a token's number, or a score
)


def is_key_file(
    path: Path | str, size: int, *, is_program: bool = False, data: bytes | None = None
) -> bool:
    """Whether a file must stay on its machine.

    Args:
        path: a regular file.
        size: its bytes.
        is_program: whether it is the run's code or settings, which the caller searches for tokens.
        data: Its content, if the caller has read it.
    """
    name = os.path.basename(path).lower()
    if name.endswith(".kdbx") or (size <= _MAX_OTHER and _FILE_NAME.fullmatch(name)):
        return True
    if not is_searched(path, size):
        return False
    is_left_to_caller = is_program and not suggests_secret(name)
    if size > PIECE:
        if is_left_to_caller:
            return False
        status = os.stat(path)
        state = status.st_size, status.st_ino, status.st_mtime_ns, status.st_ctime_ns
        return _large_file_holds_secret(os.path.abspath(path), state)
    data = Path(path).read_bytes() if data is None else data
    if size <= _MAX_OTHER:
        text = text_of(data)
        if is_left_to_caller:
            return _PRIVATE_KEY.search(text) is not None
        return bool(text) and holds_secret(text, name)
    return not is_left_to_caller and stream_holds_secret(io.BytesIO(data), name)


@functools.lru_cache(maxsize=1024)
def _large_file_holds_secret(path: str, _state: tuple[int, ...]) -> bool:
    """A transfer asks before each of a file's parts."""
    with open(path, "rb") as stream:
        return stream_holds_secret(stream, os.path.basename(path))


def is_searched(path: Path | str, size: int) -> bool:
    """Whether a file of this size is searched for secrets: code and settings, and small data."""
    if size <= _MAX_OTHER:
        return True
    name = os.path.basename(path).lower()
    if not name.endswith(".json"):
        return name.endswith(_OF_ANY_SIZE) or _FILE_NAME.fullmatch(name) is not None
    if size <= _MAX_JSON:
        return True
    try:
        with open(path, "rb") as stream:
            return not text_of(stream.read(_MAX_OTHER)).lstrip().startswith("[")
    except OSError:  # whoever reads it will say so
        return True


def stream_holds_secret(stream: BinaryIO, file_name: str) -> bool:
    """As `holds_secret`, for a file of any size. Closes the stream."""
    has_records = stream.seek(0, os.SEEK_END) > _MAX_JSON and file_name.lower().endswith(".json")
    for piece in _pieces(stream):
        if not holds_secret(piece, file_name):
            continue
        if not has_records or holds_secret(_without_columns(piece), ".json"):
            return True
    return False


def _pieces(stream: BinaryIO) -> Iterator[str]:
    """A file's text in overlapping pieces, up to the first that is binary."""
    stream.seek(0)
    encoding = json.detect_encoding(stream.read(4))
    stream.seek(0)
    repeated = ""
    with io.TextIOWrapper(stream, encoding, "replace", newline="") as text:
        while (new := text.read(PIECE)) and "\0" not in new:
            yield repeated + new
            repeated = new[-_OVERLAP:]
            # Half a line, or a sample's text without its column's name, would be misjudged.
            if start := _START_OF_ENTRY.search(repeated, 0, _OVERLAP - _LONGEST_SECRET):
                repeated = repeated[start.start() :]


def _without_columns(text: str) -> str:
    """JSON without the texts of a data set's records, such as code that mentions a token."""
    values: dict[str, set[str]] = defaultdict(set)
    for name, value in _JSON_TEXT.findall(text):
        values[name].add(value)

    def unless_sample(entry: re.Match[str]) -> str:
        name, value = entry.groups()
        is_token = any(form.match(value) for form in _TOKENS.values())
        return entry[0] if is_token or len(values[name]) < _RECORDS else '"'

    return _JSON_TEXT.sub(unless_sample, text)


def has_key_name(path: Path) -> bool:
    """Whether a file's whole name is a usual one for secrets, such as .env or id_rsa."""
    return _FILE_NAME.fullmatch(path.name.lower()) is not None


def holds_secret(text: str, file_name: str = "") -> bool:
    """Whether a text has a token of a known form, or gives a value to something like `api_key`.

    >>> holds_secret("DB_PASSWORD=made-up"), holds_secret("eos_token: reserved_special_250")
    (True, False)
    """
    if any(form.search(text) for prefix, form in _TOKENS.items() if prefix in text):
        return True
    if _TELEGRAM_TOKEN.search(text) or _PRIVATE_KEY.search(text):
        return True
    if any(map(_is_value, _LOGIN_IN_ADDRESS.findall(text))) or _KAGGLE_FILE.match(text):
        return True
    file_name = file_name.lower()
    if _is_bare_secret(text, file_name):
        return True
    lower = text.lower()
    # Most files of a data set end here.
    if not any(pattern.search(lower) for pattern in _GIVES_VALUE):
        return False
    secrets: dict[str, set[str]] = defaultdict(set)
    for name, value in _settings_in(text, file_name):
        if is_secret_setting(name, value, in_data=file_name.endswith(".json")):
            secrets[name].add(value)
    is_settings = file_name.endswith(_SETTINGS)
    return any(is_settings or len(values) < _RECORDS for values in secrets.values())


def is_secret_setting(name: str, value: str, in_data: bool = False) -> bool:
    """Whether an option or a key of a settings file is given a token or a password.

    With `in_data`, a "token" may be a page's or a record's number, as in nuScenes.
    """
    name = re.sub(r"(?<=[a-z])(?=[A-Z])|[ .-]", "_", name.strip("-+=")).lower()
    if _PASSWORD_NAME.fullmatch(name):
        return len(value) >= 4 and _is_value(value)
    if _KEY_NAME.fullmatch(name):
        return len(value) >= 6 and " " not in value and _is_value(value)
    is_chosen = re.fullmatch(r"token|.*secret", name) and re.fullmatch(
        r"(?=.*\d)[^\s_]{12,}", value
    )
    if not (_VAGUE_NAME.fullmatch(name) and (is_chosen or _is_random(value)) and _is_value(value)):
        return False
    is_position = re.fullmatch(r"[0-9a-f-]+", value) or re.search("page|next", name)
    return not (in_data and name.endswith("token") and is_position)


def is_secret_argument(option: str, value: str) -> bool:
    """Whether a word of a command line is a token or a password, and no file that holds one."""
    return (is_secret_setting(option, value) or holds_secret(value)) and not os.path.exists(value)


def suggests_secret(name: str) -> bool:
    """Whether the name of an option or a file speaks of keys."""
    return _HINT.search(name.lower()) is not None


def text_of(data: bytes) -> str:
    """The text in a file's bytes, and nothing for a binary file. PowerShell's `>` writes UTF-16."""
    text = data.decode(json.detect_encoding(data), "replace")
    return "" if "\0" in text else text


def _settings_in(text: str, file_name: str) -> Iterator[tuple[str, str]]:
    """Each name that the text gives a value, with that value."""
    if file_name.endswith(_TABLES):
        return
    if file_name.endswith(".json"):  # what stands inside its texts is a sample's content
        yield from _IN_JSON.findall(text)
        return
    if file_name.endswith(".ipynb"):
        text = text.replace('\\"', '"')
    yield from ((name, double or single) for name, double, single in _QUOTED.findall(text))
    yield from (("api_key", key) for key in _LOGIN_CALL.findall(text))
    if file_name.endswith(_CODE):  # a value without quotes is an expression
        return
    yield from _ELEMENT.findall(text)
    yield from _IN_COMMAND.findall(text)
    text = re.sub(r": (&\w+ |[>|][+-]?\r?\n)", ": ", text)  # YAML's anchors and blocks
    lines = [line.strip()[:1000] for line in text.splitlines()]
    lines = [line for line in lines if line and not line.startswith(("#", ";", "["))]
    # A letter or a chat may have a line that begins with "Password:".
    is_regular = all(_LINE.fullmatch(line) or line.endswith(":") for line in lines)
    if not (is_regular or file_name.endswith(_SETTINGS)):
        return
    section = ""
    for line in lines:
        section = line[:-1] if line.endswith(":") else section
        for name, *values in _LINE.findall(line):
            yield f"{section}_key" if name == "key" else name, "".join(values)


def _is_bare_secret(text: str, file_name: str) -> bool:
    """Whether a file with a telling name, such as wandb.txt, has a few random words."""
    is_telling = suggests_secret(file_name) or re.search(rf"(\b|_)({_SERVICE})(\b|_)", file_name)
    if not is_telling or _DIGEST_NAME.search(file_name) or len(text) > _MAX_OTHER:
        return False
    if re.search(r"passw|secret", file_name) and len(text.split()) == 1 and text.strip()[0] != "{":
        return _is_value(text.strip())
    lines = (line for line in text.splitlines() if not _DIGEST_NAME.search(line.lower()))
    words = [word for line in lines for word in _WORD.findall(line) if _is_random(word)]
    return 0 < len(words) < _RECORDS


def _is_value(text: str) -> bool:
    return not _NO_VALUE.fullmatch(text)


def _is_random(word: str) -> bool:
    """Whether digits and letters alternate more often than in the name of a model or a token.

    >>> _is_random("0f3a9c1e77b24d05"), _is_random("Llama-3.1-8B-Instruct-bnb-4bit")
    (True, False)
    """
    runs = re.findall(r"[A-Za-z0-9]{8,}", word) if " " not in word else []
    return any(len(re.findall(r"[A-Za-z]\d|[a-z][A-Z](?![a-z]{2})", run)) >= 2 for run in runs)
