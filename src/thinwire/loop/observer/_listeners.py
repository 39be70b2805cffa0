"""Who hears of what a script does, in which order, and why in that order.

A listener is named in the order of each event that it hears of. For an event that goes *around* a
call, the first listener is the outermost: it begins first, ends last, and may replace the arguments
or the result. Paths are below `loop`, and those with `run/` below `run/_unedited`.
"""

from __future__ import annotations

from enum import Enum


class Listener(Enum):
    """A feature that follows the script. The value is its file."""

    START = "run/start/_starting.py"  # seeds the ranks, and compares their data at the first pass
    RESUMING = "run/start/_resuming.py"  # stops ranks that have loaded different checkpoints
    LAUNCHER = "run/rank.py"  # refuses a script that trains where no method can act
    OWN_EXCHANGE = "run/_updates.py"  # finds one that sums its gradients by itself instead
    BYPASSED = "run/_bypassed.py"  # tells of its passes, if it never calls its DDP wrapper
    HOOKING = "run/_imposed.py"  # gives each DDP or sharded model the method, and logs the loss
    GOING_ON = "run/lost_hosts/_going_on.py"  # lets the run go on without a lost joiner
    RESCUE = "run/lost_hosts/_rescue.py"  # saves the weights if it can't
    STOPPING = "run/lost_hosts/_stopping.py"  # saves them at a stop, unless the script does
    ONE_DISK = "run/one_folder/_one_folder.py"  # lets each rank read what the others have written
    SERVED = "run/serve/pacing.py"  # trains for a server
    OPTIMIZERS = "hooks/_script.py"  # follows the script's optimizers, and resumes their state
    SHARDS = "hooks/_sharded.py"  # passes gradients between FSDP's DTensors and the method
    MUTING = "base/_wrappers.py"  # turns DDP's own exchange off
    BUFFERS = "hooks/_buffers.py"  # gives all ranks rank 0's buffers in DDP's place
    BUCKETS = "hooks/_buckets.py"  # runs a method on DDP's buckets instead
    CHECKPOINTS = "hooks/_checkpoints.py"  # gathers the ranks' states for a framework's file
    WAITS = "hooks/_waits.py"  # tells ONE_MODEL of collectives, and says what they cost
    OTHER_MODELS = "hooks/_beside.py"  # tells it of the waits that another model causes
    ONE_MODEL = "shared/_sharing.py"  # shows the ranks' mean to an evaluation or a save
    OWN_WEIGHTS = "shared/_own_loop.py"  # gives a resumed rank its own weights for a saved mean
    FILES = "shared/_files.py"  # sees to it that a file holds that mean
    METHOD = "core/_loop.py"  # runs the method's program
    SETTINGS = "auto/_suited.py"  # gives the method the settings that suit the training
    UNEXCHANGED = "public.py"  # warns of parameters that are trained outside the method
    GRADIENTS = "gradients.py"  # exchanges before clipping, and agrees on overflows
    CATCHING_UP = "core/_catching_up.py"  # takes empty steps for those that the rank has skipped
    ON_DEMAND = "dealing/_loaders.py"  # gives faster ranks more batches
    UNEQUAL = "batches/_unequal.py"  # gives them larger ones
    TIMING = "data/_timing.py"  # times and counts the batches of all loaders
    DATA = "data/_checks.py"  # warns of samplers and data that the ranks can't share
    POSITION = "_position.py"  # knows where a loader of `tw.shard` is to resume
    RECORD = "record/_journal.py"  # counts samples and waits, for the progress and the report


# The events of a step, in the order in which they come.

LOADER = (
    Listener.SERVED,
    Listener.ONE_MODEL,
    Listener.DATA,
    Listener.START,  # seeds before any sampler draws, and must see the iterator that the script has
    Listener.ON_DEMAND,  # may never ask torch for an iterator, so no listener could follow it
)
SAMPLER = (Listener.DATA,)
LENGTH = (Listener.ON_DEMAND, Listener.UNEQUAL)  # only the former changes the answer
BATCH = (Listener.GOING_ON, Listener.TIMING, Listener.UNEQUAL)  # cutting counts as loading
INDICES = (Listener.UNEQUAL,)

WRAPPER = (
    Listener.START,  # tells a rank that loads a checkpoint that this one trains without it
    Listener.HOOKING,  # the others need the model's hook
    Listener.OTHER_MODELS,
    Listener.UNEQUAL,
    Listener.GOING_ON,  # counts the samples that UNEQUAL has just found for this pass
)
FORWARD = (
    Listener.BYPASSED,  # tells of the call of the wrapper, which would have come before
    Listener.HOOKING,  # begins the method for a sharded model, which has no wrapper
    Listener.SHARDS,  # the others look at the shards and their gradients
    Listener.START,  # ranks with other data are told so before anything waits for them
    Listener.OWN_WEIGHTS,
    Listener.OPTIMIZERS,  # may begin or end the method, and with it most of the following
    Listener.ONE_MODEL,  # takes the mean away before the method looks at the weights
    Listener.MUTING,
    Listener.BUFFERS,
    Listener.METHOD,
    Listener.BUCKETS,
    Listener.RECORD,
    Listener.CHECKPOINTS,
    Listener.SERVED,
    Listener.GOING_ON,  # only notes whether the script evaluates
)
AFTER_FORWARD = (Listener.MUTING, Listener.RECORD)
AFTER_WRAPPER = (Listener.HOOKING, Listener.UNEQUAL, Listener.ON_DEMAND)
COMPILED = (Listener.ONE_MODEL, Listener.UNEQUAL)
CAPTURED_PASS = (Listener.METHOD,)
REPLAY = (Listener.ONE_MODEL,)
EXPORT = (Listener.ONE_MODEL,)
ARRAY = (Listener.FILES,)

