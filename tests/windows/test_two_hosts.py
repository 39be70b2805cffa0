"""`share`, `run --hosts` and `join` between Linux and Windows, with the tutorials' scripts."""

import json
import re
from pathlib import Path
from pydoc_data.topics import topics

import pytest
import torch
from huggingface_hub import constants, try_to_load_from_cache
from safetensors.torch import load_file

TUTORIALS = Path(__file__).parents[2] / "docs/tutorials"
NAME = "distilbert/distilgpt2"
DDP = """
import torch
from torch.utils.data import DataLoader, DistributedSampler

torch.distributed.init_process_group("gloo")
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
model, data = torch.nn.parallel.DistributedDataParallel(model), torch.arange(8.0)[:, None]
optimizer = torch.optim.SGD(model.parameters(), lr=1)
for x in DataLoader(data, sampler=DistributedSampler(data), num_workers=1):
    optimizer.zero_grad()
    model(x).sum().backward()
    optimizer.step()
print("RESULT", model.module.weight.item())
torch.distributed.destroy_process_group()
"""
COSINE = """
import math, sys, time, torch
from transformers import Trainer, TrainingArguments

class Net(torch.nn.Linear):
    def forward(self, x, labels):
        time.sleep(0.1 if sys.platform == "win32" else 0.02)
        return {"loss": (super().forward(x)[:, 0] - labels).square().mean()}

torch.manual_seed(0)
rows = [{"x": x, "labels": x.sum()} for x in torch.rand(672, 8)]
args = TrainingArguments("out", max_steps=42, lr_scheduler_type="cosine", disable_tqdm=True)
trainer = Trainer(model := Net(8, 1), args, train_dataset=rows)
trainer.train()
trainer.save_model()
print("COSINES", math.cos(math.pi * (32 / 42)))  # the fourth round ends there
print("RESULT", trainer.state.global_step, model.weight.tolist())
"""
SHARED = """
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, Trainer, TrainingArguments

torch.manual_seed(0)
text = torch.tensor(list(open("My texts/Büch.txt", encoding="utf-8").read().encode()))
rows = [{"input_ids": row, "labels": row} for row in text[: 64 * 32].view(64, 32)]
base = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
model = get_peft_model(base, LoraConfig(fan_in_fan_out=True))
args = TrainingArguments("out", max_steps=16, learning_rate=0.01, per_device_train_batch_size=2,
                         gradient_accumulation_steps=2, lr_scheduler_type="cosine")
print("LOSS", Trainer(model, args, train_dataset=rows).train().training_loss)
model.save_pretrained("adapter")
"""


@pytest.fixture(scope="module")
def tiny_hub(tmp_path_factory):
    """A cache of the hub in which the tutorials' model has two narrow layers and no dropout."""
    from tokenizers import ByteLevelBPETokenizer
    from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

    cache, commit = tmp_path_factory.mktemp("hub"), "0" * 40
    repository = cache / f"models--{NAME.replace('/', '--')}"
    (repository / "refs").mkdir(parents=True)
    (repository / "refs/main").write_text(commit)
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(topics.values(), vocab_size=300, show_progress=False)
    folder = repository / "snapshots" / commit
    PreTrainedTokenizerFast(tokenizer_object=tokenizer._tokenizer).save_pretrained(folder)
    dropout = dict.fromkeys(["attn_pdrop", "embd_pdrop", "resid_pdrop"], 0.0)
    sizes = {"vocab_size": 300, "n_positions": 32, "n_embd": 32, "n_layer": 2, "n_head": 2}
    torch.manual_seed(0)
    config = GPT2Config(**sizes, **dropout, bos_token_id=0, eos_token_id=0)
    GPT2LMHeadModel(config).save_pretrained(folder)
    return str(cache)


@pytest.fixture
def tutorial_hub(request):
    """The user's cache if it has the tutorial's model; there is no network to fetch it."""
    if isinstance(try_to_load_from_cache(NAME, "model.safetensors"), str):
        return constants.HF_HUB_CACHE
    return request.getfixturevalue("tiny_hub")


def prepare(folder, page, name):
    """The tutorial's files as an editor of that system saves them, the text in a subfolder."""
    script = re.search(
        rf"<!-- file: {name} -->\n```py\n(.*?)```", (TUTORIALS / page).read_text("utf-8"), re.S
    )
    newline = "\r\n" if folder.name == "Windows" else "\n"
    (folder / "My texts").mkdir(parents=True)
    (folder / name).write_text(script[1], "utf-8", newline=newline)
    (folder / "My texts/Büch.txt").write_text(" ".join(topics.values()), "utf-8", newline=newline)
    return [name, "My texts\\Büch.txt" if folder.name == "Windows" else "My texts/Büch.txt"]


def run_on_both(start, first, command, hub="", verb="run"):
    other = "Linux" if first == "Windows" else "Windows"
    host = start(first, "-m", "thinwire", verb, "--hosts", 2, *command, HF_HUB_CACHE=hub)
    invitation = host.wait_for(r"thinwire join (\S+)")[1]
    words = ["join", invitation, "--yes", "--name", "second"]
    joiner = start(other, "-m", "thinwire", *words, HF_HUB_CACHE=hub)
    return joiner.finish(), host.finish()


