"""Folders become classes or sites only if nothing speaks against it."""

import json

import numpy as np
import pytest
from PIL import Image
from tiny_pictures import photo, photos, square, table

from thinwire.cli.fed import data
from thinwire.errors import InputError
from thinwire.vision import read_images
from thinwire.vision.images import TO_MANIFEST, LayoutError

PEOPLE = ["anna", "bert", "cleo", "dora"]
NAMES = [f"{who}/{who}_{i}.png" for who in PEOPLE for i in range(4)]
TUMOURS = dict(zip(PEOPLE, "0110", strict=True))


def smooth(name):
    return Image.fromarray(photo(name, (12, 12))).resize((64, 64), Image.Resampling.BICUBIC)


def refusal(make, tmp_path, files):
    with pytest.raises(LayoutError, match=TO_MANIFEST) as caught:
        make("", files)
    before = read_images(tmp_path, rules=4)
    assert read_images(tmp_path, label="folder").classes == before.classes
    return str(caught.value)


UNUSED = {
    "patches.csv": table(",node,x_coord,tumor", (f"{i},0,{96 * i},{i % 2}" for i in range(16))),
    "cases.tsv": table("Our cases\nwho\ttumor", map("\t".join, TUMOURS.items())),
    "names.csv": table("who;tumor", map(";".join, TUMOURS.items())),
    "cases.txt": table("who tumor", map(" ".join, TUMOURS.items())),
    "cases.json": json.dumps({who: {"tumor": x} for who, x in TUMOURS.items()}),
    "rows.json": json.dumps({"cases": [{"who": who, "tumor": x} for who, x in TUMOURS.items()]}),
    "rows.jsonl": "\n".join(json.dumps({"who": who, "tumor": x}) for who, x in TUMOURS.items()),
}


@pytest.mark.parametrize("name", UNUSED)
def test_a_table_that_names_no_image_may_have_the_labels(make, tmp_path, name):
    message = refusal(make, tmp_path, photos(NAMES) | {name: UNUSED[name]})
    assert f"{name} names no image, but may have their labels in tumor" in message


def test_logs_counts_and_lists_of_classes_are_no_labels(make):
    files = {
        "history.csv": table("epoch,score,lr", (f"{i},0.{i // 4 + 5},1e-3" for i in range(9))),
        "sizes.csv": table(
            "part,who,count", (f"{s},{p},4" for s in ("train", "val") for p in PEOPLE)
        ),
        "about.csv": table("name,text,sex", (f"{p},This is {p},{p < 'c'}" for p in PEOPLE)),
        "index.json": json.dumps({who: i for i, who in enumerate(PEOPLE)}),
        "config.json": json.dumps({"flip": True, "crop": True, "blur": False}),
        "broken.json": "{",
    }
    assert make("", photos(NAMES) | files).classes == tuple(PEOPLE)


@pytest.mark.parametrize(
    ("form", "cause"),
    [
        ("patches/patient_00{0}_node_{0}", "like patients"),
        ("north/subject{0}", "like patients"),
        ("hospital_{0}", "like sites"),
        ("fold{0}/mole", "like parts or versions"),
    ],
)
def test_folders_that_are_named_like_something_else_are_refused(make, tmp_path, form, cause):
    files = photos(f"{form.format(i % 4)}/{i}.png" for i in range(8))
    files |= photos(f"fold{i}/wart/{i}.png" for i in range(4) if "fold" in form)
    assert cause in refusal(make, tmp_path, files)


def test_folders_that_hold_one_patient_each_are_refused(make, tmp_path):
    patients = table("image,patient", (f"{name},P{i // 4}" for i, name in enumerate(NAMES)))
    assert "patients each" in refusal(make, tmp_path, photos(NAMES) | {"t.csv": patients})


def test_folders_that_a_table_lists_as_patients_are_refused(make, tmp_path):
    patients = table("patient_id,age", (f"{who},50" for who in PEOPLE))
    assert "column 'patient_id'" in refusal(make, tmp_path, photos(NAMES) | {"t.csv": patients})


