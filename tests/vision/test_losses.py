"""What could not be read is counted, and stops a run; what is left out on purpose doesn't."""

import json
import os
import tracemalloc
from pathlib import Path

import pytest
from tiny_pictures import photos, square, table, voc_box

from thinwire.cli.fed import data
from thinwire.errors import InputError
from thinwire.skin.folds import check_images
from thinwire.vision import read_images, usage
from thinwire.vision.holdout import NO_PATIENTS, hold_out
from thinwire.vision.summary import summarize

ALL, GOOD, BAD = range(10), range(7), range(7, 10)
IMAGES = photos(f"images/scan{i}.png" for i in ALL)
YOLO = "0 .5 .5 .2 .2"


def labels(numbers, more=()):
    return table("image,label", [*(f"scan{i}.png,{'ab'[i % 2]}" for i in numbers), *more])


def coco(name, box):
    images = [{"id": i, "file_name": name(i)} for i in ALL]
    boxes = [{"image_id": i, "category_id": 1, "bbox": box(i)} for i in ALL]
    return json.dumps(
        {"images": images, "annotations": boxes, "categories": [{"id": 1, "name": "a"}]}
    )


def each(form, good, bad):
    return {form.format(i): good if i in GOOD else bad for i in ALL}


LOSSES = {
    "other names": ("classification", {"t.csv": labels(GOOD, [f"x{i}.png,a" for i in BAD])}),
    "contradictions": ("classification", {"t.csv": labels(ALL, [f"scan{i},c" for i in BAD])}),
    "broken images": (
        "classification",
        {"t.csv": labels(ALL)} | {f"images/scan{i}.png": b"?" for i in BAD},
    ),
    "an unknown split": (
        "classification",
        {
            "t.csv": table(
                "image,label,split", [f"scan{i},a,{'train' if i < 7 else 2}" for i in ALL]
            )
        },
    ),
    "an unread export": (
        "classification",
        {"t.csv": labels(GOOD), "more.json": json.dumps({f"scan{i}.png": "a" for i in BAD})},
    ),
    "broken XML": ("detection", each("xml/scan{}.xml", voc_box(), "<annotation>")),
    "boxes outside": (
        "detection",
        each("xml/scan{}.xml", voc_box(), voc_box("a", (50, 50, 60, 60))),
    ),
    "YOLO in pixels": ("detection", each("labels/scan{}.txt", YOLO, "0 12 6 16 8")),
    "a second layout": (
        "detection",
        {f"xml/scan{i}.xml": voc_box() for i in GOOD} | {f"labels/scan{i}.txt": YOLO for i in BAD},
    ),
    "COCO's names": (
        "detection",
        {"a.json": coco(lambda i: f"{'scan' if i < 7 else 'x'}{i}.png", lambda i: [1, 1, 9, 9])},
    ),
    "COCO's boxes": (
        "detection",
        {"a.json": coco("scan{}.png".format, lambda i: [1, 1, 9, 9][: 3 + (i < 7)])},
    ),
    "masks of another shape": ("segmentation", each("masks/scan{}.png", square(2), square(2)[:9])),
}


@pytest.mark.parametrize("kind", LOSSES)
def test_a_loss_above_a_fifth_is_refused_unless_it_is_accepted(make, tmp_path, kind):
    task, files = LOSSES[kind]
    found = make("", IMAGES | files)
    with pytest.raises(InputError, match=r"(?s)3 of the 10 images .*\n  3 like .*--accept-loss"):
        usage.check_loss(found, task)
    usage.check_loss(read_images(tmp_path, accept_loss=True), task)
    usage.check_loss(read_images(tmp_path, rules=2), task)


def test_class_folders_beside_a_table_of_test_images_are_a_loss(make):
    files = photos(f"train/{'ab'[i % 2]}/{i}.png" for i in range(20))
    found = make("", IMAGES | files | {"test.csv": labels(ALL)})
    with pytest.raises(InputError, match=r"(?s)20 of the 30 .*--label folder"):
        check_images(found)


def test_absent_images_are_lost_unless_those_at_hand_have_a_table_of_their_own(make):
    assert make("", IMAGES | {"all.csv": labels(range(50))}).losses["classification"].lost == 40
    assert not make("", {"sample.csv": labels(ALL)}).losses


def test_a_fifth_is_accounted_for_and_not_refused(make):
    found = make("", IMAGES | {"t.csv": labels(range(8), ["x.png,a", "y.png,b"])})
    usage.check_loss(found, "classification")
    assert usage.account(found, "classification", found.records) == (
        "Images used: 8. Left out: 2 that could not be read, 2 without a label for classification."
    )


@pytest.mark.parametrize(
    "files",
    [
        {},
        {"sample_submission.csv": labels(range(3, 10))},
        {"unlabelled.txt": "\n".join(f"scan{i}.png" for i in range(3, 10))},
        {"t.csv": labels(range(3), [f"scan{i}.png," for i in range(3, 10)])},
        {"classes.csv": table("id,label", [f"{i},class{i}" for i in ALL])},
        {f"xml/scan{i}.xml": voc_box() for i in range(3, 10)},
        {f"masks/scan{i}.png": square(2) for i in range(3, 10)},
    ],
    ids=lambda files: next(iter(files), "nothing"),
)
def test_pictures_without_a_label_for_the_task_are_no_loss(make, files):
    found = make("", IMAGES | {"t.csv": labels(range(3))} | files)
    assert "classification" not in found.losses
    assert sum(usage.left_out(found, "classification", found.records[:3]).values()) == 7


