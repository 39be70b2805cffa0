"""All hosts see one folder. Their launchers run in this process, and a test's body plays the script
of each rank in turn."""

import contextlib
import functools
import glob
import os
import random
import re
import shutil
import socket
import sqlite3
import subprocess
import sys
import threading
import time
import types
from collections import defaultdict
from pathlib import Path

import msgspec
import numpy as np
import pytest

from thinwire._base import clock
from thinwire._base.system import opened
from thinwire.hosts._files import changes, disk, hub, sending, spoke, transfers
from thinwire.hosts._files import folder as launchers
from thinwire.hosts._files.bundle import make_bundle
from thinwire.hosts._files.leftovers import leftovers_in, removed_here
from thinwire.hosts._files.on_demand import Offers
from thinwire.run._unedited._mailbox import Mailbox
from thinwire.run._unedited.one_folder import _requests as requests
from thinwire.run._unedited.one_folder._one_folder import OneFolder
from thinwire.run._unedited.one_folder._requests import RECEIVED, UnavailableError


def write(folder, files):
    for name, text in files.items():
        Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
        Path(folder, name).write_text(text)


class Asleep(threading.local):
    """A rank hears only of the calls that are made in its name."""

    is_inside = True


class Run:
    def __init__(self, first, tmp_path, stack):
        self.first = first
        self.tops = [first, tmp_path / "b", tmp_path / "c"]
        self.joiner = self.tops[1]
        self.mailboxes = [Mailbox(str(tmp_path / f"mailbox{host}")) for host in range(3)]
        self.lines = []
        self.ranks = []
        self.lost = []
        self.stack = stack

    def start(self, *arguments, own=None, sends=True, is_users=False, top=None, trains=True):
        bundle = make_bundle(["t.py", *arguments], files=sends, for_ranks=True)
        names = ["a", "b", "c"]
        self.hub = hub.FirstHostsFolder(Offers(bundle, time.time_ns()), names, self.lines.append)
        self.hub.first_runs = lambda: False  # or it would hold a joiner's requests
        self.folders = [self.hub]
        for host in (1, 2):
            self.tops[host].mkdir(exist_ok=True)
            write(self.tops[host], (own or {}) | ({} if is_users else {RECEIVED: "[]"}))
            for name in bundle.folders:
                (self.tops[host] / name).mkdir(parents=True, exist_ok=True)
            place = self.tops[host], host, names, self.lines.append, top or str(self.first)
            self.folders.append(spoke.JoinersFolder(*place, self._call))
        for host, (folder, mailbox) in enumerate(zip(self.folders, self.mailboxes, strict=True)):
            os.mkdir(mailbox.folder)
            folder.pids = [os.getpid()]
            text = folder.open(mailbox, range(host, host + 1))[requests.SETUP]
            self.stack.callback(folder.close)
            self.ranks.append(OneFolder(msgspec.json.decode(text, type=requests.Setup), host))
        self.scripts = self.stack.enter_context(contextlib.ExitStack())
        for rank in self.ranks:
            rank._thread = Asleep()
            self.scripts.enter_context(rank.install())
        if trains:
            self.train()
        return bundle

    def _call(self):
        ours, theirs = socket.socketpair()

        def serve():
            with theirs, contextlib.suppress(OSError):
                self.hub.serve(theirs)

        threading.Thread(target=serve, daemon=True).start()
        return ours

    def train(self):
        for mailbox in self.mailboxes:
            mailbox.started.write()

    @contextlib.contextmanager
    def __call__(self, rank):
        """Within, the test is that rank's script."""
        self.ranks[rank]._thread.is_inside = False
        try:
            with contextlib.chdir(self.tops[rank]):
                yield
        finally:
            self.ranks[rank]._thread.is_inside = True

    def on_all(self, script):
        results = []
        for rank in range(3):
            with self(rank):
                results.append(script())
        return results

    def barrier(self, is_rare=True):
        """Without `is_rare`, it is any collective of a step."""

        def around(inner, rank):
            rank._barriers = requests.Rarity()
            return lambda: rank._around_meeting(inner, True, is_rare)

        functools.reduce(around, [x for x in self.ranks if x not in self.lost], lambda: None)()

    def lose(self, host):
        self.lost.append(self.ranks[host])
        self.hub.drop(host)

    def natively(self, name):
        """What each host's disk gives a reader that doesn't ask. None for an error."""
        texts = []
        for top in self.tops:
            texts.append(None)
            with contextlib.suppress(IsADirectoryError, PermissionError):
                texts[-1] = (top / name).read_text()
        return texts

    def finish(self, *hosts):
        for host in hosts or (1, 2):
            while not self.folders[host].finish():
                time.sleep(0.001)

    def end(self, host=1):
        """Returns the files that a host's folder holds afterwards."""
        self.stack.close()
        top = self.tops[host]
        paths = (x for x in top.rglob("*") if x.is_file() and x.name not in (RECEIVED, "t.py"))
        return sorted(path.relative_to(top).as_posix() for path in paths)

    @property
    def advice(self):
        return self.mailboxes[1].advice.read()


@pytest.fixture
def run(project, tmp_path, monkeypatch):
    monkeypatch.setattr(transfers, "PIECE", 64)
    monkeypatch.setattr(transfers, "_AT_REST", 0.0)
    with contextlib.ExitStack() as stack:
        yield Run(project({"t.py": ""}), tmp_path, stack)


@pytest.fixture
def lazy(monkeypatch):
    """Each file counts as large, so it travels only when it is used."""
    monkeypatch.setattr(
        launchers.Folder, "_may_come_unasked", lambda self, x: x.name in self._rivals
    )


@pytest.fixture(params=["small", "large"])
def sizes(request):
    if request.param == "large":
        request.getfixturevalue("lazy")


@pytest.fixture(params=["notified", "scanned"])
def systems(request, monkeypatch):
    """Only Linux tells of changes."""
    if request.param == "scanned":
        monkeypatch.setattr(opened.kind, "linux_function", lambda _: None)


@pytest.fixture
def trips(monkeypatch):
    """The requests between launchers."""
    kinds = []
    ask = changes.Peer.ask

    def count(peer, *request):
        kinds.append(request[0])
        return ask(peer, *request)

    monkeypatch.setattr(changes.Peer, "ask", count)
    return kinds


