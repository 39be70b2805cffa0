"""The verb `plan`: what a run will cost, before it runs."""

from __future__ import annotations

import inspect
import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console, Group, RenderableType
from rich.text import Text

from thinwire._base.outputs import check_output
from thinwire._base.printing import NARROW, page
from thinwire._base.system.shell import command_line
from thinwire.errors import InputError
from thinwire.units import parse_count

if TYPE_CHECKING:
    from thinwire.api.plan import Question


def _panel(title: str) -> Any:
    return lambda text, *names, **more: typer.Option(
        *names, help=text, rich_help_panel=title, **more
    )


_job, _where, _how, _out, _pilot, _other = map(
    _panel, ("Training", "Machines", "Choice", "Output", "Pilot", "Other questions")
)


def plan(
    where: Annotated[
        str,
        typer.Argument(metavar="[CLUSTER]", help="The cluster: a preset or a TOML file."),
    ] = "",
    model: Annotated[
        str,
        _job(
            "The model: a known name (resnet50, gpt2, qwen3-8b), a Hugging Face owner/name or "
            "folder, or module:function. +lora16 after a name or folder adds LoRA adapters."
        ),
    ] = "",
    params: Annotated[
        str, _job("The number of parameters, such as 25.6M, instead of --model.")
    ] = "",
    batch: Annotated[
        int | None, _job("The batch size of each worker. Default: 32, or the task's.")
    ] = None,
    sequence: Annotated[int, _job("The sequence length of a language model, in tokens.")] = 0,
    step_time: Annotated[
        str, _job("The measured compute time of a step on the fastest machine, such as 0.2s.")
    ] = "",
    optimizer: Annotated[
        str, _job("The optimizer: adamw (default), sgd, adam, adamw8bit, adafactor or muon.")
    ] = "",
    precision: Annotated[
        str, _job("The precision of activations and frozen weights: fp32 or bf16.")
    ] = "fp32",
    steps: Annotated[
        str, _job("The length of the training in steps of each machine, such as 20k.")
    ] = "",
    samples: Annotated[
        str,
        _job(
            "The length of the training in samples of all epochs, such as 115M. If the machines "
            "have prices, the plan shows the total."
        ),
    ] = "",
    task: Annotated[
        str, _job("Plan for this task's model. With --pilot, it is the task that is trained.")
    ] = "",
    data: Annotated[
        str | None, _job("The file or folder with the task's data. Default: THINWIRE_DATA.")
    ] = None,
    cluster: Annotated[
        str, _where("Name the cluster with an option instead of CLUSTER.", "--cluster", "-c")
    ] = "",
    nodes: Annotated[
        int, _where("Plan for this many equal machines on one switch, instead of a cluster file.")
    ] = 0,
    link: Annotated[
        str, _where("Each machine's link, such as 1gbit, '100 Mbit/s' or 10gbe-tcp.")
    ] = "",
    latency: Annotated[
        str, _where("The one-way latency between two machines, such as 0.1ms.")
    ] = "",
    gpu: Annotated[str, _where("Each machine's GPU, such as rtx3090, a100 or m4max.")] = "",
    device_flops: Annotated[
        str, _where("The speed that a device reaches in training, such as '5 TFLOP/s'.")
    ] = "",
    layer_times: Annotated[
        str, _where("Read the model's layer times from this file of `thinwire probe`.")
    ] = "",
    methods: Annotated[
        str,
        _how("Choose only among these methods and the exact ones, such as topk,my:Class:every=8."),
    ] = "",
    target: Annotated[
        str, _how("The quantity to minimise: time, energy, bytes or price.")
    ] = "time",
    deadline: Annotated[
        str,
        _how("The longest time that the training of --steps or --samples may take, such as '3 h'."),
    ] = "",
    simulate: Annotated[
        bool | None,
        _how(
            "Simulate every method's messages instead of using formulas. It takes up to a minute."
        ),
    ] = None,
    density: Annotated[float, _how("The share of the gradient that topk and gtopk send.")] = 0.001,
    accumulate: Annotated[
        int, _how("How many batches the row 'ssgd accumulate' adds up before it exchanges.")
    ] = 8,
    every: Annotated[int, _how("How many steps localsgd takes between two averages.")] = 8,
    write: Annotated[
        Path | None, _out("Write the advice to this file, for --config of `run` and `compare`.")
    ] = None,
    plot: Annotated[
        Path | None,
        _out(
            "Draw when each worker computes, sends and waits. With --scale, draw the efficiency.",
            metavar="FILE.svg",
        ),
    ] = None,
    as_json: Annotated[bool, _out("Print JSON instead of text.", "--json")] = False,
    pilot: Annotated[
        bool, _pilot("Train the best few methods briefly, on --task or on digits.", "--pilot")
    ] = False,
    pilot_steps: Annotated[
        int | None,
        _pilot(
            "How many steps the pilot trains with each method. Default: as many as take about "
            "30 s in all.",
            min=1,
        ),
    ] = None,
    pilot_best: Annotated[
        int | None, _pilot("How many lossy methods the pilot trains. Default: 4.", min=1)
    ] = None,
    pilot_seed: Annotated[int | None, _pilot("The pilot's random seed.", min=0)] = None,
    set_: Annotated[
        list[str] | None,
        _pilot(
            "Change a setting of the pilot, such as train.lr=0.1 or gtopk.train.lr=0.05.",
            "--set",
            "-s",
            metavar="KEY=VALUE",
        ),
    ] = None,
    scale: Annotated[
        str, _other("Show how the methods scale to these numbers of workers, such as 2,64,10000.")
    ] = "",
    slack: Annotated[
        str,
        _other(
            "Say how far waiting GPUs can slow down, and how much energy that saves. CURVE is "
            "a file of `energy sweep --csv`, or a shipped measurement such as 'V100, "
            "resnet50'.",
            metavar="CURVE",
        ),
    ] = "",
    slack_idle: Annotated[
        str, _other("With --slack, the power that a waiting GPU draws. Default: 50 W.")
    ] = "",
    coded: Annotated[
        bool, _other("Say whether coded layers pay, instead of advising a method.", "--coded")
    ] = False,
    widths: Annotated[
        str,
        _other(
            "With --coded, plan for an MLP of these widths instead of --model, such as "
            "4096,4096,1024."
        ),
    ] = "",
    pauses: Annotated[
        str,
        _other(
            "With --coded, the probability and the length of a worker's stall, such as 0.1:30ms."
        ),
    ] = "",
) -> int:
    """Advise a method, and predict step time, traffic and memory, without training.

    For a script, `thinwire share train.py` says after its first steps whether a second PC can help.

    thinwire plan --model resnet50 --optimizer sgd --nodes 4 --link 1gbit

    thinwire plan --model Qwen/Qwen2.5-0.5B+lora16 --batch 2 --gpu rtx3090 --nodes 2 --link 50mbit

    thinwire plan two-sites --params 25.6M --step-time 0.2s --steps 20k --plot steps.svg

    thinwire plan rented.toml --model bert-base --target price --samples 10M --deadline "3 h"

    thinwire plan office --task digits --pilot --write plan.toml

    thinwire plan --model resnet50 --link 1gbit --scale 2,8,32,128,1000,10000 --plot scale.svg
    """
    options = dict(locals())
    _refuse_script(where or model)
    _refuse_unused(options)
    check_output("--plot", plot, "plan", ".svg")
    if pilot:
        from thinwire._base.forks import start_server

        start_server()  # imports torch for its processes while this one plans
        options |= {"task": task or "digits", "simulate": True}
    from thinwire.api.plan import Planning, Question, check_new
    from thinwire.planner import render

    options["cluster"] = where or cluster
    question = Question(**{key: options[key] for key in vars(Question())})
    if coded:
        return _coded(question, widths, pauses, as_json)
    if scale:
        return _scale(question, scale, plot, as_json)
    if write is not None:
        check_new(write)
    asked = Planning(question)
    slow_down = asked.slack(slack, slack_idle) if slack else None
    train = asked.pilot(pilot_steps, pilot_best, pilot_seed or 0, set_ or []) if pilot else None
    needed = True if (slack or write) and simulate is None else None
    try:
        with Console(stderr=True).status("planning ...") as status:
            found = asked.answer(needed, lambda text: status.update(Text(text)))
    except KeyboardInterrupt:
        if not as_json:
            page(NARROW).print(render.plan_report(asked.answer(simulate=False)), crop=False)
        raise
    told, more, piloted = found.to_dict(), [], None
    if slow_down:
        told["slack"] = slow_down(found)
        more.append(render.slack_report(told["slack"]))
    if train:
        piloted = train(found)
        told["pilot"] = piloted.to_dict()
        more.append(render.pilot_report(piloted))
    if plot is not None:
        asked.save_plot(plot, found, piloted)
    if write is not None:
        command, notes = asked.write(found, write)
        more += [Text(), render.unbroken(f"Run it: {command}"), *(Text(f"- {n}") for n in notes)]
    _show(told if as_json else render.plan_report(found, *more))
    return 130 if piloted and piloted.stopped else 0


