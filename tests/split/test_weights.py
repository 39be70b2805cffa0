"""What scripts do with a split model's weights, beside the whole model in the same process."""

from __future__ import annotations

import copy
import os
import pickle
import random
from functools import partial

import pytest
import torch
from split_models import (
    batches,
    each_case,
    largest_difference,
    once,
    run_groups,
    weights,
    with_lora,
)

from thinwire.run.split import split_pretrained

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
pytestmark = [pytest.mark.slow, pytest.mark.distributed]

whole_pretrained = transformers.AutoModelForCausalLM.from_pretrained
PROMPT = torch.tensor([[5, 6]])


def rank():
    return int(os.environ["RANK"])


def load(folder, **options):
    """The proof has tests of its own."""
    cuts = [1, 3] if os.environ["WORLD_SIZE"] == "3" else [2]
    return split_pretrained(folder, bits="exact", cuts=cuts, proof=False, **options)


def step(model):
    optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.1)
    for batch in batches((9, 6)):
        model(**batch).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    return model


def files_of(folder):
    from safetensors.torch import load_file

    return {k: v for file in folder.glob("*.safetensors") for k, v in load_file(file).items()}


def saved_both_ways(name, family, script, options, root):
    """What a script saves of the whole and of the split model, and its next random number."""
    outcomes = []
    for how in (partial(load, **options), whole_pretrained)[: 1 if rank() else 2]:
        folder = root / f"{name} {os.environ['WORLD_SIZE']} {len(outcomes)}"
        torch.manual_seed(5)
        script(how(root / family)).save_pretrained(folder)
        outcomes.append((rank() or files_of(folder), torch.rand(1).item()))
    return outcomes


def with_tokens(model, **options):
    model.resize_token_embeddings(136, **options)
    return model


def initialized(how, **settings):
    return lambda model: step(with_lora(model, init_lora_weights=how, **settings))


def combined(model):
    model = with_lora(model, target_modules=["q_proj"])
    model.add_adapter("other", copy.deepcopy(model.peft_config["default"]))
    model.add_weighted_adapter(["default", "other"], [1.0, 0.5], "sum", "ties", density=0.5)
    model.set_adapter("sum")
    return model.merge_and_unload()


def back_to_the_best(model):
    best = copy.deepcopy(step(model).state_dict())
    step(model).load_state_dict(best)
    return model


def shuffled(model):
    order = torch.randperm(100)[None, :8]
    model = with_lora(model)
    # A split trains without a cache, with which this family rounds differently on some processors.
    model(order, labels=order, use_cache=False).loss.backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    return model


EMBEDDINGS = {"target_modules": ["v_proj"], "modules_to_save": ["embed_tokens", "lm_head"]}
SCRIPTS = {
    "added tokens": ("llama", lambda model: step(with_tokens(model))),
    "added tokens, drawn": ("llama", partial(with_tokens, mean_resizing=False)),
    "added tokens, tied": ("llama tied", lambda model: step(with_lora(with_tokens(model)))),
    "trained embedding": ("llama", lambda model: step(with_lora(model, **EMBEDDINGS))),
    "trained embedding, tied, merged": (
        "llama tied",
        lambda model: step(with_lora(model, **EMBEDDINGS)).merge_and_unload(),
    ),
    "trained embedding, kept tied": (
        "llama tied",
        lambda model: step(with_lora(model, **EMBEDDINGS, ensure_weight_tying=True)),
    ),
    "trained tokens": (
        "llama tied",
        lambda model: step(with_lora(with_tokens(model), trainable_token_indices=[5, 130])),
    ),
    "pissa": ("llama", initialized("pissa")),
    "pissa, drawn": ("llama", initialized("pissa_niter_2")),
    "olora": ("llama", initialized("olora")),
    "dora, safely merged": (
        "llama",
        lambda model: initialized(False, use_dora=True)(model).merge_and_unload(safe_merge=True),
    ),
    "combined adapters": ("llama", combined),
    "back to the best": ("llama", back_to_the_best),
    "draws while loading": ("qwen3_5_text", shuffled),
    "initialized from outside": (
        "falcon_h1",
        lambda model: step(with_lora(model, target_modules=["q_proj"])),
    ),
}
ON_THREE = ("added tokens, tied", "trained embedding, tied, merged")


