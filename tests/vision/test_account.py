"""Every file, column and key is used or named, and no guess wins over a label file."""

import json
import tracemalloc

import numpy as np
import pytest
from PIL import Image

from thinwire.errors import InputError
from thinwire.vision import load_image, load_mask, read_images

BATCHES = [f"batch{i // 3}/img{i}.png" for i in range(6)]
CLASSES = ["mole", "wart"] * 3
BOX = (0.1, 0.1, 0.5, 0.5)


def each(form, joint="\n"):
    """A text for each image of `BATCHES`."""
    return joint.join(
        form.replace("PATH", path).replace("CLASS", label).replace("STEM", path[7:-4])
        for path, label in zip(BATCHES, CLASSES, strict=True)
    )


def beside(ending, text):
    return {path[:-4] + ending: text for path in BATCHES}


def said(found):
    return "\n".join(found.warnings(100))


def labelme(*shapes, **more):
    shapes = [dict(zip(("label", "shape_type", "points"), s, strict=True)) for s in shapes]
    fixed = {"version": "5.4.1", "flags": {}, "imagePath": "..\\old.png", "imageData": None}
    return json.dumps(fixed | {"shapes": shapes, "imageHeight": 20, "imageWidth": 40} | more)


def coco(image=(), annotation=(), count=1):
    box = {"image_id": 7, "category_id": 1, "bbox": [4, 2, 16, 8]} | dict(annotation)
    return json.dumps(
        {
            "images": [{"id": 7, "file_name": "a.png", "width": 40, "height": 20} | dict(image)],
            "categories": [{"id": 1, "name": "cat"}],
            "annotations": [box] * count,
        }
    )


UNREAD = {
    "CVAT": {
        "annotations.xml": f"<annotations>{each('<image name=&PATH&/>')}</annotations>".replace(
            "&", '"'
        )
    },
    "Label Studio": {
        "project-1.json": "[" + each('{"image": "/data/upload/1/9f-STEM.png"}', ",") + "]"
    },
    "its CSV": {"project-1.csv": "image,choice\n" + each("/data/upload/1/9f-STEM.png,CLASS")},
    "its boxes": {"p.csv": "image,label\n" + each('PATH,"[{""x"": 1, ""y"": 2}]"')},
    "CreateML": {"_x.json": "[" + each('{"image": "PATH", "annotations": []}', ",") + "]"},
    "VIA": {
        "via.csv": "filename,file_size,region_attributes\n" + each('PATH,9,"{""a"":""CLASS""}"')
    },
    "Supervisely": beside(".png.json", '{"objects": [], "tags": ["mole"]}'),
    "KITTI": beside(".txt", "Car 0.00 0 -1.5 4 2 20 10 1.6 1.6 3.6 -0.6 1.7 46.7 -1.5"),
    "DOTA": beside(".txt", "4 2 20 2 20 10 4 10 plane 0"),
    "ImageNet lists": {"train.txt": each("PATH 1")},
    "RetinaNet": {"boxes.csv": each("PATH,4,2,20,10,CLASS")},
    "Vertex": {"import.csv": each("TRAIN,gs://bucket/PATH,CLASS")},
    "SageMaker": {"output.manifest": each('{"source-ref": "s3://b/PATH", "job": 1}')},
    "Labelbox": {"export.ndjson": each('{"data_row": {"external_id": "PATH"}}')},
    "a mapping": {"data.json": "{" + each('"STEM": "CLASS"', ",") + "}"},
    "a workbook": {"study.xlsx": b"PK\x03\x04"},
    "Parquet": {"data/train-0.parquet": b"PAR1"},
    "labels in order": {"labels.txt": each("CLASS")},
    "an unknown column": {"t.csv": "image,patient,finding\n" + each("PATH,STEM,CLASS")},
    "other images": {"t.csv": "image,label\nx,mole\ny,wart"},
    "an empty column": {"t.csv": "image,label\n" + each("PATH,")},
    "a header alone": {"t.csv": "image,label\n"},
    "an empty file": {"metadata.jsonl": ""},
    "no licence": {"license_plates.txt": each("PATH CLASS")},
    "UTF-16": {"x.json": each('"PATH"').encode("utf-16")},
}


@pytest.mark.parametrize("export", UNREAD)
def test_folders_never_win_over_labels_that_are_not_understood(make, tmp_path, export):
    with pytest.raises(InputError, match="--label folder") as refusal:
        make(BATCHES, UNREAD[export])
    assert (name := next(iter(UNREAD[export]))) in str(refusal.value)
    insisted = read_images(tmp_path, label="folder")
    assert insisted.classes == ("batch0", "batch1")
    assert name in said(insisted)