def _refuse_script(name: str) -> None:
    if name.lower().endswith((".py", ".ipynb")):
        raise InputError(
            "plan takes a description of a model, and runs no script. After its first steps, this "
            f"says whether a second PC can help: {command_line(['thinwire', 'share', name])}"
        )


def _refuse_unused(options: dict[str, Any]) -> None:
    defaults = inspect.signature(plan).parameters
    given = {key for key, value in options.items() if value not in (defaults[key].default, [])}
    simulated = "target methods slack pilot"
    advice = f"{simulated} samples steps deadline layer_times write simulate"
    job = "params step_time task density accumulate every optimizer precision"
    for applies, when, keys in (
        ("where" in given, f"beside the cluster {options['where']}", "cluster"),
        ("pilot" not in given, "without --pilot", "pilot_steps pilot_best pilot_seed set_"),
        ("pilot" not in given and given & {"model", "params"},
         "beside --model or --params without --pilot", "task"),
        (not given & {"task", "pilot"}, "without --task or --pilot", "data"),
        ("slack" not in given, "without --slack", "slack_idle"),
        ("coded" in given, "with --coded", f"{advice} scale plot {job}"),
        ("coded" not in given, "without --coded", "widths pauses"),
        ("scale" in given, "with --scale", advice),
        (options["simulate"] is False, "with --no-simulate", simulated),
    ):  # fmt: skip
        for key in keys.split():
            if applies and key in given:
                name = "no-" * (options[key] is False) + key.strip("_").replace("_", "-")
                raise InputError(f"--{name} has no effect {when}")


