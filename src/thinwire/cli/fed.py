"""The verbs of `thinwire fed`."""

from __future__ import annotations

import functools
import inspect
import json
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.text import Text

from thinwire._base.folders import Stopped
from thinwire._base.outputs import check_output
from thinwire._base.printing import page, printable, progress
from thinwire._base.progress import shown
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
from thinwire.cli.privacy import CLASSES_HELP, ask_staff, class_list
from thinwire.errors import InputError, nearest
from thinwire.wire._invitations.address import Address

if TYPE_CHECKING:
    from thinwire.vision import ImageSet

_PORT = 29700
_APPS = ("vision", "skin")
_PERSONAL = "Personalized models"
_DEVICE = "Compute on cpu, cuda or mps. With auto, a GPU is used if there is one."
_TASK = (
    "Choose classification, findings (several classes an image), detection or segmentation. By "
    "default the labels decide."
)

_OPTIONS: dict[str, dict[str, tuple[type, str]]] = {
    "Model": {
        "model": (
            str,
            "Give a timm name, a Hugging Face name, a folder, `torchvision:NAME`, "
            "`module:function`, or small, which needs no download. The default is resnet18.",
        ),
        "size": (int, "Scale images to this many pixels a side. The default is the model's own."),
        "pretrained": (bool, "Start from pretrained weights. This is the default."),
        "frozen": (
            bool,
            "Train and send only the head. This is the default for a pretrained model.",
        ),
        "augment": (str, "Augment the images: none, flip or strong. The default is none."),
    },
    "Rounds": {
        "rounds": (int, "Train for this many rounds. The default is 20."),
        "averages": (
            int,
            "Average the clients' models this many times in a round, for the same work. The "
            "default is 1, but for a detector's small head it depends on the clients' sizes.",
        ),
        "per_round": (int, "This many clients train at a time. By default all do."),
        "min_sites": (
            int,
            "Stop if a round has fewer sites than this. The default is 2 with --secure, and all "
            "sites with both --secure and --epsilon.",
        ),
        "deadline": (float, "Leave a client out of a round after this many seconds."),
        "up": (str, "Compress uploads with `topk:0.01`, `randk:0.1`, sign, int8, fp16 or bf16."),
        "down": (str, "Compress downloads with one of the codecs of --up."),
        "seed": (int, "This seeds the split, the model and the batches. The default is 0."),
    },
    "Privacy (docs/guides/privacy.md)": {
        "secure": (
            bool,
            "Use secure aggregation: the server sees only the sum of the updates. This is the "
            "default of `fed server` for three or more sites.",
        ),
        "epsilon": (
            float,
            "Give each patient this budget of differential privacy, such as 3. The run then "
            "trains a classifier's head on a frozen backbone, one step a round.",
        ),
        "delta": (float, "This is the δ of that budget. The default is 1e-5."),
        "classes": (str, CLASSES_HELP),
    },
    "Variants of FedAvg": {
        "proximal": (float, "Use FedProx with this pull toward the global model, such as 0.01."),
        "server": (
            str,
            "Choose the server's optimizer: mean, momentum (FedAvgM), nesterov or adam "
            "(FedAdam). The default is mean.",
        ),
        "server_lr": (
            float,
            "Set the server's learning rate. The default is 1, but 0.7 for nesterov and 0.01 "
            "for adam.",
        ),
        "server_momentum": (
            float,
            "Set the momentum of the server's optimizer. The default is 0.9.",
        ),
        "share": (
            str,
            "Choose what the clients share: all, no-norm (FedBN) or head. The default is all.",
        ),
        "buffer": (int, "Use FedBuff: the server steps after this many updates, without waiting."),
        "astw": (
            bool,
            "Use ASTW: clients upload their deep layers in some rounds only, and the server "
            "averages every client's last upload, with less weight for older ones.",
        ),
        "astw_loop": (int, "ASTW repeats its pattern after this many rounds. The default is 15."),
        "astw_deep": (int, "This many rounds of each loop upload all layers. The default is 5."),
        "astw_shallow": (
            float,
            "Every round uploads this share of the trained layers. The default is 0.5.",
        ),
        "astw_fade": (
            float,
            "Divide an upload's weight by this for each round of its age. The default is e/2.",
        ),
    },
    _PERSONAL: {
        "personalize": (
            int,
            "After the rounds, each client fine-tunes the global model on its own images for "
            "this many epochs, and keeps the result. With a frozen backbone it trains its own "
            "head.",
        ),
        "personal_lr": (float, "Fine-tune at this learning rate. The default is that of --lr."),
    },
    "Local training (defaults depend on the model)": {
        "epochs": (int, "A client makes this many passes over its images in a round."),
        "steps": (int, "A client takes this many steps in a round, instead of whole epochs."),
        "batch": (int, "Each step takes this many images."),
        "optimizer": (str, "Choose the clients' optimizer: sgd, adam or adamw."),
        "keep_optimizer": (
            bool,
            "Each client keeps its optimizer's state from round to round. This is the default "
            "for detection.",
        ),
        "lr": (float, "Set the clients' learning rate."),
        "decay": (
            str,
            "Choose how the learning rate decays over the rounds: none, cosine or linear.",
        ),
        "balance": (
            bool,
            "Train a classifier to answer as if all classes were equally common. This is the "
            "default, except for clients that are drawn from even classes.",
        ),
        "momentum": (float, "Set the momentum of the clients' sgd."),
        "weight_decay": (float, "Set the clients' weight decay."),
        "clip": (float, "Clip gradients to this norm. With 0 they are not clipped."),
    },
}


