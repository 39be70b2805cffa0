"""Which backend torch.distributed takes: the one that the script asks for, gloo, or the wire."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import NamedTuple

import msgspec
import torch
import torch.distributed as dist

from thinwire._base.devices import current_accelerator
from thinwire._base.system.kind import system_name
from thinwire.errors import InputError
from thinwire.wire._place import is_encrypted

WIRE = "thinwire"
"""The name of thinwire's own backend."""

BACKEND = "THINWIRE_BACKEND"
_SETTINGS = ("auto", WIRE, "torch")
"""Its values. "torch" leaves the choice to gloo and NCCL, even where they seem unable to work."""


class Offer(msgspec.Struct, kw_only=True, frozen=True):
    """What one rank asks for and has.

    Attributes:
        backend: that its script asks for.
        setting: the value of THINWIRE_BACKEND.
        system: "Linux", "Windows" or "macOS".
        device: the type of its accelerator; empty without one.
        device_has_backend: whether torch has a backend for that device.
        nccl: the version of NCCL; empty without NCCL.
        gloo: whether its torch has gloo.
        tls: whether its launcher asks for encryption.
    """

    backend: str
    setting: str = "auto"
    system: str = "Linux"
    device: str = ""
    device_has_backend: bool = True
    nccl: str = ""
    gloo: bool = True
    tls: bool = False


class Choice(NamedTuple):
    """The backend that all ranks take, and why. Both are empty if each keeps what it asked for."""

    backend: str = ""
    reason: str = ""


def own_offer(backend: str, across_hosts: bool = True) -> Offer:
    """This rank's offer, given the backend as `init_process_group` got it.

    Raises:
        InputError: THINWIRE_BACKEND has an unknown value.
    """
    setting = os.environ.get(BACKEND, "").strip().lower() or "auto"
    if setting not in _SETTINGS:
        raise InputError(f"{BACKEND} = {os.environ[BACKEND]!r}; valid: {', '.join(_SETTINGS)}")
    backend = resolved(backend)
    # Asking for CUDA bars it in forked processes, so a script on one host's CPUs isn't asked.
    # Windows doesn't fork.
    may_ask = across_hosts or backend != "gloo" or system_name() == "Windows"
    return Offer(
        backend=backend,
        setting=setting,
        system=system_name(),
        device=_device() if may_ask else device_without_backend(),
        device_has_backend=not device_without_backend(),
        nccl=_nccl_version() if "nccl" in backend else "",
        gloo=dist.is_gloo_available(),
        tls=is_encrypted(),
    )


def resolved(backend: str) -> str:
    """The backend that torch takes when it is given this one, or none."""
    if backend != "undefined":
        return backend.lower()
    return dist.Backend.default_device_backend_map.get(_device() or "cpu", "gloo")


def _device() -> str:
    device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    return device.type if device else ""


def device_without_backend() -> str:
    """The type of this host's accelerator if torch can't send its tensors, as for "mps"."""
    built_for = current_accelerator()
    backend = (
        dist.Backend.default_device_backend_map.get(built_for.type, "gloo") if built_for else ""
    )
    # torch names gloo for "mps", although gloo refuses such tensors.
    lacking = backend == "gloo" or (backend == "xccl" and not dist.is_xccl_available())
    return _device() if lacking else ""


def _nccl_version() -> str:
    if not dist.is_nccl_available():
        return ""
    return ".".join(map(str, torch.cuda.nccl.version()))  # pyright: ignore[reportAttributeAccessIssue]


def choose(offers: Sequence[Offer], blocked: str = "") -> Choice:
    """The same choice on every rank.

    Args:
        offers: of all ranks.
        blocked: which host can't call which at a port of the system's choice; empty if all can.

    >>> choose([Offer(backend="gloo"), Offer(backend="gloo", system="Windows")])
    Choice(backend='thinwire', reason='rank 0 runs Linux, and rank 1 Windows')
    """
    for rank, offer in enumerate(offers):
        if WIRE in (offer.setting, offer.backend):
            return Choice(
                WIRE, f"rank {rank} asks for it" + f" by {BACKEND}" * (offer.setting == WIRE)
            )
    to_gloo = _why_gloo(offers)
    if all(offer.setting != "torch" for offer in offers):
        reason = _why_wire(offers, bool(to_gloo)) or blocked or _why_not_usable(offers)
        if reason:
            return Choice(WIRE, reason)
    return Choice("gloo", to_gloo) if to_gloo else Choice()


def shown_backend(offers: Sequence[Offer]) -> str:
    """What `get_backend()` returns if the ranks take the wire; empty for the name that was given.

    Scripts choose devices by that name, and some refuse any but "gloo" and "nccl". Where they have
    always got one of these, they still do.
    """
    to_gloo = _why_gloo(offers)
    is_asked_for = any(WIRE in (offer.setting, offer.backend) for offer in offers)
    if is_asked_for or not _why_not_usable(offers):
        return WIRE
    return "gloo" if to_gloo else ""


def _why_not_usable(offers: Sequence[Offer]) -> str:
    """Why the ranks mustn't take gloo or NCCL, although these would connect; otherwise empty."""
    for rank, offer in enumerate(offers):
        # torch's build for Windows lacks gloo's code for CUDA, and crashes without a traceback.
        if offer.system == "Windows" and offer.device:
            return f"gloo can't use the GPU of rank {rank} on Windows"
    if any(offer.tls for offer in offers):
        return "gloo and NCCL can't encrypt. On a fast network that you trust, pass --no-tls"
    return ""


def _why_gloo(offers: Sequence[Offer]) -> str:
    """Why the ranks can't use the backend that one of them asks for; otherwise empty."""
    if all(offer.backend == "gloo" for offer in offers):
        return ""
    without = [str(rank) for rank, offer in enumerate(offers) if not offer.device]
    if 0 < len(without) < len(offers):
        return f"rank {', '.join(without)} has no GPU"
    for rank, offer in enumerate(offers):
        if "nccl" in offer.backend and offer.device and not offer.nccl:
            return f"the torch of rank {rank} has no NCCL"
    return _difference(offers, "asks for", lambda offer: offer.backend)


def _why_wire(offers: Sequence[Offer], to_gloo: bool) -> str:
    if reason := _difference(offers, "runs", lambda offer: offer.system):
        return reason
    for rank, offer in enumerate(offers):
        if not offer.device_has_backend:
            return f"torch has no backend for the {offer.device} device of rank {rank}"
        if (to_gloo or offer.backend == "gloo") and not offer.gloo:
            return f"the torch of rank {rank} has no gloo"
        if to_gloo and offer.device == "xpu":
            return f"the ranks' devices differ, and gloo can't use the xpu device of rank {rank}"
    return "" if to_gloo else _difference(offers, "has NCCL", lambda offer: offer.nccl)


def _difference(offers: Sequence[Offer], verb: str, value: Callable[[Offer], str]) -> str:
    for rank, offer in enumerate(offers):
        if value(offer) != value(offers[0]):
            return f"rank 0 {verb} {value(offers[0])}, and rank {rank} {value(offer)}"
    return ""
