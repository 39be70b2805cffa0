"""One honest sentence, and the words below the table.

The sentence may be "use one machine". It names the soonest method that reached the target on every
seed and kept it, against plain DDP (`ddp`; `ssgd` where that is missing) and against the fastest
machine by itself (`alone`).
"""

from __future__ import annotations

import math
import re
import statistics

from thinwire.report.compare import Comparison, MethodSummary, Spread, Target
from thinwire.report.reader import Record, RunRecord
from thinwire.report.target import loss_metric
from thinwire.report.words import energy_words, join_words, loss_words, sooner_words, time_words
from thinwire.report.workers import lone_workers, unfelt_speeds

_ACCURACY_LOSS = 0.01
_HIGHER_LOSS = 0.03
_MOST_NOTES = 4
_WARNING = "Warning: "
_NAMES = {"ddp": "plain DDP", "ssgd": "S-SGD without overlap", "alone": "one machine"}


def verdict(comparison: Comparison) -> str:
    """The sentence for a comparison."""
    if comparison.outcome:
        return comparison.outcome
    if not any(row.seeds for row in comparison.rows):
        return "No verdict: no run has finished."
    if comparison.target is None:
        return _nothing_to_reach(comparison)
    chosen = comparison.chosen
    if chosen is None and (favourite := comparison.favourite) is not None:
        return _in_doubt(comparison, favourite)
    if chosen is None:
        return _nothing_reached(comparison, comparison.target)
    for base in ("alone", comparison.dense):
        if chosen.label == comparison.baselines.get(base):
            return _use_baseline(comparison, base, chosen)
    return _use_method(comparison, chosen)


def _in_doubt(comparison: Comparison, row: MethodSummary) -> str:
    """Of a lead by the training loss, which noise or local steps may have caused."""
    advice = "Compare held-out losses instead"
    if not comparison.undecided:
        lead = _use_method(comparison, row, with_loss=False).removesuffix(".")
        return f"No verdict: {lead}, but local steps can flatter a training loss. {advice}."
    rows = [row, *comparison.undecided]
    names = join_words([_name(comparison, each.label) for each in rows])
    ends = [
        f"{loss_words(each.final_loss.mean)} after {time_words(each.duration.mean)}"
        for each in rows
        if each.final_loss and each.duration
    ]
    return (
        f"No verdict: the training loss is too noisy to rank {names}. They ended at "
        f"{join_words(ends)}. {advice}, or train longer."
    )


def _nothing_to_reach(comparison: Comparison) -> str:
    """Of a target that is relative to runs of which none ended well."""
    rows = comparison.rows
    if all(row.failed == row.seeds for row in rows):
        return "No verdict: every run failed."
    if not any(row.failed or row.final for row in rows):
        if len(rows) > 1 and any(row.final_loss for row in rows):
            return "No verdict: the loss did not fall. Train longer, or change the learning rate."
        if rows and (loss := rows[0].final_loss) is not None:
            return (
                f"No verdict: {rows[0].label} ended at a loss of {loss.mean:.4g}, and no other "
                "method ran. Compare it with alone or ddp."
            )
        return "No verdict: no loss or accuracy was logged. Call tw.log(loss=...) in each step."
    return (
        f"No verdict: the target is {comparison.asked}, and no run of that ended well. "
        "thinwire report FOLDER --target sets another."
    )


def _finals(comparison: Comparison) -> dict[str, Spread]:
    """Final values of the target's metric by label, the best first."""
    by_loss = comparison.by_loss
    pairs = [(r.label, x) for r in comparison.rows if (x := r.final_loss if by_loss else r.final)]
    return dict(sorted(pairs, key=lambda pair: pair[1].mean, reverse=not by_loss))


def _nothing_reached(comparison: Comparison, target: Target) -> str:
    opening = f"Nothing reached the target of {target}"
    what, other, ease = (
        ("loss", "0.9", "raise") if comparison.by_loss else ("accuracy", "loss", "lower")
    )
    if all(row.failed == row.seeds for row in comparison.rows):
        return f"{opening}: every run failed."
    finals = _finals(comparison)
    if not finals:
        return f"{opening}: no run logged a final {what}. Log it, or try --target {other}."
    label, final = next(iter(finals.items()))
    best = f"the best final {what} is {label}'s, {target.words(final.mean)}"
    partly = [row for row in comparison.rows if row.hits]
    if any(row.time for row in partly):
        return f"{opening} and kept it: {best}. Lower the learning rate, or {ease} the target."
    some = f" on every seed ({_partly(partly)})" if partly else ""
    return f"{opening}{some}: {best}. Train longer, or {ease} the target."


