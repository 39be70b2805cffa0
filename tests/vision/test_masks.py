"""A picture is another's mask by its name, size and values, whatever its folder is called."""

import numpy as np
import pytest
from PIL import Image
from tiny_pictures import photo, photos, square, table, voc_box

from thinwire.errors import InputError
from thinwire.vision import load_mask, read_images

NAMES = {
    "another folder": ("scans/{}.png", "outlines/{}.png"),
    "another ending": ("all/case{}.png", "all/case{}_lesion.png"),
    "a beginning": ("all/{}.png", "all/truth-{}.png"),
    "other words on both": ("sat/{}_sat.jpg", "roads/{}_manual1.gif"),
    "other beginnings": ("x/img{}.png", "x/roi{}.png"),
    "no separator": ("x/p{}.png", "x/p{}m.png"),
    "a number": ("x/{}_0.png", "x/{}_1.png"),
    "a channel's number": ("imagesTr/case_{}_0000.png", "labelsTr/case_{}.png"),
    "another format": ("x/{}.jpg", "x/{}.png"),
    "JPEG": ("frames/{}.jpg", "polyps/{}.jpg"),
    "mirrored folders": ("a/train/p{}/1.png", "b/train/p{}/1.png"),
    "a folder for each": ("case{}/scan.png", "case{}/tumour.png"),
    "inside class folders": ("benign/benign ({}).png", "benign/benign ({})_tumor.png"),
}


@pytest.mark.parametrize("form", NAMES)
def test_masks_are_found_in_any_folder_and_with_any_ending(make, form):
    image, mask = NAMES[form]
    masks = {mask.format(i): square(i, 12) for i in range(10, 16)}
    found = make("", photos(image.format(i) for i in range(10, 16)) | masks)
    assert (found.tasks, len(found), found.num_unlabelled) == (("segmentation",), 6, 0)
    for i, record in enumerate(found, start=10):
        assert np.array_equal(load_mask(record), square(i, 12, 1))


def test_smoothly_resized_masks_and_blank_ones_are_masks(make):
    smooth = Image.fromarray(square(4, 16)).resize((200, 200), Image.Resampling.BILINEAR)
    files = {f"scans/{p}/1.png": photo(p, (200, 200)) for p in ("ill", "well")}
    found = make("", files | {"roi/ill/1.png": smooth, "roi/well/1.png": square(0, 0, size=200)})
    assert [load_mask(record).mean() for record in found] == pytest.approx([0.25, 0], abs=0.01)


@pytest.mark.parametrize(
    "pictures",
    [
        {"cat": photo, "dog": photo},
        {"mask": photo, "face": photo},
        {"cat": photo, "blank": lambda _: square(0, 0)},
        {"small": lambda _: square(2, 4), "large": lambda _: square(2, 20)},
        {"cat": photo, "dog": photo, "cow": photo, "icon": lambda _: square(2)},
    ],
    ids=" ".join,
)
def test_equal_names_in_class_folders_stay_classes(make, pictures):
    files = {f"{c}/{i}.png": draw(f"{c}{i}") for c, draw in pictures.items() for i in range(4)}
    found = make("", files)
    assert (set(found.classes), len(found)) == (set(pictures), len(files))


@pytest.mark.parametrize(
    "other",
    [
        lambda size: square(2, size=16),
        lambda size: photo("alpha", size)[..., 0],
    ],
    ids=["smaller", "soft"],
)
def test_what_may_be_masks_or_a_class_is_refused_with_both_options(make, tmp_path, other):
    sizes = [(side, side) for side in range(30, 34)]
    files = {f"scans/{i}.png": photo(str(i), size) for i, size in enumerate(sizes)}
    with pytest.raises(InputError, match=r"give --masks .* give --label folder"):
        make("", files | {f"extra/{i}.png": other(size) for i, size in enumerate(sizes)})
    assert read_images(tmp_path, label="folder").classes == ("extra", "scans")


