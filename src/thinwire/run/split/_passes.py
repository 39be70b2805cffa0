"""The calls of a split model, forward and `generate`, and what each rank gets of them."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from transformers.generation.utils import GenerateDecoderOnlyOutput
from transformers.modeling_outputs import CausalLMOutputWithPast

from thinwire._base.torch_internals import tree_leaves, tree_map_only
from thinwire.checkpoints.fingerprints import fingerprint
from thinwire.errors import InputError
from thinwire.run.split._copies import check_before_pass
from thinwire.run.split._gradients import catch_up, live_splits
from thinwire.run.split._leading import asking_forward, follow, leading, main_output
from thinwire.run.split._split import Split
from thinwire.run.split._stage import Entry, Sent
from thinwire.seeds import seed_for

_UNSUPPORTED = ("inputs_embeds", "cache", "past_key_values")
_EVALUATING = "a forward pass without gradients"


@contextlib.contextmanager
def passing(split: Split, entry: Entry | None = None) -> Iterator[None]:
    """Around a forward pass and its loss. Blocks."""
    if not (split.channel.others_left or split.channel.following):
        check_before_pass(split)
    if torch.is_grad_enabled():
        split.before_training_pass()
    with split.stage.passing(entry):
        yield


def forward(split: Split, plain: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
    """The model's forward pass on this rank. Blocks."""
    for key in _UNSUPPORTED:
        if kwargs.get(key) is not None:
            raise InputError(
                f"a split model takes input_ids, and no {key}. So it trains with LoRA and its kin, "
                "but not with prompt or prefix tuning"
            )
    stage, training = split.stage, torch.is_grad_enabled()
    if stage.device.type != "cpu":  # a script for one card sends its batches to that one
        args, kwargs = tree_map_only(torch.Tensor, lambda x: x.to(stage.device), (args, kwargs))
    if not training or len(live_splits()) > 1:
        catch_up()
    if stage.ends_at_cut and not split.channel.leading:
        with passing(split, Entry("", args, kwargs)):
            return plain(*args, **kwargs)
    entry = Entry("", args, kwargs | {"return_dict": True})
    out = (_training_pass if training else _evaluating_pass)(split, plain, entry)
    return out.to_tuple() if kwargs.get("return_dict") is False else out


def _training_pass(split: Split, plain: Callable[..., Any], entry: Entry) -> Any:
    """Only the head has the outputs. The other ranks go on at once, with zeros."""
    if split.channel.leading:
        raise InputError(
            "rank 0 can't run a split model with gradients while it saves or generates"
        )
    with passing(split, entry):
        try:
            out = plain(*entry.args, **entry.kwargs)
        except Sent as sent:
            zero: Any = sent.zero
            loss = zero * 1 if entry.kwargs.get("labels") is not None else None
            logits = zero.expand(*sent.shape, _vocabulary(split))
            return CausalLMOutputWithPast(loss=loss, logits=logits)
    if out.get("loss") is not None:
        loss, count = out["loss"].detach(), entry.kwargs.get("num_items_in_batch")
        if count is not None and (labels := entry.kwargs.get("labels")) is not None:
            # Under accumulation, a Trainer has the model divide by the labels of the whole step.
            loss = loss * count / (labels[..., 1:] != -100).sum().to(loss.device)
        split.log({"loss": loss})
    return out


def _evaluating_pass(split: Split, plain: Callable[..., Any], entry: Entry) -> Any:
    """Scripts decide by an evaluation, so all ranks that make this call get its outcome."""
    channel = split.channel
    key = "" if channel.leading else _digest(entry)
    if channel.rank:
        value, is_loss, shape = follow(split, _EVALUATING, key=key)
        return _outputs(split, "loss" if is_loss else "logits", value, shape.tolist())
    with leading(split, _EVALUATING, key) as lead, passing(split, entry):
        with asking_forward(split, entry):
            try:
                out = plain(*entry.args, **entry.kwargs)
            except Sent as sent:
                _, name, [value] = channel.wait(split.stage.head, "outputs")
                out = _outputs(split, name, value, [*sent.shape, _vocabulary(split)])
        name, [value] = main_output(out)
        shape = getattr(out.get("logits"), "shape", ())
        lead.results += [value, torch.tensor(name == "loss"), torch.tensor(shape, dtype=torch.long)]
    return out


def _outputs(split: Split, name: str, value: torch.Tensor, shape: list[int]) -> Any:
    """The outputs on a rank without the head. Beside a loss, the logits are NaN."""
    device = split.stage.device
    unknown: Any = {"logits": torch.full((), torch.nan, device=device).expand(shape)}
    return CausalLMOutputWithPast(**unknown | {name: value.to(device)})


def _vocabulary(split: Split) -> int:
    return split.model.config.get_text_config().vocab_size


def _digest(arguments: Any) -> str:
    """A digest of the tokens among a call's arguments."""
    tensors = (x for x in tree_leaves(arguments) if isinstance(x, torch.Tensor))
    parts = sorted(fingerprint(x.long()) for x in tensors if not x.is_floating_point())
    return hashlib.blake2b("".join(parts).encode(), digest_size=8).hexdigest()


def generate(split: Split, plain: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
    """The model's `generate` on this rank. Rank 0 may call it alone. Blocks."""
    key = _digest((args, kwargs))
    if split.channel.rank:
        tokens, is_dict = follow(split, "generate", key=key)
        tokens = tokens.to(split.stage.device)
        return GenerateDecoderOnlyOutput(sequences=tokens) if is_dict else tokens  # pyright: ignore[reportArgumentType]
    with leading(split, "generate", key) as lead:
        # Sampling draws numbers, and the ranks must still shuffle their data alike. A rank that is
        # ahead may have shuffled already, and then rank 0 samples from a stream of its own.
        shared = lead.all_joined or lead.same_random
        with torch.random.fork_rng([], enabled=not shared):
            if not shared:
                split.num_samples += 1
                torch.default_generator.manual_seed(
                    seed_for(torch.initial_seed(), split.num_samples)
                )
            out = plain(*args, **kwargs | {"use_cache": False})
        if shared:
            split.channel.post_all("set random", None, [torch.get_rng_state()])
        is_dict = not isinstance(out, torch.Tensor)
        lead.results += [out.sequences if is_dict else out, torch.tensor(is_dict)]
    return out
