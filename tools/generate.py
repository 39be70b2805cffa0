"""Writes the pages that follow from tables: methods.md from METHODS, taxonomy.md from its TOML,
support.md from the marks of the tests, and the figures of `share` from its stored runs."""

from __future__ import annotations

import dataclasses
import inspect
import re
import runpy
import tomllib
from pathlib import Path
from typing import Any

from thinwire import Paper
from thinwire.methods import METHODS, Method

__all__ = ["methods_page", "taxonomy", "taxonomy_page"]

PAGE = Path(__file__).parents[1] / "docs/reference/methods.md"
TAXONOMY = Path(__file__).parents[1] / "docs/taxonomy.toml"
SHARE_TABLES = Path(__file__).parents[1] / "benchmarks/sharing/tables.py"

HEAD = """\
# Methods

<!-- Written by tools/generate.py (`make docs`): change the docstrings, not this page. -->

Start with [`auto`](auto.md), or [choose by hand](../guides/methods.md). Settings follow the name,
`gtopk:density=0.001:losses=kept`, or come as `--set gtopk.density=0.001`.
The defaults below hold for tasks and classes. In a script, ten methods get [settings that suit the
training](auto.md#a-methods-name-without-settings), unless you ask for [the paper's
form](auto.md#the-papers-forms).

```console
$ thinwire methods
$ thinwire cite gtopk
```

The second command prints a method's whole reference. Below, P is the number of workers, m that of
parameters and k that of kept entries. *Synchronous* methods don't depend on timing, so a real run
ends with the same bits as a virtual one.
"""

USE_WHEN = {
    "alone": "no other method beats it",
    "ddp": "the link keeps up with the backward pass",
    "ssgd": "you want exact gradients; with `accumulate`, the link is a few times too slow",
    "wfbp": "you want to tune how gradients are grouped into messages",
    "bytescheduler": "the exchange takes longer than the backward pass",
    "topk": "links are slow and there are fewer than 8 machines",
    "gtopk": "links are slow and there are 8 machines or more",
    "lags": "even a sparse exchange takes a noticeable part of a step",
    "dgc": "you use momentum SGD and `topk` loses accuracy",
    "oktopk": "machines are many and latency is low",
    "powersgd": "moderate compression is enough and most weights are matrices",
    "qsgd": "machines are few and there is no memory for error feedback",
    "localsgd": "you want the simplest way to communicate less often",
    "postlocal": "Local SGD loses accuracy early in training",
    "slowmo": "Local SGD loses accuracy and the learning rate decays",
    "diloco": "you train with AdamW over slow links",
    "continuous": "the link is slow or the machines differ; `auto` takes it there",
    "streaming": "DiLoCo's exchanges still stall the training",
    "sparseloco": "links are very slow and the training has hundreds of rounds",
    "demo": "latency is low and you can replace the optimizer",
    "asgd": "machine speeds vary and the server's link is fast",
    "ps": "you need the synchronous parameter-server baseline",
    "odsgd": "a server's exchange takes about as long as a step",
    "backup": "a different machine is late in each step",
    "ssp": "you want `asgd` with a bound on staleness",
    "dcasgd": "stale gradients cost `asgd` accuracy",
    "easgd": "workers should reach a server only now and then",
    "adacomm": "you want Local SGD's period chosen for you",
    "adsp": "machine speeds differ widely and none should wait",
    "ashl": "both machines and links are uneven",
    "gradcode": "machines stall at random and gradients must stay exact",
    "fedavg": "you need the federated baseline",
    "astw": "federated rounds should send deep layers less often",
    "dpsgd": "latency limits you, not bandwidth",
    "dcdpsgd": "you need a compressed gossip baseline",
    "choco": "slow links form a fixed graph",
    "sgp": "the graph of peers is directed",
    "adpsgd": "machines are uneven and you want no server",
    "saps": "links are very uneven",
}
"""By method; one that is missing here shows the first line of its docstring."""

_MIN_REPEATED_WORDS = 12
"""For fewer words, a link to the first description would cost a reader more than it saves."""

TAXONOMY_HEAD = """\
# Taxonomy of techniques

<!-- Written by tools/generate.py (`make docs`) from taxonomy.toml: change that, not this page. -->

Ways to reduce communication, and whether thinwire has each. *Timed* means that it can predict the
cost of a technique but not train with it. Tests check this page against the code.

The order follows Ouyang, Dong, Xu and Xiao, *Communication Optimization Strategies for Distributed
Deep Neural Network Training: A Survey*, JPDC 149, 2021, [arXiv 2003.03009](https://arxiv.org/abs/2003.03009),
and Shi et al., *A Quantitative Survey of Communication Optimizations in Distributed Deep Learning*,
IEEE Network 2021, [arXiv 2005.13247](https://arxiv.org/abs/2005.13247), with what has come since.
"""

_SPELT = {
    "all_reduce": ('all_reduce(algorithm="{}")', "collectives.md#algorithms-and-what-they-take"),
    "codec": ("{}", "codecs.md"),
    "collective": ("{}", "collectives.md"),
    "command": ("thinwire {}", ""),
    "node": ("{}", "cluster.md#keys"),
    "preset": ("--cluster {}", "cluster.md#presets"),
    "python": ("{}", ""),
    "schedule": ("{}", "schedules.md"),
    "train": ("--set train.{}", ""),
    "wire": ("--set wire.{}", ""),
}
"""How a place of each kind is written, and the page that has it."""


def methods_page() -> str:
    """The whole text of docs/reference/methods.md."""
    rows = [_row(name, cls) for name, cls in METHODS.items()]
    table = "\n".join(
        [
            "| method | use it when | bytes sent per worker and step | staleness |",
            "|---|---|---|---|",
            *rows,
        ]
    )
    first_user: dict[tuple[str, str], str] = {}
    sections = [_section(name, cls, first_user) for name, cls in METHODS.items()]
    return "\n".join([HEAD, table, "", *sections])