def text_of(name):
    return lambda: Path(name).read_text()


# What the ranks write.


SEEDS = int(os.environ.get("FOLDER_SEEDS", 3))
"""FOLDER_SEEDS=200 draws more."""


def play(run, disk, seed, may_be_blind=False):
    """Make one seed's changes on the hosts and on one disk, and compare what the ranks see."""
    import drawn_files

    rng = random.Random(seed)
    disk.mkdir(parents=True)
    with run(0):
        os.mkdir(top := Path(str(seed)))
    for _ in range(10):
        run.barrier()
        for rank, step in drawn_files.draw_changes(rng, disk, may_be_blind):
            step(disk)
            with run(rank):
                step(top)
        run.barrier()
        for path in disk.rglob("*.txt"):
            if path.is_file() and not may_be_blind:
                texts = run.natively(top / path.relative_to(disk))
                assert set(texts) <= {path.read_text(), None}, (seed, path)
        for rank, look in drawn_files.draw_looks(rng, disk):
            with run(rank):
                seen = look(top)
            assert seen == look(disk), (seed, rank, look)


@pytest.mark.slow
@pytest.mark.parametrize("trains", [False, True])
def test_drawn_changes_look_on_all_hosts_as_on_one_disk(run, tmp_path, systems, sizes, trains):
    pytest.importorskip("safetensors")
    import drawn_files

    run.start(trains=trains)
    for seed in range(SEEDS):
        play(run, disk := tmp_path / "disk" / str(seed), seed)
    run.finish()
    assert run.hub.shortfall() == ""
    run.end()
    if trains:  # what a joiner prepares before that replaces only the files that rank 0 reads
        assert drawn_files.everything(run.first / str(seed)) == drawn_files.everything(disk)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(SEEDS))
def test_drawn_changes_of_an_unknown_author_look_so_too_or_stop_the_run(run, tmp_path, sizes, seed):
    pytest.importorskip("safetensors")
    run.start()
    with contextlib.suppress(UnavailableError, IsADirectoryError, subprocess.CalledProcessError):
        play(run, tmp_path / "disk", seed, may_be_blind=True)


@pytest.mark.parametrize("writer", [0, 1])
def test_a_file_that_stays_open_or_mapped_is_current_after_each_collective(run, systems, writer):
    run.start()
    with run(writer):
        log = run.scripts.enter_context(Path("log.txt").open("w"))  # noqa: SIM115
        values = np.memmap("values.dat", np.uint8, "w+", shape=1)
    for step in (1, 2, 3):
        print(step, end="", file=log, flush=True)
        values[0] = step
        run.barrier(is_rare=False)
        assert run.on_all(text_of("log.txt")) == ["123"[:step]] * 3
        assert run.on_all(lambda: np.fromfile("values.dat", np.uint8)[0]) == [step] * 3


def test_logs_that_no_other_host_reads_and_files_that_none_changes_cost_no_request(run, trips):
    run.start(own={"data/train.bin": "1"})
    for step in range(30):
        if step == 25:  # the first few travel
            trips.clear()
        for rank in range(3):
            with run(rank):
                Path(f"state{rank}.json").write_text(str(step))
                for name in (f"log{rank}.txt", "common.txt"):
                    with open(name, "a") as file:
                        file.write(str(rank))
                assert not os.path.exists(f"labels/{step}.txt")
                assert not rank or Path("data/train.bin").read_text() == "1"
        run.barrier(is_rare=False)
    assert trips == []
    run.finish()
    run.end()
    texts = [(run.first / name).read_text() for name in ("state2.json", "log1.txt", "common.txt")]
    assert texts[:2] == ["29", "1" * 30]
    assert (sorted(texts[2]), run.lines) == (sorted("012" * 30), [])


def test_many_rewritten_samples_come_in_few_requests(run, sizes, trips):
    names = [f"labels/{number}.txt" for number in range(60)]
    run.start(own=dict.fromkeys(names, "0"))
    with run(0):
        write(".", dict.fromkeys(names, "10"))
    run.barrier()
    with run(1):
        assert {Path(name).read_text() for name in names} == {"10"}
    assert trips.count("describe") < 12


def test_what_travels_unasked_is_limited_by_the_links_speed(run):
    run.start()
    run.folders[1]._rate = 500 / transfers.QUICK
    with run(0):
        write(".", {f"{size}.txt": "1" * size for size in (100, 300, 400)})
    run.barrier()
    assert [(run.joiner / f"{size}.txt").is_file() for size in (100, 300, 400)] == [1, 1, 0]


def test_hosts_that_each_build_a_cache_keep_their_own(run):
    run.start(trains=False)
    for rank in range(3):
        with run(rank):
            assert not os.path.exists("cache")
            write("cache", {"0.pt": f"of {rank}"})
        run.folders[rank].flush()
    run.barrier()
    assert run.on_all(text_of("cache/0.pt")) == ["of 0", "of 1", "of 2"]


def test_a_collective_does_not_show_what_a_faster_host_has_made_after_it(run):
    def faster():
        run.ranks[0].meet(lambda: None)
        with run(0):
            os.mkdir("experiment")
        run.hub.flush()

    run.start()
    run.ranks[1].meet(faster)
    with run(1):
        os.mkdir("experiment")
    assert (run.joiner / "experiment").is_dir()


def test_each_host_may_save_rename_and_remove_its_own_checkpoints(run, systems):
    run.start()
    for epoch in (1, 2):
        for rank in range(3):
            with run(rank):
                write("tmp", {"model.pt": f"{epoch} of {rank}"})
                os.rename("tmp", f"epoch{epoch}")
                if epoch == 2:
                    shutil.rmtree("epoch1")
            run.folders[rank].flush()
        run.barrier()
    assert run.on_all(text_of("epoch2/model.pt")) == ["2 of 0", "2 of 1", "2 of 2"]
    assert run.on_all(lambda: glob.glob("*/")) == [[f"epoch2{os.sep}"]] * 3


@pytest.mark.parametrize("trains", [False, True])
def test_a_script_may_wait_for_a_file_in_place_of_a_collective(run, trains):
    run.start(trains=trains)
    with run(1):
        Path("done").touch()
    run.folders[1].flush()
    with run(2):
        assert any(os.path.exists("done") for _ in range(1 if trains else 10))


