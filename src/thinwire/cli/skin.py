"""The verbs of `thinwire skin`."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from thinwire._base import printing
from thinwire._base.progress import shown, silent
from thinwire._base.system.shell import quote
from thinwire.cli._scoring import Answer, score
from thinwire.cli.columns import (
    AcceptLoss,
    GroupColumn,
    ImageColumn,
    LabelColumn,
    MaskNames,
    PatientsPerSite,
    chosen,
)
from thinwire.cli.privacy import CLASSES_HELP, class_list
from thinwire.errors import InputError
from thinwire.skin.settings import (
    NOTICE,
    Detection,
    FineTuning,
    detection_of,
    members_of,
    parse_members,
)

_TUNING, _PRIVACY = "Fine-tuning", "Privacy (docs/guides/privacy.md)"
Folder = Annotated[Path, typer.Argument(help="Give the --out folder of `thinwire skin train`.")]
Device = Annotated[
    str,
    typer.Option(
        help="Compute on cpu, cuda, cuda:1 or mps. With auto, a GPU is used if there is one."
    ),
]


def add_to(app: typer.Typer) -> None:
    """Add the verbs to the command line."""
    group = typer.Typer(
        no_args_is_help=True,
        rich_markup_mode="markdown",
        help=f"Train and try a skin-disease classifier on your images.\n\n{NOTICE}",
    )
    for verb in (train, predict, score, page):
        group.command(epilog=NOTICE)(verb)
    app.add_typer(group, name="skin")


def _tuning_option(name: str, text: str, default: str = "") -> Any:
    default = default or str(getattr(FineTuning, name))
    return typer.Option(help=text, show_default=default, rich_help_panel=_TUNING)


def train(
    data: Annotated[
        Path,
        typer.Argument(
            help="Give class folders, or a CSV with image and label, and optionally split, "
            "patient, clinic, mask and x0, y0, x1, y1. HAM10000 and ISIC work as they come."
        ),
    ],
    out: Annotated[
        Path,
        typer.Option(
            metavar="FOLDER",
            help="Write the model and its report to this folder, and the report with names and "
            "test images to FOLDER-private.html.",
        ),
    ],
    ensemble: Annotated[
        str | None,
        typer.Option(
            metavar="small|default",
            help="The small ensemble has ResNet-18. The default adds ResNet-50 and DINOv2.",
        ),
    ] = None,
    backbone: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME@SIZE",
            help="Build your own ensemble: repeat this for each timm name, Hugging Face name or "
            "folder.",
        ),
    ] = None,
    detector: Annotated[
        str | None,
        typer.Option(
            metavar="NAME@SIZE",
            help="Also train a detector whose boxes have a class and a score, and compare it with "
            "cropping. Give a timm backbone for FCOS, `torchvision:NAME`, or a DETR.",
        ),
    ] = None,
    detector_epochs: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="The detector makes this many passes over the marked images.",
            show_default=str(Detection.epochs),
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
    seed: Annotated[
        int,
        typer.Option(min=0, max=2**32, help="This seeds the folds, fine-tuning and the detector."),
    ] = 0,
    device: Device = "auto",
    secure: Annotated[
        bool,
        typer.Option(
            "--secure",
            help="The simulated clinics send only masked sums.",
            rich_help_panel=_PRIVACY,
        ),
    ] = False,
    epsilon: Annotated[
        float | None,
        typer.Option(
            help="Give each patient this budget of differential privacy, such as 3. The model is "
            "then one linear head, without detector or novelty check.",
            rich_help_panel=_PRIVACY,
        ),
    ] = None,
    delta: Annotated[
        float, typer.Option(help="This is the δ of that budget.", rich_help_panel=_PRIVACY)
    ] = 1e-5,
    classes: Annotated[
        str | None, typer.Option(metavar="NAME,NAME", help=CLASSES_HELP, rich_help_panel=_PRIVACY)
    ] = None,
    fine_tune: Annotated[
        bool,
        typer.Option(
            "--fine-tune",
            help="Train the backbones too. Under torchrun the ranks share the work.",
            rich_help_panel=_TUNING,
        ),
    ] = False,
    add_tuned: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME@SIZE",
            help="Keep the ensemble frozen, and add this backbone to it, fine-tuned. Repeat this "
            "for several. Append `:crop` or `:whole` to train only one view.",
            rich_help_panel=_TUNING,
        ),
    ] = None,
    epochs: Annotated[
        int | None, _tuning_option("epochs", "Make this many passes over the images.")
    ] = None,
    lr: Annotated[
        float | None,
        _tuning_option(
            "lr",
            "Set the peak learning rate. Vision transformers get a tenth of it.",
            "0.001, but 0.0003 for a transformer",
        ),
    ] = None,
    batch: Annotated[
        int | None, _tuning_option("batch", "Each rank takes this many images in a step.")
    ] = None,
    method: Annotated[
        str | None,
        _tuning_option("method", "Synchronize the ranks with this one of `thinwire methods`."),
    ] = None,
    label: LabelColumn = None,
    image: ImageColumn = None,
    group: GroupColumn = None,
    masks: MaskNames = None,
    patients_per_site: PatientsPerSite = False,
    accept_loss: AcceptLoss = False,
) -> None:
    """Benchmark pretrained backbones, join them in a calibrated ensemble, and write a report.

    Boxes or masks add a lesion detector. Repeat the command to resume after an interruption.

    Example: `thinwire skin train photos --out model --ensemble small`
    """
    tuning: dict[str, Any] = {"epochs": epochs, "lr": lr, "batch": batch, "method": method}
    tuning = {key: value for key, value in tuning.items() if value is not None}
    if tuning and not (fine_tune or add_tuned):
        raise InputError(f"--{next(iter(tuning))} has no effect without --fine-tune or --add-tuned")
    if fine_tune and add_tuned:
        raise InputError(
            "--fine-tune trains every backbone, and --add-tuned only the one that it names: "
            "leave one of them out"
        )
    if detector_epochs and detector is None:
        raise InputError("--detector-epochs has no effect without --detector")
    detection = None
    if detector is not None:
        detection = detection_of(detector, detector_epochs or Detection.epochs)
    members = members_of(ensemble, backbone or [])
    fine_tuning = FineTuning(**tuning) if fine_tune or add_tuned else None
    tuned = parse_members(add_tuned or [])
    from thinwire.api import skin

    with _saying_how_to_resume(), shown() as progress:
        results = skin.train(
            data,
            out,
            members,
            device,
            progress,
            columns=chosen(
                label,
                image,
                group,
                masks=masks,
                patients_per_site=patients_per_site,
                accept_loss=accept_loss,
            ),
            clinic=clinic,
            fine_tuning=fine_tuning,
            tuned=tuned,
            detection=detection,
            seed=seed,
            secure=secure,
            epsilon=epsilon,
            delta=delta,
            classes=() if classes is None else class_list(classes),
            say=_say,
        )
    if results:
        from thinwire.skin.report import detector_comparison, headline

        print(printing.printable("\n".join([*results["notes"], *skin.closing_lines(results)])))
        printing.page().print(skin.results_table(results))
        for part in detector_comparison(results):
            if isinstance(part, str):
                print(printing.printable(part))
            else:
                printing.page().print(part)
        print(printing.printable(f"{headline(results)}\nReport: {out / 'report.html'}"))
        if "private_report" in results:
            print(printing.printable(results["private_report"]))
        print(f"Try it: thinwire skin page {quote(str(out))}\n{NOTICE}")


def _say(line: str) -> None:
    print(line, file=sys.stderr)  # the progress bars make room for this, but not for a console


@contextmanager
def _saying_how_to_resume() -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt:
        _say("To resume, repeat the command. The features and checkpoints so far are kept.")
        raise


def predict(
    folder: Folder,
    images: Annotated[list[Path], typer.Argument(help="Give image files, or folders of them.")],
    json_: Annotated[bool, typer.Option("--json", help="Print a JSON list instead.")] = False,
    device: Device = "auto",
    answer: Answer = None,
) -> int:
    """Give calibrated probabilities, the lesion's box, and a warning for unfamiliar pictures.

    By default the answer allows for a class's rarity, so a rare class may be named although a
    common one is more probable.

    The exit code is 0 if all images were read, 1 if some could not be read, and 2 for bad input.
    """
    from thinwire.api import skin

    results = []
    with shown() as progress:
        bars = progress if json_ else silent
        for result in skin.predict(folder, images, device, bars, answer or "balanced"):
            results.append(result)
            if not json_:
                print(printing.printable(_line(result)))
    if caution := next((result["caution"] for result in results if "caution" in result), None):
        printing.progress().print(f"Warning: {caution}")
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
    if "detections" in result:
        found = [f"{b['label']} {b['confidence']:.0%} at {b['box']}" for b in result["detections"]]
        boxes += f"\n  detector: {'; '.join(found) or 'no box'}"
    return f"{result['image']}: most like {label}{why}\n  {listed}{boxes}{warning}"


def page(
    folder: Folder,
    port: Annotated[
        int,
        typer.Option(min=0, max=65535, help="Listen on this port. With 0, a free one is chosen."),
    ] = 0,
    device: Device = "auto",
    answer: Answer = None,
) -> None:
    """Serve a page on which you drop a photo and see its box and probabilities.

    It listens on 127.0.0.1 only, takes photos of up to 100 MB, and keeps nothing.
    """
    from thinwire.api import skin

    server = skin.open_page(folder, port, device, answer or "balanced")
    with server, suppress(KeyboardInterrupt):
        print(f"Open http://127.0.0.1:{server.server_port}/ (Ctrl-C stops)\n{NOTICE}", flush=True)
        server.serve_forever()
