"""One rank's layers of a split model, and their forward and backward passes.

Every rank runs the model's own forward pass, so masks and rotary tables are built where they are
needed, and only hidden states cross. The layers of other ranks are stubs that return their input.
The last stage computes the loss, and is rank 0.

The schedule is 1F1B, and the batches of gradient accumulation are its microbatches. A stage first
runs some warm-up forward passes, then alternates one forward and one backward pass, and drains the
pending backward passes before the optimizer's step. On a slow link it takes more warm-up passes
than the classic schedule, so that each gradient has time to come back.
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
        zero: stands for the loss. Its backward pass queues the stage's real one.
        shape: the batch's shape, as (samples, tokens).
    """

    def __init__(self, zero: torch.Tensor, shape: Sequence[int]):
        super().__init__(
            "only rank 0 has the outputs of a split model's layers: call the whole model, not a "
            "module inside it"
        )
        self.zero, self.shape = zero, shape


@dataclass(eq=False)
class _Microbatch:
    """A microbatch in this stage, with the tensors that it received and those that it sent."""

    number: int
    digest: str
    padding: torch.Tensor | None
    inputs: list[torch.Tensor] = field(default_factory=list)
    outputs: list[torch.Tensor] = field(default_factory=list)


class Stage:
    """Makes a model compute one stage's layers.

    Args:
        model: the whole model, in which only this stage's modules have data.
        layout: where the model's layers and other modules run.
        cuts: the first layer of each stage but the first.
        channel: the connection to the other ranks.
        device: where this stage computes.

    Attributes:
        bits: how many bits a value takes at the cuts in passes with gradients; None is exact.
        num_warmup_microbatches: how many backward passes may be pending, by a batch's tokens.
        position: the step and the microbatch that come next. They seed the dropout.
        num_batches: how many batches have had a forward pass with gradients.
        tokens: how many tokens the last batch had.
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
        self.num_warmup_microbatches: Callable[[int], int] = lambda tokens: channel.rank
        self.position: tuple[int, int] = (0, 0)
        self.num_batches = self.tokens = 0
        self._num_passes = 0
        self._microbatch: _Microbatch | None = None
        self._pending: dict[int, _Microbatch] = {}
        self._with_gradients: dict[_Microbatch, None] = {}
        self._base_seed = 0
        self._input_ids: torch.Tensor | None = None
        self._first_call: list[_Microbatch] | None = None
        self._random = contextlib.ExitStack()
        self._absent = [n for n in layout.absent(self.index, cuts) if n not in layout.layers]
        self._register_hooks()

    @property
    def is_last(self) -> bool:
        """Whether this stage has the head and the loss."""
        return self.channel.rank == 0

    @property
    def has_pending_backward(self) -> bool:
        """Whether backward passes are pending."""
        return bool(self._pending)

    @property
    def in_one_call(self) -> bool:
        """Whether the caller is inside `one_call`."""
        return self._first_call is not None

    def _register_hooks(self) -> None:
        trunk = self.model.get_submodule(self.layout.trunk)
        if self.model.base_model is not trunk:
            self.model.base_model.register_forward_pre_hook(self._note_tokens, with_kwargs=True)
        trunk.register_forward_pre_hook(self._before_layers, with_kwargs=True)
        trunk.register_forward_hook(self._after_layers, always_call=True)
        for index, name in enumerate(self.layout.layers):
            layer = self.model.get_submodule(name)
            if index in self.layers:
                layer.register_forward_pre_hook(lambda *_, i=index: self._seed(i))
            else:
                layer.forward = lambda *args, i=index, **kwargs: self._remote_layer(i, args, kwargs)
        last = self.model.get_submodule(self.layout.layers[self.layers[-1]])
        last.register_forward_hook(self._keep_outputs)

    # The forward pass.

    def stub_remote_modules(self) -> None:
        """Have the other stages' embeddings and norms give NaN, so that it shows if anything but
        the hidden states depends on them. PEFT may have wrapped them since the last pass."""
        for name in self._absent:
            module = self.model.get_submodule(name)
            module.forward = _nan_stub(module, self.device)

    @contextlib.contextmanager
    def one_call(self) -> Iterator[None]:
        """Within, the other ranks stop at their first forward pass. Rank 0 may repeat that one."""
        before = self._first_call
        self._first_call = [] if before is None else before
        try:
            yield
        finally:
            self._first_call = before

    def _note_tokens(self, _: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        """Models that also take images give their layers the embeddings, and not the tokens."""
        self._input_ids = args[0] if args else kwargs.get("input_ids")

    def _before_layers(self, _: nn.Module, args: Any, kwargs: dict[str, Any]) -> tuple[Any, Any]:
        config = self.model.config
        for flag in ("output_hidden_states", "output_attentions"):
            if kwargs.get(flag) or getattr(config, flag, False):
                raise InputError(f"{flag} = True: no rank of a split model has those of all layers")
        if not torch.is_grad_enabled():
            self.drain()
        self.stub_remote_modules()
        mask = kwargs.get("attention_mask")
        padding = mask == 0 if isinstance(mask, torch.Tensor) and mask.dim() == 2 else None
        self._microbatch = _Microbatch(self._num_passes, self._digest(args, kwargs), padding)
        # Ranks draw unequal amounts for dropout, and must still shuffle their data alike.
        cards = [] if self.device.type == "cpu" else [self.device]
        self._random.enter_context(torch.random.fork_rng(cards, device_type=self.device.type))
        self._base_seed = torch.initial_seed()
        self._seed(-1)
        return args, kwargs | {"use_cache": False}

    def _seed(self, layer: int) -> None:
        """Dropout then depends on the batch and the layer, but not on the cuts."""
        # A recomputation has no microbatch, and brings its own random state.
        if self._microbatch is None or not self.model.training:
            return
        seed = seed_for(self._base_seed, *self.position, layer)
        torch.default_generator.manual_seed(seed)
        if self.device.type != "cpu":
            torch.get_device_module(self.device).manual_seed(seed)

    def _digest(self, args: Any, kwargs: dict[str, Any]) -> str:
        """A digest of the batch and of which adapters are in use."""
        digest = hashlib.blake2b(digest_size=8)
        for x in (self._input_ids, *args, *(kwargs[key] for key in sorted(kwargs))):
            if isinstance(x, torch.Tensor) and x.dim() > 1:
                digest.update(repr(tuple(x.shape)).encode())
                if not x.is_floating_point():
                    digest.update(x.cpu().contiguous().numpy().tobytes())
        for module in self.model.get_submodule(self.layout.layers[0]).modules():
            if hasattr(type(module), "disable_adapters"):
                digest.update(repr((module.disable_adapters, module.active_adapters)).encode())
        return digest.hexdigest()

    def _remote_layer(self, index: int, args: Any, kwargs: dict[str, Any]) -> Any:
        """What a layer of another stage returns."""
        hidden = args[0] if args else kwargs["hidden_states"]
        if index == self.layers.start - 1:
            hidden = self._receive()
        length = self.layout.returns[index]
        return (hidden, *[None] * (length - 1)) if length else hidden

    def _receive(self) -> torch.Tensor:
        batch, src = self._microbatch, self.channel.rank + 1
        assert batch is not None
        if self._first_call:
            return self._reuse_inputs(batch, self._first_call[0])
        self.time.charge()
        _, (digest, needs_grads, forms), tensors = self.channel.wait(src, "hidden")
        if digest != batch.digest:
            raise InputError(
                f"ranks {self.channel.rank} and {src} have different batches, or different "
                f"adapters in use, at pass {batch.number + 1} of the split model. All ranks must "
                "see the same batches in the same order: give them the same files and the same "
                "seed (transformers.set_seed), and leave out DistributedSampler and tw.shard"
            )
        batch.inputs = self._decode(forms, tensors)
        for x, needs_grad in zip(batch.inputs, needs_grads, strict=True):
            if needs_grad:
                x.requires_grad_().register_hook(lambda _: self._with_gradients.setdefault(batch))
        # A layer may write into its input, which a leaf doesn't allow.
        return batch.inputs[0].clone()

    def _reuse_inputs(self, batch: _Microbatch, first: _Microbatch) -> torch.Tensor:
        if batch.digest != first.digest or torch.is_grad_enabled():
            raise InputError(
                "this Trainer calls the model more than once for a batch, which a split model "
                "doesn't support: Trainer and SFTTrainer do, with one loss for each batch"
            )
        batch.inputs = [x.detach() for x in first.inputs]
        return batch.inputs[0].clone()

    def _keep_outputs(self, _: nn.Module, __: Any, out: Any) -> None:
        if self._microbatch is not None and not self.is_last:
            self._microbatch.outputs = [out[0] if isinstance(out, tuple | list) else out]

    def _after_layers(self, _: nn.Module, __: Any, out: Any) -> None:
        batch, self._microbatch = self._microbatch, None
        self._random.close()
        if batch is None or out is None:  # it has raised
            return
        if not self._first_call:
            self._num_passes += 1
            if torch.is_grad_enabled():
                self.num_batches += 1
                self.position = self.position[0], self.position[1] + 1
        self.tokens = (batch.outputs or batch.inputs)[0].shape[:-1].numel()
        # The routers' loss needs the scores of all layers, so these cross the cuts, too.
        routed = isinstance(out, dict) and out.get("router_logits") is not None
        scores = (*batch.inputs[1:], *(out["router_logits"] if routed else ()))
        if not self.is_last:
            batch.outputs += scores
            raise Sent(self._send(batch), batch.outputs[0].shape[:-1])
        if routed:
            out["router_logits"] = scores
        if self._first_call is not None:
            self._first_call.append(batch)

    def _send(self, batch: _Microbatch) -> torch.Tensor:
        needs_grads = [x.requires_grad and torch.is_grad_enabled() for x in batch.outputs]
        bits = self.bits if torch.is_grad_enabled() else None
        forms, tensors = self._encode(batch, batch.outputs, bits)
        self.time.charge()
        self.channel.post(
            self.channel.rank - 1, "hidden", [batch.digest, needs_grads, forms], tensors
        )
        zero = torch.zeros((), device=self.device, requires_grad=torch.is_grad_enabled())
        if any(needs_grads):
            zero.register_hook(lambda _: self._pending.__setitem__(batch.number, batch))
        return zero.clone()

    def _encode(
        self, batch: _Microbatch, tensors: Sequence[torch.Tensor], bits: int | None
    ) -> tuple[Any, list[torch.Tensor]]:
        """Quantize the first tensor. Return the format for `_decode`, and the tensors to send."""
        first, *rest = tensors
        if bits is None:
            return None, list(tensors)
        fits = batch.padding is not None and batch.padding.shape == first.shape[:-1]
        parts = encode_hidden(first, bits, batch.padding if fits else None)
        dtype = str(first.dtype).removeprefix("torch.")
        return [list(first.shape), dtype, bits, len(parts)], [*parts, *rest]

    def _decode(self, form: Any, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        on_device = [x.to(self.device) for x in tensors]
        if form is None:
            return on_device
        shape, dtype, bits, count = form
        return [
            decode_hidden(on_device[:count], shape, getattr(torch, dtype), bits),
            *on_device[count:],
        ]

    # The backward pass.

    def after_backward(self) -> None:
        """Send the gradients that a backward pass has produced, and run the passes that are due."""
        self._return_gradients()
        while self._pending and len(self._pending) > self.num_warmup_microbatches(self.tokens):
            self._backward()

    def drain(self) -> None:
        """Run all pending backward passes. Blocks."""
        while self._pending:
            self._backward()

    def _backward(self) -> None:
        _, (number, has_grads, form), tensors = self.channel.wait(self.channel.rank - 1, "gradient")
        batch = self._pending.pop(number)
        with self.time.counting(), without_autocast(self.device):
            outputs = [x for x, has in zip(batch.outputs, has_grads, strict=True) if has]
            with stage_backward():
                torch.autograd.backward(outputs, self._decode(form, tensors))
            batch.outputs = []
            if any(x.requires_grad for x in batch.inputs):
                self._with_gradients[batch] = None
            self._return_gradients()

    def _return_gradients(self) -> None:
        batches, self._with_gradients = self._with_gradients, {}
        for batch in batches:
            has_grads = [x.grad is not None for x in batch.inputs]
            grads = [x.grad for x in batch.inputs if x.grad is not None]
            form, tensors = self._encode(batch, grads, self.bits if has_grads[0] else None)
            self.time.charge()
            self.channel.post(
                self.channel.rank + 1, "gradient", [batch.number, has_grads, form], tensors
            )
            batch.inputs = []


_stage_backwards: list[None] = []


@contextlib.contextmanager
def stage_backward() -> Iterator[None]:
    """Within, a backward pass is a stage's own, and not the script's."""
    _stage_backwards.append(None)
    try:
        yield
    finally:
        _stage_backwards.pop()


def in_stage_backward() -> bool:
    """Whether the caller is inside `stage_backward`."""
    return bool(_stage_backwards)


def _nan_stub(module: nn.Module, device: torch.device) -> Callable[..., Any]:
    def forward(*args: Any, **kwargs: Any) -> Any:
        args, kwargs = tree_map_only(torch.Tensor, lambda x: x.detach().to("meta"), (args, kwargs))
        with torch.no_grad():
            out = type(module).forward(module, *args, **kwargs)
        return tree_map_only(
            torch.Tensor, lambda x: torch.full_like(x, torch.nan, device=device), out
        )

    return forward
