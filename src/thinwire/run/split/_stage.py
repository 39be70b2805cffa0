"""One rank's layers of a split model, and their forward and backward passes.

Every rank runs the model's own forward pass, so masks and rotary tables are built where they are
needed, and only hidden states cross. The layers of other ranks are stubs that return their input.
The last stage computes the loss. Its rank is the *head*, which is rank 0 unless that lacks memory.

The schedule is 1F1B, and the batches of gradient accumulation are its microbatches. A stage first
runs some warm-up forward passes, then alternates one forward and one backward pass, and drains the
pending backward passes before the optimizer's step. On a slow link it takes more warm-up passes
than the classic schedule, so that each gradient has time to come back.
"""

from __future__ import annotations

import contextlib
import hashlib
import inspect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import nn

from thinwire._base.torch_internals import tree_map_only
from thinwire.compress.hidden import decode_hidden, encode_hidden, without_autocast
from thinwire.errors import InputError
from thinwire.run.split._channel import Channel
from thinwire.run.split._layout import Layout
from thinwire.run.split._placeholder import stored_placeholder
from thinwire.run.split._virtual import VirtualTime
from thinwire.seeds import seed_for


class Sent(Exception):
    """Ends the forward pass of a stage that isn't the last.

    Attributes:
        zero: stands for the loss. Its backward pass queues the stage's real one.
        shape: the batch's shape, as (samples, tokens).
    """

    def __init__(self, zero: torch.Tensor, shape: Sequence[int]):
        super().__init__(
            "only one rank has the outputs of a split model's layers: call the whole model, not a "
            "module inside it"
        )
        self.zero, self.shape = zero, shape


