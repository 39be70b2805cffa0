"""A pretrained DETR in thinwire, before training, beside the pipeline of transformers.

    python benchmarks/images/detr.py FOLDER

FOLDER has images with boxes of COCO's classes, in any layout that `thinwire fed data` reads.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse

import numpy as np
from transformers import pipeline

from thinwire.vision import load_image, read_images
from thinwire.vision.metrics import tally_boxes
from thinwire.vision.task import ModelSettings, VisionTask


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder")
    parser.add_argument("--model", default="facebook/detr-resnet-50")
    options = parser.parse_args()
    images = read_images(options.folder).for_task("detection")
    classes = images.box_classes
    task = VisionTask(ModelSettings(task="detection", classes=classes, model=options.model))
    theirs, tallies = pipeline("object-detection", options.model, device="cpu"), []
    for record in images:
        image = load_image(record)
        found = [
            (
                *np.divide([*x["box"].values()], image.size * 2),
                classes.index(x["label"]),
                x["score"],
            )
            for x in theirs(image, threshold=0)
            if x["label"] in classes
        ]
        truth = [(*box[:4], classes.index(box.label), box.crowd) for box in record.boxes or ()]
        rows = [np.array(each, float).reshape(-1, 6) for each in (truth, found)]
        tallies.append(tally_boxes(rows[0], rows[1], len(classes)))
    both = {"thinwire": task.evaluate(images), "transformers": tallies[0].merge(*tallies[1:])}
    for name, tally in both.items():
        scores = tally.scores(classes).overall
        print(f"{name}: AP50 {scores['AP50']:.1%}, mAP {scores['mAP']:.1%}, {len(images)} images")


if __name__ == "__main__":
    main()
