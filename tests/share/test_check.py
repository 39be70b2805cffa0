"""The check leaves the training alone, and finds what two batches would hide."""

import pytest
from share_lab import Lab
from simulated_card import needs_card

from warm import programs

pytestmark = [pytest.mark.slow, pytest.mark.distributed]


@pytest.fixture(scope="module")
def lab():
    with programs.with_frameworks():
        lab = Lab("from transformers import Trainer")
    yield lab
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    return lambda *texts, **settings: lab.run(tmp_path, BASE, *texts, **settings)


BASE = """
import functools, numpy as np, transformers as hf

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(8, 16), nn.Linear(16, 4)
    def logits(self, x):
        return self.head(self.body(x).tanh())
    def forward(self, x, labels):
        return {"loss": F.cross_entropy(self.logits(x), labels)}

def batch(step):
    "Class 3, and a large value, first come in step 12, in a row of the joiner's."
    x = torch.randn(12, 8).clamp(-2, 2)
    labels = x[:, :3].argmax(1)
    if step >= 12:
        x[-1, 0], labels[-1] = 9, 3
    return dict(x=x, labels=labels)

def loop(net, before=lambda step: None, steps=20, loss_of=None):
    optimizer = torch.optim.SGD(track(net).parameters(), 0.1)
    for step in range(steps):
        before(step)
        optimizer.zero_grad()
        (loss_of(net, batch(step)) if loss_of else net(**batch(step))["loss"]).backward()
        optimizer.step()

def trainer_for(net, kind=hf.Trainer, before=lambda step: None, steps=20, batches=1, **options):
    class Before(hf.TrainerCallback):
        on_step_begin = lambda self, args, state, *_, **__: (before(state.global_step), None)[1]
    args = hf.TrainingArguments("out", max_steps=steps, per_device_train_batch_size=12 // batches,
        gradient_accumulation_steps=batches, optim="sgd", learning_rate=0.1, save_strategy="no",
        report_to="none", disable_tqdm=True, use_cpu=True, remove_unused_columns=False)
    rows = [dict(x=x, labels=y) for step in range(steps) for x, y in zip(*batch(step).values())]
    if options.pop("index", False):
        rows = [row | {"index": index} for index, row in enumerate(rows)]
    trainer = kind(track(net), args, train_dataset=rows, callbacks=[Before], **options)
    trainer._get_train_sampler = torch.utils.data.SequentialSampler
    return trainer

def fit(*args, **options):
    trainer_for(*args, **options).train()
"""

BOTH = pytest.mark.parametrize("train", ["loop", "fit"])

MODEL = """
class Model(Net):
    def forward(self, x, labels):
        {lines}
        return dict(loss=loss)
{train}(Model())
"""

LOSSES = "losses = F.cross_entropy(self.logits(x), labels, reduction='none')"

HIDDEN = {
    "class weights": (
        "loss = F.cross_entropy(self.logits(x), labels, torch.tensor([1.0, 1, 1, 50]))",
        "class weights",
    ),
    "weights by hand": (
        f"{LOSSES}; w = 1 + 9 * (labels == 3); loss = (w * losses).sum() / w.sum()",
        "divides by a number that is taken over the batch",
    ),
    "a mean over chosen rows": (
        f"{LOSSES}; loss = losses[x[:, 0] < 5].mean()",
        "divides by a count of samples",
    ),
    "a term of rare rows": (
        f"{LOSSES}; rare = labels == 3\n"
        "        loss = losses.mean() + (losses * rare).sum() / rare.sum().clamp(min=1)",
        "divides by a",
    ),
    "labels that are masked inside": (
        "loss = F.cross_entropy(self.logits(x), labels.masked_fill(x[:, 0] > 5, -100))",
        "divides by a count of samples",
    ),
    "a maximum below its floor": (
        "loss = F.cross_entropy(self.logits(x / x.abs().max().clamp(min=3)), labels)",
        "the result of `max` over the batch",
    ),
    "a maximum as a number": (
        "loss = F.cross_entropy(self.logits(x / max(3, float(x.abs().max().floor()))), labels)",
        "alone:",
    ),
    "pairs of rows with the factor 0": (
        "z = self.logits(x); loss = F.cross_entropy(z, labels) + 0 * (z @ z.T).logsumexp(1).mean()",
        "compares each sample with all others",
    ),
    "a rare branch": (
        "x = x / 9 if (x > 5).any() else x; loss = F.cross_entropy(self.logits(x), labels)",
        "alone:",
    ),
    "a count as a number": (
        f"{LOSSES}; loss = losses.mean() / (1 + (labels == 3).sum().item())",
        "alone:",
    ),
}


