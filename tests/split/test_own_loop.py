"""A split model in a loop of one's own, beside the whole model in the same process."""

from __future__ import annotations

import json
import os
import warnings
from dataclasses import replace
from functools import partial

import pytest
import torch
from split_models import (
    FAMILIES,
    batches,
    each_case,
    gradients,
    largest_difference,
    once,
    run_groups,
    save_family,
    weights,
    with_lora,
)

from thinwire.errors import InputError
from thinwire.run.split import split_pretrained

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
pytestmark = [pytest.mark.slow, pytest.mark.distributed]

whole_pretrained = transformers.AutoModelForCausalLM.from_pretrained
RIGHT = [f for f in FAMILIES if f not in ("gemma4_text", "llama dropout", "llama tied")]
ON_THREE = ["llama", "opt", "mixtral router loss"]
"""The families that also run with a stage in the middle."""


def both(folder, run, **options):
    """What `run` gives for the whole model, on rank 0, and for the split one."""
    split = run(split_pretrained(folder, bits="exact", **options))
    return run(whole_pretrained(folder, **options)) if os.environ["RANK"] == "0" else None, split


def accumulated(model):
    model = with_lora(model).train()
    for batch in batches():
        model(**batch).loss.backward()
    return gradients(model)


def family_case(family, root):
    return both(root / family, accumulated)


def four_bit_weights(root):
    packed = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")

    def run(model):
        kinds = {p.dtype for n, p in model.named_parameters() if "proj" in n and not p.is_meta}
        assert kinds == {torch.uint8}
        return accumulated(peft.prepare_model_for_kbit_training(model))

    return both(root / "llama", run, quantization_config=packed, device_map={"": "cpu"})


def trained(model, steps=3, scaler=None, own_loss=False):
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 1e-2)
    scaler, norms = scaler or torch.GradScaler("cpu", enabled=False), []
    for _ in range(steps):
        for batch in batches():
            with torch.autocast("cpu", torch.float16, enabled=scaler.is_enabled()):
                if own_loss:
                    logits = model(batch["input_ids"]).logits.flatten(0, 1)
                    loss = torch.nn.functional.cross_entropy(logits, batch["input_ids"].flatten())
                else:
                    loss = model(**batch).loss
            scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        norms.append(torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1).item())
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return weights(model), norms, scaler.get_scale()


def clipping(root):
    return both(root / "llama", lambda model: trained(with_lora(model).train()))


def own_loss(root):
    return both(root / "llama", lambda model: trained(with_lora(model).train(), own_loss=True))


def last_layer_only(root):
    adapted = partial(with_lora, target_modules=["q_proj"], layers_to_transform=[3])
    return both(root / "llama", lambda model: trained(adapted(model).train()))


def overflow(root):
    def run(model):
        scaler = torch.GradScaler("cpu", init_scale=2.0**20, backoff_factor=0.25)
        return trained(with_lora(model).train(), 5, scaler)

    return both(root / "llama", run)


def tied(root):
    def run(model):
        model.gradient_checkpointing_enable()
        found = trained(model.train())
        if hasattr(model, "_split"):
            model.save_pretrained(root / f"saved {os.environ['WORLD_SIZE']}")
        return found

    return both(root / "llama tied", run)


def experts_saved(root):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("thinwire.run.split._saving._SHARD_BYTES", 100_000)
        patch.setattr("thinwire.run.split._channel._SMALL", 5000)
        patch.setattr("thinwire.run.split._channel._CHUNK", 3000)
        patch.setattr("thinwire.run.split._channel._WINDOW", 10_000)
        split_pretrained(root / "mixtral").save_pretrained(root / "saved experts")


def checkpointed_call(reentrant):
    """As older transformers have it: a layer is checkpointed with its hooks."""

    def call(layer, *args, **kwargs):
        plain = partial(torch.nn.Module.__call__, layer, **kwargs)
        if not layer.gradient_checkpointing:
            return plain(*args)
        return torch.utils.checkpoint.checkpoint(plain, *args, use_reentrant=reentrant)

    return call


