"""A program for one machine counts all ranks' GPUs, and finds its own under its rank's number."""

import os
import re

import pytest
import standin
from pcs import Pc

pytestmark = pytest.mark.device(standin="4090,4090,3060")

WORK = """
import io, os, threading, standin, torch, torch.distributed as dist, torch.multiprocessing as mp
import multiprocessing
multiprocessing.process.ORIGINAL_DIR = os.getcwd()  # this process is forked from a warm one

def compiled_functions(rank):
    def shifted(x):
        index = torch.cuda.current_device()
        ones = torch.ones(1, device=index).to(torch.accelerator.current_device_index())
        return x + ones * index + 30

    def broken(x):  # the guards of its second half run under the script's own frame
        torch._dynamo.graph_break()
        return shifted(x)

    for function, is_whole in ((shifted, True), (broken, False)):
        function = torch.compile(function, backend="aot_eager", fullgraph=is_whole)
        assert function(torch.zeros(1).cuda()).item() == 30 + rank
        with torch.compiler.set_stance("fail_on_recompile"):
            assert function(torch.zeros(1).cuda()).item() == 30 + rank

def work(rank, size):
    own = torch.device("cuda", rank)
    torch.cuda.set_device(rank)
    torch.cuda.set_device(own)
    if not dist.is_initialized():
        place = {"rank": rank, "world_size": size, "device_id": own}
        dist.init_process_group("nccl", "tcp://localhost:1", **place)
    assert (torch.cuda.device_count(), torch.cuda.current_device()) == (3, rank)
    assert len([torch.cuda.get_device_name(index) for index in range(size)]) == 3
    name, saved = f"cuda:{rank}", io.BytesIO()
    torch.save(torch.ones(1), saved)
    tensors = [
        torch.ones(1).to(rank), torch.ones(1).cuda(rank), torch.ones(1, device=name),
        torch.ones(1).to(device=rank), torch.ones(1).to(name, torch.half), torch.ones(1).cuda(),
        torch.load(io.BytesIO(saved.getvalue()), map_location=name),
    ]
    thread = threading.Thread(target=lambda: tensors.append(torch.ones(1).to(rank)))
    thread.start()
    thread.join()
    assert [x.device for x in tensors] == [torch.device(name)] * 8
    with torch.cuda.device(rank), torch.cuda.stream(torch.cuda.Stream(rank)):
        torch.cuda.synchronize(rank)
    assert torch.cuda.max_memory_allocated(rank)
    with torch.accelerator.device_index(rank):
        assert torch.accelerator.current_device_index() == rank
    for place in (name, rank):
        made = [torch.Generator(place), torch.Stream(device=place), torch.Event(place)]
        assert [x.device.index for x in made[:2]] == [tensors[0].device.index] * 2
        assert all(map(isinstance, made, (torch.Generator, torch.Stream, torch.Event)))
        torch.cuda.set_rng_state(torch.cuda.get_rng_state(place), place)
    if os.environ["COMPILES"]:
        compiled_functions(rank)
    net = torch.nn.Linear(1, 1, bias=False).to(rank)
    torch.nn.init.zeros_(net.weight)
    model = torch.nn.parallel.DistributedDataParallel(net, device_ids=[rank], output_device=rank)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    for _ in range(4):
        optimizer.zero_grad()
        model(torch.full((1, 1), 1.0 + rank)).sum().backward()
        optimizer.step()
    dist.barrier(device_ids=[rank])
    print(f"rank {rank} ends at {net.weight.item():.0f} with GPUs {standin.counts().opened}")
"""

PROGRAMS = {
    "spawn": "mp.spawn(work, (size,), nprocs=size)",
    "only with several": "mp.spawn(work, (size,), nprocs=size) if size > 1 else None",
    "by an installed tool": "work(int(os.environ['LOCAL_RANK']), size) if size == 3 else None",
    "by the variable": "assert size == 3; mp.spawn(work, (size,), nprocs=size)",
    "LOCAL_RANK": "work(int(os.environ['LOCAL_RANK']), size)",
    "RANK": "dist.init_process_group(); dist.barrier(); work(dist.get_rank(), 3)",
    "gloo": "dist.init_process_group('gloo', rank=int(os.environ['LOCAL_RANK'])); "
    "work(dist.get_rank(), 3)",
}


@pytest.mark.parametrize("program", PROGRAMS)
def test_a_host_with_one_gpu_and_one_with_two_look_like_one_machine(tmp_path, monkeypatch, program):
    monkeypatch.setenv("PYTHONPATH", os.path.dirname(standin.__file__), prepend=os.pathsep)
    monkeypatch.setenv("COMPILES", "yes" * (program == "spawn"))
    first, joiner = (Pc(tmp_path, name, torch=True) for name in ("first", "joiner"))
    count = "torch.cuda.device_count()"
    if program == "by the variable":
        count = "len(set(os.getenv('CUDA_VISIBLE_DEVICES').split(',')))"
    if program == "by an installed tool":
        (tmp_path / "site-packages").mkdir()
        (tmp_path / "site-packages/coach.py").write_text(f"import torch\nsize = {count}")
        monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site-packages"), prepend=os.pathsep)
        count = "__import__('coach').size"
    main = f"if __name__ == '__main__':\n    size = {count}\n    {PROGRAMS[program]}"
    first.write({"train.py": WORK + main})
    try:
        options = ("--method", "ssgd", "--processes", 1, "--no-send")
        joiner.write({"train.py": WORK + main})
        invitation = first.host(*options, "train.py", env={"CUDA_VISIBLE_DEVICES": "0"})
        words = ("join", "--yes", "--processes", 2, invitation, "train.py")
        joiner.start(*words, env={"CUDA_VISIBLE_DEVICES": "1,2"})
        first.ends_with(0)
        joiner.ends_with(0)
    finally:
        first.stop()
        joiner.stop()
    ends = re.findall(r"rank (\d) ends at (\S+) with GPUs (\d)", first.output + joiner.output)
    # Each rank has opened only its own GPU. These are bits, by the place in the mark.
    assert sorted(ends) == [("0", "-8", "1"), ("1", "-8", "2"), ("2", "-8", "4")]
    assert first.output.count("starts again") == 1