@BOTH
@pytest.mark.parametrize("name", HIDDEN)
def test_rows_that_only_a_later_batch_combines_are_not_cut(share, name, train):
    lines, reason = HIDDEN[name]
    result = share(MODEL.format(lines=lines, train=train))
    assert reason in result.output
    assert result.error < 1e-5


KNOWN = {
    "an ignored class": "loss = F.cross_entropy(self.logits(x), labels, ignore_index=3)",
    "a mask of labels": f"{LOSSES}; kept = labels != 3; loss = (losses * kept).sum() / kept.sum()",
    "rows that the labels choose": f"{LOSSES}; loss = losses[labels != 3].mean()",
    "a loop over the rows": "loss = sum(map(F.cross_entropy, self.logits(x), labels)) / len(x)",
    "a test that changes nothing": (
        "assert x.isfinite().all(); loss = F.cross_entropy(self.logits(x), labels)"
    ),
}


@BOTH
@pytest.mark.parametrize("name", KNOWN)
def test_a_known_count_of_rows_is_no_obstacle(share, name, train):
    share(MODEL.format(lines=KNOWN[name], train=train)).is_pythons(part=0.3)


@pytest.mark.parametrize(
    "lines",
    [
        "steps = pad_packed_sequence(self.rnn(packed)[0], batch_first=True)[0]",
        "steps = self.rnn(x[:, : max(lengths.tolist())])[0]",
    ],
    ids=["packed", "by a plain number"],
)
def test_a_length_that_most_parts_share_is_not_taken_for_granted(share, lines):
    share(f"""
        from torch.nn.utils.rnn import pack_padded_sequence, pad_packed_sequence
        class Model(nn.Module):
            def forward(self, x, lengths):
                packed = pack_padded_sequence(x, lengths, batch_first=True, enforce_sorted=False)
                {lines}
                return steps.mean(1)
        (net := Model()).rnn = nn.GRU(2, 3, batch_first=True)
        lengths = torch.tensor([4, 2, 4] * 4)
        loop(net, steps=6, loss_of=lambda net, rows: net(rows["x"].view(12, 4, 2), lengths).std())
    """).is_pythons(part=0, says="changes when the batch is split")


UNTOUCHED = {
    "a cached parametrization": """
        nn.utils.parametrizations.weight_norm((net := Net()).head)
        def loss_of(net, rows):
            with nn.utils.parametrize.cached():
                return net(**rows)["loss"]
        loop(net, loss_of=loss_of)
    """,
    "a parameter that is assigned anew": """
        class Model(Net):
            def forward(self, x, labels):
                self.book = nn.Parameter(0.9 * self.book + x.mean(0))
                return super().forward(x - self.book.detach(), labels)
        (net := Model()).book = nn.Parameter(torch.zeros(8))
        loop(net)
    """,
    "a cache by device": """
        class Model(Net):
            size, kept = 0, {}
            def forward(self, x, labels):
                if len(x) != self.size:
                    self.size, self.kept[x.device] = len(x), torch.arange(len(x))
                z = self.logits(x)
                return dict(loss=F.cross_entropy(z @ z.T, self.kept[x.device]))
        loop(Model())
    """,
    "a generator of its own": """
        class Model(Net):
            def forward(self, x, labels):
                return super().forward(x + x.new_tensor(self.rng.random(x.shape)), labels)
        (net := Model()).rng = np.random.default_rng(0)
        loop(net)
    """,
}


@pytest.mark.parametrize("name", UNTOUCHED)
def test_trials_leave_the_first_hosts_training_as_it_is(share, name):
    result = share(UNTOUCHED[name])
    result.is_pythons(part=0)
    assert result.error == 0


COUNTING = """
class Model(Net):
    def forward(self, x, labels):
        jot("passes", len(x))
        return super().forward({x}, labels)
{train}(Model())
"""


def passes_of(result, host):
    return (result.folder / host / "passes").read_text().split()


@BOTH
@pytest.mark.parametrize("x", ["x * (1 + (HOST == 'bob'))", "x - x.mean(0)"], ids=["joiner", "cut"])
def test_the_first_host_runs_no_pass_beyond_pythons_if_it_is_refused(share, train, x):
    result = share(COUNTING.format(x=x, train=train))
    result.is_pythons(part=0)
    assert passes_of(result, "first") == passes_of(result, "python")


