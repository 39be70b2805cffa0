"""Runners' snapshots in a checkpoint, and back again on any number of ranks.

    model.pt         a plain state dict: the model that all ranks share, without frozen weights
    optimizer.pt     the optimizers, where the method keeps all ranks equal
    rank-R-of-P.pt   method state and buffers; local weights and optimizers where ranks differ
    frozen.pt        see `thinwire.loop.runtime.frozen`

Several models are stored as the entries of an `nn.ModuleList` would be.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from thinwire.checkpoints import Found, Store, merged
from thinwire.checkpoints._files import as_state_dict
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.errors import InputError
from thinwire.loop.runtime.frozen import parameters_of, unwrapped
from thinwire.loop.runtime.runner import MethodState, Runner, Snapshot
from thinwire.methods import Method

IMPLEMENTATION = ("fused", "foreach", "capturable")
"""Optimizer settings that depend on the device: each rank keeps its own."""


def refuse_unresumable(method: Method, what: str) -> None:
    """Raise an InputError for a method that keeps state outside `Worker.remember`."""
    if not method.traits.resumable:
        raise InputError(
            f"{what}: {type(method).__name__} does not support resuming from a checkpoint "
            "(traits.resumable is False)"
        )


def save_checkpoint(
    store: Store,
    runners: Sequence[Runner],
    steps: int,
    extras: Mapping[str, Any] | None = None,
    shared: Mapping[int, torch.Tensor] | None = None,
) -> bool:
    """Start to write a checkpoint, as `Store.save` does. All ranks call, between two steps.

    Args:
        store: the folder and the ranks.
        runners: in the same order on all ranks and when loading.
        steps: for the checkpoint's name.
        extras: further values of this rank; `Found.own` returns them.
        shared: the values that `model.pt` gets, by the `id` of the models' tensors. Without them
            it gets the method's global model, or else this rank's.
    """
    model, optimizers, entries = {}, {}, []
    states = [unwrapped(runner.body.model.state_dict()) for runner in runners]
    for index, (runner, state) in enumerate(zip(runners, states, strict=True)):
        snapshot, frozen = runner.snapshot(), runner.frozen.digests(state, store.ranks)
        weights = {name: x for name, x in state.items() if name not in frozen}
        params = parameters_of(runner.body.model)
        entry = {
            "identity": _identity(runner),
            "method": vars(snapshot.method),
            "own": snapshot.own,
            "frozen": frozen,
            "buffers": {name: x for name, x in weights.items() if name not in params},
        }
        if runner.method.traits.lockstep:
            optimizers[str(index)] = snapshot.optimizers
        else:
            entry["params"] = {name: x for name, x in weights.items() if name in params}
            entry["optimizers"] = snapshot.optimizers
            if shared:
                tensors = unwrapped(runner.body.model.state_dict(keep_vars=True))
                for name in (name for name in weights if id(tensors[name]) in shared):
                    weights[name] = shared[id(tensors[name])].to(weights[name].dtype)
            elif (global_params := runner.global_params) is not None:
                named = _named(runner, global_params)
                weights = {name: named.get(name, x) for name, x in weights.items()}
        entries.append(entry)
        model |= {_prefix(index, len(runners)) + name: x for name, x in weights.items()}

    def keep_frozen(folder: Path) -> None:
        for index, runner in enumerate(runners):
            runner.frozen.keep(states[index], entries[index]["frozen"], _frozen_file(folder, index))

    own = {**(extras or {}), "runners": entries}
    return store.save(
        steps, alike=as_state_dict(model), optimizer=optimizers, own=own, prepare=keep_frozen
    )


def load_checkpoint(
    store: Store, runners: Sequence[Runner], check: Callable[[Found], None] | None = None
) -> Found | None:
    """Restore the runners from the newest complete checkpoint. All ranks call. Blocks.

    Args:
        store: the folder and the ranks.
        runners: before their first step.
        check: raises an InputError if the checkpoint's extras don't fit.

    Returns:
        The checkpoint; None if the folder has none.

    Raises:
        InputError: on all ranks and before anything is changed, if it is another training's.
    """
    found = store.load(whole=not all(runner.method.traits.lockstep for runner in runners))
    if found is None:
        return None
    snapshots, problem = [], ""
    try:
        if found.own["format"] == 1:
            _upgrade(found, runners[0])
        for entry in (entry for part in found.parts.values() for entry in part["runners"]):
            entry |= {k: unwrapped(entry[k]) for k in ("params", "buffers", "frozen") if k in entry}
        if (count := len(found.own["runners"])) != len(runners):
            raise _foreign(found, f"it has {count} models, this one has {len(runners)}")
        if check is not None:
            check(found)
        snapshots = [_read(found, i, runner, store.ranks.size) for i, runner in enumerate(runners)]
    except InputError as error:
        problem = str(error)
    told = store.ranks.share(problem, "checkpoint fits")
    for rank, text in enumerate(told):
        if text:
            raise InputError(text if len(set(told)) == 1 else f"rank {rank}: {text}")
    for index, (runner, snapshot) in enumerate(zip(runners, snapshots, strict=True)):
        assert isinstance(snapshot.params, dict)
        if digests := found.own["runners"][index]["frozen"]:
            file = _frozen_file(found.path, index)
            snapshot.params |= runner.frozen.fetch(digests, file, store.ranks)
        names = unwrapped({name: name for name in runner.body.model.state_dict()})
        snapshot.params = {names[name]: x for name, x in snapshot.params.items()}
    for runner, snapshot in zip(runners, snapshots, strict=True):
        runner.restore(snapshot)
    return replace(found, steps=found.steps or max(each.method.steps for each in snapshots))


def _read(found: Found, index: int, runner: Runner, size: int) -> Snapshot:
    """This rank's snapshot, among `size` ranks. Raises an InputError if it doesn't fit."""
    entries = {rank: part["runners"][index] for rank, part in found.parts.items()}
    entry, method = found.own["runners"][index], runner.method
    for key, value in _identity(runner).items():
        if (theirs := entry["identity"].get(key, value)) != value:
            raise _foreign(found, changed_setting(key, theirs, value))
    if method.servers(found.size) != method.servers(size):
        raise InputError(
            f"{found.path} has {method.servers(found.size)} servers, this run has "
            f"{method.servers(size)}: resume with {found.size} ranks"
        )
    if method.num_servers and 0 in found.lost:
        raise InputError(f"{found.path} lacks the file of rank 0, which holds the server's model")
    if "params" in entry:
        params, optimizers = entry["params"], entry["optimizers"]
    else:
        prefix = _prefix(index, len(found.own["runners"]))
        params = {k.removeprefix(prefix): x for k, x in found.alike.items() if k.startswith(prefix)}
        optimizers = found.optimizer[str(index)]
    saved = MethodState(**entry["method"])
    if found.size != size or found.lost:
        taken = [entries[rank]["method"]["state"] for rank in found.taken]
        saved.state = merged(saved.state, taken, saved.ranks)
        if not taken:  # a new rank starts with random numbers of its own
            saved.rng = runner.worker.rng.get_state()
        if not (method.traits.lockstep or method.num_servers):
            params = {k: _mean([entries[r]["params"][k] for r in sorted(entries)]) for k in params}
    weights = unwrapped(params) | entry["buffers"]
    for name in sorted(runner.frozen.quantised(weights)):  # format 1 has them; layers refuse them
        entry["frozen"][name] = fingerprint(weights.pop(name))
    _check_shapes(found, runner, weights, entry["frozen"])
    groups = [len(group["params"]) for group in optimizers[0]["param_groups"]]
    if groups != (own := [len(group["params"]) for group in runner.body.optimizer.param_groups]):
        added = ". Add the groups that the training had added before loading it"
        raise _foreign(
            found,
            f"its optimizer has groups of {groups} tensors, this one's of {own}"
            + (added if groups[: len(own)] == own else ""),
        )
    for then, now in zip(
        optimizers[0]["param_groups"], runner.body.optimizer.param_groups, strict=True
    ):
        then |= {key: now[key] for key in IMPLEMENTATION if key in now}
    return Snapshot(params=weights, optimizers=optimizers, own=entry["own"], method=saved)


def _check_shapes(
    found: Found, runner: Runner, weights: Mapping[str, Any], frozen: Mapping[str, str]
) -> None:
    def forms(state: Mapping[str, Any]) -> dict[str, str]:
        return {k: f"as {tuple(getattr(x, 'shape', ()))}" for k, x in state.items()}

    ours = forms(unwrapped(runner.body.model.state_dict()))
    theirs = forms(weights) | {name: ours.get(name, "frozen") for name in frozen}
    if differ := [name for name in theirs | ours if theirs.get(name) != ours.get(name)]:
        then, now = (each.get(differ[0], "not at all") for each in (theirs, ours))
        more = f", and {len(differ) - 1} more differ" if len(differ) > 1 else ""
        raise _foreign(found, f"its model has {differ[0]!r} {then}, this one has it {now}{more}")


def _upgrade(found: Found, runner: Runner) -> None:
    """Rearrange a checkpoint of format 1, in which loops and tasks had a layout each."""
    for part in found.parts.values():
        entries = part["runners"] = []
        for index, pair in enumerate(part.get("pairs", ())):
            alike = found.alike["pairs"][index]
            trained = pair.get("trained") or alike["trained"] | found.optimizer["pairs"][index]
            entries.append({
                "identity": alike, "method": pair["method"] | {"steps": pair["steps"]},
                "own": {"servers": pair["servers"]}, "frozen": {}, "buffers": pair["others"],
                "params": trained["params"], "optimizers": [trained["steps"]],
            })  # fmt: skip
        if "replica" in part:
            part.update(about=found.alike["about"], samples=found.alike["samples"])
            trained = part.get("trained") or found.alike["trained"] | found.optimizer
            if trained["params"].shape != runner.body.params.shape:
                raise _foreign(found, f"its model has {len(trained['params'])} parameters")
            params = _named(runner, trained["params"])
            rest = {
                k: x
                for k, x in unwrapped(runner.body.model.state_dict()).items()
                if k not in params
            }
            entries.append({
                "identity": {}, "method": part["method"] | {"steps": found.steps},
                "own": part["replica"], "frozen": {}, "buffers": rest,
                "params": params, "optimizers": trained["optimizers"],
            })  # fmt: skip


def _identity(runner: Runner) -> dict[str, str]:
    return {"optimizer": type(runner.body.optimizer).__name__, "method": repr(runner.method)}


def changed_setting(name: str, then: str, now: str) -> str:
    """How a checkpoint's setting differs; of two dataclasses' reprs, the fields that do.

    >>> changed_setting("method", "A(b=1, c=2)", "A(b=1, c=3)")
    "its method is A(c=2), this one's is A(c=3)"
    """
    (kind, *old), (other, *new) = (re.split(r"(?:\(|, )(?=\w+=)", x[:-1]) for x in (then, now))
    if kind == other and old:
        pairs = (old, new), (new, old)
        then, now = (f"{kind}({', '.join(x for x in a if x not in b)})" for a, b in pairs)
    return f"its {name} is {then}, this one's is {now}"


def _foreign(found: Found, reason: str) -> InputError:
    return InputError(f"{found.path} belongs to another training: {reason}")


def _prefix(index: int, count: int) -> str:
    return f"{index}." if count > 1 else ""


def _frozen_file(folder: Path, index: int) -> Path:
    return folder / (f"frozen-{index}.pt" if index else "frozen.pt")


def _named(runner: Runner, vector: torch.Tensor) -> dict[str, torch.Tensor]:
    """Views of a flat vector by parameter name; tied parameters under each of their names."""
    flat = runner.body.flat
    views = {
        id(param): vector[layer.start : layer.stop].view(layer.shape)
        for param, layer in zip(flat.params, flat.layers, strict=True)
    }
    named = parameters_of(runner.body.model).items()
    return {name: views[id(param)] for name, param in named if id(param) in views}


def _mean(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    if not tensors[0].is_floating_point():
        return tensors[0]
    return torch.stack([x.double() for x in tensors]).mean(0).to(tensors[0])
