"""What a script decides about a batch applies to that batch, although its backward pass waits."""

import re

import pytest
from share_lab import Lab
from simulated_card import needs_card

pytestmark = [pytest.mark.slow, pytest.mark.distributed]


@pytest.fixture(scope="module")
def lab():
    yield (lab := Lab())
    lab.close()


@pytest.fixture
def share(lab, tmp_path):
    return lambda *texts, **settings: lab.run(tmp_path, *texts, **settings)


# Discarded batches.

COUNTS = """
class Sum(nn.Module):
    '''Each batch has a weight of its own, which shows how often its gradient has counted.'''
    def __init__(self):
        super().__init__()
        self.lora = nn.Parameter(torch.zeros(40))
    def forward(self, x):
        return -(self.lora * x).sum()
net = track(Sum())
optimizer = torch.optim.SGD(net.parameters(), 1.0)
scaler = torch.GradScaler("cpu", 4.0)
batches = enumerate(torch.eye(40)[:, None])
BAD = (10, 15, 16, 23)
"""

UNREAD = {
    "clears, and steps": """
        for step, x in batches:
            (loss := net(x) * (torch.nan if step in BAD else 1)).backward()
            if not loss.isfinite():
                optimizer.zero_grad()
            optimizer.step()
            optimizer.zero_grad()
    """,
    "writes zeros, and steps": """
        for step, x in batches:
            net(x).backward()
            if step in BAD:
                net.zero_grad(set_to_none=False)
            nn.utils.clip_grad_norm_(net.parameters(), 9.0)
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
    """,
    "skips a GradScaler's step, and clears after the next call": """
        for step, x in batches:
            loss = net(x)
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            if step not in BAD:
                scaler.step(optimizer)
                scaler.update()
    """,
    "steps by its own code": """
        for step, x in batches:
            net(x).backward()
            if step not in BAD:
                net.lora.data -= net.lora.grad
            net.lora.grad = None
    """,
    "replaces NaN only after such a loss": """
        for step, x in batches:
            (loss := net(x) * (torch.nan if step in BAD else 1)).backward()
            if not loss.isfinite():
                net.lora.grad.nan_to_num_()
            optimizer.step()
            optimizer.zero_grad()
    """,
    "discards inside a closure": """
        for step, x in batches:
            def closure():
                optimizer.zero_grad()
                net(x).backward()
                if step in BAD:
                    optimizer.zero_grad()
            optimizer.step(closure)
    """,
}


def lost_batches(result):
    counts = result.shared["weights"]
    assert counts[[10, 15, 16, 23]].tolist() == [0] * 4
    assert set(counts.tolist()) == {0, 1}
    assert result.part() > 0.25
    return set((counts != result.python["weights"]).nonzero().flatten().tolist()) - {39}


@pytest.mark.parametrize("name", UNREAD)
def test_only_the_discarded_batches_are_missing(share, name):
    result = share(COUNTS, UNREAD[name], delay=True)
    assert lost_batches(result) == set()
    assert "the gradient of step 11 is dropped" in result.output


@pytest.mark.parametrize("clear", ["optimizer.zero_grad()", "net.lora.grad.data.zero_()"])
def test_a_script_that_looks_first_also_loses_the_batch_before_and_is_told(share, clear):
    script = f"""
        from thinwire.share._whole_calls import delay
        delay._MAX_LINES = 99
        for step, x in batches:
            net(x).backward()
            nn.utils.clip_grad_norm_(net.parameters(), 9.0)
            if step in BAD:
                {clear}
            optimizer.step()
            optimizer.zero_grad()
    """
    result = share(COUNTS, script, delay=True)
    named = re.findall(r"step (\d+) is dropped: the script has read", result.output)
    assert lost_batches(result) == {int(step) - 1 for step in named} == {9, 14, 22}


def test_a_gradient_that_is_zero_by_itself_discards_nothing(share):
    script = """
        for step, x in batches:
            (net(x) * (step not in BAD)).backward()
            nn.utils.clip_grad_norm_(net.parameters(), 9.0)
            optimizer.step()
            optimizer.zero_grad()
    """
    result = share(COUNTS, script, delay=True)
    assert (lost_batches(result), "dropped" in result.output) == (set(), False)


@needs_card
def test_a_gpu_notices_a_cleared_gradient_too(share):
    on_card = "from simulated_card import simulate_card\n"
    on_card += "torch.set_default_device(simulate_card().device)"
    script = UNREAD["writes zeros, and steps"]
    assert lost_batches(share(on_card, COUNTS, script, delay=True)) == set()


def test_the_rounding_error_of_a_discarded_gradient_enters_no_later_step(share):
    script = """
        optimizer = torch.optim.SGD(track(net := nn.Linear(64, 64)).parameters(), 0.05)
        for call, x in enumerate(torch.randn(48, 1, 64)):
            (net(x).square().mean() * (1e4 if call // 4 == 6 else 1)).backward()
            if call % 4 == 3:
                if call // 4 != 6:
                    optimizer.step()
                optimizer.zero_grad()
    """
    result = share(script, bits=4)
    assert (result.part() > 0.25, result.error < 0.1) == (True, True), result.error


