"""What `integrations`, `run`, `serve` and `split` may use of `loop`, beside its public names.

This is no part of thinwire's public API. `tests/test_layers.py` keeps the other packages to it.
"""

from thinwire._base.autograd_graph import nodes_behind
from thinwire.loop._left_out import LeftOut
from thinwire.loop.base._control import Control
from thinwire.loop.base._generators import Generators
from thinwire.loop.base._optimizer import optimized
from thinwire.loop.base._shards import LocalShards
from thinwire.loop.base._wrappers import (
    alive,
    ddp_in,
    keep_frozen,
    note_objects,
    optimizers_of,
    refresh_scaled_steps,
    release_frozen,
    unwrapped,
)
from thinwire.loop.batches._guards import single_numbers
from thinwire.loop.batches._orders import holds_rank
from thinwire.loop.batches._takeover import grown_losses
from thinwire.loop.batches._totals import GROWS_WITH_BATCH
from thinwire.loop.batches._unequal import UnequalBatches
from thinwire.loop.core._captured import CAPTURED_STEP
from thinwire.loop.core._division import Obstacle
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._refuse import Unsuited
from thinwire.loop.core._running import at_exit, running
from thinwire.loop.core._schedulers import route_steps, schedule_length, steps_of
from thinwire.loop.data._checks import (
    OWN_DATA,
    UnequalDataWarning,
    sharded_loaders,
    warn_of_unequal,
)
from thinwire.loop.data._loaders import order_generators, tell_epoch
from thinwire.loop.data._reader import Reader, batch_indices
from thinwire.loop.data._schedule import Schedule, schedule_watchers, tell_schedule
from thinwire.loop.ddp import HookSettings
from thinwire.loop.dealing._by_rounds import ByRounds
from thinwire.loop.dealing._dealer import Dealer, order_digest
from thinwire.loop.dealing._loaders import DealtLoaders
from thinwire.loop.dealing._on_demand import OnDemand
from thinwire.loop.dealing._peers import Peers
from thinwire.loop.dealing._training import tell_of_equal_steps
from thinwire.loop.hooks._base import AbstractHook, Part, close_hooks, hook_of, open_hooks
from thinwire.loop.hooks._buckets import open_hook
from thinwire.loop.hooks._checkpoint_files import (
    complete_file,
    complete_folder,
    is_complete,
    part_name,
    readable_files,
)
from thinwire.loop.hooks._checkpoints import (
    KEY,
    gather_parts,
    load_watchers,
    read_parts,
    unless_stale,
    watch_loads,
    write_part,
)
from thinwire.loop.hooks._fallback import (
    NO_OPTIMIZER,
    accept_fallback,
    check_optimizers,
    check_world,
    check_wrapper,
    keep_exact,
)
from thinwire.loop.hooks._group import (
    end_with_one_model,
    equalize_among,
    equalize_by_group,
    group_rank,
    share,
    time_group,
)
from thinwire.loop.hooks._muted import LoopHook
from thinwire.loop.hooks._sharded import reshard
from thinwire.loop.hooks._waits import REMEDIES, between_rounds
from thinwire.loop.observer._calls import Collective, Forward, may_train
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.observer._observer import observer
from thinwire.loop.observer._steps import OptimizerPatch, before_closure, route_kept_steps
from thinwire.loop.pacing import Pacer, schedulers_of
from thinwire.loop.public import begin_loops, choose_method, end_loops
from thinwire.loop.record._cost import ForwardCost, charging_backward
from thinwire.loop.record._journal import (
    Journal,
    Training,
    VirtualSink,
    asked,
    method_name,
    num_samples,
)
from thinwire.loop.record._start import start_journal
from thinwire.loop.sharding import ShardedLoader
from thinwire.loop.shared._writes import items_in

__all__ = [
    "CAPTURED_STEP",
    "GROWS_WITH_BATCH",
    "KEY",
    "NO_OPTIMIZER",
    "OWN_DATA",
    "REMEDIES",
    "AbstractHook",
    "ByRounds",
    "Collective",
    "Control",
    "Dealer",
    "DealtLoaders",
    "Forward",
    "ForwardCost",
    "Generators",
    "HookSettings",
    "Journal",
    "LeftOut",
    "Listener",
    "LocalShards",
    "Loop",
    "LoopHook",
    "Obstacle",
    "OnDemand",
    "OptimizerPatch",
    "Pacer",
    "Part",
    "Peers",
    "Reader",
    "Schedule",
    "ShardedLoader",
    "Training",
    "UnequalBatches",
    "UnequalDataWarning",
    "Unsuited",
    "VirtualSink",
    "accept_fallback",
    "alive",
    "asked",
    "at_exit",
    "batch_indices",
    "before_closure",
    "begin_loops",
    "between_rounds",
    "charging_backward",
    "check_optimizers",
    "check_world",
    "check_wrapper",
    "choose_method",
    "close_hooks",
    "complete_file",
    "complete_folder",
    "ddp_in",
    "end_loops",
    "end_with_one_model",
    "equalize_among",
    "equalize_by_group",
    "gather_parts",
    "group_rank",
    "grown_losses",
    "holds_rank",
    "hook_of",
    "is_complete",
    "items_in",
    "keep_exact",
    "keep_frozen",
    "load_watchers",
    "may_train",
    "method_name",
    "nodes_behind",
    "note_objects",
    "num_samples",
    "observer",
    "open_hook",
    "open_hooks",
    "optimized",
    "optimizers_of",
    "order_digest",
    "order_generators",
    "part_name",
    "read_parts",
    "readable_files",
    "refresh_scaled_steps",
    "release_frozen",
    "reshard",
    "route_kept_steps",
    "route_steps",
    "running",
    "schedule_length",
    "schedule_watchers",
    "schedulers_of",
    "sharded_loaders",
    "share",
    "single_numbers",
    "start_journal",
    "steps_of",
    "tell_epoch",
    "tell_of_equal_steps",
    "tell_schedule",
    "time_group",
    "unless_stale",
    "unwrapped",
    "warn_of_unequal",
    "watch_loads",
    "write_part",
]
