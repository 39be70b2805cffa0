"""Gives a training its journal: a loop, a hook on DDP's buckets, or a split model."""

from __future__ import annotations

from thinwire.loop.launch import current_launch
from thinwire.loop.record._journal import Asked, Journal, Training, VirtualSink
from thinwire.wire.virtual.remote import RemoteComm


def start_journal(training: Training, wanted: Asked, part: int | None = None) -> Journal | None:
    """Return a journal if a record, TensorBoard or progress is wanted. All ranks call. Blocks.

    Args:
        training: what is recorded.
        wanted: where its lines go.
        part: of the record, see `Recorder`; a number where another training has the main file.
    """
    comm = training.comm
    if isinstance(comm, RemoteComm):
        return Journal(VirtualSink(comm), comm.size, wanted.every, None, training.is_local)
    if not wanted.anything:
        return None
    # What reports are made of takes half a second to load.
    from thinwire.loop.record._progress import Progress, summarizing
    from thinwire.loop.record._recording import RankSink, RootSink

    progress, hosts = None, []
    if current_launch().record is not None and part is None:
        progress = Progress(comm, training)
        hosts = progress.start(str(wanted.record))
    sink = RankSink(wanted, comm, training) if comm.rank else RootSink(wanted, comm, training, part)
    sink.start(hosts)
    journal = Journal(sink, comm.size, wanted.every, progress, training.is_local)
    if training.timed and (training.is_on_buckets or training.method == "split"):
        journal.name_phases(comm)
    if progress is None and summarizing:
        journal.on_step = summarizing[-1].include(training)
    return journal
