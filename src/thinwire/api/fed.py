"""The work behind `thinwire fed`, and its tables.

Each function imports what it alone needs: torch, Pillow or Flower.
"""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from thinwire._base.folders import Stopped, claim_folder
from thinwire._base.interrupts import handling
from thinwire._base.outputs import Outputs, check_output, refuse_existing
from thinwire._base.system.files import lock
from thinwire.cluster import load_cluster
from thinwire.errors import InputError
from thinwire.extras import needs
from thinwire.report.table import Table
from thinwire.wire._invitations.address import Address

if TYPE_CHECKING:
    from thinwire.vision import ImageSet
    from thinwire.vision.metrics import Scores

MAX_ROWS = 25

GRACE = 60.0
"""Seconds for which a site that has disconnected is awaited, by default."""

SKIN_OPTIONS = ("secure", "epsilon", "delta", "min_sites", "classes")

_SIGN_OFF = {signal.SIGTERM: signal.default_int_handler}
"""SIGTERM acts as Ctrl-C does, so that a site signs off."""


def train(
    path: Path | None = None,
    *,
    cluster: str | None = None,
    device: str = "auto",
    out: Path | None = None,
    **options: Any,
) -> Path:
    """Simulate a federated training with the options of `train_images`; returns its run folder.

    Raises:
        Stopped: the user stopped it. A call with that folder as `out` resumes it.
    """
    from thinwire._base.devices import choose_device

    with needs("pillow", "thinwire fed train"):
        from thinwire.federated.study import train_images

    if options.get("epsilon") is not None:
        _check_beside_epsilon(path, options)
    folder = claim_folder(out, "fed")
    try:
        machines = load_cluster(cluster) if cluster else None
        train_images(path, cluster=machines, device=choose_device(device), out=folder, **options)
    except KeyboardInterrupt:
        raise Stopped(folder) from None
    finally:
        if out is None and not any(folder.iterdir()):
            folder.rmdir()
    return folder


def _check_beside_epsilon(path: Path | None, options: dict[str, Any]) -> None:
    from thinwire.federated.settings import Settings
    from thinwire.federated.summed import check_typed

    model = {**({} if path else {"model": "small"}), **(options.get("model") or {})}
    rounds = {key: x for key, x in options.items() if key in vars(Settings()) and x is not None}
    check_typed(options.get("task"), model, rounds)


@handling(_SIGN_OFF)
def serve(
    address: Address,
    out: Path,
    *,
    keys: Path | None = None,
    clients: int | None = None,
    wait: float = 3600,
    grace: float = GRACE,
    task: str | None = None,
    model: dict[str, Any] | None = None,
    rounds: dict[str, Any] | None = None,
    skin: dict[str, str] | None = None,
    personalize: int = 0,
    personal_lr: float | None = None,
    classes: Sequence[str] = (),
    say: Callable[[str], None] = lambda text: None,
) -> dict[str, Scores] | None:
    """Coordinate a real federated run until its end; returns the scores by site, if it has any.

    Args:
        address: to listen on.
        out: the folder for the model. A run that is there resumes.
        keys: the server's key file; needed off loopback.
        clients: sites to wait for; by default all that have keys, or 2.
        wait: seconds for sites to connect, prepare and score.
        grace: seconds for a site that has disconnected to come back; at most `wait`.
        task: by default the first that the sites have labels for.
        model: fields of `ModelSettings`.
        rounds: fields of `federated.Settings`. The skin app takes only those of `SKIN_OPTIONS`.
            Without `secure`, a new run of three or more sites takes secure aggregation if it can.
        skin: the settings of the skin app, which then runs instead of the vision app.
        personalize: epochs for which each site then fine-tunes the model, which it keeps to itself.
        personal_lr: their learning rate; by default that of the first round.
        classes: with epsilon, the model's classes. The sites then don't name theirs.
        say: takes the progress.
    """
    from thinwire.federated.flower.keys import ServerKeys, read_keys
    from thinwire.federated.flower.rounds import Coordinator, stored_choice
    from thinwire.federated.flower.sites import Sites
    from thinwire.federated.flower.transport import check_local, superlink
    from thinwire.federated.settings import Settings
    from thinwire.federated.summed import terms_of

    settings = Settings(**rounds or {})
    secrets = read_keys(keys, ServerKeys) if keys else None
    clients = clients or (len(secrets.sites) if secrets else max(2, settings.min_sites))
    if secrets and clients > len(secrets.sites):
        raise InputError(f"--clients {clients}: {keys} has keys for {len(secrets.sites)} sites")
    if keys is None:
        check_local(address)
    num_sites = len(secrets.sites) if secrets else clients
    stored = stored_choice(out) if skin is None else None
    rounds, on_secure = _choose_secure(rounds or {}, stored, num_sites, clients)
    settings = Settings(**rounds)
    settings.check_clients(clients)
    if skin is not None:
        from thinwire.skin import deployed

        if personalize or personal_lr is not None:
            raise InputError("personalize is for the vision app: skin has one model for all")
        deployed.check(skin)
        deployed.check_privacy(settings, clients, out, classes)
        app, terms = "skin", terms_of(settings, clients, "", classes)

        def run(sites: Sites) -> dict[str, Scores] | None:
            sites.closed = True
            return deployed.serve(sites, skin, out, say, settings, sites.names, classes)
    else:
        coordinator = Coordinator(
            out, task, model or {}, rounds, clients, personalize, personal_lr, classes
        )
        app, terms, run = "vision", coordinator.terms, coordinator.run
    terms.summary()  # a budget that can't be met fails now
    with superlink(address, secrets) as link, _own_folder(out):
        say(f"Listening on {link.address} ({'TLS' if keys else 'this machine only'})")
        example = (
            f"HOST:{link.address.port} PATH --keys NAME.key" if keys else f"{link.address} PATH"
        )
        say(f"Waiting for {clients} of: thinwire fed client {example}")
        if on_secure:
            say(on_secure)
        if terms.secure and clients == 2:
            say("Warning: in a sum of two sites, each can work out the other's values")
        connected = Sites(link, app, say, wait, grace, terms)
        connected.wait_for(clients)
        scores = run(connected)
        connected.stop()
    return scores


