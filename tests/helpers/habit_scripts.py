"""A DDP script with any choice of the habits that have gone wrong under `thinwire run`.

A line that ends in `#: a b` is there only with the habit a or b, and one that ends in `#: -a -b`
only without both. So a drawn script has no trace of the other habits, which thinwire could read.
"""

import itertools
import random
import re

EPOCHS = 5
STEPS = 40
BATCH = 16
SAMPLES = 2 * STEPS * BATCH
STOP_IN = 2
"""The epoch in which the first run is stopped."""

MACHINE = f'''
"""The task, and what stands for an uneven GPU. It notes all that the test judges."""
import json, os, time, torch
from torch import nn

RANK = int(os.environ.get("RANK", 0))

def note(kind, value):
    with open(f"{{os.environ['NOTES']}}/{{RANK}} {{BORN}}", "a") as file:
        file.write(json.dumps([kind, value]) + "\\n")  # the script may have replaced print

BORN = time.time_ns()

def samples(seed=0, count={SAMPLES}):
    """A noisy linear map. The first input is the sample's number."""
    teacher = torch.randn(32, 8, generator=torch.Generator().manual_seed(7)) / 32**0.5
    draws = torch.Generator().manual_seed(seed)
    x = torch.randn(count, 32, generator=draws)
    y = x @ teacher + 0.3 * torch.randn(count, 8, generator=draws)
    return torch.cat([torch.arange(count)[:, None], x], 1), y

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(32, 512), nn.Linear(512, 8)

    def forward(self, x):
        if torch.is_grad_enabled():
            note("samples", x[:, 0].int().tolist())
            note("weights", self.last.weight[0, :64].tolist())
            time.sleep(len(x) * float(os.environ["SLEEP"]) * (1, 3)[RANK])
        return self.last(self.first(x[:, 1:] / 2).tanh())

def held_out_loss(net):
    x, y = samples(1, 4096)
    with torch.no_grad():
        return (net(x) - y).square().mean().item()

def at(epoch):
    """Called before each batch. The first run waits for its Ctrl-C a few batches into an epoch."""
    at.count = getattr(at, "count", 0) + (epoch == {STOP_IN})
    while at.count == 5 and RANK == 0 and "STOP" in os.environ:
        os.write(1, b"waiting for the stop\\n")
        time.sleep(1)

class AdamWithMasters(torch.optim.AdamW):
    """It steps its own copy of each weight, and overwrites the model's with that."""

    @torch.no_grad()
    def step(self, closure=None):
        group = self.param_groups[0]
        for weight in group["params"]:
            state = self.state[weight]
            if not state:
                zeros = torch.zeros_like(weight)
                state.update(master=weight.clone(), mean=zeros, square=zeros.clone(), step=0)
            state["step"] += 1
            state["mean"].lerp_(weight.grad, 0.1)
            state["square"].lerp_(weight.grad.square(), 0.001)
            size = (state["square"] / (1 - 0.999 ** state["step"])).sqrt() + 1e-8
            rate = group["lr"] / (1 - 0.9 ** state["step"])
            weight.copy_(state["master"].addcdiv_(state["mean"], size, value=-rate))
'''

