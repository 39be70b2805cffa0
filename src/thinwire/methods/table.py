"""The methods by name."""

from __future__ import annotations

import ast
import dataclasses
import importlib
import importlib.util
import inspect
import json
import re
import sys
import tomllib
import typing
from collections.abc import Iterable, Mapping
from typing import Any, TypeVar

import msgspec

from thinwire._base.importing import import_user_module
from thinwire.errors import InputError, nearest
from thinwire.methods.adacomm import AdaComm
from thinwire.methods.adpsgd import ADPSGD
from thinwire.methods.adsp import ADSP
from thinwire.methods.alone import Alone
from thinwire.methods.asgd import ASGD
from thinwire.methods.ashl import ASHL
from thinwire.methods.astw import ASTW
from thinwire.methods.auto import Auto
from thinwire.methods.backup import BackupWorkers
from thinwire.methods.base import Method
from thinwire.methods.bytescheduler import ByteScheduler
from thinwire.methods.choco import ChocoSGD
from thinwire.methods.continuous import Continuous
from thinwire.methods.dcasgd import DCASGD
from thinwire.methods.dcdpsgd import DCDPSGD
from thinwire.methods.ddp import DDP
from thinwire.methods.demo import DeMo
from thinwire.methods.dgc import DGC
from thinwire.methods.diloco import DiLoCo
from thinwire.methods.dpsgd import DPSGD
from thinwire.methods.easgd import EASGD
from thinwire.methods.fedavg import FedAvg
from thinwire.methods.gradcode import GradientCoding
from thinwire.methods.gtopk import GTopK
from thinwire.methods.lags import LAGS
from thinwire.methods.localsgd import LocalSGD
from thinwire.methods.odsgd import ODSGD
from thinwire.methods.oktopk import OkTopk
from thinwire.methods.postlocal import PostLocalSGD
from thinwire.methods.powersgd import PowerSGD
from thinwire.methods.ps import ParameterServer
from thinwire.methods.qsgd import QSGD
from thinwire.methods.saps import SAPS
from thinwire.methods.sgp import SGP
from thinwire.methods.slowmo import SlowMo
from thinwire.methods.sparseloco import SparseLoCo
from thinwire.methods.ssgd import SSGD
from thinwire.methods.ssp import SSP
from thinwire.methods.streaming import StreamingDiLoCo
from thinwire.methods.topk import TopK
from thinwire.methods.wfbp import WFBP

T = TypeVar("T")

METHODS: dict[str, type[Method]] = {
    "alone": Alone,
    "ddp": DDP,
    "ssgd": SSGD,
    "wfbp": WFBP,
    "bytescheduler": ByteScheduler,
    "topk": TopK,
    "gtopk": GTopK,
    "lags": LAGS,
    "dgc": DGC,
    "oktopk": OkTopk,
    "powersgd": PowerSGD,
    "qsgd": QSGD,
    "localsgd": LocalSGD,
    "postlocal": PostLocalSGD,
    "slowmo": SlowMo,
    "diloco": DiLoCo,
    "streaming": StreamingDiLoCo,
    "continuous": Continuous,
    "sparseloco": SparseLoCo,
    "demo": DeMo,
    "asgd": ASGD,
    "ps": ParameterServer,
    "odsgd": ODSGD,
    "backup": BackupWorkers,
    "ssp": SSP,
    "dcasgd": DCASGD,
    "easgd": EASGD,
    "adacomm": AdaComm,
    "adsp": ADSP,
    "ashl": ASHL,
    "gradcode": GradientCoding,
    "fedavg": FedAvg,
    "astw": ASTW,
    "dpsgd": DPSGD,
    "dcdpsgd": DCDPSGD,
    "choco": ChocoSGD,
    "sgp": SGP,
    "adpsgd": ADPSGD,
    "saps": SAPS,
}
"""From the simplest on: of methods that are equally good, a plan proposes the first."""

_ALIASES: dict[str, tuple[str, dict[str, Any]]] = {
    "chocosgd": ("choco", {}),
    "lagssgd": ("lags", {}),
    "mgwfbp": ("wfbp", {"groups": "merged"}),
    "sapspsgd": ("saps", {}),
    "streamingdiloco": ("streaming", {}),
}
"""The papers' names that differ from ours by more than capitals and hyphens."""

_OWN_STEPS = {"lr_scale": 1.0, "scale_beta2": False}
_ON_GRADIENTS = {"select": "gradients", **_OWN_STEPS}
_DENSE_REPLIES = {"down": "none", **_OWN_STEPS}

