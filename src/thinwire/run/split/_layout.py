"""Where a model's layers are, and at which place among them each other module runs."""

from __future__ import annotations

import bisect
import contextlib
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from thinwire.errors import InputError
from thinwire.run.split._miniature import batch_of


@dataclass(frozen=True, kw_only=True)
class Layout:
    """What a forward pass of a miniature has shown.

    Args:
        trunk: name of the module that loops over the layers.
        layers: their names, in order.
        returns: for each layer, the length of the tuple that it returns; 0 for a plain tensor.
        places: by name, for each layer and each other module with parameters: the layers that it
            runs with. What runs before a layer goes with it, what runs after all with the last.
        ties: by the name of a tied parameter, that of the one which it stands for.
    """

    trunk: str
    layers: tuple[str, ...]
    returns: tuple[int, ...]
    places: dict[str, tuple[int, ...]]
    ties: dict[str, str]

    def stages_of(self, name: str, cuts: Sequence[int]) -> list[int]:
        """The stages that run a module, or the module of a parameter."""
        while name and name not in self.places:
            name = name.rpartition(".")[0]
        if not name:
            return list(range(len(cuts) + 1))
        return sorted({bisect.bisect_right(cuts, layer) for layer in self.places[name]})

    def holders_of(self, module: str, cuts: Sequence[int]) -> list[int]:
        """The stages that hold a module of `places`: also those that run one tied to it."""
        stages = set(self.stages_of(module, cuts))
        inside = f"{module}."
        sources = {v for k, v in self.ties.items() if k.startswith(inside) or v.startswith(inside)}
        for name, source in self.ties.items():
            if source in sources:
                stages.update(self.stages_of(name, cuts), self.stages_of(source, cuts))
        return sorted(stages)

    def absent(self, stage: int, cuts: Sequence[int]) -> list[str]:
        """Names of the modules whose weights a stage does without."""
        return [name for name in self.places if stage not in self.holders_of(name, cuts)]


def layout_of(model: Any) -> Layout:
    """Watch one forward pass of a miniature.

    Raises:
        InputError: it has no list of layers that run once each, in their order.
    """
    path, layers = layers_of(model)
    names = [f"{path}.{index}" for index in range(len(layers))]
    outer = dict(outer_modules(model, "", path))
    entered: list[int] = []
    returns: list[int] = []
    places: dict[str, set[int]] = defaultdict(set)

    def left(_: nn.Module, __: Any, out: Any) -> None:
        returns.append(len(out) if isinstance(out, tuple | list) else 0)

    with contextlib.ExitStack() as hooks, torch.no_grad():
        for index, layer in enumerate(layers):
            hooks.enter_context(
                layer.register_forward_pre_hook(lambda *_, i=index: entered.append(i))
            )
            hooks.enter_context(layer.register_forward_hook(left))
        for name, module in outer.items():
            seen = lambda *_, n=name: places[n].add(min(len(returns), len(layers) - 1))  # noqa: E731
            for each in module.modules():
                hooks.enter_context(each.register_forward_pre_hook(seen))
        model(**batch_of(model, 5))
    if entered != list(range(len(layers))):
        raise InputError(
            f"{type(model).__name__} can't be split: its layers {path} don't each run once in turn"
        )
    first_names: dict[nn.Parameter, str] = {}
    ties = {
        name: first
        for name, param in model.named_parameters(remove_duplicate=False)
        if (first := first_names.setdefault(param, name)) != name
    }
    return Layout(
        trunk=path.rpartition(".")[0],
        layers=tuple(names),
        returns=tuple(returns),
        places={name: tuple(sorted(places[name] or [0])) for name in outer}
        | {name: (index,) for index, name in enumerate(names)},
        ties=ties,
    )


def layers_of(model: Any) -> tuple[str, nn.ModuleList]:
    """The name of the list of layers, and the list. Raises an InputError if there is none."""
    count = getattr(model.config.get_text_config(), "num_hidden_layers", None)
    inside = set(model.get_decoder().modules())
    lists = [
        (name, module)
        for name, module in model.named_modules()
        if isinstance(module, nn.ModuleList) and (len(module) > 1 or count == 1) and "." in name
    ]
    # Some models call their head the decoder.
    lists = [named for named in lists if named[1] in inside] or lists
    # A config may count sublayers. The list with most weights is then tried, and the proof judges.
    largest = sorted(lists, key=lambda named: -sum(p.numel() for p in named[1].parameters()))
    if candidates := [named for named in lists if len(named[1]) == count] or largest:
        return candidates[0]
    raise InputError(f"{type(model).__name__} can't be split: it has no list of layers")


def outer_modules(module: nn.Module, prefix: str, layers: str) -> list[tuple[str, nn.Module]]:
    """The largest modules with parameters that neither hold the layers nor are one."""
    found: list[tuple[str, nn.Module]] = []
    for name, child in module.named_children():
        name = prefix + name
        if layers.startswith(f"{name}."):
            found += outer_modules(child, f"{name}.", layers)
        elif name != layers and next(child.parameters(), None) is not None:
            found.append((name, child))
    return found
