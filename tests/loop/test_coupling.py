"""The check for a loss that couples a batch's samples finds such losses, and leaves no trace."""

import copy

import numpy as np
import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

from thinwire._base import log
from thinwire.loop.batches import _coupling
from thinwire.loop.batches._coupling import UNSEEN, WEIGHTED, loss_obstacle

WIDTH = 16


@pytest.fixture(autouse=True)
def no_check_gives_up(monkeypatch):
    def fail(_, error):
        raise error

    monkeypatch.setattr(log.writing, "tolerated", fail)


def couples_samples(losses, size):
    obstacle = loss_obstacle(losses, size, loaded=[])
    assert obstacle in (None, _coupling.COUPLED)
    return obstacle is not None


class Batch:
    def __init__(self, size):
        torch.manual_seed(size)
        self.size = size
        self.x, self.view, self.target = torch.randn(3, size, WIDTH)
        self.y = torch.arange(size) % 3
        self.mask = (self.target > 0).float()
        self.tokens = torch.randint(1, WIDTH, (size, 12))
        self.labels = self.tokens.masked_fill(torch.rand(size, 12) < 0.3, -100)
        self.images = torch.randn(size, 3, 8, 8)
        self.masks = (torch.rand(size, 3, 8, 8) < 0.3).float()


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Sequential(nn.Linear(WIDTH, 32), nn.ReLU(), nn.Dropout(0.1))
        self.head = nn.Linear(32, WIDTH)
        self.norm = nn.BatchNorm1d(WIDTH)
        self.embedding = nn.Embedding(WIDTH, 32)
        self.block = nn.TransformerEncoderLayer(32, 2, 32, batch_first=True)
        self.recurrent = nn.GRU(32, WIDTH)
        self.conv = nn.Conv2d(3, 3, 3, padding=1)
        self.spectral = nn.utils.spectral_norm(nn.Linear(32, WIDTH))
        self.scale = nn.Parameter(torch.tensor(2.0))

    def forward(self, x):
        return self.head(self.body(x))

    def hidden(self, tokens):
        return self.block(self.embedding(tokens))


def entropy(net, batch, **options):
    return F.cross_entropy(net(batch.x), batch.y, **options)


def contrast(first, second, scale=10):
    scores = scale * F.normalize(first) @ F.normalize(second).T
    return F.cross_entropy(scores, torch.arange(len(first)))


def negatives(net, batch):
    return contrast(net(batch.x), net(batch.view))


def by_broadcast(first, second):
    """Has no matrix product, so only the second derivative shows it."""
    scores = 10 * F.cosine_similarity(first[:, None], second[None], dim=2)
    return F.cross_entropy(scores, torch.arange(len(first)))


def dice(net, batch, dims):
    found = net.conv(batch.images).sigmoid()
    overlap = (found * batch.masks).sum(dims)
    return 1 - ((2 * overlap + 1) / (found.sum(dims) + batch.masks.sum(dims) + 1)).mean()


def in_half(loss_of, dtype=torch.bfloat16, scale=1.0):
    def loss(net, batch):
        with torch.autocast("cpu", dtype):
            return scale * loss_of(net, batch).float()

    return loss


def detector(net, batch):
    boxes = F.l1_loss(net(batch.x)[batch.mask > 0], batch.target[batch.mask > 0], reduction="sum")
    return boxes / batch.mask.sum() + entropy(net, batch)


def preference(net, batch):
    chosen, rejected = net(torch.cat([batch.x, batch.view])).sum(1).chunk(2)
    return -F.logsigmoid(chosen - rejected).mean()


def variational(net, batch):
    mean, log_variance = net(batch.x).chunk(2, 1)
    sample = mean + torch.randn_like(mean) * (log_variance / 2).exp()
    return sample.square().mean() + (mean.square() + log_variance.exp() - log_variance).mean()


def transcription(net, batch):
    scores = net.head(net.hidden(batch.tokens)).log_softmax(2).transpose(0, 1)
    return F.ctc_loss(scores, batch.tokens[:, :3], [12] * batch.size, [3] * batch.size)


def gradient_penalty(net, batch):
    x = batch.x.requires_grad_()
    (slope,) = torch.autograd.grad(net(x).tanh().sum(), x, create_graph=True)
    return (slope.norm(dim=1) - 1).square().mean()


def mixup(net, batch):
    scores = net(0.7 * batch.x + 0.3 * batch.x.flip(0))
    return 0.7 * F.cross_entropy(scores, batch.y) + 0.3 * F.cross_entropy(scores, batch.y.flip(0))


