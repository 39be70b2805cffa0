"""What `share` needs of a PC: GPUs that compute, shared memory, and a port that others can reach.

No finding here has the level "fix", since a run can do without each of these.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import ipaddress
import platform
from collections.abc import Sequence

import torch

from thinwire._base.observing import one_line
from thinwire._base.system.kind import is_wsl
from thinwire.errors import ThinwireError
from thinwire.hosts._cards import Device, all_cards, unused_gpu_line, why_no_gpu
from thinwire.hosts._meeting.lobby import Lobby
from thinwire.hosts._version import code_version
from thinwire.planner.measure.results import Finding
from thinwire.share._memory.heap import new_region
from thinwire.units import format_size
from thinwire.wire._invitations.invitation import Kind

_FRAMEWORKS = ("transformers", "accelerate", "peft", "trl", "lightning", "bitsandbytes")

Section = tuple[list[str], list[Finding]]
"""Lines of facts, and what the user should look at."""


def examine_needs(interface: str | None) -> Section:
    """The beginning of `thinwire doctor`. Blocks."""
    lines = ["for thinwire share:"]
    findings = []
    for facts, problems in (describe_pc(all_cards()), _shared_memory(), _port(interface)):
        lines += [f"  {fact}" for fact in facts]
        findings += problems
    return [*lines, "  to test a training on this PC: thinwire doctor --share"], findings


def describe_pc(gpus: Sequence[Device]) -> Section:
    """The versions and the GPUs, each of which runs one kernel. Blocks."""
    packages = [f"torch {torch.__version__}"]
    for name in _FRAMEWORKS:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            packages.append(f"{name} {importlib.metadata.version(name)}")
    lines = [
        f"thinwire {code_version()}, which must be the same on all PCs",
        f"Python {platform.python_version()} on {platform.platform()}",
        ", ".join(packages),
    ]
    findings = []
    for gpu in gpus:
        try:
            lines.append(f"{gpu.name}: {gpu.model}{_try_gpu(torch.device(gpu.name))}")
        except RuntimeError as error:
            lines.append(f"{gpu.name}: {gpu.model}, which can't compute")
            todo = "end the programs that fill it, or install a torch that is built for this GPU"
            findings.append(_look(f"{gpu.name} can't compute: {one_line(error)}", todo))
    if not gpus:
        lines.append(f"no GPU: {why_no_gpu()}")
        if line := unused_gpu_line():
            findings.append(_look(line))
    return lines, findings


def _try_gpu(device: torch.device) -> str:
    """Words on its memory. torch also lists a GPU for which it has no kernels, so one is run."""
    torch.ones(1, device=device).add(1).item()
    if device.type != "cuda":
        return ""
    free, total = torch.cuda.mem_get_info(device)
    return f", {format_size(free)} of {format_size(total)} free"


def _shared_memory() -> Section:
    try:
        new_region()
    except OSError as error:
        return [], [_look(f"there is no shared memory, so share --devices is slower: {error}")]
    return ["shared memory for --devices is available"], []


def _port(interface: str | None) -> Section:
    """Open the port as `share` does, but admit nobody."""
    try:
        with contextlib.closing(Lobby(Kind.SHARE, None, (), interface, pairs=False)) as lobby:
            invitation = lobby.invitation
    except (ThinwireError, OSError) as error:
        return [], [_look(f"share can't listen for other PCs: {error}")]
    if all(ipaddress.ip_address(address).is_loopback for address in invitation.addresses):
        return ["other PCs can't join, since the only address is that of loopback"], []
    where = f"{', '.join(invitation.addresses)}, TCP port {invitation.port}"
    lines = [f"other PCs would join at {where}, which a firewall must let in"]
    if is_wsl():
        lines.append("WSL2 is behind NAT unless its networking is mirrored, so make it the joiner")
    return lines, []


def _look(what: str, todo: str = "") -> Finding:
    return Finding(level="look", topic="share", what=what, todo=todo)