@BOTH
@pytest.mark.parametrize(("noise", "extra"), [("0", 0), ("HOST == 'bob'", 2)])
def test_only_noise_that_a_joiner_cannot_repeat_costs_an_extra_pass(share, train, noise, extra):
    x = f"F.dropout(x + 0 * torch.rand(1 + ({noise})).sum(), 0.2)"
    result = share(COUNTING.format(x=x, train=train))
    assert result.part() > 0.3
    assert len(passes_of(result, "first")) == 20 + extra


@needs_card
@pytest.mark.survives("device-side assert")
def test_a_cut_that_kills_a_joiners_card_is_not_tried_again(share):
    script = """
        from simulated_card import simulate_card
        card = simulate_card().device
        class Graph(nn.Linear):
            def forward(self, x, edges):
                if len(x) < 12:  # as an index out of range does
                    jot("../deaths", HOST)
                    torch.zeros = None if HOST == "first" else lambda *_, **__: x.view(-7)
                return super().forward(x).index_select(0, edges)
        def wait(step):
            while HOST == "first" and step and not any(x.is_free for x in ENGINE.pool.poll()):
                os.sched_yield()
        edges = torch.tensor([11, 0]).to(card)
        loss_of = lambda net, rows: net(rows["x"].to(card), edges).square().mean()
        loop(Graph(8, 4).to(card), wait, steps=6, loss_of=loss_of)
    """
    result = share(script, restart=True)
    result.is_pythons(part=0, says="ends the joiner's script")
    assert (result.folder / "deaths").read_text().split() == ["bob"]


FOLLOWED = {
    "a global of the loss's function": """
        gain = 1.0
        def scaled(outputs, labels, num_items_in_batch=None):
            return gain * F.cross_entropy(outputs["logits"], labels)
        Net.forward = lambda self, x, labels=None: {"logits": self.logits(x)}
        ramp = lambda step: globals().update(gain=1 + step // 9)
        fit(Net(), before=ramp, compute_loss_func=scaled)
    """,
    "a closure behind a partial function": """
        def main(shift=0.0):
            def shifted(x, factor):
                return factor * x + shift
            def change(step):
                nonlocal shift
                shift = step // 9
            class Model(Net):
                def forward(self, x, labels):
                    return super().forward(self.prepare(x), labels)
            (net := Model()).prepare = functools.partial(shifted, factor=2)
            loop(net, change)
        main()
    """,
    "a global of an autograd function": """
        class Reverse(torch.autograd.Function):
            forward = staticmethod(lambda _, x: x.clone())
            backward = staticmethod(lambda _, gradient: -strength * gradient)
        Net.logits = lambda self, x: self.head(Reverse.apply(self.body(x)))
        loop(Net(), lambda step: globals().update(strength=step / 20))
    """,
    "a module that shares the model's parameters, as in Keras": """
        net = Net()
        net.layers = [nn.ParameterList(net.head.parameters())]
        loop(net)
    """,
    "a sparse tensor": """
        Net.logits = lambda self, x: self.head(torch.sparse.mm(self.graph, self.body(x).T).T)
        def renew(step):
            net.graph = (torch.rand(16, 16) < 0.2).float().to_sparse()
        loop(net := Net(), renew)
    """,
    "an attribute of a parameter": """
        Net.logits = lambda self, x: self.head(self.body(x) * self.body.bias.latent.sign())
        loop(net := Net(), lambda step: setattr(net.body.bias, "latent", torch.randn(16)))
    """,
    "a large array and a large tensor outside the model": """
        array, table = np.ones(20_000, np.float32), torch.ones(20_000)
        Net.logits = lambda self, x: self.head(self.body(x * float(array[777]) * table[333]))
        def change(step):
            array[777] = table[333] = 1 + step // 9
        loop(Net(), change)
    """,
    "the scales of a quantised weight": """
        import bitsandbytes as bnb
        torch.compiler.set_stance("force_eager")
        plain = nn.Linear(8, 256, bias=False).requires_grad_(False)
        plain.weight.mul_(1.002 if HOST == "bob" else 1)
        layer = bnb.nn.Linear4bit(8, 256, bias=False, quant_type="nf4", compute_dtype=torch.float32)
        layer.load_state_dict(plain.state_dict())
        (net := Net()).body, net.head = layer.to("cpu"), nn.Linear(256, 4)
        loop(net)
    """,
}