INDEPENDENT = {
    "cross-entropy": entropy,
    "a sum": lambda net, b: entropy(net, b, reduction="sum"),
    "class weights": lambda net, b: entropy(net, b, weight=torch.arange(1.0, 1 + WIDTH)),
    "bfloat16": in_half(entropy),
    "batch norm": lambda net, b: F.cross_entropy(net.norm(net(b.x)), b.y),
    "spectral norm": lambda net, b: F.cross_entropy(net.spectral(net.body(b.x)), b.y),
    "norm of weights": lambda net, b: entropy(net, b) + net.head.weight.norm(),
    "orthogonality": lambda net, b: entropy(net, b) + (net.head.weight @ net.head.weight.T).norm(),
    "class prototypes": lambda net, b: F.cross_entropy(
        F.normalize(net.body(b.x)) @ F.normalize(net.head.weight).T, b.y
    ),
    "padded tokens": lambda net, b: F.cross_entropy(net.head(net.hidden(b.tokens)).mT, b.labels),
    "pooled tokens": lambda net, b: F.cross_entropy(net.hidden(b.tokens).mean(1), b.y),
    "time first": lambda net, b: F.cross_entropy(
        net.recurrent(net.embedding(b.tokens.T))[0].mean(0), b.y
    ),
    "CTC": transcription,
    "Dice of each image": lambda net, b: dice(net, b, (2, 3)),
    "a detector": detector,
    "preferences": preference,
    "a VAE": variational,
    "pairs of views": lambda net, b: F.cosine_similarity(net(b.x), net(b.view)).mean(),
    "given triplets": lambda net, b: F.triplet_margin_loss(
        *net(torch.cat([b.x, b.view, b.target])).chunk(3)
    ),
    "a gradient penalty": gradient_penalty,
    "mixup": mixup,
}


def two_views(net, batch):
    views = F.normalize(net(torch.cat([batch.x, batch.view])))
    scores = (views[:, None] * views).sum(2)
    scores.fill_diagonal_(-torch.inf)
    return F.cross_entropy(scores, torch.arange(len(views)).roll(batch.size))


def hardest_triplets(net, batch, distance):
    apart, is_same = distance(net(batch.x)), batch.y[:, None] == batch.y
    return ((apart * is_same).amax(1) - (apart + 99 * is_same).amin(1) + 0.2).relu().mean()


def barlow_twins(net, batch):
    first, second = ((x - x.mean(0)) / x.std(0) for x in (net(batch.x), net(batch.view)))
    return (first.T @ second / batch.size - torch.eye(WIDTH)).square().mean()


def cox(net, batch):
    risks = net(batch.x)[batch.target[:, 0].argsort(), 0]
    return (risks.logcumsumexp(0) - risks).mean()


def cached(net, batch):
    return by_broadcast(*(net(x).detach().requires_grad_() for x in (batch.x, batch.view)))


def beside_a_head(net, batch):
    features = net.body(batch.x)
    return F.cross_entropy(net.head(features), batch.y) + 0.01 * by_broadcast(features, features)


def without_product(net, batch):
    return by_broadcast(net(batch.x), net(batch.view))


COUPLED = {
    "in-batch negatives": negatives,
    "without a product": without_product,
    "in bfloat16": in_half(without_product),
    "in float16, scaled": in_half(without_product, torch.float16, 2.0**16),
    "a learnt temperature": lambda net, b: contrast(net(b.x), net(b.view), net.scale.exp()),
    "frozen documents": lambda net, b: contrast(net(b.x), b.view),
    "after batch norm": lambda net, b: by_broadcast(net.norm(net(b.x)), net(b.view)),
    "pooled tokens": lambda net, b: by_broadcast(
        net.hidden(b.tokens).mean(1), net.hidden(b.tokens.flip(0)).mean(1)
    ),
    "two views": two_views,
    "cached gradients": cached,
    "beside a head": beside_a_head,
    "hardest triplets": lambda net, b: hardest_triplets(
        net, b, lambda x: (x[:, None] - x).norm(dim=2)
    ),
    "by cdist": lambda net, b: hardest_triplets(net, b, lambda x: torch.cdist(x, x)),
    "Barlow Twins": barlow_twins,
    "Cox": cox,
    "Dice of the batch": lambda net, b: dice(net, b, (0, 1, 2, 3)),
    "Dice by class": lambda net, b: dice(net, b, (0, 2, 3)),
    "a root of the mean": lambda net, b: F.mse_loss(net(b.x), b.target).sqrt(),
    "hardest samples": lambda net, b: entropy(net, b, reduction="none").topk(2).values.mean(),
    "beside CTC": lambda net, b: transcription(net, b) + cox(net, b),
}


