"""A plan's sentences: verdict, reasons, warnings, assumptions and how exact it is."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from thinwire.cluster import Cluster
from thinwire.cluster.balance import dominant, imbalance_warnings
from thinwire.planner.machines import PAYLOAD, WORTH, listed, over_time
from thinwire.planner.memory import able_nodes, memory_by_node, shortage, state_of
from thinwire.planner.predict import Prediction
from thinwire.planner.result import TARGETS, Plan, Proposal
from thinwire.planner.rounds import Wire
from thinwire.planner.rule import TOLERANCE, Situation, while_waiting
from thinwire.planner.splitting import advise_split
from thinwire.planner.workload import compute_times
from thinwire.report.words import sooner_words
from thinwire.units import format_count, format_energy, format_size, format_time

_HOST_TIME = 61e-9
"""Seconds per parameter that the published gTop-k implementation took to select, copy and merge."""

_UNCOUNTED = ("operators", "backward")

faster_text = partial(sooner_words, word="faster")

_OFF = 1.25
"""A factor between two times that is worth a sentence."""


def explained(plan: Plan, cluster: Cluster, situation: Situation | None) -> Plan:
    """The plan with its sentences; `situation` is that of the advised machines, if several."""
    job, row = plan.workload, plan.chosen
    plan = replace(plan, assumptions=(*plan.assumptions, *_assumptions(plan, cluster)))
    if row is None:
        verdict = f"Training {job.name} does not fit in memory: {shortage(job, cluster.nodes)}"
        why = (_memory(plan, plan["alone"], cluster),)
        if split := advise_split(job, cluster, plan.settings.accumulate):
            need, _, lighter = verdict.partition(" Not even")[0].partition(" What fits")
            verdict = f"{need} {split.verdict}" + (
                f" What fits unsplit{lighter}" if lighter else ""
            )
            return replace(plan, verdict=verdict, why=(*split.why, *why), split=split)
        return replace(plan, verdict=verdict, why=why)
    verdict = _with_deadline(_verdict(plan, row, cluster), plan, row)
    return replace(
        plan,
        verdict=verdict,
        why=(
            *_why(plan, row),
            *_cost_of_waiting(plan, row, situation),
            _memory(plan, row, cluster),
        ),
        proposal=_proposal(plan, row, verdict),
        warnings=(*_warnings(plan, row, cluster), *_cheaper_alone(plan, row, cluster)),
        how_exact=tuple(_how_exact(plan, row, cluster)),
    )


def _verdict(plan: Plan, row: Prediction, cluster: Cluster) -> str:
    if cluster.size == 1:
        return f"Use one machine: {plan.fastest} is the only node, there is nothing to exchange."
    target, ddp = plan.aim.target, plan.predictions[1]
    aim = "" if target == "time" else f" for the least {TARGETS[target]}"
    versus = [faster_text(row.speedup_alone, "one machine")] * (row.method != "alone")
    if ddp.fits and (row.lossy or row.nodes):
        versus.append(faster_text(row.speedup_ddp, "plain DDP"))
    do = f"Leave {row.without} out and use" if row.without else "Use"
    what = f"one machine ({plan.fastest})" if row.method == "alone" else row.short
    text = f"{do} {what}{aim}" + (f": per sample {' and '.join(versus)}." if versus else ".")
    if row.lossy and row.extra:
        text += f" It changes the updates, and aims at DDP's loss within {TOLERANCE:g} %."
    elif row.lossy:
        text += " It changes the updates, so it may need more samples."
    elif "compress" in row.settings:
        text += " Its updates are DDP's, with gradients that are rounded to 16 bits."
    elif row.method != "alone":
        text += " It is exact: its updates are DDP's."
    able = set(able_nodes(plan.workload, cluster.nodes, "ssgd"))
    if small := [node for i, node in enumerate(cluster.nodes) if i not in able]:
        names = listed([node.name for node in small])
        text += f" Training together does not fit on {names}: "
        text += shortage(plan.workload, small, "ssgd")
    return text


def _with_deadline(verdict: str, plan: Plan, row: Prediction) -> str:
    aim = plan.aim
    if aim.deadline is None:
        return verdict
    deadline, takes = whole_time(aim.deadline), whole_time(aim.duration(row))
    if not aim.late(row):
        samples = format_count(aim.samples or 0)
        return f"{verdict} It meets the deadline of {deadline}: {samples} samples take {takes}."
    others = [each.label for each in plan.ranked if each.fits and not aim.late(each)]
    return (
        f"No advised method meets the deadline of {deadline}: the fastest takes {takes}, "
        f"{whole_time(aim.late(row))} too long. {verdict}"
    ) + (f" {others[0]} would be in time; test its loss first." if others else "")


def _why(plan: Plan, row: Prediction) -> Iterator[str]:
    if len(plan.nodes) == 1:
        return
    for each in {each.label: each for each in (plan.predictions[1], row)}.values():
        if each.bytes_per_step:
            yield (
                f"{plan.name_of(each)} sends {format_size(each.bytes_per_step)} per worker and "
                f"step, in {format_time(each.communication)}. What limits it is {each.limit} "
                f"({percent(each.parts[each.limit] / each.step_time)} of the step)."
            )
    if row.method == "alone" and plan.aim.target == "time" and plan.predictions[1].fits:
        yield "On the same samples, the method that `auto` would take is not clearly faster."
    elif row.method == "ssgd":
        yield "ssgd works in any loop. Behind DDP or a Trainer it overlaps, as in the ddp row."
    elif row.lossy and row.loss_increase is None:
        yield (
            f"What {row.label} costs in loss is not known for this training. `--pilot` tests it "
            "briefly, `thinwire compare` in full."
        )


def _cost_of_waiting(plan: Plan, row: Prediction, situation: Situation | None) -> Iterator[str]:
    """Only the run can measure whether its steps must wait."""
    if row.method != "continuous" or not row.extra or situation is None:
        return
    waiting, alone = while_waiting(situation), plan.predictions[0]
    text = (
        "If the ranks' weights drift so far apart that the loss suffers, each step waits for its "
        f"own round and takes {format_time(waiting.step_time)}"
    )
    if alone.fits:
        speedup = alone.step_time / waiting.batch_time
        text += f", which is per sample {faster_text(speedup, 'one machine')}"
    yield f"{text}."


def _memory(plan: Plan, row: Prediction, cluster: Cluster) -> str:
    nodes = [cluster.nodes[i] for i in row.nodes] or cluster.nodes
    needs = memory_by_node(plan.workload, nodes, state_of(row.method, row.settings))
    text = f"Memory of a device: {max(needs, key=lambda each: each.device)}."
    pairs = zip(needs, nodes, strict=True)
    tight = [node.name for need, node in pairs if need.fits(node) and not need.fits_ddp(node)]
    return text + (f" That is too much for {', '.join(tight)}." if tight else "")


def _proposal(plan: Plan, row: Prediction, verdict: str) -> Proposal | None:
    for other in plan.predictions:
        pays = other.fits and other.progress >= row.progress * (1.0 if row.lossy else WORTH)
        if pays and other.split == "by_speed" != plan.settings.batch:
            text = (
                f"{other.label} is exact, and "
                f"{faster_text(other.speedup_alone / row.speedup_alone, 'the advice')}. Tasks "
                "do that with `--set train.split=by_speed`."
            )
            settings = replace(plan.settings, batch="by_speed")
            return Proposal(text=text, prediction=other, settings=settings, nodes=plan.nodes)
    if not row.without:
        return None
    nodes = tuple(plan.nodes[i] for i in row.nodes)
    return Proposal(text=verdict, prediction=row, settings=plan.settings, nodes=nodes, instead=True)


def _warnings(plan: Plan, row: Prediction, cluster: Cluster) -> Iterator[str]:
    job, aim, (alone, ddp) = plan.workload, plan.aim, plan.predictions[:2]
    times = compute_times(job, cluster)
    if aim.deadline and 0 <= (spare := 1 - aim.duration(row) / aim.deadline) < 0.1:
        yield (
            f"The deadline is met with {percent(spare)} of it to spare. A prediction may be off by "
            "more, and starting, testing and saving are not counted."
        )
    room = min(cluster.nodes[i].memory or math.inf for i in row.nodes or range(cluster.size))
    if row.memory > 0.85 * room:
        yield (
            f"Memory is tight: {format_size(row.memory)} of {format_size(room)}, without the "
            "driver's own and fragmentation."
        )
    if cluster.size == 1:
        return
    yield from imbalance_warnings(cluster, [1 / time for time in times]) or (
        f"One machine does nearly all the work: with {each.label}, {plan.nodes[found[0]]} trains "
        f"on {percent(found[1])} of the samples."
        for each in plan.predictions
        if not each.nodes and (found := dominant(each.shares))
    )
    if ddp.fits and aim.target == "time" and ddp.progress >= WORTH * row.progress:
        yield 'With the best possible overlap, plain DDP does better: try `method="ddp"`.'
    if ddp.speedup_alone < 1:
        others = "second machine" if cluster.size == 2 else f"other {cluster.size - 1} machines"
        text = f"Adding the {others} slows plain DDP down, to {ratio_text(ddp.speedup_alone)}"
        if ddp.epoch_time and alone.epoch_time:
            text += f": an epoch takes {format_time(ddp.epoch_time)}"
            text += f" instead of {format_time(alone.epoch_time)}"
        yield f"{text}."
    if (lost := ddp.parts["the slowest node"] / ddp.compute) > 0.1:
        slowest = plan.nodes[times.index(max(times))]
        yield f"Plain DDP waits for {slowest}, which loses {percent(lost)} of the computing power."
    wire = Wire(cluster)
    rounds, name = wire.cheapest_all_reduce(job.nbytes)
    seconds, usual = wire.cost(rounds).seconds, wire.all_reduce(job.nbytes).seconds
    if seconds * _OFF < usual:
        yield (
            f"Here {name} would take {format_time(seconds)} for the all-reduce instead of "
            f"{format_time(usual)}. Built-in methods choose by size alone; your own can call "
            f'`all_reduce(..., algorithm="{name.replace("-", "_")}")`.'
        )
    if row.method in ("topk", "gtopk"):
        yield (
            f"Selecting and merging count as {format_time(row.overhead)} a step. The published "
            f"gTop-k implementation would take {format_time(_HOST_TIME * job.num_params)}."
        )


def _cheaper_alone(plan: Plan, row: Prediction, cluster: Cluster) -> Iterator[str]:
    """`alone` means the fastest machine, and a slow one may be much cheaper."""
    job, aim, priced = plan.workload, plan.aim, plan.aim.target == "price"
    if aim.target not in ("price", "energy") or aim.cost(row) == math.inf:
        return
    costs, times = {}, compute_times(job, cluster)
    for i in able_nodes(job, cluster.nodes):
        node, seconds = cluster.nodes[i], times[i] / job.batch
        if (aim.samples or 0) * seconds <= (aim.deadline or math.inf):
            costs[node.name] = seconds * (
                (node.price or 0) / 3600 if priced else node.power_busy or 0
            )
    name, told = min(costs, key=costs.__getitem__, default=""), money if priced else format_energy
    if name and costs[name] * WORTH < aim.cost(row):
        yield (
            f"{name} by itself would need about {told(1e6 * costs[name])} instead of "
            f"{told(1e6 * aim.cost(row))} for a million samples. To use it, describe it in a "
            "cluster file of its own."
        )


def _assumptions(plan: Plan, cluster: Cluster) -> Iterator[str]:
    job, sample = plan.workload, plan.workload.described.sample
    length = f"{job.steps:,} steps a machine" if job.steps else "a length that is not known"
    precision = "16 bits" if job.storage.half else job.precision
    yield f"{job.optimizer} in {precision}, for {length} (--optimizer, --precision, --steps)."
    if sample.startswith("sequence"):
        yield f"A sample is a {sample} (--sequence)."
    elif not sample:
        yield "Activations are not counted: that needs the layers (--model)."
    yield from (
        f"Counting the model: {n}." for n in job.described.notes if n.startswith(_UNCOUNTED)
    )
    if unknown := [node.name for node in cluster.nodes if node.memory is None]:
        names = "every machine" if len(unknown) == cluster.size else listed(unknown)
        yield f"Enough memory on {names} (give --gpu, or `memory` in a cluster file)."
    if "+lora" in job.name.lower():
        yield (
            "LoRA on every matrix of the blocks. Local steps average its two factors separately, "
            "which is not the average of their product."
        )
    if len(job.step_times) == 1 and len(set(compute_times(job, cluster))) > 1:
        yield "The step time is the fastest node's; the others' follow from their rates."
    yield from over_time(cluster)
    if not plan.simulated and (cluster.latency_jitter or any(n.jitter for n in cluster.nodes)):
        yield "Jitter is left out, so real steps are longer (--simulate counts it)."


def _how_exact(plan: Plan, row: Prediction, cluster: Cluster) -> Iterator[str]:
    if not plan.measured_links and cluster.size > 1:
        ranges = (
            f"{each.program} {' to '.join(dict.fromkeys(map(format_time, each.step_range)))}"
            for each in {each.label: each for each in (row, plan.predictions[1])}.values()
            if each.bytes_per_step
        )
        yield (
            f"The links are not measured (`thinwire probe` does that). Headers take "
            f"{percent(1 - PAYLOAD)} of their rate, and real links may carry less. From the full "
            f"rate down to half of it, a step takes: {', '.join(ranges)}."
        )
    text = f"With machines {_OFF} times slower, the step would take "
    text += format_time(row.step_if(machines=_OFF))
    if plan.measured_links and row.bytes_per_step:
        text += f"; with links that much slower, {format_time(row.step_if(links=_OFF))}"
    page = "benchmarks/simulation/fidelity.md"
    yield f"{text}. In the repository, {page} has errors on measured clusters."
    if row.step_time < 0.005:
        yield (
            "Steps of a few milliseconds have taken up to twice as long as predicted, and up to "
            "seven times with a message per tensor (wfbp, lags)."
        )
    ratios = {r.short: (r.closed_form_step_time or r.step_time) / r.step_time for r in plan.ranked}
    if unlike := [f"{k} ({ratio_text(v)})" for k, v in ratios.items() if not 1 / _OFF <= v <= _OFF]:
        yield f"Formula and simulation differ by more than a quarter for {listed(unlike)}."


def ratio_text(ratio: float) -> str:
    """A ratio of speeds as a reader wants it.

    >>> ratio_text(0.416), ratio_text(2.31), ratio_text(13.4)
    ('0.42×', '2.3×', '13×')
    """
    digits = 0 if ratio >= 9.95 else 1 if ratio >= 1.095 else 2
    return f"{ratio:.{digits}f}×"


def whole_time(seconds: float) -> str:
    """A time without parts that are none.

    >>> whole_time(3600.0), whole_time(7200.0), whole_time(9000.0)
    ('60 min', '2 h', '2 h 30 min')
    """
    return format_time(seconds).replace(" min 0 s", " min").replace(" h 0 min", " h")


def money(value: float) -> str:
    """An amount without a currency: two decimals, or two digits of what is less.

    >>> money(1234.5), money(2.5), money(0.0123), money(0.0)
    ('1,234.50', '2.50', '0.012', '0.00')
    """
    if value >= 0.1 or value == 0:
        return f"{value:,.2f}"
    digits = 1 - math.floor(math.log10(value))
    return f"{value:.{digits}f}" if digits < 8 else f"{value:.1e}"


def percent(share: float) -> str:
    """A share of 0..1 as whole per cent."""
    return f"{share * 100:.0f} %"
