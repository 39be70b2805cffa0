"""Data that a joiner lacks cost the first host's user one answer."""

import os
import re
import time

import pytest

from thinwire.hosts._files.bundle import make_bundle
from thinwire.hosts._files.on_demand import Offers
from thinwire.hosts._ranks.lacking import Lacking

FILES = dict.fromkeys(
    [
        *("t.py", "table", "kaggle.json", ".notes", "out/best.pt", "../outside.txt"),
        *("data/speech/raw.arrow", "data/speech/wavs/1.wav", "data/diary/today.txt"),
        *("sets/coco/annotations/all.json", "sets/coco/train2017/1.jpg", "my set/a b.h5"),
    ],
    "1",
)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        ("OSError: Failed to open local file 'table'. Detail: [errno 2]", ["table"]),
        ("Error opening /home/b/thinwire-x-1f/data/speech/raw.arrow: none", ["data/speech"]),
        (r"No such file: 'C:\\b\\thinwire-x-1f\\sets\\coco\\train2017\\1.jpg'", ["sets/coco"]),
        ("can't read (sets/coco/annotations/all.json).", ["sets/coco"]),
        ("nothing matches data/speech/wavs/*.wav", ["data/speech"]),
        ("unable to open: my set/a b.h5", ["my set"]),
        ("can't open out/best.pt", ["out/best.pt"]),
        ("no data found, at t.py:3 in 't.py'", []),
        ("'kaggle.json' '.notes' '../outside.txt' '/etc/passwd' '.' 'out' '*' 'a\0b'", []),
    ],
)
def test_an_error_leads_to_the_data_set_and_to_nothing_private(project, error, expected):
    folder = project(FILES)
    bundle = make_bundle(["t.py"], for_ranks=True)
    began = time.time_ns()
    lacking = Lacking(Offers(bundle, began), bundle, began)
    assert lacking.data_sets(lacking.note_error(error)) == [folder / name for name in expected]


def test_the_list_names_the_large_folders_that_stay(project):
    large = bytes(5 * 10**6)
    project({"t.py": "", "notes/a.txt": "", "sets/own/a": "", "sets/other/a": large})
    project({f"clips/{number}.wav": "" for number in range(200)})
    project(dict.fromkeys(["logs/a", ".git/a", "venv/a", "venv/pyvenv.cfg", "sent/a"], large))
    bundle = make_bundle(["t.py", "sets/own", "sent"], for_ranks=True)
    line = "not sent (a large folder that nothing names; --send adds it): clips, sets/other"
    assert (bundle.remarks, bundle.unsent) == ([line], [])


def at_terminal(test):
    needs_terminal = pytest.mark.skipif(not hasattr(os, "openpty"), reason="needs a terminal")
    return pytest.mark.slow(pytest.mark.distributed(needs_terminal(test)))


RANK = """
import os, sys, time
from thinwire.run._unedited._mailbox import Mailbox
folder = os.path.join(*(name[::-1] for name in ("atad", "hceeps")))
try:
    rows = [open(os.path.join(folder, name)).read() for name in ("raw.arrow", "wavs/1.wav")]
except OSError as error:
    Mailbox.of_rank().tell_error(error)
    sys.exit(1)
print("has read", rows, flush=True)
time.sleep(600 * (os.environ["RANK"] == "0" and not os.path.exists("../go")))
"""

QUESTION = r"Send data/speech \(2 files, 2 B\) to each joiner, and start the script again\?"


def failing(pc, has_terminal=True, prelude=""):
    first, joiner = pc("a", prelude=prelude), pc("b")
    first.write({**FILES, "t.py": RANK, "data/speech/kaggle.json": ""})
    if has_terminal:
        first.open_terminal()
        first.type("y")  # long before the question, so it is no answer
    joiner.join(first.host("t.py"))
    return first, joiner


