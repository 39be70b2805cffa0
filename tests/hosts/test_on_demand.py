"""A joiner's script finds and opens the first host's checkpoints. Both sides run in this process,
and each test's body plays that script."""

import contextlib
import glob
import os
import re
import shutil
from pathlib import Path

import pytest
import torch

from thinwire._base import clock
from thinwire.hosts._files import on_demand
from thinwire.hosts._files.bundle import make_bundle
from thinwire.hosts._files.leftovers import leftovers_in, removed_here
from thinwire.run._unedited import _fetching
from thinwire.run._unedited._fetching import FirstHostsFiles
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited._questions import ask
from thinwire.run._unedited._requests import ADVICE, RECEIVED, Layout


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


class Run:
    def __init__(self, first, tmp_path, stack):
        self.first = first
        self.joiner = tmp_path / "joiner"
        self.joiner.mkdir()
        self.store = torch.distributed.HashStore()
        self.mailbox = Mailbox(str(tmp_path))
        self.stack = stack

    def start(self, *arguments, own=None, sends=True, is_users=False, top=None):
        bundle = make_bundle(["t.py", *arguments], files=sends, for_ranks=True)
        self.stack.enter_context(on_demand.answering(self.store, bundle, print))
        write(self.joiner, (own or {}) | ({} if is_users else {RECEIVED: "[]"}))
        for name in own or ():
            os.utime(self.joiner / name, (1, 1))
        for name in bundle.folders:
            (self.joiner / name).mkdir(parents=True, exist_ok=True)
        os.chdir(self.joiner)
        layout = Layout(top or str(self.first), 0)
        self.files = FirstHostsFiles(lambda: self.store, layout, self.mailbox)
        self.stack.enter_context(self.files.install())
        return bundle

    def save(self, files):
        """Rank 0 writes. The file system's clock may lag behind the launcher's."""
        write(self.first, files)
        for name in files:
            later = os.stat(self.first / name).st_mtime + 1
            os.utime(self.first / name, (later, later))

    def end(self):
        """Returns what the joiner's folder holds afterwards."""
        self.stack.close()
        paths = (path for path in self.joiner.rglob("*") if path.name != RECEIVED)
        return sorted(x.relative_to(self.joiner).as_posix() for x in paths if x.is_file())


@pytest.fixture
def run(project, tmp_path, monkeypatch):
    monkeypatch.setattr(on_demand, "PIECE", 4)
    with contextlib.ExitStack() as stack:
        yield Run(project({"t.py": ""}), tmp_path, stack)


@pytest.mark.parametrize(
    "newest",
    [
        lambda: "out/" + max(os.listdir("out"), key=lambda x: x.endswith("pt") and len(x)),
        lambda: max(glob.glob("*/*.pt"), key=os.path.getmtime),
        lambda: max(Path("out").glob("*.pt"), key=lambda path: path.stat().st_size),
        lambda: max((x for x in os.scandir("out")), key=lambda entry: entry.stat().st_mtime),
        lambda: next(x for n in range(99, 0, -1) if os.path.isfile(x := f"out/e{n}.pt")),
        lambda: "out/" + Path("out/latest").read_text(),
    ],
)
def test_only_the_checkpoint_that_the_script_chooses_is_sent(run, newest):
    write(run.first, {"out/latest": "e10.pt", "out/e9.pt": "nine", "out/e10.pt": "the tenth"})
    for moment, name in enumerate(["latest", "e9.pt", "e10.pt"]):
        os.utime(run.first / "out" / name, (moment, moment))
    run.start()
    assert Path(newest()).read_text() == "the tenth"
    assert [name for name in run.end() if name.endswith("pt")] == ["out/e10.pt"]


def test_an_output_folder_outside_the_project_is_found_only_if_the_command_names_it(run):
    write(run.first.parent, {"far/out/step-5/model.pt": "five", "near/model.pt": "other"})
    folder = run.start("--output_dir", "../far/out").command[-1]
    assert [Path(x).read_text() for x in glob.glob(f"{folder}/*/*.pt")] == ["five"]
    with pytest.raises(FileNotFoundError):
        Path("elsewhere/up1/near/model.pt").read_text()


def test_an_outdated_copy_is_replaced_and_this_hosts_own_file_is_not(run):
    write(run.first, {"last.ckpt": "step 8", "best.pt": "old"})
    run.start(own={"last.ckpt": "step 4", "best.pt": "old"})
    assert Path("last.ckpt").read_text() == "step 8"
    run.files.on_training()
    Path("own.pt").write_text("rank 1")
    for text in ("epoch 1", "stripped"):
        run.save({"best.pt": text, "own.pt": "rank 0"})
        assert [Path(name).read_text() for name in ("best.pt", "own.pt")] == [text, "rank 1"]


