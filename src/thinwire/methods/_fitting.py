"""The settings that suit a training: a script takes them, and a warning advises them.

A setting of the user's overrides only itself. The rule adds all others that go together with it.

The papers' settings are for tens of thousands of SGD steps on 16 or 32 workers. Most scripts have
AdamW, a thousand steps and a few ranks. In such a short training, or one of unknown length, a
sparse method here sends about a seventh of DDP's bytes, and local steps meet every fourth step.
Longer trainings exchange less. The numbers were chosen with benchmarks/choosing/fitting.py.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, TypeAlias

from thinwire._base.advice import method_words
from thinwire.errors import InputError
from thinwire.methods.adsp import ADSP
from thinwire.methods.ashl import ASHL
from thinwire.methods.base import Method
from thinwire.methods.continuous import Continuous
from thinwire.methods.diloco import DiLoCo
from thinwire.methods.gtopk import GTopK
from thinwire.methods.lags import LAGS
from thinwire.methods.odsgd import ODSGD
from thinwire.methods.oktopk import OkTopk
from thinwire.methods.rounds import check_outer
from thinwire.methods.saps import SAPS
from thinwire.methods.table import METHODS, PAPERS_FORMS, convert_settings
from thinwire.methods.topk import TopK

Settings: TypeAlias = dict[str, Any]

_BYTES = 0.14
"""The share of DDP's bytes that a sparse method sends in a short training."""

_SHORT = 500
"""A training is short up to this many steps for each rank beyond the first."""

_LONGEST_ROUND = 20
"""Longer rounds haven't been measured with LoRA, whose two factors are averaged separately."""

_HIGH_RATE = 0.1
"""Above this `Facts.rate`, a transformer is near the highest learning rate that it bears."""

_LONG_MEMORY = 0.99
"""From this β₂ on, a second moment has samples enough: see benchmarks/choosing/transformer.py."""

_SLOW_SECONDS = 0.1
"""A dense exchange that is shorter than this holds a rank up for only a few steps of a fast GPU."""

_SELECTING_SECONDS = 4e-9
"""For each byte of the model, what a processor needs to select a commit's and a reply's entries."""

_SERVED_DENSITY = 0.1
"""Of commits and replies on a slow link. With their indices they have a fifth of the bytes."""

ALL_LINKS_FAST = 4
"""Up to this many ranks, SAPS counts every link as fast, and needn't know the rates."""


@dataclass(frozen=True, kw_only=True)
class Facts:
    """What the rules know of a training.

    Args:
        ranks: the number of ranks.
        steps: the steps of the whole training; 0 if they are unknown.
        optimizer: the name of a script's optimizer; "" if it is unknown.
        rate: Adam's highest learning rate over the size of a typical weight; 0 for any other
            optimizer.
        beta2: the lowest β₂ of the optimizers; 1 if they have no second moment.
        embeddings: whether nearly all trained weights are rows of which a batch uses few.
        on_buckets: whether the script allows only a method on DDP's buckets.
        slow_link: see `is_slow_link`. A script times its link only for `FOLLOW_LINK`.
        given: the settings that the user has given, in their fields' types.
    """

    ranks: int
    steps: int = 0
    optimizer: str = ""
    rate: float = 0.0
    beta2: float = 1.0
    embeddings: bool = False
    on_buckets: bool = False
    slow_link: bool = False
    given: Mapping[str, Any] = field(default_factory=dict)

    @property
    def saving(self) -> float:
        """How many times less it may exchange than a short training."""
        return max(1.0, math.sqrt(self.steps / (_SHORT * max(self.ranks - 1, 1))))

    @property
    def headroom(self) -> float:
        """How many times longer Adam's local steps may be made without a risk to the training."""
        return _HIGH_RATE * math.sqrt(self.ranks) / self.rate if self.rate else math.inf


def is_slow_link(seconds: float, nbytes: int) -> bool:
    """Whether sparse traffic pays where an exchange of `nbytes` takes so long beyond latency.

    A step's time would be the better measure, but a trainer settles its method before any step.

    >>> is_slow_link(0.8, 10**8), is_slow_link(0.8, 10**9), is_slow_link(0.01, 10**5)
    (True, False, False)
    """
    return seconds > max(_SLOW_SECONDS, _SELECTING_SECONDS * nbytes)


def _local_steps(facts: Facts, outer_gain: float = 1.0) -> Settings:
    """Adam divides a step by the gradient's size, and one rank's gradient has √P times the noise of
    the mean. So its local steps are that much shorter than DDP's. SGD's are not."""
    scale = round(min(math.sqrt(facts.ranks), facts.headroom, 3) / outer_gain, 1)
    pace = {"lr_scale": scale} if facts.rate and scale > 1 else {}
    return pace | ({"scale_beta2": True} if facts.beta2 < _LONG_MEMORY else {})


