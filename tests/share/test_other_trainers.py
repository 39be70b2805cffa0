"""Other libraries' Trainers under share end with the weights and logs of `python`.

Unsloth needs a GPU and never runs here. A stand-in changes the Trainer and the model in the ways
that Unsloth 2026.8.19 does. sentence-transformers and LLaMA-Factory are tested where they are
installed. LLaMA-Factory's environment also has a Transformers that Unsloth admits (up to 5.5.0).
"""

import json
import os
import shutil
from importlib.util import find_spec

import pytest
import torch
from pcs import Pc
from safetensors.torch import load_file
from share_lab import Lab

from warm import programs

pytestmark = [pytest.mark.slow, pytest.mark.distributed]


def needs(package):
    return pytest.mark.skipif(not find_spec(package), reason=f"{package} isn't installed")


@pytest.fixture(scope="module")
def lab():
    imports = ["from transformers import LlamaForCausalLM", "from trl import SFTTrainer"]
    for module in ("sentence_transformers", "llamafactory.train.tuner"):
        if find_spec(module.partition(".")[0]):
            imports.append(f"import {module}")
    with programs.with_frameworks():
        lab = Lab("\n".join(imports))
    yield lab
    lab.close()


TWO, THREE = "two hosts", pytest.param("two GPUs and a CPU", marks=pytest.mark.device)


@pytest.fixture
def same_training(request, tmp_path, hosts):
    """Asserts that it is the training of `python`, with a part for every joiner."""

    def run(*texts):
        joiners = ["bob"] if hosts == TWO else ["bob", "carol"]
        if hosts == TWO:
            result = request.getfixturevalue("lab").run(tmp_path, "CARD = None", BASE, *texts)
        else:
            request.getfixturevalue("frameworks")
            share = request.getfixturevalue("gpu_share")
            result = share(ON_GPU, BASE, *texts, parts=(1, 1, 1), visible={"carol": ""})
        print(f"error {result.error:.1e}")
        result.is_pythons()
        assert min(map(result.part, joiners)) > 0.15, result.output
        assert result.figures["devices"]["bob"].startswith("CPU") == (hosts == TWO)
        return result

    return run


ON_GPU = """
import standin
standin.interpret_triton()
CARD = "cuda" if HOST != "carol" else None
"""

BASE = """
import datasets, tokenizers, transformers as hf
datasets.disable_progress_bars()
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(i): i for i in range(32)}, "3"))
words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="2")

def texts():
    lengths = torch.randint(3, 9, (66,))
    return [" ".join(map(str, torch.randint(4, 32, (n,)).tolist())) + " " for n in lengths]

SIZES = dict(vocab_size=32, hidden_size=16, intermediate_size=16, num_hidden_layers=1,
    num_attention_heads=2, initializer_range=0.2, pad_token_id=0)
SETTINGS = dict(output_dir="out", max_steps=8, per_device_train_batch_size=4, learning_rate=0.01,
    gradient_accumulation_steps=3, adam_epsilon=1e-4, save_strategy="no", report_to="none",
    bf16=False, logging_steps=2, disable_tqdm=True, use_cpu=not CARD, dataloader_pin_memory=False)

class Witness(hf.TrainerCallback):
    def on_train_begin(self, *_, optimizer, **__):
        track(nn.ParameterList(x for group in optimizer.param_groups for x in group["params"]))
    def on_log(self, *_, logs, **__):
        for key, value in sorted(logs.items()):
            if "time" not in key and "second" not in key:
                record(key, value)
"""