PAPERS_FORMS: dict[str, dict[str, Any]] = {
    "topk": {"density": 0.01, **_ON_GRADIENTS},
    "gtopk": {"density": 0.001, "losses": "paper", **_ON_GRADIENTS},
    "oktopk": {"density": 0.01, **_ON_GRADIENTS},
    "lags": {"density": 0.001, "adaptive": True, **_ON_GRADIENTS},
    "saps": {"density": 0.01, "measure": 0, **_OWN_STEPS},
    "odsgd": {"warmup": 200, "local_momentum": 0, "shards": 1},
    "adsp": {"check": 60, "commits": 1, "floor": 10, "density": 1.0, **_DENSE_REPLIES},
    "ashl": {
        "variant": "released",
        "coarse": 8,
        "fine": 2,
        "coarse_density": 1.0,
        **_DENSE_REPLIES,
    },
    "diloco": {
        "every": 500,
        "outer_lr": 0.7,
        "outer_momentum": 0.9,
        "up": "none",
        **_DENSE_REPLIES,
    },
}
"""What `NAME:paper` stands for: each method as it was published, with the authors' code where the
paper leaves a setting open. A form names all that its method's rule in `_fitting.py` may set, so
that a script adds nothing to it."""

_COMMANDS = {
    "sazd": "thinwire share --hosts 4 --coded {script}",
    "fedcv": "thinwire fed train FOLDER",
    "ddto": "thinwire place --solvers ddto",
}
"""Published systems that have a command of their own."""


def plain_name(name: str) -> str:
    """A name without the capitals and hyphens of its paper."""
    return name.lower().replace("-", "").replace("_", "")