def unseeded(root):
    torch.manual_seed(rank()), random.seed(rank())
    load(root / "llama")
    return torch.rand(1).item(), random.random()


def unequal_copies(root):
    """Each rank draws its own rows of a frozen tied matrix."""
    model = load(root / "llama tied")
    torch.manual_seed(rank())
    model.get_input_embeddings().weight.data[:50].normal_()
    model.requires_grad_(False).model.norm.requires_grad_(True)
    step(model).save_pretrained(root / "unequal")
    with torch.no_grad():
        loss = model(**next(batches())).loss.item()
    return loss, whole_pretrained(root / "unequal")(**next(batches())).loss.item()


def copies_apart(root):
    model = step(load(root / "llama tied"))
    model.get_input_embeddings().weight.data[7] += rank()
    model.save_pretrained(root / "apart")


def copies_rounded(root):
    model = step(load(root / "llama tied"))
    model.get_input_embeddings().weight.data[7] *= 1 + 1e-6 * rank()
    model.save_pretrained(root / "rounded")
    return model.get_input_embeddings().weight.detach()


def state_dicts(root):
    """All ranks write under the same names, as a script for one process does."""
    from safetensors.torch import load_file, save_file

    model = step(with_lora(load(root / "llama")))
    state = peft.get_peft_model_state_dict(model)
    torch.save(state, root / "adapter.bin")
    torch.save({k: v.cpu() for k, v in state.items()}, root / f"copied {rank()}.bin")
    save_file(state, root / "adapter.safetensors")
    model._split.channel.share("written")
    right = peft.get_peft_model_state_dict(step(with_lora(whole_pretrained(root / "llama"))))
    files = [torch.load(root / name) for name in ("adapter.bin", "copied 0.bin")]
    differences = [
        largest_difference(right, [f]) for f in (*files, load_file(root / "adapter.safetensors"))
    ]
    own = torch.load(root / f"copied {rank()}.bin")
    return differences, peft.set_peft_model_state_dict(model, own).unexpected_keys


def pissa_as_lora(root):
    def run(model, folder):
        model = with_lora(model, init_lora_weights="pissa")
        model.save_pretrained(initial := f"{folder}_initial")
        step(model).save_pretrained(folder, path_initial_model_for_weight_conversion=initial)
        return rank() or files_of(folder), torch.rand(1).item()

    split = run(load(root / "llama"), root / "pissa_split")
    return split, rank() or run(whole_pretrained(root / "llama"), root / "pissa_whole")[0]


def own_state_saved(root):
    model = with_lora(load(root / "llama"))
    model.save_pretrained(
        root / "doubled", state_dict={k: v * 2 for k, v in model.state_dict().items()}
    )
    model.save_pretrained(root / "plain")
    return rank() or largest_difference(
        {k: 2 * v for k, v in files_of(root / "plain").items()}, [files_of(root / "doubled")]
    )


READS = {
    "penalty": lambda p: (torch.ones((), requires_grad=True) + p.norm()).backward(),
    "item": lambda p: p.norm().item(),
    "format": lambda p: f"{p.mean():.3f}",
    "sum in place": lambda p: torch.zeros(p.shape).add_(p * 2),
    "sums in place": lambda p: torch._foreach_add_([torch.zeros(p.shape)], [p * 2]),
    "assignment": lambda p: torch.zeros(p.shape).__setitem__(0, p[0]),
    "product": lambda p: torch.nn.functional.linear(torch.ones(p.shape[1]), p).tolist(),
    "numpy": lambda p: (p * 2).detach().cpu().numpy(),
    "pickle": lambda p: pickle.dumps(p * 2),
}


