"""The work behind `thinwire check`, `reproduce` and `topology`."""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire._base.outputs import check_output, write_output
from thinwire.cluster import Cluster, load_cluster
from thinwire.errors import InputError
from thinwire.report.table import Table
from thinwire.units import format_rate

if TYPE_CHECKING:
    from rich.console import Console

    from thinwire.api.reproduce import Result
    from thinwire.testing.findings import Finding

_MAX_WORKERS = 512


def check(name: str, real: bool = True) -> tuple[str, Iterable[Finding]]:
    """Hold a method or a codec to its contract; `real` adds a method's run on three processes.

    Returns:
        Its label, and a finding for each promise.
    """
    from thinwire.run.settings import MethodSpec
    from thinwire.testing.check_codec import check_codec, load_codec
    from thinwire.testing.check_method import check_method

    spec = MethodSpec.parse(name)
    if (codec := load_codec(spec.name, spec.settings)) is not None:
        return spec.label, check_codec(codec)
    return spec.label, check_method(spec.name, spec.settings, real=real)


def reproduce(
    name: str,
    data: Path | None = None,
    json_: Path | None = None,
    plot: Path | None = None,
    console: Console | None = None,
) -> Result:
    """Run a reproduction, on published `data` if given. Write it as JSON, and as SVG or a page.

    `console` shows the progress.
    """
    from thinwire.api.reproduce import load_reproduction, picture_page, picture_svg, with_data
    from thinwire.api.reproduce._progress import showing_progress

    job = ["reproduce", name, data]
    check_output("--json", json_, job)
    check_output("--plot", plot, job, ".svg", ".html")
    reproduction = load_reproduction(name)
    reproduction = reproduction if data is None else with_data(reproduction, data)
    duration = "up to two minutes" if data is None else "training on images can take 20 minutes"
    title = f"reproducing {name} ({duration})"
    with showing_progress(title, console) if console else nullcontext():
        result = reproduction.run()
    if json_ is not None:
        text = json.dumps(result.to_dict(), indent=2, ensure_ascii=False)
        write_output("--json", json_, job, text + "\n")
    if plot is not None:
        draw = picture_svg if plot.suffix == ".svg" else picture_page
        write_output("--plot", plot, job, draw(result))
    return result


def write_examples(folder: Path) -> list[str]:
    """Write the files that the lines of docs/papers.md name, and return a sentence on each."""
    from thinwire.api.reproduce import _example_files

    return list(_example_files.write_examples(folder))


def workers_of(cluster: str) -> tuple[int, Cluster | None]:
    """The size of a preset or a TOML file, and its cluster; or of a number, and None."""
    described = None if cluster.isdecimal() else load_cluster(cluster)
    size = int(cluster) if described is None else described.size
    if not 2 <= size <= _MAX_WORKERS:
        raise InputError(f"workers = {size}: topologies are compared for 2 to {_MAX_WORKERS}")
    return size, described


def topologies(
    size: int, cluster: Cluster | None = None, only: str | None = None, json_: Path | None = None
) -> list[dict[str, Any]]:
    """The figures and matrices of each gossip graph, or of `only` one; also written as JSON."""
    from thinwire.gossip.graphs import TOPOLOGIES, describe_topology

    check_output("--json", json_, "topology")
    rows = [describe_topology(name, size, cluster) for name in ([only] if only else TOPOLOGIES)]
    if json_ is not None:
        found = {"schema": 1, "workers": size, "topologies": rows}
        write_output("--json", json_, "topology", json.dumps(found) + "\n")
    return rows


def topologies_table(rows: list[dict[str, Any]]) -> Table:
    """A row for each result of `topologies`."""
    links = ["slowest link"] if rows[0]["slowest_bytes_per_second"] else []
    table = Table("topology", "peers", "spectral gap", "steps to 1 %", *links)
    for row in rows:
        cells = [str(row["peers"]), f"{row['spectral_gap']:.3g}", str(row["steps_to_1_percent"])]
        if links:
            cells.append(format_rate(row["slowest_bytes_per_second"]))
        table.add_row(row["name"], *cells)
    return table
