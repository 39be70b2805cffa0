"""What a device does per second and per joule: operations and training steps of known sizes."""

from thinwire.bench.card import LIST, Card, compare, read_card
from thinwire.bench.mode import modes_of
from thinwire.bench.run import run_list, works

__all__ = ["LIST", "Card", "compare", "modes_of", "read_card", "run_list", "works"]
