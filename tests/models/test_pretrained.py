"""Hugging Face models by their config.json. No folder here has weights."""

import json

import pytest

from thinwire.errors import InputError
from thinwire.models import describe

pytestmark = pytest.mark.slow

SMALL = {"num_hidden_layers": 1, "hidden_size": 32, "intermediate_size": 64,
         "num_attention_heads": 2}  # fmt: skip
LLAMA = {"model_type": "llama", "vocab_size": 96, "num_key_value_heads": 2, **SMALL}
LLAMA_PARAMETERS = 2 * 96 * 32 + 4 * 32 * 32 + 3 * 32 * 64 + 3 * 32


@pytest.fixture
def folder(tmp_path, monkeypatch):
    pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "My_Model").mkdir()

    def write(config, encoding="utf-8"):
        text = config if isinstance(config, str) else json.dumps(config)
        (tmp_path / "My_Model/config.json").write_text(text, encoding)
        return "My_Model"

    return write


@pytest.mark.parametrize(
    ("config", "auto", "sample"),
    [
        (LLAMA, "ForCausalLM", "sequence of 1024 tokens"),
        ({"model_type": "roberta", "max_position_embeddings": 514, **SMALL}, "ForMaskedLM", "512"),
        ({"model_type": "t5", "num_layers": 1, "d_model": 16}, "ForSeq2SeqLM", "512"),
        ({"model_type": "vit", "image_size": 64, **SMALL}, "ForImageClassification", "3×64×64"),
        ({"model_type": "clip", "text_config": SMALL, "vision_config": SMALL}, "", "and image"),
    ],
)
def test_a_folder_has_the_parameters_of_its_model(folder, config, auto, sample):
    import transformers

    table = describe(folder(config), batch=1)
    read = transformers.AutoConfig.from_pretrained("My_Model")
    model = getattr(transformers, f"AutoModel{auto}").from_config(read)
    assert table.num_params == model.num_parameters()
    assert sample in table.sample


def test_adapters_are_trained_and_the_base_is_frozen(folder):
    table = describe(folder(LLAMA, "utf-8-sig") + "/+lora4")
    assert table.num_params == 4 * (4 * (32 + 32) + 3 * (32 + 64))
    assert table.storage.frozen_bytes == 4 * LLAMA_PARAMETERS


def test_a_token_meets_only_the_experts_that_it_is_routed_to(folder):
    dense = describe(folder(LLAMA), sequence=8)
    mixed = describe(folder(LLAMA | {"model_type": "mixtral"}), sequence=8)  # 2 of 8 experts
    assert mixed.macs - dense.macs == 8 * (3 * 32 * 64 + 8 * 32)


def test_from_pretrained_in_a_function_needs_no_weights(folder, tmp_path):
    import transformers

    (tmp_path / "loads_base.py").write_text(
        "from transformers import AutoModelForCausalLM as Auto\n"
        f"def model(): return Auto.from_pretrained({folder(LLAMA)!r}, dtype='bfloat16')\n"
    )
    table = describe("loads_base:model")
    assert (table.num_params, table.storage.value_bytes) == (LLAMA_PARAMETERS, 2)
    with pytest.raises(OSError, match="no file named"):  # the real one is back
        transformers.AutoModelForCausalLM.from_pretrained("My_Model")


def test_code_that_a_config_names_is_not_run(folder, tmp_path):
    (tmp_path / "My_Model/own.py").write_text("raise SystemExit('it ran')")
    config = LLAMA | {"auto_map": {"AutoConfig": "own.Config", "AutoModelForCausalLM": "own.Model"}}
    assert describe(folder(config)).num_params == LLAMA_PARAMETERS
    with pytest.raises(InputError, match="no remote code"):
        describe(folder(config | {"model_type": "own"}))


@pytest.mark.parametrize(
    ("config", "name", "says"),
    [
        ("{", "My_Model", "not a usable config"),
        ("[]", "My_Model", "not a usable config"),
        (LLAMA | {"num_hidden_layers": 10**9}, "My_Model", "up to 1000"),
        (LLAMA | {"hidden_size": "wide"}, "My_Model", "hidden_size"),
        (LLAMA, "./", "no config.json"),
        (LLAMA, "./nowhere", "no such folder"),
    ],
)
def test_what_is_no_model_is_refused_with_the_cause(folder, config, name, says):
    folder(config)
    with pytest.raises(InputError, match=says):
        describe(name)