def _density(facts: Facts, cost: float) -> Settings:
    """For a method that sends `cost` times DDP's bytes at density 1. The papers' is the least."""
    return {"density": max(0.01, float(f"{_BYTES / cost / facts.saving:.2g}"))}


def _sparse(facts: Facts, cost: float) -> Settings:
    """Selecting from updates ends lower under SGD with momentum too, and far lower under Adam."""
    source = {} if facts.on_buckets else {"select": "updates", **_local_steps(facts)}
    return _density(facts, cost) | source


def _topk(facts: Facts) -> Settings:
    return _sparse(facts, cost=facts.ranks)


def _gtopk(facts: Facts) -> Settings:
    # Between two ranks the tree has no inner cut that could lose anything.
    return _sparse(facts, cost=2) | ({"losses": "kept"} if facts.ranks > 2 else {})


def _oktopk(facts: Facts) -> Settings:
    return _sparse(facts, cost=1.8)


def _lags(facts: Facts) -> Settings:
    return _sparse(facts, cost=1.15 * facts.ranks)  # small tensors travel whole


def _saps(facts: Facts) -> Settings:
    links = {"measure": 20} if facts.ranks > ALL_LINKS_FAST else {}
    return _density(facts, cost=facts.ranks / (2 * facts.ranks - 2)) | links | _local_steps(facts)


def _odsgd(facts: Facts) -> Settings:
    """One server's link would carry all ranks' gradients."""
    return {"shards": 0}


def _adsp(facts: Facts) -> Settings:
    """Its own search finds how often to commit, and a long training lets it start lower."""
    commits = max(2, round(4 / facts.saving))
    if not facts.slow_link:
        return {"commits": commits} | _local_steps(facts)
    # At the same rate, sparse commits would end up to 1 % higher than dense ones.
    return {"commits": 2 * commits, "density": _SERVED_DENSITY, "down": "topk"} | _local_steps(
        facts
    )


