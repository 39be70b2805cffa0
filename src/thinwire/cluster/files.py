"""Clusters by name or from a file."""

from __future__ import annotations

import os
from importlib import resources
from pathlib import Path
from types import MappingProxyType

from thinwire._base.files import read_text
from thinwire.cluster._read import cluster_from_toml
from thinwire.cluster.spec import Cluster
from thinwire.errors import InputError, nearest

PRESETS = MappingProxyType(
    {
        "busy-lab": "4 desktops on 1 Gbit/s Ethernet, each five times slower in random episodes",
        "cities14": "14 cloud sites joined by measured, very uneven links of 0.1 to 317 Mbit/s",
        "gigabit": "8 like machines with an accelerator each on 1 Gbit/s Ethernet",
        "gpu-straggler": "the machines of gigabit, one of them four times slower",
        "home-lines": "4 desktops on slow home lines whose download rates follow measured traces",
        "mixed-gpus": "V100, A40, RTX 6000 and P100 at measured relative speeds, on 10 Gbit/s",
        "office": "8 office desktops on one 100 Mbit/s switch, one old, one slow and in use",
        "one-straggler": "8 machines on 1 Gbit/s Ethernet, one of them four times slower",
        "three-pcs": "two PCs and a laptop of half their speed on a 100 Mbit/s office network",
        "three-pcs-vpn": "two PCs and a laptop in three homes, on a VPN of 5 Mbit/s and 40 ms",
        "two-sites": "two sites of 4 machines, gigabit inside, 50 Mbit/s and 15 ms between them",
        "uneven-hosts": "a scale model of 4 hosts on slow links, at full, half and third speed",
    }
)
"""The clusters that come with the library, by name, with one line each."""


def load_cluster(name_or_path: str | os.PathLike[str]) -> Cluster:
    """Load a preset by name, or a TOML file (schema 1) by path.

        cluster = tw.load_cluster("office")

    A preset's name always means the preset; write ./office for a file of that name.

    Raises:
        InputError: no such preset or file, or a description with a mistake (file and line named).
    """
    name = os.fspath(name_or_path)
    if name in PRESETS:
        text = (
            resources.files("thinwire.cluster").joinpath(f"presets/{name}.toml").read_text("utf-8")
        )
        return cluster_from_toml(text, source=f"preset {name}")
    path = Path(name)
    if not path.exists():
        hint = nearest(name, PRESETS)
        raise InputError(f"no cluster {name!r}: it is neither a file nor a preset; {hint}")
    return cluster_from_toml(read_text(path), source=name, folder=path.parent)
