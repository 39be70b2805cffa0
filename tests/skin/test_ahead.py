"""Large photos are decoded in threads, once each, and give the same answers."""

import threading
from collections import Counter
from dataclasses import replace

import torch

from thinwire.skin import clinic, model
from thinwire.skin.encoders import frozen_encoders, open_image
from thinwire.skin.folds import Case
from thinwire.vision import ahead


def watch(monkeypatch, module):
    """Take every file for a large one. Returns the images as they are decoded, with the threads."""
    decoded = []

    def watched(source, *levels):
        decoded.append((getattr(source, "path", source), threading.current_thread()))
        return open_image(source, *levels)

    monkeypatch.setattr(ahead, "worth_a_thread", bool)
    monkeypatch.setattr(module, "open_image", watched)
    return decoded


def test_features_are_the_same_and_cached_ones_decode_nothing(
    images, members, tmp_path, monkeypatch
):
    def site(cache):
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / cache))
        cases = [Case(record, 0, 0, 0) for record in images.records[:20]]
        return clinic.Clinic(cases, images.classes, frozen_encoders(members, False, "cpu"))

    expected, decoded = site("plain").encoded[1], watch(monkeypatch, clinic)
    threaded = site("threaded")
    for each in (threaded, replace(threaded)):
        torch.testing.assert_close(each.encoded[1], expected, rtol=0, atol=0)
    assert Counter(path for path, _ in decoded) == {
        record.path: 1 for record in images.records[:20]
    }
    assert sum(thread is threading.current_thread() for _, thread in decoded) == 1


def test_an_unreadable_photo_keeps_its_place_among_the_answers(
    trained, images, tmp_path, monkeypatch
):
    (tmp_path / "bad.png").write_text("no picture")
    files = [record.path for record in images.records[:10]]
    files.insert(3, str(tmp_path / "bad.png"))
    loaded = model.load_model(trained)
    expected, decoded = list(loaded.predict(files)), watch(monkeypatch, model)
    assert list(loaded.predict(files)) == expected
    assert "error" in expected[3]
    assert sum(thread is not threading.current_thread() for _, thread in decoded) == 10
