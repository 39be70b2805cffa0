"""Adds a tiny model to open_clip's list, and scores its checkpoint."""

from __future__ import annotations

from typing import Any

from _shim_pace import pace
from _shim_patching import after_import

TINY = {
    "embed_dim": 16,
    "vision_cfg": {"image_size": 16, "patch_size": 8, "layers": 1, "width": 16, "head_width": 8},
    "text_cfg": {"context_length": 8, "vocab_size": 49408, "layers": 1, "width": 16, "heads": 1},
}


def prepare() -> None:
    def add_model(open_clip: Any) -> None:
        open_clip.factory._MODEL_CONFIGS["tiny"] = TINY
        pace(open_clip.CLIP)

    after_import("open_clip", add_model)


def score(file: str) -> Any:
    import open_clip
    from _shim_scores import _loaded, _photos
    from torch.nn.functional import cross_entropy

    model = _loaded(open_clip.create_model("tiny"), file, "state_dict", "module.")
    images, labels = _photos((open_clip.OPENAI_DATASET_MEAN, open_clip.OPENAI_DATASET_STD))
    captions = open_clip.get_tokenizer("tiny")([f"a photo of class{x}" for x in range(10)])
    return cross_entropy(model.get_logits(images, captions)[0], labels)
