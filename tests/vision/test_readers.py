"""Images and labels as people have them."""

import json
import random
import struct
import zlib

import numpy as np
import pytest
from PIL import Image, ImageOps

from thinwire.cli.fed import data
from thinwire.errors import InputError
from thinwire.vision import load_image, load_mask
from thinwire.vision.decode import image_size
from thinwire.vision.images import IGNORE

SPOT = np.zeros((20, 40), np.uint8)
SPOT[2:10, 4:20] = 1
BOX = (0.1, 0.1, 0.5, 0.5)


def exif(orientation):
    tags = Image.Exif()
    tags[0x112] = orientation
    return tags


def voc(box=(5, 3, 20, 10), size=(40, 20)):
    corners = "<xmin>{}</xmin><ymin>{}</ymin><xmax>{}</xmax><ymax>{}</ymax>".format(*box)
    return (
        f"<annotation><filename>stale.jpg</filename><size><width>{size[0]}</width><height>{size[1]}"
        f"</height></size>\n<object><name>cat</name><bndbox>{corners}</bndbox></object></annotation>"
    )


def coco(*changes, number=90):
    return json.dumps(
        {
            "images": [{"id": 7, "file_name": "a.png", "width": 40, "height": 20}],
            "categories": [{"id": number, "name": "cat"}],
            "annotations": [
                {"image_id": 7, "category_id": number, "bbox": [4, 2, 16, 8]} | change
                for change in changes or [{}]
            ],
        }
    )


LAYOUTS = {
    "coco": {"annotations/all.json": coco({"segmentation": [[4, 2, 20, 2, 20, 10, 4, 10]]})},
    "voc": {"Annotations/a.xml": voc()},
    "yolo": {"labels/a.txt": "0 0.3 0.3 0.4 0.4\n", "data.yaml": "names:\n  0: cat\n"},
    "csv": {
        "boxes.csv": "Export\n\nFile Name;Class;X;Y;W;H\n\nC:\\old\\A.PNG;cat;4,0;2;16;8\n;;\n"
    },
}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_gives_the_same_box(make, layout, encoding):
    files = {n: t.replace("\n", "\r\n").encode(encoding) for n, t in LAYOUTS[layout].items()}
    found = make("images/a.png", files)
    assert (found.layout, found.box_classes, found.flaws) == (layout, ("cat",), ())
    assert found.tasks[0] == "detection"
    assert found[0].boxes[0][:4] == pytest.approx(BOX)


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_damaged_label_files_give_valid_records_or_an_input_error(make, layout):
    rng = random.Random(0)
    for _ in range(150):
        name, text = rng.choice(list(LAYOUTS[layout].items()))
        at = rng.randrange(len(text))
        junk = rng.choice(["", "-", "nan", "null", "[]", "9e999", '"', "\n", "\0", "99", ","])
        damaged = {name: text[:at] + junk + text[at + rng.randrange(3) :]}
        try:
            found = make("images/a.png", LAYOUTS[layout] | damaged)
        except InputError:
            continue
        for box in found[0].boxes or ():
            assert 0 <= box.x0 < box.x1 <= 1
            assert box.label in found.box_classes
        assert not found[0].mask or load_mask(found[0]).shape == SPOT.shape


@pytest.mark.parametrize("ending", ["jpg", "png", "tif", "webp"])
@pytest.mark.parametrize("orientation", range(1, 9))
def test_images_are_upright_from_paths_and_bytes(tmp_path, ending, orientation):
    image = Image.fromarray(SPOT * 255).convert("RGB")
    image.save(path := tmp_path / f"a.{ending}", exif=exif(orientation))
    image.info["exif"] = exif(orientation).tobytes()
    upright = np.asarray(ImageOps.exif_transpose(image.copy())) > 127
    for source in (path, path.read_bytes()):
        assert np.array_equal(np.asarray(load_image(source)) > 127, upright)
        assert image_size(source) == upright.shape[1::-1]


@pytest.mark.parametrize("orientation", [5, 6, 7, 8])
def test_labels_drawn_on_the_unturned_photo_turn_with_it(make, orientation):
    (record,) = make("a.png", {"a.xml": voc(), "masks/a.png": SPOT}, exif=exif(orientation))
    image = load_image(record)
    assert np.multiply(record.boxes[0][:4], image.size * 2) == pytest.approx(image.getbbox())
    assert np.array_equal(load_mask(record), np.asarray(image)[..., 0] > 0)


@pytest.mark.parametrize(
    ("mode", "value"),
    [("I;16", 32896), ("I;16", 2056), ("F", 0.502), ("CMYK", (0, 0, 0, 127)), ("LA", (0, 127))],
)
def test_mid_grey_is_mid_grey_in_every_mode(tmp_path, mode, value):
    Image.new(mode, (2, 2), value).save(tmp_path / "a.tif")
    assert load_image(tmp_path / "a.tif").getpixel((0, 0)) == (128, 128, 128)