def resolve_alias(name: str, settings: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """Our name and settings for `NAME:paper`, and for a method that is spelled as in its paper.
    Any other is unchanged.

    >>> resolve_alias("gTop-k", {}), resolve_alias("mg-wfbp", {"at_once": 1})
    (('gtopk', {}), ('wfbp', {'groups': 'merged', 'at_once': 1}))
    >>> resolve_alias("topk:paper", {"density": 0.1})
    ('topk', {'density': 0.1, 'select': 'gradients', 'lr_scale': 1.0, 'scale_beta2': False})

    Raises:
        InputError: `:paper` follows a name that has no such form.
    """
    stem = name.removesuffix(":paper")
    plain = plain_name(stem)
    ours, implied = _ALIASES.get(plain, (plain if plain in METHODS else stem, {}))
    if stem == name:
        return ours, {**implied, **settings}
    if ours not in PAPERS_FORMS:
        raise InputError(
            f"method = {name!r}: only {', '.join(PAPERS_FORMS)} take :paper. For any other "
            "method, write the settings that you want"
        )
    return ours, {**implied, **PAPERS_FORMS[ours], **settings}


def refuse_other_system(name: str, script: str = "train.py") -> None:
    """Raise an InputError with the right command, for a published system that is no method."""
    if command := _COMMANDS.get(plain_name(name)):
        raise InputError(
            f"{name} is not a method, but has a command of its own: {command.format(script=script)}"
        )


def python_arguments(name: str, settings: Mapping[str, Any]) -> str:
    """The keyword arguments that choose a method in Python.

    >>> print(python_arguments("gtopk", {"density": 0.03, "select": "updates"}))
    method="gtopk", density=0.03, select="updates"
    """
    return ", ".join(
        f"{key}={json.dumps(value) if isinstance(value, str) else repr(value)}"
        for key, value in {"method": name, **settings}.items()
    )


def split_spec(text: str) -> tuple[str, dict[str, Any]]:
    """The name and the settings of the command line's form, such as `ssgd:accumulate=8`."""
    return resolve_alias(*split_as_typed(text))


def split_as_typed(text: str) -> tuple[str, dict[str, Any]]:
    """`split_spec` without the settings that the name stands for.

    >>> split_as_typed("gtopk:paper:warmup=5")
    ('gtopk:paper', {'warmup': 5})
    """
    parts = text.strip().split(":")
    name = ":".join(part for part in parts if "=" not in part)
    return name, dict(parse_assignment(part) for part in parts if "=" in part)


def parse_assignment(text: str) -> tuple[str, Any]:
    """The key and the value of `key=value`; the value is TOML, or else a plain word."""
    key, equals, value = text.rpartition("=")  # a label may hold one, as in "ssgd accumulate=8"
    if not equals or not key.strip():
        raise InputError(f"--set {text!r}: the form is key=value, as in train.lr=0.1")
    try:
        parsed = tomllib.loads(f"x = {value.strip()}")["x"]
    except tomllib.TOMLDecodeError:
        parsed = value.strip()
    return key.strip(), parsed


def load_method(name: str) -> type[Method]:
    """The method of that name, or a user's own as `module:Class`.

    Raises:
        InputError: an unknown name, with the nearest valid one; a module or class that cannot be
            used, with the reason.

    >>> load_method("gtopk").__name__
    'GTopK'
    """
    if "=" in name:
        raise InputError(
            f"method = {name!r}: in Python, pass settings as keyword arguments, as in "
            f"{python_arguments(*split_as_typed(name))}"
        )
    name, _ = resolve_alias(name, {})
    if ":" not in name:
        refuse_other_system(name)
        named = {**METHODS, "auto": Auto}
        if name not in named:
            raise InputError(f"method = {name!r}: {nearest(name, named)}, or module:Class")
        return named[name]
    module_name, _, class_name = name.partition(":")
    if module_name in METHODS and not _defines(name, module_name, class_name):
        raise InputError(
            f"method = {name!r}: {class_name!r} is not a setting; settings are written KEY=VALUE, "
            f"as in ssgd:accumulate=8. No module {module_name} on Python's path defines it either"
        )
    found = getattr(import_user_module("method", name, module_name), class_name, None)
    if not (isinstance(found, type) and issubclass(found, Method)):
        raise InputError(f"method = {name!r}: {class_name} is not a class derived from Method")
    if inspect.isabstract(found):
        missing = ", ".join(sorted(found.__abstractmethods__))
        raise InputError(f"method = {name!r}: these methods are missing: {missing}")
    if inspect.get_annotations(found) and "__dataclass_fields__" not in vars(found):
        raise InputError(f"method = {name!r}: put @dataclass(frozen=True, kw_only=True) above it")
    return found


def _defines(name: str, module_name: str, class_name: str) -> bool:
    """Whether the user has this class in a module that is named like a built-in method."""
    if class_name in METHODS[module_name].__dataclass_fields__ or not class_name.isidentifier():
        return False  # a mistyped setting must not run a script such as ddp.py
    exists = module_name in sys.modules or importlib.util.find_spec(module_name) is not None
    return exists and hasattr(import_user_module("method", name, module_name), class_name)


def build_method(name: str, settings: Mapping[str, Any]) -> Method:
    """A method with its settings, which may be strings from a command line.

    Raises:
        InputError: an unknown method or key (the nearest valid one is named), or a value out of
            its range.

    >>> build_method("gtopk", {"density": "0.001"}).density
    0.001
    """
    name, settings = resolve_alias(name, settings)
    return convert_settings(load_method(name), name, settings)


def settings_of(method: Method) -> dict[str, Any]:
    """The settings that differ from the defaults.

    >>> settings_of(Continuous(lr_scale=1.4))
    {'lr_scale': 1.4}
    """
    values = ((field, getattr(method, field.name)) for field in dataclasses.fields(method))
    return {field.name: value for field, value in values if value != field.default}


def method_from_repr(text: str, kinds: Iterable[type[Method]]) -> Method | None:
    """The method with this `repr`, as a checkpoint stores it, if it is of one of these classes.

    >>> method_from_repr("LocalSGD(every=20, pace='speed')", [LocalSGD])
    LocalSGD(every=20, pace='speed')
    >>> method_from_repr("TopK(density=0.1)", [LocalSGD])
    """
    for kind in kinds:
        if text.startswith(f"{kind.__name__}("):
            pairs = re.findall(r"(\w+)=([^,)]+)", text)
            settings = {key: ast.literal_eval(value) for key, value in pairs}
            return convert_settings(kind, kind.__name__, settings)
    return None


def convert_settings(cls: type[T], group: str, values: Mapping[str, Any]) -> T:
    """A dataclass of settings from values that may be strings.

    Args:
        cls: the dataclass.
        group: what comes before the keys in messages.
        values: by key.

    Raises:
        InputError: an unknown key, a value of a wrong kind or out of its range; names both.
    """
    converted = convert_values(cls, group, values)
    try:
        return cls(**converted)
    except ValueError as error:
        text = str(error)
        raise InputError(text if text.startswith(f"{group}.") else f"{group}: {text}") from error


def convert_values(cls: type, group: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """The values of `convert_settings` in their fields' types. Their ranges aren't checked."""
    valid = [f.name for f in dataclasses.fields(cls)]
    hints = typing.get_type_hints(cls, include_extras=True)
    converted = {}
    for key, value in values.items():
        if key not in valid:
            hint = nearest(key, valid) if valid else "it has no settings"
            raise InputError(f"{group}.{key} = {value!r}: unknown; {hint}")
        try:
            converted[key] = msgspec.convert(value, hints[key], strict=False)
        except msgspec.ValidationError as error:
            needed = _needed(hints[key]) or str(error)
            raise InputError(f"{group}.{key} = {value!r}: {needed}") from error
    return converted


def _needed(hint: Any) -> str:
    """What a value of this type has to be, in words; "" where there are none."""
    if typing.get_origin(hint) is typing.Literal:
        return f"valid: {', '.join(map(str, typing.get_args(hint)))}"
    for kind in (hint, *typing.get_args(hint)):
        if kind in _KINDS:
            return f"{_KINDS[kind]} is needed"
    return ""


_KINDS = {bool: "true or false", int: "a whole number", float: "a number"}
