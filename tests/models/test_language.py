"""Language models by name."""

from __future__ import annotations

from dataclasses import replace

import pytest

from thinwire.errors import InputError
from thinwire.models import describe
from thinwire.models.describe import count_model
from thinwire.models.language import SHAPES
from thinwire.planner.workload import find_model

PARAMETERS = {
    "gpt2": 124_439_808,
    "nanochat-d12": 185_597_952,
    "nanochat-d20": 560_988_160,
    "qwen2.5-0.5b": 494_032_768,
    "qwen3-0.6b": 596_049_920,
    "qwen3-1.7b": 1_720_574_976,
    "qwen3-4b": 4_022_468_096,
    "qwen3-8b": 8_190_735_360,
    "llama3.2-1b": 1_235_814_400,
    "llama3.2-3b": 3_212_749_824,
    "llama3.1-8b": 8_030_261_248,
    "mistral-7b": 7_248_023_552,
    "qwen2.5-0.5b+lora16": 8_798_208,
    "llama3.1-8b+lora16": 41_943_040,
}


@pytest.mark.parametrize("name", SHAPES | PARAMETERS)
def test_a_model_has_its_published_number_of_parameters(name):
    assert describe(name).num_params == PARAMETERS[name]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gpt2", "nanochat-d12", "qwen3-4b", "qwen2.5-0.5b+lora8"])
def test_the_formulas_give_what_is_counted(name, monkeypatch):
    monkeypatch.setitem(SHAPES[name.partition("+")[0]], "depth", 2)
    found, counted = describe(name, batch=2), count_model(name, batch=2)
    assert {t.name: t.shape for t in found.tensors} == {t.name: t.shape for t in counted.tensors}
    assert found.forward_flops == counted.forward_flops
    assert found.backward_flops == counted.backward_flops
    shape = SHAPES[name.partition("+")[0]]  # counting finds these only in models of transformers
    for_split = {key: shape[key] for key in ("width", "vocabulary", "tied")}
    assert found.storage == replace(counted.storage, **for_split)
    assert found.activation_bytes == pytest.approx(counted.activation_bytes, rel=0.02)


def test_operations_follow_the_shape_and_lora_saves_a_third_of_them():
    full, lora = find_model("GPT2", 128), find_model("gpt2+lora16", 128)
    assert full.flops == 6 * 128 * (12 * (12 * 768**2 + 2 * 128 * 768) + 50_257 * 768)
    assert lora.num_params == 12 * 16 * 16 * 768
    assert 2 / 3 < lora.flops / full.flops < 0.7


@pytest.mark.parametrize(
    ("name", "said"),
    [("gpt2+lora", r"gpt2\+lora16"), ("gpt2+lora0", "rank"), ("resnet50+lora8", "language models")],
)
def test_other_adapters_are_refused(name, said):
    with pytest.raises(InputError, match=said):
        find_model(name)