def _choose_secure(
    rounds: dict[str, Any], stored: dict[str, bool] | None, num_sites: int, clients: int
) -> tuple[dict[str, Any], str]:
    """The settings with the choice of secure aggregation, and the line that explains it.

    Args:
        rounds: the settings that the user has given.
        stored: the choice of the run that is resumed, if one is.
        num_sites: the sites that may take part.
        clients: the sites with which the run begins.
    """
    from thinwire.federated.settings import SECURE_FROM, Settings

    others = {key: value for key, value in rounds.items() if key != "secure"}
    asked = rounds.get("secure")
    if stored is not None:
        was_secure = stored.get("secure", False)
        if asked not in (None, was_secure):
            return rounds, ""  # the checkpoint refuses this
        if was_secure:
            return others | stored, ""
        why = "the stored run began without it"
        rounds = others | stored
    elif asked is not None:
        why = "" if asked else "--no-secure turns it off"
    elif num_sites < SECURE_FROM:
        why = ""
    elif clients == 1:
        why = "--clients 1 allows a round of one site"
    elif not (why := Settings(**others).against_secure()):
        line = "Secure aggregation is on, so the server sees only sums. --no-secure turns it off"
        return others | {"secure": True}, line
    return rounds, f"No secure aggregation: {why}" if why and num_sites >= SECURE_FROM else ""


