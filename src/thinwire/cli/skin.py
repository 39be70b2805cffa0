"""The verbs of `thinwire skin`."""

from __future__ import annotations

import json
import os
import shlex
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from thinwire._base import printing
from thinwire.cli.everyday import PANEL
from thinwire.errors import InputError
from thinwire.skin.progress import shown
from thinwire.skin.settings import NOTICE, FineTuning, check_packages, members_of

_TUNING = "Fine-tuning"
Folder = Annotated[Path, typer.Argument(help="What `thinwire skin train --out` wrote.")]
Device = Annotated[str, typer.Option(help="cpu, cuda, cuda:1, mps; auto takes a GPU if it can.")]


def add_to(app: typer.Typer) -> None:
    """Add the verbs to the command line."""
    group = typer.Typer(
        no_args_is_help=True,
        rich_markup_mode="markdown",
        help=f"Train and try a skin-disease classifier on your images.\n\n{NOTICE}",
    )
    for verb in (train, predict, page):
        group.command(epilog=NOTICE)(verb)
    app.add_typer(group, name="skin", rich_help_panel=PANEL)


def _tuning_option(name: str, text: str) -> Any:
    default = str(getattr(FineTuning, name))
    return typer.Option(help=text, show_default=default, rich_help_panel=_TUNING)


def train(
    data: Annotated[
        Path,
        typer.Argument(
            help="Class folders, or a CSV with image and label, and optionally split, patient, "
            "clinic, mask and x0, y0, x1, y1. HAM10000 and ISIC work as they come."
        ),
    ],
    out: Annotated[Path, typer.Option(metavar="FOLDER", help="For the model and its report.")],
    ensemble: Annotated[
        str | None,
        typer.Option(
            metavar="small|default", help="ResNet-18 alone, or with ResNet-50 and DINOv2."
        ),
    ] = None,
    backbone: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME@SIZE",
            help="Your own ensemble; repeat it for each timm name, Hugging Face name or folder.",
        ),
    ] = None,
    clinic: Annotated[
        str | None,
        typer.Option(
            metavar="COLUMN",
            help="Simulate a clinic for each value of this column; `none` turns that off.",
            show_default="the data's clinic column",
        ),
    ] = None,
    seed: Annotated[int, typer.Option(min=0, max=2**32, help="Of folds and fine-tuning.")] = 0,
    device: Device = "auto",
    fine_tune: Annotated[
        bool,
        typer.Option(
            "--fine-tune",
            help="Train the backbones too. Under torchrun the ranks share the work.",
            rich_help_panel=_TUNING,
        ),
    ] = False,
    epochs: Annotated[int | None, _tuning_option("epochs", "Passes over the images.")] = None,
    lr: Annotated[float | None, _tuning_option("lr", "Peak rate; ViTs get a tenth.")] = None,
    batch: Annotated[int | None, _tuning_option("batch", "Images per step and rank.")] = None,
    method: Annotated[str | None, _tuning_option("method", "See `thinwire methods`.")] = None,
) -> None:
    """Benchmark pretrained backbones, join them in a calibrated ensemble, and write a report.

    Boxes or masks add a lesion detector. Repeat the command to resume after an interruption.

    Example: `thinwire skin train photos --out model --ensemble small`
    """
    tuning: dict[str, Any] = {"epochs": epochs, "lr": lr, "batch": batch, "method": method}
    tuning = {key: value for key, value in tuning.items() if value is not None}
    if tuning and not fine_tune:
        raise InputError(f"--{next(iter(tuning))} has no effect without --fine-tune")
    members = members_of(ensemble, backbone or [])
    fine_tuning, device = FineTuning(**tuning) if fine_tune else None, _prepare(device)
    from thinwire.skin import training
    from thinwire.vision import read_images

    with shown() as progress:
        results = training.train(
            read_images(data, progress=partial(progress, "Checking images")),
            out,
            members,
            clinic=clinic,
            fine_tuning=fine_tuning,
            seed=seed,
            device=device,
            progress=progress,
        )
    if results:
        _summarize(results, out)