LIKE_UNSLOTHS_TRAINER = """
import functools, importlib, inspect, pathlib, sys, textwrap, types, peft, trl
Trainer = hf.Trainer
os.environ["USED"] = ""

def used(name):
    if name not in os.environ["USED"].split():
        os.environ["USED"] += f" {name}"

# It reads the methods' source, runs it under new names, and later refuses other names or endings.
for name in ("_inner_training_loop", "training_step", "compute_loss"):
    source = textwrap.dedent(inspect.getsource(getattr(Trainer, name)))
    space = dict(vars(sys.modules["transformers.trainer"]))
    exec(source.replace(f"def {name}(", "def rewritten(", 1), space)
    setattr(Trainer, name, space["rewritten"])
assert inspect.getsource(Trainer.get_batch_samples).split()[-1] == "num_items_in_batch"

def fetch(self, batches, count, device):
    used("fetch")
    taken = [batch for _, batch in zip(range(count), batches)]
    for batch in taken:
        torch._dynamo.mark_static(batch["input_ids"], 0)
        torch._dynamo.mark_dynamic(batch["input_ids"], 1)
    return taken, sum(batch["labels"][:, 1:].ne(-100).sum() for batch in taken).to(device)

def loss_with_count(self, model, inputs, plain=Trainer.compute_loss, **options):
    inputs.setdefault("num_items_in_batch", options["num_items_in_batch"])
    return plain(self, model, inputs, **options)

@functools.wraps(Trainer.training_step)
def step(*args, **options):
    used("step")
    return step.__wrapped__(*args, **options)

Trainer.get_batch_samples = fetch
Trainer.compute_loss = loss_with_count
Trainer.training_step = step

# TRL's class is replaced by a copy in the working folder, where it looks like the user's own code.
pathlib.Path("compiled_cache").mkdir()
pathlib.Path("compiled_cache/CopiedTrainer.py").write_text(
    f"import sys\\nfor k, v in vars(sys.modules['{trl.SFTTrainer.__module__}']).items():\\n"
    f"    globals().setdefault(k, v)\\n{inspect.getsource(trl.SFTTrainer)}")
sys.path.insert(0, os.path.abspath("compiled_cache"))
Copied = importlib.import_module("CopiedTrainer").SFTTrainer
del sys.path[0], Copied.compute_loss

class SFTTrainer(Copied):
    def __init__(self, model, *args, **options):
        super().__init__(model, *args, **options)
        self.accelerator.gradient_accumulation_steps = 1
        model.get_base_model().scaler = self.accelerator.scaler
        model.eval().generates = True
        def train(self, plain=type(self).train):
            del model.train().generates
            assert Trainer._inner_training_loop.__name__ == "rewritten"
            return plain(self)
        self.train = types.MethodType(train, self)
"""

LIKE_UNSLOTHS_MODEL = """
class Lora(torch.autograd.Function):
    # It takes the weights of modules that are never called, and computes in place.
    @staticmethod
    def forward(ctx, x, frozen, a, b):
        ctx.frozen = frozen
        ctx.save_for_backward(x, a, b)
        return (x @ frozen.T).add_(x @ a.T @ b.T)
    @staticmethod
    def backward(ctx, slope):
        used("lora")
        x, a, b = ctx.saved_tensors
        rows, slopes = x.flatten(0, 1), slope.flatten(0, 1)
        of_a = torch.empty_like(a).addmm_((slopes @ b).T, rows, beta=0)
        return slope @ (ctx.frozen + b @ a), None, of_a, slopes.T @ rows @ a.T

class Offloaded(torch.autograd.Function):
    # A layer's input waits in a lasting buffer, and its backward pass is one inside the other.
    @staticmethod
    def forward(ctx, layer, buffers, x):
        ctx.layer, ctx.buffers = layer, buffers
        buffers[0].resize_(x.shape).copy_(x)
        return layer(x)
    @staticmethod
    def backward(ctx, slope):
        used("checkpoint")
        x = ctx.buffers[1].resize_(slope.shape).copy_(ctx.buffers[0]).detach().requires_grad_()
        with torch.enable_grad():
            output = ctx.layer(x)
        torch.autograd.backward([output], [slope])
        return None, None, x.grad

class FusedLoss(torch.autograd.Function):
    # The forward pass has the gradient already, from torch.func, and keeps no logits.
    @staticmethod
    def forward(ctx, hidden, head, labels, count):
        def loss_of(x):
            logits = x[:, :-1].flatten(0, 1) @ head.T
            return F.cross_entropy(logits, labels[:, 1:].flatten(), reduction="sum") / count
        ctx.gradient, loss = torch.func.grad_and_value(loss_of)(hidden)
        return loss
    @staticmethod
    def backward(ctx, slope):
        used("loss")
        return ctx.gradient * slope, None, None, None

def checkpointed(plain, buffers, x, **options):
    return Offloaded.apply(functools.partial(plain, **options), buffers, x)

def forward(self, input_ids, labels, attention_mask=None, position_ids=None, **others):
    self.model.lacks_labels = labels is None
    if "packed_seq_lengths" in others:
        assert others["packed_seq_lengths"].sum() == input_ids.numel()
    hidden = self.model(input_ids, attention_mask, position_ids, use_cache=False)[0]
    count = others["num_items_in_batch"]
    return {"loss": FusedLoss.apply(hidden, self.lm_head.weight, labels, count)}

hf.LlamaForCausalLM.forward = forward
peft.tuners.lora.Linear.forward = lambda self, x: Lora.apply(
    x, self.base_layer.weight, self.lora_A.default.weight, self.lora_B.default.weight)

# Large enough for the weights to travel in two buckets.
SIZES |= dict(hidden_size=128, intermediate_size=128, initializer_range=0.05)
base = hf.LlamaForCausalLM(hf.LlamaConfig(**SIZES))
lora = peft.LoraConfig(task_type="CAUSAL_LM", r=64, target_modules="all-linear")
model = peft.get_peft_model(base, lora)
base.enable_input_require_grads()
for layer in base.model.layers:
    buffers = torch.empty(0), torch.empty(0, device=CARD)
    layer.forward = functools.partial(checkpointed, layer.forward, buffers)

# Later releases of TRL would put a loss of their own in the model.
args = trl.SFTConfig(**SETTINGS | dict(learning_rate=1e-3), loss_type="nll",
    gradient_checkpointing=False, padding_free=PACKED, max_length=None)
trainer = SFTTrainer(model, args, train_dataset=datasets.Dataset.from_dict({"text": texts()}),
    processing_class=tokenizer, callbacks=[Witness])
if PACKED:
    def pack(rows, plain=trainer.data_collator):
        # Equally long packs, since one that is the longest so far stays on the first host.
        rows = [{key: x[:n] for key, x in row.items()} for row, n in zip(rows, (4, 2, 3, 4))]
        lengths = torch.tensor([len(row["input_ids"]) for row in rows]).int()
        return plain(rows) | {"packed_seq_lengths": lengths}
    trainer.data_collator = pack
trainer.train()
assert sorted(os.environ["USED"].split()) == ["checkpoint", "fetch", "lora", "loss", "step"]
"""


