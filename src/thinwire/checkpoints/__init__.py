"""Checkpoints of a run: a folder of them, written beside the training, found again by all ranks.

`Store.save` and `Store.load` are the pair for everything that has a state: `tw.save` and `tw.load`
in somebody's own loop use them, and so can a run of thinwire's own::

    store = Store(folder, ranks)
    found = store.load()  # the same on all ranks; None at the first start
    if found is not None:
        model.load_state_dict(found.alike["model"])
        memory = found.own["memory"]
    ...
    store.save(steps, alike={"model": model.state_dict()}, own={"memory": memory})

`alike` is what is equal on all ranks, `own` what a rank has of its own: tensors and plain values,
by name, copied before `save` returns. For another number of ranks, `merged` makes of the memories
of `found.parts` those of this one.
"""

from thinwire.checkpoints._copy import refuse_unsavable
from thinwire.checkpoints._files import save_model
from thinwire.checkpoints._find import Found
from thinwire.checkpoints._merge import merged
from thinwire.checkpoints._ranks import Ranks
from thinwire.checkpoints.store import Store

__all__ = ["Found", "Ranks", "Store", "merged", "refuse_unsavable", "save_model"]
