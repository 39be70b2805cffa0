"""What a device does per second and per joule: operations and training steps of known sizes."""

from thinwire.planner.bench.card import LIST, Card, compare, read_card
from thinwire.planner.bench.mode import modes_of
from thinwire.planner.bench.run import run_list, works

__all__ = ["LIST", "Card", "compare", "modes_of", "read_card", "run_list", "works"]