@at_terminal
def test_after_a_yes_the_joiner_gets_the_folder_and_the_ranks_start_again(pc):
    first, joiner = failing(pc)
    first.wait_for(QUESTION)
    assert not (joiner.received / "data").exists()
    first.write({"../go": ""})
    first.type("y")
    joiner.ends_with(0, "has read ['1', '1']")
    first.ends_with(0, "not sent (a key or token; --send adds it): data/speech/kaggle.json")
    names = [x.name for x in joiner.received.rglob("*") if x.is_file() and x.name[0] != "."]
    assert sorted(names) == ["1.wav", "raw.arrow", "t.py"]
    assert first.output.count("thinwire join tw1") == 1


@at_terminal
def test_a_file_that_rank_0_has_mapped_natively_is_sent_without_a_question(pc):
    first, joiner = pc("a"), pc("b")
    mapping = "rows = mmap.mmap(os.open('elbat'[::-1], os.O_RDONLY), 0, access=mmap.ACCESS_READ)"
    script = re.sub(r"rows = .*", mapping, RANK).replace("rows, flush", "rows[:], flush")
    first.write({**FILES, "t.py": "import mmap" + script.replace("600 *", "2 *")})
    joiner.join(first.host("t.py"))
    joiner.ends_with(0, "has read b'1'")
    first.ends_with(0, "reads that file too")
    names = [x.name for x in joiner.received.rglob("*") if x.is_file() and x.name[0] != "."]
    assert sorted(names) == ["t.py", "table"]


HAS_WORK = """
from thinwire.hosts import first
plain = first._Joiners.gather
def gather(self, own):
    self.store.check = lambda keys: keys == [first.HAS_WORK]
    return plain(self, own)
first._Joiners.gather = gather
"""


@at_terminal
@pytest.mark.parametrize("way", ["the user declines", "no terminal", "work would be lost"])
def test_without_a_yes_nothing_is_sent_and_the_error_gives_the_option(pc, way):
    first, joiner = failing(pc, way != "no terminal", HAS_WORK * (way == "work would be lost"))
    if way == "the user declines":
        first.wait_for(QUESTION)
        first.type("")
    for host in (first, joiner):
        host.ends_with(1, "start the run with --send data/speech/raw.arrow")
    assert ("[y/N]" in first.output) == (way == "the user declines")
    assert not (joiner.received / "data").exists()


@at_terminal
def test_a_bare_join_asks_for_the_invitation(pc):
    first, joiner = pc("a"), pc("b")
    first.write({"t.py": ""})
    invitation = first.host("t.py")
    joiner.start("join", answer=invitation).ends_with(2, "Missing argument")
    joiner.open_terminal()
    joiner.start("join", "--stay").ends_with(2, "paired")
    assert "Paste" not in joiner.output
    joiner.start("join", "--yes").wait_for("Paste the invitation: ")
    joiner.type(f"  thinwire join {invitation}")
    joiner.ends_with(0, "the run has ended well")


TRAINING = """
import os, pathlib, torch, torch.distributed as dist
dist.init_process_group("gloo")
rank = dist.get_rank()
job = sorted(pathlib.Path("jobs").iterdir())[0]
dist.barrier()
if rank == 0:
    job.unlink()
dist.barrier()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(3):
    if step == 1:
        number = float(open(os.path.join("stes"[::-1], "spilc"[::-1], f"{rank}.txt")).read())
    model(torch.ones(2, 1)).sum().backward()
    optimizer.step()
print("rank", rank, "has trained", job.stem, "on", number)
"""


@at_terminal
def test_a_sample_that_is_missed_in_the_training_costs_neither_the_method_nor_a_job(pc):
    first, joiner = pc("a", torch=True), pc("b", torch=True)
    first.write({"t.py": TRAINING, "jobs/a": "", "jobs/b": ""})
    first.write({"sets/clips/0.txt": "5", "sets/clips/1.txt": "7"})
    first.open_terminal()
    joiner.join(first.host("t.py"))
    first.wait_for(r"Send sets \(2 files")
    first.type("yes")
    first.ends_with(0, "rank 0 has trained a on 5.0")
    joiner.ends_with(0, "rank 1 has trained a on 7.0")
    assert "as under torchrun" not in first.output
    assert os.listdir(first.folder / "jobs") == ["b"]