def _ashl(facts: Facts) -> Settings:
    """With dense replies, fine cycles of two steps would send up to half of DDP's bytes."""
    coarse = min(round(4 * facts.saving), ASHL.coarse)
    # Under Adam, sparse traffic ends up to 2 % above dense traffic on the same link.
    if not facts.slow_link or facts.optimizer != "SGD":
        return {"coarse": coarse, "fine": 3} | _local_steps(facts)
    return {"coarse": coarse // 2, "fine": 2, "coarse_density": _SERVED_DENSITY, "down": "topk"}


def _diloco(facts: Facts) -> Settings:
    """The outer step must suit the user's rounds, and `lr_scale` the user's outer step."""
    given = facts.given
    every = min(round(4 * facts.saving), _LONGEST_ROUND)
    site_every = max(given.get("site_every", 1), 1)
    every = given.get("every") or site_every * math.ceil(every / site_every)
    outer = outer_settings(facts.steps / every or math.inf, facts.headroom)
    outer = {key: given.get(key, value) for key, value in outer.items()}
    bits = {"up": "int8"} | ({"down": "int8"} if facts.ranks > 2 else {})
    check_outer(**outer)  # before it is divided by
    gain = outer["outer_lr"] / (1 - outer["outer_momentum"])
    return {"every": every} | outer | bits | _local_steps(facts, gain)


def _continuous(facts: Facts) -> Settings:
    """However slow the link is, a short training gets ten rounds."""
    most = Continuous.max_steps
    steps = min(max(facts.steps // 10, 4), most) if facts.steps else most
    settings = {"max_steps": steps} | _local_steps(facts)
    if facts.embeddings and facts.rate:
        # Under DDP, Adam gives a row that only one rank has used a whole step. The mean of the
        # ranks' local steps gives it a P-th of one.
        settings["lr_scale"] = float(min(facts.ranks, 3))
    return settings


def outer_settings(rounds: float, headroom: float = math.inf) -> Settings:
    """An outer optimizer that doesn't overshoot in so many rounds, with this `Facts.headroom`."""
    if rounds < 10 or headroom < 1:
        return {"outer_lr": 1.0, "outer_momentum": 0.0}
    return {"outer_lr": 0.85, "outer_momentum": 0.3}


RULES: dict[type[Method], Callable[[Facts], Settings]] = {
    TopK: _topk,
    GTopK: _gtopk,
    OkTopk: _oktopk,
    LAGS: _lags,
    SAPS: _saps,
    ODSGD: _odsgd,
    ADSP: _adsp,
    ASHL: _ashl,
    DiLoCo: _diloco,
    Continuous: _continuous,
}
"""For two ranks or more."""

FOLLOW_LINK = (ADSP, ASHL)
"""The methods whose rules read `Facts.slow_link`."""


def fitted(kind: type[Method], facts: Facts) -> Method:
    """The method with the user's settings, and those of its rule that go together with them.

    A single rank exchanges nothing, so it gets only what the user's settings need.

    >>> from thinwire.methods.table import settings_of
    >>> settings_of(fitted(TopK, Facts(ranks=2, rate=0.01, given={"warmup": 5})))
    {'density': 0.07, 'warmup': 5, 'select': 'updates', 'lr_scale': 1.4}
    >>> settings_of(fitted(TopK, Facts(ranks=2, rate=0.01, given={"select": "gradients"})))
    {'density': 0.07}
    >>> settings_of(fitted(TopK, Facts(ranks=1, given={"lr_scale": 2.0})))
    {'select': 'updates', 'lr_scale': 2.0}

    Raises:
        InputError: a given setting is out of its range, or contradicts another.
    """
    return convert_settings(kind, name_of(kind), {**facts.given, **_added(kind, facts)})


def _added(kind: type[Method], facts: Facts) -> Settings:
    """The classes know which settings exclude each other, so each choice is put to them."""
    rule = RULES[kind](replace(facts, ranks=max(facts.ranks, 2)))
    rule = {key: value for key, value in rule.items() if key not in facts.given}
    counts = range(len(rule), -1, -1) if facts.ranks > 1 else range(len(rule) + 1)
    for count in counts:
        for added in map(dict, itertools.combinations(rule.items(), count)):
            with contextlib.suppress(InputError):
                kind(**facts.given, **added)
                return added
    return {}  # the user's own settings are wrong


def open_keys(kind: type[Method]) -> list[str]:
    """All settings that the method's rule may add; none without a rule.

    >>> open_keys(GTopK)
    ['density', 'select', 'lr_scale', 'scale_beta2', 'losses']
    """
    if kind not in RULES:
        return []
    by_adam = Facts(ranks=8, rate=0.01, beta2=0.95)
    by_sgd = Facts(ranks=8, optimizer="SGD", slow_link=True)
    return list(RULES[kind](by_adam) | RULES[kind](by_sgd))


def has_settings(method: Method, given: Mapping[str, Any]) -> bool:
    """Whether a checkpoint's method has all the settings that the user gives now."""
    # Under pace="auto", a training may have changed to steps by speed.
    fixed = {key: value for key, value in given.items() if (key, value) != ("pace", "auto")}
    return all(getattr(method, key) == value for key, value in fixed.items())


def steps_needed(kind: type[Method], facts: Facts) -> int:
    """The length below which even the rule's settings may end 5 % above DDP's loss."""
    # Some methods spread a rank's progress by way of one peer or a server, which takes longer.
    per_rank = {ODSGD: 0, SAPS: 200, ADSP: 200, ASHL: 200}.get(kind, 40)
    if facts.on_buckets:
        per_rank = _SHORT
    elif 0 < facts.rate <= _HIGH_RATE:  # `lr_scale` makes up for most
        per_rank = min(per_rank, 20)
    return per_rank * (facts.ranks - 1)


def name_of(kind: type[Method]) -> str:
    """A built-in method's name on the command line."""
    return next(name for name, each in METHODS.items() if each is kind)


def fitted_line(kind: type[Method], facts: Facts) -> str:
    """Tells the user which settings the method runs with; "" if the rule adds none."""
    name, added = name_of(kind), _added(kind, facts)
    if not added:
        return ""
    length = f"a schedule of {facts.steps} steps or epochs" if facts.steps else "an unknown length"
    ranks = f"{facts.ranks} ranks" if facts.ranks > 1 else "one rank"
    ranks += " on a slow link" if facts.slow_link else ""
    training = ", ".join(filter(None, [facts.optimizer, f"{ranks} and {length}"]))
    words, paper = method_words(name, **facts.given, **added), method_words(f"{name}:paper")
    remark = f" (the paper's form is {paper})" if name in PAPERS_FORMS else ""
    return f"for {training}, {name} runs as {words}{remark}"


def resumed_line(method: Method) -> str:
    """Tells the user that the settings are those of a checkpoint."""
    return f"{name_of(type(method))} resumes with the checkpoint's settings, {method}"
