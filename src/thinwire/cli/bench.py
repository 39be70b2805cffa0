"""The verb bench, and bench compare."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from thinwire._base.printing import page
from thinwire.cli._streams import say
from thinwire.errors import InputError


def add_to(app: typer.Typer) -> None:
    """Add the verbs to the command line."""
    group = typer.Typer(invoke_without_command=True, rich_markup_mode="markdown")
    group.callback()(bench)
    group.command()(compare)
    app.add_typer(group, name="bench")


def bench(
    context: typer.Context,
    device: Annotated[
        str, typer.Option(help="The torch device to measure, such as cpu, cuda or cuda:1.")
    ] = "",
    model: Annotated[
        str,
        typer.Option(
            help="Time this model's training and inference instead of the built-in benchmarks. "
            "Give a Hugging Face owner/name or folder, a torchvision name, or "
            "module:function."
        ),
    ] = "",
    batch: Annotated[
        int | None, typer.Option(min=1, help="The batch size for --model. Default: 8.")
    ] = None,
    sequence: Annotated[
        int | None,
        typer.Option(
            min=1, help="The sequence length for --model. Default: as published, at most 1,024."
        ),
    ] = None,
    image: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="The height and width of the images for --model. Default: as published, or 224.",
        ),
    ] = None,
    only: Annotated[
        str,
        typer.Option(
            help="Run only the benchmarks whose name or kind contains one of these words, such as "
            "matmul,LSTM,model. With --model, give training or inference."
        ),
    ] = "",
    precisions: Annotated[
        str,
        typer.Option(
            help="The precisions to measure, separated by commas: fp32, tf32, bf16, fp16. Default: "
            "all that a CUDA or ROCm GPU has hardware for, otherwise fp32."
        ),
    ] = "",
    modes: Annotated[
        str,
        typer.Option(
            help="The modes to measure, separated by commas: eager, and compiled for torch.compile."
        ),
    ] = "eager",
    seconds: Annotated[
        float | None,
        typer.Option(
            min=0.01, max=3600, help="Time each benchmark for this many seconds. Default: 6."
        ),
    ] = None,
    passes: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=100,
            help="Divide each benchmark's seconds among this many passes, and keep the fastest. "
            "Default: 3 on a CPU, otherwise 1.",
        ),
    ] = None,
    quick: Annotated[
        bool,
        typer.Option(
            "--quick",
            help="Default to fp32 and 0.4 s for each benchmark, which takes two minutes on a CPU.",
        ),
    ] = False,
    html: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write a page with plots to this file.")
    ] = None,
    json_: Annotated[
        Path | None,
        typer.Option(
            "--json",
            metavar="FILE",
            help="Write the results to this file, for `bench compare` and `probe --card`.",
        ),
    ] = None,
) -> None:
    """Measure a device's speed and energy, on standard benchmarks or on your own model.

        thinwire bench --quick --json mine.json --html mine.html

        thinwire bench --only model --modes eager,compiled

        thinwire bench --model distilbert/distilgpt2 --batch 1 --sequence 128

        thinwire bench compare mine.json other.json

    Each operation's output is checked before it is timed. Speeds are also shown as a share of the
    roofline, which is the best compute rate and the best memory rate of the same run. A CPU gets
    smaller inputs than an accelerator.

    The exit code is 0 for success, 1 if every benchmark failed, and 2 for wrong input.
    """
    if context.invoked_subcommand is not None:
        given = device, model, batch, sequence, image, only, precisions, seconds, passes, quick
        if any((*given, html, json_, modes != "eager")):
            raise InputError("the options of bench have no effect on bench compare: remove them")
        return
    from thinwire._base.allocator import keep_freed_memory
    from thinwire.api.bench import measure_device
    from thinwire.planner.bench.render import card_report

    keep_freed_memory()  # as in a run; otherwise large results would time the clearing of pages
    card = measure_device(
        device,
        model=model,
        batch=batch,
        sequence=sequence,
        image=image,
        only=only,
        precisions=_names(precisions),
        modes=_names(modes) or [""],
        seconds=seconds,
        passes=passes,
        quick=quick,
        json=json_,
        html=html,
        say=say,
    )
    page().print(card_report(card))
    if not any(row.times for row in card.rows):
        raise typer.Exit(1)


def _names(text: str) -> list[str]:
    return text.replace(",", " ").split()


def compare(
    first: Annotated[Path, typer.Argument(help="A file that `bench --json` wrote.")],
    second: Annotated[Path, typer.Argument(help="The file to compare it with.")],
) -> int:
    """Say by how much the second device is faster, and where that is more than noise.

    thinwire bench compare before.json after.json
    """
    from thinwire.planner.bench import compare as compare_cards
    from thinwire.planner.bench import read_card
    from thinwire.planner.bench.card import median_difference
    from thinwire.planner.bench.render import card_remarks, change_table, differences

    cards = read_card(first), read_card(second)
    changes = compare_cards(*cards)
    print(f"first:  {cards[0].device} ({first})\nsecond: {cards[1].device} ({second})")
    page().print(change_table(changes))
    print(f"The median row differs by {100 * median_difference(changes):.1f} %.")
    for text in differences(*cards):
        print(f"- {text}")
    for path, card in zip((first, second), cards, strict=True):
        for text in card_remarks(card):
            print(f"- {path}: {text}")
    return 0
