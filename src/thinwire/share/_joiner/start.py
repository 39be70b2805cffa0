"""A joiner: runs the script only to build its model, and stays at the first training pass."""

from __future__ import annotations

import contextlib
import functools
import gc
import multiprocessing
import socket
import threading
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NoReturn, Self

from thinwire._base import log
from thinwire._base.importing import when_imported
from thinwire._base.observing import one_line
from thinwire._base.patching import patch
from thinwire.share._errors import log_error
from thinwire.share._joiner.place import Barrier, Place
from thinwire.share._joiner.terminal import Bars
from thinwire.share._joiner.written import Written
from thinwire.share._memory.partner import Handles, Partner
from thinwire.share._transport.link import Link
from thinwire.share._transport.shared_link import SharedLink

if TYPE_CHECKING:
    from thinwire.share._joiner.requests import Session


class Joiner:
    """The script inside its `with` block never gets past a training pass.

    Args:
        connect: Opens a connection to the first host. It raises once the run is gone for good.
        say: Prints a line.
        leave: Ends the process, with the reason if the run isn't simply over.
        link: Makes the link of a connection.
        handles: Those of the shared memory, for a joiner of `--devices`.
    """

    def __init__(
        self,
        connect: Callable[[], socket.socket],
        say: Callable[[str], None],
        leave: Callable[[str | None], NoReturn],
        link: Callable[..., Link] = Link,
        handles: Handles | None = None,
    ):
        first = handles and Partner.first_host(handles)

        def open_link() -> Any:
            plain = link(connect())
            return SharedLink(plain, first) if first else plain

        self._connect = open_link
        self._say = say
        self._leave = leave
        self._hooks = contextlib.ExitStack()
        self._bars = Bars()
        self._written = Written()
        self._built: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def __enter__(self) -> Self:
        self._bars.watch(self._hooks)
        self._written.watch_script()
        when_imported("torch", self._watch)
        when_imported("transformers.trainer", self._watch_trainer)
        return self

    def __exit__(self, *_: object) -> None:
        self._hooks.close()
        self._written.close()

    def stop_at(self, places: Callable[[], list[Place]], is_early: bool) -> None:
        """Call this before the script's first line. See `Barrier`."""
        barrier = Barrier(places, self._has_model, self._leave)
        self._hooks.callback(barrier.close)
        barrier.open(is_early)

    def _has_model(self) -> bool:
        modules = (vars(module) for module in list(self._built.values()))
        return any(module.get("_parameters") for module in modules)

    @functools.cached_property
    def _session(self) -> Session:
        from thinwire.share._joiner.requests import Session

        return Session(self._connect, self._say, self._written)

    def _watch(self, _: object) -> None:
        from thinwire.share._script.watcher import Watcher

        def note(plain: Callable[..., None], module: Any, /, *args: Any, **kwargs: Any) -> None:
            plain(module, *args, **kwargs)
            self._built[id(module)] = module

        def on_own_gpu(
            plain: Callable[..., None],
            wrapper: Any,
            module: Any,
            device_ids: Any = None,
            output_device: Any = None,
            dim: int = 0,
        ) -> None:
            plain(wrapper, module, dim=dim)  # the GPUs that the script names are the first host's

        self._hooks.enter_context(patch("torch.nn.DataParallel.__init__", on_own_gpu))
        self._hooks.callback(Watcher(self._on_call, lambda *_: self._stay()).close)
        for name in ("__init__", "__setstate__"):
            self._hooks.enter_context(patch(f"torch.nn.Module.{name}", note))

    def _watch_trainer(self, module: Any) -> None:
        def train(plain: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
            def stay(*_: Any, **__: Any) -> NoReturn:
                self._stay(trainer=trainer)

            # The weights come from the first host, which alone has the checkpoints.
            kwargs.pop("resume_from_checkpoint", None)
            trainer.args.eval_on_start = False
            if hasattr(trainer, "get_batch_samples"):
                patch("transformers.Trainer.get_batch_samples", stay, on=trainer)
            return plain(trainer, None, *args[1:], **kwargs)

        self._hooks.enter_context(patch("transformers.Trainer.train", train, on=module.Trainer))

    def _on_call(self, module: Any, model: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """A script may try out other modules before it builds the one that it trains."""
        try:
            is_wanted = self._session.wants(module)
        except Exception as error:
            log_error("waiting for the first host", error)
            self._leave(one_line(error))
        return self._stay(module) if is_wanted else model(*args, **kwargs)

    def _stay(self, module: Any = None, trainer: Any = None) -> NoReturn:
        self._hooks.close()
        self._bars.erase()
        modules = [*([] if module is None else [module]), *self._built.values()]
        try:
            _stop_loader_workers()
            self._written.watch_passes()
            self._session.serve(modules, trainer)
        except BaseException as error:  # the script's own handlers must not see even Ctrl-C
            if isinstance(error, Exception):
                log_error("the joiner", error)
            self._leave(one_line(error))
        self._leave(None)


def _stop_loader_workers() -> None:
    """A joiner gets its batches from the first host. On Windows, each worker has loaded torch."""
    from thinwire._base.torch_internals import LOADER_WITH_WORKERS, STOP_WORKERS, find

    kind = find(LOADER_WITH_WORKERS)
    if find(STOP_WORKERS) is None or not multiprocessing.active_children():
        return

    def stop(iterator: object) -> None:
        with log.tolerating("stopping a loader's workers"):  # one may be half built
            find(STOP_WORKERS)(iterator)

    # torch keeps no list of them. It waits up to 5 s for each busy worker, hence the threads.
    for item in gc.get_objects():
        if issubclass(type(item), kind):
            threading.Thread(target=stop, args=(item,), daemon=True).start()
