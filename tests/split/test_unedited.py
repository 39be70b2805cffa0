"""`thinwire run --split`, and a script's own split under `thinwire run`."""

from __future__ import annotations

import contextlib
import io
import json
import os

import pytest
import torch
from split_models import largest_difference, once, run_ranks, save_family

from thinwire.errors import InputError
from thinwire.run._ssh.launch import with_method
from thinwire.run._unedited.rank import check_method
from thinwire.run.split.unedited import suggest_split

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

SCRIPT = """
import json, os, sys, peft, torch, transformers
how, out = sys.argv[1:]
args = transformers.TrainingArguments(
    out, max_steps=3, per_device_train_batch_size=2, learning_rate=1e-2, use_cpu=True,
    # As YAML tools do, which keep the global batch under DDP.
    gradient_accumulation_steps=4 // int(os.environ.get("WORLD_SIZE", 1) if how == "plain" else 1),
    disable_tqdm=True, logging_steps=1, save_strategy="no",
)
if how == "plain":
    model = transformers.LlamaForCausalLM.from_pretrained("base")
else:
    import thinwire as tw
    model = tw.split_pretrained("base", bits="exact")
transformers.set_seed(0)
model = peft.get_peft_model(model, peft.LoraConfig(r=4, task_type="CAUSAL_LM"))
rows = [{"input_ids": x, "labels": x} for x in torch.randint(3, 100, (24, 8))]
trainer = transformers.Trainer(model, args, train_dataset=rows, eval_dataset=rows[:4])
trainer.train()
trainer.save_model()
loss = trainer.evaluate()["eval_loss"]
if trainer.is_world_process_zero():
    open(f"{out}/loss.json", "w").write(json.dumps(loss))
"""


def rank_of(rank, size, root, method, *words):
    """The exit code or the error of `thinwire run`, and what it has printed."""
    from thinwire.run._unedited.rank import run_with_method
    from thinwire.run.program import Program

    os.chdir(root)
    os.environ |= {"XDG_CACHE_HOME": str(root / "cache"), "LOCAL_RANK": str(rank)}
    os.environ["THINWIRE_VERBOSE"] = "1"
    with contextlib.redirect_stderr(io.StringIO()) as printed:
        if method == "none":
            del os.environ["RANK"], os.environ["WORLD_SIZE"], os.environ["LOCAL_RANK"]
            return Program.of(words).run(), ""
        try:
            return run_with_method(Program.of(words), method), printed.getvalue()
        except InputError as error:
            return str(error), printed.getvalue()


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    def run(root):
        save_family("llama", root / "base")
        (root / "train.py").write_text(SCRIPT, "utf-8")
        (root / "nothing.py").write_text("", "utf-8")
        return {
            "one": run_ranks(rank_of, 1, root, "none", "train.py", "plain", "one"),
            "flag": run_ranks(rank_of, 2, root, "split:bits=exact", "train.py", "plain", "flag"),
            "own": run_ranks(rank_of, 2, root, None, "train.py", "own", "own"),
            "nothing": run_ranks(rank_of, 1, root, "split", "nothing.py"),
        }

    return once(tmp_path_factory, "split unedited", run)


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.parametrize("case", ["flag", "own"])
def test_the_run_gives_the_adapter_and_the_held_out_loss_of_one_process(runs, case):
    root, outcomes = runs
    assert [code for code, _ in outcomes[case]] == [0, 0], outcomes[case]
    one, split = (peft.load_peft_weights(str(root / name), "cpu") for name in ("one", case))
    assert largest_difference(one, [split]) == 0
    losses = [json.loads((root / name / "loss.json").read_bytes()) for name in ("one", case)]
    assert losses[0] == losses[1]
    printed = outcomes[case][0][1]
    assert "train.py trains with a split model on 2 ranks" in printed
    assert "Report: " in printed


@pytest.mark.slow
@pytest.mark.distributed
def test_the_run_fails_if_no_model_was_split(runs):
    [(error, _)] = runs[1]["nothing"]
    assert "nothing.py has ended without loading a model that --split can split" in error


def test_the_settings_of_a_split_are_checked_before_any_rank_starts():
    assert with_method(["train.py"], "split")[-2:] == ["split", "train.py"]
    assert check_method("split:cuts=[3,7]:proof=false").settings == {"cuts": [3, 7], "proof": False}
    with pytest.raises(InputError, match="did you mean 'cuts'"):
        check_method("split:cut=3")
    with pytest.raises(InputError, match="bits = 16; valid"):
        check_method("split:bits=16")


@pytest.mark.parametrize(
    ("error", "is_memory"),
    [
        (torch.OutOfMemoryError("CUDA"), True),
        (RuntimeError("DefaultCPUAllocator: can't allocate memory"), True),
        (MemoryError(), True),
        (RuntimeError("shapes differ"), False),
    ],
)
def test_a_replica_that_runs_out_of_memory_is_told_of_the_flag(error, is_memory):
    suggest_split(error)
    assert ("--split" in "".join(getattr(error, "__notes__", ()))) == is_memory