def dropout(root):
    from transformers.models.llama.modeling_llama import LlamaDecoderLayer

    found = []
    for cut in (1, 3):
        model = split_pretrained(root / "llama dropout", cuts=[cut], bits="exact")
        model.gradient_checkpointing_enable() if cut == 1 else None
        found.append(accumulated(model))
    for reentrant in (True, False):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(LlamaDecoderLayer, "__call__", checkpointed_call(reentrant))
            model = split_pretrained(root / "llama dropout", cuts=[2], bits="exact")
            model.gradient_checkpointing_enable()
            found.append(accumulated(model))
    return found, torch.rand(1).item(), accumulated(whole_pretrained(root / "llama"))


def one_batch_twice(root):
    model, batch = split_pretrained(root / "llama dropout", bits="exact").train(), next(batches())
    losses = [model(**batch).loss for _ in range(2)]
    return [loss.item() for loss in losses]


def inference(root):
    def run(model):
        batch, model = next(batches()), with_lora(model).eval()
        with torch.no_grad():
            loss, logits = model(**batch).loss, model(batch["input_ids"]).logits
        torch.manual_seed(3)
        prompt = batch["input_ids"][:, :4].to(next(model.parameters()).device)
        tokens = model.generate(prompt, max_new_tokens=5, do_sample=True)
        return {"loss": loss, "logits": logits, "tokens": tokens, "next draw": torch.rand(1)}

    return both(root / "llama", run)


def fewer_bits(root):
    found = {}
    for bits in ("exact", 8, 4):
        model = with_lora(split_pretrained(root / "llama", bits=bits, cuts=[2])).train()
        meter = model._split.channel.comm.meter
        before = meter.sent
        for batch in batches([100, 100, 100]):
            model(**batch).loss.backward()
        found[bits] = (
            torch.cat([g.flatten() for g in gradients(model).values()]),
            meter.sent - before,
        )
    return found


def own_files(root):
    folder = root / f"files of rank {os.environ['RANK']}"
    model = split_pretrained(folder, cuts=[2])
    return [name for name, p in model.named_parameters() if p.numel() and not p.is_meta]


def merged(root):
    """An adapter that was saved, loaded onto a split model, and merged into it."""
    with_lora(split_pretrained(root / "llama")).save_pretrained(root / "adapter")
    model = peft.PeftModel.from_pretrained(split_pretrained(root / "llama"), root / "adapter")
    model.merge_and_unload().save_pretrained(root / "merged")


def embedding_adapters(root):
    """Rank 0 holds the tied embedding, too, and must not save its own untrained adapter of it."""

    def run(model):
        model = with_lora(
            model, target_modules=["embed_tokens", "v_proj"], modules_to_save=["norm"]
        )
        trained(model.train(), steps=1)
        model.save_pretrained(root / f"embedding {hasattr(model, '_split')}")

    return both(root / "llama tied", run)


def little_memory(root):
    """The first stage has no room to run ahead, and the long way would let the second one."""

    def run(model):
        if split := vars(model).get("_split"):
            first, *others = split.pipeline.machines
            hops = tuple(replace(hop, latency=9.0) for hop in split.pipeline.hops)
            machines = replace(first, memory=0), *others
            split.pipeline = replace(split.pipeline, machines=machines, hops=hops)
            split.use_bits(None)
        return accumulated(model)

    return both(root / "llama", run)


def no_miniature(root):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("thinwire.run.split._miniature._MAX_PARAMS", 0)
        with pytest.raises(InputError, match="proof=False skips"):
            split_pretrained(root / "llama")
        with warnings.catch_warnings(record=True, action="always") as caught:
            model = split_pretrained(root / "llama", bits="exact", proof=False)
    assert any("nothing has shown" in str(w.message) for w in caught) == (os.environ["RANK"] == "0")
    return accumulated(whole_pretrained(root / "llama")), accumulated(model)


def prompt_tuning(root):
    config = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    peft.get_peft_model(split_pretrained(root / "llama"), config)(**next(batches()))


def other_state(root):
    model = split_pretrained(root / "llama")
    optimizer = torch.optim.Adam(model.parameters())
    optimizer.state[next(p for p in model.parameters() if p.is_meta)] = {"step": torch.ones(())}
    model(**next(batches())).loss.backward()
    optimizer.step()


def other_batches(root):
    model = split_pretrained(root / "llama")
    ids = torch.full((1, 4), 5 + int(os.environ["RANK"]))
    model(ids, labels=ids)


