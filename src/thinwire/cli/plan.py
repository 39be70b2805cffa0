"""The verb `plan`: what a run will cost, before it runs."""

from __future__ import annotations

import contextlib
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console, Group, RenderableType

from thinwire._base.printing import NARROW, page
from thinwire.cli._output import check_file, write_file
from thinwire.cli.plan_coded import CodedOption, PausesOption, WidthsOption, plan_coded
from thinwire.cli.plan_slack import IdleOption, SlackOption, slack_of
from thinwire.errors import InputError

if TYPE_CHECKING:
    from thinwire.cli.piloting import Course
    from thinwire.cli.planning import Asked, Question
    from thinwire.planner import Plan
    from thinwire.planner.pilot import Pilot
    from thinwire.planner.refine import Refined
    from thinwire.planner.simulate import Scene
    from thinwire.planner.slack_request import SlackRequest
    from thinwire.planner.steps import StepTimeline

__all__ = ["plan"]


def plan(
    where: Annotated[
        str,
        typer.Argument(metavar="[CLUSTER]", help="A preset or a TOML file; the same as --cluster."),
    ] = "",
    model: Annotated[
        str, typer.Option(help="A known model (resnet50, gpt2, qwen3-8b+lora16, ...); or --params.")
    ] = "",
    batch: Annotated[
        int | None,
        typer.Option(
            help="Samples per worker and step. Default: 32, or the tuned batch of --task."
        ),
    ] = None,
    cluster: Annotated[
        str, typer.Option("--cluster", "-c", help="A preset or a TOML file; or use --nodes.")
    ] = "",
    nodes: Annotated[int, typer.Option(help="Number of equal machines on one switch.")] = 0,
    link: Annotated[
        str,
        typer.Option(help="Each machine's link, a rate or a name: 1gbit, 100 Mbit/s, 10gbe-tcp."),
    ] = "",
    latency: Annotated[str, typer.Option(help="One-way latency: 0.1 ms.")] = "",
    params: Annotated[str, typer.Option(help="Parameters, instead of --model: 25.6M.")] = "",
    step_time: Annotated[
        str, typer.Option(help="Measured compute time of one step on the fastest machine: 0.2s.")
    ] = "",
    device_flops: Annotated[str, typer.Option(help="Effective rate of a device: 5 TFLOP/s.")] = "",
    gpu: Annotated[str, typer.Option(help="Each machine's GPU: rtx3090, a100, m4max ...")] = "",
    sequence: Annotated[int, typer.Option(help="Tokens of a language model's sample.")] = 0,
    density: Annotated[float, typer.Option(help="Share that topk and gtopk send.")] = 0.001,
    accumulate: Annotated[int, typer.Option(help="Batches that ssgd accumulates.")] = 8,
    every: Annotated[int, typer.Option(help="Steps between averages of localsgd.")] = 8,
    methods: Annotated[
        str,
        typer.Option(
            help="Simulate these beside the baselines, yours too: topk,mine:Class:every=8. "
            "Default: all that thinwire has."
        ),
    ] = "",
    sizes: Annotated[
        str,
        typer.Option(
            "--scale",
            help="Simulate 100 steps at these numbers of workers instead, up to 10,000 and more; "
            "a cluster is repeated, jitter counts.",
        ),
    ] = "",
    simulate: Annotated[
        bool | None,
        typer.Option(
            help="Refine the formulas' estimate by simulating each method's messages, "
            "within a minute. Default: on a terminal, up to 16 nodes.",
        ),
    ] = None,
    target: Annotated[
        str,
        typer.Option(help="What simulated methods are ranked by: time, energy, bytes or price."),
    ] = "time",
    samples: Annotated[
        str,
        typer.Option(
            help="Samples of all epochs together, such as 115M. Adds the total time and cost."
        ),
    ] = "",
    deadline: Annotated[
        str, typer.Option(help="Time allowed for --samples: 3 h. Slower methods rank last.")
    ] = "",
    slack: SlackOption = "",
    slack_idle: IdleOption = "",
    layer_times: Annotated[
        str, typer.Option(help="Measured layer times of the model, as thinwire probe writes them.")
    ] = "",
    write: Annotated[
        Path | None,
        typer.Option(help="Write the choice as a settings file for --config of run and compare."),
    ] = None,
    plot: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE.svg",
            help="Draw who computes, sends and waits in a few steps of the best three methods; "
            "with --scale, each method's efficiency by number of workers.",
        ),
    ] = None,
    pilot: Annotated[
        bool,
        typer.Option(
            "--pilot",
            help="Train the best few for a short while, too, and rank them by loss per second.",
        ),
    ] = False,
    task: Annotated[
        str,
        typer.Option(
            help="What the pilot learns, as compare takes it; without --model and --params, whose "
            "model is planned for. Default of a pilot: digits."
        ),
    ] = "",
    data: Annotated[
        str | None, typer.Option(help="Where the task's data are (or THINWIRE_DATA).")
    ] = None,
    pilot_steps: Annotated[
        int | None,
        typer.Option(min=1, help="Steps of each method. Default: 30 s in all."),
    ] = None,
    pilot_best: Annotated[
        int | None,
        typer.Option(
            min=1, help="Lossy methods that the pilot trains beside the baselines. Default: 4."
        ),
    ] = None,
    pilot_seed: Annotated[int | None, typer.Option(min=0, help="Seed of the pilot.")] = None,
    set_: Annotated[
        list[str],
        typer.Option(
            "--set",
            "-s",
            metavar="KEY=VALUE",
            help="A training setting of the pilot: train.lr=0.1, gtopk.train.lr=0.05.",
        ),
    ] = [],  # noqa: B006 - typer reads the default
    coded: CodedOption = False,
    widths: WidthsOption = "",
    pauses: PausesOption = "",
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON instead.")] = False,
) -> int:
    """Predict the step time, traffic and speed-up of each method, without training.

    thinwire plan gigabit --model resnet50 --write plan.toml

    thinwire plan --model resnet50 --batch 32 --nodes 4 --link 1gbit --no-simulate

    thinwire plan --params 25.6M --step-time 0.2s --nodes 8 --link "100 Mbit/s"

    thinwire plan rented.toml --model bert-base --target price --samples 10M --deadline "3 h"

    thinwire plan two-sites --model bert-base --batch 8 --plot steps.svg

    thinwire plan office --task digits --pilot

    thinwire plan --model resnet50 --link 1gbit --scale 2,8,32,128,1000,10000 --plot scale.svg
    """
    from thinwire.cli.planning import SIMULATED_UP_TO, Question, answer, batch_of

    if where and cluster:
        raise InputError(f"--cluster {cluster} has no effect: the cluster is {where}")
    options = {"--pilot-steps": pilot_steps, "--pilot-best": pilot_best,
               "--pilot-seed": pilot_seed, "--set": set_}  # fmt: skip
    task = _task_of(task, data, bool(model or params), pilot, options)
    question = Question(
        model=model,
        params=params,
        batch=batch_of(batch, "" if model or params else task),
        step_time=step_time,
        cluster=where or cluster,
        nodes=nodes,
        link=link,
        latency=latency,
        device_flops=device_flops,
        gpu=gpu,
        sequence=sequence,
        density=density,
        accumulate=accumulate,
        every=every,
        methods=methods,
        layer_times=layer_times,
        target=target,
        samples=samples,
        deadline=deadline,
        task=task,
        data=data,
    )
    extras = {"--target": target if target != "time" else "", "--samples": samples,
              "--deadline": deadline, "--layer-times": layer_times, "--methods": methods,
              "--write": write, "--slack": slack,
              "--pilot": pilot, "--simulate": simulate}  # fmt: skip
    slowing = slack_of(slack, slack_idle)
    if coded:
        others = {"--scale": sizes, "--plot": plot, "--no-simulate": simulate is False}
        _refuse_extras(extras | others, "with --coded")
        return plan_coded(question, widths, pauses, as_json)
    _refuse_extras({"--widths": widths, "--pauses": pauses}, "without --coded")
    if sizes:
        _refuse_extras({**extras, "--no-simulate": simulate is False}, "with --scale")
        return _scale(question, sizes, plot, as_json)
    if simulate is False:
        _refuse_extras(extras, "with --no-simulate")
    check_file("--plot", plot, ".svg")
    if write is not None:
        from thinwire.planner.chosen import check_new

        check_new(write)
    result, asked = answer(question)
    course = None
    if pilot:
        from thinwire.cli.piloting import Course

        course = Course.of(asked, steps=pilot_steps, best=pilot_best, seed=pilot_seed or 0,
                           set_=set_, batch=batch)  # fmt: skip
    watched = not as_json and sys.stdout.isatty()
    wanted = any(extras.values()) or (watched and asked.cluster.size <= SIMULATED_UP_TO)
    told = _Told()
    if wanted and simulate is not False:
        told = _refined(question, asked, result, course, slowing, write, plot, as_json)
    else:
        _closed(result, asked, plot, as_json)
    if as_json:
        print(json.dumps({**result.to_dict(), **told.to_dict()}, indent=2))
    return 130 if told.stopped else 0


