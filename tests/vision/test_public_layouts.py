"""Public data sets are read rightly as they come, or refused with a way on."""

import numpy as np
import public_layouts
import pytest

from thinwire.errors import InputError
from thinwire.vision import load_mask, read_images
from thinwire.vision.readers.account import SPLIT_NOT_READ
from thinwire.vision.summary import summarize

READ = {
    "ade20k": "segmentation: background, object, object 2; train 8, val 4",
    "breakhis": "classification: benign, malignant; unsplit 32",
    "carvana": "segmentation: background, object; train 8",
    "clinic_db": "segmentation: background, polyp; unsplit 10",
    "derm7pt": "classification: clark nevus, melanoma (in situ); unsplit 12",
    "glas": "segmentation: background, object; train 10, test 6",
    "idc": "classification: 0, 1; unsplit 18",
    "lgg": "segmentation: background, object; unsplit 16",
    "loveda": "segmentation: background, object, object 2; train 8, val 8",
    "massachusetts": "segmentation: background, road; train 6, val 3, test 3",
    "mvtec": "segmentation: background, object; train 12, test 12",
    "odir": "classification: D, G, N; unsplit 16",
    "open_images": "detection: /m/0cmf2, /m/0k4j; val 10",
    "padchest": "findings: normal, pleural effusion, pneumonia; unsplit 9",
    "penn_fudan": "segmentation: background, object; unsplit 10",
    "refuge": "segmentation: background, object 0, object 128; train 10",
    "rfmid": "findings: Disease_Risk, DR, ARMD; train 8, val 8, test 8",
}

# The option that the refusal names, and the number of images that are read with it.
REFUSED = {
    "cub": ("label", "folder", 16),
    "eyepacs": ("label", "level", 20),
    "food101": ("label", "folder", 16),
    "hrf": ("masks", "manual1", 12),
    "kitti_road": ("masks", "road", 12),
    "ph2": ("masks", "lesion", 10),
    "severstal": ("label", "ClassId", 11),
    "stanford_dogs": ("label", "folder", 12),
    "tiny_imagenet": ("label", "folder", 16),
}


@pytest.mark.parametrize("name", READ)
def test_a_layout_gives_its_task_classes_and_split(make, name):
    found = make("", getattr(public_layouts, name)())
    summary = summarize(found, found.tasks[0], None, None, 0)
    splits = ", ".join(f"{split} {part['images']}" for split, part in summary["splits"].items())
    assert f"{summary['task']}: {', '.join(summary['class_names'][:3])}; {splits}" == READ[name]
    assert bool(summary["clients"]) == (name == "idc")
    assert (SPLIT_NOT_READ in found.notes) == (name == "derm7pt")
    assert ("nothing to learn" in " ".join(summary["notes"])) == (name == "mvtec")


@pytest.mark.parametrize("name", REFUSED)
def test_a_refusal_names_an_option_that_reads_the_layout(make, tmp_path, name):
    option, value, count = REFUSED[name]
    with pytest.raises(InputError, match=f"--{option} {value}|{value} does, name it with --label"):
        make("", getattr(public_layouts, name)())
    found = read_images(tmp_path, **{option: value})
    assert len(found.for_task(found.tasks[0])) == count


@pytest.mark.parametrize("name", ["levir", "mura", "protein_atlas", "shenzhen"])
def test_a_layout_that_no_reader_fits_is_refused(make, name):
    with pytest.raises(InputError, match=r"none usable|not understood"):
        make("", getattr(public_layouts, name)())


def test_a_white_background_is_the_background(make):
    mask = load_mask(make("", public_layouts.refuge())[0])
    assert np.bincount(mask.ravel()).tolist() == [32**2 - 12**2, 6**2, 12**2 - 6**2]
