"""`thinwire fed server` and `fed client`."""

from __future__ import annotations

import logging
import os
import shlex
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from thinwire._base import posix
from thinwire._base.printing import page, progress
from thinwire.cli.fed_data import read_with_progress
from thinwire.cli.fed_train import with_training_options
from thinwire.errors import InputError, nearest

if TYPE_CHECKING:
    from thinwire.serve.address import Address
    from thinwire.vision.metrics import Scores

_PORT = 29700
_APPS = ("vision", "skin")


def add_to(group: typer.Typer) -> None:
    """Add the verbs to the command line."""
    group.command("server")(_server)
    group.command("client")(_client)


@with_training_options
def _server(
    clients: Annotated[
        int | None,
        typer.Option(min=1, help="Sites to wait for; default: all that have keys, or 2."),
    ] = None,
    listen: Annotated[
        str, typer.Option(metavar="HOST[:PORT]", help="Any address but loopback needs --keys.")
    ] = f"127.0.0.1:{_PORT}",
    keys: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="server.key: TLS, and only its sites may join."),
    ] = None,
    new_keys: Annotated[
        Path | None,
        typer.Option(metavar="FOLDER", help="Write key files for --sites there, and exit."),
    ] = None,
    sites: Annotated[str, typer.Option(metavar="NAME,NAME", help="With --new-keys.")] = "",
    out: Annotated[
        Path, typer.Option(metavar="FOLDER", help="For the model. A run that is there resumes.")
    ] = Path("runs/fed-server"),
    task: Annotated[
        str | None,
        typer.Option(help="classification, detection or segmentation; default: by the labels."),
    ] = None,
    wait: Annotated[
        float,
        typer.Option(min=1, metavar="SECONDS", help="For sites to connect, prepare and score."),
    ] = 3600,
    app: Annotated[
        str, typer.Option(help="vision, or skin for the model of `thinwire skin`.")
    ] = "vision",
    set_: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="With --app skin: ensemble or backbones."),
    ] = None,
    *,
    model: dict[str, Any],
    rounds: dict[str, Any],
) -> None:
    """Coordinate a real federated run over Flower. The server needs no images.

    thinwire fed server --new-keys keys --sites north,south

    thinwire fed server --listen 0.0.0.0 --keys keys/server.key --up topk:0.01
    """
    from thinwire.federated.flower.keys import ServerKeys, read_keys

    if new_keys or sites:
        return _write_keys(new_keys, sites, alone=not (keys or model or rounds or task or clients))
    if app not in _APPS:
        raise InputError(f"--app {app}: {nearest(app, _APPS)}")
    if (model or rounds or task) if app == "skin" else set_:
        raise InputError("--app skin takes only --set, and --app vision only the other options")
    secrets = read_keys(keys, ServerKeys) if keys else None
    clients = clients or (len(secrets.sites) if secrets else 2)
    if secrets and clients > len(secrets.sites):
        raise InputError(f"--clients {clients}: {keys} has keys for {len(secrets.sites)} sites")
    address = _address(listen, keys)
    from thinwire.federated.flower.rounds import Coordinator
    from thinwire.federated.flower.sites import Sites
    from thinwire.federated.flower.transport import superlink
    from thinwire.federated.settings import Settings

    if app == "skin":
        from thinwire.skin import deployed

        settings = {key: value for key, _, value in (each.partition("=") for each in set_ or ())}
        deployed.check(settings)
        run = partial(deployed.serve, settings=settings, out=out, say=_say)
    else:
        run = Coordinator(out, task, model, rounds).run
        Settings(**rounds).check_clients(clients)
    with superlink(address, secrets) as link, _own_folder(out):
        _say(f"Listening on {link.address} ({'TLS' if keys else 'this machine only'})")
        example = (
            f"HOST:{link.address.port} PATH --keys NAME.key" if keys else f"{link.address} PATH"
        )
        _say(f"Waiting for {clients} of: thinwire fed client {example}")
        connected = Sites(link, app, _say, wait)
        connected.wait_for(clients)
        scores = run(connected)
        connected.stop()
    if scores:
        _print_scores(scores)
        print(f"Model: {out / 'model'}\nRounds, and scores by class: {out / 'results.json'}")


