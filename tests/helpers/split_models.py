"""Tiny language models, and a way to try many things on them in one group of ranks."""

from __future__ import annotations

import contextlib
import fcntl
import gc
import importlib
import inspect
import io
import multiprocessing
import os
import pickle
import runpy
import sys
import traceback
from unittest import mock

import torch

from thinwire.errors import InputError, ThinwireError
from thinwire.testing.processes import run_processes

SMALL = {
    "vocab_size": 128,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 4,
    "num_attention_heads": 2,
    "pad_token_id": 0,
    "bos_token_id": 1,
    "eos_token_id": 2,
}
GROUPED = {"num_key_value_heads": 1, "head_dim": 16}
EXPERTS = GROUPED | {"num_local_experts": 4, "num_experts_per_tok": 2}
FAMILIES = {
    "llama": GROUPED,
    "llama tied": GROUPED | {"tie_word_embeddings": True},
    "llama dropout": GROUPED | {"attention_dropout": 0.3},
    "qwen2": GROUPED,
    "qwen3": GROUPED | {"tie_word_embeddings": True},
    "mistral": GROUPED | {"sliding_window": 4},
    "gemma3_text": GROUPED | {"sliding_window": 4},
    "phi3": {},
    "gpt2": {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0},
    "gpt_neox": {},
    "opt": {"ffn_dim": 64, "word_embed_proj_dim": 16, "dropout": 0.0},
    "falcon": {},
    "mixtral": EXPERTS,
    "mixtral router loss": EXPERTS | {"output_router_logits": True, "router_aux_loss_coef": 0.5},
    "gemma4_text": GROUPED
    | {"global_head_dim": 16, "vocab_size_per_layer_input": 128, "hidden_size_per_layer_input": 8},
}
HYBRIDS = {
    "qwen3_5_text": GROUPED
    | {"linear_key_head_dim": 8, "linear_value_head_dim": 8}
    | {"linear_num_key_heads": 2, "linear_num_value_heads": 4},
    "falcon_h1": GROUPED
    | {"mamba_d_ssm": 32, "mamba_n_heads": 4, "mamba_d_state": 8, "mamba_chunk_size": 4},
}


def save_family(family, folder, **options):
    """The folder of a tiny random model."""
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(0)
    config = AutoConfig.for_model(family.split()[0], **SMALL | (FAMILIES | HYBRIDS)[family])
    AutoModelForCausalLM.from_config(config).save_pretrained(folder, **options)
    return folder


def with_lora(model, **settings):
    """Adapters of which both factors are random, so that both get a gradient."""
    import peft

    torch.manual_seed(1)
    settings = {"target_modules": "all-linear", "init_lora_weights": False} | settings
    return peft.get_peft_model(model, peft.LoraConfig(r=4, task_type="CAUSAL_LM", **settings))


def batches(lengths=(9, 14, 5, 11)):
    """Padded on the right, padded on the left, and packed, in turn."""
    generator = torch.Generator().manual_seed(2)
    for index, length in enumerate(lengths):
        ids = torch.randint(3, 100, (2, length), generator=generator)
        mask = torch.ones_like(ids)
        if index % 3 == 2:
            positions = torch.cat([torch.arange(length)] * 2)[None]
            ids = ids.view(1, -1)
            yield {"input_ids": ids, "position_ids": positions, "labels": ids, "use_cache": False}
            continue
        mask[0, slice(-2, None) if index % 3 == 0 else slice(2)] = 0
        labels = ids.masked_fill(mask == 0, -100)
        yield {"input_ids": ids, "attention_mask": mask, "labels": labels, "use_cache": False}


def gradients(model):
    return {name: p.grad for name, p in model.named_parameters() if p.grad is not None}


def weights(model):
    trained = model.named_parameters()
    return {k: p.detach().clone() for k, p in trained if p.requires_grad and not p.is_meta}


def largest_difference(whole, parts):
    """Between tensors by name, and those of all ranks together."""
    assert {name for part in parts for name in part} == set(whole)
    return max((x - whole[name]).abs().max().item() for part in parts for name, x in part.items())


def each_case(cases, *args):
    """What each function returns, or its error, and what it has printed; by name.

    The first argument is the cases' folder. An error that is no InputError ends all ranks' cases,
    since the other ranks may be waiting for this one."""
    import transformers

    from thinwire.run.split.unedited import end_splits

    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    os.environ["XDG_CACHE_HOME"] = str(args[0] / "cache")
    found, crash = {}, None
    for name, case in cases.items():
        with contextlib.redirect_stderr(io.StringIO()) as printed:
            try:
                outcome = f"not run, after {crash!r}" if crash else case(*args)
            except Exception as error:
                traceback.print_exc(file=sys.__stderr__)
                outcome = f"{type(error).__name__}: {error}"
                crash = None if isinstance(error, InputError) else error
        found[name], found[f"{name} printed"] = outcome, printed.getvalue()
    with contextlib.suppress(ThinwireError):  # a forked rank runs no handlers at its exit
        end_splits(crash)
    return found


def run_ranks(program, size, *args, deadline=600):
    """`run_processes` with the frameworks imported, also for the fixture of a whole module."""
    programs = sys.modules["warm"].programs
    before, programs.active = programs.active, True
    spawning = multiprocessing.get_context("spawn")
    try:
        with (
            mock.patch("thinwire.testing.processes.fork_context", return_value=spawning),
            programs.with_frameworks(),
        ):
            found = run_processes(program, size, *args, deadline=deadline)
    finally:
        programs.active = before
    return found


def run_groups(groups, root, families=(), imports=()):
    """For each size, what the ranks of its program return. The groups run in turn.

    One process imports the libraries and saves the families' models in `root`, and all ranks are
    forked from it. The imports would otherwise cost a rank more than its cases.
    """
    programs = {size: (inspect.getfile(f), f.__name__) for size, f in groups.items()}
    arguments = programs, root, list(families), imports
    [outcomes] = run_ranks(_fork_groups, 1, *arguments, deadline=600 * len(groups))
    assert isinstance(outcomes, dict), outcomes
    return outcomes


def _fork_groups(rank, size, programs, root, families, imports):
    torch.set_num_threads(1)  # OpenMP's threads don't survive a fork
    for name in ("thinwire.run.split._starting", "thinwire.run.split._trainer", *imports):
        importlib.import_module(name)
    for family in families:
        save_family(family, root / family)
    found = {size: runpy.run_path(file)[name] for size, (file, name) in programs.items()}
    gc.freeze()
    forking = multiprocessing.get_context("fork")
    with mock.patch("thinwire.testing.processes.fork_context", return_value=forking):
        return {size: run_processes(f, size, root, deadline=600) for size, f in found.items()}


def once(tmp_path_factory, name, make):
    """A folder and what `make(folder)` returns, made by the first of pytest's workers that asks."""
    base = tmp_path_factory.getbasetemp()
    folder = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / name
    folder.mkdir(exist_ok=True)
    with open(folder / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (stored := folder / "outcome.pickle").exists():
            stored.write_bytes(pickle.dumps(make(folder)))
    return folder, pickle.loads(stored.read_bytes())