def test_files_without_labels_are_named_and_leave_the_class_folders_alone(make):
    files = {
        "LICENSE.txt": each("PATH CC-BY"),
        "labels.txt": "batch0\nbatch1\n",
        "dataset-metadata.json": '{"title": "moles"}',
        "people.csv": "image,patient,age,sex\n" + each("PATH,STEM,50,CLASS"),
        "same.csv": "image,kind\n" + "\n".join(f"{path},k{path[5]}" for path in BATCHES),
    }
    found = make(BATCHES, files)
    assert (found.classes, found[0].group) == (("batch0", "batch1"), "img0")
    assert all(name in said(found) for name in [*files, "age, sex"])


def test_what_lies_beside_a_layout_that_is_read_is_named(make):
    files = {
        "all.json": coco({"patient_id": "P", "split": "test", "ward": 3}, {"attributes": {"a": 1}}),
        "cvat.xml": '<annotations><image name="a.png"/><image name="b.png"/></annotations>',
        "notes/todo.org": "?",
    }
    found = make("a.png b.png a_superpixels.png", files)
    assert [(r.group, r.split) for r in found] == [("P", "test")]
    assert "may hold labels but are not used: cvat.xml" in said(found)
    assert all(x in said(found) for x in ("b.png", "superpixels", "todo.org", "ward", "attributes"))


def test_options_choose_columns(make, tmp_path):
    rows = [f"img{5 - i},{path},{CLASSES[i]},x,c{i // 2}" for i, path in enumerate(BATCHES)]
    table = {"t.csv": "\n".join(["image,Photo,Main Finding,label,case", *rows])}
    found = make(BATCHES, table, {"label": "main finding", "image": "photo", "group": "case"})
    assert [(r.label, r.group) for r in found] == [(c, f"c{i // 2}") for i, c in enumerate(CLASSES)]
    assert "not used: image, label" in said(found)
    assert read_images(tmp_path, group="folder")[5].group == "batch1"
    for option in ("label", "image", "group"):
        with pytest.raises(InputError, match=f"--{option} cases: no such column.*mean 'case'"):
            read_images(tmp_path, **{option: "cases"})


def test_the_image_column_is_found_by_what_it_holds(make):
    rows = [f"{i},{i + 1},{i + 1}.png,{i % 2 > 0},{name}" for i, name in enumerate(CLASSES)]
    table = {"ddi.csv": "\n".join([",DDI_ID,DDI_file,malignant,disease", *rows])}
    found = make([f"{i + 1}.png" for i in range(6)], table)
    assert [record.label for record in found] == CLASSES
    assert "image from 'DDI_file'" in said(found)


@pytest.mark.parametrize(
    ("header", "cells"),
    [
        ("filename,cell_type,xmin,xmax,ymin,ymax", "4,20,2,10"),
        ("image_name,label_name,bbox_x,bbox_y,bbox_width,bbox_height", "4,2,16,8"),
        ("ImageID,animal,x_center,y_center,width,height", ".3,.3,.4,.4"),
    ],
)
def test_boxes_keep_their_classes_whatever_the_column_is_called(make, header, cells):
    found = make("a.png", {"t.csv": f"{header}\na.png,red,{cells}\na.png,white,{cells}"})
    assert [box.label for box in found[0].boxes] == ["red", "white"]
    assert found[0].boxes[1][:4] == pytest.approx(BOX)


def test_a_column_that_describes_whole_images_is_no_class_of_boxes(make):
    table = 'image_id,bbox,origin\na,"[4,2,16,8]",usask\na,"[1,1,5,5]",usask\nb,"[1,1,5,5]",inrae'
    found = make("a.png b.png", {"t.csv": table})
    assert found.box_classes == ("object",)
    assert "not used: origin" in said(found)


def test_two_possible_classes_of_boxes_are_refused(make):
    table = "image,x0,y0,x1,y1,colour,shape\na,4,2,20,10,red,round\na,1,1,5,5,white,flat"
    with pytest.raises(InputError, match=r"colour or shape\. Choose with --label"):
        make("a.png", {"t.csv": table})


def test_metadata_lines_give_classes_and_the_folder_s_split(make):
    lines = each('{"file_name": "PATH", "label": "CLASS", "note": null}')
    found = make([f"test/{path}" for path in BATCHES], {"test/metadata.jsonl": f"{lines}\n\n"})
    assert [(r.label, r.split) for r in found] == [(label, "test") for label in CLASSES]


def test_metadata_lines_give_boxes_and_backgrounds(make):
    objects = {"a": {"bbox": [[4, 2, 16, 8]], "categories": [0], "area": [1]}, "b": {"bbox": []}}
    lines = (json.dumps({"file_name": f"{k}.png", "objects": x}) for k, x in objects.items())
    found = make("a.png b.png", {"metadata.jsonl": "\n".join(lines)})
    assert (found[0].boxes[0][:5], found[1].boxes, found.tasks[0]) == ((*BOX, "0"), (), "detection")
    assert "objects.area" in said(found)


