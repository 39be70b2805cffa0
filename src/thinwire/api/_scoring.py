"""The work behind `fed score` and `skin score`. Either takes the other's models too."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from thinwire._base.folders import claim_folder
from thinwire._base.outputs import Outputs
from thinwire._base.progress import Progress, silent
from thinwire.errors import InputError
from thinwire.skin.settings import check_packages


def score(
    folder: Path,
    data: Path,
    *,
    by: Sequence[str] = (),
    only: str | None = None,
    answer: str | None = None,
    out: Path | None = None,
    device: str = "auto",
    columns: Mapping[str, Any] | None = None,
    progress: Progress = silent,
    warn: Callable[[str], object] = lambda text: None,
) -> dict[str, Any]:
    """Score a saved model, write scores.json and scores.html, and return the former's content.

    Args:
        folder: The output folder of a training.
        data: Labelled images, as `read_images` takes them.
        by: Columns for whose every value the scores are given too.
        only: The one split to score. By default all labelled images are scored.
        answer: A classifier's rule, "balanced" or "probable". By default the model's own.
        out: The folder for both files. By default a new one in `runs`.
        device: Where the model computes.
        columns: Arguments of `read_images`.
        progress: See `Progress`.
        warn: Takes the notes on how the images were read, which may name files.
    """
    check_packages()
    from thinwire._base.devices import choose_device
    from thinwire.federated import _scoring as of_fed
    from thinwire.federated.predicting import load_task
    from thinwire.report._scored import FILES, write_scores
    from thinwire.skin import _scoring as of_skin
    from thinwire.skin.model import load_model
    from thinwire.vision import read_images

    if out and out.is_file():
        raise InputError(f"--out {out} is a file: give a folder")
    job = ["score", Path(folder), Path(data), only]
    if out:
        Outputs("--out", out, job).check(*FILES)
    device = str(choose_device(device))
    if (folder / "skin.json").is_file():
        scored = partial(of_skin.score, load_model(folder, device, answer or "balanced"))
    else:
        scored = partial(of_fed.score, load_task(folder, device, frozen=False), answer=answer)
    images = read_images(data, progress=partial(progress, "Checking images"), **columns or {})
    for line in images.warnings():
        warn(line)
    results = {"model": folder.resolve().name}
    results |= scored(images, by, only, progress=partial(progress, "Scoring"))
    out = claim_folder(out, "score")
    with Outputs("--out", out, job).writing(*FILES):
        write_scores(results, out)
    return results | {"report": str(out / "scores.html")}