def reads(root):
    model, errors = load(root / "llama"), {}
    other = model.model.layers[3 if rank() else 0].mlp.up_proj.weight
    for name, read in READS.items():
        try:
            errors[name] = f"no error: {read(other)}"
        except Exception as error:
            errors[name] = f"{type(error).__name__}: {error}"
    return errors


def alone(root, **options):
    """Rank 0 samples, evaluates and saves in the middle of a step, while the others are ahead."""

    def run(model, is_main):
        model, seen = with_lora(model), []
        optimizer = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], 0.1)
        for index, batch in enumerate([*batches(), *batches()]):
            model(**batch).loss.backward()
            if index % 4 == 3:
                optimizer.step()
                optimizer.zero_grad()
            if is_main and index in (1, 3):
                seen.append(model.generate(PROMPT, max_new_tokens=3, do_sample=True))
                with torch.no_grad(), model.disable_adapter():
                    seen.append(model(PROMPT, labels=PROMPT).loss)
                state = peft.get_peft_model_state_dict(model)
                seen.append(torch.cat([x.flatten() for x in state.values()]))
        return dict(enumerate(seen)), weights(model), torch.rand(1).item()

    split = run(load(root / "llama", **options), rank() == 0)
    return rank() or run(whole_pretrained(root / "llama"), True), split


def ahead_of_a_shuffle(root):
    """The other rank has drawn the next epoch's order by the time that rank 0 samples."""
    model = step(load(root / "llama"))
    samples = [
        model.generate(PROMPT, max_new_tokens=6, do_sample=True) for _ in range(2 * (rank() == 0))
    ]
    order = torch.randperm(100)
    step(model)
    return order, samples


def saved_before_a_merge(root):
    model = step(with_lora(load(root / "llama")))
    if rank() == 0:
        model.save_pretrained(root / "before the merge")
    model.merge_and_unload()
    right = peft.get_peft_model_state_dict(step(with_lora(whole_pretrained(root / "llama"))))
    return rank() or largest_difference(right, [files_of(root / "before the merge")])


def failure_after_training(root):
    """Rank 1 fails, and so does rank 0 at its next pass. Nobody has saved the model."""
    from thinwire.run.split._ranks import leave

    os.chdir(root)
    model = step(with_lora(load(root / "llama")))
    try:
        [][0] if rank() else model(**next(batches()))
    except Exception as error:
        leave(error)
        return str(error)


def merged_after_the_end(root):
    from thinwire.run.split._ranks import leave

    model = step(with_lora(load(root / "llama")))
    if rank() == 0:
        model.merge_and_unload().save_pretrained(root / "merged alone")
    leave()


def program(rank, size, root):
    names = ON_THREE if size == 3 else SCRIPTS
    cases = {name: partial(saved_both_ways, name, *SCRIPTS[name], {}) for name in names}
    cases |= {"alone": alone, "alone, head on rank 1": partial(alone, head=1)}
    more = [merged_after_the_end]
    if size == 2:
        cases["head on rank 1"] = partial(
            saved_both_ways, "head", *SCRIPTS["added tokens, tied"], {"head": 1}
        )
        more = [
            unseeded,
            unequal_copies,
            copies_apart,
            copies_rounded,
            state_dicts,
            own_state_saved,
            pissa_as_lora,
        ]
        more += [reads, ahead_of_a_shuffle, saved_before_a_merge, failure_after_training]
    return each_case(cases | {case.__name__: case for case in more}, root)


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    def run(root):
        families = {family for family, _ in SCRIPTS.values()}
        return run_groups({2: program, 3: program}, root, families)

    root, found = once(tmp_path_factory, "split weights", run)

    def outcomes(case, size=2, failing=False):
        ranks = [rank[case] for rank in found[size]]
        assert failing or "printed" in case or not any(isinstance(r, str) for r in ranks), ranks
        return ranks

    outcomes.root = root
    return outcomes