# Errors of a backward pass.

FAILING = """
class Full(torch.autograd.Function):
    forward = staticmethod(lambda _, x: x.clone())
    @staticmethod
    def backward(_, gradient):
        if gradient.shape[1] == 1:
            raise ERROR
        return gradient
class Net(nn.Sequential):
    def forward(self, x):
        return self[1](Full.apply(self[0](x).tanh()))
optimizer = torch.optim.SGD(track(net := Net(nn.Linear(8, 8), nn.Linear(8, 4))).parameters(), 0.05)
def backward(call, failing):
    # A failing batch is the shorter one, since a longer one would stay on the first host.
    net(torch.randn(1, 2 - (call in failing), 8)).square().mean().backward()
"""
OUT_OF_MEMORY = FAILING.replace("ERROR", "torch.OutOfMemoryError('CUDA out of memory')")


@pytest.mark.parametrize("first", [25, 26], ids=["first host", "joiner"])
@pytest.mark.survives("OutOfMemoryError")
def test_a_caught_error_costs_what_it_costs_on_one_pc_and_names_its_batch(share, first):
    script = f"""
        for call in range(48):
            try:
                backward(call, ({first}, 35, 41))
            except RuntimeError as error:
                if "out of memory" not in str(error):
                    raise
                record(*[call] * (call > 30))
                continue
            if call % 4 == 3:
                optimizer.step()
                optimizer.zero_grad()
    """
    result = share(OUT_OF_MEMORY, script)
    result.is_pythons(part=0.15, says=f"the backward pass of batch {first + 1} (line ")


@pytest.mark.survives("OutOfMemoryError")
def test_half_a_gradient_does_not_count_if_the_handler_would_have_cleared_it(share):
    script = """
        for call in range(48):
            try:
                backward(call, [24])
            except torch.OutOfMemoryError:
                optimizer.zero_grad()
            if call % 4 == 3:
                optimizer.step()
                optimizer.zero_grad()
    """
    share(OUT_OF_MEMORY, script).is_pythons(part=0.15, says="batch 25")


@pytest.mark.parametrize("failing", [25, 26])
@pytest.mark.survives("returned nan values")
def test_anomaly_detection_around_backward_reaches_a_pass_that_waits(share, failing):
    script = f"""
        Full.backward = staticmethod(lambda _, x: x * torch.nan if x.shape[1] == 1 else x)
        for call in range(48):
            try:
                with torch.autograd.set_detect_anomaly(True):
                    backward(call, [{failing}])
            except RuntimeError:
                continue
            if call % 4 == 3:
                optimizer.step()
                optimizer.zero_grad()
    """
    share(OUT_OF_MEMORY, script).is_pythons(part=0.15, says="returned nan")


def test_a_try_alone_ends_no_whole_calls(share):
    script = """
        for call in range(48):
            try:
                backward(call, [])
            except Exception:
                continue
            if call % 4 == 3:
                optimizer.step()
                optimizer.zero_grad()
    """
    share(OUT_OF_MEMORY, script).is_pythons(part=0.35)


@pytest.mark.parametrize(("window", "failing"), [(4, 25), (4, 26), (1, 26)])
@pytest.mark.survives("ValueError: wrong")
def test_an_error_that_the_script_would_not_catch_ends_it(share, window, failing):
    """The handler around the step must not get it, and the one around the loop must."""
    script = f"""
        try:
            for call in range(48):
                try:
                    backward(call, [{failing}])
                except torch.OutOfMemoryError:
                    continue
                try:
                    if call % {window} == {window - 1}:
                        optimizer.step()
                        optimizer.zero_grad()
                except ValueError:
                    record("swallowed")
        except ValueError as error:
            record("ended")
            print(*getattr(error, "__notes__", []))
    """
    result = share(FAILING.replace("ERROR", "ValueError('wrong')"), script, delay=window == 1)
    assert result.shared["records"] == result.python["records"] == ["ended"]
    assert f"this is from the backward pass of batch {failing + 1}" in result.output


# Writes to frozen weights.

MERGING = """
class Layer(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Linear(160, 160).requires_grad_(False)
        self.down, self.up = nn.Linear(160, 4, bias=False), nn.Linear(4, 160, bias=False)
    def forward(self, x):
        return (self.base(x) + self.up(self.down(x))).tanh()
net = track(nn.Sequential(Layer(), Layer()))
optimizer = torch.optim.SGD([x for x in net.parameters() if x.requires_grad], 0.5)
@torch.no_grad()
def merge(sign):
    for layer in net:
        weight, change = layer.base.weight, sign * layer.up.weight @ layer.down.weight
        WRITE
for call, x in enumerate(torch.randn(40, 1, 160)):
    net(x).square().mean().backward()
    if call % 4 == 3:
        optimizer.step()
        optimizer.zero_grad()
    if 13 < call < 30:
        with torch.no_grad():
            merge(1), record(net(x).sum()), merge(-1)
"""


