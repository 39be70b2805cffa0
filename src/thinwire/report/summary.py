"""The comparison for other programs: `summary.json`, `summary.csv` (the table), `curves.csv`.

Numbers are SI and unrounded; what is missing is null or an empty cell, never zero.
"""

from __future__ import annotations

import math
from dataclasses import asdict
from typing import Any

import msgspec

from thinwire._base.tables import csv_text
from thinwire.report.columns import COLUMNS, FINAL_LOSS
from thinwire.report.compare import Comparison, MethodSummary
from thinwire.report.predicted import predicted_rows
from thinwire.report.reader import Record
from thinwire.report.training_loss import training_loss
from thinwire.report.verdict import remarks, verdict
from thinwire.report.workers import workers_json

SCHEMA = 1

CURVES_HEADING = "label,seed,run,status,step,time,samples,sent,accuracy,loss"
"""How the `curves.csv` of every release begins."""


def summary_json(record: Record, comparison: Comparison) -> str:
    """Verdict, target, a row per method with its spreads, and what was said in words."""
    told: dict[str, Any] = {
        "schema": SCHEMA,
        "verdict": verdict(comparison),
        "target": asdict(comparison.target) if comparison.target else None,
        "chosen": comparison.chosen.label if comparison.chosen else None,
        "samples": [sample for run in record.runs for sample in run.samples],
        "mode": comparison.mode,
        "baselines": comparison.baselines,
        "methods": [_row(row) for row in comparison.rows],
        "remarks": remarks(comparison, record),
        "workers": workers_json(record),
        "predicted": predicted_rows(record),
        "command": record.header.command,
        "versions": record.header.versions,
    }
    return msgspec.json.format(msgspec.json.encode(told), indent=2).decode() + "\n"


def _row(row: MethodSummary) -> dict[str, Any]:
    return {
        "label": row.label,
        "method": row.method,
        "workers": row.num_workers,
        "seeds": row.seeds,
        "failed_seeds": row.failed,
        "interrupted_seeds": row.interrupted,
        "reached": row.hits,
        "final_accuracy": row.final,
        "best_accuracy": row.best,
        "final_loss": row.final_loss,
        "final_loss_noise": row.loss_noise if 0 < row.loss_noise < math.inf else None,
        "kept": row.kept,
        "times_to_target": row.times,
        "time_to_target": row.time,
        "speedup": row.speedup,
        "bytes_per_worker_and_step": row.step_bytes,
        "waiting_share": row.waiting,
        "energy": row.energy,
        "energy_source": row.energy_source or None,
        "duration": row.duration,
        "wall": row.wall,
        "phases_per_step": row.phases,
    }


def summary_csv(comparison: Comparison) -> str:
    """The table: a line per method, the columns of `COLUMNS` as plain numbers."""
    keys = [*(column.key for column in COLUMNS), "energy_source", FINAL_LOSS.key]
    rows: list[list[Any]] = [
        ["label", "method", "workers", "seeds", "failed", "interrupted", "reached", *keys]
    ]
    for row in comparison.rows:
        counts = [len(row.seeds), len(row.failed), len(row.interrupted), row.hits]
        values = [*(column.value(row) for column in COLUMNS), row.energy_source]
        rows.append(
            [row.label, row.method, row.num_workers, *counts, *values, FINAL_LOSS.value(row)]
        )
    return csv_text(rows)


def curves_csv(record: Record, with_training: bool = True) -> str:
    """Every evaluation of every run. With `with_training` also a script's training loss, in rows
    and a column of its own."""
    rows: list[list[Any]] = [[*CURVES_HEADING.split(","), *["train_loss"] * with_training]]
    for run in record.runs:
        whose = [run.start.label, run.start.seed, run.start.run, run.status]
        for x in run.evals:
            numbers = [x.step, x.time, x.samples, x.sent, x.accuracy, x.loss]
            rows.append([*whose, *numbers, *[None] * with_training])
        if with_training and (run.mean_losses or not (run.evals or record.runs[0].clients)):
            loss = training_loss(run).finite()
            points = zip(
                loss.steps.tolist(), loss.times.tolist(), loss.values.tolist(), strict=True
            )
            rows += [[*whose, int(step), time, *[None] * 4, value] for step, time, value in points]
    return csv_text(rows)
