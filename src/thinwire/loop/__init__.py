"""The in-loop form: a method at work inside somebody's own training loop."""

from thinwire.loop.base._place import rank, size
from thinwire.loop.base._wrappers import keep_frozen
from thinwire.loop.checkpoint import load, load_state_dict, save, state_dict
from thinwire.loop.ddp import ddp_hook
from thinwire.loop.gradients import exchange, stats, weigh
from thinwire.loop.pacing import rounds
from thinwire.loop.public import digests, distribute, finish, log
from thinwire.loop.sharding import shard
from thinwire.loop.totals import evaluate, total

__all__ = [
    "ddp_hook",
    "digests",
    "distribute",
    "evaluate",
    "exchange",
    "finish",
    "keep_frozen",
    "load",
    "load_state_dict",
    "log",
    "rank",
    "rounds",
    "save",
    "shard",
    "size",
    "state_dict",
    "stats",
    "total",
    "weigh",
]
