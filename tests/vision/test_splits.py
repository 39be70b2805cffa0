"""Splits over clients lose nothing, repeat, and keep patients together."""

import json
import random
from pathlib import Path

import numpy as np
import pytest
import torch

from thinwire.errors import InputError
from thinwire.vision import ImageSet, split_clients
from thinwire.vision.images import Box, Mask, Record
from thinwire.vision.splits import class_counts, train_test
from thinwire.worker.parts import divide, parts_of

NAMES = tuple("abcd")


def images(count=240, per_patient=3):
    records = []
    for i in range(count):
        patient = i // per_patient
        label = NAMES[patient % 4]
        records.append(
            Record(
                f"/set/s{patient % 3}/images/{i}.png",
                label,
                group=str(patient),
                mask=Mask(index={0: 0, 9: 1 + patient % 4}),
                boxes=(Box(0, 0, 1, 1, label),),
                columns={"camera_type": f"s{patient % 3}"},
            )
        )
    return ImageSet(Path("/set"), "csv", tuple(records), NAMES, NAMES, ("background", *NAMES))


def test_drawn_splits_are_partitions_that_keep_patients_and_the_minimum_size():
    rng = random.Random(0)
    for seed in range(60):
        data, clients = images(rng.randint(150, 200), rng.randint(1, 4)), rng.randint(2, 12)
        rule = rng.choice(["iid", "dirichlet:0.01", "dirichlet:100", "classes:3"])
        parts, again, other = (
            [
                part.tolist()
                for part in split_clients(data, rule, clients, seed=s, min_size=6).values()
            ]
            for s in (seed, seed, seed + 1)
        )
        assert parts == again
        assert parts != other or rule == "dirichlet:0.01"
        assert sorted(np.concatenate(parts)) == list(range(len(data)))
        assert min(map(len, parts)) >= 6
        assert sum(len({data[i].group for i in p}) for p in parts) == len({r.group for r in data})


def test_the_minimum_size_is_met_whenever_it_can_be():
    targets = np.arange(5000) % 10
    assert set(map(len, divide("dirichlet:0.05", targets, 1000, 0, min_size=5))) == {5}
    with pytest.raises(InputError, match="5000 samples are too few for 1000 parts of at least 6"):
        divide("dirichlet:0.05", targets, 1000, 0, min_size=6)


@pytest.mark.parametrize("task", ["classification", "detection", "segmentation"])
def test_masks_and_boxes_are_split_by_class_too(task):
    data = images()
    parts = split_clients(data, "classes:1", 4, task=task).values()
    assert np.array_equal([class_counts(data, task)[p].sum(0)[-4:] for p in parts], 60 * np.eye(4))


@pytest.mark.parametrize("rule", ["folder", "column:Camera Type"])
def test_folders_and_columns_name_the_clients(rule):
    parts = split_clients(images(4, 1), rule)
    assert {name: p.tolist() for name, p in parts.items()} == {"s0": [0, 3], "s1": [1], "s2": [2]}


@pytest.mark.parametrize(
    ("rule", "why"),
    [
        ("classes:1", "unused"),
        ("column:camera", "camera_type"),
        ("folder", "3 clients, not 2"),
        ("idd", "mean 'iid'"),
    ],
)
def test_a_split_that_cannot_be_made_says_why(rule, why):
    with pytest.raises(InputError, match=why):
        split_clients(images(), rule, 2)


def test_the_held_out_images_have_every_class_and_no_training_patient():
    train, test = train_test(images())
    assert np.bincount(test.labels()).tolist() == [12] * 4
    assert not {r.group for r in train} & {r.group for r in test}


def test_a_parts_file_may_name_its_workers(tmp_path):
    (path := tmp_path / "parts.json").write_text(json.dumps({"10": [2], "9": [0, 1]}))
    assert [p.tolist() for p in parts_of(str(path), torch.zeros(3), 2, 0)] == [[0, 1], [2]]
