"""examples/finetune_lora.py under `thinwire serve` and `thinwire join`."""

from __future__ import annotations

import gc
import importlib.util
import multiprocessing
import runpy
import sys
from pathlib import Path

import pytest
import torch

from thinwire.cli.main import main
from thinwire.report import read_record

EXAMPLE = str(Path(__file__).parents[2] / "examples/finetune_lora.py")
FLAGS = "book.txt --length 8 --max_steps 40 --eval_steps 20 --logging_steps 10 --disable_tqdm true"


@pytest.mark.slow
@pytest.mark.distributed
@pytest.mark.skipif(not importlib.util.find_spec("peft"), reason="needs peft")
def test_the_example_ends_with_one_adapter_everywhere(lab, monkeypatch, frameworks):
    monkeypatch.chdir(lab.folder)
    (lab.folder / "hosts.py").write_text(Path(__file__).read_text())
    hosts = lab.process("hosts", str(lab.address), EXAMPLE, THINWIRE_TOKEN=lab.keys.token)
    assert hosts.wait(400) == 0, "".join(lab.lines)
    lab.wait_for_line("differ in vocabulary: 8 tokens", 2)
    folders = "run/model", "server", "a", "b"
    assert len({Path(x, "adapter_model.safetensors").read_bytes() for x in folders}) == 1
    (run,) = read_record(lab.folder / "run").runs
    assert run.end.samples == 40
    assert run.evals[0].loss > run.evals[-1].loss == pytest.approx(float(Path("loss").read_text()))


def hosts(address: str, example: str) -> None:
    """Imports transformers once, and forks the server and its workers."""
    import peft
    import tokenizers
    import transformers as hf

    runpy.run_path(example)
    torch.set_num_threads(1)
    Path("book.txt").write_text("a b c d e f g h " * 100)
    model = hf.GPT2LMHeadModel(hf.GPT2Config(vocab_size=8, n_embd=16, n_layer=1, n_head=1))
    for folder, words in (("base", "abcdefgh"), ("other", "hgfedcba")):
        inner = tokenizers.Tokenizer(
            tokenizers.models.WordLevel({x: words.index(x) for x in words})
        )
        inner.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
        hf.PreTrainedTokenizerFast(tokenizer_object=inner).save_pretrained(folder)
        model.save_pretrained(folder)

    def start(verb: str, out: str, base: str = "base"):
        flags = f"{FLAGS} --lr_scheduler_type linear --model {base} --output_dir {out}"
        sys.argv = ["thinwire", *verb.split(), example, *flags.split()]
        process = multiprocessing.get_context("fork").Process(target=main, daemon=True)
        process.start()
        return process

    importlib.import_module("thinwire.run.serve.launch")
    hf.AutoTokenizer.from_pretrained("base")
    gc.freeze()
    equal = "-s method.every=5 -s method.pace=equal --wait-for 2"
    server = start(f"serve --listen {address} --out run {equal}", "server")
    start(f"join {address} --own-data", "refused", "other").join()
    for process in (start(f"join {address}", "a"), start(f"join {address}", "b"), server):
        process.join(120)
        assert process.exitcode == 0
    row, tuned = torch.arange(8)[None], peft.PeftModel.from_pretrained(model, "server").eval()
    Path("loss").write_text(str(tuned(row, labels=row, num_items_in_batch=8).loss.item()))


if __name__ == "__main__":
    hosts(*sys.argv[1:])
