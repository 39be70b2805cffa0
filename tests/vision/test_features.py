"""Each image passes through a frozen backbone once."""

import shutil
from types import SimpleNamespace

import pytest
import torch

from thinwire.vision.backbones import load_backbone, save_backbone
from thinwire.vision.features import FeatureCache, MemoryCache

PIXELS = torch.rand(40, 3, 16, 16, generator=torch.Generator().manual_seed(0))
KEYS = [f"caf\udce9 {i}" for i in range(40)]


@pytest.fixture
def backbone():
    return load_backbone("small", 16, dense=True)


def test_a_saved_backbone_finds_its_features_on_disk(backbone, tmp_path):
    cold = FeatureCache(backbone, tmp_path).get(KEYS, PIXELS.__getitem__)
    save_backbone(backbone, tmp_path / "saved")
    cache = FeatureCache(load_backbone(tmp_path / "saved"), tmp_path, memory=0)
    torch.testing.assert_close(cache.get(KEYS, None), cold, rtol=0, atol=0)
    torch.testing.assert_close(cold, backbone(PIXELS), rtol=1e-3, atol=1e-6)
    assert cache.file.stat().st_mode & 0o077 == 0


def test_other_weights_or_another_size_have_another_file(backbone, tmp_path):
    save_backbone(backbone, tmp_path)
    others = backbone, load_backbone(tmp_path, 32), load_backbone("small", 16, dense=True)
    assert len({FeatureCache(one, tmp_path).file for one in others}) == 3


def test_an_interrupted_pass_resumes(backbone, tmp_path):
    with pytest.raises(IndexError):
        FeatureCache(backbone, tmp_path).get(KEYS, PIXELS[:35].__getitem__)
    cache, done = FeatureCache(backbone, tmp_path), []
    cache.get(KEYS, PIXELS.__getitem__, done.append)
    assert (cache.computed, sum(done)) == (8, 40)


@pytest.mark.parametrize("fault", ["not a database", "disk is free"])
def test_a_failing_disk_warns_once_and_changes_no_result(backbone, tmp_path, monkeypatch, fault):
    cache = FeatureCache(backbone, tmp_path)
    if fault == "not a database":
        cache.file.write_bytes(b"damaged" * 100)
    else:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    with pytest.warns(UserWarning, match=fault) as caught:
        features = cache.get(KEYS, PIXELS.__getitem__)
    assert len(caught) == 1
    torch.testing.assert_close(features, backbone(PIXELS), rtol=1e-3, atol=1e-6)


def test_memory_stays_below_its_limit():
    memory = MemoryCache(100_000)
    for key in range(10):
        memory.keep(key, [torch.zeros(10_000)])
    assert list(memory) == [0, 1]
