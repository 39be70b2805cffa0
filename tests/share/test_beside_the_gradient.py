"""What a script gets beside its gradients is that of `python`: memory, files, metadata, numbers."""

import pytest
import torch
from share_lab import Lab

from thinwire.share._pool.largest import BatchSize, LargestBatch
from warm import programs

pytestmark = [pytest.mark.slow, pytest.mark.distributed]


@pytest.fixture(scope="module")
def lab():
    with programs.with_frameworks():
        lab = Lab("from transformers import Trainer; import torch.utils.tensorboard")
    yield lab
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    return lambda *texts, **settings: lab.run(tmp_path, BASE, *texts, **settings)


BASE = """
import transformers as hf

def loop(net, batches, accumulation=1, loss_of=lambda output, x: output):
    optimizer = torch.optim.SGD(net.parameters(), 0.02)
    optimizer.zero_grad()
    for number, x in enumerate(batches, 1):
        loss_of(net(x), x).backward()
        if number % accumulation == 0:
            optimizer.step()
            optimizer.zero_grad()

def fit(kind, net, points, rows=4, accumulation=2, **more):
    args = hf.TrainingArguments("out", num_train_epochs=1, per_device_train_batch_size=rows,
        gradient_accumulation_steps=accumulation, save_strategy="no", report_to="none",
        disable_tqdm=True, use_cpu=True, remove_unused_columns=False, learning_rate=0.01)
    kind(net, args, train_dataset=points, **more).train()

def library(text):
    names = {"__name__": "zoo.nets", "torch": torch, "nn": nn}
    exec(text, names)
    return names
"""

WAYS = pytest.mark.parametrize("accumulation", [1, 4], ids=["split", "alternating"])


@WAYS
def test_changes_in_a_librarys_objects_reach_the_joiner(share, accumulation):
    script = f"""
        from torch.distributions import Categorical, Normal
        class Net(nn.Linear):
            def forward(self, x):
                code = super().forward(x)
                # The classes' logits are computed from their `probs` at the first use, and kept.
                fit = self._prior.log_prob(code) * self.classes.logits
                return fit.mean()
        def batches():
            for step in range(32):
                net._prior.scale = torch.tensor(2.0 / (1 + step // 8))
                net.classes = Categorical(torch.tensor([1.0, 1.0 + step]))
                yield torch.randn(6, 8)
        net = track(Net(8, 2))
        net._prior = Normal(0.0, 2.0)
        loop(net, batches(), {accumulation})
    """
    share(script).is_pythons()


def test_a_sweep_keeps_its_joiner_and_a_trainer_follows_a_prior(share):
    script = """
        Node = library("class Node:\\n def __init__(self, value): self._value = value")["Node"]
        class Scaled(hf.Trainer):
            def compute_loss(self, model, inputs, **_):
                return -model.cfg._value["prior"]._value.log_prob(model(inputs["x"])).mean()
        class Narrowing(hf.TrainerCallback):
            def on_step_end(self, *_, model, **__):
                model.cfg._value["prior"]._value.scale.mul_(0.9)
        for mean in (0.0, 1.0):
            net = track(nn.Linear(8, 1))
            net.cfg = Node({"prior": Node(torch.distributions.Normal(mean, 2.0))})
            fit(Scaled, net, [dict(x=x) for x in torch.randn(96, 8)], callbacks=[Narrowing])
    """
    share(script).is_pythons(part=0.35)


MEMORY = """
class Memory(torch.autograd.Function):
    forward = staticmethod(lambda _, x: x.clone())
    @staticmethod
    def backward(_, gradient):
        if len(gradient) > 21:
            raise torch.OutOfMemoryError("out of memory")
        return gradient
class Net(nn.Linear):
    def forward(self, x):
        return Memory.apply(super().forward(x)).square().mean()
net = track(Net(8, 1))
"""


@WAYS
def test_a_search_finds_the_batch_size_of_python(share, accumulation):
    script = f"""
        low, high = 2, 64
        loop(net, torch.randn(8, low, 8), {accumulation})
        while high - low > 1:
            size = min(2 * low, (low + high) // 2)
            try:
                loop(net, torch.randn(8, size, 8), {accumulation})
                low = size
            except torch.OutOfMemoryError:
                high = size
            record(low, high)
    """
    share(MEMORY, script).is_pythons(part=0.2)


def test_many_short_texts_and_a_long_one_do_not_show_that_several_long_ones_fit():
    largest = LargestBatch()
    for shape in ((64, 128), (1, 2048)):
        largest.note(BatchSize.of({"ids": torch.empty(shape)}))
    shapes = [(32, 128), (1, 1024), (4, 2048)]
    assert [largest.covers(BatchSize.of(torch.empty(x))) for x in shapes] == [True, True, False]