def test_a_file_that_changes_on_its_way_arrives_in_one_version(run, lazy, monkeypatch):
    run.start()
    with run(1):
        Path("part.txt").write_text("a" * 200)
    run.barrier()
    piece = launchers.Folder.piece

    def rewriting(folder, owner, name, offset):
        if not rewritten:
            rewritten.append((run.joiner / name).write_text("b" * 200))
        return piece(folder, owner, name, offset)

    rewritten = []
    monkeypatch.setattr(launchers.Folder, "_ask_about", lambda _, __, kind, *x: (
        rewriting(run.folders[1], *x) if kind == "piece" else run.hub._ask_owner(1, kind, *x)
    ))  # fmt: skip
    with run(0):
        assert Path("part.txt").read_text() == "b" * 200


def test_a_joiner_that_is_done_has_handed_its_results_to_late_readers(run, sizes):
    write(run.first, {"score1.txt": "of the last run"})
    run.start()
    with run(1):
        Path("score1.txt").write_text("new")
    run.barrier()
    run.finish(1)
    run.folders[1].close()
    for rank in (0, 2):
        with run(rank):
            assert Path("score1.txt").read_text() == "new"
    assert [(run.first / x).read_text() for x in run.end(0)] == ["of the last run", "new"]
    assert run.folders[1].only_here == []


def test_a_lost_joiners_file_is_named_and_its_older_version_is_never_read(run, lazy):
    write(run.first, {"out/part1.txt": "of the last run"})
    run.start()
    with run(1):
        write("out", {"part1.txt": "new", "more1.txt": "new"})
    run.barrier()
    run.hub.drop(1)
    with run(0), pytest.raises(UnavailableError, match=r"current out/part1\.txt from b: b is gone"):
        Path("out/part1.txt").read_text()
    (aside,) = run.end(0)
    assert (run.first / aside).read_text() == "of the last run"
    assert f"out/more1.txt, out/part1.txt. b has its version in {run.joiner}" in run.lines[1]


@pytest.mark.parametrize("trains", [False, True])
def test_a_joiners_result_reaches_an_output_folder_outside_the_project(run, trains):
    here = run.first.parent / "far"
    far = run.start("--output_dir", str(here), trains=trains).command[-1]
    with run(1):
        write(far, {"parts/1.txt": "1", "unread.txt": "2"})
    run.barrier()
    with run(0):
        assert [path.read_text() for path in here.glob("parts/*")] == ["1"]
    run.finish()
    assert (run.end(0), run.lines, (here / "unread.txt").read_text()) == ([], [], "2")
    assert os.listdir(run.first) == ["t.py"]


@pytest.mark.parametrize("trains", [False, True])
def test_a_joiners_result_in_another_named_folder_outside_the_project_is_named(run, trains):
    far = run.start("--data", str(run.first.parent / "far"), trains=trains).command[-1]
    with run(1):
        write(far, {"part1.txt": "1"})
    run.barrier()
    run.finish()
    run.end()
    where = f"b has its version in {run.joiner}"
    assert run.lines == [f"this machine lacks the current {far}/part1.txt. {where}"]


def test_what_a_joiner_writes_to_a_fixed_path_outside_the_project_is_named(run, monkeypatch):
    far = run.first.parent / "far"
    run.start(trains=False)
    with run(1):
        write(far, {"prepared.bin": ""})
        time.sleep(0.02)
    run.train()
    with run(1):
        write(far, dict.fromkeys(["a.txt", "tmp", "common/d.txt", ".hub/e"], "1"))
        os.rename(far / "tmp", far / "b.txt")
        np.save(far / "c.npy", 1)
        Path(os.devnull).write_text("")
    results = run.folders[1]._results_outside()
    monkeypatch.setattr(run.folders[1], "_results_outside", lambda: results)
    for path in far.glob("*.*"):  # the first host has other files there, apart from a common disk
        os.utime(path, (1, 1))
    run.finish()
    run.end()
    paths = ", ".join(str(far / name) for name in ("a.txt", "b.txt", "c.npy"))
    assert run.lines == [f"b has written outside the working folder, so only b has {paths}"]


@pytest.mark.parametrize("limit", [0, 100])
def test_the_first_hosts_log_names_each_file_that_travels(run, monkeypatch, limit):
    records = []
    monkeypatch.setattr(sending, "_WORTH_A_LINE", limit)
    monkeypatch.setattr(sending.log, "note", records.append)
    run.start()
    for rank in (0, 1):
        with run(rank):
            Path(f"{rank}f3a9c1e77b24d05f3a9c1e77.bin").write_text("1")
    run.barrier()
    run.on_all(text_of("0f3a9c1e77b24d05f3a9c1e77.bin"))
    run.finish()
    assert "sending 0f3a9c1e77b24d05f3a9c1e77.bin, 1 B, to c" in records
    assert "received 1f3a9c1e77b24d05f3a9c1e77.bin, 1 B, from b" in records


def test_a_file_for_which_the_disk_has_no_room_is_there_and_stops_its_reader(
    run, lazy, monkeypatch
):
    def full(*_):
        raise OSError("No space left on device")

    run.start()
    with run(1):
        Path("part.txt").write_text("1")
    run.barrier()
    monkeypatch.setattr(run.hub, "_download", full)
    with run(0):
        assert os.path.exists("part.txt")
        with pytest.raises(UnavailableError, match=r"part\.txt from b: No space"):
            Path("part.txt").read_text()
    run.finish()
    assert re.search(rf"part\.txt from b: No space.* in {run.joiner}", run.hub.shortfall())
    assert run.folders[1].only_here == ["part.txt"]


def test_lines_that_a_joiner_appends_to_a_file_that_it_lacks_go_behind_the_older_ones(run):
    write(run.first, {"scores1.txt": "old\n"})
    run.start()
    with run(1), open("scores1.txt", "a") as file:
        file.write("new\n")
    run.barrier()
    with run(1), pytest.raises(UnavailableError, match="nothing shows"):
        Path("scores1.txt").read_text()
    assert run.on_all(text_of("scores1.txt")) == ["old\nnew\n"] * 3
    run.finish()
    run.end()
    assert (run.first / "scores1.txt").read_text() == "old\nnew\n"