@pytest.mark.parametrize("name", FOLLOWED)
def test_joiners_follow(share, name):
    share(FOLLOWED[name]).is_pythons(part=0.3)


@pytest.mark.parametrize("batches", [1, 2, 3])
def test_a_late_hook_on_a_gradient_sees_each_micro_batch_as_under_python(share, batches):
    share(f"""
        def clip(gradient):
            record(gradient.norm())
            return gradient.clamp(-0.02, 0.02)
        net = Net()
        fit(net, before=lambda step: step == 8 and net.body.weight.register_hook(clip),
            batches={batches})
    """).is_pythons(part=0.3)


NOTING = """
class Noting(hf.Trainer):
    def compute_loss(self, model, inputs, **_):
        losses = F.cross_entropy(model.logits(inputs["x"]), inputs["labels"], reduction="none")
        for index, loss in zip(inputs["index"].tolist(), losses.tolist()):
            if {when}:
                self.noted[index] = loss
        return losses.mean()
trainer = trainer_for(Net(), Noting, batches=2, index=True)
trainer.noted = {container}
trainer.train()
record(*(float(trainer.noted[index]) for index in range(240)))
"""


@pytest.mark.parametrize("when", ["True", "index == 155"], ids=["always", "once"])
@pytest.mark.parametrize(
    "container",
    [
        "np.zeros(240)",
        "np.zeros(20_000)",
        "np.zeros(1_000_000)",
        "torch.zeros(20_000)",
        "[0.0] * 240",
        "[0.0] * 20_000",
        "dict.fromkeys(range(20_000), 0.0)",
        "__import__('array').array('d', [0.0] * 240)",
        "__import__('pandas').Series([0.0] * 240)",
    ],
)
def test_no_write_into_a_container_is_lost(share, container, when):
    result = share(NOTING.format(container=container, when=when))
    assert result.shared["records"] == pytest.approx(result.python["records"], abs=1e-5)


def test_no_item_that_is_appended_to_one_of_many_lists_is_lost(share):
    script = NOTING.format(container="[[] for _ in range(20_000)]", when="True")
    script = script.replace("] = loss", "].append(loss)").replace("float(", "sum(")
    share(script).is_pythons(part=0, says="trainer.noted")


@BOTH
@pytest.mark.parametrize("row", [0, -1], ids=["first host", "joiner"])
def test_a_rare_write_to_a_trained_weight_is_that_of_python(share, train, row):
    result = share(f"""
        def batch(step, plain=batch):
            rows = plain(0)
            rows["x"][{row}, 0] += 9 * (step == 12)
            return rows
        class Model(Net):
            def forward(self, x, labels):
                if max(x[:, 0].tolist()) > 5:
                    self.head.bias.data -= 0.1
                return super().forward(x, labels)
        {train}(Model())
    """)
    result.is_pythons(part=0.15, says="its pass writes to head.bias")


@pytest.mark.parametrize("add", ["tally['rows'] = tally['rows'] + n", "tally['rows'] += n"])
@pytest.mark.parametrize("batches", [1, 2])
def test_a_counter_in_a_tensor_is_added_up(share, add, batches):
    share(f"""
        class Counting(hf.Trainer):
            def compute_loss(self, model, inputs, **_):
                tally = vars(self.state).setdefault("tally", dict(rows=torch.zeros(1)))
                tally["last"] = n = (inputs["labels"] >= 0).sum()
                {add}
                return model(**inputs)["loss"]
        trainer = trainer_for(Net(), Counting, batches={batches})
        trainer.train()
        record(*trainer.state.tally.values())
    """).is_pythons(part=0.3)


UNFOLLOWED = """
Net.logits = lambda self, x: self.head(self.body(x * vars(os).get("gain", 1)))
def before(step):
    os.gain = 1 + (step >= 20)
    if {evaluates} and step == 20:
        with torch.no_grad():
            net.eval()(**batch(0))
        {train} is loop and net.train()
{train}(net := Net(), before=before, steps=60)
"""


