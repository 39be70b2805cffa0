"""`tw.plan` and the work behind `thinwire plan`: from the options as typed to the answer."""

from __future__ import annotations

import itertools
import math
import os
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire import planner
from thinwire._base.outputs import check_output, write_output
from thinwire._base.system.shell import command_line
from thinwire._base.toml_text import toml_text
from thinwire.api._arguments import File, cluster_name, method_specs, parse_methods
from thinwire.api.results import PlanResult
from thinwire.cluster import LINKS, Cluster, cluster_to_toml, link_latency, link_rate, load_cluster
from thinwire.cluster.gpus import find_gpu
from thinwire.errors import InputError, nearest
from thinwire.models import LayerTimes, describe, load_layer_times
from thinwire.planner import Plan, Scaled, Settings, Workload, workload
from thinwire.planner.machines import delivered, links_measured, over_time
from thinwire.planner.memory import able_nodes, shortage
from thinwire.planner.pilot import BEST, Pilot
from thinwire.planner.result import Objective
from thinwire.planner.timelines import timelines
from thinwire.report.curves import Curve
from thinwire.report.figures import scale_svg, timelines_svg
from thinwire.units import parse_compute, parse_count, parse_power, parse_time

if TYPE_CHECKING:
    from torch import nn

    from thinwire.methods import Method
    from thinwire.planner.coding import CodingPlan
    from thinwire.planner.simulate import Scene


def plan(
    cluster: File | Cluster = "",
    *,
    model: File | nn.Module = "",
    batch: int | None = None,
    nodes: int = 0,
    link: str = "",
    methods: str | Sequence[str | Method | type[Method]] = (),
    simulate: bool | None = None,
    **options: Any,
) -> PlanResult:
    """Advise a method, and predict each one's speed, traffic and memory, without training.

        tw.plan(model="resnet50", nodes=4, link="1gbit")
        tw.plan("two-sites", params=124e6, step_time=0.4, steps=5000)

    Args:
        cluster: a preset, a TOML file or a `Cluster`; or give `nodes` and `link`.
        model: a torch module, a known model's name, a Hugging Face name or folder, or
            "module:function". A module is left unchanged.
        batch: the batch size of each worker; by default 32, or the task's.
        nodes: number of equal machines on one switch.
        link: each machine's link: "1gbit", "100 Mbit/s".
        methods: choose only among these methods and the exact ones.
        simulate: simulate the methods' messages (up to a minute) instead of using formulas. By
            default only where another argument needs it.
        options: as in `thinwire plan -h`: params, step_time, latency, gpu, device_flops, sequence,
            optimizer, precision, steps, task, data, density, accumulate, every, target, samples,
            deadline, layer_times. Times are seconds, or text with a unit.

    Raises:
        InputError: an argument that is wrong or has no effect.
    """
    defaults = vars(Question())
    typed: dict[str, Any] = {"methods": ",".join(method_specs(methods)), "model": _model(model)}
    for key, value in (options | {"nodes": nodes, "link": link}).items():
        if key not in defaults:
            raise InputError(f"plan() has no argument {key!r}: {nearest(key, defaults)}")
        if key in ("step_time", "latency", "deadline") and isinstance(value, int | float):
            value = f"{value} s"
        if value is not None:
            typed[key] = value if isinstance(defaults[key], int | float) else str(value)
    with cluster_name(cluster) as name:
        q = Question(cluster=name, batch=batch, simulate=simulate, **typed)
        if (q.task or q.data) and not q.of_task:
            raise InputError("task and data have no effect beside model or params")
        if simulate is False and (needing := q.given("methods", "target")):
            raise InputError(f"{needing[0]} has no effect with simulate=False")
        planning = Planning(q)
    found = planning.answer()
    told = found.to_dict()
    return PlanResult(
        verdict=found.verdict,
        best=found.best,
        rows=told["simulation"]["rows"] if found.simulated else told["predictions"],
        report=planner.plan_report(found),
        draw=lambda: planning.picture(found),
    )


def _model(model: File | nn.Module | None) -> str | nn.Module:
    if model is None or isinstance(model, str | os.PathLike):
        return os.fspath(model or "")
    from torch import nn  # a plan for a name needs no torch

    if not isinstance(model, nn.Module):
        raise InputError(f"model is a {type(model).__name__}: give a torch module or a name")
    return model