def test_a_file_that_rank_0_writes_for_all_is_fetched_also_before_the_training(run):
    write(run.first, {"vocab.txt": "old"})
    run.start(own={"vocab.txt": "old"})
    run.save({"vocab.txt": "new", "split.csv": "1"})
    assert [Path(name).read_text() for name in ("vocab.txt", "split.csv")] == ["new", "1"]


def test_new_files_are_shown_from_the_training_on_and_go_when_rank_0_removes_them(run):
    run.start()
    run.save({"cache/0.pt": "half built", "out/best_1.pt": "1"})
    assert not os.path.exists("cache")
    run.files.on_training()
    assert glob.glob("out/best_*") == [os.path.join("out", "best_1.pt")]
    (run.first / "out/best_1.pt").unlink()
    run.save({"out/best_2.pt": "2"})
    assert [Path(name).read_text() for name in glob.glob("out/best_*")] == ["2"]


def test_a_checkpoints_folder_goes_when_rank_0_removes_it_but_this_hosts_own_part_stays(run):
    def metadata():
        folders = sorted(Path("out").iterdir())
        return [x.read_text() for f in folders for x in f.iterdir() if x.suffix == ".yaml"]

    write(run.first, {"out/1/net.ckpt": "", "out/1/meta.yaml": "1"})
    os.utime(run.first / "out/1/meta.yaml", (1, 1))
    run.start(own={"out/1/meta.yaml": "1"})  # the copy of an earlier run
    run.files.on_training()
    assert metadata() == ["1"]
    for epoch in (2, 3):
        for _ in range(40):  # so that the next question would have to wait
            metadata()
        run.save({f"out/{epoch}/net.ckpt": "", f"out/{epoch}/meta.yaml": str(epoch)})
        shutil.rmtree(run.first / f"out/{epoch - 1}")
        Path(f"out/{epoch}/own.txt").write_text("rank 1")
        assert metadata() == [str(epoch)]
    assert not (run.joiner / "out/1").exists()
    assert run.end() == ["out/2/own.txt", "out/3/meta.yaml", "out/3/own.txt"]


@pytest.mark.parametrize(
    ("top", "folder"),
    [
        ("/no/such/home", "/no/such/home/out/"),
        ("/no/such/home", "C:/no/such/home/out/"),  # as fsspec makes it on Windows
        ("C:\\Users\\me", "C:\\Users\\me\\out\\"),
        ("C:\\Users\\me", "C:/Users/me/out/"),
        ("C:\\Users\\me", "{here}/C:\\Users\\me\\out\\"),  # and as it does on Linux
        ("\\\\server\\me", "\\\\server\\me\\out\\"),
    ],
)
def test_rank_0s_absolute_path_leads_to_the_joiners_copy(run, top, folder):
    write(run.first, {"out/best.ckpt": "best"})
    run.start(top=top)
    folder = folder.format(here=run.joiner)
    assert os.path.exists(folder + "best.ckpt")
    assert Path(folder + "best.ckpt").read_text() == "best"
    Path(folder + "rank1.txt").write_text("own")
    assert run.end() == ["out/best.ckpt", "out/rank1.txt"]


def test_a_joiner_inside_the_first_hosts_folder_finds_a_file_by_its_own_path(run):
    write(run.first, {"out/best.ckpt": "best"})
    run.start(top=str(run.joiner.parent))
    assert (run.joiner / "out/best.ckpt").read_text() == "best"


def test_a_checkpoint_is_found_where_exists_does_not_call_stat(run, monkeypatch):
    monkeypatch.setattr(os.path, "exists", lambda path: os.access(path, os.F_OK))  # as on Windows
    write(run.first, {"out/best.ckpt": "best"})
    run.start()
    assert os.path.exists("out/best.ckpt")
    run.end()


def test_safetensors_are_fetched_although_native_code_opens_them(run):
    safetensors = pytest.importorskip("safetensors.torch")
    safetensors.save_file({"w": torch.ones(1)}, run.first / "best.safetensors")
    run.start()
    assert safetensors.load_file("best.safetensors")["w"].item() == 1


