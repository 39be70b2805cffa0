"""Train PyTorch models sooner on slow networks and uneven machines, without changing the script.

That takes no import, only a command:
    thinwire share train.py                       a script for one GPU
    thinwire run --hosts 2 ddp.py                 a script for several ranks
The library also offers the published methods to your own code.
Decide (each result has .verdict, .to_frame() and .plot()):
    tw.plan(model="resnet50", nodes=4, link="1gbit")   predict the speed
    tw.compare()                       train with several methods, pick one
    tw.compare("office", "train.py")   the same for your script
    tw.simulate("office", "train.py")  run it on a simulated cluster
Train, in your own loop, alone or under torchrun:
    model, optimizer = tw.distribute(model, optimizer, method="diloco")
    tw.shard, tw.log, tw.save, tw.load, tw.finish; with DDP: tw.ddp_hook
Train a model that fits on none of the machines:
    model = tw.split_pretrained(NAME)
Extend: subclass tw.Method, tw.Codec or tw.Task.
More: help(tw.compare), dir(tw), thinwire -h.
"""

from __future__ import annotations

import gc as _gc
from typing import TYPE_CHECKING

from thinwire._base import began as _began  # noqa: F401 - it notes the time
from thinwire._base.captures import watch_captures as _watch_captures
from thinwire._base.lazy import export_lazily as _export_lazily
from thinwire._base.sent_memory import watch_sent_memory as _watch_sent_memory
from thinwire._base.system.kind import in_forked_children as _in_forked_children
from thinwire._process_groups import watch_process_groups as _watch_process_groups
from thinwire._version import __version__

if TYPE_CHECKING:
    from thinwire.api import compare, plan, simulate
    from thinwire.cluster import Cluster, load_cluster
    from thinwire.compress import Codec
    from thinwire.errors import InputError, ThinwireError
    from thinwire.loop import (
        ddp_hook,
        digests,
        distribute,
        evaluate,
        exchange,
        finish,
        keep_frozen,
        load,
        load_state_dict,
        log,
        rank,
        rounds,
        save,
        shard,
        size,
        state_dict,
        stats,
        total,
        weigh,
    )
    from thinwire.methods import Method, Paper, Traits
    from thinwire.run.split import split_pretrained
    from thinwire.tasks import Task
    from thinwire.wire import ANY, Comm, Packet, Work
    from thinwire.worker import Server, Worker

__all__ = [
    "ANY",
    "Cluster",
    "Codec",
    "Comm",
    "InputError",
    "Method",
    "Packet",
    "Paper",
    "Server",
    "Task",
    "ThinwireError",
    "Traits",
    "Work",
    "Worker",
    "__version__",
    "compare",
    "ddp_hook",
    "digests",
    "distribute",
    "evaluate",
    "exchange",
    "finish",
    "keep_frozen",
    "load",
    "load_cluster",
    "load_state_dict",
    "log",
    "plan",
    "rank",
    "rounds",
    "save",
    "shard",
    "simulate",
    "size",
    "split_pretrained",
    "state_dict",
    "stats",
    "total",
    "weigh",
]

# Each name is loaded when it is first used, so that `import thinwire` stays quick.
_HOMES = {
    "ANY": "thinwire.wire",
    "Cluster": "thinwire.cluster",
    "Codec": "thinwire.compress",
    "Comm": "thinwire.wire",
    "InputError": "thinwire.errors",
    "Method": "thinwire.methods",
    "Packet": "thinwire.wire",
    "Paper": "thinwire.methods",
    "Server": "thinwire.worker",
    "Task": "thinwire.tasks",
    "ThinwireError": "thinwire.errors",
    "Traits": "thinwire.methods",
    "Work": "thinwire.wire",
    "Worker": "thinwire.worker",
    "compare": "thinwire.api",
    "ddp_hook": "thinwire.loop",
    "digests": "thinwire.loop",
    "distribute": "thinwire.loop",
    "evaluate": "thinwire.loop",
    "exchange": "thinwire.loop",
    "finish": "thinwire.loop",
    "keep_frozen": "thinwire.loop",
    "load": "thinwire.loop",
    "load_cluster": "thinwire.cluster",
    "load_state_dict": "thinwire.loop",
    "log": "thinwire.loop",
    "plan": "thinwire.api",
    "rank": "thinwire.loop",
    "rounds": "thinwire.loop",
    "save": "thinwire.loop",
    "shard": "thinwire.loop",
    "simulate": "thinwire.api",
    "size": "thinwire.loop",
    "split_pretrained": "thinwire.run.split",
    "state_dict": "thinwire.loop",
    "stats": "thinwire.loop",
    "total": "thinwire.loop",
    "weigh": "thinwire.loop",
}

_export_lazily(__name__, _HOMES)

# At the import, because frameworks make their process group before they call any of thinwire.
_watch_process_groups()
# Before it wraps its model, a script may capture the weights or send them to another process.
_watch_captures()
_watch_sent_memory()
# A loader's forked worker must not collect its parent's garbage. Freeing a pinned batch calls CUDA,
# which aborts a forked process.
_in_forked_children(_gc.freeze)
