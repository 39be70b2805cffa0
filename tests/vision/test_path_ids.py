"""--group takes patients from paths, and groups that are no patients keep the warning."""

import shlex

import pytest
from tiny_pictures import photos, table

from thinwire.errors import InputError
from thinwire.vision import read_images
from thinwire.vision._manifest_writer import write_manifest
from thinwire.vision.holdout import hold_out

BREAKHIS = "{label}/SOB_14-{patient}/{view}00X/{serial}.png"
OCT = "train/{label}/{label}-{patient}-{view}.png"


def paths(form, views=3):
    """Of eight patients."""
    labels = ["benign", "malignant"]
    return [
        form.format(label=labels[i % 2], patient=2200 + i, view=view + 1, serial=views * i + view)
        for i in range(8)
        for view in range(views)
    ]


def warnings(images):
    train, _ = hold_out(images, task="classification")
    return [note for note in train.notes if "too high" in note]


@pytest.mark.parametrize(("form", "group"), [(OCT, None), (OCT, "folder"), (BREAKHIS, "folder")])
def test_the_pattern_that_the_warning_shows_finds_the_patients(make, tmp_path, form, group):
    (warning,) = warnings(make("", photos(paths(form)), {"group": group}))
    (pattern,) = shlex.split(warning.rpartition("--group")[2].removesuffix("."))
    images = read_images(tmp_path, group=pattern)
    assert not warnings(images)
    assert {record.group[-4:] for record in images} == {str(2200 + i) for i in range(8)}
    train, test = hold_out(images, task="classification")
    assert not {record.group for record in train} & {record.group for record in test}


@pytest.mark.parametrize(
    ("form", "group", "doubt"),
    [
        (BREAKHIS, "folder", "the same name"),
        (BREAKHIS, r"path:(\d+)X", "only 3 for 24"),
        (BREAKHIS, r"path:(\d+)-", "a whole class"),
        (OCT, r"path:(\d+-\d+)", "one image"),
        ("{label}/P{patient}/visit{serial}/a.png", "folder", "further folders"),
        ("{label}/{label}{view}/s-{patient}-{view}.png", "folder", "their last number"),
        ("{label}/patient{patient}/{label}{view}.png", r"path:(\w+)\.png", "divide the patients"),
    ],
)
def test_groups_that_are_no_patients_keep_the_warning(make, form, group, doubt):
    (warning,) = warnings(make("", photos(paths(form)), {"group": group, "label": "folder"}))
    assert doubt in warning


def test_a_folder_for_each_patient_gets_no_warning(make):
    files = photos(paths("{label}/P{patient}/{view}.png"))
    assert not warnings(make("", files, {"group": "folder"}))


def test_a_manifest_keeps_the_warning_and_takes_a_pattern(make, tmp_path):
    images = make("", photos(paths(BREAKHIS)), {"group": "folder"})
    write_manifest(images, tmp_path / "manifest.csv")
    assert warnings(read_images(tmp_path)) == warnings(images) != []
    images = read_images(tmp_path, group=r"path:(\d+)-(\d+)/")
    assert (images.layout, images[0].group, warnings(images)) == ("manifest", "14-2200", [])


def test_columns_keep_their_meaning_and_are_doubted_too(make, tmp_path):
    names = paths("{patient}/{serial}.png")
    rows = (f"{name},{'ab'[i // 12]},Q{i // 3},{'mf'[i % 2]}" for i, name in enumerate(names))
    make("", photos(names) | {"labels.csv": table("path,label,path:(id),sex", rows)})
    assert read_images(tmp_path, group="path:(id)")[0].group == "Q0"
    assert read_images(tmp_path, group="path:(.+)/")[0].group == "2200"
    for column in ("label", "sex", "path"):
        assert "may not be the patients" in warnings(read_images(tmp_path, group=column))[0]


def test_a_pattern_that_fails_says_why(make, tmp_path):
    images = make("", photos(paths(OCT)), {"group": r"path:-(220[0-6])-"})
    assert "3 of 24" in warnings(images)[0]
    for group, problem in {
        "path:(": "no regular expression",
        r"path:\d+": "in parentheses",
        r"path:_(\d+)": "no id in any image's path, such as train/benign/benign-2200-1.png$",
        r"-(\d+)-": "give --group .path:",
    }.items():
        with pytest.raises(InputError, match=problem):
            read_images(tmp_path, group=group)


def test_a_number_with_a_decimal_point_names_its_image(make, tmp_path):
    rows = ["1001.0,a", "1002,b", "1003.0,a", "1003,b", "1004,a", "1004.5,b"]
    files = photos(f"{name}.png" for name in ("1001", "1002", "1003.0", "1003", "1004"))
    images = make("", files | {"labels.csv": table("image,label", rows)})
    assert [record.label for record in images] == list("ababa")
    assert len(read_images(tmp_path, rules=6)) == 4
