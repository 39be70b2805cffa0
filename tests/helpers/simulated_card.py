"""The simulated accelerator as a GPU with its own rounding, on which a Trainer trains too.

    card = simulate_card()  # before any TrainingArguments
    model = Net().to(card.device)

    python tests/helpers/simulated_card.py train.py

It is for tests that need virtual time or a GPU's rounding. NCCL, the frameworks' branches for CUDA
and torch's allocator are tested under CUDA itself: see gpus.py.

The device's type is "musa", because Transformers knows that name, and torch lets Python provide it.
A file that `torch.save` writes of the card's tensors loads onto the card, or with
`map_location="cpu"` anywhere.

The card has CUDA's autocast, and the order of its sums depends on its model and on the batch's
size. These variables describe the PC:

    SIMULATED_CARDS="RTX 4090,RTX 3060"  # its cards; by default one RTX 4090
    CUDA_VISIBLE_DEVICES=1               # which of these a process sees; it computes on the first
    SIMULATED_REAL_TIME=1000             # for benchmarks: `card.run_in_real_time(1000)`

See simulated_accelerator.py for what the card counts and refuses. Call it only in a process that
was started for the test.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import runpy
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType, SimpleNamespace

import pytest
import torch
from simulated_accelerator import SimulatedAccelerator, simulate_accelerator
from simulated_costs import MODELS, RTX_4090, Model
from simulated_numerics import Autocast

__all__ = ["needs_card", "simulate_card"]

DEVICE_TYPE = "musa"

needs_card = pytest.mark.skipif(
    torch.__version__ < "2.14", reason="this torch can't have a simulated accelerator"
)

_libraries = []


@functools.cache
def simulate_card() -> SimulatedAccelerator:
    """This process's card, made at the first call."""
    card = simulate_accelerator(DEVICE_TYPE)
    assert card.device.type == DEVICE_TYPE, "simulate_accelerator() was called first"
    models = _visible_models()
    card.model = models[0] if models else card.model
    card.is_exact = False
    if scale := os.environ.get("SIMULATED_REAL_TIME"):
        card.run_in_real_time(float(scale))
    _complete_device(card)
    _show_cards(card, models)
    _show_to_frameworks()
    return card


def _visible_models() -> list[Model]:
    if "SIMULATED_CARDS" not in os.environ:
        return [RTX_4090]
    names = os.environ["SIMULATED_CARDS"].split(",")
    models = {str(index): MODELS[name.strip()] for index, name in enumerate(names)}
    # The test suite sets this to nothing, to hide real cards.
    visible = (os.environ.get("CUDA_VISIBLE_DEVICES") or ",".join(models)).split(",")
    # CUDA stops at the first index that it doesn't know.
    return [models[index] for index in itertools.takewhile(models.__contains__, visible)]


def _show_cards(card: SimulatedAccelerator, models: list[Model]) -> None:
    """The names, number and memory of the cards that this process sees."""

    def properties(device=None):
        index = device if isinstance(device, int) else torch.device(device or card.device).index
        return models[index] if index else card.model

    def total():
        return card.model.total_memory if card.limit is None else card.limit

    def reserved(device=None):
        return max(card.allocated, min(card.reserved, total()))

    def memory(device=None):
        return max(0, total() - reserved()), total()

    counters = {
        "max_memory_allocated": lambda *_: card.peak,
        "max_memory_reserved": lambda *_: card.peak,
        "memory_allocated": lambda *_: card.allocated,
        "memory_reserved": reserved,
        "empty_cache": lambda: setattr(card, "reserved", card.allocated),
    }
    vars(torch.accelerator).update(counters, get_memory_info=memory)
    vars(torch.get_device_module(DEVICE_TYPE)).update(
        counters,
        device_count=lambda: len(models),
        get_device_name=lambda device=None: properties(device).name,
        get_device_properties=properties,
        is_available=lambda: bool(models),
        mem_get_info=memory,
        get_per_process_memory_fraction=lambda *_: card.fraction or 1.0,
        set_per_process_memory_fraction=lambda fraction, *_: setattr(card, "fraction", fraction),
    )


def _complete_device(card: SimulatedAccelerator) -> None:
    """Add what frameworks call of `torch.cuda`, and autocast and files."""
    module = torch.get_device_module(DEVICE_TYPE)
    vars(module).update(
        __name__=f"torch.{DEVICE_TYPE}",
        amp=SimpleNamespace(GradScaler=functools.partial(torch.amp.GradScaler, DEVICE_TYPE)),
        device=contextlib.nullcontext,
        get_amp_supported_dtype=lambda: [torch.float16, torch.bfloat16],
        get_rng_state_all=lambda: [module.get_rng_state()],
        is_bf16_supported=lambda: True,
        random=module,
        set_device=lambda *_: None,
        set_rng_state_all=lambda states: module.set_rng_state(states[0]),
    )
    _libraries.append(Autocast(DEVICE_TYPE))
    torch.serialization.register_package(
        0,
        lambda storage: str(card.device) if storage.device == card.device else None,
        lambda storage, tag: card.adopt(storage) if tag.startswith(DEVICE_TYPE) else None,
    )
    torch.nn.Module._apply = functools.partialmethod(_convert, torch.nn.Module._apply)
    torch.compiler.set_stance("force_eager")  # bitsandbytes would try in vain, for minutes


def _convert(module, plain, *args, **kwargs):
    """`to` keeps the parameter objects, as it does for CUDA, so an earlier optimizer has them."""
    before = dict(module.named_parameters(recurse=False))
    plain(module, *args, **kwargs)
    for name, param in before.items():
        if (moved := getattr(module, name)) is not param and not param.is_meta:
            torch._C._swap_tensor_impl(param, moved)
            setattr(module, name, param)
    return module


def _show_to_frameworks() -> None:
    """They look for the vendor's package, and may have looked already."""
    os.environ["USE_HUB_KERNELS"] = "0"  # the hub has none for this device
    vendor = sys.modules["torch_musa"] = ModuleType("torch_musa")
    vendor.__spec__, vendor.__version__ = ModuleSpec("torch_musa", None), "1.0"
    for name in ("accelerate.utils.imports", "transformers.utils.import_utils"):
        for value in vars(sys.modules.get(name, vendor)).values():
            getattr(value, "cache_clear", lambda: None)()


if __name__ == "__main__":
    import simulated_card  # the module that a script would import, and not a second copy

    simulated_card.simulate_card()
    del sys.argv[0]
    if sys.argv[0].endswith(".py"):
        runpy.run_path(sys.argv[0], run_name="__main__")
    else:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