def test_what_a_joiner_prepares_before_the_training_destroys_nothing_on_the_first_host(run):
    write(run.first, {"data/read.txt": "mine", "data/unread.txt": "mine", "data/other.txt": "mine"})
    run.start(trains=False)
    with run(1):
        os.makedirs("data", exist_ok=True)
        shutil.rmtree("data")
        write("data", {"read.txt": "theirs", "unread.txt": "theirs"})
    run.barrier()
    with run(0):
        assert Path("data/read.txt").read_text() == "theirs"
    run.train()
    run.finish()
    assert sorted((run.first / x).read_text() for x in run.end(0)) == [*["mine"] * 3, "theirs"]


def test_a_second_start_finds_no_copy_of_what_the_first_has_written(run):
    run.start(own={"labels.txt": "0"})
    with run(0):
        write(".", {"last.pt": "1", "labels.txt": "1"})
    run.barrier()
    run.on_all(text_of("last.pt"))
    run.folders[1].close(discard=True)
    assert run.end() == []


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
    run.start(top=top)
    with run(0):
        write(".", {"out/best.ckpt": "best"})
    run.barrier()
    folder = folder.format(here=run.joiner)
    with run(1):
        assert os.path.exists(folder + "best.ckpt")
        assert Path(folder + "best.ckpt").read_text() == "best"
        Path(folder + "rank1.txt").write_text("own")
    assert run.end() == ["out/best.ckpt", "out/rank1.txt"]


def test_a_joiner_inside_the_first_hosts_folder_finds_a_file_by_its_own_path(run):
    run.start(top=str(run.joiner.parent))
    with run(0):
        write(".", {"out/best.ckpt": "best"})
    run.barrier()
    with run(1):
        assert (run.joiner / "out/best.ckpt").read_text() == "best"


def test_a_joiner_that_works_in_the_first_hosts_very_folder_changes_nothing_again(run):
    run.tops[1] = run.first
    run.start(is_users=True)
    with run(0):
        Path("best.pt").write_text("1")
    run.barrier()
    assert run.end(0) == ["best.pt"]
    assert run.lines == []


def test_the_wait_for_a_file_is_no_part_of_a_step(run, lazy, monkeypatch):
    """On a slow link, `auto` would take the joiner for slower."""
    elapsed = [0]
    describe = launchers.Folder._version

    def slowly(*arguments, **options):
        elapsed[0] += 10**9
        return describe(*arguments, **options)

    run.start()
    with run(0):
        Path("train.bin").write_text("1")
    run.barrier()
    monkeypatch.setattr(launchers.Folder, "_version", slowly)
    monkeypatch.setattr(clock, "perf_counter_ns", lambda: elapsed[0])
    monkeypatch.setattr(clock, "_state", (0, None))
    with run(1):
        assert Path("train.bin").read_text() == "1"
    assert elapsed[0] > 0
    assert clock.now() == 0


def test_a_thread_may_read_the_board_while_another_closes_it(tmp_path):
    (tmp_path / "board").write_bytes(bytes(64))
    board = requests.Board(str(tmp_path))
    values = board.values
    values[requests.HELD] = 1
    board.close()
    assert values[requests.HELD] == board.values[requests.HELD] == 1


def test_shutil_still_copies_a_files_status(run):
    run.start(own={"a.txt": "a"})
    with run(1):
        os.utime("a.txt", (1, 1))
        shutil.copy2("a.txt", "b.txt", follow_symlinks=False)
        assert os.stat in os.supports_follow_symlinks
        assert os.stat("b.txt").st_mtime == 1


# What native code, other programs and users do.


@pytest.mark.parametrize("writer", [0, 1])
def test_a_small_file_that_no_call_shows_is_on_all_disks_after_a_barrier(run, systems, writer):
    write(run.first, {"t.py": "table.to_parquet(f'part{rank}.parquet')"})
    run.start()
    for text in ("one", "two"):  # of one size, and maybe of one time
        write(run.tops[writer], {"part0.parquet": text})
        os.utime(run.tops[writer] / "part0.parquet", (len(text), ord(text[0])))
        run.barrier()
        assert run.natively("part0.parquet") == [text] * 3


def test_a_notification_is_enough_for_any_collective_and_a_quiet_disk_costs_no_request(run):
    run.start()
    run.barrier()
    if not run.hub._own.disk.is_notified:
        pytest.skip("this system gives no notifications")
    write(run.joiner, {"out/trace.json": "1"})
    run.barrier(is_rare=False)
    assert run.natively("out/trace.json") == ["1"] * 3
    run.barrier(is_rare=False)
    for rank in run.ranks:
        rank._ask = None
    run.barrier(is_rare=False)


def test_the_last_comparison_finds_what_no_notification_has_told(run, monkeypatch):
    run.start(own={"out/old.txt": ""})
    monkeypatch.setattr(run.folders[1]._own.disk.notifications, "_folders", defaultdict(str))
    write(run.joiner, {"out/trace.json": "1"})
    run.finish()
    assert (run.first / "out/trace.json").read_text() == "1"


def test_more_changes_than_the_system_queues_are_all_found(tmp_path):
    watcher = disk.Disk([str(tmp_path)])
    watcher.follow(str(tmp_path))
    for number in range(9000):  # each is made and closed
        os.close(os.open(tmp_path / str(number), os.O_CREAT | os.O_WRONLY))
    with contextlib.closing(watcher.notifications):
        assert len(watcher.changes(watcher.scan() if not watcher.is_notified else ())) == 9000


def test_no_reader_takes_a_large_files_stand_in_for_content(run, lazy):
    pandas = pytest.importorskip("pandas")
    pytest.importorskip("pyarrow")
    run.start()
    for rank in (0, 1):
        with run(rank):
            os.makedirs("parts", exist_ok=True)
            pandas.DataFrame({"row": [rank]}).to_parquet(f"parts/{rank}.parquet")
    run.barrier()
    with pytest.raises(Exception, match=r"1\.parquet") as failure:
        pandas.read_parquet(run.first / "parts")
    assert run.hub.advice_on(str(failure.value)).startswith("parts/1.parquet hadn't come from b")
    with pytest.raises(sqlite3.OperationalError):
        sqlite3.connect(run.first / "parts/1.parquet").execute("select * from sqlite_master")
    with run(0):
        assert [(x.is_file(), x.is_dir()) for x in os.scandir("parts")] == [(True, False)] * 2
        assert pandas.read_parquet("parts/1.parquet")["row"].tolist() == [1]


