"""One rank's layers of a split model, and their forward and backward passes.

Every rank runs the model's own forward pass, so masks and rotary tables are built where they are
needed, and only hidden states cross. The layers of other ranks have no data and hand on what they
are given. The last stage has the loss, and is rank 0. The others put off their backward passes
until the gradient has had time to come back, which turns gradient accumulation into a pipeline.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from thinwire._base.torch_internals import tree_map_only
from thinwire.compress.hidden import decode_hidden, encode_hidden, without_autocast
from thinwire.errors import InputError
from thinwire.seeds import seed_for
from thinwire.split._channel import Channel
from thinwire.split._layout import Layout
from thinwire.split._virtual import VirtualTime


class Sent(Exception):
    """Ends the forward pass of a stage that isn't the last.

    Attributes:
        zero: stands for the loss. Its backward pass makes the stage's own one due.
        shape: of the batch.
    """

    def __init__(self, zero: torch.Tensor, shape: Sequence[int]):
        super().__init__(
            "only rank 0 has the outputs of a split model's layers: call the whole model, not a "
            "module inside it"
        )
        self.zero, self.shape = zero, shape


@dataclass(eq=False)
class _Pass:
    """A batch on its way through this stage: what came in, and what went out."""

    number: int
    digest: str
    padding: torch.Tensor | None
    came: list[torch.Tensor] = field(default_factory=list)
    went: list[torch.Tensor] = field(default_factory=list)


class Stage:
    """Makes a model compute one stage's layers.

    Args:
        model: has the data of this stage's modules.
        layout: of the model.
        cuts: the first layer of each stage but the first.
        channel: to the other ranks.
        device: where this stage computes.

    Attributes:
        bits: of a value at the cuts, in passes with gradients; None is exact.
        ahead: for a batch of so many tokens, the backward passes that are put off.
        position: names the next batch; dropout depends on it.
        num_batches: that have had a forward pass with gradients.
        tokens: of the last batch.
    """

    def __init__(
        self,
        model: Any,
        layout: Layout,
        cuts: Sequence[int],
        channel: Channel,
        device: torch.device,
    ):
        self.model, self.layout, self.cuts = model, layout, tuple(cuts)
        self.channel, self.device = channel, device
        self.index = channel.size - 1 - channel.rank
        self.layers = range(*(0, *cuts, len(layout.layers))[self.index : self.index + 2])
        self.time = VirtualTime(channel.comm)
        self.bits: int | None = None
        self.ahead: Callable[[int], int] = lambda tokens: channel.rank
        self.position: tuple[int, int] = (0, 0)
        self.num_batches = self.tokens = 0
        self._num_passes = 0
        self._pass: _Pass | None = None
        self._due: dict[int, _Pass] = {}
        self._reached: dict[_Pass, None] = {}
        self._base_seed = 0
        self._tokens_given: torch.Tensor | None = None
        self._once: list[_Pass] | None = None
        self._random = contextlib.ExitStack()
        self._absent = [n for n in layout.absent(self.index, cuts) if n not in layout.layers]
        self._watch()

    @property
    def is_last(self) -> bool:
        """Whether this stage has the head and the loss."""
        return self.channel.rank == 0

    @property
    def behind(self) -> bool:
        """Whether backward passes have been put off."""
        return bool(self._due)

    @property
    def in_one_call(self) -> bool:
        """See `one_call`."""
        return self._once is not None

    def _watch(self) -> None:
        trunk = self.model.get_submodule(self.layout.trunk)
        if self.model.base_model is not trunk:
            self.model.base_model.register_forward_pre_hook(self._note_tokens, with_kwargs=True)
        trunk.register_forward_pre_hook(self._begin, with_kwargs=True)
        trunk.register_forward_hook(self._end, always_call=True)
        for index, name in enumerate(self.layout.layers):
            layer = self.model.get_submodule(name)
            if index in self.layers:
                layer.register_forward_pre_hook(lambda *_, i=index: self._seed(i))
            else:
                layer.forward = lambda *args, i=index, **kwargs: self._skip(i, args, kwargs)
        last = self.model.get_submodule(self.layout.layers[self.layers[-1]])
        last.register_forward_hook(self._keep)

    # The forward pass.

    def hollow(self) -> None:
        """Have the other stages' embeddings and norms give NaN, so that it shows if anything but
        the hidden states depends on them. PEFT may have wrapped them since the last pass."""
        for name in self._absent:
            module = self.model.get_submodule(name)
            module.forward = _giving_nan(module, self.device)

    @contextlib.contextmanager
    def one_call(self) -> Iterator[None]:
        """Within, the other ranks stop at their first forward pass. Rank 0 may repeat that one."""
        before, self._once = self._once, [] if self._once is None else self._once
        try:
            yield
        finally:
            self._once = before

    def _note_tokens(self, _: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        """Models that also take images give their layers the embeddings, and not the tokens."""
        self._tokens_given = args[0] if args else kwargs.get("input_ids")

    def _begin(self, _: nn.Module, args: Any, kwargs: dict[str, Any]) -> tuple[Any, Any]:
        config = self.model.config
        for flag in ("output_hidden_states", "output_attentions"):
            if kwargs.get(flag) or getattr(config, flag, False):
                raise InputError(f"{flag} = True: no rank of a split model has those of all layers")
        if not torch.is_grad_enabled():
            self.catch_up()
        self.hollow()
        mask = kwargs.get("attention_mask")
        padding = mask == 0 if isinstance(mask, torch.Tensor) and mask.dim() == 2 else None
        self._pass = _Pass(self._num_passes, self._digest(args, kwargs), padding)
        # Ranks draw unequal amounts for dropout, and must still shuffle their data alike.
        cards = [] if self.device.type == "cpu" else [self.device]
        self._random.enter_context(torch.random.fork_rng(cards, device_type=self.device.type))
        self._base_seed = torch.initial_seed()
        self._seed(-1)
        return args, kwargs | {"use_cache": False}

    def _seed(self, layer: int) -> None:
        """Dropout then depends on the batch and the layer, but not on the cuts."""
        if self._pass is None or not self.model.training:  # a recomputation brings its own state
            return
        seed = seed_for(self._base_seed, *self.position, layer)
        torch.default_generator.manual_seed(seed)
        if self.device.type != "cpu":
            torch.get_device_module(self.device).manual_seed(seed)

    def _digest(self, args: Any, kwargs: dict[str, Any]) -> str:
        """Of the batch, and of which adapters are in use."""
        mark = hashlib.blake2b(digest_size=8)
        for x in (self._tokens_given, *args, *(kwargs[key] for key in sorted(kwargs))):
            if isinstance(x, torch.Tensor) and x.dim() > 1:
                mark.update(repr(tuple(x.shape)).encode())
                if not x.is_floating_point():
                    mark.update(x.cpu().contiguous().numpy().tobytes())
        for module in self.model.get_submodule(self.layout.layers[0]).modules():
            if hasattr(type(module), "disable_adapters"):
                mark.update(repr((module.disable_adapters, module.active_adapters)).encode())
        return mark.hexdigest()

    def _skip(self, index: int, args: Any, kwargs: dict[str, Any]) -> Any:
        """What a layer of another stage returns."""
        hidden = args[0] if args else kwargs["hidden_states"]
        if index == self.layers.start - 1:
            hidden = self._receive()
        length = self.layout.returns[index]
        return (hidden, *[None] * (length - 1)) if length else hidden

    def _receive(self) -> torch.Tensor:
        batch, src = self._pass, self.channel.rank + 1
        assert batch is not None
        if self._once:
            return self._again(batch, self._once[0])
        self.time.charge()
        _, (digest, wanted, forms), tensors = self.channel.wait(src, "hidden")
        if digest != batch.digest:
            raise InputError(
                f"ranks {self.channel.rank} and {src} have different batches, or different "
                f"adapters in use, at pass {batch.number + 1} of the split model. All ranks must "
                "see the same batches in the same order: give them the same files and the same "
                "seed (transformers.set_seed), and leave out DistributedSampler and tw.shard"
            )
        batch.came = self._unpacked(forms, tensors)
        for x, wants in zip(batch.came, wanted, strict=True):
            if wants:
                x.requires_grad_().register_hook(lambda _: self._reached.setdefault(batch))
        # A layer may write into its input, which a leaf doesn't allow.
        return batch.came[0].clone()

    def _again(self, batch: _Pass, first: _Pass) -> torch.Tensor:
        if batch.digest != first.digest or torch.is_grad_enabled():
            raise InputError(
                "this Trainer calls the model more than once for a batch, which a split model "
                "doesn't support: Trainer and SFTTrainer do, with one loss for each batch"
            )
        batch.came = [x.detach() for x in first.came]
        return batch.came[0].clone()

    def _keep(self, _: nn.Module, __: Any, out: Any) -> None:
        if self._pass is not None and not self.is_last:
            self._pass.went = [out[0] if isinstance(out, tuple | list) else out]

    def _end(self, _: nn.Module, __: Any, out: Any) -> None:
        batch, self._pass = self._pass, None
        self._random.close()
        if batch is None or out is None:  # it has raised
            return
        if not self._once:
            self._num_passes += 1
            if torch.is_grad_enabled():
                self.num_batches += 1
                self.position = self.position[0], self.position[1] + 1
        self.tokens = (batch.went or batch.came)[0].shape[:-1].numel()
        # The routers' loss needs the scores of all layers, so these cross the cuts, too.
        routed = isinstance(out, dict) and out.get("router_logits") is not None
        scores = (*batch.came[1:], *(out["router_logits"] if routed else ()))
        if not self.is_last:
            batch.went += scores
            raise Sent(self._send(batch), batch.went[0].shape[:-1])
        if routed:
            out["router_logits"] = scores
        if self._once is not None:
            self._once.append(batch)

    def _send(self, batch: _Pass) -> torch.Tensor:
        wanted = [x.requires_grad and torch.is_grad_enabled() for x in batch.went]
        bits = self.bits if torch.is_grad_enabled() else None
        forms, tensors = self._packed(batch, batch.went, bits)
        self.time.charge()
        self.channel.post(self.channel.rank - 1, "hidden", [batch.digest, wanted, forms], tensors)
        zero = torch.zeros((), device=self.device, requires_grad=torch.is_grad_enabled())
        if any(wanted):
            zero.register_hook(lambda _: self._due.__setitem__(batch.number, batch))
        return zero.clone()

    def _packed(
        self, batch: _Pass, tensors: Sequence[torch.Tensor], bits: int | None
    ) -> tuple[Any, list[torch.Tensor]]:
        """The first tensor in so many bits and the others as they are, and how to read them."""
        first, *rest = tensors
        if bits is None:
            return None, list(tensors)
        fits = batch.padding is not None and batch.padding.shape == first.shape[:-1]
        parts = encode_hidden(first, bits, batch.padding if fits else None)
        dtype = str(first.dtype).removeprefix("torch.")
        return [list(first.shape), dtype, bits, len(parts)], [*parts, *rest]

    def _unpacked(self, form: Any, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        here = [x.to(self.device) for x in tensors]
        if form is None:
            return here
        shape, dtype, bits, count = form
        return [decode_hidden(here[:count], shape, getattr(torch, dtype), bits), *here[count:]]

    # The backward pass.

    def after_backward(self) -> None:
        """Send the gradients that a backward pass has given, and run passes that are due."""
        self._return_gradients()
        while self._due and len(self._due) > self.ahead(self.tokens):
            self._backward()

    def catch_up(self) -> None:
        """Run all backward passes that have been put off. Blocks."""
        while self._due:
            self._backward()

    def _backward(self) -> None:
        _, (number, given, form), tensors = self.channel.wait(self.channel.rank - 1, "gradient")
        batch = self._due.pop(number)
        with self.time.counting(), without_autocast(self.device):
            outputs = [x for x, has in zip(batch.went, given, strict=True) if has]
            with own_backward():
                torch.autograd.backward(outputs, self._unpacked(form, tensors))
            batch.went = []
            if any(x.requires_grad for x in batch.came):
                self._reached[batch] = None
            self._return_gradients()

    def _return_gradients(self) -> None:
        reached, self._reached = self._reached, {}
        for batch in reached:
            given = [x.grad is not None for x in batch.came]
            grads = [x.grad for x in batch.came if x.grad is not None]
            form, tensors = self._packed(batch, grads, self.bits if given[0] else None)
            self.time.charge()
            self.channel.post(
                self.channel.rank + 1, "gradient", [batch.number, given, form], tensors
            )
            batch.came = []


_own: list[None] = []


@contextlib.contextmanager
def own_backward() -> Iterator[None]:
    """Within, a backward pass is a stage's own, and not the script's."""
    _own.append(None)
    try:
        yield
    finally:
        _own.pop()


def in_own_backward() -> bool:
    """See `own_backward`."""
    return bool(_own)


def _giving_nan(module: nn.Module, device: torch.device) -> Callable[..., Any]:
    def forward(*args: Any, **kwargs: Any) -> Any:
        args, kwargs = tree_map_only(torch.Tensor, lambda x: x.detach().to("meta"), (args, kwargs))
        with torch.no_grad():
            out = type(module).forward(module, *args, **kwargs)
        return tree_map_only(
            torch.Tensor, lambda x: torch.full_like(x, torch.nan, device=device), out
        )

    return forward
