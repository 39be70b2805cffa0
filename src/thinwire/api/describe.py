"""The tables of `thinwire methods` and `thinwire model`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire._base.outputs import check_output, write_output
from thinwire.models import ModelTable, describe
from thinwire.report.table import Table
from thinwire.units import format_compute, format_size

if TYPE_CHECKING:
    from thinwire.methods import Method


def methods_table(methods: Mapping[str, type[Method]]) -> Table:
    """A row for each method: its traffic, staleness and paper."""
    table = Table(
        "method", "sent per worker and step", "staleness", "kind", "paper", left=5, wrap=True
    )
    for name, cls in methods.items():
        paper = (
            f"{cls.paper.authors.split(',')[0].split(' and ')[0]} {cls.paper.year}"
            if cls.paper
            else ""
        )
        table.add_row(name, cls.traits.traffic, cls.traits.staleness, cls.traits.kind, paper)
    return table


def describe_model(name: str, toml: Path | None = None, **sizes: Any) -> ModelTable:
    """Count a model's layers with the sizes of `models.describe`, and write them to `toml`."""
    check_output("--toml", toml, "model")
    model = describe(name, **sizes)
    if toml is not None:
        write_output("--toml", toml, "model", model.to_toml())
    return model


def layers_table(model: ModelTable, depth: int = 1) -> Table:
    """A row for each group of layers whose names share `depth` parts; 0 is each layer."""
    rows = model.grouped(depth) if depth else model.layers
    table = Table("layer", "parameters", "forward", "backward", "kept", "gradient")
    ordered = sorted(row.order for row in rows if row.order is not None)
    places = {order: place for place, order in enumerate(ordered, start=1)}
    for row in rows:
        table.add_row(
            row.name or "(itself)",
            *_figures(row.num_params, row.forward_flops, row.backward_flops, row.activation_bytes),
            f"{places[row.order]}" if row.order is not None else "",
        )
    total = (model.num_params, model.forward_flops, model.backward_flops, model.activation_bytes)
    table.add_row("all", *_figures(*total), style="bold")
    return table


def _figures(params: int, forward: int, backward: int, kept: int) -> tuple[str, ...]:
    operations = (format_compute(n).removesuffix("/s") if n else "" for n in (forward, backward))
    return f"{params:,}" if params else "", *operations, format_size(kept) if kept else ""