def test_windows_copy_fetches_its_source_and_counts_as_the_scripts(run, lazy, monkeypatch):
    def copy(source, target, flags):
        descriptor = plain_open(source, os.O_RDONLY)
        os.write(plain_open(target, os.O_WRONLY | os.O_CREAT), os.read(descriptor, 9))

    plain_open = os.open
    winapi = sys.modules.get("_winapi") or types.ModuleType("_winapi")
    monkeypatch.setattr(winapi, "CopyFile2", copy, raising=False)
    monkeypatch.setitem(sys.modules, "_winapi", winapi)
    run.start()
    with run(1):
        Path("last.pt").write_text("1")
    run.barrier()
    with run(0):
        winapi.CopyFile2("last.pt", "best.pt", 0)
    run.barrier()
    with run(2):
        assert Path("best.pt").read_text() == "1"


@pytest.mark.skipif(os.name != "posix", reason="it needs a shell")
def test_another_program_gets_the_large_files_that_its_command_names(run, lazy):
    run.start()
    with run(0):
        os.system("mkdir out; echo a > out/1.txt; echo b > out/2.txt")
    run.barrier()
    with run(1):
        assert subprocess.check_output("cat out/*.txt", shell=True) == b"a\nb\n"


@pytest.mark.skipif(os.name != "posix", reason="it needs a shell")
def test_a_hidden_file_that_native_code_leaves_on_a_joiner_is_named_at_the_end(run):
    run.start()
    subprocess.run("echo 1 > .scores; echo 1 > .swap", shell=True, cwd=run.joiner, check=True)
    run.barrier()
    (run.joiner / ".swap").unlink()
    run.finish()
    run.end()
    assert not (run.first / ".scores").exists()
    assert run.folders[1].only_here == [".scores"]


@pytest.mark.skipif(os.name != "posix", reason="it needs a shell")
@pytest.mark.parametrize("line", ["echo new > new; mv new part", "mv part elsewhere"])
def test_a_program_that_takes_a_stand_in_for_a_folder_stops_the_run(run, lazy, systems, line):
    run.start()
    with run(0):
        Path("part").write_text("old")
    run.barrier()
    subprocess.run(line, shell=True, cwd=run.joiner, check=True)
    with pytest.raises(UnavailableError, match="before that file had come"):
        run.barrier()


@pytest.mark.parametrize("size", [4, disk.MAX_HASHED + 1])
@pytest.mark.parametrize("writer", [0, 1])
def test_a_ranks_mapping_shows_what_another_host_writes_to_its_own(
    run, sizes, monkeypatch, writer, size
):
    monkeypatch.setattr(transfers, "PIECE", 1 << 20)
    run.start()
    with run(writer):
        labels = np.memmap("labels.dat", np.uint8, "w+", shape=size)
    run.barrier()
    theirs = run.on_all(lambda: np.memmap("labels.dat", np.uint8, "r"))
    for label in (1, 2, 3):
        labels[-1] = label
        run.barrier()
        assert [mapping[-1] for mapping in theirs] == [label] * 3


def test_a_file_that_is_replaced_by_a_rename_stays_the_old_one_for_its_holder(run):
    run.start()
    for text in ("old", "new"):
        with run(0):
            os.replace(Path("tmp").write_text(text) and "tmp", "data.txt")
        run.barrier()
        if text == "old":
            file = run.scripts.enter_context((run.joiner / "data.txt").open())
    assert (file.read(), run.natively("data.txt")) == ("old", ["new"] * 3)


def test_a_held_file_that_cant_be_brought_up_to_date_stops_the_run(run):
    run.start()
    with run(0):
        np.save("rows.npy", np.zeros(2))
    run.barrier()
    mappings = run.on_all(lambda: np.load("rows.npy", mmap_mode="r+"))
    mappings[0][0] = mappings[1][1] = 1
    with pytest.raises(UnavailableError, match=r"rows\.npy was written on a and b"):
        run.barrier()


@pytest.mark.parametrize("name", ["diary.txt", "sent.txt", "out/diary.txt", ".notes", "t.py"])
def test_what_the_first_hosts_user_writes_meanwhile_is_not_sent(run, systems, name):
    write(run.first, {"sent.txt": "sent", "t.py": f"open({name!r})" * (name != "t.py")})
    run.start("sent.txt", own={"sent.txt": "sent", "t.py": "code"})
    with run(0):
        os.mkdir("out")
    write(run.first, {name: "private"})
    run.barrier()
    with run(1), contextlib.suppress(UnavailableError, FileNotFoundError):
        assert Path(name).read_text() == "code"
    assert not any(x.is_file() and "private" in x.read_text() for x in run.joiner.rglob("*"))
    assert (run.joiner / "t.py").read_text() == "code"


def test_a_file_of_an_unknown_author_goes_once_rank_0_has_read_or_mapped_it(run):
    write(run.first, {"best.txt": "old", "older.bin": "mapped"})
    run.start("best.txt", own={"best.txt": "old"})
    write(run.first, {"best.txt": "new"})
    run.barrier()
    assert run.natively("best.txt") == ["new", None, None]
    assert run.on_all(text_of("best.txt")) == ["new"] * 3
    mapping = np.memmap(run.first / "older.bin", mode="r")
    with run(1):
        assert Path("older.bin").read_bytes() == bytes(mapping)


@pytest.mark.parametrize("is_lost", [False, True])
def test_cleaning_a_joiners_folder_removes_nothing_on_the_first_host(run, systems, is_lost):
    write(run.first, {"data/a.txt": "original"})
    run.start("data", own={"data/a.txt": "original"})
    for rank in (0, 1):
        with run(rank):
            Path(f"score{rank}.txt").write_text(f"of {rank}")
    run.barrier()
    shutil.rmtree(run.joiner)
    run.folders[1].flush(is_rare=True)
    if is_lost:
        run.lose(1)
    run.barrier()
    with run(0), contextlib.nullcontext() if is_lost else pytest.raises(UnavailableError):
        assert Path("data/a.txt").read_text() == "original"
    run.finish(2)
    files = run.end(0)
    assert [(run.first / x).read_text() for x in files] == ["of 1", "original", "of 0"]
    assert files[1:] == ["data/a.txt", "score0.txt"]


