"""Cuts, bits and times of a model whose layers are spread over machines."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

import thinwire as tw
from thinwire.planner.pipeline import Costs, Hop, Machine, Part, best_pipeline

LAYER = Part(forward=1e6, backward=1e6, held=100e6, kept=1e3)
COSTS = Costs(embedding=Part(), layers=(LAYER,) * 12, head=Part(), width=1000, value_bytes=2)
FAST = Hop(rate=1e15, latency=0.0)


def on(*flops, costs=COSTS, hop=FAST, memory=(), **given):
    machines = [Machine(name="m", flops=each) for each in flops]
    machines[: len(memory)] = [replace(m, memory=s) for m, s in zip(machines, memory, strict=False)]
    return best_pipeline(costs, machines, [hop] * (len(flops) - 1), 100, **given)


@pytest.mark.parametrize(("size", "batches"), [(2, 1), (2, 16), (3, 4), (4, 16)])
def test_equal_stages_reach_the_textbook_limit(size, batches):
    alone = batches * 100 * 24e6 / 1e9
    found = on(*[1e9] * size)
    assert alone / found.step_time(batches) == pytest.approx(batches * size / (batches + size - 1))
    assert [found.num_warmup_microbatches(stage) for stage in range(size)] == list(range(size))[
        ::-1
    ]


def test_cuts_follow_speed_the_head_and_memory():
    assert on(1e9, 1e9).cuts == (6,)
    assert on(2e9, 1e9).cuts == (8,)
    assert on(1e9, 1e9, costs=replace(COSTS, head=Part(forward=4e6, backward=4e6))).cuts == (8,)
    assert on(2e9, 1e9, memory=[350e6]).cuts == (3,)
    assert on(1e9, 1e3, 1e9).cuts in ((5, 6), (6, 7))
    crowded = on(1e9, 1e9, memory=[100e6, 300e6])
    assert (crowded.cuts, crowded.fits()) == ((3,), False)


def test_latency_is_paid_once_a_step_where_there_is_memory_to_run_ahead():
    far = Hop(rate=1e15, latency=1.0)
    free = on(1e9, 1e9).step_time()
    assert on(1e9, 1e9, hop=far).step_time() == pytest.approx(free + 2.0)
    assert on(1e9, 1e9, hop=far, memory=[601.3e6]).step_time() > 1.3 * free


@pytest.mark.parametrize(("rate", "bits"), [(1e6, None), (2e5, None), (1.1e5, 8), (3e4, 4)])
def test_bits_are_exact_while_the_link_keeps_up(rate, bits):
    assert on(1e9, 1e9, hop=Hop(rate=rate, latency=0.01)).bits == bits


@pytest.mark.slow
def test_a_plan_advises_a_split_only_where_no_machine_holds_the_model(tmp_path):
    pytest.importorskip("transformers")
    config = {"model_type": "llama", "num_hidden_layers": 8, "vocab_size": 32_000}
    (tmp_path / "config.json").write_text(json.dumps(config))

    def plan(memory):
        (tmp_path / "two.toml").write_text(
            'schema = 1\nname = "two"\nlatency = "20 ms"\n[[nodes]]\nname = "card"\ncount = 2\n'
            f'link = "10 Mbit/s"\ngpu = "RTX 3090"\nmemory = "{memory} GB"\n'
        )
        model = f"{tmp_path}+lora8"
        return tw.plan(tmp_path / "two.toml", model=model, sequence=256, precision="bf16")

    assert "Split" not in plan(5).verdict
    assert "Split" not in plan(1.5).verdict
    found = plan(3)
    assert "Split its layers over card-0 and card-1: " in found.verdict
    text = " ".join(str(found).split())
    assert "Rank 0 on card-0: layers 4 to 7 and the head" in text
    assert "The rival is to offload the weights to one machine's main memory. On card-0" in text
    assert f'tw.split_pretrained("{tmp_path}", cuts=[4], bits=4, dtype="bfloat16")' in text


def test_a_plan_advises_a_split_for_a_model_of_a_known_shape():
    found = tw.plan(model="llama3.1-8b+lora16", gpu="rtx3090", nodes=3, link="100mbit", batch=1)
    assert "Split its layers over node-0, node-1 and node-2: " in found.verdict
    assert "tw.split_pretrained(NAME, cuts=[" in str(found)
