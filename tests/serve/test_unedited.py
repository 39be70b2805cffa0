"""Trainer scripts without a line of thinwire, under `serve --method` and `join`."""

from __future__ import annotations

import gc
import importlib
import importlib.util
import json
import multiprocessing
import os
import sys
from pathlib import Path

import pytest
import torch

from thinwire.cli.main import main
from thinwire.report import read_record

pytestmark = [pytest.mark.slow, pytest.mark.distributed]

CLASSIFIER = """
import json, os, sys, peft, torch, transformers as hf

out, *words = sys.argv[sys.argv.index("--out") + 1 :]
torch.seed()  # as in a new process
model = hf.AutoModelForSequenceClassification.from_pretrained("bert", num_labels=2)
model = peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS", r=2))
rows = [{"input_ids": torch.arange(8) + i % 17, "labels": int(i % 17 > 8)} for i in range(48)]
args = hf.TrainingArguments(
    out, max_steps=12, learning_rate=0.02, per_device_train_batch_size=2, use_cpu=True,
    gradient_accumulation_steps=2, report_to="none", disable_tqdm=True,
    max_grad_norm=5.0 if "clip" in words else 1.0,
)
if "idle" in words:
    sys.exit(0)
if "old" in words:
    sys.modules["transformers"].__version__ = "5.2.1"
loss = hf.Trainer(model, args, train_dataset=rows).train().training_loss
logits = model.eval()(rows[0]["input_ids"][None]).logits.tolist()
json.dump([loss, logits, os.environ["CUDA_VISIBLE_DEVICES"]], open(f"{out}.json", "w"))
"""

SFT = """
import sys, datasets, trl

data = datasets.Dataset.from_dict({"text": ["a b c d e f g h"] * 32})
args = trl.SFTConfig(
    sys.argv[1], max_steps=16, learning_rate=0.02, per_device_train_batch_size=2, use_cpu=True,
    bf16=False, report_to="none", disable_tqdm=True, eval_strategy="steps", eval_steps=8,
    max_length=int(sys.argv[2]),
)
trainer = trl.SFTTrainer("gpt", args, train_dataset=data, eval_dataset=data.select(range(2)))
trainer.train()
trainer.save_model()
"""


@pytest.mark.skipif(not importlib.util.find_spec("trl"), reason="needs trl")
def test_unedited_scripts_train_by_the_servers_method(lab, monkeypatch, frameworks):
    monkeypatch.chdir(lab.folder)
    for name, text in (("hosts", Path(__file__).read_text()), ("tune", CLASSIFIER), ("sft", SFT)):
        Path(f"{name}.py").write_text(text)
    hosts = lab.process("hosts", str(lab.address), THINWIRE_TOKEN=lab.keys.token)
    assert hosts.wait(400) == 0, "".join(lab.lines)
    for words in (
        "calls optimizer.step() without thinwire",
        "tune.py ended without training",
        "needs transformers 5.3 or newer for a Trainer, and this is 5.2.1",
        "differ in clipping (max_grad_norm): 1 against 5",
        "differed: 'base_model.model.classifier.original_module.weight'",
        "restored the run's frozen weights",
        "differ in Trainer argument max_length: 16 against 12",
    ):
        lab.wait_for_line(words)
    assert not Path("never").exists()

    server, worker, again = (json.loads(Path(f"{x}.json").read_text()) for x in "swr")
    assert 0.3 < server[0] == pytest.approx(worker[0], rel=1e-5)
    assert server[1:] == worker[1:] == [server[1], "7"]
    assert again == server

    folders = "text/model", "server", "a", "b"
    assert len({Path(x, "model.safetensors").read_bytes() for x in folders}) == 1
    (run,) = read_record(lab.folder / "text").runs
    assert run.end.samples == 32
    assert run.evals[-1].loss < 0.7 * run.evals[0].loss


def hosts(address: str) -> None:
    """Imports the frameworks once, and forks the servers and their workers."""
    import tokenizers
    import transformers as hf

    torch.set_num_threads(1)
    os.environ["CUDA_VISIBLE_DEVICES"] = "7,8"
    small = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1}
    # Workers seed themselves at random, so dropout would change what is learnt from run to run.
    no_dropout = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0)
    torch.manual_seed(0)
    hf.BertModel(hf.BertConfig(vocab_size=32, **small)).save_pretrained("bert")
    hf.GPT2LMHeadModel(hf.GPT2Config(vocab_size=9, **small, **no_dropout)).save_pretrained("gpt")
    inner = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({x: i for i, x in enumerate("abcdefgh.")})
    )
    inner.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    hf.PreTrainedTokenizerFast(tokenizer_object=inner, eos_token=".").save_pretrained("gpt")
    for name in ("thinwire.run.serve.launch", "trl.trainer.sft_trainer"):
        importlib.import_module(name)
    hf.AutoTokenizer.from_pretrained("gpt")
    gc.freeze()

    def start(line: str):
        sys.argv = ["thinwire", *line.split()]
        process = multiprocessing.get_context("fork").Process(target=main)
        process.start()
        return process

    def end(code: int, *processes) -> None:
        for each in processes:
            each.join(120)
        codes = [each.exitcode for each in processes]
        for each in multiprocessing.active_children() if set(codes) != {code} else ():
            each.kill()
        assert set(codes) == {code}

    join, plain = f"join {address}", f"serve --listen {address} --page off"
    serve = f"{plain} --method localsgd:every=4:pace=equal"
    end(2, start(f"{plain} --out never tune.py -- --out no"))
    for word in ("idle", "old"):
        end(2, start(f"{serve} --out never tune.py --out no {word}"))
    server = start(f"{serve} --out run tune.py --out s")
    end(2, start(f"{join} tune.py --out no clip"))
    end(0, start(f"{join} tune.py --out w"), server)
    end(0, start(f"{serve} --out run tune.py --out r"))

    server = start(f"{serve} --out text --wait-for 2 -m sft server 16")
    end(2, start(f"{join} -m sft no 12"))
    end(0, start(f"{join} -m sft a 16"), start(f"{join} -m sft b 16"), server)


if __name__ == "__main__":
    hosts(*sys.argv[1:])