def test_a_lost_joiners_file_counts_as_old_after_the_next_collective(run):
    run.start()
    with run(1):
        Path("statistics1.txt").write_text("epoch 1")
    run.barrier()
    run.lose(1)
    with run(0):
        assert Path("statistics1.txt").read_text() == "epoch 1"
    run.barrier()
    for rank in (0, 2):
        with run(rank), pytest.raises(UnavailableError, match="b is gone"):
            Path("statistics1.txt").read_text()
    assert run.natively("statistics1.txt")[0] is None
    assert run.end(0) == ["statistics1.txt"]


# What several hosts write.


@pytest.mark.parametrize("is_rare", [False, True])
@pytest.mark.parametrize("header", [None, 0, 1, "all"])
@pytest.mark.parametrize("keeps_open", [False, True])
def test_all_that_hosts_append_to_one_file_arrives_in_one_order(run, keeps_open, header, is_rare):
    def opened_log():
        return run.scripts.enter_context(open("log.txt", "a"))

    run.start()
    for rank in range(3):
        with run(rank):
            if header in (rank, "all"):
                Path("log.txt").write_text("header\n")
    files = run.on_all(opened_log) if keeps_open else None
    rng = random.Random(0)
    lines = [] if header is None else ["header"]
    for step in range(30):
        for rank in rng.sample(range(3), rng.randint(1, 3)):
            lines.append(f"{step}-{rank}" if step % 2 else "same")
            with run(rank), contextlib.nullcontext(files[rank]) if files else opened_log() as file:
                print(lines[-1], file=file, flush=True)
        run.barrier(is_rare)
        if step % 9 == 0:
            texts = run.on_all(text_of("log.txt"))
            assert (len(set(texts)), sorted(texts[0].split())) == (1, sorted(lines)), step
    run.finish()
    run.end()
    assert sorted((run.first / "log.txt").read_text().split()) == sorted(lines)
    assert (run.lines, run.hub.shortfall(), run.folders[1].only_here) == ([], "", [])


def test_what_native_code_appends_on_several_hosts_arrives_too(run):
    run.start()
    with run(0):
        Path("rows.csv").write_text("header\n")
    run.barrier()
    for rank, top in enumerate(run.tops):
        with (top / "rows.csv").open("a") as file:
            print(rank, file=file)
    run.barrier()
    assert run.natively("rows.csv") == ["header\n0\n1\n2\n"] * 3


def test_a_line_that_is_appended_while_a_file_is_brought_up_to_date_stays(tmp_path):
    write(tmp_path, {"log": "old own late", "new": "old other own"})
    disk.overwrite(tmp_path / "log", tmp_path / "new", len("old own"))
    assert (tmp_path / "log").read_text() == "old other own late"


@pytest.mark.parametrize("are_equal", [False, True])
def test_a_file_whose_rows_several_hosts_fill_stops_its_reader_and_keeps_all_versions(
    run, are_equal
):
    run.start()
    with run(0):
        np.save("rows.npy", np.zeros(2, int))
    run.barrier()
    for rank in (0, 1):
        with run(rank):
            np.load("rows.npy", mmap_mode="r+")[0 if are_equal else rank] = 1
    run.barrier()
    for rank in range(3):
        with (
            run(rank),
            contextlib.nullcontext()
            if are_equal
            else pytest.raises(UnavailableError, match=r"rows\.npy"),
        ):
            assert np.load("rows.npy").tolist() == [1, 0]
        assert (run.tops[rank] / "rows.npy").is_file() == are_equal
    run.finish()
    assert ("rows.npy" in run.hub.shortfall()) != are_equal
    assert run.folders[1].only_here == ["rows.npy"] * (not are_equal)
    run.end()
    assert [np.load(x / "rows.npy").tolist() for x in run.tops[:2]] == [
        [1, 0],
        [1, 0] if are_equal else [0, 1],
    ]


def test_a_third_hosts_older_copy_does_not_make_equal_edits_differ(run):
    run.start()
    with run(0):
        np.save("rows.npy", np.zeros(2, int))
    run.barrier()
    for top in run.tops[:2]:
        np.load(top / "rows.npy", mmap_mode="r+")[0] = 1
    run.folders[2]._contest(changes.Change("rows.npy", "file", 1, 1, how="edit"))  # heard first
    run.barrier()
    assert run.on_all(lambda: np.load("rows.npy").tolist()) == [[1, 0]] * 3


def test_of_whole_versions_each_writer_reads_its_own_and_no_other_host_reads_one(run):
    run.start()
    for rank in (0, 1):
        with run(rank):
            np.savez("model.npz", rank=rank)
    run.barrier()
    for rank in (0, 1):
        with run(rank), np.load("model.npz") as model:
            assert model["rank"] == rank
    with run(2), pytest.raises(UnavailableError, match="written on a and b"):
        np.load("model.npz")
    run.finish()
    assert (run.hub.shortfall(), run.folders[1].only_here) == ("", ["model.npz"])
    run.end()
    assert run.lines == [
        f"model.npz was written on several machines. b has its version in {run.joiner}"
    ]


# The files from before the run.


def _by_mkdir():
    for number in range(1, 9):
        with contextlib.suppress(FileExistsError):
            Path(f"runs/exp{number}").mkdir(parents=True)
            return number


@pytest.mark.parametrize(
    "next_free",
    [
        lambda: next(n for n in range(1, 9) if not os.path.exists(f"runs/exp{n}")),
        lambda: next(n for n in range(1, 9) if not Path(f"runs/exp{n}/scores.csv").is_file()),
        lambda: len(glob.glob("runs/exp*")) + 1,
        lambda: len(os.listdir("runs")) + 1,
        _by_mkdir,
    ],
)
def test_a_joiner_gets_a_true_answer_to_what_exists_but_no_content(run, next_free):
    write(run.first, {f"runs/exp{number}/scores.csv": "yesterday" for number in (1, 2)})
    run.start(trains=False)
    assert run.on_all(next_free) == [3, 3, 3]
    assert run.end() == []


