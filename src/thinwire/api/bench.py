"""The work behind `thinwire bench`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import torch

from thinwire._base.outputs import check_output, write_output
from thinwire.energy.device import DeviceMeter
from thinwire.errors import InputError
from thinwire.planner.bench import LIST, Card, modes_of, run_list, works
from thinwire.planner.bench.own_model import own_model
from thinwire.planner.bench.render import bench_html
from thinwire.planner.bench.run import select


def measure_device(
    device: str = "",
    *,
    model: str = "",
    batch: int | None = None,
    sequence: int | None = None,
    image: int | None = None,
    only: str = "",
    precisions: Sequence[str] = (),
    modes: Sequence[str] = ("eager",),
    seconds: float | None = None,
    passes: int | None = None,
    quick: bool = False,
    json: Path | None = None,
    html: Path | None = None,
    say: Callable[[str], None] = lambda text: None,
) -> Card:
    """Measure a device, by default the accelerator if there is one, and write its card and page.

    The arguments are the options of `thinwire bench`; `say` takes the progress. For the command's
    figures, call `keep_freed_memory` first.
    """
    job = ["bench", device, model, batch, sequence, image, only]
    check_output("--json", json, job)
    check_output("--html", html, job)
    found = torch.accelerator.current_accelerator(check_available=True)
    try:
        place = torch.device(device) if device else found or torch.device("cpu")
        torch.zeros(1, device=place).item()
    except (RuntimeError, AssertionError, ImportError) as error:
        raise InputError(f"--device {device!r}: {str(error).splitlines()[0]}") from None
    if not model and (batch, sequence, image) != (None, None, None):
        raise InputError("--batch, --sequence and --image have no effect without --model")
    chosen_modes = modes_of(place, precisions or (["fp32"] if quick else []), modes)
    if model:
        say(f"building {model} ...")
    own = own_model(model, batch, sequence, image) if model else None
    if own is not None:
        say(own.title)
    card = run_list(
        works(place, only) if own is None else select(own.works(), only),
        place,
        chosen_modes,
        seconds or (0.4 if quick else 6.0),
        DeviceMeter(place),
        say=say,
        passes=passes or (3 if place.type == "cpu" else 1),
    )
    if own is not None:
        card = replace(card, list_=f"{LIST}, {own.title}", about={**card.about, "model": own.title})
    if json is not None:
        write_output("--json", json, job, card.to_json())
    if html is not None:
        write_output("--html", html, job, bench_html(card))
    return card
