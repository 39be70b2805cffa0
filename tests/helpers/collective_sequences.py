"""Random sequences of collectives, waits and synchronizations on two groups, for any backend.

A sequence touches a tensor only where its backend has promised the result. gloo promises it after
that operation's wait, or after a barrier. NCCL also queues a group's operations in order, so one
may read what another will write, and a wait for a later one or for the whole GPU is enough.
"""

import random

import torch
import torch.distributed as dist

KINDS = ("all_reduce", "maximum", "broadcast", "reduce", "scatter", "gather", "all_to_all", "ring")


class Lane:
    """A group, its tensors, and its open operations, each with the indices of its tensors."""

    def __init__(self, group, device, generator, length):
        self.group = group
        self.open = []
        self.tensors = [
            torch.randint(99, (length * dist.get_world_size(),), generator=generator).to(device)
            for _ in range(6)
        ]

    def free(self):
        busy = {index for _, indices in self.open for index in indices}
        return [index for index in range(len(self.tensors)) if index not in busy]

    def start(self, kind, indices, root, async_op):
        x, y = (self.tensors[index] for index in indices)
        rank, size = dist.get_rank(), dist.get_world_size()
        part = y.chunk(size)[0]
        options = {"group": self.group, "async_op": async_op}
        if kind == "all_reduce":
            works = [dist.all_reduce(x, **options)]
        elif kind == "maximum":
            works = [dist.all_reduce(x, dist.ReduceOp.MAX, **options)]
        elif kind == "broadcast":
            works = [dist.broadcast(x, root, **options)]
        elif kind == "reduce" and x.is_cuda:  # gloo spoils the other ranks' tensors
            works = [dist.reduce(x, root, **options)]
        elif kind == "scatter" and x.is_cuda:  # gloo's writes its result only in `wait`
            works = [dist.reduce_scatter_tensor(part, x, **options)]
        elif kind == "gather":
            works = [dist.all_gather(list(x.chunk(size)), part, **options)]
        elif kind == "ring":
            send = dist.P2POp(dist.isend, x, (rank + 1) % size, self.group)
            receive = dist.P2POp(dist.irecv, y, (rank - 1) % size, self.group)
            works = dist.batch_isend_irecv([send, receive])
        else:
            works = [dist.all_to_all_single(y, x, **options)]
        if works != [None]:
            self.open.append((works, indices))

    def wait(self, number):
        for work in self.open[number][0]:
            work.wait()
        del self.open[0 if self.tensors[0].is_cuda else number : number + 1]

    def wait_for_all(self):
        while self.open:
            self.wait(len(self.open) - 1)


def _start_some(lanes, rng, is_nccl):
    """Each rank may take the groups in another order."""
    calls = []
    for lane in lanes:
        calls.append([])
        usable = list(range(6)) if is_nccl else lane.free()
        for _ in range(rng.randrange(4)):
            if len(usable) >= 2:
                indices = rng.sample(usable, 2)
                usable = [x for x in usable if is_nccl or x not in indices]
                calls[-1].append((rng.choice(KINDS), indices, rng.randrange(dist.get_world_size())))
    order = -1 if dist.get_rank() % 2 else 1
    for lane, own in list(zip(lanes, calls, strict=True))[::order]:
        for call in own:
            lane.start(*call, async_op=True)


def values_of(seed, groups, device):
    """Run one sequence, and return all that this rank has read."""
    rng = random.Random(seed)
    generator = torch.Generator().manual_seed(100 * seed + dist.get_rank())
    lanes = [Lane(group, device, generator, rng.choice([1, 3, 1500])) for group in groups]
    is_nccl = device == "cuda"
    seen = []
    for _ in range(25):
        lane = rng.choice(lanes)
        action = rng.choice(["start", "start", "block", "wait", "wait", "barrier", "synchronize"])
        if action == "start":
            _start_some(lanes, rng, is_nccl)
        elif action == "block" and len(lane.free()) >= 2:
            if is_nccl:  # it runs on the caller's stream, which the stand-in lets overtake NCCL's
                lane.wait_for_all()
            lane.start(rng.choice(KINDS), rng.sample(lane.free(), 2), 0, async_op=False)
        elif action == "wait" and lane.open:
            lane.wait(rng.randrange(len(lane.open)))
        elif action == "barrier" and not is_nccl:
            dist.barrier(lane.group)
            lane.open = [(works, x) for works, x in lane.open if len(works) > 1]  # the messages
        elif action == "synchronize" and is_nccl:
            torch.cuda.synchronize()
            for lane in lanes:
                lane.open = []
        for index in lane.free():
            x = lane.tensors[index].add_(dist.get_rank()).remainder_(1009)
            seen.append(x.clone())
    for lane in lanes:
        lane.wait_for_all()
        seen += lane.tensors
    return [hash(tuple(x.tolist())) for x in seen]


def values_by_seed(seeds, device):
    """Those of each sequence, on the default group and a second one."""
    groups = [dist.group.WORLD, dist.new_group()]
    for group in groups:  # NCCL connects in the first collective, which therefore blocks
        dist.all_reduce(torch.zeros(1, device=device), group=group)
    return [values_of(seed, groups, device) for seed in seeds]