def test_a_folder_that_a_joiner_only_knows_of_does_not_pass_for_an_empty_one(run):
    write(run.first, {"parts/0.csv": "1"})
    run.start()
    with run(1):
        assert os.path.isdir("parts")
        with pytest.raises(UnavailableError, match="parts"):
            os.listdir("parts")
    assert (run.joiner / "parts" / requests.FOLDER_NOTE).is_file()
    assert run.advice.endswith("--send parts")


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("has_read", [False, True])
def test_a_joiner_replaces_no_file_from_before_the_run_without_keeping_it(
    run, sizes, has_read, is_restarted
):
    write(run.first, {"scores.csv": "yesterday"})
    run.start()
    if has_read:
        run.on_all(text_of("scores.csv"))
    for text in ("today", "later"):
        with run(1):
            write(".", {"scores.csv": text, "new.csv": text})
        run.barrier()
    run.finish()
    run.hub.close(discard=is_restarted)
    texts = [(run.first / name).read_text() for name in run.end(0)]
    assert texts == ["yesterday", *["later"] * 2 * (not is_restarted)]
    assert ["b has changed scores.csv" in line for line in run.lines] == [True]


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
    run.start(trains=False)
    assert run.on_all(lambda: Path(newest()).read_text()) == ["the tenth"] * 3
    assert [name for name in run.end() if name.endswith("pt")] == ["out/e10.pt"]


def test_a_joiner_that_is_ahead_waits_until_rank_0_has_read_a_note_and_the_file_it_names(run):
    def resume():
        notes = (path for path in Path("out").iterdir() if path.name.startswith("new"))
        return [Path("out", note.read_text()).read_text() for note in notes]

    def rank_0():
        while not run.hub._board.values[requests.HELD]:
            time.sleep(0.001)
        for name in ("out/newest", "out/checkpoint-20"):
            run.hub.use(str(run.first / name), "read", 0, str(run.first / name))
        run.hub._board.values[requests.HELD] = 0  # it waits in a collective

    write(run.first / "out", {"newest": "checkpoint-20", "checkpoint-20": "20", "diary": ""})
    run.start("--output_dir", "out", trains=False)
    run.hub.first_runs = lambda: True
    threading.Thread(target=rank_0, daemon=True).start()
    with run(1):
        assert resume() == ["20"]
        assert sorted(os.listdir("out")) == ["checkpoint-20", "newest"]


def test_a_checkpoint_comes_with_its_link_its_hidden_files_and_the_other_ranks_parts(run):
    files = {".metadata": "m", "__0_0.distcp": "0", "__1_0.distcp": "1", "rng_1.json": "r"}
    write(run.first / "out/step-5", files)
    (run.first / "out/latest").symlink_to(run.first / "out/step-5")
    run.start(trains=False)
    with run(0):
        Path("out/latest/.metadata").read_text()
    with run(1):
        assert {name: Path("out/latest", name).read_text() for name in files} == files
        assert Path("out/latest").resolve().name == "step-5"


def test_no_line_calls_the_hidden_file_of_a_named_checkpoint_unsent_and_it_follows(run):
    write(run.first / "base", {".metadata": "m", "__0_0.distcp": "", ".env": "A=1"})
    write(run.first / "texts", {".notes": "", "a.txt": ""})
    remarks = run.start("--load", "base", "texts", trains=False).remarks
    assert remarks == ["not sent (hidden): base/.env, texts/.notes"]
    assert run.on_all(text_of("base/.metadata")) == ["m"] * 3


def test_a_cache_with_a_computed_name_comes_by_evidence_and_each_ranks_part_by_the_code(run):
    code = "load(f'{args.out}/{args.corpus}.npy'); load(f'part{rank}.npy'); run('diary')"
    write(run.first, {"t.py": code, "part1.npy": "", "out/books.npy": "1", "out/diary.npy": ""})
    bundle = run.start("--corpus", "books", "--out", "out", trains=False)
    assert [file.name for file in bundle.files] == ["part1.npy", "t.py"]
    cache = Path("out/books.npy")
    assert run.on_all(lambda: cache.exists() and cache.read_text()) == ["1"] * 3


def test_an_output_folder_outside_the_project_is_found_only_if_the_command_names_it(run):
    write(run.first.parent, {"far/out/step-5/model.pt": "five", "near/model.pt": "other"})
    write(run.first.parent, {"far/out/step-5/.metadata": "hidden"})
    folder = run.start("--output_dir", "../far/out").command[-1]
    with run(0):
        assert [Path(x).read_text() for x in glob.glob("../*/**/*.pt", recursive=True)]
    with run(1):
        assert [Path(x).read_text() for x in glob.glob(f"{folder}/*/*.pt")] == ["five"]
        assert Path(folder, "step-5/.metadata").read_text() == "hidden"
        with pytest.raises(FileNotFoundError):
            Path("elsewhere/up1/near/model.pt").read_text()


def test_the_files_of_a_pattern_outside_the_project_are_not_put_into_the_ranks_variable(run):
    write(run.first.parent, {f"far/{number}.txt": "" for number in range(3)})
    bundle = make_bundle(["t.py"], ["../far/*.txt"], for_ranks=True)
    assert (len(bundle.files), bundle.places) == (4, [])


def test_an_earlier_runs_copy_of_a_checkpoint_is_compared(run):
    write(run.first, {"last.ckpt": "step 8"})
    run.start(own={"last.ckpt": "step 4"}, trains=False)
    assert run.on_all(text_of("last.ckpt")) == ["step 8"] * 3


def test_a_checkpoint_is_found_where_exists_does_not_call_stat(run, monkeypatch):
    monkeypatch.setattr(os.path, "exists", functools.partial(os.access, mode=0))  # as on Windows
    write(run.first, {"out/best.ckpt": "best"})
    run.start()
    assert run.on_all(lambda: os.path.exists("out/best.ckpt")) == [True] * 3
    run.end()


def test_a_saved_tokenizer_is_whole_once_found_and_the_hubs_cache_stays(run):
    names = ["out/model.safetensors", "out/tokenizer.json", "hf/models--gpt2/model.safetensors"]
    write(run.first, dict.fromkeys(names, "{}"))
    run.start("--cache_dir", "hf")
    assert run.on_all(lambda: [os.path.isfile(name) for name in names])[1] == [True, True, False]
    assert run.end() == ["out/tokenizer.json"]


