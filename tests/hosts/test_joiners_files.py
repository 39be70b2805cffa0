"""Ranks on hosts without a common disk gather their results through a folder."""

import pytest

GATHERS = """
import os, shutil, tempfile, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for epoch in (1, 2):
    model(torch.ones(1, 1)).sum().backward()
    optimizer.step()
    folder = [None]
    if rank == 0:
        os.makedirs(".parts", exist_ok=True)
        folder = [os.path.relpath(tempfile.mkdtemp(dir=".parts"))]
    dist.broadcast_object_list(folder)
    torch.save(torch.full([300_000], epoch + rank), f"{folder[0]}/{rank}.pt")  # two pieces
    for name in (f"score{rank}.txt", "same.txt"):
        with open(name, "w") as file:
            file.write(f"{epoch} of {rank}")
    if rank == 1:
        with open("login.yaml", "w") as file:
            file.write("password: made-up")
    dist.barrier()
    if epoch == 2:
        dist.destroy_process_group()  # the joiner's script then ends first
    if rank == 0:
        assert os.path.exists(f"{folder[0]}/1.pt")
        mean = torch.load(f"{folder[0]}/1.pt").double().mean().item()
        print("read", mean, open("score1.txt").read(), open("same.txt").read())
        shutil.rmtree(folder[0])
        try:
            open("login.yaml")
        except PermissionError as error:
            print(error)
    if epoch == 1:
        dist.barrier()
"""


@pytest.mark.slow
@pytest.mark.distributed
def test_rank_0_reads_the_newest_parts_that_a_joiner_has_written_and_keeps_its_own(pc):
    a, b = pc("a", torch=True), pc("b", torch=True)
    a.write({"t.py": GATHERS, "score1.txt": "of an earlier run"})
    b.join(a.host("--method", "ssgd", "t.py"))
    a.ends_with(0, "read 2.0 1 of 1 1 of 0\n")
    assert "read 3.0 2 of 1 2 of 0\n" in a.output
    assert "has written login.yaml, and keeps it" in a.output
    assert not (a.folder / "login.yaml").exists()
    b.ends_with(0, "not sent to the first host (a key or token): login.yaml")