def _summarize(results: dict[str, Any], out: Path) -> None:

    from thinwire.report.table import Table
    from thinwire.report.words import score_words
    from thinwire.skin.report import headline

    rows = {name: row for name, row in results["models"].items() if name not in ("whole", "crop")}
    if "clinics" in results:
        rows["ensemble, federated"] = rows.pop("ensemble")
        rows["ensemble, central"] = {"test": results["central"]}
        rows |= {f"{k} alone": {"test": v["alone"] or {}} for k, v in results["clinics"].items()}
    table = Table("model", "validation AUC", "test AUC", "test balanced accuracy")
    for name, row in rows.items():
        areas = [score_words(row.get(split, {}).get("auc")) for split in ("validation", "test")]
        table.add_row(name, *areas, score_words(row["test"].get("balanced_accuracy"), ".1%"))
    print(*results["notes"], sep="\n")
    printing.page().print(table)
    print(f"{headline(results)}\nReport: {out / 'report.html'}")
    print(f"Try it: thinwire skin page {shlex.quote(str(out))}\n{NOTICE}")


def predict(
    folder: Folder,
    images: Annotated[list[Path], typer.Argument(help="Image files, or folders of them.")],
    json_: Annotated[bool, typer.Option("--json", help="Print a JSON list instead.")] = False,
    device: Device = "auto",
) -> int:
    """Give calibrated probabilities, the lesion's box, and a warning for unfamiliar pictures.

    The answer is the most probable class if all were equally common, so a rare class may be named
    although a common one is more probable.

    Exit codes: 0 all were classified, 1 some could not be read, 2 bad input.
    """
    device = _prepare(device)
    from thinwire.skin.model import load_model
    from thinwire.vision import image_files

    if not (files := image_files(images)):
        raise InputError(f"no images in {', '.join(map(str, images))}")
    results = []
    with shown() as progress:
        for result in load_model(folder, device).predict(files):
            results.append(result)
            if not json_:
                print(_line(result))
            elif len(files) > 100:
                progress("Classifying", len(results), len(files))
    print(json.dumps(results, indent=2) if json_ else NOTICE)
    return int(any("error" in result for result in results))


def _line(result: dict[str, Any]) -> str:
    if "error" in result:
        return f"{result['image']}: error: {result['error']}"
    shares, label = result["probabilities"], result["label"]
    ranked = sorted(shares, key=shares.get, reverse=True)
    listed = ", ".join(f"{name} {shares[name]:.1%}" for name in dict.fromkeys([label, *ranked[:3]]))
    why = "" if label == ranked[0] else " (allowing for its rarity)"
    boxes = "".join(f"; box {box}" for box in result["boxes"])
    warning = f"\n  warning: {result['warning']}" if result["warning"] else ""
    return f"{result['image']}: most like {label}{why}\n  {listed}{boxes}{warning}"


def page(
    folder: Folder,
    port: Annotated[int, typer.Option(min=0, max=65535, help="0 takes a free one.")] = 0,
    device: Device = "auto",
) -> None:
    """Serve a page on which you drop a photo and see its box and probabilities.

    It listens on 127.0.0.1 only, takes photos of up to 100 MB, and keeps nothing.
    """
    device = _prepare(device)
    from thinwire.skin.model import load_model
    from thinwire.skin.page import page_server

    with page_server(load_model(folder, device), port) as server, suppress(KeyboardInterrupt):
        print(f"Open http://127.0.0.1:{server.server_port}/ (Ctrl-C stops)\n{NOTICE}", flush=True)
        server.serve_forever()


def _prepare(asked: str) -> str:
    """Check the optional packages, and choose this process's device."""
    import torch

    from thinwire.run.devices import choose_device

    check_packages()
    device = choose_device(asked, int(os.environ.get("LOCAL_RANK", "0")))
    if device.type != "cpu":
        torch.accelerator.set_device_index(device)
    return str(device)