@dataclass(frozen=True, kw_only=True)
class Question:
    """The options of `thinwire plan` as typed; empty or 0 where not given."""

    model: str | nn.Module = ""
    params: str = ""
    batch: int | None = None
    sequence: int = 0
    step_time: str = ""
    optimizer: str = ""
    precision: str = "fp32"
    steps: str = ""
    task: str = ""
    data: str | None = None
    cluster: str = ""
    nodes: int = 0
    link: str = ""
    latency: str = ""
    device_flops: str = ""
    gpu: str = ""
    density: float = 0.001
    accumulate: int = 8
    every: int = 8
    methods: str = ""
    layer_times: str = ""
    target: str = "time"
    samples: str = ""
    deadline: str = ""
    simulate: bool | None = None

    @property
    def of_task(self) -> bool:
        """Whether the model is the task's own."""
        return bool(self.task) and not self.model and not self.params

    def given(self, *keys: str) -> list[str]:
        """Those of these options that differ from their defaults, with hyphens."""
        return [k.replace("_", "-") for k in keys if getattr(self, k) != getattr(Question, k)]

    def machines(self, job: Workload | None = None) -> tuple[Cluster, tuple[str, ...]]:
        """The cluster that the options describe, and what was assumed about it."""
        if self.cluster:
            if given := self.given("nodes", "link", "latency", "device_flops", "gpu"):
                raise InputError(
                    f"--{given[0]} has no effect with --cluster: set it in the cluster file"
                )
            return load_cluster(self.cluster), ()
        if not (self.nodes and self.link):
            raise InputError(
                "which cluster? Give --cluster NAME-OR-FILE, or --nodes 4 --link 1gbit"
            )
        named = LINKS.get(self.link)
        cluster, assumed = planner.quick_cluster(
            self.nodes,
            link_rate(self.link),
            latency=link_latency(self.latency)
            if self.latency
            else named.latency
            if named
            else None,
            flops=parse_compute(self.device_flops) if self.device_flops else None,
            workload=job,
            gpu=find_gpu(self.gpu) if self.gpu else None,
        )
        if named is None or self.nodes == 1:
            return cluster, assumed
        source = f"{self.link}: {named.rate_is} rate, {named.source}."
        return replace(cluster, measured_links=named.rate_is == "published"), (*assumed, source)


