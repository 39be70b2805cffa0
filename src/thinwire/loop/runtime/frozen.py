"""Frozen weights in checkpoints.

A frozen parameter is saved in one of three ways:

* as a digest, if the script rebuilds it: every rank had it before anything was sent, or it is
  quantised. That is a pretrained base.
* once, in a file that later checkpoints hard-link, if it may exist nowhere else: it could be random
  or trained earlier. One rank alone can't tell.
* like a trained one, if it changes all the same, as a moving average does. Writes through `.data`
  leave no trace, so digests are computed anew for each checkpoint.
"""

from __future__ import annotations

import contextlib
import io
import re
import weakref
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn

from thinwire._base.flat import Flat
from thinwire._base.observing import tell
from thinwire.checkpoints import Ranks
from thinwire.checkpoints._files import as_state_dict, is_intact, write_file
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.errors import InputError

_ORIGIN: weakref.WeakKeyDictionary[nn.Module, dict[str, str]] = weakref.WeakKeyDictionary()
"""Digests of each module's own parameters as the script built them; empty where unknown."""


def unwrapped(named: Mapping[str, Any]) -> dict[str, Any]:
    """Entries by the names they have without torch.compile and activation checkpointing."""
    wrappers = r"\b(_orig_mod|_checkpoint_wrapped_module)\."
    return {re.sub(wrappers, "", name): value for name, value in named.items()}


def parameters_of(model: nn.Module) -> dict[str, nn.Parameter]:
    """The parameters by their `unwrapped` names; tied ones under each."""
    return unwrapped(dict(model.named_parameters(remove_duplicate=False)))


def note_origin(model: nn.Module, rebuilt: Mapping[str, str]) -> None:
    """Record the digests of the frozen parameters that the script builds equally every time.

    Only the first call counts for a layer: in a second training, the ranks also agree on what the
    first one has trained or broadcast.
    """
    digests = {id(param): rebuilt.get(name, "") for name, param in model.named_parameters()}
    for module in model.modules():
        for key, param in module.named_parameters(recurse=False):
            _ORIGIN.setdefault(module, {}).setdefault(key, digests[id(param)])


def frozen_digests(model: nn.Module) -> dict[str, str]:
    """The digests of the parameters that require no gradient, by name."""
    params = model.named_parameters()
    return {name: fingerprint(p) for name, p in params if not p.requires_grad and _dense(p.data)}


def replaceable(model: nn.Module, name: str) -> torch.Tensor:
    """The memory of a frozen parameter, to receive rank 0's values.

    Raises:
        InputError: it is quantised, so its scales would no longer fit.
    """
    if _packed(param := model.get_parameter(name)):
        raise InputError(f"the ranks' quantised {name!r} differ: give all the same base model")
    return param.data


def _packed(param: nn.Parameter) -> bool:
    return not param.requires_grad and type(param).__module__.startswith("bitsandbytes.")


def _dense(value: Any) -> bool:
    return type(value) is torch.Tensor and value.layout is torch.strided


def listed(names: Collection[str]) -> str:
    """The first name and the number of the others.

    >>> listed(["a", "b", "c"])
    "'a' and 2 more"
    """
    return repr(next(iter(names))) + (f" and {len(names) - 1} more" if len(names) > 1 else "")


class FrozenWeights:
    """The frozen entries of a model's state dict, by their `unwrapped` names."""

    def __init__(self, model: nn.Module, flat: Flat):
        self._model, self._flat = model, flat
        self._first: dict[str, str] = {}
        self._file: Path | None = None
        self._in_file: dict[str, str] = {}

    def quantised(self, state: Mapping[str, Any]) -> set[str]:
        """The packed weights in a state dict, and the scales that their layers add to it."""
        params = parameters_of(self._model)
        packed = {name for name, param in params.items() if _packed(param)}
        layers = tuple(name.removesuffix("weight") for name in packed)
        return {k for k in state if k in packed or (k.startswith(layers) and k not in params)}

    def digests(self, state: Mapping[str, Any], ranks: Ranks) -> dict[str, str]:
        """The entries that a checkpoint leaves out, with their digests. All ranks call. Blocks."""
        trained, quantised = {id(p) for p in self._flat.params}, self.quantised(state)
        frozen = {
            name: fingerprint(state[name])
            for name, p in parameters_of(self._model).items()
            if _dense(state.get(name))
            and not (p.requires_grad or id(p) in trained or name in quantised)
        }
        if frozen:
            for theirs in ranks.share(frozen, "frozen weights"):
                frozen = {k: v for k, v in frozen.items() if theirs.get(k) == v}
        kept = {k: v for k, v in frozen.items() if self._first.setdefault(k, v) == v}
        return kept | {name: fingerprint(state[name]) for name in sorted(quantised)}

    def keep(self, state: Mapping[str, Any], digests: Mapping[str, str], file: Path) -> None:
        """Link or write the entries of `digests` that the script may not rebuild. Blocks."""
        rebuilt = {v for module in self._model.modules() for v in _ORIGIN.get(module, {}).values()}
        quantised = self.quantised(state)
        needed = {k: v for k, v in digests.items() if v not in rebuilt and k not in quantised}
        if not needed:
            return
        if self._file is not None and needed.items() <= self._in_file.items():
            with contextlib.suppress(OSError):  # deleted, or a file system without hard links
                file.hardlink_to(self._file)
        if not file.exists():
            write_file(file, as_state_dict({name: state[name] for name in needed}))
            self._in_file = needed
        self._file = file

    def fetch(self, digests: Mapping[str, str], file: Path, ranks: Ranks) -> dict[str, Any]:
        """The saved entries that differ from the model's, from any host. All ranks call. Blocks.

        Raises:
            InputError: on all ranks, if one needs an entry of which only the digest was saved.
        """
        state = unwrapped(self._model.state_dict())
        differ = [name for name, digest in digests.items() if fingerprint(state[name]) != digest]
        stored = torch.load(file, "cpu", mmap=True, weights_only=True) if is_intact(file) else {}
        stored = unwrapped(stored)
        self._file, self._in_file = file, {k: v for k, v in digests.items() if k in stored}
        found = {name: stored[name] for name in differ if name in stored}
        told = ranks.share([[k for k in differ if k not in stored], list(stored)], "frozen files")
        src = max(range(ranks.size), key=lambda rank: len(told[rank][1]))
        for dst, (lacking, _) in enumerate(told):
            if lost := [name for name in lacking if name not in told[src][1]]:
                raise InputError(
                    f"{file.parent} was trained on other frozen weights than rank {dst} has: "
                    f"{listed(lost)}. Load the same base model, with the same dtype and "
                    "quantisation; the checkpoint holds only its digests"
                )
            if lacking and ranks.rank == src:
                torch.save({name: stored[name] for name in lacking}, data := io.BytesIO())
                ranks.pass_on(torch.frombuffer(data.getbuffer(), dtype=torch.uint8), src, dst)
            elif lacking and ranks.rank == dst:
                data = io.BytesIO(ranks.pass_on(None, src, dst).numpy().data)
                found |= torch.load(data, weights_only=True)
        if differ and not ranks.rank:
            tell(f"frozen weights differ from the checkpoint's and are restored: {listed(differ)}")
        return found