def program(rank, size, root):
    families = [*RIGHT, "gemma4_text"] if size == 2 else ON_THREE
    cases = {family: partial(family_case, family) for family in families}
    more = [clipping, last_layer_only, tied, inference, little_memory]
    if size == 2:
        more += [own_loss, overflow, experts_saved, dropout, one_batch_twice, fewer_bits, own_files]
        more += [four_bit_weights, no_miniature]
        cases["wrong cuts"] = lambda root: split_pretrained(root / "llama", cuts=[4])
        cases["other bits"] = lambda root: split_pretrained(root / "llama", bits=(4, 8)[rank])
        more += [merged, embedding_adapters, prompt_tuning, other_state, other_batches]
    return each_case(cases | {case.__name__: case for case in more}, root)


def run_all(root):
    for rank, others in enumerate(("embed|layers.0|layers.1", "head|model.norm|layers.2|layers.3")):
        folder = save_family("llama", root / f"files of rank {rank}", max_shard_size="20kB")
        files = json.loads((folder / "model.safetensors.index.json").read_text())["weight_map"]
        needed = {f for k, f in files.items() if not any(w in k for w in others.split("|"))}
        assert len(needed) < len(set(files.values()))
        for file in set(files.values()) - needed:
            (folder / file).unlink()
    return run_groups({2: program, 3: program}, root, FAMILIES)


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return once(tmp_path_factory, "split loops", run_all)[0]


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    return once(tmp_path_factory, "split loops", run_all)[1]


def outcomes(runs, size, case):
    """The whole model's, and each rank's."""
    found = [rank[case] for rank in runs[size]]
    assert not any(isinstance(each, str) for each in found), found
    return found[0][0], [each[1] for each in found]


@pytest.mark.parametrize(
    ("size", "family"),
    [
        *((2, family) for family in [*RIGHT, "four_bit_weights", "little_memory", "no_miniature"]),
        *((3, family) for family in [*ON_THREE, "little_memory"]),
    ],
)
def test_the_gradients_are_those_of_one_process(runs, size, family):
    whole, parts = outcomes(runs, size, family)
    assert all(parts)
    assert largest_difference(whole, parts) <= (1e-7 if "router" in family else 0)


def test_a_family_that_feeds_each_layer_from_the_embedding_is_refused_by_name(runs):
    for rank in runs[2]:
        assert rank["gemma4_text"].startswith("InputError: Gemma4ForCausalLM can't be split")


@pytest.mark.parametrize(
    ("size", "case"),
    [(2, "own_loss"), *((size, c) for size in (2, 3) for c in ("clipping", "last_layer_only"))],
)
def test_clipped_steps_are_those_of_one_process(runs, size, case):
    (whole, norms, _), parts = outcomes(runs, size, case)
    assert largest_difference(whole, [part[0] for part in parts]) == 0
    assert [part[1] for part in parts] == [norms] * size


def test_all_ranks_skip_the_steps_that_overflow(runs):
    (whole, _, scale), parts = outcomes(runs, 2, "overflow")
    assert 2.0**10 < scale < 2.0**20
    assert [part[2] for part in parts] == [scale] * 2
    assert largest_difference(whole, [part[0] for part in parts]) == 0


@pytest.mark.parametrize("size", [2, 3])
def test_tied_weights_train_as_one_and_the_saved_model_loads_alone(runs, root, size):
    (whole, norms, _), parts = outcomes(runs, size, "tied")
    name = "model.embed_tokens.weight"
    assert torch.equal(parts[0][0][name], parts[-1][0][name])
    assert parts[0][1] == pytest.approx(norms, rel=1e-5)
    assert largest_difference(whole, [part[0] for part in parts]) < 1e-5  # sums in another order
    saved = weights(whole_pretrained(root / f"saved {size}"))
    assert largest_difference(saved, [part[0] for part in parts]) == 0


def test_a_model_is_saved_in_pieces_under_the_names_that_it_came_with(runs, root):
    from safetensors.torch import load_file

    assert [rank["experts_saved"] for rank in runs[2]] == [None, None]
    files = list((root / "saved experts").glob("*.safetensors"))
    assert len(files) > 2
    original = load_file(root / "mixtral/model.safetensors")
    assert largest_difference(original, list(map(load_file, files))) == 0
    whole_pretrained(root / "saved experts")