def test_a_plain_ddp_script_for_linux_trains_on_both(start, tmp_path):
    (tmp_path / "Windows").mkdir()
    (tmp_path / "Windows/train.py").write_text(DDP)
    outputs = run_on_both(start, "Windows", ["--method", "ssgd", ".\\train.py"])
    assert [re.search(r"RESULT (\S+)", text)[1] for text in outputs] == ["-14.0"] * 2
    assert ["without workers" in text for text in outputs] == [False, True]


def test_ctrl_c_on_windows_ends_both_hosts_and_leaves_no_process(start, tmp_path):
    (tmp_path / "Linux").mkdir()
    (tmp_path / "Linux/train.py").write_text("import time; print('asleep'); time.sleep(3600)")
    host = start("Linux", "-m", "thinwire", "run", "--hosts", 2, "train.py")
    invitation = host.wait_for(r"thinwire join (\S+)")[1]
    joiner = start("Windows", "-m", "thinwire", "join", invitation, "--yes", "--name", "gamer")
    joiner.wait_for("asleep")
    joiner.press_ctrl_c()
    assert "Traceback" not in joiner.finish(130)
    assert re.search("error: .*gamer", host.finish(1))


@pytest.mark.parametrize("first", ["Linux", "Windows"])
def test_the_first_tutorial_ends_with_one_adapter(first, start, tutorial_hub, tmp_path):
    command = prepare(tmp_path / first, "two_machines.md", "finetune_plain.py")
    # Without fixed parts, six steps may be over before the joiner has passed its check.
    outputs = run_on_both(start, first, ["--parts", "1:1", *command, 6], tutorial_hub, "share")
    assert re.search(r"held-out loss: \d+\.\d+", outputs[1])
    assert "has passed the check" in outputs[1]
    adapter = load_file(tmp_path / first / "adapter/adapter_model.safetensors")
    assert {bool(matrix.any()) for matrix in adapter.values()} == {True}  # half begin as zeros
    assert list((tmp_path / first).glob("runs/*/report.html"))
    assert not any("Traceback" in text for text in outputs)


def test_a_split_with_a_stage_on_each_system_gives_the_adapter_of_one_process(
    start, tiny_hub, tmp_path
):
    command = prepare(tmp_path / "Windows", "large_model.md", "finetune_split.py")
    alone = prepare(tmp_path / "alone", "large_model.md", "finetune_split.py")
    reference = start("Linux", *alone, folder="alone", HF_HUB_CACHE=tiny_hub)
    _, output = run_on_both(start, "Windows", ["--split", *command], tiny_hub)
    assert "is split over 2 ranks" in output
    reference.finish()
    split, whole = (
        load_file(tmp_path / folder / "adapter/adapter_model.safetensors")
        for folder in ("Windows", "alone")
    )
    print("largest difference:", max((split[k] - whole[k]).abs().max().item() for k in whole))
    torch.testing.assert_close(split, whole, rtol=0, atol=1e-5)
    assert min(x.abs().max() for x in whole.values()) > 1e-3


def test_a_cosine_schedule_by_speed_ends_although_the_systems_cosines_differ(start, tmp_path):
    (tmp_path / "Linux").mkdir()
    (tmp_path / "Linux/train.py").write_text(COSINE)
    outputs = run_on_both(start, "Linux", ["--method", "localsgd:every=8:pace=speed", "train.py"])
    assert len({re.search("COSINES .*", text)[0] for text in outputs}) == 2
    assert len({re.search("RESULT 42 .*", text)[0] for text in outputs}) == 1
    assert load_file(tmp_path / "Linux/out/model.safetensors")


@pytest.mark.parametrize("first", ["Linux", "Windows"])
def test_share_gives_the_loss_and_the_adapter_of_one_pc(first, start, tiny_hub, tmp_path):
    for folder in (tmp_path / first, tmp_path / "alone"):
        (folder / "My texts").mkdir(parents=True)
        (folder / "My texts/Büch.txt").write_text(topics["types"], "utf-8")
        (folder / "train.py").write_text(SHARED, "utf-8")
    alone = start("Linux", "train.py", folder="alone", HF_HUB_CACHE=tiny_hub).finish()
    command = ["--parts", "1:1", "--bits", 32, "--out", "record", "train.py"]
    joiner, host = run_on_both(start, first, command, tiny_hub, "share")
    record = json.loads((tmp_path / first / "record/share.json").read_text("utf-8"))
    assert record["parts"]["second"] > 1 / 3  # the checks' steps are not divided
    assert "LOSS" not in joiner
    shared, plain = (float(re.search(r"LOSS (\S+)", text)[1]) for text in (host, alone))
    print(f"{first} first: {shared}, alone: {plain}")
    assert shared == pytest.approx(plain, rel=1e-6)
    adapters = (tmp_path / name / "adapter/adapter_model.safetensors" for name in (first, "alone"))
    torch.testing.assert_close(*map(load_file, adapters), rtol=0, atol=1e-4)
