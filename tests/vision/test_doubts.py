"""Where labels could be read in two ways, the reader refuses. Copies of a photo stay together."""

import re
import shlex
from pathlib import Path

import pytest

from thinwire.errors import InputError
from thinwire.skin.folds import check_images
from thinwire.vision import read_images, usage
from thinwire.vision.holdout import NO_PATIENTS, hold_out

PHOTOS = [f"photo{i}.png" for i in range(12)]


def table(header, *columns):
    """Each column's values repeat."""
    rows = (",".join([name, *(c[i % len(c)] for c in columns)]) for i, name in enumerate(PHOTOS))
    return {"export.csv": "\n".join([f"file,{header}", *rows])}


@pytest.mark.parametrize(
    ("name", "values"),
    [
        ("Final diagnosis", ["mole", "wart"]),
        ("Befund", ["mole", "wart"]),
        ("severity", "0123"),
        ("cancer", ["no", "yes"]),
        ("Final diagnosis", "01"),
        ("malignant", "01"),
    ],
)
def test_flags_are_no_labels_beside_a_column_that_could_be(make, tmp_path, name, values):
    with pytest.raises(InputError, match="several places") as caught:
        make(PHOTOS, table(f"{name},smoker,biopsied", values, "100", "11000"))
    first, *_, last = (
        shlex.split(x)[0] for x in re.findall(r"--label (.*?)(?=, or|\n)", str(caught.value))
    )
    assert read_images(tmp_path, label=first).classes == tuple(values)
    assert read_images(tmp_path, label=last).tasks == read_images(tmp_path, rules=3).tasks


def test_flags_do_not_override_class_folders(make):
    names = [f"{['mole', 'wart'][i % 2]}/{name}" for i, name in enumerate(PHOTOS)]
    with pytest.raises(InputError, match="Choose --label folder, or --label smoker,biopsied"):
        make(names, table("smoker,biopsied", "100", "11000"))


def test_findings_may_be_yes_and_no_in_the_columns_that_are_named(make, tmp_path):
    with pytest.raises(InputError, match="give --label itch,scale"):
        make(PHOTOS, table("itch,scale", ["Yes", "no"], ["yes", "Y", "No"]))
    images = read_images(tmp_path, label="itch,scale")
    assert [r.findings for r in images][:2] == [("itch", "scale"), ("scale",)]


@pytest.mark.parametrize("classes", ["AK AK/SCC SCC", "0 3 3+3 3+4 4 4+3"])
def test_a_slash_or_a_plus_may_be_part_of_a_class(make, classes):
    images = make(PHOTOS, table("label", classes.split()))
    assert (images.tasks, list(images.classes)) == (("classification",), classes.split())


def test_skin_takes_whole_cells_of_the_column_that_it_asked_for(make, tmp_path):
    with pytest.raises(InputError, match="--label"):
        check_images(make(PHOTOS, table("dx", ["A", "B", "C", "A/B", "A/C", "B/C"])))
    check_images(read_images(tmp_path, label="dx"))


@pytest.mark.parametrize("further", ["x/b{0}.png,x/c{0}.png", "b{0},c{0}", "b{0}.png; c{0}.png,"])
def test_the_further_pictures_of_a_row_count_as_lost(make, further):
    rows = [f"x/a{i}.png,{i % 2},{further.format(i)}" for i in range(4)]
    names = [f"x/{letter}{i}.png" for letter in "abcd" for i in range(4)]
    images = make(names, {"cases.csv": "\n".join(["image,label,second,third", *rows])})
    with pytest.raises(InputError, match=r"(?s)8 of the 12 images.*row of its own.*manifest"):
        usage.check_loss(images, "classification")


@pytest.mark.parametrize(
    "forms",
    [
        ["IMG{}_jpg.rf.0a1b", "IMG{}_jpg.rf.77ff"],
        ["IMG{}", "IMG{}_flipped", "IMG{}_rot90_aug2", "aug_1_IMG{}", "IMG{} - Copy (2)"],
        ["IMG{}", "a_original_IMG{}.jpg_0a1b2c3d-0a1b-0a1b-0a1b-0a1b2c3d4e5f"],
    ],
)
def test_copies_by_name_stay_on_one_side(make, forms):
    images = make([f"{'ab'[i % 2]}/{form.format(i)}.png" for i in range(10) for form in forms])
    sides = hold_out(images, task="classification")
    train, test = ({re.search(r"IMG\d", Path(r.path).name)[0] for r in side} for side in sides)
    assert (len(train), len(test), train & test) == (8, 2, set())
    assert NO_PATIENTS in sides[0].notes


@pytest.mark.parametrize(
    "form", ["benign ({})", "leaf_rot_{}", "crop_{}", "IMG_1_{}", "2021_aug_{}"]
)
def test_numbered_photos_are_no_copies(make, form):
    assert not any(
        r.group for r in make([f"{c}/{form.format(i)}.png" for c in "ab" for i in range(12)])
    )
