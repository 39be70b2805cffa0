"""The start of a real run: all ranks get one model."""

from __future__ import annotations

from collections.abc import Callable

from thinwire import collectives
from thinwire._base.rounding import rounding, rounding_warning
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.runtime.control import share
from thinwire.runtime.frozen import frozen_digests, listed, note_origin, replaceable
from thinwire.wire.base import Comm
from thinwire.wire.packet import DTYPES
from thinwire.worker import Replica

__all__ = ["begin_alike"]


def begin_alike(comm: Comm, replica: Replica, note: Callable[[str], None]) -> None:
    """Have all ranks begin with rank 0's model, and say so where they will not keep it alike. All
    ranks call, before anything is counted. Blocks.

    Each draws the model from the run's seed. Processors that round differently draw different ones.

    Args:
        comm: of the ranks.
        replica: this rank's.
        note: takes what the user should know.
    """
    model = replica.model
    frozen = frozen_digests(model)
    tensors = {"": replica.params, **dict(model.named_buffers())}
    digests = {name: fingerprint(x) for name, x in tensors.items()} | frozen
    own = {"model": digests, "rounding": rounding(replica.params.device)}
    found = share(comm, own, "beginning")
    differ = [name for name in digests if len({each["model"].get(name) for each in found}) > 1]
    note_origin(model, {name: x for name, x in frozen.items() if name not in differ})
    if base := [name for name in differ if name in frozen]:
        tensors |= {name: replaceable(model, name) for name in base}
        note(f"the ranks' frozen weights differ, so rank 0 sends its own: {listed(base)}")
    for index, name in enumerate(differ):
        if tensors[name].dtype in DTYPES:
            collectives.broadcast(comm, tensors[name], tag=("beginning", index))
    warning = rounding_warning([each["rounding"] for each in found])
    if warning:
        note(warning)
