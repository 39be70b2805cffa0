"""A folder of checkpoints: what is kept, what is found again, by one rank and by several."""

from __future__ import annotations

import os
import shutil
from collections import Counter, OrderedDict
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from thinwire.checkpoints import Found, Ranks, Store
from thinwire.checkpoints._files import is_intact, read_file, write_file
from thinwire.checkpoints._find import Candidate, own_file, parts_of
from thinwire.errors import InputError


def state(step: int) -> dict[str, Any]:
    return {"weight": torch.full((5,), float(step)), "step": step}


def saved(store: Store, *steps: int, rank: int = 0) -> None:
    for step in steps:
        assert store.save(step, alike=state(step), own={"memory": torch.tensor([10 * step + rank])})
        assert store.wait(60)


def names(folder: Path) -> list[str]:
    return sorted(each.name.rpartition("-")[0] for each in folder.iterdir())


# One rank.


def test_what_was_saved_is_found(tmp_path: Path):
    saved(Store(tmp_path / "new" / "folder"), 7)
    found = Store(tmp_path / "new" / "folder").load()
    assert isinstance(found, Found)
    assert (found.steps, found.size, found.alike["step"]) == (7, 1, 7)
    assert torch.equal(found.alike["weight"], torch.full((5,), 7.0))
    assert found.own["memory"].tolist() == [70]


def test_nothing_is_found_where_nothing_is(tmp_path: Path):
    assert Store(tmp_path).load() is None
    assert Store(tmp_path / "absent").load() is None


def test_what_is_saved_may_change_meanwhile(tmp_path: Path):
    store, weight = Store(tmp_path), torch.ones(1000)
    store.save(1, alike={"weight": weight, "tied": weight, "part": weight[10:20]}, own={})
    weight.zero_()
    store.wait()
    found = Store(tmp_path).load()
    assert found is not None
    assert found.alike["weight"].sum() == 1000
    assert found.alike["part"].shape == (10,)
    assert found.alike["tied"].data_ptr() == found.alike["weight"].data_ptr()  # written once


def test_plain_values_come_back_as_they_were(tmp_path: Path):
    value = {
        "none": None, "numbers": (1, 2.5, 3j, True, 2**100), "text": "ß", "bytes": b"\0", 3: {4},
        "ordered": OrderedDict(a=[1]), "counter": Counter({30: 1}), "dtype": torch.bfloat16,
    }  # fmt: skip
    store = Store(tmp_path)
    store.save(1, alike={}, own={**value, "numpy": np.float64(0.5), "array": np.arange(3)})
    store.wait()
    found = Store(tmp_path).load()
    assert found is not None
    own = dict(found.own)
    assert own.pop("numpy") == 0.5
    assert own.pop("array").tolist() == [0, 1, 2]
    assert own.pop("format") == 2
    assert own == value


def test_the_last_are_kept(tmp_path: Path):
    store = Store(tmp_path, keep=2)
    saved(store, 1, 2, 3, 4)
    assert names(tmp_path) == ["0003-step-3", "0004-step-4"]


def test_those_of_another_run_stay_unless_it_was_gone_on_with(tmp_path: Path):
    saved(Store(tmp_path), 500)
    saved(Store(tmp_path), 1, 2, 3)  # begun anew in the same folder
    assert names(tmp_path) == ["0001-step-500", "0003-step-2", "0004-step-3"]
    store = Store(tmp_path)
    found = store.load()
    assert found is not None
    assert found.steps == 3  # the last one written, not the one of most steps
    saved(store, 4, 5)
    assert names(tmp_path) == ["0005-step-4", "0006-step-5"]


def test_a_damaged_one_is_passed_over(tmp_path: Path):
    saved(Store(tmp_path), 1, 2)
    file = next(tmp_path.glob("0002*")) / "model.pt"
    data = file.read_bytes()
    weight = state(2)["weight"].numpy().tobytes()
    assert weight in data
    file.write_bytes(data.replace(weight, bytes(len(weight))))
    with pytest.warns(
        UserWarning, match=r"0002-step-2-\w+: model.pt is damaged.*resumes from 0001"
    ):
        found = Store(tmp_path).load()
    assert found is not None
    assert found.steps == 1