def _client(
    address: Annotated[str, typer.Argument(help="The server's HOST or HOST:PORT.")],
    path: Annotated[Path, typer.Argument(help="This site's images, as for `fed data`.")],
    keys: Annotated[
        Path | None, typer.Option(metavar="FILE", help="This site's key file; needed off loopback.")
    ] = None,
    name: Annotated[str | None, typer.Option(help="Without --keys; default: PATH's name.")] = None,
    out: Annotated[
        Path | None,
        typer.Option(metavar="FOLDER", help="For state and model; default: runs/site-NAME."),
    ] = None,
    device: Annotated[str, typer.Option(help="cpu, cuda, mps or auto.")] = "auto",
    model: Annotated[
        str | None, typer.Option(help="A local folder or module:function with the server's model.")
    ] = None,
    wait: Annotated[
        float, typer.Option(min=0, metavar="SECONDS", help="For a server that is away.")
    ] = 3600,
) -> None:
    """Train for a `fed server` on this site's images, which never leave it.

    thinwire fed client lab.example.org photos --keys north.key
    """
    from thinwire.federated.flower.keys import SiteKeys, read_keys

    if keys and name:
        raise InputError("--name has no effect with --keys: the key file names the site")
    secrets = read_keys(keys, SiteKeys) if keys else None
    server = _address(address, keys)
    from thinwire.federated.flower.rounds import Site
    from thinwire.federated.flower.sites import attend
    from thinwire.federated.flower.transport import SuperNode
    from thinwire.run.devices import choose_device

    device = str(choose_device(device))
    images = read_with_progress(path)
    name = secrets.name if secrets else name or (images.root.name if path.is_dir() else path.stem)
    folder = out or Path(f"runs/site-{name}")
    site = Site(images, folder, device, model, _say)

    def answer(app: str, request: Any) -> Any:
        if app == "skin":
            from thinwire.skin import deployed

            return deployed.answer(request, images, folder, device)
        return site.answer(request)

    with _own_folder(folder):
        _say("\n".join([*images.warnings(), f"{name}: {len(images):,} images ({images.layout})"]))
        attend(SuperNode(server, secrets), name, answer, _say, wait)
    _say("The run has ended")


def _address(text: str, keys: Path | None) -> Address:
    """Check the address, and prepare this process for Flower."""
    from thinwire.federated.flower.transport import check_local
    from thinwire.serve.address import Address

    address = Address.parse(text, _PORT)
    if keys is None:
        check_local(address)
    logging.getLogger("flwr").disabled = "FLWR_LOG_LEVEL" not in os.environ
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that a site signs off
    return address


@contextmanager
def _own_folder(folder: Path) -> Iterator[None]:
    """Make the folder, and keep other servers and clients out of it."""
    with ExitStack() as stack:
        try:
            folder.mkdir(parents=True, exist_ok=True)
            posix.fcntl.flock(
                stack.enter_context((folder / ".lock").open("w")),
                posix.fcntl.LOCK_EX | posix.fcntl.LOCK_NB,
            )
        except BlockingIOError:
            raise InputError(f"{folder} is in use by another process: give another --out") from None
        except OSError as error:
            raise InputError(f"--out {folder} cannot be written: {error.strerror}") from None
        yield


def _write_keys(folder: Path | None, sites: str, *, alone: bool) -> None:
    from thinwire.federated.flower.keys import new_keys

    names = sites.replace(",", " ").split()
    if not (folder and names and alone):
        raise InputError("give --new-keys FOLDER and --sites NAME,NAME, and no other option")
    new_keys(folder, names)
    kept = shlex.quote(str(folder / "server.key"))
    print(f"keep on the server: thinwire fed server --listen 0.0.0.0 --keys {kept}")
    for name in names:
        print(f"move to {name}: thinwire fed client HOST PATH --keys {name}.key")


def _print_scores(scores: dict[str, Scores]) -> None:
    from thinwire.report.table import Table

    metrics = list(scores["all sites"].overall)
    table = Table("site", "test images", *metrics)
    for name, own in scores.items():
        values = (f"{own.overall[m]:.1%}" if m in own.overall else "-" for m in metrics)
        table.add_row(name, f"{own.images:,}", *values)
    page().print(table)


def _say(text: str) -> None:
    """Print a line. It may quote another machine, so control characters are removed."""
    progress().print("".join(c for c in text if c.isprintable() or c == "\n"))