SCALING = (Listener.GRADIENTS, Listener.BUCKETS)
# UNEQUAL weights the gradient, and METHOD needs the loss that belongs to it.
BACKWARD = (
    Listener.BYPASSED,
    Listener.UNEQUAL,
    Listener.LAUNCHER,
    Listener.HOOKING,
    Listener.METHOD,
    Listener.RESCUE,
    Listener.SHARDS,  # the others look at the gradients when the pass has ended
)
LOSS = (
    Listener.UNEQUAL,
    Listener.START,
    Listener.METHOD,
    Listener.ONE_MODEL,
    Listener.RESCUE,
    Listener.HOOKING,
    Listener.GOING_ON,
)
CLIPPING = (Listener.SHARDS, Listener.GRADIENTS)
GRADIENTS = (Listener.GRADIENTS,)  # unscaling, and a GradScaler's step
# A method's step lies between BEFORE_STEP and AFTER_STEP; see `_steps.py`. `auto` may change the
# method after the listeners of either, so those of AFTER_STEP see the method that took the step.
BEFORE_STEP = (
    Listener.SHARDS,
    Listener.CATCHING_UP,  # answers the ranks that wait for this one, before it waits for them
    Listener.SETTINGS,  # may restart the method
    Listener.ONE_MODEL,  # takes the mean away, and offers the weights that another rank waits for
    Listener.OTHER_MODELS,  # offers those of the other models
    Listener.BUFFERS,  # the other ranks may be waiting for this in their forward passes
    Listener.UNEQUAL,  # may wait for the ranks' reports, so all offers must have been made
)
BEFORE_CLOSURE = (Listener.HOOKING,)
# These two come from torch's own step, of any optimizer, which a method may take or leave out.
# RECORD times that step, and so is next to it.
BEFORE_UPDATE = (
    Listener.LAUNCHER,
    Listener.HOOKING,
    Listener.SHARDS,
    Listener.SERVED,
    Listener.RECORD,
)
# A method that begins after a step comes last, so that it doesn't count that step.
AFTER_UPDATE = (
    Listener.RECORD,
    Listener.SHARDS,
    Listener.POSITION,
    Listener.UNEQUAL,
    Listener.HOOKING,
)
AFTER_STEP = (
    # These only take note of the step.
    Listener.CATCHING_UP,
    Listener.UNEXCHANGED,
    Listener.ONE_MODEL,
    Listener.WAITS,
    Listener.BUFFERS,
    Listener.OTHER_MODELS,
    Listener.POSITION,
    Listener.UNEQUAL,  # ends the step's time, which includes their work
    Listener.ON_DEMAND,  # may wait for a slower rank, which is no part of that time
)
SCALER_UPDATED = (Listener.GRADIENTS, Listener.POSITION)  # the former completes a skipped step
BEFORE_ZERO_GRAD = (Listener.ONE_MODEL, Listener.SHARDS)

# The other events.

AFTER_SWITCH = (Listener.ON_DEMAND,)
# UNEQUAL holds its last meeting before ON_DEMAND tells the other ranks that this one has left.
BEFORE_FINISH = (Listener.ONE_MODEL, Listener.BUFFERS, Listener.UNEQUAL, Listener.ON_DEMAND)
COLLECTIVE = (
    Listener.OWN_EXCHANGE,  # only counts, and only until a method has begun
    Listener.BYPASSED,  # leaves out the sums of gradients, so the others hear of none
    Listener.START,  # tells a rank that loads a checkpoint that this one waits elsewhere
    Listener.ONE_DISK,  # all hosts hear of this rank's files before another rank can go on
    # A rank that waits for this one, in either of the next two, must learn that it won't come.
    Listener.ON_DEMAND,
    Listener.WAITS,
    Listener.RECORD,  # all that follows counts as waiting
    Listener.CATCHING_UP,
    Listener.UNEQUAL,  # compares shapes by a collective, so the ranks must have caught up
    Listener.GOING_ON,  # stands in for a lost rank in the script's own gather, and not that one
)
LOAD = (
    Listener.RESUMING,  # notes what the script gets
    Listener.ON_DEMAND,  # loads a checkpoint of 0.9.0 a second time, if torch has refused it
)
# ONE_DISK also hears of a load, whose file it may have to fetch. It must find the script among its
# callers before any other code of thinwire.
OPEN = (Listener.ONE_DISK, Listener.LAUNCHER)
# For STOPPING, a file counts as saved when it has been written.
WRITE = (Listener.LAUNCHER, Listener.STOPPING, Listener.UNEQUAL, Listener.FILES, Listener.RECORD)
SHARDS = (Listener.HOOKING, Listener.SHARDS)  # sharding a model, gathering it, and saving shards
WRAPPING = (
    Listener.START,
    Listener.ONE_DISK,
    Listener.HOOKING,
    Listener.UNEQUAL,
    Listener.BYPASSED,
)
NEW_PARAMETERS = (Listener.HOOKING, Listener.OPTIMIZERS, Listener.UNEQUAL)
END = (Listener.WAITS,)