def _closed(result: Plan, asked: Asked, plot: Path | None, as_json: bool) -> None:
    """The closed forms are the answer: print it unless JSON is asked for, and draw it."""
    if not as_json:
        from thinwire.planner import plan_report

        page(NARROW).print(plan_report(result))
    if plot is not None:
        from thinwire.planner.steps import closed_timelines

        _draw(plot, closed_timelines(result, asked.cluster), asked)


@dataclass(frozen=True, kw_only=True)
class _Told:
    """What follows the closed forms; whether the user stopped it."""

    refined: Refined | None = None
    exact: tuple[str, ...] = ()
    pilot: Pilot | None = None
    slack: dict[str, Any] | None = None
    stopped: bool = False

    def to_dict(self) -> dict[str, Any]:
        """For JSON; a pilot only where one was asked for."""
        if self.refined is None:
            return {"simulation": None}
        # The last word is the simulation's; the closed forms keep their own verdict beside it.
        told = {
            "answer": self.refined.verdict,
            "simulation": {**self.refined.to_dict(), "how_exact": list(self.exact)},
            **({} if self.slack is None else {"slack": self.slack}),
        }
        return told if self.pilot is None else {**told, "pilot": self.pilot.to_dict()}


def _task_of(
    task: str, data: str | None, modelled: bool, pilot: bool, options: dict[str, Any]
) -> str:
    """The task's name; digits for a pilot that names none. What has no effect is refused."""
    if pilot:
        from thinwire._base.forks import start_server

        start_server()  # imports torch for its processes while this one plans
        return task or "digits"
    _refuse_extras(options, "without --pilot")
    if task and modelled:
        raise InputError(f"--task {task} has no effect beside --model or --params without --pilot")
    if data is not None and not task:
        raise InputError(f"--data {data} has no effect without --task or --pilot")
    return task