def verdicts(loss_of):
    """One of the sizes is that of the outputs, so that the axes look alike."""
    return [couples_samples([loss_of(Net(), Batch(size))], size) for size in (6, WIDTH, 32)]


@pytest.mark.parametrize("name", INDEPENDENT)
def test_a_loss_of_independent_samples_passes(name):
    assert verdicts(INDEPENDENT[name]) == [False] * 3


@pytest.mark.parametrize("name", COUPLED)
def test_a_loss_that_couples_samples_is_found(name):
    assert verdicts(COUPLED[name]) == [True] * 3


@pytest.mark.parametrize(
    ("dims", "is_coupled"), [((0, 1, 2, 3), True), ((0, 2, 3), True), ((2, 3), False)]
)
def test_outputs_beyond_the_limit_get_no_gradient_and_their_totals_still_tell(
    dims, is_coupled, monkeypatch
):
    sizes, finite = [], _coupling._finite
    monkeypatch.setattr(_coupling, "_MOST_VALUES", 1000)
    monkeypatch.setattr(_coupling, "_finite", lambda x: sizes.append(x.numel()) or finite(x))
    assert verdicts(lambda net, batch: dice(net, batch, dims)) == [is_coupled] * 3
    assert 0 < max(sizes) <= 32 * 3


class Once(torch.autograd.Function):
    """As a fused kernel, which reuses what it has saved."""

    @staticmethod
    def forward(context, x):
        context.factor = torch.ones(())
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        return gradient * context.factor.add_(1)


def with_hooks(net, x):
    output = net(x)
    output.retain_grad()
    output.register_hook(lambda gradient: gradient + torch.rand(()))
    return output


def offloaded(net, x):
    store = {}

    def pack(tensor):
        store[key := object()] = tensor
        return key

    with torch.autograd.graph.saved_tensors_hooks(pack, store.pop):
        return net(x).tanh()


def normalized_in_place(net, x):
    output = net.norm(net(x)).clone()
    output[:, :4].tanh_()
    return output


ENCODERS = {
    "hooks": with_hooks,
    "a function of its own": lambda net, x: Once.apply(net(x)),
    "checkpointed": lambda net, x: checkpoint(
        lambda x: net.norm(net(x)).tanh(), x, use_reentrant=False
    ),
    "checkpointed, in place": lambda net, x: checkpoint(
        normalized_in_place, net, x, use_reentrant=False
    ),
    "reentrant": lambda net, x: checkpoint(
        lambda x: net.norm(net(x)), x.requires_grad_(), use_reentrant=True
    ),
    "offloaded": offloaded,
    "compiled": lambda net, x: torch.compile(net, backend="aot_eager")(x),
}


def named(table):
    return [pytest.param(x, marks=[pytest.mark.slow] * (x == "compiled")) for x in table]


@pytest.mark.parametrize("name", named(ENCODERS))
def test_the_check_changes_no_gradient_buffer_or_random_number(name):
    def step(checks):
        net, batch = Net(), Batch(8)
        loss = by_broadcast(*(ENCODERS[name](net, x) for x in (batch.x, batch.view)))
        assert not checks or couples_samples([loss], 8)
        loss.backward()
        gradients = [x.grad for x in net.parameters() if x.grad is not None]
        return copy.deepcopy([gradients, list(net.buffers()), torch.rand(4)])

    torch.testing.assert_close(step(checks=True), step(checks=False), rtol=0, atol=0)


def squares(net, x):
    return net(x).square()


HIDDEN = {
    "a function of its own": lambda net, x: Once.apply(squares(net, x).mean()),
    "its terms": lambda net, x: Once.apply(squares(net, x).mean(1)).mean(),
    "scores of pairs": lambda net, x: Once.apply(net(x) @ net(x).T).logsumexp(1).mean(),
    "checkpointed": lambda net, x: checkpoint(squares, net, x, use_reentrant=False).mean(),
    "reentrant": lambda net, x: checkpoint(
        lambda x: squares(net, x).mean(), x.requires_grad_(), use_reentrant=True
    ),
    "no single number": squares,
    "compiled": lambda net, x: torch.compile(lambda: squares(net, x).mean(), backend="aot_eager")(),
}


