"""The proof and the cuts for full-size configs, which need no weights and no second process."""

from __future__ import annotations

import copy
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from split_models import with_lora

from thinwire.errors import InputError
from thinwire.planner.pipeline import Hop, Machine

transformers = pytest.importorskip("transformers")
pytestmark = pytest.mark.slow

from thinwire.run.split._cards import assign_cards  # noqa: E402
from thinwire.run.split._costs import Shapes, Usage  # noqa: E402
from thinwire.run.split._cutting import Cutting  # noqa: E402
from thinwire.run.split._hollow import layout_without_weights  # noqa: E402
from thinwire.run.split._layout import layout_of  # noqa: E402
from thinwire.run.split._miniature import miniature_of  # noqa: E402
from thinwire.run.split._proof import prove  # noqa: E402

REAL = {
    "glm4_moe": {"hidden_size": 4096, "num_attention_heads": 96, "head_dim": 128},
    "granitemoehybrid": {"mamba_n_heads": 128, "mamba_d_head": 64, "layer_types": ["mamba"] * 4},
    "mamba2": {},
    "falcon_h1": {},
    "modernbert-decoder": {},
    "llama": {"vocab_size": 32},
}
QWEN_32B = {"hidden_size": 5120, "intermediate_size": 27648, "num_hidden_layers": 64}
QWEN_32B |= {"num_attention_heads": 40, "num_key_value_heads": 8, "vocab_size": 152064}
QLORA = Usage(tokens=2048, value_bytes=4, checkpointing=True)


def class_and_config(kind, **values):
    config = transformers.AutoConfig.for_model(kind, **values)
    return transformers.MODEL_FOR_CAUSAL_LM_MAPPING[type(config)], config


@pytest.mark.parametrize("kind", REAL)
def test_a_config_of_real_width_passes_the_proof_with_a_small_miniature(kind):
    miniature = miniature_of(*class_and_config(kind, num_hidden_layers=4, **REAL[kind]))
    prove(miniature, layout_of(miniature), [2])
    assert miniature.num_parameters() < 3e6


@pytest.mark.parametrize("kind", ["llama", "gpt2", "opt", "falcon", "mixtral", "mamba2"])
def test_a_model_without_weights_shows_the_layout_of_its_miniature(kind):
    cls, config = class_and_config(kind, num_hidden_layers=3)
    with torch.device("meta"):
        skeleton = cls._from_config(copy.deepcopy(config), dtype=torch.bfloat16)
    right, layout = layout_of(miniature_of(cls, config)), layout_without_weights(skeleton)
    assert replace(layout, returns=right.returns) == right
    assert list(map(bool, layout.returns)) == list(map(bool, right.returns))
    assert all(x.is_meta for x in (*skeleton.parameters(), *skeleton.buffers()))


def test_a_lack_of_memory_is_not_blamed_on_the_model(monkeypatch):
    cls, config = class_and_config("llama", num_hidden_layers=2)
    monkeypatch.setattr(cls, "forward", lambda *_, **__: torch.empty(1 << 60, dtype=torch.uint8))
    with pytest.raises(InputError, match="ran out of memory while it tried the split"):
        miniature_of(cls, config)


@pytest.fixture(scope="module")
def qwen():
    """Qwen2.5-32B without weights, and its shapes in 4 bits."""
    cls, config = class_and_config("qwen2", **QWEN_32B)
    with torch.device("meta"):
        skeleton = cls._from_config(copy.deepcopy(config), dtype=torch.bfloat16)
    return skeleton, Shapes(skeleton, layout_of(miniature_of(cls, config)), 4.5)


@pytest.fixture
def start(qwen, tmp_path, monkeypatch):
    """Rank 0's choice, for cards with so many GB free."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    channel = SimpleNamespace(rank=0, size=2, comm=None, of_rank_0=lambda kind, facts: facts)

    def choose(*free, usage=QLORA, flops=(1e13, 1e13), head=None):
        machines = [
            Machine(name="card", flops=f, memory=gb * 1e9)
            for f, gb in zip(flops, free, strict=True)
        ]
        hops = [Hop(rate=1e8, latency=1e-3)]
        cutting = Cutting("qwen", qwen[1], channel, torch.device("cpu"), machines, hops)
        given = {"cuts": None, "head": head, "bits": None, "tokens": None}
        cutting.choose(usage, replace(usage, value_bytes=2), given, [])
        return cutting

    return choose


def test_qlora_of_32b_fits_on_two_cards_and_is_cut_near_the_middle(start):
    pipeline = start(23, 23).pipeline
    assert pipeline.fits()
    assert pipeline.cuts[0] in (32, 33)
    assert all(14e9 < pipeline.memory(stage) < 20e9 for stage in (0, 1))


def test_the_head_leaves_rank_0_only_if_the_run_does_not_fit_otherwise(start):
    long = replace(QLORA, tokens=4096)
    assert start(23, 23, usage=long).order == (1, 0)
    moved = start(10, 46, usage=long)
    assert moved.order == (0, 1)
    assert moved.pipeline.fits()
    assert not start(10, 46, usage=long, head=0).pipeline.fits()


def test_weights_that_do_not_fit_are_refused(start):
    with pytest.raises(InputError, match=r"qwen doesn't fit with cuts=.*has 8 GB free"):
        start(8, 8)


def test_a_resume_keeps_its_cuts_while_they_fit(start, tmp_path):
    first, faster = start(30, 30), (2e13, 1e13)
    (saved := tmp_path / "thinwire_split.json").touch()
    first.remember(saved)
    assert start(30, 30, flops=faster).pipeline.cuts == first.pipeline.cuts
    assert start(40, 13, flops=faster).pipeline.cuts < first.pipeline.cuts
    saved.unlink()
    assert start(30, 30, flops=faster).pipeline.cuts < first.pipeline.cuts


def test_the_next_start_plans_with_what_the_first_batch_has_shown(start, qwen, capsys):
    pytest.importorskip("peft")
    model = with_lora(copy.deepcopy(qwen[0]), target_modules=["q_proj"]).float()
    model.gradient_checkpointing_enable()
    guess = Usage(tokens=64, value_bytes=2)
    first = start(19, 26, usage=guess)
    real = first.adapt(first.pipeline, model.get_base_model(), 4096, choose_bits=False)
    assert (real.tokens, real.costs.value_bytes, real.fits()) == (4096, 4, False)
    assert real.costs.layers[0].kept == 4 * 5120
    second = start(19, 26, usage=guess).pipeline
    assert second.fits()
    assert f"It will then take cuts={list(second.cuts)}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("wishes", "cards"),
    [
        ([("a", 2, 0), ("a", 2, 0)], [0, 1]),
        ([("a", 2, None), ("b", 2, None), ("a", 2, None)], [0, 0, 1]),
        ([("a", 4, 3), ("a", 4, 2)], [3, 2]),
        ([("a", 1, 0), ("a", 1, 1)], [0, 0]),
        ([("a", 2, 0)] * 4, [0, 1, 0, 1]),
    ],
)
def test_two_ranks_share_no_card_while_another_is_idle(wishes, cards):
    assert assign_cards(wishes) == cards


def test_a_mac_offers_what_its_driver_recommends(monkeypatch):
    from thinwire.run.split._machines import _free_memory

    monkeypatch.setattr("torch.mps.recommended_max_memory", lambda: 10_600)
    monkeypatch.setattr("torch.mps.driver_allocated_memory", lambda: 600)
    assert _free_memory(torch.device("mps")) == 10_000