@pytest.mark.support("Checkpoints", "a checkpoint of which no copy is whole", "refused")
def test_where_none_is_whole_it_is_said(tmp_path: Path):
    saved(Store(tmp_path), 1)
    next(tmp_path.glob("*/model.pt")).unlink()
    with pytest.raises(InputError, match=r"no complete checkpoint: 0001.*model.pt is missing"):
        Store(tmp_path).load()


def test_no_changed_bit_gets_through(tmp_path: Path):
    file, value = tmp_path / "model.pt", {"weight": torch.arange(4.0)}
    write_file(file, value)
    data = file.read_bytes()
    for place in range(0, len(data), 19):  # all of them have passed once
        file.write_bytes(data[:place] + bytes([data[place] ^ 4]) + data[place + 1 :])
        if is_intact(file):  # a changed date, or a filling byte
            assert torch.equal(read_file(file)["weight"], value["weight"])


def test_no_part_of_a_file_is_taken_for_it(tmp_path: Path):
    file = tmp_path / "model.pt"
    write_file(file, state(1))
    data = file.read_bytes()
    for size in range(0, len(data), 19):
        file.write_bytes(data[:size])
        assert not is_intact(file)


class Shell:
    """Would run a command when it is unpickled."""

    def __reduce__(self) -> Any:
        return os.system, ("true",)


@pytest.mark.support("Checkpoints", "a checkpoint with code in it", "refused")
def test_nothing_in_a_file_is_run(tmp_path: Path):
    torch.save({"format": 1, "model": Shell()}, tmp_path / "model.pt")
    with pytest.raises(InputError, match="not a thinwire checkpoint"):
        read_file(tmp_path / "model.pt")


def test_a_later_format_is_refused(tmp_path: Path):
    torch.save({"format": 1000}, tmp_path / "model.pt")
    with pytest.raises(InputError, match="later version"):
        read_file(tmp_path / "model.pt")


def test_a_full_disk_warns_and_leaves_the_last_one(tmp_path: Path):
    store = Store(tmp_path)
    saved(store, 1)

    def save() -> None:
        store.save(2, alike={"weight": torch.zeros(10_000)}, own={})
        store.wait()

    resource = pytest.importorskip("resource")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (20_000, limits[1]))
    try:
        with pytest.warns(UserWarning, match="step 2 is not written.*too large.*continues"):
            save()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    found = Store(tmp_path).load()
    assert found is not None
    assert found.steps == 1
    saved(store, 3)
    assert names(tmp_path) == ["0001-step-1", "0003-step-3"]


def test_a_folder_that_cannot_be_made_warns(tmp_path: Path):
    (tmp_path / "file").touch()
    with pytest.warns(UserWarning, match="no checkpoint can be written.*file"):
        assert not Store(tmp_path / "file").save(1, alike={}, own={})


# Several ranks.


def save_together(together: Any, folder: Any, size: int, *steps: int) -> None:
    def program(ranks: Ranks) -> None:
        saved(Store(folder(ranks.rank), ranks), *steps, rank=ranks.rank)

    assert together(size, program) == [None] * size


@pytest.mark.parametrize("shared", [True, False])
def test_ranks_find_their_own_in_one_folder_or_in_several(tmp_path: Path, together, shared: bool):
    def folder(rank: int) -> Path:
        return tmp_path / ("all" if shared else str(rank))

    save_together(together, folder, 3, 1, 2, 3)
    assert len(names(folder(2))) == 2
    assert len(list(tmp_path.glob("*/*/model.pt"))) == (2 if shared else 6)
    found = together(3, lambda ranks: Store(folder(ranks.rank), ranks).load())
    assert [each.own["memory"].item() for each in found] == [30, 31, 32]
    assert [each.alike["step"] for each in found] == [3, 3, 3]