def _with_training_options(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command the options above. It gets those that were typed as two dicts: `model` has
    fields of `ModelSettings`, and `rounds` fields of `federated.Settings` and the options of
    personalized models."""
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
        if "classes" in given:
            given["classes"] = class_list(given["classes"])
        command(**values, model=model, rounds=given)

    parameters = [p for name, p in own.items() if name not in ("model", "rounds")] + added
    vars(run)["__signature__"] = inspect.Signature(parameters)
    run.__annotations__ = {p.name: p.annotation for p in parameters}
    return run


def add_to(app: typer.Typer) -> None:
    """Add the verbs to the command line."""
    group = typer.Typer(
        no_args_is_help=True,
        rich_markup_mode="markdown",
        help="Train one model on images that stay at their sites.",
    )
    for verb in (data, train, server, client, predict, score):
        group.command()(verb)
    app.add_typer(group, name="fed", rich_help_panel="Images")


def data(
    path: Annotated[
        Path, typer.Argument(help="Give a folder, a manifest, or a CSV, COCO or YAML label file.")
    ],
    task: Annotated[str | None, typer.Option(help=_TASK)] = None,
    split: Annotated[
        str | None,
        typer.Option(
            metavar="RULE",
            help="Split by iid, `dirichlet:0.5`, `classes:2`, `column:NAME` or folder.",
        ),
    ] = None,
    clients: Annotated[
        int | None, typer.Option(min=1, help="Split the images among this many clients.")
    ] = None,
    seed: Annotated[int, typer.Option(min=0, help="This seeds the split.")] = 0,
    picture: Annotated[
        Path | None,
        typer.Option(metavar="FILE.png", help="Draw samples and the split in this file."),
    ] = None,
    manifest: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE.csv",
            help="Write what was read as one table, CSV or .xlsx, to check and correct. Reading "
            "that table turns all guessing off.",
        ),
    ] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print JSON, with every flaw.")] = False,
    label: LabelColumn = None,
    image: ImageColumn = None,
    group: GroupColumn = None,
    masks: MaskNames = None,
    patients_per_site: PatientsPerSite = False,
    accept_loss: AcceptLoss = False,
) -> None:
    """Check labelled images: layout, counts, flaws, and the split over clients.

    It reads class folders, images beside masks, CSV, metadata.jsonl, COCO, VOC, YOLO and LabelMe.
    It names every file and column that it doesn't use, and ends with an account of all images. An
    image may have up to 250 megapixels.

    Example: `thinwire fed data photos --split dirichlet:0.5 --clients 8 --picture photos.png`
    """
    check_output("--picture", picture, "fed data", ".png", ".jpg")
    check_output("--manifest", manifest, None, ".csv", ".xlsx")
    from thinwire.api import fed
    from thinwire.vision.splits import column_of
    from thinwire.vision.summary import summarize

    options = chosen(
        label,
        image,
        group,
        masks=masks,
        patients_per_site=patients_per_site,
        accept_loss=accept_loss,
    )
    read = functools.partial(_read_with_progress, path, client=column_of(split), **options)
    images = fed.read_for_manifest(read, path, manifest, task) if manifest else read()
    with shown(transient=True) as show:
        advance = functools.partial(show, "Comparing training and test images")
        summary = summarize(images, task or images.tasks[0], split, clients, seed, advance)
    if json_:
        print(json.dumps(summary))
    else:
        _print_summary(images, summary)
    if manifest:
        blank = f" Its last rows have no labels yet: {images.num_unlabelled:,}."
        _say(
            f"\nManifest: {manifest}.{blank if images.unlabelled else ''} Check it, then run: "
            f"thinwire fed train {quote(str(manifest))} --task {summary['task']}"
        )
    if picture:
        fed.save_picture(images, summary, picture)
        progress().print(f"Picture: {picture}")
    elif not json_:
        progress().print("\nAdd --picture FILE.png to see samples with their labels.")


def _read_with_progress(path: Path, **columns: Any) -> ImageSet:
    """`read_images` with a progress bar on a terminal."""
    from thinwire.vision import read_images

    with shown(transient=True) as show:
        return read_images(path, progress=functools.partial(show, "Checking images"), **columns)


def _print_summary(images: ImageSet, summary: dict[str, Any]) -> None:
    from thinwire.api import fed

    console = page()
    counted = ("images", "classes", "boxes", "masks", "backgrounds", "groups", "skipped")
    console.print(Text(f"Layout: {images.layout}, for {' or '.join(images.tasks)}", "bold"))
    console.print(", ".join(f"{key}: {summary[key]:,}" for key in counted if summary[key]))
    console.print("", fed.classes_table(summary))
    if summary["clients"]:
        console.print("", fed.clients_table(summary))
    if lines := images.warnings(fed.MAX_ROWS, summary["notes"]):
        console.print(Text("\n".join(["", *lines])), soft_wrap=True)
    console.print(Text("\n".join(["", *summary["account"]]), "bold"), soft_wrap=True)


@_with_training_options
def train(
    path: Annotated[
        Path | None,
        typer.Argument(help="Give images in any layout that `thinwire fed data` reads."),
    ] = None,
    task: Annotated[str | None, typer.Option(help=_TASK)] = None,
    split: Annotated[
        str,
        typer.Option(
            help="Split over clients by iid, `dirichlet:0.5`, `classes:2`, `column:NAME`, folder "
            "or a JSON file. With auto, the data's own clients are used, or else iid."
        ),
    ] = "auto",
    clients: Annotated[
        int | None, typer.Option(help="Draw this many clients. The default is 4.")
    ] = None,
    cluster: Annotated[
        str | None,
        typer.Option(
            help="Simulate this cluster file or preset. By default a client has 10 Mbit/s up and "
            "50 down."
        ),
    ] = None,
    baselines: Annotated[
        str, typer.Option(help="Also train these for comparison, or give none.")
    ] = "central,alone",
    eval_every: Annotated[
        int | None,
        typer.Option(
            min=0, help="Test after every so many rounds. By default a run has ten tests."
        ),
    ] = None,
    device: Annotated[str, typer.Option(help=_DEVICE)] = "auto",
    out: Annotated[
        Path | None,
        typer.Option(
            help="Write report and model to this folder, and test images to FOLDER-private.html. "
            "A run in it is resumed."
        ),
    ] = None,
    label: LabelColumn = None,
    image: ImageColumn = None,
    group: GroupColumn = None,
    masks: MaskNames = None,
    patients_per_site: PatientsPerSite = False,
    accept_loss: AcceptLoss = False,
    *,
    model: dict[str, Any],
    rounds: dict[str, Any],
) -> None:
    """Simulate federated training, beside central training and each client alone.

    The training is real, and its time comes from the cluster description. It leaves a report and
    a model that loads without thinwire. Without PATH it trains on the digits that thinwire ships.

    Example: `thinwire fed train photos --clients 8 --split dirichlet:0.5 --up topk:0.01`
    """
    from thinwire.api import fed
    from thinwire.report import render

    console = progress()
    say = functools.partial(console.print, markup=False, highlight=False, soft_wrap=True)
    try:
        with shown(console) as show:
            folder = fed.train(
                path,
                columns=chosen(
                    label,
                    image,
                    group,
                    masks=masks,
                    patients_per_site=patients_per_site,
                    accept_loss=accept_loss,
                ),
                task=task,
                model=model,
                split=split,
                clients=clients,
                baselines=set(baselines.replace(",", " ").split()) - {"none"},
                cluster=cluster,
                device=device,
                out=out,
                eval_every=eval_every,
                progress=show,
                warn=say,
                **rounds,
            )
    except Stopped as stopped:
        say(f"To resume, repeat the command with --out {quote(str(stopped.folder))}")
        raise
    render(folder, console=page())
    _print_model(folder)
    if rounds.get("personalize"):
        print(f"Each client's own model is a folder in {folder / 'personalized'}")


def _print_model(folder: Path) -> None:
    print(f"Model: {folder / 'model'}")
    print(f"Try it: thinwire fed predict {quote(str(folder))} IMAGES")


@_with_training_options
def server(
    clients: Annotated[
        int | None,
        typer.Option(
            min=1, help="Wait for this many sites. The default is all that have keys, or 2."
        ),
    ] = None,
    listen: Annotated[
        str,
        typer.Option(
            metavar="HOST[:PORT]", help="Listen here. Any address but loopback needs --keys."
        ),
    ] = f"127.0.0.1:{_PORT}",
    keys: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Give server.key to use TLS and admit only its sites."),
    ] = None,
    new_keys: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER", help="Write key files for --sites to this folder, and exit."
        ),
    ] = None,
    sites: Annotated[
        str, typer.Option(metavar="NAME,NAME", help="With --new-keys, make keys for these sites.")
    ] = "",
    out: Annotated[
        Path,
        typer.Option(
            metavar="FOLDER", help="Write the model to this folder. A run in it is resumed."
        ),
    ] = Path("runs/fed-server"),
    task: Annotated[str | None, typer.Option(help=_TASK)] = None,
    wait: Annotated[
        float,
        typer.Option(
            min=1, metavar="SECONDS", help="Wait this long for sites to connect, prepare and score."
        ),
    ] = 3600,
    grace: Annotated[
        float,
        typer.Option(
            min=0,
            metavar="SECONDS",
            help="Wait this long for a disconnected site to return, but at most --wait.",
        ),
    ] = 60,
    app: Annotated[
        str, typer.Option(help="Choose vision, or skin for the model of `thinwire skin`.")
    ] = "vision",
    set_: Annotated[
        list[str] | None,
        typer.Option(
            "--set", metavar="KEY=VALUE", help="With --app skin, set ensemble or backbones."
        ),
    ] = None,
    *,
    model: dict[str, Any],
    rounds: dict[str, Any],
) -> None:
    """Coordinate a real federated run over Flower. The server needs no images.

    First make the keys: `thinwire fed server --new-keys keys --sites north,south,east`

    Then start it: `thinwire fed server --listen 0.0.0.0 --keys keys/server.key`
    """
    if new_keys or sites:
        return _write_keys(new_keys, sites, alone=not (keys or model or rounds or task or clients))
    if app not in _APPS:
        raise InputError(f"--app {app}: {nearest(app, _APPS)}")
    from thinwire.api import fed

    if (model or task or rounds.keys() - fed.SKIN_OPTIONS) if app == "skin" else set_:
        raise InputError(
            "--app skin takes only --set, --min-sites and the options of privacy, "
            "and --app vision takes no --set"
        )
    _silence_flower()
    settings = {key: value for key, _, value in (each.partition("=") for each in set_ or ())}
    others = {key: rounds.pop(key) for key in (*_OPTIONS[_PERSONAL], "classes") if key in rounds}
    scores = fed.serve(
        Address.parse(listen, _PORT),
        out,
        keys=keys,
        clients=clients,
        wait=wait,
        grace=grace,
        task=task,
        model=model,
        rounds=rounds,
        skin=settings if app == "skin" else None,
        say=_say,
        **others,
    )
    if scores is not None:
        lines, only = fed.closing_lines(out)
        if scores:
            page().print(fed.scores_table(scores, only))
        if answers := fed.answers_of_run(out):
            page().print(answers)
        print(printable("\n".join(lines)))
        print(f"Report: {out / 'report.html'}\nRounds, and scores by class: {out / 'results.json'}")
        _print_model(out)


def client(
    address: Annotated[str, typer.Argument(help="Give the server's HOST or HOST:PORT.")],
    path: Annotated[Path, typer.Argument(help="Give this site's images, as for `fed data`.")],
    keys: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="Give this site's key file. Any server but loopback needs it."
        ),
    ] = None,
    name: Annotated[
        str | None,
        typer.Option(help="Name the site if it has no --keys. The default is PATH's name."),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="Keep state and models in this folder. The default is runs/site-NAME.",
        ),
    ] = None,
    device: Annotated[str, typer.Option(help=_DEVICE)] = "auto",
    model: Annotated[
        str | None,
        typer.Option(
            help="Load the server's model from this local folder or `module:function`. "
            "For skin, give a folder for each backbone, separated by commas."
        ),
    ] = None,
    wait: Annotated[
        float,
        typer.Option(min=0, metavar="SECONDS", help="Wait this long for a server that is away."),
    ] = 3600,
    secure: Annotated[
        bool, typer.Option("--secure", help="Take part only in a run with secure aggregation.")
    ] = False,
    epsilon: Annotated[
        float | None,
        typer.Option(help="Take part only with a privacy budget, up to this ε over all runs."),
    ] = None,
    delta: Annotated[
        float | None, typer.Option(help="This is the δ of --epsilon. The default is 1e-5.")
    ] = None,
    min_sites: Annotated[
        int | None,
        typer.Option(
            help="Take part only in secure aggregation over at least this many sites, this one "
            "included."
        ),
    ] = None,
    own_noise: Annotated[
        bool,
        typer.Option(
            "--own-noise",
            help="With --epsilon, add all the noise here instead of relying on the other sites.",
        ),
    ] = False,
    accept_disclosure: Annotated[
        bool,
        typer.Option(
            "--accept-disclosure",
            help="Send values although, with those of an earlier run, they reveal a single site's "
            "values to the server. It never lifts a limit on ε.",
        ),
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Print what would leave this site, and contact no server."),
    ] = False,
    confirm: Annotated[
        bool,
        typer.Option(
            "--confirm",
            help="Wait for a yes after the list of what is sent, and after the sites' names and "
            "fingerprint.",
        ),
    ] = False,
    label: LabelColumn = None,
    image: ImageColumn = None,
    group: GroupColumn = None,
    masks: MaskNames = None,
    accept_loss: AcceptLoss = False,
) -> None:
    """Train for a `fed server` on this site's images, which never leave it.

    It prints what it will send before it sends anything, and logs each reply in sent.jsonl.

    Example: `thinwire fed client lab.example.org photos --keys north.key`
    """
    if keys and name:
        raise InputError("--name has no effect with --keys: the key file names the site")
    from thinwire.api import fed

    _silence_flower()
    fed.join(
        Address.parse(address, _PORT),
        path,
        keys=keys,
        name=name,
        out=out,
        device=device,
        model=model,
        wait=wait,
        secure=secure,
        epsilon=epsilon,
        delta=delta,
        read=_read_with_progress,
        columns=chosen(label, image, group, masks=masks, accept_loss=accept_loss),
        min_sites=min_sites,
        own_noise=own_noise,
        accept_disclosure=accept_disclosure,
        dry_run=dry_run,
        confirm=ask_staff if confirm else None,
        say=_say,
    )
    if not dry_run:
        _say("The run has ended")


def predict(
    folder: Annotated[
        Path,
        typer.Argument(
            help="Give the --out of `fed train`, `server` or `client`, or the folder of a "
            "personalized model."
        ),
    ],
    images: Annotated[list[Path], typer.Argument(help="Give image files, or folders of them.")],
    json_: Annotated[bool, typer.Option("--json", help="Print a JSON list instead.")] = False,
    masks: Annotated[
        Path | None,
        typer.Option(
            metavar="FOLDER",
            help="Write a segmenter's masks to this folder, as class numbers. Masks from elsewhere "
            "are never replaced.",
        ),
    ] = None,
    confidence: Annotated[
        float | None,
        typer.Option(
            min=0, max=1, help="Show boxes or findings from this confidence on. The default is 0.5."
        ),
    ] = None,
    device: Annotated[str, typer.Option(help=_DEVICE)] = "auto",
    answer: Answer = None,
) -> int:
    """Give each image's class, findings, areas or boxes, with a model that `fed` trained.

    The exit code is 0 if all images were read, 1 if some could not be read, and 2 for bad input.

    Example: `thinwire fed predict runs/fed-server new-photos`
    """
    from thinwire.api import fed

    results = []
    options = {"masks": masks, "confidence": confidence, "answer": answer}
    for result in fed.predict(folder, images, device, **options):
        results.append(result)
        if not json_:
            print(printable(f"{result['image']}: {_answer(result)}"))
    if caution := next((result["caution"] for result in results if "caution" in result), None):
        _say(f"Warning: {caution}")
    if json_:
        print(json.dumps(results, indent=2))
    return int(any("error" in result for result in results))


def _answer(result: dict[str, Any]) -> str:
    if "error" in result:
        return f"error: {result['error']}"
    if "boxes" in result:
        boxes = [f"{b['label']} {b['confidence']:.0%} at {b['box']}" for b in result["boxes"]]
        return "; ".join(boxes) or "no box"
    shares = result.get("probabilities") or result["areas"]
    if "findings" in result:
        named = [f"{name} {shares[name]:.1%}" for name in result["findings"]]
        first = max(shares, key=shares.get)
        return ", ".join(named) or f"no finding (the likeliest is {first}, {shares[first]:.1%})"
    largest = sorted(shares, key=shares.get, reverse=True)[:3]
    return ", ".join(f"{name} {shares[name]:.1%}" for name in largest)


def _write_keys(folder: Path | None, sites: str, *, alone: bool) -> None:
    from thinwire.federated.flower.keys import new_keys

    names = sites.replace(",", " ").split()
    if not (folder and names and alone):
        raise InputError("give --new-keys FOLDER and --sites NAME,NAME, and no other option")
    new_keys(folder, names)
    kept = quote(str(folder / "server.key"))
    print(f"keep on the server: thinwire fed server --listen 0.0.0.0 --keys {kept}")
    for name in names:
        print(f"move to {name}: thinwire fed client HOST PATH --keys {name}.key")


def _silence_flower() -> None:
    logging.getLogger("flwr").disabled = "FLWR_LOG_LEVEL" not in os.environ


def _say(text: str) -> None:
    progress().print(text)