def test_a_trainer_runs_out_of_memory_in_the_step_of_python(share):
    script = """
        class Growing(hf.Trainer):
            def compute_loss(self, model, inputs, **_):
                return model(inputs["x"])
        def collate(_):
            os.count = getattr(os, "count", 0) + 1
            return {"x": torch.ones(4 + 6 * (os.count // 8), 8)}
        try:
            fit(Growing, net, list(range(80)), rows=2, accumulation=1, data_collator=collate)
        except torch.OutOfMemoryError:
            record(os.count)
    """
    result = share(MEMORY, script)
    result.is_pythons(part=0.2)
    assert result.shared["records"]


WRITERS = """
import csv, logging
from torch.utils.tensorboard import SummaryWriter
kept = open("kept.txt", "w", buffering=1)
table = csv.writer(open("table.csv", "w", buffering=1), delimiter=";")
named = csv.DictWriter(open("named.csv", "w", buffering=1), ["line"])
logger = logging.getLogger("mine")
logger.addHandler(logging.FileHandler("mine.log"))
logger.propagate = False
board = SummaryWriter("board")
board.file_writer.event_writer.add_event = lambda x: jot("events", x.summary.value[0].tag)

def appended(line):
    with open("appended.txt", "a") as file:
        file.write(line)

def swallowed(line):
    try:
        appended(line)
    except Exception:
        pass

WRITE = {{
    "appended": appended,
    "swallowed": swallowed,
    "kept": lambda line: print(line, file=kept),
    "table": lambda line: table.writerow([line, 1]),
    "named": lambda line: named.writerow(dict(line=line)),
    "logged": lambda line: logger.warning(line),
    "saved": lambda line: torch.save(0, f"{{line}}.pt"),
    "tracked": lambda line: board.add_scalar(line, 0),
}}

class Net(nn.Linear):
    def forward(self, x):
        for row in x[:, 0].tolist():
            if row >= {least}:
                WRITE[{kinds}[int(row) % len({kinds})]](f"{{len(x)}}_{{row:.0f}}")
        return super().forward(x / 1000).square().mean()

class Plain(hf.Trainer):
    _get_train_sampler = lambda *_: None  # so the batches keep their order
    def compute_loss(self, model, inputs, **_):
        return model(inputs["x"])

net = track(Net(8, 1))
"""

RARE_ROWS = """
# Two batches that write for each kind of file, by a sample of the first host and of the joiner.
batches = torch.randn(CALLS, 6, 8)
for number in range(16):
    batches[CALLS // 2 + 1 + CALLS // 32 * number, 5 * (number // 8), 0] = 1000 + number
"""

KINDS = ["appended", "swallowed", "kept", "table", "named", "logged", "saved", "tracked"]

TRAININGS = {
    "split": "loop(net, batches)",
    "alternating": "loop(net, batches, 4)",
    "Trainer": "fit(Plain, net, range(len(batches)), 1, 3, "
    "data_collator=lambda numbers: dict(x=batches[numbers[0]]))",
}


def written_files(result, host):
    files = (result.folder / host).iterdir()
    return {x.name: x.suffix == ".pt" or x.read_text() for x in files if x.is_file()}


@pytest.mark.parametrize(
    ("training", "kind", "name"),
    [
        ("split", "table", "table.csv"),
        ("alternating", "tracked", "TensorBoard"),
        ("Trainer", "appended", "appended.txt"),
    ],
)
def test_a_pass_that_always_writes_stays_on_the_first_host(share, training, kind, name):
    writers = WRITERS.format(least=-99, kinds=[kind])
    result = share(writers, "batches = torch.randn(24, 6, 8)", TRAININGS[training])
    result.is_pythons(part=0, says=f"its pass writes to {name}. Writing in the loop")
    assert written_files(result, "first") == written_files(result, "python")


@pytest.mark.parametrize("training", TRAININGS)
def test_a_pass_that_seldom_writes_leaves_the_files_of_python_and_is_shared(share, training):
    rows = RARE_ROWS.replace("CALLS", "480" if training == "Trainer" else "192")
    result = share(WRITERS.format(least=1000, kinds=KINDS), rows, TRAININGS[training])
    result.is_pythons(part=0.3)
    files = written_files(result, "python")
    assert len(files) == 8
    assert all(files.values())
    assert written_files(result, "first") == files
    assert "computes nothing" not in result.output


def test_a_pass_that_begins_to_write_in_every_step_ends_the_sharing(share):
    rows = "batches = torch.randn(40, 6, 8); batches[20:, :, 0] = 1000"
    result = share(WRITERS.format(least=1000, kinds=["kept"]), rows, TRAININGS["split"])
    result.is_pythons(part=0.15, says="Net trains on first alone: its pass writes to kept.txt")
    assert written_files(result, "first") == written_files(result, "python")