def test_transparency_becomes_white_without_whole_copies_of_the_image(tmp_path, monkeypatch):
    pixels = np.random.default_rng(0).integers(0, 256, (2100, 1, 4), np.uint8).repeat(1024, 1)
    (image := Image.fromarray(pixels)).save(tmp_path / "a.png")
    composite, heights = Image.alpha_composite, []
    expected = composite(Image.new("RGBA", image.size, "white"), image).convert("RGB")
    monkeypatch.setattr(
        Image, "alpha_composite", lambda a, b: heights.append(b.height) or composite(a, b)
    )
    assert np.array_equal(load_image(tmp_path / "a.png"), expected)
    assert heights == [1024, 1024, 52]


def test_broken_images_are_named_counted_and_skipped(make, tmp_path, capsys):
    make("cat/a.JPG [red]/b.png")
    png = (tmp_path / "[red]/b.png").read_bytes()
    head = b"IHDR" + struct.pack(">II", 50_000, 50_000) + png[24:29]
    files = {
        "cat/cut.jpg": (tmp_path / "cat/a.JPG").read_bytes()[:-30],
        "cat/empty.png": b"",
        "cat/huge.png": png[:12] + head + struct.pack(">I", zlib.crc32(head)) + png[33:],
    }
    (tmp_path / "cat/loop").symlink_to(tmp_path)
    make("", files | {"cat/._a.JPG": b"?", "cat/Thumbs.db": b"?"})
    data(tmp_path, json_=True)
    shown = json.loads(capsys.readouterr().out)
    assert [shown[key] for key in ("images", "classes", "boxes", "skipped")] == [2, 2, 0, 3]
    assert [flaw["file"] for flaw in shown["flaws"]] == list(files)
    assert "250,000,000 pixels" in shown["flaws"][2]["problem"]
    data(tmp_path, clients=2, picture=tmp_path / "sheet.png")
    assert "[red] 100 %" in capsys.readouterr().out
    assert image_size(tmp_path / "sheet.png")[0] == 1200


@pytest.mark.parametrize(
    "expected",
    [
        {"car": "car", "train": "train", "test tube": "test tube"},
        {"Train/train": "train train", "Train/bus": "bus train", "valid/train": "train val"},
        {"set/seg_train/seg_train/a": "a train", "set/seg_test/seg_test/a": "a test"},
        {"x/train/a": "a train x", "x/test/b": "b test x", "y/train/a": "a train y"},
        {"site1/a": "a site1", "site2/b": "b site2"},
        {"cat/tom": "cat", "cat/kit": "cat", "dog/rex": "dog"},
        {"cat/train": "cat train", "cat/test": "cat test", "dog/train": "dog train"},
        {"mask": "mask", "no_mask": "no_mask"},
        {"mask": "mask", "gloves": "gloves", "gown": "gown"},
        {"train/Cat": "Cat train", "val/cat": "Cat val"},
    ],
)
def test_folders_give_class_split_and_site(make, tmp_path, expected):
    found = make([f"{place}/1.png" for place in expected])
    read = {r.path: " ".join(filter(None, (r.label, r.split, r.client))) for r in found}
    assert read == {f"{tmp_path}/{place}/1.png": text for place, text in expected.items()}


def test_a_missing_class_folder_shifts_no_label(make):
    found = make("train/a/1.png train/b/1.png val/b/1.png")
    assert found.split("val").labels().tolist() == [1]
    assert found.with_classes("classification", ["b", "c", "a"]).labels().tolist() == [2, 0, 0]


@pytest.mark.parametrize(
    ("name", "mask"),
    [
        ("masks/a.png", SPOT * 255),
        ("masks/a.jpg", SPOT * 255),
        ("masks/a.png", SPOT.astype(bool)),
        ("masks/a.png", SPOT.astype("u2") * 65535),
        ("images/a_mask.gif", SPOT * 255),
        ("labels/a.png", np.dstack([SPOT * 200, SPOT * 0, SPOT * 9])),
        ("gt/a.png", np.dstack([SPOT * 0] * 3 + [SPOT * 255])),
    ],
)
def test_two_valued_masks_have_one_object(make, name, mask):
    found = make("images/a.jpg", {name: mask})
    assert (len(found), len(found.mask_classes)) == (1, 2)
    assert np.array_equal(load_mask(found[0]), SPOT)


def test_palette_masks_keep_their_indices_and_ignore_255(make):
    values = SPOT * 2
    values[-1] = 255
    mask = Image.fromarray(values)
    mask.putpalette(bytes(range(256)) * 3)
    found = make("images/a.jpg", {"masks/a.png": mask, "classes.txt": "void\ncat\ndog\n"})
    assert found.mask_classes == ("void", "cat", "dog")
    assert np.array_equal(load_mask(found[0]), values)
    swapped = found.with_classes("segmentation", ["void", "dog", "cat"])
    assert np.unique(load_mask(swapped[0], 77)).tolist() == [0, 1, IGNORE]