@handling(_SIGN_OFF)
def join(
    server: Address,
    path: Path,
    *,
    keys: Path | None = None,
    name: str | None = None,
    out: Path | None = None,
    device: str = "auto",
    model: str | None = None,
    wait: float = 3600,
    secure: bool = False,
    epsilon: float | None = None,
    delta: float | None = None,
    read: Callable[..., ImageSet] | None = None,
    columns: dict[str, Any] | None = None,
    min_sites: int | None = None,
    own_noise: bool = False,
    accept_disclosure: bool = False,
    dry_run: bool = False,
    confirm: Callable[[str], bool] | None = None,
    say: Callable[[str], None] = lambda text: None,
) -> None:
    """Train for a server on the images at `path`, until its run ends.

    The arguments are the options of `thinwire fed client`. `confirm` puts a question to the site's
    staff, `read` replaces `read_images`, and `say` takes the progress.
    """
    from thinwire._base.devices import choose_device
    from thinwire.federated.flower.keys import SiteKeys, read_keys
    from thinwire.federated.flower.site import MODELS, Site
    from thinwire.federated.flower.sites import attend
    from thinwire.federated.flower.transport import SuperNode, check_local
    from thinwire.federated.privacy.gate import Gate
    from thinwire.federated.privacy.ledger import Ledger
    from thinwire.federated.privacy.ledger_files import ledger_file
    from thinwire.federated.privacy.patients import on_own_scales
    from thinwire.federated.privacy.terms import Limits, Terms
    from thinwire.vision import read_images
    from thinwire.vision.images import RULES
    from thinwire.vision.usage import check_some_task

    limits = Limits(
        secure=secure,
        epsilon=epsilon,
        delta=Limits.delta if delta is None else delta,
        min_sites=min_sites,
        own_noise=own_noise,
        accept_disclosure=accept_disclosure,
    )
    if dry_run and confirm:
        raise InputError("--confirm has no effect with --dry-run, which sends nothing")
    if name is not None:
        _check_name(name)
    secrets = read_keys(keys, SiteKeys) if keys else None
    if keys is None and not dry_run:
        check_local(server)
    device = str(choose_device(device))
    own_name = Path(os.path.abspath(path)).name if path.is_dir() else path.stem
    name = secrets.name if secrets else name or own_name
    folder = out or Path(f"runs/site-{name}")
    has_served = any((folder / sign).exists() for sign in (".lock", "sent.jsonl"))
    if not (dry_run or has_served):
        refuse_existing("--out", folder, MODELS)

    def read_by(rules: int) -> ImageSet:
        options = dict(columns or {})
        if rules < RULES and (columns is not None or not read):  # an own `read` may take only PATH
            options["rules"] = rules
        return on_own_scales((read or read_images)(path, **options))

    try:
        check_some_task(images := read_by(RULES))
    except InputError:
        if not (folder / "sent.jsonl").exists():
            raise
        # The server may resume a run of an earlier version. A new run is refused once it is known.
        for rules in range(RULES - 1, 1, -1):
            with suppress(InputError):
                check_some_task(images := read_by(rules))
                break
        else:
            raise
    _check_name(name)
    ledger, offered = Ledger(ledger_file(name)), Terms()
    if dry_run:
        from thinwire.federated.flower.preview import preview
        from thinwire.skin.fields import declared

        say("\n".join([*images.warnings(), *preview(images, name, limits, ledger, declared)]))
        return
    paths = [record.path for record in images]
    gate = Gate(name, paths, limits, ledger, folder / "sent.jsonl", say, confirm)

    @cache
    def site_of(app: str) -> Any:
        if app == "skin":
            from thinwire.skin.folds import check_images
            from thinwire.skin.site import ClinicSite

            check_images(images if images.rules == RULES else read_by(RULES))
            return ClinicSite(images, device, model, say, gate, read_by)
        return Site(
            images,
            folder,
            device,
            model,
            say,
            gate,
            lambda: read_images(path, legacy=True),
            read_by,
        )

    def greet(app: str, terms: Terms, hello: dict[str, Any]) -> None:
        nonlocal offered
        gate.announce(offered := terms, site_of(app).declare(terms))
        gate.record("hello", hello)

    with _own_folder(folder):
        say("\n".join([*images.warnings(), f"{name}: {len(images):,} images ({images.layout})"]))
        node = SuperNode(server, secrets, folder / ".session")
        attend(node, name, lambda app, request: site_of(app).answer(request), say, wait, greet)
        if offered.budget:
            spent = ledger.spent(limits.delta)
            say(f"All runs on these images have spent ε = {spent:.3g} at δ = {limits.delta:g}")


def _check_name(name: str) -> None:
    """A site's name becomes that of a folder, and a row in the server's tables."""
    if (
        name == "all sites"
        or not (0 < len(name) <= 64 and name.isprintable())
        or {*name} & {*"/\\"}
    ):
        raise InputError(
            f"the site name {name!r} can't be used: give --name, of 1 to 64 characters, no slash"
        )


def predict(
    folder: Path, images: Sequence[Path], device: str = "auto", **options: Any
) -> Iterator[dict[str, Any]]:
    """The results of `federated.predicting.predict`, with its options."""
    from thinwire._base.devices import choose_device

    with needs("pillow", "thinwire fed predict"):
        from thinwire.federated import predicting

    return predicting.predict(folder, images, str(choose_device(device)), **options)