@pytest.mark.parametrize(
    ("rows", "hosts"), [("padded", TWO), pytest.param("packed", *THREE.values, marks=THREE.marks)]
)
def test_a_trainer_and_a_model_that_are_changed_as_unsloth_does(same_training, rows):
    packed = f"PACKED = {rows == 'packed'}"
    result = same_training(packed, LIKE_UNSLOTHS_TRAINER, LIKE_UNSLOTHS_MODEL)
    assert "assigned whole" not in result.output


SENTENCES = """
import sentence_transformers as st
from sentence_transformers.sentence_transformer import losses
config = hf.BertConfig(**SIZES, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
hf.BertModel(config).save_pretrained("base")
tokenizer.save_pretrained("base")
model = st.SentenceTransformer("./base", device=str(CARD or "cpu"), local_files_only=True)

pairs = lambda **labels: datasets.Dataset.from_dict(dict(a=texts(), b=texts(), **labels))
scored = pairs(score=torch.rand(66).tolist())
classed = pairs(label=torch.randint(3, (66,)).tolist())

def train(rows, loss, batches, **others):
    others |= dict(gradient_accumulation_steps=batches, per_device_train_batch_size=6)
    args = st.SentenceTransformerTrainingArguments(**SETTINGS | others)
    st.SentenceTransformerTrainer(model, args, rows, loss=loss, callbacks=[Witness]).train()
"""

LOSSES = {
    "ranking": """
        # No epoch ends with a short step, in which one of three hosts would get no micro-batch.
        train(pairs().select(range(54)), losses.MultipleNegativesRankingLoss(model), batches=3)
    """,
    "cosine": "train(scored, losses.CosineSimilarityLoss(model), batches=1)",
    "softmax": "train(classed, losses.SoftmaxLoss(model, 16, 3), batches=1)",
    "one for each data set": """
        # A check takes the smallest micro-batch, so none sees a loss that has weights.
        longer = classed.map(lambda row: {"a": 2 * row["a"]})
        each = {name: losses.SoftmaxLoss(model, 16, 3) for name in "ab"}
        each["c"] = losses.CosineSimilarityLoss(model)
        each["d"] = losses.MultipleNegativesRankingLoss(model)
        rows = dict(a=longer, b=longer, c=scored, d=pairs())
        train(rows, each, batches=4, multi_dataset_batch_sampler="round_robin")
    """,
}


@needs("sentence_transformers")
@pytest.mark.parametrize("hosts", [TWO, THREE])
@pytest.mark.parametrize("loss", LOSSES)
def test_sentence_transformers(same_training, loss):
    result = same_training(SENTENCES, LOSSES[loss])
    assert loss != "ranking" or "micro-batches are assigned whole" in result.output