@BOTH
@pytest.mark.parametrize(("evaluates", "steps"), [(False, "9 to 57"), (True, "9 to 20")])
def test_what_joiners_cannot_follow_is_found_in_50_steps_or_after_an_evaluation(
    share, train, evaluates, steps
):
    result = share(UNFOLLOWED.format(train=train, evaluates=evaluates))
    assert f"bob took part in steps {steps}, so these may have differed" in result.output
    assert "changed on one machine only" in result.output
    assert (result.error < 1e-5) == evaluates


@BOTH
def test_a_mixing_of_rows_that_sets_in_late_is_found_by_the_next_check(share, train):
    result = share(f"""
        Net.logits = lambda self, x: self.head(self.body(x + max(0, self.step - 20) * x.flip(0)))
        {train}(net := Net(), before=lambda step: setattr(net, "step", step), steps=60)
    """)
    assert "bob took part in steps 9 to 57, so these may have differed" in result.output


def test_a_function_that_the_script_swaps_is_named_and_spoils_no_step(share):
    share("""
        Net.logits = lambda self, x: self.head(self.activation(self.body(x)))
        (net := Net()).activation = torch.tanh
        loop(net, lambda step: step == 12 and setattr(net, "activation", torch.sin))
    """).is_pythons(part=0.15, says="has changed activation, which joiners can't follow")


@pytest.mark.parametrize(
    "attack",
    [
        "torch.autograd.grad(1e4 * net(x.requires_grad_(), labels)['loss'], x)",
        "(1e4 * net(x, labels)['loss']).backward(); net.zero_grad()",
    ],
    ids=["of the input", "dropped"],
)
def test_the_rounding_error_of_a_discarded_pass_enters_no_step(share, attack):
    script = f"""
        def loss_of(net, rows):
            x, labels = rows.values()
            {attack}
            return net(x.detach(), labels)["loss"]
        loop(Net(), loss_of=loss_of, steps=30)
    """
    result = share(script, bits=4)
    assert result.part() > 0.3
    assert result.error < 0.05


@pytest.mark.parametrize(
    "reaction",
    ["continue", "optimizer.zero_grad(False)", "nn.utils.clip_grad_norm_(net.parameters(), 1)"],
    ids=["skipped", "zeroed", "clipped"],
)
def test_the_rounding_error_of_a_spike_enters_no_later_step(share, reaction):
    script = f"""
        optimizer = torch.optim.SGD(track(net := Net()).parameters(), 0.05, momentum=0.5)
        for step in range(30):
            optimizer.zero_grad()
            ((1e4 if step == 22 else 1) * net(**batch(0))["loss"]).backward()
            if step == 22:
                {reaction}
            optimizer.step()
    """
    result = share(script, bits=4)
    assert result.part() > 0.3
    assert result.error < 0.05


def test_a_model_in_ddp_is_told_to_leave_the_wrapper_out(share):
    script = """
        torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0,
            world_size=1)
        loop(nn.parallel.DistributedDataParallel(Net()))
    """
    share(script).is_pythons(part=0, says="leaving that wrapper out would help")


def test_passes_from_one_line_are_told_apart_by_what_becomes_of_their_gradient(share):
    script = """
        optimizer = torch.optim.SGD(track(net := Net()).parameters(), 0.1)
        for step in range(30):
            for factor in (1e4, 1):
                optimizer.zero_grad()
                (factor * net(**batch(0))["loss"]).backward()
            optimizer.step()
    """
    result = share(script, bits=4)
    assert result.part() > 0.3
    assert result.error < 0.05


def test_the_twentieth_model_of_a_search_is_shared_as_the_first_is(share):
    result = share("""
        class Model(Net):
            def forward(self, x, labels):
                HOST == "first" and jot("passes", len(x))
                return super().forward(x, labels)
        for trial in range(20):
            loop(Model(), steps=12)
    """)
    passes = passes_of(result, "first")
    assert passes[-12:].count("6") == passes[:12].count("6") == 9


def test_a_call_is_checked_by_its_own_share_of_the_gradient(share):
    share("""
        class Model(Net):
            def forward(self, x):
                z = self.logits(x)
                return z, z.square().mean()
        def loss_of(net, rows):
            (z, inner), (other, _) = net(rows["x"]), net(-rows["x"])
            penalty = sum(weight.square().sum() for weight in net.parameters())
            return F.cross_entropy(z - other, rows["labels"]) + inner + 0.01 * penalty
        loop(Model(), loss_of=loss_of)
    """).is_pythons(part=0.3)