def _row(name: str, cls: type[Method]) -> str:
    use = USE_WHEN.get(name) or _prose(cls)[0].rstrip(".")
    return f"| [`{name}`](#{name}) | {use} | {cls.traits.traffic} | {cls.traits.staleness} |"


def _section(name: str, cls: type[Method], first_user: dict[tuple[str, str], str]) -> str:
    traits = cls.traits
    facts = ["synchronous" if traits.synchronous else "asynchronous"]
    if traits.kind == "overlapped":
        facts.append("sends during backward")
    if cls.num_servers:
        facts.append("uses a server")
    if not traits.resumable:
        facts.append("can't resume")
    summary, *prose = _prose(cls)
    departures = [paragraph for paragraph in prose if paragraph.startswith("Departure")]
    parts = [
        f"## {name}",
        f"{summary} *{', '.join(facts).capitalize()}.*",
        *(paragraph for paragraph in prose if paragraph not in departures),
        *_settings(name, cls, first_user),
        f"Reference: {_reference(cls.paper)}" if cls.paper else "",
        *departures,
    ]
    return "\n\n".join(filter(None, parts)) + "\n"


def _reference(paper: Paper) -> str:
    """A short link, or the whole reference if the paper has no address."""
    if not paper.url:
        return paper.cite()
    first_author, *others = re.split(", | and ", paper.authors)
    authors = f"{first_author} et al." if len(others) > 1 else paper.authors
    return f"[{authors}, {paper.year}]({paper.url})."


def _split(cls: type[Method]) -> tuple[str, str]:
    """A class's docstring as its prose and its arguments."""
    text = inspect.cleandoc(cls.__doc__ or "")
    prose, *sections = re.split(r"^(Args|Example):\n", text, flags=re.MULTILINE)
    named = dict(zip(sections[::2], sections[1::2], strict=True))
    return prose, named.get("Args", "")


def _prose(cls: type[Method]) -> list[str]:
    return [" ".join(p.split()) for p in _split(cls)[0].strip().split("\n\n")]


def _settings(name: str, cls: type[Method], first_user: dict[tuple[str, str], str]) -> list[str]:
    """A list of the settings, and a paragraph that names those which the page has described.

    `first_user` has the first method with each setting and description, and gets the new ones.
    """
    described = {
        found[1]: " ".join(found[2].split())
        for found in re.finditer(r"^    (\w+): (.*(?:\n      .*)*)", _split(cls)[1], re.MULTILINE)
    }
    meanings: dict[str, str] = {}
    by_first_user: dict[str, list[str]] = {}
    for field in dataclasses.fields(cls):
        setting = f"`{field.name}={field.default}`"
        meanings[setting] = described.get(field.name, "")
        first = first_user.setdefault((field.name, meanings[setting]), name)
        by_first_user.setdefault(first, []).append(setting)
    sentences = []
    for first, settings in by_first_user.items():
        num_words = sum(len(meanings[setting].split()) for setting in settings)
        if first != name and num_words >= _MIN_REPEATED_WORDS:
            meanings = {key: text for key, text in meanings.items() if key not in settings}
            sentences.append(f"As for [`{first}`](#{first}): {', '.join(settings)}.")
    rows = [f"* {setting}: {meaning}" for setting, meaning in meanings.items()]
    return ["\n".join(rows), "\n".join(sentences)]


def taxonomy() -> list[dict[str, Any]]:
    """The branches of docs/taxonomy.toml, each with its leaves."""
    return tomllib.loads(TAXONOMY.read_text())["branches"]


def taxonomy_page() -> str:
    """The whole text of docs/reference/taxonomy.md."""
    branches = taxonomy()
    places = [p for b in branches for leaf in b["leaves"] for p in leaf.get("here", ())]
    named = [place.split(":")[1] for place in places if place.startswith("method:")]
    others = [place_text(f"method:{name}") for name in METHODS if name not in named]
    parts = [TAXONOMY_HEAD, *map(_branch, branches)]
    if others:
        parts.append(f"Methods that no line names: {', '.join(others)}.\n")
    return "\n".join(parts)


def place_text(place: str) -> str:
    """A place, KIND:NAME, as the page shows it."""
    kind, _, name = place.partition(":")
    if kind == "method":
        return f"[`{name}`](methods.md#{name.partition(':')[0]})"
    form, page = _SPELT[kind]
    text = f"`{form.format(name.replace(':', '.') if kind == 'python' else name)}`"
    return f"[{text}]({page})" if page else text


def _branch(branch: dict[str, Any]) -> str:
    head = [f"## {branch['title']}", "", branch["about"], ""]
    table = ["| technique | what it does | in thinwire |", "|---|---|---|"]
    return "\n".join([*head, *table, *map(_leaf, branch["leaves"])]) + "\n"


def _leaf(leaf: dict[str, Any]) -> str:
    here, near = (", ".join(map(place_text, leaf.get(key, ()))) for key in ("here", "near"))
    note = leaf.get("note", "")
    if here:
        cell = f"{here}; {note}" if note else here
    else:
        cell = f"**not here**: {note}" + (f"; nearest: {near}" if near else "")
    return f"| {leaf['name']} | {leaf['gist']} | {cell} |"


if __name__ == "__main__":
    for page, text in runpy.run_path(str(SHARE_TABLES))["pages"]().items():
        page.write_text(text, "utf-8")
    PAGE.write_text(methods_page())
    PAGE.with_name("taxonomy.md").write_text(taxonomy_page())
    from support import support_page  # a script's neighbour, not to be found from elsewhere

    PAGE.with_name("support.md").write_text(support_page())