@pytest.mark.parametrize("hosts", [TWO])
def test_weights_that_only_the_optimizer_holds_and_no_check_sees(same_training):
    same_training("""
        model, head = nn.Linear(4, 4), nn.Linear(4, 4)
        class Tasks(hf.Trainer):
            def compute_loss(self, model, inputs, **_):
                z = model(inputs["input"])
                return (head(z) if self.state.global_step == 6 else z).square().mean()
        optimizer = torch.optim.SGD([*model.parameters(), *head.parameters()], 0.1)
        rows = [{"input": x} for x in torch.randn(66, 4)]
        Tasks(model, hf.TrainingArguments(**SETTINGS), train_dataset=rows,
            optimizers=(optimizer, None), callbacks=[Witness]).train()
    """)


FACTORY = """
import json, pathlib, sys, yaml
from llamafactory.train.tuner import run_exp
hf.LlamaForCausalLM(hf.LlamaConfig(**SIZES)).save_pretrained("base")
tokenizer.save_pretrained("base")
pathlib.Path("data").mkdir()
rows = [dict(instruction=a, input="", output=b) for a, b in zip(texts(), texts())]
pathlib.Path("data/rows.json").write_text(json.dumps(rows))
pathlib.Path("data/dataset_info.json").write_text(json.dumps({"mine": {"file_name": "rows.json"}}))
pathlib.Path("sft.yaml").write_text(yaml.dump(SETTINGS | dict(model_name_or_path="base",
    do_train=True, finetuning_type="lora", lora_target="all", dataset="mine", template="default",
    stage="sft", include_num_input_tokens_seen=True, cache_dir="cache")))
sys.argv[1:] = ["sft.yaml"]
run_exp(callbacks=[Witness()])
"""


@needs("llamafactory")
@pytest.mark.parametrize("hosts", [THREE])
def test_llama_factory(same_training):
    assert "assigned whole" not in same_training(FACTORY).output


@needs("llamafactory")
@pytest.mark.parametrize("hosts", [TWO])
def test_llama_factorys_command_with_a_joiner_that_has_no_files(same_training, tmp_path, request):
    python = same_training(FACTORY).python
    a, b = (Pc(tmp_path, name, torch=True) for name in "ab")
    for machine in (a, b):
        request.addfinalizer(machine.stop)
    outputs = shutil.ignore_patterns("out", "cache")
    shutil.copytree(tmp_path / "python", a.folder, ignore=outputs, dirs_exist_ok=True)
    b.join(a.share("--parts", "1:1", "--bits", 32, "llamafactory-cli", "train", "sft.yaml"))
    b.ends_with(0)
    a.ends_with(0)
    assert int(a.wait_for(r"\bb \([^)]*\) computed (\d+) %")[1]) > 25

    def results(folder):
        weights = load_file(folder / "adapter_model.safetensors").values()
        history = json.loads((folder / "trainer_state.json").read_text())["log_history"][:-1]
        logs = [x[key] for x in history for key in ("loss", "grad_norm", "num_input_tokens_seen")]
        return sorted(os.listdir(folder)), logs, torch.cat([x.flatten() for x in weights])

    files, logs, weights = results(tmp_path / "python/out")
    *shared, shared_weights = results(a.folder / "out")
    assert shared == [files, pytest.approx(logs, 1e-4)]
    error = (shared_weights - weights).norm() / (python["weights"] - python["start"]).norm()
    print(f"error {error:.1e}")
    assert error < 1e-4
    assert not list(b.received.glob("out/adapter*"))


MOVES_A_FROZEN_WEIGHT = """
import gc
from torch.multiprocessing.reductions import StorageWeakRef
model = hf.LlamaForCausalLM(hf.LlamaConfig(**SIZES))
frozen = model.lm_head.weight.requires_grad_(False)

class Mover(hf.TrainerCallback):
    def on_step_end(self, args, state, *_, **__):
        if state.global_step == 6:
            memory = StorageWeakRef(frozen.untyped_storage())
            model.lm_head.double().float()
            gc.collect()
            assert memory.expired()

data = [dict(input_ids=x, labels=x) for x in torch.randint(4, 32, (96, 5))]
args = hf.TrainingArguments(**SETTINGS)
hf.Trainer(model, args, train_dataset=data, callbacks=[Witness, Mover]).train()
"""


@pytest.mark.parametrize("hosts", [TWO])
def test_a_callback_that_moves_a_frozen_weight_frees_its_memory(same_training):
    same_training(MOVES_A_FROZEN_WEIGHT)