def _show(answer: dict[str, Any] | RenderableType, assumed: Sequence[str] = ()) -> int:
    if isinstance(answer, dict):
        print(json.dumps({"schema": 1, **answer}, indent=2))
    else:
        page(NARROW).print(
            Group(answer, *(Text(f"Assumed: {s}", "dim") for s in assumed)), crop=False
        )
    return 0


def _scale(question: Question, sizes: str, plot: Path | None, as_json: bool) -> int:
    from thinwire.api.plan import save_scale_plot, scaled
    from thinwire.planner import scale_table

    try:
        numbers = [parse_count(size) for size in sizes.split(",")]
    except InputError as error:
        raise InputError(
            f"--scale {sizes}: {error}; give numbers of workers, such as 2,8,64,1000"
        ) from None
    if plot is not None and len(set(numbers)) < 2:
        raise InputError(f"--plot with --scale {sizes}: a line needs two different numbers or more")
    title, assumed, found = scaled(question, numbers)
    results = []
    with Console(stderr=True).status("simulating ...") as status:
        for each in found:
            results.append(each)
            status.update(f"simulating ... {each.method} on {each.size:,} workers done")
    if plot is not None:
        save_scale_plot(plot, title, results)
    told = {"scaled": [asdict(each) for each in results]}
    return _show(told if as_json else scale_table(results, title), assumed)


def _coded(question: Question, widths: str, pauses: str, as_json: bool) -> int:
    from thinwire.api.plan import coded
    from thinwire.planner.render import coding_table

    with Console(stderr=True).status("simulating ..."):
        title, assumed, found = coded(question, widths, pauses)
    told = {"answer": found.answer, "pays": found.pays, "assumptions": assumed, **asdict(found)}
    shown = Group(Text(title), coding_table(found), Text(found.answer, "bold"))
    return _show(told if as_json else shown, assumed)