def _name(comparison: Comparison, label: str) -> str:
    return next((_NAMES[b] for b, own in comparison.baselines.items() if own == label), label)


def _time(row: MethodSummary) -> str:
    return time_words(row.time.median if row.time else None)


def _partly(rows: list[MethodSummary]) -> str:
    return join_words([f"{row.label} on {row.hits} of {len(row.times)}" for row in rows])


def _use_baseline(comparison: Comparison, base: str, row: MethodSummary) -> str:
    name = "Plain DDP" if base == "ddp" else "Plain S-SGD"
    opening = "Use one machine" if base == "alone" else f"{name} is fine here"
    rivals = [rival for rival in comparison.ranked if rival is not row]
    if rivals and row.ties(rival := rivals[0]):
        others = f"{rival.num_workers} machines" if base == "alone" else "the others"
        return (
            f"{opening}: {others} are not clearly faster. It reaches {comparison.target} in "
            f"{_time(row)} and {_name(comparison, rival.label)} in {_time(rival)}, too close to "
            f"call{_loss(comparison, row)}."
        )
    other = comparison.baselines.get(comparison.dense if base == "alone" else "alone")
    told: list[str] = []
    if rivals:
        rival = next((each for each in rivals if each.label != other), rivals[0])
        labels = [rival.label] if other in (None, rival.label) else [rival.label, other]
        told += [_against(comparison, row, comparison.row(label)) for label in labels]
    elif len(comparison.rows) > 1:
        told.append(f"after {_time(row)}; no other method reached and kept it on every seed")
    else:
        told.append(f"after {_time(row)}; nothing ran to compare it with")
    return f"{opening}: it reaches {comparison.target} {_joined(told)}{_loss(comparison, row)}."


def _use_method(comparison: Comparison, row: MethodSummary, with_loss: bool = True) -> str:
    told = [
        _against(comparison, row, comparison.row(comparison.baselines[base]))
        for base in (comparison.dense, "alone")
        if base in comparison.baselines
    ]
    named = [row]
    if not told:
        told = [f"after {_time(row)}"]
        rest = [rival for rival in comparison.ranked if rival is not row]
        if rest:
            told = [_against(comparison, row, rest[0])]
            named.append(rest[0])
    others = [each for each in comparison.leaders if each not in named]
    ties = join_words([each.label for each in others])
    tie = f"; {ties} {'are' if others[1:] else 'is'} about as fast" if ties else ""
    if any(row.is_within_noise(each) for each in others):
        tie = f"; the loss is too noisy to rank it against {ties}"
    loss = _loss(comparison, row) if with_loss else ""
    return f"{row.label} reaches {comparison.target} {_joined(told)}{tie}{loss}."


def _against(comparison: Comparison, row: MethodSummary, other: MethodSummary) -> str:
    name = _name(comparison, other.label)
    if other.time is not None and not other.kept:
        return f"; {name} did not keep it"
    if row.time is None or other.time is None:
        return f"; {name} did not reach it" + ("" if not other.hits else " on every seed")
    if row.ties(other):
        return f"about as soon as {name}"
    if row.time.median <= 0:
        return f"sooner than {name}"
    return sooner_words(other.time.median / row.time.median, name)


def _joined(told: list[str]) -> str:
    plain = [each for each in told if not each.startswith(";")]
    missed = [each[2:] for each in told if each.startswith(";")]
    text = join_words(plain)
    if missed and plain:
        return f"{text}; {join_words(missed)}"
    return text or f"({join_words(missed)})"