@pytest.mark.parametrize("name", named(HIDDEN))
def test_a_loss_that_the_check_cannot_see_is_an_obstacle(name):
    assert loss_obstacle([HIDDEN[name](Net(), Batch(8).x)], 8) is UNSEEN


@pytest.mark.parametrize("name", named(ENCODERS))
def test_a_plain_loss_after_a_model_that_the_check_cannot_see_passes(name):
    batch = Batch(8)
    assert loss_obstacle([F.cross_entropy(ENCODERS[name](Net(), batch.x), batch.y)], 8, []) is None


def test_a_fused_layer_that_gives_each_tokens_term_passes():
    net, batch = Net(), Batch(8)
    assert loss_obstacle([Once.apply(net.hidden(batch.tokens).sum(2).flatten()).mean()], 8) is None


def standard(rewards):
    return (rewards - rewards.mean()) / (rewards.std() + 1e-8)


ADVANTAGES = {
    "standardized": standard,
    "centred": lambda r: r - r.mean().item(),
    "scaled": lambda r: r / r.std(correction=0),
    "in NumPy": lambda r: torch.from_numpy(r.numpy() - np.mean(r.numpy())),
    "in groups": lambda r: (r.view(-1, 4) - r.view(-1, 4).mean(1, keepdim=True)).flatten(),
    "binary": lambda r: standard((r > r.sort().values[4]).float()),
    "softmax": lambda r: r.softmax(0),
    "clipped": lambda r: standard(r).clamp(-1, 1),
    "exponential": lambda r: standard(r).exp(),
    "min-max": lambda r: (r - r.min()) / (r.max() - r.min()),
    "ranks": lambda r: r.argsort().argsort(),
    "the better half": lambda r: r > r.median(),
}


def policy_loss(net, batch, advantages):
    return (F.cross_entropy(net(batch.x), batch.y, reduction="none") * advantages).mean()


@pytest.mark.parametrize("name", ADVANTAGES)
def test_advantages_that_depend_on_the_other_samples_are_an_obstacle(name):
    batch = Batch(12)
    rewards = batch.target[:, 0].exp() + 5
    loss = policy_loss(Net(), batch, ADVANTAGES[name](rewards))
    assert loss_obstacle([loss], 12, [rewards]) in (_coupling.COUPLED, WEIGHTED)


@pytest.mark.parametrize("is_normalized", [False, True])
def test_weights_from_the_loader_pass_unless_it_has_normalized_them(is_normalized):
    batch = Batch(12)
    rewards = batch.target[:, 0].double()
    rewards = standard(rewards) if is_normalized else rewards
    obstacle = loss_obstacle([policy_loss(Net(), batch, rewards.float())], 12, [rewards])
    assert obstacle is (_coupling.COUPLED if is_normalized else None)


def test_normalized_targets_and_tokens_advantages_are_found():
    net, batch = Net(), Batch(12)
    assert couples_samples([F.mse_loss(net(batch.x)[:, 0], standard(batch.target[:, 0]))], 12)
    advantages = batch.target - (batch.target * batch.mask).sum() / batch.mask.sum()
    assert couples_samples([(net(batch.x) * advantages * batch.mask).mean()], 12)


@pytest.fixture
def one_rank():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


@pytest.mark.parametrize("finds_unused", [False, True])
def test_a_loss_is_checked_through_ddp_whatever_else_the_model_returns(one_rank, finds_unused):
    class Encoder(Net):
        def forward(self, x):
            hidden = self.body(x)
            return {"kind": "text", "x": x, "hidden": hidden, "embedding": self.head(hidden)}

    net = nn.parallel.DistributedDataParallel(Encoder(), find_unused_parameters=finds_unused)
    batch = Batch(8)
    first, second = (net(x)["embedding"] for x in (batch.x, batch.view))
    assert couples_samples([by_broadcast(first, second)], 8)
    assert not couples_samples([F.mse_loss(first, second)], 8)


def test_a_check_that_runs_out_of_memory_leaves_the_backward_pass_alone(monkeypatch):
    def run_out(*_):
        raise torch.OutOfMemoryError

    errors = []
    monkeypatch.setattr(log.writing, "tolerated", lambda _, error: errors.append(type(error)))
    monkeypatch.setattr(_coupling, "_one_row_of", run_out)
    loss = cox(net := Net(), Batch(8))
    assert loss_obstacle([loss], 8) is UNSEEN
    assert errors == [torch.OutOfMemoryError]
    loss.backward()
    assert net.head.weight.grad.any()