def test_labelme_gives_boxes_masks_and_classes(make):
    corners = [[4, 2], [20, 2], [20, 10], [4, 10]]
    files = {
        "x/a.json": labelme(("wart", "polygon", corners), flags={"ill": True, "well": False}),
        "x/b.json": labelme(("mole", "rectangle", [[20, 10], [4, 2]])),
        "y/c.json": labelme(("Mole ", "circle", [[20, 10], [20, 15]])),
        "y/d.json": labelme(("mole", "point", [[1, 1]])),
    }
    a, b, c = found = make("x/a.png x/b.png y/c.png y/d.png", files)
    assert (found.layout, a.label, found.mask_classes) == (
        "labelme",
        "ill",
        ("background", "mole", "wart"),
    )
    assert (a.boxes[0][:5], b.boxes[0][:5]) == ((*BOX, "wart"), (*BOX, "mole"))
    assert np.array_equal(load_mask(a), 2 * (np.asarray(load_image(a))[..., 0] > 0))
    assert load_mask(c).sum() == pytest.approx(np.pi * 25, abs=4)
    assert "y/d.json: a point of 'mole' has no area" in said(found)


def test_labelme_s_voc_exports_are_read_without_their_previews(make):
    corners = "<xmin>5</xmin><ymin>3</ymin><xmax>20</xmax><ymax>10</ymax>"
    box = f"<name>mole</name><bndbox>{corners}</bndbox>"
    files = {
        "Annotations/a.xml": f"<annotation><object>{box}</object></annotation>",
        "SegmentationClass/a.png": np.eye(20, 40, dtype=np.uint8),
        "class_names.txt": "_background_\nmole\n",
    }
    previews = [f"{kind}Visualization/a.jpg" for kind in ("Annotations", "SegmentationClass")]
    (record,) = found = make(["JPEGImages/a.jpg", *previews], files)
    assert (record.boxes[0][:4], load_mask(record).sum()) == (pytest.approx(BOX), 20)
    assert all(name in said(found) for name in previews)


@pytest.mark.parametrize(
    "files",
    [
        {"a.xml": "<annotation><object><name>x</name><polygon/></object></annotation>"},
        {"traps.json": coco(annotation={"bbox": None})},
    ],
)
def test_labels_without_boxes_don_t_become_background_images(make, files):
    with pytest.raises(InputError, match=next(iter(files))):
        make("a.png", files)


@pytest.mark.parametrize(
    ("stated", "expected"),
    [
        ("train: [images/n, images/s]\nval: images/w", "train train val"),
        (
            "train: /content/set/images/n\nval: ../images/s\ntest: C:\\set\\images\\w",
            "train val test",
        ),
        ("train: auto_a.txt\nval: auto_b.txt", "train val"),
        ("train: images\nval: images/w", "train train val train"),
        ("train: images/n\nval: images/n", "train"),
    ],
)
def test_data_yaml_says_which_images_are_in_which_split(make, stated, expected):
    files = {f"labels/{place}/{place}.txt": "0 .3 .3 .4 .4" for place in "nswx"}
    files |= {"auto_a.txt": "./images/n/n.png\n", "auto_b.txt": "./images/s/s.png\n"}
    files |= {"labels/n/classes.txt": "polyp", "data.yaml": f"{stated}\nnames: [polyp]"}
    found = make([f"images/{place}/{place}.png" for place in "nswx"], files)
    assert [record.split for record in found] == expected.split()
    assert len(found) == 4 or "lists them in no split" in said(found)


@pytest.mark.parametrize(
    "files",
    [
        {"meta/train.txt": "a/1\nb/1", "meta/test.txt": "a/2"},
        {"train_list.txt": "a/1.png\nb/1.png", "test_list.txt": "a/2.png"},
        {"train.csv": "image\na/1.png\nb/1.png", "test.csv": "a/2.png"},
        {"t.csv": "path,is_train\na/1.png,True\nb/1.png,1\na/2.png,False"},
    ],
)
def test_class_folders_keep_the_split_that_lies_beside_them(make, files):
    found = make("a/1.png a/2.png b/1.png", files)
    assert [(r.label, r.split) for r in found] == [("a", "train"), ("a", "test"), ("b", "train")]


def test_a_damaged_data_yaml_is_refused_since_it_has_the_split(make):
    with pytest.raises(InputError, match=r"data\.yaml: not valid YAML"):
        make("a.png", {"a.txt": "0 .5 .5 .2 .2", "data.yaml": "train:\n\t- a"})


def test_isic_2016_has_two_classes(make):
    files = {
        "Training_GroundTruth.csv": "a,benign\nb,malignant",
        "Test_GroundTruth.csv": "c,1.0\nd,0.0",
    }
    found = make("a.jpg b.jpg c.jpg d.jpg", files)
    assert [r.label for r in found] == ["benign", "malignant", "malignant", "benign"]


