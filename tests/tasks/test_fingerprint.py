"""Equal data have equal fingerprints on any host, and other data have others."""

import random

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

from thinwire.tasks import Text, TextBytes
from thinwire.tasks.fingerprint import VOCABULARY, data_difference, data_fingerprint


def differ(first, second):
    return data_difference(data_fingerprint(first), data_fingerprint(second))


class Held(Dataset):
    def __init__(self, rows, **more):
        vars(self).update(more, rows=rows, rank=random.random())

    def __len__(self):
        return 50


class Computed(Held):
    def __getitem__(self, index):
        self.opened = True
        return self.rows(index) + torch.rand(3) + np.random.rand()


KINDS = {
    "tensors": lambda x: TensorDataset(torch.tensor(x).bfloat16()),
    "subset": lambda x: Subset(Held(range(50)), x),
    "joined": lambda x: ConcatDataset([Held(np.array(x)), Held(range(50))]),
    "records": lambda x: [{"text": str(each), "label": 0} for each in x],
    "columns": lambda x: Held({"ids": [[each] * 9 for each in x]}),
    "computed": lambda x: Computed(x.__getitem__),
    "pandas": lambda x: Held(pytest.importorskip("pandas").DataFrame({"a": x, "b": "c"})),
    "arrow": lambda x: (
        pytest.importorskip("datasets").Dataset.from_dict({"a": range(50)}).select(x)
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_another_order_is_seen_without_side_effects(kind):
    data, same, other = (KINDS[kind](random.Random(s).sample(range(50), 50)) for s in (0, 0, 1))
    state = torch.get_rng_state()
    assert not differ(data, same)
    assert "order" in differ(data, other)
    assert torch.equal(state, torch.get_rng_state())
    assert not hasattr(data, "opened")


def test_rounding_is_no_difference_but_scaling_is():
    for seed in range(50):
        x = torch.randn(30, 9, generator=torch.Generator().manual_seed(seed))
        assert not differ(x, x.nextafter(x.flip(0)))
        assert differ(x, 1.1 * x)


def test_files_count_by_name_and_size_in_any_folder(tmp_path):
    def files(folder, text, classes="ab"):
        (tmp_path / folder).mkdir()
        (file := tmp_path / folder / "0.jpg").write_text(text)
        return Held([(str(file), 0)] * 50, classes=list(classes))

    assert not differ(first := files("a", "x"), files("b", "x"))
    assert "samples" in differ(first, files("c", "xx"))
    assert VOCABULARY in differ(first, files("d", "x", "ba"))


@pytest.mark.parametrize(
    ("linux", "windows", "other"),
    [
        ("one\ntwo", "one\r\ntwo", "One\ntwo"),
        ("cats/a.png", ".\\Cats\\A.PNG", "dogs/a.png"),
        ("/data/gone/a.png", "C:\\Users\\Ann\\a.png", "/data/gone/b.png"),
        (np.arange(5, dtype=np.int64), np.arange(5, dtype=np.int32), np.arange(1, 6)),
    ],
)
def test_what_systems_spell_differently_makes_no_difference(linux, windows, other):
    assert not differ([linux] * 3, [windows] * 3)
    assert "samples" in differ([linux] * 3, [other] * 3)


def test_a_listed_text_file_may_have_other_line_endings(tmp_path):
    def files(folder, data):
        (tmp_path / folder).mkdir()
        (file := tmp_path / folder / "0.txt").write_bytes(data)
        return [file]

    assert not differ(first := files("a", b"x\ny\n"), files("b", b"x\r\ny\r\n"))
    assert "samples" in differ(first, files("c", b"x \ny \n"))


def test_a_digest_of_texts_that_an_earlier_version_stored_is_no_difference():
    stored = {"data length": "1", "data samples or their order": "0123abcd"}
    assert not data_difference(stored, data_fingerprint(["one\r\ntwo"]))
    assert data_difference(stored, data_fingerprint([1]))


def test_texts_differ_in_their_alphabet_but_not_in_their_bytes_meaning(tmp_path):
    for name in "xy":
        (tmp_path / name).write_text(f"a {name} " * 500)
    assert VOCABULARY in differ(Text(data=tmp_path / "x"), Text(data=tmp_path / "y"))
    assert "samples" in differ(TextBytes(data=tmp_path / "x"), TextBytes(data=tmp_path / "y"))


def test_a_cache_of_the_samples_that_a_rank_has_read_is_no_data():
    def after_reading(rows, labels):
        cache = [np.full(3, row) if row in rows else None for row in range(50)]
        return Held(labels, cache=cache)

    labels = list(range(50))
    assert not differ(after_reading([0, 2, 4], labels), after_reading([1, 3], labels))
    assert differ(after_reading([0], labels), after_reading([0], labels[::-1]))
    assert differ(Held([None, *labels]), Held([None, *labels[::-1]]))