def test_one_sample_that_rank_0_has_read_does_not_pass_for_the_data_set(run):
    write(run.first, {f"clips/{number}.wav": "" for number in range(5)})
    run.start(trains=False)
    with run(0):
        Path(glob.glob("clips/*")[0]).read_text()
    with run(1):
        clips = glob.glob("clips/*")
        assert len(clips) == 5
        with pytest.raises(UnavailableError, match="nothing shows"):
            [Path(clip).read_text() for clip in clips]
    assert run.advice.endswith("start the run with --send clips")


def test_data_that_the_code_names_outside_the_project_is_named_too(run):
    write(run.first, {"t.py": "glob('../corpus/*')", "../corpus/a.txt": ""})
    run.start()
    assert re.search("corpus.* outside the working folder", run.mailboxes[0].advice.read())


# What the first host refuses.


@pytest.mark.parametrize("name", ["notes.txt", "best.pt", "clips/1.wav", "out/model.pt"])
def test_a_joiner_gets_no_file_only_by_asking_and_the_advice_names_it(run, name):
    write(run.first, {name: "private"})
    run.start()
    with run(1):
        assert os.listdir() == [RECEIVED]
        with pytest.raises(FileNotFoundError):
            Path("nowhere.txt").read_text()
        with pytest.raises(UnavailableError, match=name):
            Path(name).read_text()
    assert run.advice.endswith(f"start the run with --send {name}")
    assert run.hub.describe(0, [(name, "")], False, None, 1)[0].refusal
    assert run.hub.piece(0, name, 0) == b""


@pytest.mark.parametrize("name", ["kaggle.json", "out/login.yaml", ".env", ".notes", "link/x.txt"])
def test_secrets_hidden_files_and_what_lies_outside_stay_although_rank_0_reads_them(run, name):
    write(run.first.parent, {"outside/x.txt": ""})
    (run.first / "link").symlink_to(run.first.parent / "outside")
    write(run.first, {"out/model.pt": "", name: "password: made-up" * name.endswith("yaml")})
    run.start()
    with run(0):
        os.listdir("out")
        Path(name).read_text()
    with run(1), pytest.raises(FileNotFoundError):
        Path(name).read_text()


@pytest.mark.parametrize("writer", [0, 1])
def test_a_secret_that_a_rank_writes_stays_and_stops_its_reader(run, writer):
    run.start()
    with run(writer):
        Path("login.yaml").write_text("password: made-up")
    run.barrier()
    with (
        run(1 - writer),
        pytest.raises(UnavailableError, match=r"login\.yaml .* token or password"),
    ):
        Path("login.yaml").read_text()
    run.finish()
    assert run.end(1 - writer) == []


def test_a_joiner_writes_nothing_outside_the_project_and_reads_nothing_by_a_link(run):
    home = run.first.parent
    write(home, {"far/out/keep.txt": "mine", "disk/keep.txt": "mine"})
    write(run.first, {"diary.txt": "private", "kaggle.json": "mine"})
    (run.first / "data").symlink_to(home / "disk")
    far = run.start("--data", "../far/out").command[-1]
    with run(1):
        write(".", dict.fromkeys([f"{far}/keep.txt", "data/keep.txt", "kaggle.json"], "theirs"))
        write(".", {"data/new.txt": "theirs", ".ssh/config": "theirs"})
        os.symlink("..", "up")
        os.symlink("diary.txt", "alias.txt")
    run.barrier()
    run.hub.hear([[name, "file", 1, 0, True] for name in ("../x", "/x", "up/x", ".git/x")])
    versions = run.hub.describe(0, [("alias.txt", "")], False, None, 1)
    assert b"private" not in msgspec.msgpack.encode(versions)
    with run(0), pytest.raises(UnavailableError, match="outside the project"):
        Path("../far/out/keep.txt").read_text()
    run.finish()
    run.end()
    files = (x for x in home.rglob("*") if x.is_file() and x.stat().st_size)
    assert {x.read_text() for x in files} == {"mine", "private"}
    assert not os.path.lexists(run.first / "up/x")
    assert "this machine lacks the current" in run.lines[-1]


def test_no_send_holds_and_a_stale_file_stops_its_reader(run):
    write(run.first, {"out/e1.pt": "1"})
    run.start(sends=False, is_users=True, own={"best.pt": "stale"})
    assert run.on_all(lambda: len(glob.glob("out/*"))) == [1, 0, 0]
    assert "With --no-send, joiners don't get out." in run.advice
    with run(0):
        Path("best.pt").write_text("new")
    with run(2):
        Path("part2.txt").write_text("2")
    run.barrier()
    with run(0):
        assert Path("part2.txt").read_text() == "2"
    with run(1), pytest.raises(UnavailableError, match=r"best\.pt from a: --no-send"):
        Path("best.pt").read_text()
    assert run.end() == ["best.pt", "part2.txt"]


def test_a_users_own_folder_gets_only_what_the_training_writes_and_loses_nothing(run):
    write(run.first, {"data/0.pt": "theirs", "data/1.pt": "theirs"})
    run.start(is_users=True, own={"data/0.pt": "mine", "best.pt": "mine"}, trains=False)
    with run(0):
        Path("data/0.pt").write_text("prepared")
    run.barrier()
    run.train()
    assert run.on_all(lambda: [Path(x).read_text() for x in glob.glob("data/*")])[1] == ["mine"]
    with run(0):
        Path("best.pt").write_text("new")
    run.barrier()
    assert run.on_all(text_of("best.pt")) == ["new"] * 3
    assert (run.joiner / run.end()[0]).read_text() == "mine"


def test_another_runs_checkpoint_of_the_same_name_is_set_aside(project, tmp_path):
    first = project({f"checkpoint-{n}/model.safetensors": "new" for n in (1, 2, 3)})
    own = {"checkpoint-1/model.safetensors": "old", "checkpoint-2/model.safetensors": "new"}
    write(tmp_path / "joiner", own | {"checkpoint-3/thinwire_1.pt": "own"})
    leftovers = leftovers_in(tmp_path / "joiner", [])
    assert [leftovers[index].name for index in removed_here(leftovers, first)] == ["checkpoint-1"]
