"""Stands in for the hub and for Weights & Biases in GaLore's script, and scores its weights."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

from _shim_cuda import _answer_program, pretend_cuda
from _shim_pace import pace
from _shim_patching import add_module, after_import, ignore_argument

LENGTH = 15
"""The characters of a document. Its last token marks the end."""
NUM_SHARDS = 8
NUM_HELD_OUT = 512


def _documents(split: str) -> list[str]:
    import random
    from pydoc_data.topics import topics

    manual = " ".join(" ".join(topics[name].split()) for name in sorted(topics))
    documents = [manual[start : start + LENGTH] for start in range(0, len(manual), LENGTH)]
    random.Random(0).shuffle(documents)
    return documents[NUM_HELD_OUT:] if split == "train" else documents[:NUM_HELD_OUT]


def _rows(split: str, shards: list[int]) -> Iterator[dict[str, str]]:
    documents = _documents(split)
    for shard in shards:
        for text in documents[shard::NUM_SHARDS]:
            yield {"text": text, "timestamp": "", "url": ""}


def _replace_c4(datasets: Any) -> None:
    def load_dataset(*_: str, split: str, streaming: bool) -> Any:
        arguments = {"split": split, "shards": list(range(NUM_SHARDS))}
        return datasets.IterableDataset.from_generator(_rows, gen_kwargs=arguments)

    datasets.load_dataset = load_dataset


def _tokenizer(*_: str, **options: Any) -> Any:
    from transformers import ByT5Tokenizer

    return ByT5Tokenizer(extra_ids=0, additional_special_tokens=[], **options)


def _fit_to_cpu(torch: Any) -> None:
    pretend_cuda(torch)
    _answer_program(torch.cuda, "current_device", 0)
    ignore_argument(torch.nn.parallel.DistributedDataParallel, "__init__", "output_device")


def prepare() -> None:
    def nothing(*_: Any, **__: Any) -> None:
        pass

    def replace_tokenizer(module: Any) -> None:
        module.AutoTokenizer.from_pretrained = _tokenizer

    after_import("torch", _fit_to_cpu)
    after_import("datasets", _replace_c4)
    after_import("transformers.models.auto.tokenization_auto", replace_tokenizer)
    # The model itself gets only keywords.
    after_import("peft_pretraining.modeling_llama", lambda x: pace(x.LlamaDecoderLayer))
    run = SimpleNamespace(dir="wandb", id="none")
    config = SimpleNamespace(update=nothing)
    add_module("wandb", init=nothing, save=nothing, log=nothing, run=run, config=config)
    # Only for weights with more than two dimensions.
    add_module("tensorly", tenalg=None)
    add_module("tensorly.decomposition", tucker=None)


def score(file: str) -> Any:
    import torch
    from peft_pretraining.modeling_llama import LlamaConfig, LlamaForCausalLM

    model = LlamaForCausalLM(LlamaConfig.from_json_file("data/llama_tiny.json"))
    model.load_state_dict(torch.load(file))
    texts = [text for text in _documents("validation") if len(text.encode()) == LENGTH]
    tokens = _tokenizer()(texts, return_tensors="pt")["input_ids"]
    return model.eval()(input_ids=tokens, labels=tokens).loss