def _loss(comparison: Comparison, row: MethodSummary) -> str:
    """Sooner at the target is not better at the end: a clear loss is said in the same sentence."""
    if row.may_flatter:  # it is the only row
        return ""
    finals = _finals(comparison)
    own = finals[row.label]
    label, top = next(pair for pair in finals.items() if not comparison.row(pair[0]).may_flatter)
    gap, name = abs(top.mean - own.mean), _name(comparison, label)
    if top.low <= own.high and own.low <= top.high:
        return ""
    if comparison.by_loss and gap <= math.hypot(row.loss_noise, comparison.row(label).loss_noise):
        return ""
    target = abs(comparison.target.value) if comparison.target else 0.0
    if comparison.by_loss and gap >= _HIGHER_LOSS * max(abs(top.mean), target):
        return f", but its final loss is {gap:.2g} above that of {name}"
    if not comparison.by_loss and gap >= _ACCURACY_LOSS:
        return f", but its final accuracy is {gap * 100:.1f} points below that of {name}"
    return ""


def cautions(record: Record) -> list[str]:
    """The remarks without which the verdict would be misread."""
    notes = (note.text for run in record.runs for note in run.notes)
    warnings = list(dict.fromkeys(text for text in notes if text.startswith(_WARNING)))
    wires = [run.start.settings.get("wire") for run in record.runs]
    if not any(isinstance(wire, dict) and wire.get("emulate") for wire in wires):
        return [*warnings, *lone_workers(record)]
    return [
        *warnings,
        "Emulated: the slower machines of the cluster are real processes that sleep after "
        "computing. The network is the real one, not the one described.",
        *lone_workers(record),
    ]


def remarks(comparison: Comparison, record: Record) -> list[str]:
    """Ties, misses, failures and what was left out, a sentence each."""
    return [
        *cautions(record),
        *_tie_remarks(comparison),
        *_interval_remarks(comparison, record),
        *_target_remarks(comparison),
        *unfelt_speeds(record),
        *_failure_remarks(record),
        *_record_remarks(comparison, record),
        *_energy_remarks(comparison, record),
    ]


def _tie_remarks(comparison: Comparison) -> list[str]:
    groups: list[list[MethodSummary]] = [comparison.leaders]
    for row in (row for row in comparison.ranked if row not in groups[0]):
        if len(groups) > 1 and all(map(row.ties, groups[-1])):
            groups[-1].append(row)
        else:
            groups.append([row])
    told = []
    for group in (group for group in groups if len(group) > 1):
        close = all(row.time and row.time.count == 1 for row in group)
        why = "are within 2 %" if close else "overlap from seed to seed, or are within 2 %"
        if any(one.is_within_noise(other) for one in group for other in group):
            why = "differ by less than the noise of the training loss explains"
        names = join_words([row.label for row in group])
        told.append(f"Too close to call: {names}. Their times {why}.")
    if (chosen := comparison.chosen) and chosen is not comparison.ranked[0]:
        is_baseline = chosen.label in comparison.baselines.values()
        reason = "it is the simplest" if is_baseline else "it takes no local steps"
        told[0] += f" {chosen.label} is recommended because {reason}."
    return told


def _interval_remarks(comparison: Comparison, record: Record) -> list[str]:
    """Rivals that may have reached the target first, between two of their evaluations."""
    chosen, target, leaders = comparison.chosen, comparison.target, comparison.leaders
    if chosen is None or chosen.time is None or target is None:
        return []
    near = []
    for row in (row for row in comparison.ranked if row not in leaders):
        crossings = [target.crossing(run) for run in record.of(row.label) if run.status == "ok"]
        if statistics.median(each[0] for each in crossings if each) < chosen.time.median:
            near.append(row.label)
    if not near:
        return []
    return [
        f"The lead of {chosen.label} over {join_words(near)} is less than the time between two "
        "evaluations. Evaluate more often, or set a harder target, to be sure of it."
    ]


def _target_remarks(comparison: Comparison) -> list[str]:
    target, finals, told = comparison.target, _finals(comparison), []
    if target is None:
        return []
    for row in (row for row in comparison.rows if row.times):
        final = finals.get(row.label)
        end = f"ended at {target.words(final.mean)}" if final else "has no final value"
        if row.time is None:
            count = len(row.times)
            seeds = f" on {count - row.hits} of {count} seeds" if count > 1 else ""
            mean = " on average" if seeds and final else ""
            told.append(f"Not ranked: {row.label} missed the target{seeds} and {end}{mean}.")
        elif not row.kept:
            told.append(f"Not ranked: {row.label} reached the target but {end}.")
    if target.metric == "loss":
        told.append(
            "Ranked by the training loss, as a running mean over a tenth of the run. A held-out "
            "loss is safer: a script gives one by tw.log(test_loss=...)."
        )
        if local := [row.label for row in comparison.rows if row.may_flatter]:
            told.append(
                f"With {join_words(local)}, a rank's training loss is that of its own weights, "
                "which can be lower than that of the saved model."
            )
    return told


