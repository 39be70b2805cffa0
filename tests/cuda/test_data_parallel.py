"""A PC with several GPUs uses `nn.DataParallel`, and its joiner has one device."""

import pytest

pytestmark = pytest.mark.device(gpus=2)

TWO_AND_ONE = {"first": "0,1", "bob": "0"}

LOOP = """
class WithLoss(nn.Tanh):
    def forward(self, x):
        return x.square().mean()

net = track(nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), {last}).cuda())
model = nn.DataParallel(net) if torch.cuda.device_count() > 1 else net
optimizer = torch.optim.SGD(net.parameters(), 0.1)
for step, x in enumerate(torch.randn(16, 17, 8), 1):
    (model(x.cuda()) - 1).pow(4).mean().div(10).backward()
    if step % {window} == 0:
        optimizer.step()
        optimizer.zero_grad()
record(*net.buffers())
"""


def test_a_batch_is_split(gpu_share):
    gpu_share(LOOP.format(last="", window=1), visible=TWO_AND_ONE).is_pythons()


def test_the_script_may_name_gpus_that_the_joiner_lacks(gpu_share):
    script = LOOP.replace("(net) if torch.cuda.device_count() > 1 else net", "(net, [0, 1])")
    gpu_share(script.format(last="", window=1), visible=TWO_AND_ONE).is_pythons()


def test_the_first_hosts_backward_pass_runs_before_it_waits_for_the_joiners(gpu_share):
    watching = """
        from thinwire.share._by_rows.autograd import DividedCall
        receive = DividedCall.receive_gradients
        DividedCall.receive_gradients = lambda call: os.write(1, b"waits,") and receive(call)
        class Loud(torch.autograd.Function):
            forward = staticmethod(lambda _, x: x.clone())
            backward = staticmethod(lambda _, x: (x.device.index or os.write(1, b"own,")) and x)
        class Last(nn.Module):
            forward = staticmethod(Loud.apply)
    """
    script = LOOP.format(last="Last()", window=1).replace(
        ".step()", ".step(); os.write(1, b'end,')"
    )
    output = gpu_share(watching, script, visible=TWO_AND_ONE).output
    assert output.count("own,waits,") == output.count("waits,") > 0


def test_a_model_with_dropout_passes_the_check(gpu_share):
    result = gpu_share(LOOP.format(last="nn.Dropout()", window=1), visible=TWO_AND_ONE)
    assert result.part() > 0.2


@pytest.mark.parametrize("last", ["nn.BatchNorm1d(8)", "WithLoss()"])
def test_what_depends_on_the_gpus_chunks_alternates_and_is_not_split(gpu_share, tmp_path, last):
    gpu_share(LOOP.format(last=last, window=2), visible=TWO_AND_ONE).is_pythons(part=0.2)
    result = gpu_share(LOOP.format(last=last, window=1), visible=TWO_AND_ONE, folder=tmp_path / "b")
    result.is_pythons(part=0, says="under DataParallel")
    assert "--devices all" in result.output


TRAINER = """
import transformers as hf

def train(kind="CausalLM", window=1, dropout=0.0):
    config = hf.LlamaConfig(
        vocab_size=32, hidden_size=16, intermediate_size=16, num_hidden_layers=1, pad_token_id=0,
        num_attention_heads=2, use_cache=False, attention_dropout=dropout,
    )
    model = track(getattr(hf, f"LlamaFor{kind}")(config))
    label = lambda x: x.where(x > 8, -100) if kind == "CausalLM" else x[0] % 2
    data = [{"input_ids": x, "labels": label(x)} for x in torch.randint(1, 32, (41, 8))]
    arguments = hf.TrainingArguments(
        "out", max_steps=8, per_device_train_batch_size=3, gradient_accumulation_steps=window,
        optim="sgd", learning_rate=0.1, save_strategy="no", report_to=[], disable_tqdm=True,
    )
    record(hf.Trainer(model, arguments, train_dataset=data).train().training_loss)
"""


@pytest.mark.usefixtures("frameworks")
@pytest.mark.parametrize(
    ("call", "visible"),
    [
        ("train()", TWO_AND_ONE),
        ("train('SequenceClassification')", TWO_AND_ONE),
        ("train(window=2)", {"first": "0,1", "bob": ""}),
    ],
)
def test_a_trainer_gets_the_weights_of_python(gpu_share, call, visible):
    gpu_share(TRAINER, call, visible=visible).is_pythons(part=0.15)


@pytest.mark.usefixtures("frameworks")
@pytest.mark.parametrize("first", ["0,1", ""])
def test_a_trainer_with_dropout_gets_help_from_one_gpu(gpu_share, first):
    result = gpu_share(TRAINER, "train(window=2, dropout=0.1)", visible={"first": first})
    assert result.part() > 0.15
    assert ("generator on the GPU may be other ones" in result.output) == bool(first)