def test_masks_of_one_name_stay_in_their_split(make):
    masks = {"masks/train/1.png": SPOT * 255, "masks/val/1.png": SPOT * 0}
    found = make("images/train/1.png images/val/1.png", masks)
    assert [(r.split, load_mask(r).max()) for r in found] == [("train", 1), ("val", 0)]
    assert "255 is read as the object" in found.notes[0]


def test_slices_of_many_patients_find_their_own_masks(make):
    masks = {f"masks/p{i:02}/1.png": SPOT * i for i in range(12)}
    found = make([name.replace("masks", "images") for name in masks], masks)
    assert [load_mask(record).max() for record in found] == list(range(12))


def test_coco_maps_ids_and_keeps_crowds_apart(make):
    polygon = {"segmentation": [[4, 2, 20, 2, 20, 10, 4, 10]]}
    crowd = {"iscrowd": 1, "segmentation": {"size": [20, 40], "counts": [780, 20]}}
    files = {"instances_train.json": coco(polygon, crowd), "instances_val.json": coco(number=1)}
    train, val = found = make("train2017/a.png val2017/a.png", files)
    assert (found.category_ids, val.split, val.boxes[0].label) == ({"cat": 90}, "val", "cat")
    assert [box.crowd for box in train.boxes] == [False, True]
    assert np.array_equal(load_mask(train), np.where(np.arange(40) == 39, IGNORE, SPOT))


def test_yolo_images_without_objects_are_background_but_broken_labels_are_not(make):
    files = {"a.txt": "0 .1 .1 .5 .1 .5 .5", "b.txt": "", "d.txt": "0 12 6 16 8"}
    found = make("a.png b.png c.png d.png", files | {"data.yaml": "names: [no]"})
    assert [len(record.boxes) for record in found] == [1, 0, 0]
    assert found[0].boxes[0][:5] == (*BOX, "no")
    assert [(flaw.file, flaw.skipped) for flaw in found.flaws] == [("d.txt:1", True)]


def test_voc_trusts_the_image_and_names_boxes_without_area(make):
    files = {"a.xml": voc(size=(0, 0)), "b.xml": voc((5, 3, 5, 3)), "c.xml": "<annotation>"}
    found = make("a.png b.png c.png", files | {"ImageSets/Main/val.txt": "b\n"})
    assert found[0].boxes[0][:4] == pytest.approx(BOX)
    assert (found[1].boxes, found[1].split) == ((), "val")
    assert [(flaw.file, flaw.skipped) for flaw in found.flaws] == [
        ("c.xml", True),
        ("b.xml", False),
    ]


@pytest.mark.parametrize(
    ("tables", "expected"),
    [
        (
            {"HAM10000_metadata": "lesion_id,image_id,dx,dx_type,dataset\nL,I_1,bkl,histo,vienna"},
            "bkl L vienna",
        ),
        ({"ISBI2016_ISIC_Part3_Training_GroundTruth.csv": "I_1,benign"}, "benign train"),
        (
            {"ISIC-2017_Test_v2.csv": "image_id,melanoma,seborrheic_keratosis\nI_1,0.0,0.0"},
            "nevus test",
        ),
        (
            {
                "a.csv": "image,MEL,NV,score_weight\nI_1,0.0,1.0,1.0",
                "b.csv": "image,age_approx,lesion_id\nI_1,55,L",
            },
            "NV L",
        ),
        (
            {
                "train.csv": "image_name,patient_id,diagnosis,benign_malignant,target\n"
                "I_1,P,unknown,benign,0"
            },
            "benign train P",
        ),
        ({"patients.csv": "image\tpatient\tclinic\nI_1.jpg\tP\tSt. Anna"}, "part_1 P St. Anna"),
    ],
)
def test_tables_of_skin_data_sets_are_read_as_they_come(make, tables, expected):
    (r,) = make("part_1/I_1.jpg part_1/I_1_superpixels.png", tables)
    assert " ".join(filter(None, (r.label, r.split, r.group, r.client))) == expected


def test_contradictions_and_missing_images_in_a_table_are_named(make):
    found = make("a.png b.png", {"t.csv": "image,label\na,x\nb,x\nb,y\nc,x\n"})
    assert found.warnings()[-2:] == [
        "b.png: labelled 'x', but 'y' in t.csv:4; skipped",
        "t.csv:5: image 'c' not found; skipped",
    ]


def test_a_row_never_gets_the_image_of_another_folder(make):
    found = make("p1/1.png", {"t.csv": "image,label,patient\np2/1.png,y,2\np1/1.png,x,1"})
    assert [(r.label, r.group) for r in found] == [("x", "1")]


@pytest.mark.parametrize(
    ("name", "text", "why"),
    [("labels.json", coco()[:-9], "labels.json"), ("t.csv", "image,breed,age\na,pug,3", "breed")],
)
def test_unusable_labels_are_not_replaced_by_a_folder_name(make, name, text, why):
    with pytest.raises(InputError, match=why):
        make("photos/a.png", {name: text})
