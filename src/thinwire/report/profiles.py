"""The profiles by which ASHL plans each worker's cycle, and its switch between the two stages."""

from __future__ import annotations

import re
from collections.abc import Iterator

from thinwire.report.reader import Record, RunRecord
from thinwire.report.table import Table
from thinwire.report.words import percent_words, time_words

_OF_WORKER = re.compile(r"(?:server's )?(worker \d+): (.+)")


def split_name(name: str) -> tuple[str, str]:
    """Whom a server's logged number is about ("" for itself), and the number's own name.

    >>> split_name("worker 2: planned_steps"), split_name("fine_stage")
    (('worker 2', 'planned_steps'), ('', 'fine_stage'))
    """
    found = _OF_WORKER.fullmatch(name)
    return (found[1], found[2]) if found else ("", name)


def profile_tables(record: Record) -> Iterator[tuple[str, Table]]:
    """A title and a table for the first seed of each method that has profiled its workers."""
    for run in (record.of(label)[0] for label in record.labels):
        rows, switch = _last_plans(run)
        if not rows:
            continue
        table = Table("worker", "stage", "step", "link", "planned steps", "density", left=2)
        for (stage, worker), plan in rows.items():
            table.add_row(
                worker.removeprefix("worker "),
                stage,
                time_words(plan.get("profiled_step_time")),
                time_words(plan.get("profiled_link_time")),
                f"{plan.get('planned_steps', 0):g}",
                percent_words(plan.get("planned_density")),
            )
        table.caption = "Link: one transfer of the whole model."
        stages = "the fine stage never began"
        if switch is not None:
            stages = f"the fine stage began after {time_words(switch)} of {time_words(run.time)}"
        yield f"{run.start.label}, seed {run.start.seed}: {stages}", table


def marks_of(run: RunRecord) -> Iterator[tuple[float, str]]:
    """The times at which a stage began or a host was lost, each with a word or two."""
    if (switch := _last_plans(run)[1]) is not None:
        yield switch, "fine stage"
    yield from ((note.time, note.mark) for note in run.notes if note.mark)


def _last_plans(run: RunRecord) -> tuple[dict[tuple[str, str], dict[str, float]], float | None]:
    """Each stage's last plan by stage and worker, and the time at which the fine stage began."""
    stages: dict[str, dict[str, dict[str, float]]] = {}
    switch = None
    for line in sorted([*run.steps, *run.values], key=lambda each: each.time):
        fine = line.values.get("fine_stage", line.values.get("server's fine_stage"))
        if fine is None:
            continue
        if fine and switch is None:
            switch = line.time
        plan: dict[str, dict[str, float]] = {}
        for key, value in line.values.items():
            worker, name = split_name(key)
            if worker:
                plan.setdefault(worker, {})[name] = value
        # At the end the workers leave one by one, and the plans for the rest say little.
        stage = "fine" if fine else "coarse"
        if len(plan) >= len(stages.get(stage, ())):
            stages[stage] = plan
    rows = {
        (stage, worker): plan[worker]
        for stage, plan in stages.items()
        for worker in sorted(plan, key=lambda name: int(name.split()[1]))
    }
    return rows, switch
