"""A narrow model of a user's own config: its layers and their kinds, with few, random weights."""

from __future__ import annotations

import copy
import re
from collections.abc import Iterator
from typing import Any

import torch

from thinwire._base.observing import one_line
from thinwire.errors import InputError

_VOCABULARY, _INNER, _EXPERTS, _WINDOW = 128, 32, 8, 4
_MAX_PARAMS = 200e6

_WIDTHS = re.compile(r"hidden_size|n_embd|d_model|embed_dim|word_embed_proj_dim")
_HEADS = re.compile(r"(.*_)?heads?(_kv)?")
_INNERS = re.compile(r".*intermediate_size.*|.*ffn_(dim|hidden_size)|n_inner|d_ff|dff")
_NUM_EXPERTS = re.compile(r"(n|num|moe_num)_(local_|routed_)?experts")
_WINDOWS = re.compile(r"sliding_window|window_size|attention_chunk_size")


def miniature_of(cls: Any, config: Any) -> Any:
    """The narrowest form of the model that runs, in float32 on the CPU and in eval mode.

    It draws from the global random generator.

    Raises:
        InputError: there is none.
    """
    reason = "it would be too large"
    for narrow in _narrower(config):
        try:
            with torch.device("meta"):
                if _built(cls, narrow).num_parameters() > _MAX_PARAMS:
                    continue
            with torch.device("cpu"):
                model = _built(cls, narrow)
            with torch.no_grad():
                for param in model.parameters():  # a weight that starts at 0 would hide its path
                    param.add_(torch.randn_like(param), alpha=0.02)
                model(**batch_of(5))
            return model
        except Exception as error:  # a config that doesn't add up may raise anything
            reason = one_line(error)
    raise InputError(
        f"{cls.__name__} can't be split: thinwire tries a split on a miniature of the model first, "
        f"and can't build one from this config ({reason})"
    )


def batch_of(length: int) -> dict[str, Any]:
    """Two random samples for a miniature, one of them padded."""
    ids = torch.randint(4, _VOCABULARY // 2, (2, length), device="cpu")
    mask = torch.ones_like(ids)
    mask[0, -2:] = 0
    labels = ids.masked_fill(mask == 0, -100)
    return {"input_ids": ids, "attention_mask": mask, "labels": labels, "use_cache": False}


def _built(cls: Any, config: Any) -> Any:
    return cls._from_config(copy.deepcopy(config), dtype=torch.float32).eval()


def _narrower(config: Any) -> Iterator[Any]:
    """The config with fewer heads, then with all. Heads keep their size: rotary tables fit that."""
    for heads in (2, 4, None):
        narrow = copy.deepcopy(config)
        try:
            _shrink(narrow, heads)
        except Exception:  # configs check what is assigned to them, each in its own way
            continue
        yield narrow


def _shrink(config: Any, heads: int | None) -> None:
    from transformers import PreTrainedConfig

    values = vars(config)
    values.pop("quantization_config", None)
    config._attn_implementation = "eager"  # other kernels may need a card
    all_heads = getattr(config, "num_attention_heads", None)
    share = min(1.0, heads / all_heads) if heads and isinstance(all_heads, int) else 1.0
    experts = [v for key, v in values.items() if _NUM_EXPERTS.fullmatch(key) and type(v) is int]
    chosen = getattr(config, "num_experts_per_tok", None)
    groups = getattr(config, "n_group", None) or 1
    enough = max(_EXPERTS, 2 * groups, 2 * chosen if isinstance(chosen, int) else 0)

    def smaller(key: str, value: int) -> int:
        if "vocab_size" in key:
            return min(value, _VOCABULARY)
        if re.search(r"token_(id|index)$", key):
            return value if value < _VOCABULARY else _VOCABULARY - 1 - value % (_VOCABULARY // 2)
        if _WIDTHS.fullmatch(key) or _HEADS.fullmatch(key):
            return max(min(value, 1), round(value * share))
        if _INNERS.fullmatch(key) or key.endswith("lora_rank"):
            return min(value, _INNER)
        if _NUM_EXPERTS.fullmatch(key):
            return min(value, enough)
        return min(value, _WINDOW) if _WINDOWS.fullmatch(key) else value

    for key, value in list(values.items()):
        if isinstance(value, PreTrainedConfig):
            _shrink(value, heads)
        elif type(value) is int:
            values[key] = smaller(key, value)
        elif isinstance(value, list) and all(type(each) is int for each in value):
            values[key] = [smaller(key, each) for each in value]
    if experts and "output_router_logits" in values:  # a trainer may ask for the routers' loss
        values["output_router_logits"] = True