def test_invisible_differences_make_no_second_class(make):
    table = "image,label\na,basal cell\nb,basal\u00a0cell\nc,Basal  cell\u200b\nd,nevus"
    assert make("a.png b.png c.png d.png", {"t.csv": table}).classes == ("basal cell", "nevus")


def test_deep_images_share_one_scale_that_a_hot_pixel_does_not_move(make):
    ramp = np.tile(np.linspace(0, 3000, 32), (32, 1)).astype("u2")
    hot = ramp.copy()
    hot[0, 0] = 60_000
    files = {"a/dark.png": ramp // 15, "a/hot.png": hot, "a/plain.png": ramp}
    means = [np.asarray(load_image(record)).mean() for record in make("", files)]
    assert means == pytest.approx([6.2, 93.6, 93.4], abs=0.2)
    before = [np.asarray(load_image(record)).mean() for record in make("", (), {"legacy": True})]
    assert before == pytest.approx([99.5, 6.1, 93.4], abs=0.2)


def test_heic_photos_are_read_upright(make, tmp_path):
    pillow_heif = pytest.importorskip("pillow_heif")
    pixels, tags = np.zeros((32, 64, 3), np.uint8), Image.Exif()
    pixels[:, :32], tags[0x112] = 255, 6
    (tmp_path / "a").mkdir()
    pillow_heif.from_pillow(Image.fromarray(pixels)).save(
        tmp_path / "a/1.HEIC", exif=tags.tobytes()
    )
    (record,) = make("")
    for source in (record, (tmp_path / "a/1.HEIC").read_bytes()):
        assert np.array_equal(np.asarray(load_image(source)) > 127, np.rot90(pixels, -1) > 127)


def test_images_outside_the_folder_are_named_and_marked(make, tmp_path):
    make(
        "set/a.png private/passport.png",
        {"set/t.csv": "image,label\na,x\n../private/passport.png,y"},
    )
    found = read_images(tmp_path / "set")
    assert [r.label for r in found if r.outside] == ["y"]
    assert "outside" in said(found)
    assert "passport.png" in said(found)


LAUGHS = "a0: &a0 [x, x]\n" + "".join(f"a{i + 1}: &a{i + 1} [*a{i}, *a{i}]\n" for i in range(60))


@pytest.mark.parametrize(
    ("name", "text", "why"),
    [
        ("all.json", '{"images": ' + "[" * 100_000, "limit of 100 levels"),
        ("metadata.jsonl", '{"a":' * 101 + "1" + "}" * 101, "limit of 100 levels"),
        ("metadata.jsonl", "\n".join(f'{{"k{i}": 1}}' for i in range(201)), "limit of 200 keys"),
        ("data.yaml", "names: " + "[" * 500, "limit of 100 levels"),
        ("data.yaml", f"{LAUGHS}path: *a60\nnames: *a60", "names must be a list"),
        ("a.xml", '<!DOCTYPE a [<!ENTITY x "y">]><annotation/>', "entities"),
        ("t.csv", "image" + ",x" * 10_000 + "\na", "limit of 10,000 columns"),
        (
            "all.json",
            coco(annotation={"segmentation": [[0, 0, 9e5, 9e5] * 9]}),
            "limit of 10,000,000",
        ),
        (
            "all.json",
            coco({"width": 20_000, "height": 10_000}, {"segmentation": [[0, 0, 9, 0, 9, 9]]}),
            "shapes at 20000x10000",
        ),
    ],
    ids=lambda value: value[:14],
)
def test_label_files_beyond_a_limit_are_refused_by_name(make, name, text, why):
    try:
        found = make("a.png", {name: text} | ({"a.txt": "0 .5 .5 .2 .2"} if "yaml" in name else {}))
        message = said(found)
        assert found[0].mask is None
    except InputError as error:
        message = str(error)
    assert name in message
    assert why in message


def test_brackets_in_names_are_no_nesting(make):
    assert make("a.png", {"all.json": coco({"note": '\\"[' * 500})}).box_classes == ("cat",)


def test_a_small_table_takes_little_memory(make, tmp_path):
    make("a.png", {"t.csv": "image,label\na,x"})
    tracemalloc.start()
    read_images(tmp_path)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 8 << 20


def test_each_box_of_a_table_is_handled_a_few_times(make, monkeypatch):
    from thinwire.vision.images import Box

    hashed = []
    monkeypatch.setattr(Box, "__hash__", lambda box: hashed.append(1) or hash(tuple(box)))
    rows = "".join(f"a.png,cell,{i / 500},1,30,19\n" for i in range(500))
    assert len(make("a.png", {"t.csv": f"image,label,x0,y0,x1,y1\n{rows}"})[0].boxes) == 500
    assert len(hashed) <= 1500