def test_a_trainer_that_follows_the_advice_gets_a_whole_file(share):
    script = """
        import sys, tempfile, warnings
        class Tee:  # thinwire's own lines reach this log too
            file, plain = open("all.log", "w"), sys.stdout
            write = lambda self, text: self.file.write(text) and self.plain.write(text)
            flush = lambda self: self.plain.flush()
        sys.stdout = Tee()
        seen = []
        class Noting(hf.Trainer):
            def compute_loss(self, model, inputs, **_):
                warnings.warn(f"{inputs['x'][0, 0]}")
                tempfile.TemporaryFile().close()
                losses = model(inputs["x"])[:, 0].square()
                seen.extend(zip(inputs["number"].tolist(), losses.tolist()))
                return losses.mean()
        class Writing(hf.TrainerCallback):
            def on_step_end(self, *_, **__):
                record(*(value for row in seen for value in row))
                seen.clear()
        points = [dict(x=x, number=n) for n, x in enumerate(torch.randn(96, 8))]
        fit(Noting, track(nn.Linear(8, 1)), points, callbacks=[Writing])
    """
    result = share(script)
    result.is_pythons()
    assert len(result.shared["records"]) == 2 * 96


def test_a_pass_that_prints_is_shared(share):
    script = """
        class Net(nn.Linear):
            def forward(self, x):
                print("a batch")
                return super().forward(x).square().mean()
        loop(track(Net(8, 1)), torch.randn(16, 6, 8))
    """
    share(script).is_pythons(says="what a pass of Net prints on a joiner appears only there")


NAMED = """
class Named(torch.Tensor):
    "Carries its samples' file names through each operation, as MONAI's MetaTensor does."
    @classmethod
    def __torch_function__(cls, function, types, args=(), kwargs=None):
        result = super().__torch_function__(function, types, args, kwargs or {})
        files = next((x.files for x in args if hasattr(x, "files")), None)
        if isinstance(result, Named) and files:
            is_slice = function is torch.Tensor.__getitem__ and isinstance(args[1], slice)
            result.files = files[args[1]] if is_slice else files
        return result
    def new_empty(self, size, **_):  # MONAI's takes no plain number
        return super().new_empty(tuple(size))
def scans():
    for step in range(24):
        x = torch.randn(4, 8).as_subclass(Named)
        x.files = [f"scan{4 * step + i}" for i in range(4)]
        yield x
def loss_of(output, x):
    for tensor in output:
        record(type(tensor).__name__, str(vars(tensor).get("files")), tensor.sum())
    return output[0].square().mean()
"""


@WAYS
@pytest.mark.parametrize("line", ["pass", "y.files = ['all']"], ids=["handed on", "its own"])
def test_outputs_have_the_metadata_of_python(share, accumulation, line):
    script = f"""
        class Net(nn.Linear):
            def forward(self, x):
                y = super().forward(x)
                {line}
                return y, y.detach().repeat(1, 2000), y.as_subclass(torch.Tensor) + 1
        loop(track(Net(8, 2)), scans(), {accumulation}, loss_of)
    """
    result = share(NAMED, script)
    if line == "pass":
        result.is_pythons()
    else:
        result.is_pythons(part=0, says="it returns a Named with metadata of its own")


POLICY = """
Policy = library('''
class Policy(nn.Linear):
    def forward(self, x):
        errors = (super().forward(x) - x[:, :2]).abs()
        logs = {{
            "l1": errors.mean().item(),
            "sum": errors.sum().item(),
            "rare": (x[:, 0] > 1.7).float().mean().item(),
            "per_dim": errors.mean(0).tolist(),
            "per_sample": errors.mean(1).detach().numpy(),
            "count": int((x[:, 1] > 0).sum()),
            "constant": 0.1,
            "more": {more},
        }}
        return errors.mean(), logs
''')["Policy"]
def loss_of(output, x):
    for value in output[1].values():
        record(type(value).__name__, torch.tensor(value))
    return output[0]
loop(track(Policy(8, 2)), torch.randn(24, 6, 8), 1, loss_of)
"""


def test_logged_numbers_are_those_of_the_whole_batch(share):
    share(POLICY.format(more="7"), parts=(2, 1)).is_pythons(part=0.2)


def test_a_librarys_model_gets_advice_that_needs_no_edit(share):
    result = share(POLICY.format(more="errors.mean().item() ** 8"))
    result.is_pythons(part=0, says="its output[1]['more'] depends on the samples")
    assert "As that is the code of zoo, a setting" in result.output
    assert "outside the model" not in result.output


def test_batches_alternate_although_the_model_keeps_its_outputs_in_a_list(share):
    script = """
        class Net(nn.Linear):
            def forward(self, x):
                self.heads[0] = super().forward(x)
                return self.heads[0].square().mean()
        net = track(Net(8, 2))
        net.heads = net.same_heads = [torch.ones(1)]
        loop(net, torch.randn(24, 6, 8), 4, lambda loss, _: record(net.heads[0]) or loss)
    """
    share(script).is_pythons()