@pytest.mark.parametrize(
    "names",
    [
        ("us/{}_mask.png", "us/{}_mask_1.png"),
        ("leftMask/{}.png", "rightMask/{}.png"),
        ("us/{}/masks/a7f.png", "us/{}/masks/c3e.png"),
    ],
)
def test_several_masks_of_one_image_are_merged(make, names):
    masks = {
        name.format(i): square(top, value=value)
        for i in range(3)
        for name, top, value in zip(names, (2, 20), (255, 1), strict=True)
    }
    found = make("", photos(f"us/{i}.png" for i in range(3)) | masks)
    assert (len(found), found.mask_classes) == (3, ("background", "object"))
    assert np.array_equal(load_mask(found[2]), square(2, value=1) + square(20, value=1))
    assert "not used" not in " ".join(found.notes)


def test_a_field_of_view_is_not_merged_with_the_vessels(make, tmp_path):
    files = photos(f"training/images/{i}_training.tif" for i in range(21, 25))
    for i in range(21, 25):
        files[f"training/mask/{i}_training_mask.gif"] = square(1, 30)
        files[f"training/1st_manual/{i}_manual1.gif"] = square(9, 5)
    with pytest.raises(InputError, match=r"would cover.*--masks 1st_manual or --masks mask"):
        make("", files)
    found = read_images(tmp_path, masks="1st_manual")
    assert [load_mask(record).sum() for record in found] == [25] * 4
    both = read_images(tmp_path, masks="mask,1st_manual")
    assert both.mask_classes == ("background", "mask", "1st_manual")
    assert np.bincount(load_mask(both[0]).ravel()).tolist() == [124, 875, 25]


@pytest.mark.parametrize(
    ("image", "own", "other"),
    [
        ("train/images/1.png", "train/masks/1.png", "val/masks/1.png"),
        ("x/10_right.png", "x/10_right_mask.png", "x/10_left_mask.png"),
    ],
)
def test_the_mask_of_a_missing_image_joins_no_other(make, image, own, other):
    more = photos(["val/images/2.png", "val/images/3_left.png"])
    more |= {"val/masks/2.png": square(0), "val/masks/3_left.png": square(0)}
    found = make("", photos([image]) | more | {own: square(2), other: square(20)})
    (record,) = (record for record in found if record.path.endswith(image))
    assert np.array_equal(load_mask(record), square(2, value=1))
    assert found.losses["segmentation"].lost == 1


def test_every_mask_is_used_although_only_some_images_have_boxes(make):
    files = photos(f"images/pet_{i}.png" for i in range(8))
    files |= {f"annotations/trimaps/pet_{i}.png": square(i, value=1) for i in range(8)}
    files |= {f"annotations/xmls/pet_{i}.xml": voc_box() for i in range(4)}
    for name, numbers in ("trainval", range(4)), ("test", range(4, 8)):
        files[f"annotations/{name}.txt"] = "".join(f"pet_{i} 1 2\n" for i in numbers)
    found = make("", files)
    assert [r.split for r in found.for_task("segmentation")] == ["train"] * 4 + ["test"] * 4
    assert (len(found.for_task("detection")), found.losses) == (4, {})


@pytest.mark.parametrize(
    ("name", "text", "mask"),
    [
        ("_classes.csv", table("Pixel Value, Class", ["0, soil", "1, crop", "2, weed"]), 2),
        (
            "class_dict.csv",
            table("name,r,g,b", ["soil,0,0,0", "crop,0,255,0", "weed,255,0,0"]),
            (255, 0, 0),
        ),
    ],
)
def test_a_table_names_the_classes_of_masks(make, name, text, mask):
    pixels = np.squeeze(square(2, value=1)[..., None] * np.array(mask, np.uint8))
    found = make("", photos(["train/a.jpg"]) | {"train/a_mask.png": pixels, f"train/{name}": text})
    assert found.mask_classes == ("soil", "crop", "weed")
    assert np.array_equal(load_mask(found[0]), square(2, value=2))
    assert name not in " ".join(found.warnings())