@contextmanager
def _own_folder(folder: Path) -> Iterator[None]:
    """Make the folder, and keep other servers and clients out of it."""
    with ExitStack() as stack:
        try:
            folder.mkdir(parents=True, exist_ok=True)
            lock(stack.enter_context((folder / ".lock").open("ab")).fileno())
        except BlockingIOError:
            raise InputError(f"{folder} is in use by another process: give another --out") from None
        except OSError as error:
            raise InputError(f"--out {folder} cannot be written: {error.strerror}") from None
        yield


def read_for_manifest(
    read: Callable[[], ImageSet], path: Path, file: Path, task: str | None
) -> ImageSet:
    """Write what `read` makes of `path` as a manifest. A refused layout gives one to fill in."""
    from thinwire.vision import ImageSet, image_files
    from thinwire.vision._manifest_writer import write_manifest
    from thinwire.vision.images import TO_MANIFEST, LayoutError

    check_output("--manifest", file, None)
    try:
        images = read()
    except LayoutError as error:
        root = path if path.is_dir() else path.parent
        if not (files := image_files([root.absolute()])):
            raise
        write_manifest(ImageSet(root.absolute(), "", (), unlabelled=tuple(files)), file)
        written = f"{file} now lists the {len(files):,} images without labels. Fill them in"
        raise InputError(str(error).replace(TO_MANIFEST, written)) from None
    images.for_task(task or images.tasks[0])
    write_manifest(images, file, task)
    return images


def save_picture(images: ImageSet, summary: dict[str, Any], path: Path) -> None:
    """Draw samples, and the split of a `vision.summary.summarize`."""
    from thinwire.vision.summary import draw_summary

    try:
        with Outputs("--picture", path.parent, "fed data").writing(path.name):
            draw_summary(images.for_task(summary["task"]), summary, path)
    except OSError as error:
        raise InputError(f"--picture {path}: cannot be written: {error.strerror}") from None


def classes_table(summary: dict[str, Any]) -> Table:
    """A row for each class that occurs, with its count in each split."""
    from thinwire.vision.summary import UNITS

    splits = summary["splits"]
    names = [n for n in summary["class_names"] if any(s["by_class"][n] for s in splits.values())]
    rows = [[name, *(part["by_class"][name] for part in splits.values())] for name in names]
    return _counts_table([f"{UNITS[summary['task']]} by class", *splits], rows)


def clients_table(summary: dict[str, Any]) -> Table:
    """A row for each client, with its three largest classes."""
    rows = []
    for name, part in summary["clients"].items():
        counts = part["by_class"]
        most = ", ".join(
            f"{label} {100 * n / counts.total():.0f} %" for label, n in counts.most_common(3)
        )
        rows.append([name, part["images"], most])
    return _counts_table(["client", "training images", "largest classes"], rows)


def _counts_table(header: list[str], rows: list[list[Any]]) -> Table:
    table = Table()
    for i, name in enumerate(header):
        table.add_column(name, justify="right" if rows and isinstance(rows[0][i], int) else "left")
    for row in rows[:MAX_ROWS]:
        table.add_row(*(f"{cell:,}" if isinstance(cell, int) else cell for cell in row))
    if len(rows) > MAX_ROWS:
        table.caption = f"{len(rows) - MAX_ROWS:,} more in --json"
    return table


def scores_table(scores: dict[str, Scores], only: Sequence[str] = ()) -> Table:
    """A row for each site that `serve` has scored. `only` is the second of `closing_lines`."""
    from thinwire.federated.flower import results

    return results.scores_table(scores, only)


def answers_of_run(out: Path) -> Table | None:
    """The scores under both rules for answering, if `serve` has scored a classifier."""
    from thinwire.report.scores import answers_table

    answers = json.loads((out / "results.json").read_bytes()).get("answers")
    return answers_table(answers) if answers else None


def score_tables(results: dict[str, Any]) -> list[tuple[str, str, Table]]:
    """The tables of a result of `_scoring.score`, each with its title and a sentence."""
    from thinwire.report._scored import sections

    return list(sections(results, page=False))


def closing_lines(out: Path) -> tuple[list[str], list[str]]:
    """The summary of the run in `out`; and the sites that were scored, if some weren't."""
    results = json.loads((out / "results.json").read_bytes())
    scored = results["scored_by"]
    return results["summary"], scored if set(results["sites"]) - set(scored) else []
