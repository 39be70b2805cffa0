"""TRL's SFTTrainer under FSDP."""

from __future__ import annotations

import _shim_for_sft
from _shim_fsdp import fit_fsdp

score = _shim_for_sft.score


def prepare() -> None:
    fit_fsdp()
    _shim_for_sft.prepare()
