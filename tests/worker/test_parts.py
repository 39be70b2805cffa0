"""Data of its own for each worker."""

import json

import pytest
import torch

from thinwire.errors import InputError
from thinwire.worker.parts import OwnSamples, coverage, parts_of

TARGETS = torch.arange(600) % 10


@pytest.mark.parametrize("text", ["dirichlet:0.3", "dirichlet:100", "classes:2", "classes:10"])
@pytest.mark.parametrize("size", [2, 5, 10])
def test_every_sample_has_at_most_one_owner(text, size):
    parts = parts_of(text, TARGETS, size, seed=1)
    held = torch.cat(parts)
    assert len(held.unique()) == len(held)
    if text != "classes:2" or size >= 5:
        assert len(held) == len(TARGETS)
    assert all(len(part) for part in parts)


def test_a_smaller_alpha_is_less_even():
    def spread(text):
        counts = [TARGETS[p].bincount(minlength=10).float() for p in parts_of(text, TARGETS, 4, 0)]
        return torch.stack(counts).std(0).mean()

    assert spread("dirichlet:0.1") > 3 * spread("dirichlet:100")


def test_each_worker_learns_from_its_own_samples_epoch_by_epoch():
    parts = parts_of("classes:1", TARGETS, 10, seed=0)
    stream = OwnSamples(parts, seed=0)
    epoch = torch.cat([stream.batch(step, 3, (12,) * 10) for step in range(5)])
    assert sorted(epoch.tolist()) == parts[3].tolist()


def test_a_file_has_a_list_for_each_worker(tmp_path):
    path = tmp_path / "parts.json"
    path.write_text("\ufeff" + json.dumps([[0, 1], [5]]))
    assert [part.tolist() for part in parts_of(str(path), TARGETS, 2, 0)] == [[0, 1], [5]]
    with pytest.raises(InputError, match="2 lists for 3 workers"):
        parts_of(str(path), TARGETS, 3, 0)


@pytest.mark.parametrize("text", ["dirichlet:0", "classes:11", "classes", "even", "dirichlet:x"])
def test_another_rule_is_refused_with_the_valid_ones(text):
    with pytest.raises(InputError, match="valid: dirichlet:ALPHA"):
        parts_of(text, TARGETS, 3, 0)


def test_samples_that_are_left_out_or_repeated_are_named():
    def told(size):
        return coverage("classes:2", parts_of("classes:2", torch.arange(100) % 10, size, 0), 100)

    assert "only 60 of 100 training samples (60 %)" in told(3)
    assert told(5) == ""
    assert "lists 3 samples again" in coverage("a.json", [torch.arange(3)] * 2, 3)