def test_fed_data_prints_the_account_and_never_refuses(make, tmp_path, capsys):
    make("", IMAGES | LOSSES["other names"][1])
    data(tmp_path)
    printed = capsys.readouterr().out
    assert "Images used: 7. Left out: 3 that could not be read, 3 without a label" in printed
    assert "Training will be refused: 3 of the 10 images" in printed
    (tmp_path / "t.csv").write_text(labels(ALL))
    data(tmp_path)
    assert "All images are used: 10." in capsys.readouterr().out


@pytest.mark.parametrize(
    ("header", "ill", "well"),
    [
        ("image_id,class_name,x_min,y_min,x_max,y_max", "nodule,2,3,12,14", "No finding,,,,"),
        ("image_id,class_name,x_min,y_min,x_max,y_max", "nodule,2,3,12,14", "No finding,0,0,1,1"),
        ("image,label,x0,y0,x1,y1", "nodule,2,3,12,14", "unauffällig,NaN,NaN,NaN,NaN"),
        ("image,x0,y0,x1,y1,class", "2,3,12,14,nodule", ",,,,"),
        ("patientId,x,y,width,height,Target", "2,3,10,11,1", ",,,,0"),
        ("image,x,y,w,h", "2,3,10,11", "-1,-1,-1,-1"),
    ],
)
def test_healthy_images_count_in_detection(make, header, ill, well):
    rows = [f"scan{i},{ill if i < 4 else well}" for i in ALL]
    classes = table("image,class", [f"scan{i},{'Opacity' if i < 4 else 'Normal'}" for i in ALL])
    found = make("", IMAGES | {"boxes.csv": table(header, rows), "info.csv": classes})
    assert [len(record.boxes) for record in found] == [1] * 4 + [0] * 6
    assert (len(found.box_classes), found.classes, found.flaws) == (1, ("Normal", "Opacity"), ())


def test_an_ill_image_without_a_box_is_no_background(make):
    rows = ["scan0,mole,2,3,12,14,train", "scan1,mole,,,,,train", "scan2,wart,,,,,test"]
    found = make("", IMAGES | {"t.csv": table("image,label,x0,y0,x1,y1,split", rows)})
    assert [record.boxes is None for record in found] == [False, True, True]


@pytest.mark.parametrize(
    "lists",
    [
        {"train_val_list.txt": GOOD, "test_list.txt": BAD},
        {"train.txt": GOOD, "test_images.txt": BAD},
        {"val.txt": GOOD, "test.txt": BAD},
        {"train1.txt": GOOD, "test1.txt": BAD, "train2.txt": range(3, 10), "test2.txt": range(3)},
    ],
    ids=" ".join,
)
def test_listed_test_images_are_the_test_set(make, lists):
    files = {name: "".join(f"scan{i}.png\n" for i in own) for name, own in lists.items()}
    sides = hold_out(make("", IMAGES | files | {"t.csv": labels(ALL)}), task="classification")
    assert [[int(r.path[-5]) for r in side] for side in sides] == [list(GOOD), list(BAD)]
    assert NO_PATIENTS in sides[0].notes


@pytest.mark.parametrize("header", ["id,image,label", ",name,label", "id,url,label"])
def test_row_numbers_are_never_taken_for_the_images_names(make, header):
    truth = {f"{i}.png": "ab"[i > 6] for i in range(1, 13)}

    def export(prefix):
        rows = (f"{i},{prefix}{name},{truth[name]}" for i, name in enumerate(sorted(truth), 1))
        return {"t.csv": table(header, rows)}

    found = make("", photos(truth) | export("/data/upload/1/0a1b2c3d-"))
    assert {Path(record.path).name: record.label for record in found} == truth
    with pytest.raises(InputError, match="not found"):
        make("", export("upload_"))


def test_a_patient_is_the_same_at_every_site_unless_the_user_says_otherwise(make, tmp_path):
    rows = [f"scan{i},a,P{i // 2},{('arm', 'back')[i % 2]},{('test', 'train')[i > 0]}" for i in ALL]
    make("", IMAGES | {"t.csv": table("image,label,patient,site,split", rows)})
    for options, size in ({}, 8), ({"patients_per_site": True}, 9), ({"rules": 2}, 9):
        assert len(hold_out(read_images(tmp_path, **options), task="classification")[0]) == size
    summary = summarize(read_images(tmp_path), "classification", None, None, 0)
    assert summary["account"] == [
        "Images used: 9. Left out: 1 with the patient or the picture of a test image."
    ]


def test_the_column_of_a_split_is_not_called_unused(make, tmp_path, capsys):
    rows = [f"scan{i},{'ab'[i % 2]},s{i // 5},3" for i in ALL]
    make("", IMAGES | {"t.csv": table("image,label,source,ward", rows)})
    data(tmp_path, split="column:source")
    assert "client from 'source'; columns that are not used: ward." in capsys.readouterr().out


def test_a_label_file_above_the_limit_is_refused_unread(make, tmp_path):
    make("a.png", {"t.csv": "image,label\na,x"})
    os.truncate(tmp_path / "t.csv", 2**30 + 1)
    tracemalloc.start()
    with pytest.raises(InputError, match="larger than 1024 MiB"):
        read_images(tmp_path)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 32 << 20


def test_each_yolo_folder_looks_at_few_of_the_others_files(make, monkeypatch):
    files = {}
    for i in range(40):
        files |= {f"s{i}/labels/a.txt": YOLO, f"s{i}/data.yaml": f"names: [c{i}]"}
    seen, real = [], Path.suffix.fget
    monkeypatch.setattr(Path, "suffix", property(lambda path: seen.append(1) or real(path)))
    found = make([f"s{i}/images/a.png" for i in range(40)], files)
    assert all(r.path.endswith(f"s{r.boxes[0].label[1:]}/images/a.png") for r in found)
    assert len(seen) < 10 * 40