class Planning:
    """What a question means. Making it checks all input, before anything is simulated."""

    def __init__(self, q: Question):
        self.question = q
        self.settings = Settings(density=q.density, accumulate=q.accumulate, every=q.every)
        self.cluster, self.assumed = q.machines()
        if q.sequence and not q.model:
            raise InputError("--sequence has no effect without --model")
        if q.layer_times and not q.model:
            raise InputError("--layer-times needs --model: name the model that was measured")
        if q.steps and q.samples:
            raise InputError("--steps and --samples both give the training's length: give one")
        job = self._workload()
        steps = parse_count(q.steps) if q.steps else job.steps
        job = replace(job, steps=steps, optimizer=q.optimizer.lower() or job.optimizer,
                      precision=q.precision.lower())  # fmt: skip
        each = job.batch * self.cluster.size
        samples = parse_count(q.samples) if q.samples else None
        samples = steps * each if q.steps and steps else samples
        deadline = parse_time(q.deadline) if q.deadline else None
        self.aim = Objective(target=q.target, samples=samples, deadline=deadline)
        self.aim.check(self.cluster)
        job = replace(job, steps=-(-samples // each)) if samples else job
        self.assumed = q.machines(job)[1] if q.nodes else ()
        self.times = times = self._layer_times(job)
        self.job = workload.with_layer_times(job, times, self.cluster) if times else job

    def _workload(self) -> Workload:
        q = self.question
        step_time = parse_time(q.step_time) if q.step_time else None
        if q.task:
            from thinwire.run._tasks.pilot import own_settings
            from thinwire.tasks import load_task

            task, train = load_task(q.task, q.data), own_settings(q.task)
            task.train_data()  # a pilot's missing data are known now
            if q.of_task:
                batch = train.batch if q.batch is None else q.batch
                job = workload.workload_of_task(task, q.task, batch, step_time)
                steps = math.ceil(train.epochs * task.num_train / batch / self.cluster.size)
                return replace(job, optimizer=train.optimizer, steps=steps)
        return planner.make_workload(
            q.model or None,
            params=parse_count(q.params) if q.params else None,
            batch=32 if q.batch is None else q.batch,
            step_time=step_time,
            sequence=q.sequence or None,
        )

    def _layer_times(self, job: Workload) -> LayerTimes | None:
        """Those that were named, else those beside the cluster's file if they are the model's."""
        q, numels = self.question, [tensor.numel for tensor in job.described.tensors]
        if q.layer_times:
            times = load_layer_times(Path(q.layer_times))
            if not workload.times_are_of(times, numels, ()):
                raise InputError(
                    f"the layer times were measured for {times.model!r}: measure {job.name}"
                )
            return times
        if q.step_time or not (times := workload.measured_beside(q.cluster)):
            return None
        self.assumed = workload.cautions(times, job.name, job.num_params)
        names = [node.name for node in self.cluster.nodes]
        return times if workload.times_are_of(times, numels, names) else None

    @cached_property
    def scene(self) -> Scene:
        """The same for the simulator, which loads torch."""
        from thinwire.planner.simulate import Scene
        from thinwire.planner.timed import load_of_table, measured_paces

        load, names = load_of_table(self.job.described), [n.name for n in self.cluster.nodes]
        scene = Scene.of(self.job, delivered(self.cluster), load)
        if self.times is None:
            return scene
        return replace(scene, paces=tuple(measured_paces(load, self.times, names, self.job.batch)))

    def answer(
        self, simulate: bool | None = None, tell: Callable[[str], None] = lambda text: None
    ) -> Plan:
        """The plan; `simulate` overrides the question, and `tell` is given the progress."""
        q, refine, tuned = self.question, None, None
        simulate = q.simulate if simulate is None else simulate
        if simulate or (
            simulate is None and q.given("methods", "target", "samples", "layer_times")
        ):
            from thinwire.planner.refine import Simulation
            from thinwire.run.settings import MethodSpec

            specs = [MethodSpec.parse(text) for text in parse_methods(q.methods)]
            for spec in specs:
                spec.build()
            tuned = [spec.name for spec in specs if not spec.settings] if specs else None
            if any(spec.name == "auto" for spec in specs):  # all that the rule may advise
                specs, tuned = [spec for spec in specs if spec.name != "auto"], None
            refine = Simulation(scene=self.scene, methods=[(s.name, s.settings) for s in specs],
                                every_method=bool(q.simulate) and not specs, tell=tell)  # fmt: skip
        return planner.plan(self.job, self.cluster, self.settings, self.assumed, aim=self.aim,
                            methods=tuned, refine=refine)  # fmt: skip

    def slack(self, name: str, idle: str) -> Callable[[Plan], dict[str, Any]]:
        """Check the options of `--slack`; returns what answers them for a simulated plan."""
        from thinwire.energy.curve import read_curve
        from thinwire.energy.slack import check_idle, measured_curves
        from thinwire.planner.slack import slack_of_plan

        shipped = {key.lower(): each for key, each in measured_curves().items()}
        curve = read_curve(name) if Path(name).is_file() else shipped.get(name.lower())
        if curve is None:
            names = "; ".join(each.name for each in shipped.values())
            raise InputError(
                f"--slack {name!r}: give a file of `thinwire energy sweep --csv`, "
                f"or one of: {names}"
            )
        check_idle(watts := parse_power(idle or "50 W"), [curve])
        return lambda found: slack_of_plan(found, self.scene, curve, watts)

    def pilot(
        self, steps: int | None, best: int | None, seed: int, settings: list[str]
    ) -> Callable[[Plan], Pilot]:
        """Check the options of `--pilot`; returns what trains a plan's best rows."""
        from thinwire.run._tasks.pilot import Piloting, run_pilot
        from thinwire.run.settings import parse_assignments

        if self.cluster.size == 1:
            raise InputError(f"--pilot has no effect on cluster {self.cluster.name!r} of one node")
        q = self.question
        request = Piloting(cluster=delivered(self.cluster), task=q.task, data=q.data, steps=steps,
                           batch=q.batch if q.of_task else None, seed=seed,
                           given=parse_assignments(settings))  # fmt: skip
        return lambda found: run_pilot(request, found, best or BEST)

    def picture(self, found: Plan, pilot: Pilot | None = None) -> str:
        """The timelines of the best methods as SVG, and a pilot's losses below them."""
        if found.chosen is None:
            raise InputError(f"there is no advice to draw. {found.verdict}")
        steps = timelines(found, self.cluster, self.scene if found.simulated else None)
        if pilot is None or not (rows := pilot.rows):
            return timelines_svg(found.title, steps)
        end = 2 * (pilot.common_time or max(each.times[-1] for each in rows))
        lines = [Curve.line(r.row.short, r.times, r.curve.losses, not r.curve.whole) for r in rows]
        return timelines_svg(found.title, steps, [line.until(end) for line in lines], pilot.task)

    def save_plot(self, path: Path, found: Plan, pilot: Pilot | None = None) -> None:
        """Write `picture` to a file."""
        write_output("--plot", path, "plan", self.picture(found, pilot))

    def write(self, found: Plan, path: Path) -> tuple[str, list[str]]:
        """Write the advice as a settings file, and beside it the cluster unless the named one will
        do. Returns the command that runs it, and notes on that."""
        q, row, cluster = self.question, found.chosen, self.question.cluster
        if row is None:
            raise InputError(f"--write {path}: nothing is advised. {found.verdict}")
        beside, nodes = check_new(path), row.nodes or range(self.cluster.size)
        if not cluster or row.nodes not in ((), (0,)):  # one process is a cluster's first node
            cluster = str(beside)
            write_output("--write", beside, None, cluster_to_toml(self.cluster.select(nodes)))
        words = ["thinwire", "run", cluster, "--processes", str(len(nodes))]
        words += ["--method", row.program, "--config", str(path)]
        words += [word for key in q.given("task", "data") for word in (f"--{key}", getattr(q, key))]
        values = {"train": {"batch": self.job.batch}, row.program: row.settings}
        heading = f"{found.verdict}\n{command_line(words)}".splitlines()
        write_output("--write", path, None, toml_text(values, {(): heading}))
        other = (
            f"It trains the task {q.task or 'digits'} with that task's own model, not "
            f"{q.model or 'the one planned for'}: bring yours with --task module:Class."
        )
        hosts = "On several hosts, start it on each by torchrun, without --processes."
        return command_line(words), [other] * (not q.of_task) + [hosts] * (len(nodes) > 1)


def check_new(path: Path) -> Path:
    """The cluster file beside a settings file; raises `InputError` unless both are new."""
    check_output("--write", path, None)
    beside = path.with_name(f"{path.stem}.cluster.toml")
    check_output("--write", beside, None)
    return beside


def scaled(q: Question, sizes: Sequence[int]) -> tuple[str, list[str], Iterator[Scaled]]:
    """`plan --scale`: a title, what was assumed, and the steps at each number of workers."""
    if q.nodes:
        raise InputError("--nodes has no effect with --scale, which says how many machines")
    asked = Planning(q if q.cluster else replace(q, nodes=2))
    job, cluster = asked.job, asked.cluster
    if asked.times:  # the cluster is repeated, so times by node don't apply
        job = replace(job, step_times=(min(job.step_times),))
    assumed = [*asked.assumed, *over_time(cluster)]
    if not links_measured(cluster):
        assumed.append("Links carry their nominal rate less TCP/IP's headers.")
    if not able_nodes(job, cluster.nodes):
        assumed.append(f"More memory than there is: {shortage(job, cluster.nodes)}")
    where = cluster.name if q.cluster else f"machines on {q.link}"
    results = planner.scale(job, delivered(cluster), sizes, settings=asked.settings)
    return f"{job.name}, {job.batch} samples a worker, {where}", assumed, results


def save_scale_plot(path: Path, title: str, results: Sequence[Scaled]) -> None:
    """Write each method's efficiency over the number of workers as SVG."""
    lines: dict[str, dict[int, float]] = {}
    for each in results:
        lines.setdefault(each.method, {})[each.size] = each.efficiency
    write_output("--plot", path, "plan", scale_svg(title, lines))


def coded(q: Question, widths: str, pauses: str) -> tuple[str, list[str], CodingPlan]:
    """`plan --coded`: a title, what was assumed, and the plan."""
    from thinwire.coded import Pauses
    from thinwire.coded.timing import LayerShape
    from thinwire.planner.coding import large_layers, plan_coding

    cluster, assumed = q.machines()
    batch, rest = 32 if q.batch is None else q.batch, 0.0
    if bool(q.model) == bool(widths):
        raise InputError("--coded needs the layers: give either --model or --widths 4096,4096")
    if not 1 <= batch <= 10**9:
        raise InputError(f"--batch {batch}; allowed: 1 to 10^9")
    if q.model:
        table = describe(q.model, batch=batch, sequence=q.sequence or None)
        layers = large_layers(table)
        rest = table.forward_flops + table.backward_flops - sum(each.flops for each in layers)
    elif re.fullmatch(r"[1-9]\d{0,6}(, ?[1-9]\d{0,6})+", widths):
        pairs = itertools.pairwise(map(int, widths.split(",")))
        layers = [LayerShape(inputs=a, outputs=b, positions=batch) for a, b in pairs]
    else:
        raise InputError(f"--widths {widths}: give two or more below 10^7, such as 4096,4096,1024")
    probability, _, seconds = (pauses or "0:0s").partition(":")
    try:
        stalls = Pauses(probability=float(probability), seconds=parse_time(seconds))
    except ValueError:
        raise InputError(
            f"--pauses {pauses}: give a probability from 0 to 1 and a time, such as 0.1:30ms"
        ) from None
    found = plan_coding(cluster, layers, stalls, max(0.0, rest))
    assumed = [
        *(each for each in assumed if not each.startswith("Memory")),
        f"{found.nodes[0]} is the master and never pauses; the fastest others are the workers.",
        "Only operations and messages take time; decoding and memory traffic don't.",
        *(() if pauses else ("Workers never stall (give --pauses, such as 0.1:30ms).",)),
    ]
    title = f"A step of {q.model or widths}, batch {batch}, on {cluster.name}"
    return f"{title}; coded layers: {len(layers)}", assumed, found
