"""A narrow model of a user's own config: its layers and their kinds, with few, random weights."""

from __future__ import annotations

import contextlib
import copy
import re
from collections.abc import Iterator
from typing import Any

import torch

from thinwire._base.observing import one_line
from thinwire.errors import InputError

_VOCABULARY, _INNER, _EXPERTS, _WINDOW, _WIDTH = 128, 32, 8, 4, 64
_MAX_PARAMS = 60e6
"""The proof holds 12 bytes for each: the weight, and its gradients whole and split."""

_WIDTHS = re.compile(
    r"(attention_|backbone_)?hidden_size(_global)?|n_embd|d_model|word_embed_proj_dim|lru_width"
    r"|(ple_)?(emb|embed|embedding)_dim|(input_|output_)?embedding_size|mamba_d_ssm"
)
_SSM_HEADS = re.compile(r"mamba_(n|num)_(heads|groups)|n_groups")
"""These counts follow the width, because their heads together span it."""
_HEADS = re.compile(r"(.*_)?heads(_kv|_per_layer)?|n_head|num_query_groups|o_groups")
_INNERS = re.compile(
    r".*intermediate_size.*|.*ffn_(dim|hidden_size)|[nd]_inner|d_?ff|dim_ff|feed_forward_size"
    r"|.*(lora_|_low|adapter_|laurel_)rank|.*(d_state|state_size)|hidden_size_per_layer_input"
)
_NUM_EXPERTS = re.compile(r"(n|num|moe_num)_(local_|routed_)?experts")
_CHOSEN_EXPERTS = re.compile(r"num_experts_per_tok(en)?|moe_(top)?k|top_k_experts")
_WINDOWS = re.compile(r"sliding_window(_size)?|window_size|(attention_|mamba_)?chunk_size")
_POSITIONS = re.compile(r"max_position_embeddings|n_positions|n_ctx|max_seq_len")
_MAX_POSITIONS = 256
_DEPTHS = re.compile(r"(conf_)?num_(hidden_layers|blocks|global_layers)|depth|encoder_layers")
_NO_MEMORY = re.compile(r"out of memory|can't allocate memory|not enough memory|bad_alloc", re.I)


def miniature_of(cls: Any, config: Any, card: torch.device | None = None) -> Any:
    """The narrowest form of the model that runs, in float32 and in eval mode.

    It draws from the global random generator.

    Args:
        cls: the model's class.
        config: the model's full-size config.
        card: where to run it if it doesn't run on the CPU, as with kernels that need a card.

    Raises:
        InputError: there is none, or there is no memory for it.
    """
    reason = ""
    for device in dict.fromkeys([torch.device("cpu"), card or torch.device("cpu")]):
        for narrow in _narrower(config):
            try:
                with torch.device("meta"):
                    if _built(cls, narrow).num_parameters() > _MAX_PARAMS:
                        break
                with torch.device("cpu"):
                    model = _built(cls, narrow).to(device)
                with torch.no_grad():
                    for param in model.parameters():  # a weight of 0 would hide its path
                        param.add_(torch.randn_like(param), alpha=0.02)
                    model(**batch_of(model, 5))
                return model
            except Exception as error:  # a config that doesn't add up may raise anything
                check_memory(error)
                reason, model = one_line(error), None
    raise InputError(
        f"{cls.__name__} can't be split: thinwire tries a split on a miniature of the model first, "
        f"and no miniature of this config runs on text ({reason or 'it would be too large'}). "
        "proof=False skips that trial"
    )


def is_out_of_memory(error: BaseException) -> bool:
    """Whether an allocation has failed, in main memory or on a card."""
    if isinstance(error, MemoryError | torch.OutOfMemoryError):
        return True
    return isinstance(error, RuntimeError) and bool(_NO_MEMORY.search(str(error)))


def check_memory(error: Exception) -> None:
    """Raise an InputError if this error of a miniature is a lack of memory."""
    if is_out_of_memory(error):
        raise InputError(
            "this rank ran out of memory while it tried the split on a miniature of the model, "
            f"which takes up to 1 GB ({one_line(error)}). Free some memory, or pass proof=False"
        ) from error