def _refuse_extras(extras: dict[str, Any], where: str) -> None:
    for name, value in extras.items():
        if value or (value == 0 and value is not False):  # 0 is a seed
            raise InputError(f"{name} has no effect {where}")


def _refined(
    question: Question,
    asked: Asked,
    first: Plan,
    course: Course | None,
    slowing: SlackRequest | None,
    write: Path | None,
    plot: Path | None,
    as_json: bool,
) -> _Told:
    """Simulate, print unless JSON is asked for, train, draw the best, and write the choice."""
    from thinwire.cli.planning import simulation_report

    console = page(NARROW)
    found, scene, exact = _simulated(question, asked, first, as_json)
    if not as_json:
        console.print(simulation_report(found, exact, first, asked))
    slack = slowing.answer(found, scene, None if as_json else console) if slowing else None
    piloted, stopped = None, False
    if course is not None:
        piloted, stopped = course.run(question, asked, found)
        if not as_json:
            from thinwire.planner.pilot_table import pilot_report

            console.print()
            console.print(pilot_report(piloted))
    if plot is not None:
        from thinwire.planner.traced import traced_timelines

        with _simulating() as tell:
            timelines = traced_timelines(found, scene, tell)
        _draw(plot, timelines, asked, piloted)
    if write is not None:
        _write(found, question, asked, write, None if as_json else console)
    return _Told(refined=found, exact=exact, pilot=piloted, slack=slack, stopped=stopped)


