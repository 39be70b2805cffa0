"""One model whose layers are spread over several machines."""

from thinwire.run.split.pretrained import split_pretrained

__all__ = ["split_pretrained"]