def test_the_manifest_of_refused_folders_has_their_patients(make, tmp_path):
    refusal(make, tmp_path, photos(f"patient_{i // 2}_node_{i}/1.png" for i in range(4)))
    with pytest.raises(InputError, match="Fill them in"):
        data(tmp_path, manifest=(file := tmp_path / "manifest.csv"))
    file.write_bytes(file.read_bytes().replace(b".png,", b".png,mole"))
    assert [r.group for r in read_images(tmp_path)] == ["patient_0"] * 2 + ["patient_1"] * 2


def test_the_folders_of_patients_are_no_sites(make):
    images = make("", photos(f"patient{p}/{c}/1.png" for p in range(2) for c in "ab"))
    expected = [(c, f"patient{p}", None) for p in range(2) for c in "ab"]
    assert [(r.label, r.group, r.client) for r in images] == expected


COPIES = {
    "equal": ("other{}.png", lambda image: image),
    "smaller": ("other{}.jpg", lambda image: image.resize((48, 48))),
    "grey": ("other{}.png", lambda image: image.convert("L")),
    "named": ("img{}_flip.png", lambda image: image.transpose(0)),
}


@pytest.mark.parametrize("level", ["class", "site"])
@pytest.mark.parametrize("kind", COPIES)
def test_folders_with_the_same_photos_are_refused(make, tmp_path, kind, level):
    files, (name, change) = {}, COPIES[kind]
    for i in range(8):
        inner = f"{'ab'[i % 2]}/" * (level == "site")
        files[f"one/{inner}img{i}.png"] = smooth(str(i))
        files[f"two/{inner}{name.format(i)}"] = change(smooth(str(i)))
    assert f"same photos are in several {level} folders" in refusal(make, tmp_path, files)
    assert "read as given, but the same" in str(read_images(tmp_path, label="folder").notes)


def test_a_stray_copy_is_named_and_blank_tiles_are_no_photo(make):
    blank = {f"{who}/blank{i}.png": np.zeros((8, 8), np.uint8) for who in PEOPLE for i in (1, 2)}
    images = make("", photos(NAMES) | blank | {"bert/x.png": photo(NAMES[0])})
    assert images.notes == (
        "Photos that are in several class folders: 1 (such as anna/anna_0.png and bert/x.png).",
    )


def test_drawings_of_one_shape_in_other_colours_are_other_photos(make):
    files = {}
    for i in range(8):
        drawn = np.dstack([square(2 * i + 1, 13) // 255] * 3)
        files[f"north/{'ab'[i % 2]}/{i}.png"] = drawn * np.uint8([200, 150, 150])
        files[f"south/{'ab'[i % 2]}/{i}.png"] = drawn * np.uint8([250, 170, 190])
    assert {r.client for r in make("", files, {"masks": "none"})} == {"north", "south"}


def test_masks_are_read_without_the_classes_that_are_in_doubt(make):
    files = photos(NAMES) | {name.replace(".png", "_mask.png"): square(4) for name in NAMES}
    assert make("", files).tasks == ("segmentation", "classification")
    images = make("", {"names.csv": UNUSED["names.csv"]})
    assert (images.tasks, "names.csv names no image" in images.notes[0]) == (
        ("segmentation",),
        True,
    )


@pytest.mark.parametrize(
    ("top", "copy", "splits", "classes"),
    [
        ("chest_xray/", "chest_xray/chest_xray", ["train/", "test/"], ["NORMAL", "PNEUMONIA"]),
        ("", "brain_tumor_dataset", [""], ["no", "yes"]),
        ("", "archive/pets", ["train/", "val/"], ["cat", "dog"]),
    ],
)
def test_a_nested_copy_is_named_and_can_be_read(make, tmp_path, top, copy, splits, classes):
    names = [f"{x}{y}/{x[:2]}{y}{i}.png" for x in splits for y in classes for i in range(5)]
    files = {place + name: photo(name) for place in (top, f"{copy}/") for name in names}
    with pytest.raises(LayoutError, match=f": {copy} is a copy of the folders beside") as caught:
        make("", files)
    assert f"Give only that subfolder, {tmp_path / copy}\n" in str(caught.value)
    assert read_images(tmp_path / copy).classes == tuple(classes)
    (tmp_path / copy / names[0]).unlink()
    with pytest.raises(LayoutError, match="Move it elsewhere"):
        read_images(tmp_path)
