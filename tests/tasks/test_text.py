"""The language task."""

from __future__ import annotations

import math

import pytest
import torch

from thinwire.errors import InputError
from thinwire.tasks import Text, TextBytes, load_task

LINE = "Grüße aus 北京, zum Wohl!\n"


@pytest.fixture
def book(tmp_path):
    path = tmp_path / "book.txt"
    path.write_text(LINE * 100, encoding="utf-8")
    return path


def test_targets_are_the_next_tokens_and_the_last_tenth_is_never_trained_on(book):
    book.write_text("abc" * 900 + "xyz" * 100)
    task = load_task("text", book)
    for (x, y), letters in ((task.train_data(), "abc"), (task.test_data(), "xyz")):
        assert torch.equal(x[:, 1:], y[:, :-1])
        assert set(task.decode(torch.cat([x, y]).flatten())) == set(letters)


@pytest.mark.parametrize("kind", [Text, TextBytes])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_from_windows_gives_the_same_samples(book, kind, encoding):
    other = book.with_name("windows.txt")
    other.write_text(LINE * 100, encoding=encoding, newline="\r\n")
    task = kind(data=other)
    assert torch.equal(task.train_data()[0], kind(data=book).train_data()[0])
    assert task.decode(task.encode(LINE)) == LINE


def test_the_model_does_not_see_the_future(book):
    task = Text(data=book)
    model, x = task.model(), task.train_data()[0][:2].clone()
    before = model(x)
    x[:, 20:] = 0
    torch.testing.assert_close(model(x)[:, :20], before[:, :20])
    assert not torch.allclose(model(x)[:, 20:], before[:, 20:])


def test_it_learns_a_text_and_continues_it(book):
    task = Text(data=book, width=32, depth=1, context=7)
    torch.manual_seed(0)
    model, (x, y) = task.model(), task.train_data()
    assert task.evaluate(model)[1] == pytest.approx(math.log(task.vocabulary), rel=0.15)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    for _ in range(60):
        optimizer.zero_grad()
        task.loss(model, x[:24], y[:24]).backward()
        optimizer.step()
    assert task.evaluate(model)[0] > 0.9
    assert task.continue_text(model, "Grü", 2 * len(LINE) - 3, temperature=0.05) == 2 * LINE
    with pytest.raises(InputError, match="'Q' does not occur"):
        task.continue_text(model, "Q")


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b"", "has 0 tokens"),
        (b"short", "at least 1,320"),
        (b"%PDF-1.7\n%\xe2\xe3\xcf\xd3", "UTF-8"),
        (b"a\xe4b", "UTF-8"),
    ],
)
def test_what_is_no_text_to_learn_is_refused(book, content, said):
    book.write_bytes(content)
    with pytest.raises(InputError, match=said):
        Text(data=book).train_data()
