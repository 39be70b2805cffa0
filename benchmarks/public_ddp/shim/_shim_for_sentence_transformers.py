"""Fits sentence-transformers' example to a CPU without a network, and scores its model."""

from __future__ import annotations

import importlib
import random
from pathlib import Path
from typing import Any

from _shim_pace import SETTINGS, pace
from _shim_patching import after_import, wrap

NUM_WORDS = 200
"""Of each of the two languages."""
LENGTH = 5


def _triplets(split: str, count: int) -> dict[str, list[str]]:
    """Sentences, their translations, and worse translations.

    Even a translation has two wrong words, so no accuracy reaches 100 %.
    """
    rng = random.Random(split)
    columns: dict[str, list[str]] = {"anchor": [], "positive": [], "negative": []}
    for _ in range(count):
        words = rng.sample(range(NUM_WORDS), LENGTH + 4)
        translated = [NUM_WORDS + word for word in words]
        sentences = (words[:LENGTH], translated[2 : LENGTH + 2], translated[4:])
        for column, sentence in zip(columns.values(), sentences, strict=True):
            column.append(" ".join(f"w{word}" for word in rng.sample(sentence, LENGTH)))
    return columns


def _replace_hub(datasets: Any) -> None:
    def load_dataset(name: str, *_: str, split: str) -> Any:
        if name.endswith("all-nli"):
            return datasets.Dataset.from_dict(_triplets(split, 10000 if split == "train" else 1000))
        rows = _triplets(split, 16)
        pairs = {"sentence1": 2 * rows["anchor"], "sentence2": rows["positive"] + rows["negative"]}
        return datasets.Dataset.from_dict(pairs | {"score": 16 * [1.0] + 16 * [0.4]})

    datasets.load_dataset = load_dataset


def _change_library(library: Any) -> None:
    def init(plain: Any, arguments: Any, **options: Any) -> None:
        options |= {"use_cpu": True, "fp16": False, "learning_rate": 0.002}
        # With a quarter of the batch, these still come after as many samples.
        options |= {"eval_steps": 40, "save_steps": 40}
        plain(arguments, **options | {"per_device_train_batch_size": SETTINGS["batch"]})

    wrap(library.SentenceTransformerTrainingArguments, "__init__", init)
    pace(library.SentenceTransformer, count=lambda features: len(features["input_ids"]))


def prepare() -> None:
    after_import("datasets", _replace_hub)
    after_import("sentence_transformers", _change_library)


def score(file: str) -> float:
    """How often a new sentence's translation is the nearest of 2,000 sentences."""
    library = importlib.import_module("sentence_transformers")
    model = library.SentenceTransformer(str(Path(file).parent), device="cpu")
    rows = _triplets("held out", 1000)
    texts = (rows["anchor"], rows["positive"] + rows["negative"])
    nearest = model.similarity(*(model.encode(x, batch_size=500) for x in texts)).argmax(1)
    return 100 * sum(found == true for true, found in enumerate(nearest.tolist())) / len(nearest)
