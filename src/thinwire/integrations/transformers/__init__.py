"""For the Trainer of Hugging Face's transformers, and so for TRL and PEFT."""

from thinwire.integrations.transformers._callback import ThinwireCallback
from thinwire.integrations.transformers._checkpoints import last_checkpoint

__all__ = ["ThinwireCallback", "last_checkpoint"]