@pytest.mark.parametrize(
    "write",
    [
        "weight.data += change",
        "weight.add_(change)",
        "layer.base.load_state_dict({'weight': weight + change}, strict=False)",
    ],
)
def test_a_waiting_pass_ends_before_an_adapter_is_merged(share, write):
    result = share(MERGING.replace("WRITE", write))
    result.is_pythons()
    assert "warning" not in result.output


@pytest.mark.survives("modified by an inplace")
def test_a_write_that_nothing_announces_is_named(share):
    result = share(MERGING.replace("WRITE", "torch._foreach_add_([weight], [change])"))
    assert result.output.count("has written to 0.base.weight before the backward pass of") == 1
    assert result.part() > 0.25


# Steps of unequal length.

SPENDING = """
class Spend(torch.autograd.Function):
    forward = staticmethod(lambda _, x: spend(0.01) or x.clone())
    backward = staticmethod(lambda _, x: spend(0.02) or x)
class Net(nn.ModuleList):
    def forward(self, x):
        for layer in self:
            x = x + Spend.apply(layer(x).tanh())
        return x
net = track(Net(nn.Linear(8, 8) for _ in range(6)))
optimizer = torch.optim.SGD(net.parameters(), 0.002)
"""


@pytest.mark.parametrize(
    ("windows", "speed_up"), [([4, 1], 1.35), ([4, 1, 1, 3, 1, 4, 2, 1, 5, 1, 2] * 2 + [3], 1.2)]
)
def test_steps_of_unequal_length_are_shared(share, windows, speed_up):
    script = f"""
        for window in {windows} * {150 // sum(windows)}:
            for x in torch.randn(window, 1, 8):
                net(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    """
    result = share(SPENDING, script, parts=None, bits=None, rate=117e6)
    result.is_pythons(part=0.3)
    assert result.gain > speed_up
    assert "trains on first alone" not in result.output


# The line on a model that trains alone.

SINGLE = """
optimizer = torch.optim.SGD(track(net := nn.Linear(8, 4)).parameters(), 0.05)
batches = enumerate(torch.randn(40, 1, 8))
"""


def lines_of(result):
    return [line for line in result.output.splitlines() if "trains on first alone" in line]


def test_a_loop_that_clips_after_each_call_is_told_what_would_help(share):
    script = """
        for call, x in batches:
            net(x).square().mean().backward()
            nn.utils.clip_grad_norm_(net.parameters(), 1.0)
            if call % 8 == 7:
                optimizer.step()
                optimizer.zero_grad()
    """
    [line] = lines_of(share(SINGLE, script))
    assert ("but steps only after 8" in line, "--delay" in line) == (True, False)


def test_an_optimizer_inside_backward_gets_no_advice_that_cannot_help(share):
    script = """
        def step(param):
            param.data -= 0.05 * param.grad
            param.grad = None
        for param in net.parameters():
            param.register_post_accumulate_grad_hook(step)
        for call, x in batches:
            net(x).square().mean().backward()
    """
    [line] = lines_of(share(SINGLE, script))
    assert line.endswith("its optimizer steps inside backward. A usual one would help")


def test_a_gan_with_a_gradient_penalty_gets_one_line_for_each_network(share):
    script = """
        g = track(nn.Linear(3, 8))
        d = track(nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1)))
        steps = [torch.optim.SGD(net.parameters(), 0.05) for net in (d, g)]
        for step in range(16):
            d.zero_grad()
            for _ in range(2):
                x = torch.randn(1, 8, requires_grad=step % 2 == 0)
                loss = (real := d(x)).sum() - d(g(torch.randn(1, 3)).detach()).sum()
                if x.requires_grad:
                    loss = loss + torch.autograd.grad(real, x, create_graph=True)[0].square().sum()
                loss.backward()
            steps[0].step()
            g.zero_grad()
            for _ in range(2):
                d(g(torch.randn(1, 3))).sum().backward()
            steps[1].step()
    """
    lines = lines_of(share(script))
    assert sorted(line.split()[1] for line in lines) == ["Linear", "Sequential"]
    assert not any("Returning the value" in line for line in lines)


def test_a_later_success_takes_the_line_back(share):
    script = """
        for call, x in batches:
            net(x).square().mean().backward()
            if call < 8 or call % 4 == 3:
                optimizer.step()
                optimizer.zero_grad()
    """
    result = share(SINGLE, script)
    result.is_pythons(part=0.2)
    assert len(lines_of(result)) == 1
    assert "Linear is shared now" in result.output.partition("trains on first alone")[2]
