"""Lets torch.multiprocessing send a GPU's weights to another process, as to an evaluator.

That process maps the same memory, and so sees every later step. A parameter in a flat vector has a
storage that begins in the middle of an allocation, which torch's allocator refuses to send. So the
vector's storage is sent, with the parameter's offset. And a parameter that has been sent before
the training must stay where the other process sees it.

torch is imported only where it is needed, since `import thinwire` loads this file.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from thinwire._base.importing import when_imported
from thinwire._base.patching import patch

if TYPE_CHECKING:
    import torch

# Attributes of a storage. torch keeps its Python object for as long as a tensor uses it.
_WHOLE = "_thinwire_whole"
_IS_SENT = "_thinwire_is_sent"


def watch_sent_memory() -> None:
    """Notice from now on which storages of a GPU are sent."""
    when_imported(
        "torch.storage",
        lambda module: patch("torch.UntypedStorage._share_cuda_", _send, on=module.UntypedStorage),
    )


def note_part(part: torch.Tensor, whole: torch.Tensor) -> None:
    """The storage of `part` lies inside that of `whole`."""
    vars(part.untyped_storage())[_WHOLE] = whole.untyped_storage()


def is_sent(x: torch.Tensor) -> bool:
    """Whether another process may have mapped this tensor's memory on a GPU."""
    return x.is_cuda and _IS_SENT in vars(x.untyped_storage())


def _send(plain: Callable[..., tuple[Any, ...]], storage: torch.UntypedStorage) -> tuple[Any, ...]:
    vars(storage)[_IS_SENT] = True
    whole = vars(storage).get(_WHOLE)
    if whole is None:
        return plain(storage)
    device, handle, _, offset, *rest = plain(whole)
    return device, handle, storage.nbytes(), offset + storage.data_ptr() - whole.data_ptr(), *rest