def _simulated(
    question: Question, asked: Asked, first: Plan, as_json: bool
) -> tuple[Refined, Scene, tuple[str, ...]]:
    """The simulation and how exact it is; stopped, the closed forms are the answer."""
    from thinwire.cli.planning import refined
    from thinwire.planner import plan_report, plan_table
    from thinwire.planner.exactness import how_exact

    try:
        with _simulating(plan_table(first)) as tell:
            found, scene = refined(question, asked, tell)
            return found, scene, how_exact(found, scene)
    except KeyboardInterrupt:
        if not as_json:
            page(NARROW).print(plan_report(first))
        raise


@contextlib.contextmanager
def _simulating(
    first: RenderableType | None = None,
) -> Iterator[Callable[[str, int, int], None]]:
    """What is being simulated, on the terminal until it is done; a first look meanwhile."""
    with Console(stderr=True).status("simulating ...") as status:

        def tell(label: str, done: int, of: int) -> None:
            line = f"simulating {done + 1} of {of}: {label}"
            look = () if first is None else ("", "By closed forms, a first look:", first)
            status.update(Group(line, *look))

        yield tell


def _write(
    found: Refined, question: Question, asked: Asked, write: Path, console: Console | None
) -> None:
    from thinwire.planner.chosen import Chosen

    chosen = Chosen(
        refined=found,
        cluster=asked.cluster,
        named=question.cluster,
        batch=question.batch,
        model="" if question.of_task else question.model or "the one planned for",
        task=question.task,
        data=question.data,
        path=write,
    )
    chosen.write()
    if console is None:
        return
    console.print(f"\nRun it: {chosen.command}", highlight=False, markup=False, soft_wrap=True)
    for note in chosen.notes:
        console.print(f"- {note}", highlight=False, markup=False)


def _draw(
    plot: Path, timelines: Sequence[StepTimeline], asked: Asked, pilot: Pilot | None = None
) -> None:
    """The timelines into a file."""
    from thinwire.cli.plan_picture import timelines_svg

    write_file("--plot", plot, timelines_svg(asked.title, timelines, pilot))


def _scale(question: Question, sizes: str, plot: Path | None, as_json: bool) -> int:
    from thinwire.cli.planning import scaled
    from thinwire.planner import scale_table

    check_file("--plot", plot, ".svg")
    title, assumptions, found = scaled(question, sizes, drawn=plot is not None)
    errors = Console(stderr=True)
    results = []
    with errors.status("simulating ...") as status:
        for each in found:
            results.append(each)
            status.update(f"simulating ... {each.method} on {each.size:,} workers done")
    if plot is not None:
        from thinwire.cli.scale_picture import scale_svg

        write_file("--plot", plot, scale_svg(title, results))
    if as_json:
        print(json.dumps({"schema": 1, "scaled": [asdict(each) for each in results]}, indent=2))
        return 0
    console = page(NARROW)
    console.print(scale_table(results, title))
    for sentence in assumptions:
        console.print(f"Assumed: {sentence}", style="dim", highlight=False)
    return 0