def test_ranks_that_share_a_folder_divide_what_is_alike(tmp_path: Path, together):
    def program(ranks: Ranks) -> tuple[list[str], Any]:
        store = Store(tmp_path, ranks)
        store.save(1, alike={"model": 1}, optimizer={"state": 2}, own={"rank": ranks.rank})
        writes = list(store._shared)
        store.wait()
        ranks.share(None, "all have written")
        found = Store(tmp_path, ranks).load()
        assert found is not None
        return writes, (found.alike["model"], found.optimizer["state"], found.own["rank"])

    found = together(3, program)
    assert sorted(writes for writes, _ in found) == [[], ["model.pt"], ["optimizer.pt"]]
    assert [each for _, each in found] == [(1, 2, rank) for rank in range(3)]
    alone = Store(tmp_path / "alone")
    alone.save(1, alike={}, own={})
    assert alone._shared == ("model.pt", "optimizer.pt")
    alone.wait()


@pytest.mark.parametrize(("before", "after"), [(1, 3), (2, 3), (3, 2), (5, 2), (4, 1), (3, 3)])
def test_each_former_rank_is_taken_over_once(tmp_path: Path, together, before: int, after: int):
    save_together(together, lambda _: tmp_path, before, 1)
    found = together(after, lambda ranks: Store(tmp_path, ranks).load())
    assert sorted(r for each in found for r in each.taken) == list(range(before))
    assert [each.own["memory"].item() for each in found] == [10 + r % before for r in range(after)]
    every = together(after, lambda ranks: Store(tmp_path, ranks).load(whole=True))
    if before != after:
        assert all(sorted(each.parts) == list(range(before)) for each in every)


def test_lost_files_are_named_alike_on_all_ranks(tmp_path: Path, together):
    save_together(together, lambda rank: tmp_path / str(rank // 2), 4, 1, 2)
    shutil.rmtree(tmp_path / "1")
    found = together(4, lambda ranks: Store(tmp_path / str(ranks.rank // 2), ranks).load())
    assert all(isinstance(each, InputError) for each in found)
    assert len({str(each).partition(" ")[2] for each in found}) == 1  # after the folder
    for file in ("rank-2-of-4.pt is missing", "rank-3-of-4.pt is missing"):
        assert file in str(found[0])
    assert "rank-1-of-4.pt" not in str(found[0])


def test_one_that_was_never_finished_is_no_loss(tmp_path: Path, together):
    """As after a kill in the first write: one rank has written its file, the other only said so."""
    save_together(together, lambda _: tmp_path, 2, 1)
    file = next(tmp_path.glob("*/rank-1-of-2.pt"))
    file.rename(f"{file}.partial")
    assert together(2, lambda ranks: Store(tmp_path, ranks).load()) == [None, None]


def test_what_fails_on_one_rank_is_passed_over_by_all(tmp_path: Path, together):
    def program(ranks: Ranks) -> tuple[bool, int]:
        store = Store(tmp_path, ranks)
        saved(store, 1, rank=ranks.rank)
        own = {"bad": object()} if ranks.rank == 1 else {}
        done = store.save(2, alike={}, own=own)
        store.wait()
        saved(store, 3, rank=ranks.rank)
        ranks.share(None, "both have written")
        found = Store(tmp_path, ranks).load()
        assert found is not None
        return done, found.steps

    with pytest.warns(UserWarning, match=r"rank 1: rank-1-of-2.pt\['bad'\] is a builtins.object"):
        assert together(2, program) == [(False, 3)] * 2


def test_files_are_not_mixed_between_runs(tmp_path: Path, together):
    """Two hosts whose folders have a checkpoint of one number and step, but of different runs."""
    save_together(together, lambda rank: tmp_path / "a" / str(rank), 2, 1)
    save_together(together, lambda rank: tmp_path / "b" / str(rank), 2, 1)
    mixed = [tmp_path / "a" / "0", tmp_path / "b" / "1"]
    found = together(2, lambda ranks: Store(mixed[ranks.rank], ranks).load())
    assert all("is missing" in str(each) for each in found)


def test_a_lost_file_is_told_from_one_that_was_not_finished():
    both = {"model.pt": [0], "optimizer.pt": [0], own_file(0, 2): [0]}
    assert Candidate("x", both).lost == ["rank-1-of-2.pt"]
    assert Candidate("x", {**both, "rank-1-of-2.pt.partial": [1]}).lost == []


def test_parts_of_as_many_ranks_are_the_own():
    assert [parts_of(rank, 3, 3, True) for rank in range(3)] == [[0], [1], [2]]