SCRIPT = f"""
import builtins, copy, glob, itertools, os, torch, torch.distributed as dist
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, TensorDataset
import machine

dist.init_process_group("gloo")
rank = dist.get_rank()
plain_print = print  #: replaces_print
builtins.print = lambda *args, **kwargs: rank or plain_print(*args, **kwargs)  #: replaces_print
data = TensorDataset(*machine.samples())  #: -data_folder
shards = [torch.load(file) for file in sorted(glob.glob("shards/*"))]  #: data_folder
data = TensorDataset(*map(torch.cat, zip(*shards)))  #: data_folder
sampler = DistributedSampler(data)
loader = DataLoader(data, {BATCH}, sampler=sampler)  #: -endless_sampler -loader_each_epoch
class Endless:  #: endless_sampler
    def __init__(self, batches):  #: endless_sampler
        self.batches = batches  #: endless_sampler
    def __iter__(self):  #: endless_sampler
        while True:  #: endless_sampler
            yield from self.batches  #: endless_sampler
endless = Endless(BatchSampler(sampler, {BATCH}, False))  #: endless_sampler
batches = iter(DataLoader(data, batch_sampler=endless))  #: endless_sampler

torch.manual_seed(0)
net = machine.Net()
average = copy.deepcopy(net).requires_grad_(False)  #: kept_state_dict
model = nn.parallel.DistributedDataParallel(net)  #: -own_sums
model = net  #: own_sums
optimizer = torch.optim.AdamW(net.parameters(), 0.003)  #: -master_weights
optimizer = machine.AdamWithMasters(net.parameters(), 0.003)  #: master_weights
passes = 1  #: -accumulates
passes = 2  #: accumulates
schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, {EPOCHS * STEPS} // passes)
parts = dict(net=net, optimizer=optimizer, schedule=schedule)
parts["average"] = average  #: kept_state_dict
parts["scaler"] = scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127)  #: scaler
judge = nn.Sequential(nn.Linear(8, 64), nn.ReLU(), nn.Linear(64, 1))  #: critic
critic = nn.parallel.DistributedDataParallel(judge)  #: critic
critic_optimizer = torch.optim.Adam(critic.parameters(), 0.001)  #: critic
parts.update(judge=judge, critic_optimizer=critic_optimizer)  #: critic
mask = torch.rand(net.first.weight.shape) < 0.5  #: prunes
kept = None  #: kept_state_dict

last = "out/last.pt"  #: -finds_newest
names = os.listdir("out") if os.path.isdir("out") else []  #: finds_newest
last = os.path.join("out", max([x for x in names if "epoch" in x] or ["none"]))  #: finds_newest
first = 0
if os.path.exists(last):
    saved = torch.load(last)
    first = saved["epoch"] + 1
    for name, part in parts.items():
        part.load_state_dict(saved[name])
elif rank == 0:
    os.makedirs("out", exist_ok=True)  #: -fixed_shape
    os.makedirs("out")  #: fixed_shape
machine.note("first", first)

for epoch in range(first, {EPOCHS}):
    sampler = DistributedSampler(data)  #: loader_each_epoch
    loader = DataLoader(data, {BATCH}, sampler=sampler)  #: loader_each_epoch
    sampler.set_epoch(epoch)
    loader = itertools.islice(batches, {STEPS})  #: endless_sampler
    if epoch == 1:  #: prunes
        net.first.weight.data.mul_(mask)  #: prunes
        optimizer.state[net.first.weight]["exp_avg"].mul_(mask)  #: prunes
    for i, (x, y) in enumerate(loader):
        machine.at(epoch)
        output = model(x)
        output = output.view({BATCH}, 8)  #: fixed_shape
        loss = (output - y).square().mean()  #: -by_tokens
        count = torch.tensor(y.numel())  #: by_tokens
        dist.all_reduce(count)  #: by_tokens
        loss = (output - y).square().sum() * dist.get_world_size() / count  #: by_tokens
        critic.requires_grad_(False)  #: critic
        loss = loss - 0.001 * critic(output).tanh().mean()  #: critic
        (loss / passes).backward()  #: -scaler
        scaler.scale(1e4 * loss / passes).backward()  #: scaler
        critic.requires_grad_(True)  #: critic
        scores = critic(torch.cat([y, output.detach()]))  #: critic
        real, fake = scores.chunk(2)  #: critic
        ((real - 1).square().mean() + fake.square().mean()).backward()  #: critic
        dist.all_reduce(loss.detach())  #: sums_loss
        logged = torch.stack([loss.detach(), output.detach().abs().mean()])  #: stacks_losses
        dist.all_reduce(logged)  #: stacks_losses
        ones = torch.ones(1)  #: unawaited_sum
        dist.all_reduce(ones, async_op=True)  #: unawaited_sum
        dist.barrier()  #: unawaited_sum
        assert ones == 2  #: unawaited_sum
        if (i + 1) % passes:  #: accumulates
            continue  #: accumulates
        for weight in net.parameters():  #: own_sums
            dist.all_reduce(weight.grad)  #: own_sums
            weight.grad /= dist.get_world_size()  #: own_sums
        if epoch >= 1:  #: prunes
            net.first.weight.grad.mul_(mask)  #: prunes
        nn.utils.clip_grad_norm_(net.parameters(), 0.5)  #: clips
        optimizer.step()  #: -scaler
        scaler.step(optimizer)  #: scaler
        scaler.update()  #: scaler
        optimizer.zero_grad()
        schedule.step()
        critic_optimizer.step()  #: critic
        critic_optimizer.zero_grad()  #: critic
        kept = kept or net.state_dict()  #: kept_state_dict
        for name, value in average.state_dict().items():  #: kept_state_dict
            value.lerp_(kept[name], 0.1)  #: kept_state_dict
        if (epoch, i) == (3, 5):  #: rolls_back
            before = copy.deepcopy(net.state_dict())  #: rolls_back
        if (epoch, i) == (3, 9):  #: rolls_back
            net.last.weight.data.add_(torch.arange(4096.0).view(8, 512).sin())  #: rolls_back
        if (epoch, i) == (3, 29):  #: rolls_back
            net.load_state_dict(before)  #: rolls_back
        if (epoch, i, rank) == (3, 31, 0):  #: rolls_back
            torch.save(net.state_dict(), "out/recovered.pt")  #: rolls_back
    machine.note("validation", machine.held_out_loss(net))  #: validates_without_eval
    if rank == 0:
        last = f"out/epoch{{epoch}}.pt"  #: finds_newest
        torch.save({{name: x.state_dict() for name, x in parts.items()}} | dict(epoch=epoch), last)
if rank == 0:
    torch.save(net.state_dict(), "out/model.pt")
    torch.save(average.state_dict(), "out/average.pt")  #: kept_state_dict
dist.barrier()  #: reads_result
net.load_state_dict(torch.load("out/model.pt"))  #: reads_result
dist.destroy_process_group()
"""

_TAGGED = re.compile(r"(.*?)(?:  #: (.*))?")

HABITS = sorted(
    {tag.lstrip("-") for tags in re.findall("  #: (.*)", SCRIPT) for tag in tags.split()}
)

_EXCLUSIVE = [
    # Under DDP too, the optimizer would undo what the script writes.
    {"master_weights", "prunes"},
    {"master_weights", "rolls_back"},
    {"endless_sampler", "loader_each_epoch"},
    {"scaler", "clips"},  # the script doesn't unscale
]


def draw(seed):
    """Two or three habits. The seeds take the first one in turn, so that all come soon."""
    rng = random.Random(seed)
    while True:
        habits = {HABITS[seed % len(HABITS)], *rng.sample(HABITS, rng.choice([1, 2]))}
        pairs = map(set, itertools.combinations(habits, 2))
        if len(habits) > 1 and not any(pair in _EXCLUSIVE for pair in pairs):
            return sorted(habits)


def script_with(habits):
    lines = []
    for line in SCRIPT.split("\n"):
        code, tags = _TAGGED.fullmatch(line).groups("")
        needed = {tag for tag in tags.split() if tag[0] != "-"}
        barred = {tag[1:] for tag in tags.split() if tag[0] == "-"}
        if (not needed or needed & {*habits}) and not barred & {*habits}:
            lines.append(code)
    return "\n".join(lines)
