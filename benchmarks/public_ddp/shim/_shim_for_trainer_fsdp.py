"""TRL's SFTTrainer under FSDP, which needs nothing beyond what it needs under DDP."""

from _shim_for_sft import prepare, score

__all__ = ["prepare", "score"]
