"""`thinwire fed train`, and the options that it shares with `thinwire fed server`."""

from __future__ import annotations

import contextlib
import functools
import inspect
import shlex
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

if TYPE_CHECKING:
    from rich.console import Console

_OPTIONS: dict[str, dict[str, tuple[type, str]]] = {
    "Model": {
        "model": (
            str,
            "A timm name (default resnet18), a folder, `torchvision:NAME`, `module:function`, "
            "or small, which needs no download.",
        ),
        "size": (int, "Side of the input in pixels; default: the model's own."),
        "pretrained": (bool, "Start from pretrained weights (the default)."),
        "frozen": (bool, "Train and send only the head; the default if pretrained."),
        "augment": (str, "none (default), flip or strong."),
    },
    "Rounds": {
        "rounds": (int, "Steps of the server; default 20."),
        "per_round": (int, "Clients that train at a time; default: all."),
        "deadline": (float, "Seconds after which a client is left out of a round."),
        "up": (str, "Compress uploads: `topk:0.01`, `randk:0.1`, sign, int8, fp16 or bf16."),
        "down": (str, "Compress downloads, likewise."),
        "seed": (int, "Of the split, the model and the batches; default 0."),
    },
    "Variants of FedAvg": {
        "proximal": (float, "FedProx: the pull toward the global model, such as 0.01."),
        "server": (str, "mean (default), momentum (FedAvgM), nesterov or adam (FedAdam)."),
        "server_lr": (float, "Default 1; 0.7 for nesterov, 0.01 for adam."),
        "server_momentum": (float, "Default 0.9."),
        "share": (str, "all (default), no-norm (FedBN) or head."),
        "buffer": (int, "FedBuff: step after so many updates, without waiting for the rest."),
    },
    "Local training (defaults depend on the model)": {
        "epochs": (int, "Passes over a client's images in a round."),
        "steps": (int, "Steps in a round, instead of epochs."),
        "batch": (int, "Images in a step."),
        "optimizer": (str, "sgd, adam or adamw."),
        "lr": (float, "Learning rate."),
        "decay": (str, "Of the learning rate over the rounds: none, cosine or linear."),
        "momentum": (float, "Of sgd."),
        "weight_decay": (float, "Weight decay."),
        "clip": (float, "Largest gradient norm; 0 is no limit."),
    },
}


def with_training_options(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options above. It gets those that were typed as two dicts: `model` has
    fields of `ModelSettings`, and `rounds` fields of `federated.Settings`."""
    own = inspect.signature(command, eval_str=True).parameters
    added = [
        inspect.Parameter(
            name,
            inspect.Parameter.KEYWORD_ONLY,
            default=typer.Option(None, help=text, rich_help_panel=panel, show_default=False),
            annotation=kind | None,
        )
        for panel, options in _OPTIONS.items()
        for name, (kind, text) in options.items()
    ]

    @functools.wraps(command)
    def run(**values: Any) -> None:
        given = {p.name: value for p in added if (value := values.pop(p.name)) is not None}
        model = {key: given.pop(key) for key in _OPTIONS["Model"] if key in given}
        command(**values, model=model, rounds=given)

    parameters = [p for name, p in own.items() if name not in ("model", "rounds")] + added
    vars(run)["__signature__"] = inspect.Signature(parameters)
    run.__annotations__ = {p.name: p.annotation for p in parameters}
    return run


def add_to(group: typer.Typer) -> None:
    """Add the verb to `thinwire fed`."""
    group.command("train")(_train)


@with_training_options
def _train(
    path: Annotated[
        Path | None, typer.Argument(help="Images in any layout that `thinwire fed data` reads.")
    ] = None,
    task: Annotated[
        str | None,
        typer.Option(help="classification, segmentation or detection; default: by the labels."),
    ] = None,
    split: Annotated[
        str,
        typer.Option(
            help="iid, `dirichlet:0.5`, `classes:2`, `column:NAME`, folder or a JSON file. "
            "auto takes the clients that the data name, or else iid."
        ),
    ] = "auto",
    clients: Annotated[int | None, typer.Option(help="How many to draw; default 4.")] = None,
    cluster: Annotated[
        str | None,
        typer.Option(help="A cluster file or preset; default: 10 Mbit/s up and 50 down a client."),
    ] = None,
    baselines: Annotated[str, typer.Option(help="What else to train, or none.")] = "central,alone",
    eval_every: Annotated[
        int | None, typer.Option(min=0, help="Rounds between tests; default: a tenth of all.")
    ] = None,
    device: Annotated[str, typer.Option(help="cpu, cuda, mps or auto.")] = "auto",
    out: Annotated[
        Path | None, typer.Option(help="Folder for report and model; a run in it is resumed.")
    ] = None,
    *,
    model: dict[str, Any],
    rounds: dict[str, Any],
) -> None:
    """Simulate federated training, beside central training and each client alone.

    The training is real, and its time comes from the cluster description. It leaves a report and
    a model that loads without thinwire. Without PATH it trains on the digits that ship with it.

    Example: `thinwire fed train photos --clients 8 --split dirichlet:0.5 --up topk:0.01`
    """
    from thinwire._base.printing import page, progress
    from thinwire.cluster import load_cluster
    from thinwire.extras import needs
    from thinwire.report import render
    from thinwire.run.devices import choose_device
    from thinwire.run.folders import claim_folder

    with needs("pillow", "thinwire fed train"):
        from thinwire.federated.study import train_images

    console, folder = progress(), claim_folder(out, "fed")
    say = functools.partial(console.print, markup=False, highlight=False, soft_wrap=True)
    try:
        with _display(console) as show:
            train_images(
                path,
                task=task,
                model=model,
                split=split,
                clients=clients,
                baselines=set(baselines.replace(",", " ").split()) - {"none"},
                cluster=load_cluster(cluster) if cluster else None,
                device=choose_device(device),
                out=folder,
                eval_every=eval_every,
                progress=show,
                warn=say,
                **rounds,
            )
    except KeyboardInterrupt:
        say(f"To resume, repeat the command with --out {shlex.quote(str(folder))}")
        raise
    finally:
        if out is None and not any(folder.iterdir()):
            folder.rmdir()
    render(folder, console=page())
    print(f"Model: {folder / 'model'}")


@contextlib.contextmanager
def _display(console: Console) -> Iterator[Callable[[str, int, int, str], None]]:
    """A bar for each stage on a terminal; elsewhere a line at its end and every ten seconds."""
    from rich import progress

    bars = progress.Progress(
        progress.TextColumn("{task.description}", markup=False),
        progress.BarColumn(),
        progress.MofNCompleteColumn(),
        progress.TimeRemainingColumn(elapsed_when_finished=True),
        progress.TextColumn("{task.fields[remark]}", markup=False),
        console=console,
        disable=not console.is_terminal,
        speed_estimate_period=3600,
    )
    stages, printed = {}, time.monotonic()

    def show(stage: str, done: int, total: int, remark: str) -> None:
        nonlocal printed
        if stage not in stages:
            stages[stage] = bars.add_task(stage, total=total, remark="")
        bars.update(stages[stage], completed=done, remark=remark)
        if bars.disable and (done == total or time.monotonic() > printed + 10):
            console.out(f"{stage}: {done}/{total} {remark}".rstrip(), highlight=False)
            printed = time.monotonic()

    with bars:
        yield show