def test_an_adapter_loads_onto_a_split_model_and_merges(runs, root):
    assert [rank["merged"] for rank in runs[2]] == [None, None]
    right = with_lora(whole_pretrained(root / "llama")).merge_and_unload().state_dict()
    assert largest_difference(right, [whole_pretrained(root / "merged").state_dict()]) == 0


def test_adapters_outside_the_layers_are_saved_by_the_rank_that_trained_them(runs, root):
    from safetensors.torch import load_file

    outcomes(runs, 2, "embedding_adapters")
    whole, split = (
        load_file(root / f"embedding {s}/adapter_model.safetensors") for s in (False, True)
    )
    assert largest_difference(whole, [split]) < 1e-6


@pytest.mark.parametrize("way", [0, 2, 3], ids=["usual", "reentrant with hooks", "with hooks"])
def test_dropout_depends_neither_on_the_cuts_nor_on_recomputation(runs, way):
    (ours, draw, without), (theirs, other_draw, _) = (rank["dropout"] for rank in runs[2])
    plain = [ours[1], theirs[1]]
    assert largest_difference(ours[way] | theirs[way], plain) == 0
    assert largest_difference(without, plain) > 1e-3
    assert draw == other_draw


def test_each_batch_gets_its_own_dropout_masks(runs):
    first, second = runs[2][0]["one_batch_twice"]
    assert abs(first - second) > 1e-5


@pytest.mark.parametrize("size", [2, 3])
def test_all_ranks_evaluate_and_generate_what_one_process_does(runs, size):
    whole, parts = outcomes(runs, size, "inference")
    assert largest_difference(whole, parts) == 0


def test_fewer_bits_are_announced_send_less_both_ways_and_keep_the_direction(runs):
    assert "cross in 4 bits" in runs[2][0]["fewer_bits printed"]
    for found in (rank["fewer_bits"] for rank in runs[2]):
        exact, sent = found["exact"]
        for bits, least in ((8, 0.9995), (4, 0.95)):
            assert least < torch.cosine_similarity(found[bits][0], exact, 0) < 1 - 1e-7
            assert found[bits][1] < sent * (2 * bits + 3) / 32  # a block is half empty here


def test_a_rank_needs_only_the_files_of_its_own_layers(runs):
    last, first = (rank["own_files"] for rank in runs[2])
    assert {name.split(".")[2] for name in first if "layers" in name} == {"0", "1"}
    assert "lm_head.weight" in last
    assert not set(first) & set(last)


def test_mistakes_are_named(runs):
    found = runs[2][0]
    assert "2 ranks need 1 rising layer number from 1 to 3, such as [2]" in found["wrong cuts"]
    assert "the ranks differ in bits: 4 on rank 0, 8 on rank 1" in found["other bits"]
    assert all("not with prompt or prefix tuning" in rank["prompt_tuning"] for rank in runs[2])
    assert "has the state of another rank's layers" in found["other_state"]
    assert "ranks 0 and 1 have different batches" in found["other_batches"]


def test_too_few_batches_for_equal_machines_are_named():
    """By given speeds, since a real run's depend on the load of its machine."""
    from thinwire.planner.pipeline import Costs, Hop, Machine, Part, best_pipeline
    from thinwire.run.split._telling import accumulation_advice

    layers = (Part(forward=1e9, backward=2e9),) * 3
    costs = Costs(embedding=Part(), layers=layers, head=Part(), width=8, value_bytes=4)
    machines, hops = [Machine(name="a", flops=1e9)] * 3, [Hop(rate=1e9, latency=0.0)] * 2
    pipeline = best_pipeline(costs, machines, hops, tokens=1)
    assert "with 4 batches a step, the ranks wait" in accumulation_advice(pipeline, 4)
    assert accumulation_advice(pipeline, 64) == ""


def test_the_run_prints_its_cuts_and_how_busy_the_ranks_are(runs):
    printed = runs[3][0]["clipping printed"]
    assert "is split over 3 ranks, cuts=[" in printed
    assert "rank 2 computed" in printed
    assert "thinwire" not in runs[3][1]["clipping printed"]


def test_in_one_process_it_is_the_plain_model(root):
    assert type(split_pretrained(root / "llama", bits=4)) is transformers.LlamaForCausalLM
    with pytest.raises(InputError, match="bits = 16; valid"):
        split_pretrained(root / "llama", bits=16)