class Entry(NamedTuple):
    """The outermost call of a forward pass: the module's name in the model, and its arguments."""

    name: str
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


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
        order: the rank of each stage. By default the last rank has the first stage.

    Attributes:
        bits: how many bits a value takes at the cuts in passes with gradients; None is exact.
        num_warmup_microbatches: how many backward passes may be pending, by a batch's tokens.
        position: the step and the microbatch that come next. They seed the dropout.
        num_batches: how many batches have had a forward pass with gradients.
        tokens: how many tokens the last batch had.
        on_batch: is called with the shape of each batch before its pass with gradients.
        ask: within this context, the other ranks run a pass that their scripts don't make.
    """

    def __init__(
        self,
        model: Any,
        layout: Layout,
        cuts: Sequence[int],
        channel: Channel,
        device: torch.device,
        order: Sequence[int] | None = None,
    ):
        self.model, self.layout, self.cuts = model, layout, tuple(cuts)
        self.channel, self.device = channel, device
        self.order = tuple(order or range(channel.size)[::-1])
        self.index, self.head = self.order.index(channel.rank), self.order[-1]
        self.layers = range(*(0, *cuts, len(layout.layers))[self.index : self.index + 2])
        self.time = VirtualTime(channel.comm)
        self.bits: int | None = None
        later = channel.size - 1 - self.index
        self.num_warmup_microbatches: Callable[[int], int] = lambda tokens: later
        self.on_batch: Callable[[torch.Size], None] = lambda shape: None
        self.ask: Callable[[Entry], contextlib.AbstractContextManager[Any]] = contextlib.nullcontext
        self.position: tuple[int, int] = (0, 0)
        self.num_batches = self.tokens = 0
        self._entry: Entry | None = None
        self._depth = 0
        self._evaluating = False
        self._microbatch: _Microbatch | None = None
        self._pending: dict[int, _Microbatch] = {}
        self._with_gradients: dict[_Microbatch, None] = {}
        self._base_seed = 0
        self._input_ids: torch.Tensor | None = None
        self._first_call: list[_Microbatch] | None = None
        self._outer_random: torch.Tensor | None = None
        self._trained: list[nn.Parameter] = []
        self._random = contextlib.ExitStack()
        outer = (name for name in layout.places if name not in layout.layers)
        self._remote = [name for name in outer if self.index not in layout.stages_of(name, cuts)]
        self._stubs: list[nn.Module] = []
        self._register_hooks()

    @property
    def is_last(self) -> bool:
        """Whether this stage has the head and the loss."""
        return self.channel.rank == self.head

    @property
    def has_pending_backward(self) -> bool:
        """Whether backward passes are pending."""
        return bool(self._pending)

    @property
    def ends_at_cut(self) -> bool:
        """Whether a pass that begins now gives its outputs only to the head; see `one_call`."""
        first = self._first_call is not None and (torch.is_grad_enabled() or self._evaluating)
        return first or self.channel.others_left or self.channel.following

    def _register_hooks(self) -> None:
        trunk = self.model.get_submodule(self.layout.trunk)
        names = [*inspect.signature(trunk.forward).parameters, "use_cache"]
        self._cache_position = names.index("use_cache")
        if self.model.base_model is not trunk:
            self.model.base_model.register_forward_pre_hook(self._before_base, with_kwargs=True)
        trunk.register_forward_pre_hook(self._before_layers, with_kwargs=True)
        trunk.register_forward_hook(self._after_layers, always_call=True)
        for index, name in enumerate(self.layout.layers):
            layer = self.model.get_submodule(name)
            # Not before a layer: older transformers checkpoint a layer with its hooks, and the
            # recomputation would then start from the random state before the seeding.
            layer.register_forward_hook(lambda *_, i=index: self._seed(i + 1))
            if index not in self.layers:
                layer.forward = lambda *args, i=index, **kwargs: self._remote_layer(i, args, kwargs)
                self._stubs.append(layer)
        last = self.model.get_submodule(self.layout.layers[self.layers[-1]])
        last.register_forward_hook(self._keep_outputs)

    # The forward pass.

    @contextlib.contextmanager
    def passing(self, entry: Entry | None = None) -> Iterator[None]:
        """Around a forward pass and its loss. `entry` is the call of the whole model."""
        self._stub_remote_modules()
        self._entry, self._depth = entry, self._depth + 1
        try:
            with self.time.counting() if torch.is_grad_enabled() else contextlib.nullcontext():
                yield
        finally:
            self._entry, self._depth = None, self._depth - 1

    def _stub_remote_modules(self) -> None:
        """In a pass, the other stages' embeddings and norms give NaN, so that it shows if anything
        but the hidden states depends on them. PEFT may have wrapped them since the last pass."""
        for name in self._remote:
            module = self.model.get_submodule(name)
            module.forward = self._nan_stub(module, name)

    def _nan_stub(self, module: nn.Module, name: str) -> Callable[..., Any]:
        def without_values(x: torch.Tensor) -> torch.Tensor:
            return stored_placeholder(x.shape, x.dtype, name, self.order[0])

        def nan_like(x: torch.Tensor) -> torch.Tensor:
            return torch.full(x.shape, torch.nan, dtype=x.dtype, device=self.device)

        def forward(*args: Any, **kwargs: Any) -> Any:
            if not self._depth and self._entry is None:
                return type(module).forward(module, *args, **kwargs)
            args, kwargs = tree_map_only(torch.Tensor, without_values, (args, kwargs))
            with torch.no_grad():
                out = type(module).forward(module, *args, **kwargs)
            return tree_map_only(torch.Tensor, nan_like, out)

        return forward

    @contextlib.contextmanager
    def one_call(self, evaluating: bool = False) -> Iterator[None]:
        """Around a trainer's work on one batch, of which only the head sees the end.

        The other ranks leave at their first pass with gradients, or at their very first if the
        trainer is `evaluating`. The head may then ask them for further passes without gradients.
        """
        if self._first_call is not None:
            yield
            return
        self._first_call, self._evaluating = [], evaluating
        try:
            yield
        finally:
            self._first_call, self._evaluating, self.channel.others_left = None, False, False

    @contextlib.contextmanager
    def extra_pass(self) -> Iterator[None]:
        """Around a pass that rank 0 has asked for. It may come in the middle of another one."""
        interrupted = self._microbatch, self._random, self._entry, self._input_ids, self._base_seed
        self._microbatch, self._random, self._entry = None, contextlib.ExitStack(), None
        outer_random, self._outer_random = self._outer_random, None
        try:
            yield
        finally:
            self._outer_random = outer_random
            self._microbatch, self._random, self._entry, self._input_ids, self._base_seed = (
                interrupted
            )

    @property
    def random_state(self) -> torch.Tensor:
        """The script's state of torch's generator. During a pass, it is the one that comes back."""
        return torch.get_rng_state() if self._outer_random is None else self._outer_random

    @random_state.setter
    def random_state(self, state: torch.Tensor) -> None:
        if self._outer_random is None:
            torch.set_rng_state(state)
        else:
            self._outer_random = state

    def _restore_random(self) -> None:
        torch.set_rng_state(self.random_state)
        self._outer_random = None

    def _before_base(self, _: nn.Module, args: Any, kwargs: dict[str, Any]) -> None:
        """Models that also take images give their layers the embeddings, and not the tokens."""
        self._input_ids = args[0] if args else kwargs.get("input_ids")
        self._entry = self._entry or Entry(self.model.base_model_prefix, args, kwargs)
        self._stub_remote_modules()

    def _before_layers(self, _: nn.Module, args: Any, kwargs: dict[str, Any]) -> tuple[Any, Any]:
        self._entry = self._entry or Entry(self.layout.trunk, args, kwargs)
        config = self.model.config
        for flag in ("output_hidden_states", "output_attentions"):
            if kwargs.get(flag) or getattr(config, flag, False):
                raise InputError(f"{flag} = True: no rank of a split model has those of all layers")
        if not torch.is_grad_enabled():
            self.drain()
        else:
            self.on_batch(_shape_of(args, kwargs))
            if not (self._pending or self.is_last):
                self._trained = [p for p in self.model.parameters() if p.requires_grad]
        self._stub_remote_modules()
        for layer in self._stubs:  # a recomputed stub would wait for its hidden states again
            vars(layer)["gradient_checkpointing"] = False
        mask = kwargs.get("attention_mask")
        padding = mask == 0 if isinstance(mask, torch.Tensor) and mask.dim() == 2 else None
        self._microbatch = _Microbatch(self.num_batches, self._digest(args, kwargs), padding)
        # Ranks draw unequal amounts for dropout, and must still shuffle their data alike.
        cards = [] if self.device.type == "cpu" else [self.device]
        self._outer_random = self.random_state
        self._random.callback(self._restore_random)
        self._random.enter_context(torch.random.fork_rng(cards, device_type=self.device.type))
        self._base_seed = torch.initial_seed()
        self._seed(0)
        if self._cache_position < len(args):
            return (*args[: self._cache_position], False, *args[self._cache_position + 1 :]), kwargs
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
                    digest.update(x.cpu().long().contiguous().numpy().tobytes())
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
        batch, entry = self._microbatch, self._entry
        assert batch is not None
        if self.channel.in_call or not self.channel.others_left:
            return self._wait_for_inputs(batch)
        if torch.is_grad_enabled():
            raise InputError(
                "this Trainer calls the model more than once for a batch with gradients, which a "
                "split model doesn't support. Trainer, SFTTrainer and DPOTrainer call it once"
            )
        if self._first_call and self._first_call[0].digest == batch.digest:
            batch.inputs = [x.detach() for x in self._first_call[0].inputs]
            return batch.inputs[0].clone()
        if self.head:
            raise InputError(
                "this Trainer calls the model twice for a batch, as DPO's does, which works only "
                f"with the head on rank 0, and not on rank {self.head}. Pass head=0"
            )
        assert entry is not None
        with self.ask(entry):
            return self._wait_for_inputs(batch)

    def _wait_for_inputs(self, batch: _Microbatch) -> torch.Tensor:
        src = self.order[self.index - 1]
        self.time.charge()
        _, (digest, needs_grads, forms), tensors = self.channel.wait(src, "hidden")
        if digest != batch.digest:
            raise InputError(
                f"ranks {self.channel.rank} and {src} have different batches, or different "
                f"adapters in use, at batch {batch.number + 1} of the split model. All ranks must "
                "see the same batches in the same order: give them the same files and the same "
                "seed (transformers.set_seed), and leave out DistributedSampler and tw.shard"
            )
        batch.inputs = self._decode(forms, tensors)
        for x, needs_grad in zip(batch.inputs, needs_grads, strict=True):
            if needs_grad:
                x.requires_grad_().register_hook(lambda _: self._with_gradients.setdefault(batch))
        # A layer may write into its input, which a leaf doesn't allow.
        return batch.inputs[0].clone()

    def _keep_outputs(self, _: nn.Module, __: Any, out: Any) -> None:
        if self._microbatch is not None and not self.is_last:
            self._microbatch.outputs = [out[0] if isinstance(out, tuple | list) else out]

    def _after_layers(self, _: nn.Module, __: Any, out: Any) -> None:
        batch, self._microbatch, self._entry = self._microbatch, None, None
        self._random.close()
        if batch is None or out is None:  # it has raised
            return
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
        if self._first_call is not None and not self._first_call and not self.channel.in_call:
            self._first_call.append(batch)
            self.channel.others_left = True

    def _send(self, batch: _Microbatch) -> torch.Tensor:
        needs_grads = [x.requires_grad and torch.is_grad_enabled() for x in batch.outputs]
        bits = self.bits if torch.is_grad_enabled() else None
        forms, tensors = self._encode(batch, batch.outputs, bits)
        self.time.charge()
        self.channel.post(
            self.order[self.index + 1], "hidden", [batch.digest, needs_grads, forms], tensors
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
        while self._pending and not self.channel.in_call:  # rank 0 sends no gradient from a call
            self._backward()

    def _backward(self) -> None:
        _, (number, has_grads, form), tensors = self.channel.wait(
            self.order[self.index + 1], "gradient"
        )
        batch = self._pending.pop(number)
        with self.time.counting(), without_autocast(self.device):
            outputs = [x for x, has in zip(batch.outputs, has_grads, strict=True) if has]
            with stage_backward(), _unfrozen(self._trained):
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
                self.order[self.index - 1], "gradient", [batch.number, has_grads, form], tensors
            )
            batch.inputs = []


@contextlib.contextmanager
def _unfrozen(params: Sequence[nn.Parameter]) -> Iterator[None]:
    """A backward pass that was put off must reach the weights that its forward pass trained, also
    if the script has frozen them since, as PEFT's `disable_adapter` does."""
    frozen = [param for param in params if not param.requires_grad]
    for param in frozen:
        param.requires_grad_(True)
    try:
        yield
    finally:
        for param in frozen:
            param.requires_grad_(False)


def _shape_of(args: Sequence[Any], kwargs: dict[str, Any]) -> torch.Size:
    """The samples and their length, from the arguments of the layers' trunk."""
    values = (*args, kwargs.get("input_ids"), kwargs.get("inputs_embeds"), *kwargs.values())
    return next(x.shape[:2] for x in values if isinstance(x, torch.Tensor))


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