def test_a_saved_tokenizer_is_whole_once_found_and_the_hubs_cache_stays(run):
    names = ["out/model.safetensors", "out/tokenizer.json", "hf/models--gpt2/model.safetensors"]
    write(run.first, dict.fromkeys(names, "{}"))
    run.start("--cache_dir", "hf")
    assert [os.path.isfile(name) for name in names] == [True, True, False]
    assert run.end() == ["out/tokenizer.json"]


@pytest.mark.parametrize("name", ["notes.txt", "out/kaggle.json", "clips/1.wav"])
def test_anything_else_stays_and_is_named_with_send(run, name):
    write(run.first, {"out/model.pt": "1", name: "{}", "out/.env": "", "diary.txt": ""})
    run.start()
    assert (sorted(os.listdir()), os.listdir("out")) == ([RECEIVED, "out"], ["model.pt"])
    for unsent in (name, "out/.env", "nowhere.txt"):
        with pytest.raises(FileNotFoundError):
            Path(unsent).read_text()
    assert run.mailbox.advice.read().endswith(f"start the run with --send {name}")
    assert run.store.get(ADVICE).decode() == run.mailbox.advice.read()
    assert run.end() == []


def test_data_that_the_code_names_outside_the_project_is_named_too(run):
    write(run.first, {"t.py": "glob('../corpus/*')", "../corpus/a.txt": ""})
    run.start()
    assert re.search("corpus.* outside the working folder", run.store.get(ADVICE).decode())


def test_no_send_holds_and_a_stale_file_is_pointed_out(run, capsys):
    write(run.first, {"out/e1.pt": "1"})
    run.start(sends=False, is_users=True, own={"best.pt": "stale"})
    assert glob.glob("out/*") == []
    assert "With --no-send, joiners don't get out." in run.mailbox.advice.read()
    run.files.on_training()
    run.save({"best.pt": "new"})
    assert Path("best.pt").read_text() == "stale"
    assert "the first host has written best.pt, but --no-send" in capsys.readouterr().err


def test_a_users_own_folder_gets_only_new_files_and_loses_none(run):
    write(run.first, {"data/0.pt": "theirs", "data/1.pt": "theirs"})
    run.start(is_users=True, own={"data/0.pt": "mine", "best.pt": "mine"})
    run.files.on_training()
    assert [Path(name).read_text() for name in glob.glob("data/*")] == ["mine"]
    run.save({"best.pt": "new"})
    assert Path("best.pt").read_text() == "new"
    assert (run.joiner / run.end()[0]).read_text() == "mine"


def test_a_loop_that_looks_for_files_seldom_asks(run):
    run.start(own={f"models/state{number}.pt": "1" for number in range(300)})
    for _ in range(2):
        for number in range(300):
            assert Path(f"models/state{number}.pt").read_text() == "1"
            assert not os.path.exists(f"labels/{number}.txt")
        run.files.on_training()
    assert run.store.add("thinwire/files/count", 0) < 100


def test_the_wait_for_an_answer_is_no_part_of_a_step(run, monkeypatch):
    """nanoGPT opens its data in each step. On a slow link, `auto` took the joiner for slower."""
    elapsed = [0]

    def ask_slowly(*question):
        elapsed[0] += 10**9
        return ask(*question)

    run.start(own={"data/train.bin": "1"})
    run.files.on_training()
    monkeypatch.setattr(_fetching, "ask", ask_slowly)
    monkeypatch.setattr(clock, "perf_counter_ns", lambda: elapsed[0])
    monkeypatch.setattr(clock, "_state", (0, None))
    assert Path("data/train.bin").read_text() == "1"
    assert elapsed[0] > 0
    assert clock.now() == 0


def test_shutil_still_copies_a_files_status(run):
    run.start(own={"a.txt": "a"})
    shutil.copy2("a.txt", "b.txt", follow_symlinks=False)
    assert os.stat in os.supports_follow_symlinks
    assert os.stat("b.txt").st_mtime == 1


def test_another_runs_checkpoint_of_the_same_name_is_set_aside(project, tmp_path):
    first = project({f"checkpoint-{n}/model.safetensors": "new" for n in (1, 2, 3)})
    own = {"checkpoint-1/model.safetensors": "old", "checkpoint-2/model.safetensors": "new"}
    write(tmp_path / "joiner", own | {"checkpoint-3/thinwire_1.pt": "own"})
    leftovers = leftovers_in(tmp_path / "joiner", [])
    assert [leftovers[index].name for index in removed_here(leftovers, first)] == ["checkpoint-1"]