def test_a_gradient_that_is_only_rounding_refuses_no_cut(share):
    share("""
        Net.logits = lambda self, x: self.head(F.rms_norm(self.gain * self.body(x), (16,), eps=0.0))
        (net := Net()).gain = nn.Parameter(torch.full((1,), 1e-5))
        net.gain.register_hook(torch.zeros_like)
        loop(net)
    """).is_pythons(part=0.3)


def test_a_function_of_torch_that_the_script_has_wrapped_is_traced_once(share):
    share("""
        F.cross_entropy = lambda z, y, plain=F.cross_entropy: 2 * plain(z, y, None)
        loop(Net())
    """).is_pythons(part=0.3)


def test_a_batch_that_loses_an_attribute_in_its_pickle_is_cut(share):
    share("""
        import collections
        class Batch(collections.UserDict):
            __getstate__ = lambda self: {"data": self.data}
        def collate(rows):
            (batch := Batch(torch.utils.data.default_collate(rows))).note = None
            return batch
        fit(Net(), data_collator=collate)
    """).is_pythons(part=0.3)


def test_flex_attention_is_shared(share):
    share("""
        from torch.nn.attention.flex_attention import flex_attention
        attend = lambda x: flex_attention(x, x, x).flatten(1)
        Net.logits = lambda self, x: self.head(attend(x.repeat(1, 2).view(-1, 1, 1, 16)))
        loop(Net(), steps=10)
    """).is_pythons(part=0.2)


@pytest.mark.parametrize(
    "test",
    ["torch.ones(2, requires_grad=True).sum().backward()", "exec(LIBRARY, dict(torch=torch))"],
    ids=["of a tensor", "of a module"],
)
def test_a_librarys_self_test_is_no_training(share, test):
    share(f"""
        LIBRARY = "__name__ = 'json'; torch.nn.Linear(2, 2)(torch.ones(4, 2)).sum().backward()"
        from thinwire.hosts._share.helper import _load_optimizers
        HOST == "bob" and _load_optimizers()  # as a joiner does that waits for the first host
        {test}
        loop(Net())
    """).is_pythons(part=0.3)


@needs_card
@BOTH
def test_an_undivided_step_waits_for_the_card_as_often_as_under_python(share, train):
    result = share(
        f"""
        from simulated_card import simulate_card
        card = simulate_card()
        def batch(step, plain=batch):
            return {{k: x.to(card.device) if {train} is loop else x for k, x in plain(0).items()}}
        hf.TrainingArguments = functools.partial(
            lambda *args, plain, **options: plain(*args, **options | dict(use_cpu=False)),
            plain=hf.TrainingArguments, dataloader_pin_memory=False)
        waits = []
        def before(step):
            waits.append(card.waits)
            if HOST == "first":
                from thinwire.share._pool.scheduler import StepState
                num_steps = step + 2 - ENGINE.pool.clock.passes  # watched, since that ends soon
                ENGINE.pool.scheduler.stay_alone(StepState.TIMED, num_steps)
        {train}(Net().to(card.device), before=before, steps=8)
        record(waits[-1] - waits[3])
        """,
        parts=None,
    )
    assert result.shared["records"] == result.python["records"]


@needs_card
def test_a_graph_is_captured_on_the_first_host_alone(share):
    share("""
        from simulated_card import simulate_card
        card = simulate_card()
        rows = {key: x.to(card.device) for key, x in batch(0).items()}
        loop(net := Net().to(card.device), steps=5, loss_of=lambda net, _: net(**rows)["loss"])
        with card.capturing():
            net(**rows)["loss"].backward()
        record(net.head.bias.grad)
    """).is_pythons(part=0.2)


@pytest.mark.parametrize("is_faulty", [False, True])
def test_a_check_that_fails_with_rounded_weights_is_repeated_with_exact_ones(share, is_faulty):
    """Rounding throws a switch, as it may a ReLU's, and further rounding doesn't throw it back."""
    script = f"""
        class Model(Net):
            def logits(self, x):
                is_rounded = self.head.weight.sum() != self.total
                is_wrong = {is_faulty} and HOST == "bob" and self.steps > 4
                return super().logits(x) * (1 + 0.05 * is_rounded + 0.5 * is_wrong)
        def before(step):
            net.total, net.steps = net.head.weight.sum().detach(), torch.tensor(step)
        loop(net := Model(), before, steps=30)
    """
    result = share(script, bits=4)
    assert ("fails the check" in result.output) == is_faulty
    assert (result.part() > 0.3) != is_faulty