def _energy_remarks(comparison: Comparison, record: Record) -> list[str]:
    """Where the joules of real runs come from; with the figure, which a narrow table lacks."""
    sources = {
        "measured": "measured on whole devices, other programs included",
        "estimated": "estimated from the powers in the cluster description",
    }
    alike: dict[str, list[str]] = {}
    for row in comparison.rows:
        ends = [run.end for run in record.of(row.label) if run.end]
        notes = list(dict.fromkeys(note for end in ends for note in end.energy_notes))
        name = row.label
        if row.energy and row.energy_source in sources:
            name += f" ({energy_words(row.energy.mean)})"
            notes.insert(0, sources[row.energy_source])
        if notes:
            alike.setdefault("; ".join(notes), []).append(name)
    return [f"Energy of {', '.join(names)}: {text}." for text, names in alike.items()]


def _failure_remarks(record: Record) -> list[str]:
    told = []
    for run in record.runs:
        name = f"{run.start.label}, seed {run.start.seed}"
        if run.status == "failed":
            error = run.end.error.strip() if run.end else ""
            why = error.splitlines()[0] if error else "no reason recorded"
            told.append(f"Failed: {name}: {why.rstrip('.')}.")
        elif run.end is None and record.is_live:
            told.append(
                f"Still training: {name}, at step {run.step:,} after {time_words(run.time)}."
            )
        elif run.status != "ok":
            told.append(
                f"Interrupted: {name}, after {time_words(run.time)} of its own time; "
                "it is left out of every number."
            )
        elif run.end is not None and not run.end.agree:
            told.append(f"Replicas of {name} ended with different parameters.")
    return told


def _record_remarks(comparison: Comparison, record: Record) -> list[str]:
    told = []
    if len(record.runs) > 1 and all(len(row.seeds) <= 1 for row in comparison.rows):
        told.append("One seed only: no spread is known, so small differences may be chance.")
    if loss_metric(record) == "loss":
        runs = [run for run in record.runs if _has_only_rank_0(run)]
        if labels := list(dict.fromkeys(run.start.label for run in runs)):
            told.append(f"The training loss of {join_words(labels)} is only that of rank 0.")
    told += _note_remarks(record)
    if record.superseded:
        told.append(f"Left out: {record.superseded} earlier tries of runs that were run again.")
    told += [f"Record: {warning}." for warning in record.warnings]
    return told


def _has_only_rank_0(run: RunRecord) -> bool:
    """The other ranks send their losses when a run ends well. Earlier releases kept none."""
    lines = run.mean_losses or [line for line in run.steps if math.isfinite(line.loss)]
    has_others = len(run.start.nodes) > 1 and run.start.method != "split"
    return has_others and {line.rank for line in lines} == {0}


def _note_remarks(record: Record) -> list[str]:
    """Notes that differ in numbers only share a sentence, with the first run's numbers."""
    notes: dict[str, list[tuple[str, str]]] = {}
    for run in record.runs:
        for note in run.notes:
            if note.mark or note.text.startswith(_WARNING):
                continue
            alike = re.sub(r"\d+(\.\d+)?", "#", note.text)
            where = f"{run.start.label} seed {run.start.seed}"
            notes.setdefault(alike, []).append((where, note.text.rstrip(".")))
    told = []
    for found in notes.values():
        where = list(dict.fromkeys(place for place, _ in found))
        own = list(dict.fromkeys(text for place, text in found if place == where[0]))
        text = "; ".join(own[:_MOST_NOTES])
        if len(own) > _MOST_NOTES:
            text += f"; {len(own) - _MOST_NOTES} more in the record"
        rest = len(where) - 1
        more = f"{rest} more run{'s' if rest > 1 else ''}"
        if len(record.runs) == 1:
            told.append(f"{text}.")
        elif not rest:
            told.append(f"Note from {where[0]}: {text}.")
        elif all(each in own for _, each in found):
            told.append(f"Note from {where[0]} and {more}: {text}.")
        else:
            told.append(f"Note from {where[0]}: {text} (and the like from {more}).")
    return told