@pytest.mark.parametrize(
    ("size", "case"), [*((2, c) for c in (*SCRIPTS, "head on rank 1")), *((3, c) for c in ON_THREE)]
)
def test_a_script_saves_and_draws_what_it_does_in_one_process(runs, size, case):
    [(split, draw), (whole, right_draw)], *others = runs(case, size)
    assert largest_difference(whole, [split]) <= (1e-7 if "kept tied" in case else 0)
    assert [draw, *(other[0][1] for other in others)] == [right_draw] * size


def test_loading_leaves_unseeded_ranks_with_one_random_state(runs):
    first, second = runs("unseeded")
    assert first == second


def test_unequal_copies_are_made_equal_before_training(runs):
    for reported, saved in runs("unequal_copies"):
        assert reported == saved
    assert "rank 1 takes rank 0's" in runs("unequal_copies printed")[0]


def test_copies_that_have_come_apart_are_not_saved(runs):
    for outcome in runs("copies_apart", failing=True):
        assert "the copies of model.embed_tokens.weight on ranks 0 and 1 differ" in outcome
    assert not (runs.root / "apart").exists()


def test_copies_that_differ_by_rounding_are_saved_and_made_equal(runs):
    assert torch.equal(*runs("copies_rounded"))


def test_a_file_of_a_state_dict_has_the_values_of_all_ranks(runs):
    assert runs("state_dicts") == [([0, 0, 0], [])] * 2
    assert "which only rank 0 of the split model holds" in runs("state_dicts printed")[1]


def test_the_part_that_another_rank_wrote_does_not_load_as_a_model(runs):
    runs("state_dicts")
    with pytest.raises(pickle.UnpicklingError, match="stored_placeholder"):
        torch.load(runs.root / "copied 1.bin")


def test_save_pretrained_saves_the_state_dict_that_it_is_given(runs):
    assert runs("own_state_saved")[0] == 0


def test_pissa_is_converted_to_the_plain_lora_of_one_process(runs):
    ((split, draw), whole), ((_, other_draw), _) = runs("pissa_as_lora")
    assert largest_difference(whole, [split]) == 0
    assert draw == other_draw


@pytest.mark.parametrize("read", READS)
def test_a_calculation_with_another_ranks_weight_names_it(runs, read):
    for rank, errors in enumerate(runs("reads")):
        weight = f"model.layers.{3 * rank}.mlp.up_proj.weight"
        assert errors[read].startswith("InputError"), errors[read]
        assert f"{weight}, which only rank {1 - rank} of the split model holds" in errors[read]


@pytest.mark.parametrize("size", [2, 3])
@pytest.mark.parametrize("case", ["alone", "alone, head on rank 1"])
def test_rank_0_may_sample_evaluate_and_read_weights_alone(runs, case, size):
    ranks = runs(case, size)
    (seen, trained, draw), parts = ranks[0][0], [split for _, split in ranks]
    assert len(seen) == 6
    assert largest_difference(seen, [parts[0][0]]) == 0
    assert largest_difference(trained, [part[1] for part in parts]) == 0
    assert [part[2] for part in parts] == [draw] * size


def test_samples_of_rank_0_differ_and_leave_the_ranks_shuffling_alike(runs):
    (order, samples), (other_order, _) = runs("ahead_of_a_shuffle")
    assert torch.equal(order, other_order)
    assert not torch.equal(*samples)


def test_no_rank_merges_while_rank_0_still_saves(runs):
    assert runs("saved_before_a_merge")[0] == 0


def trained_adapter(root):
    return step(with_lora(whole_pretrained(root / "llama")))


def test_rank_0_may_merge_and_save_after_the_others_have_ended(runs):
    runs("merged_after_the_end", 3)
    right = trained_adapter(runs.root).merge_and_unload().state_dict()
    assert largest_difference(right, [files_of(runs.root / "merged alone")]) == 0


def test_a_failure_after_the_training_does_not_cost_the_model(runs):
    assert "rank 1 has failed: IndexError" in runs("failure_after_training", failing=True)[0]
    right = peft.get_peft_model_state_dict(trained_adapter(runs.root))
    assert largest_difference(right, [files_of(runs.root / "thinwire-rescued")]) == 0