def batch_of(miniature: Any, length: int) -> dict[str, Any]:
    """Two random samples for a miniature, one of them padded."""
    vocabulary = min(miniature.config.get_text_config().vocab_size, _VOCABULARY // 2)
    first = min(4, vocabulary // 2)  # the first tokens are often special
    device = "cpu" if miniature.device.type == "meta" else miniature.device
    ids = torch.randint(first, vocabulary, (2, length), device="cpu").to(device)
    mask = torch.ones_like(ids)
    mask[0, -2:] = 0
    labels = ids.masked_fill(mask == 0, -100)
    return {"input_ids": ids, "attention_mask": mask, "labels": labels, "use_cache": False}


def _built(cls: Any, config: Any) -> Any:
    return cls._from_config(copy.deepcopy(config), dtype=torch.float32).eval()


def _narrower(config: Any) -> Iterator[Any]:
    """Narrow copies of a config, the smallest first. The first two have their own width. In the
    others the width shrinks with the number of heads, as some models demand."""
    for heads, width in ((2, _WIDTH), (4, _WIDTH), (2, None), (4, None), (8, None), (None, None)):
        with contextlib.suppress(AttributeError, TypeError, ValueError):  # configs check themselves
            narrow = copy.deepcopy(config)
            _shrink(narrow, heads, width, narrow.get_text_config())
            yield narrow
            if vars(narrow.get_text_config()).get("output_router_logits"):
                # Some models have this setting, and fail with it at any size.
                vars(narrow.get_text_config())["output_router_logits"] = False
                yield narrow


def _shrink(config: Any, heads: int | None, width: int | None, text_config: Any) -> None:
    from transformers import PreTrainedConfig

    values = vars(config)
    values.pop("quantization_config", None)
    if "architecture" in values and "model_args" in values:  # a tower of timm has only a name
        values |= {"architecture": "mobilenetv3_small_050", "model_args": None}
    config._attn_implementation = "eager"  # other kernels may need a card

    def largest(pattern: re.Pattern[str]) -> int:
        numbers = [v for key, v in values.items() if pattern.fullmatch(key) and type(v) is int]
        return max(numbers, default=0)

    all_heads = _number(config, "num_attention_heads") or largest(_HEADS)
    all_width = _number(config, "hidden_size") or largest(_WIDTHS) or 1
    head_share = min(1.0, heads / all_heads) if heads and all_heads else 1.0
    width_share = min(1.0, width / all_width) if width else head_share
    groups = _number(config, "n_group") or _number(config, "num_expert_group")
    enough_experts = max(_EXPERTS, 2 * groups, 2 * largest(_CHOSEN_EXPERTS))
    children = [value for value in values.values() if isinstance(value, PreTrainedConfig)]
    is_tower = config is not text_config and text_config not in children

    def smaller(key: str, value: int) -> int:
        if re.search(r"vocab(_size|$)", key):
            return min(value, _VOCABULARY)
        if re.search(r"token_(id|index)$", key):
            return value if value < _VOCABULARY else _VOCABULARY - 1 - value % (_VOCABULARY // 2)
        for pattern, share in (
            (_WIDTHS, width_share),
            (_SSM_HEADS, width_share),
            (_HEADS, head_share),
        ):
            if pattern.fullmatch(key):
                return max(min(value, 1), round(value * share))
        if key == "rotary_dim" and width and not values.get("head_dim"):  # heads are narrower now
            return min(value, 8)
        if key == "d_head":  # XLNet's config checks it against the width and the heads
            return round(value * width_share / head_share)
        if re.fullmatch(r"linear_(key_|value_)?head_dim", key):  # its chunks take much memory
            return min(value, 8)
        if is_tower and _DEPTHS.fullmatch(key):  # text never runs through images' or sounds' layers
            return min(value, 1)
        limits = {
            _INNERS: _INNER,
            _NUM_EXPERTS: enough_experts,
            _WINDOWS: _WINDOW,
            _POSITIONS: _MAX_POSITIONS,
        }
        return min([value, *(limit for pattern, limit in limits.items() if pattern.fullmatch(key))])

    def shrunk(key: str, value: Any) -> Any:
        if isinstance(value, list):
            return [shrunk(key, item) for item in value]
        return smaller(key, value) if type(value) is int else value

    for child in children:
        _shrink(child, heads, width, text_config)
    per_layer = getattr(values.get("_heterogeneity_spec"), "per_layer_overrides", {})
    for settings in (values, *per_layer.values()):
        settings |= {key: shrunk(key, value) for key, value in settings.items()}
    # A trainer may ask for the routers' loss.
    if largest(_NUM_EXPERTS) and "output_router_logits" in values:
        values["output_router_logits"] = True


def _number(config: Any, name: str) -> int:
    value = vars(config).get(config.attribute_map.get(name, name))
    return value if type(value) is int else 0
