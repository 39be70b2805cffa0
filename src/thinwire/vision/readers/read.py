"""Recognise a layout, read it and check it."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from thinwire._base.system.names import slashed
from thinwire._base.tables import Sheet
from thinwire.errors import InputError, nearest
from thinwire.vision._rules import Rules
from thinwire.vision.decode import common_levels, in_threads
from thinwire.vision.images import (
    OWN_EXTREMES,
    RULES,
    TASKS,
    TO_MANIFEST,
    ImageSet,
    LayoutError,
    Loss,
    Record,
    in_order,
)
from thinwire.vision.readers import account
from thinwire.vision.readers._copies import group_copies
from thinwire.vision.readers._folder_doubts import doubts, nested_copy, shared_photos
from thinwire.vision.readers._group_doubts import notes_on_chosen_groups
from thinwire.vision.readers._identities import group_images
from thinwire.vision.readers._manifest import Manifest
from thinwire.vision.readers._manifest_search import (
    ManifestError,
    find_manifest,
    note_other_tables,
    refuse_unread_manifests,
)
from thinwire.vision.readers._path_ids import PatternError, read_ids_in_paths
from thinwire.vision.readers._unused_ids import notes_on_unused_ids
from thinwire.vision.readers.check import checked
from thinwire.vision.readers.classes import read_classes
from thinwire.vision.readers.coco import read_coco
from thinwire.vision.readers.columns import FOLDER, Chosen, Kind
from thinwire.vision.readers.documents import read_yaml
from thinwire.vision.readers.folder import SITE, Entry, Folder, own_folders, split_in
from thinwire.vision.readers.labelme import read_labelme
from thinwire.vision.readers.losses import losses
from thinwire.vision.readers.masks import name_values, pair_masks, read_masks
from thinwire.vision.readers.names import unify_names
from thinwire.vision.readers.pairing import find_masks, refuse_masks_as_classes
from thinwire.vision.readers.table import joined, read_further_ids, read_tables
from thinwire.vision.readers.voc import read_voc
from thinwire.vision.readers.yolo import read_yolo

_READERS = {
    "csv": read_tables,
    "coco": read_coco,
    "voc": read_voc,
    "yolo": read_yolo,
    "labelme": read_labelme,
    "masks": read_masks,
    "folders": read_classes,
}
_LABEL_FILES = {".json": "coco", ".yaml": "yolo", ".yml": "yolo"}
_TABLES = (".csv", ".tsv", ".tab", ".txt", ".jsonl", ".ndjson", "")
_PATIENT_FOLDER = re.compile(r"(?:^|/)(patient[ _-]?\d{3,})/", re.I)
_EXPECTED = (
    "Expected a folder for each class, images/ beside masks/, a CSV table with the columns image "
    "and label, metadata.jsonl, or COCO, VOC, YOLO or LabelMe files"
)

_Check = Callable[[Folder, list[Entry]], list[Record]]


def read_images(
    path: str | os.PathLike[str],
    *,
    layout: str | None = None,
    label: str | None = None,
    image: str | None = None,
    group: str | None = None,
    client: str | None = None,
    masks: str | None = None,
    patients_per_site: bool = False,
    accept_loss: bool = False,
    check: bool = True,
    progress: Callable[[int, int], object] | None = None,
    legacy: bool = False,
    rules: int = RULES,
) -> ImageSet:
    """The labelled images in a folder.

    Broken files are skipped, and listed in `flaws`. `notes` name every other file, column and key
    that is not used, and `losses` count what each task has lost.

    Args:
        path: a folder, a manifest, or a CSV, JSON lines, COCO or YAML label file.
        layout: csv, coco, voc, yolo, labelme, masks or folders; by default a manifest, or else
            the first that fits.
        label: the column with the classes, or "folder" for class folders. The columns of several
            findings are separated by commas.
        image: the column with the images' names.
        group: the column whose images stay together, "folder" for each image's own folder, or
            "path:" and a regular expression whose parentheses take the id from an image's path.
        client: the column that names each image's site.
        masks: the folder or the word in their names by which masks are known, or "none". Several,
            separated by commas, are a class each.
        patients_per_site: each site numbers its patients by itself, so equal ids mean nothing.
        accept_loss: let training go on, however many images could not be read.
        check: decode every image once. Without it, `load_image` may meet broken ones later, and
            images of more than 8 bits are scaled one by one.
        progress: called with the number of images checked, and of all.
        legacy: the same as `rules=1`.
        rules: find the images, classes, splits and brightness that an earlier version found, so
            that its runs can resume; see `RULES`.

    Raises:
        InputError: no labelled image can be read, or the labels seem to be in files that are not
            understood.
    """
    if layout and layout not in _READERS:
        raise InputError(f"unknown layout {layout!r}; {nearest(layout, _READERS)}")
    place = Path(os.path.abspath(os.path.expanduser(path)))
    if not place.exists():
        raise InputError(f"{place}: no such file or folder")
    rules = 1 if legacy else rules
    chosen = Chosen(
        label, image, group, client if Rules(rules).reads_chosen_client else None, masks
    )
    check_all = partial(_checked, decode=check, progress=progress)
    notes: list[str] = []
    seeks_manifest = Rules(rules).reads_manifests and not layout
    if seeks_manifest and (sheet := find_manifest(place, chosen, notes, rules)):
        folder = Folder(Path(sheet.name).parent, sheet.name, chosen, rules, walk=place.is_dir())
        folder.notes += notes
        images = _from_manifest(folder, sheet, check_all, patients_per_site)
    else:
        try:
            folder = Folder(*_place(place), chosen, rules)
            folder.notes += notes
            if folder.rules.guards_edited_manifests and not (layout or folder.only):
                refuse_unread_manifests(folder)
            images = _guessed(folder, os.fspath(path), layout, check_all, patients_per_site)
        except (ManifestError, PatternError):
            raise
        except InputError as error:
            raise LayoutError("\n".join([str(error), *notes, TO_MANIFEST])) from None
    return replace(images, loss_accepted=accept_loss, rules=rules, label_chosen=label is not None)


def _from_manifest(
    folder: Folder, sheet: Sheet, check_all: _Check, patients_per_site: bool
) -> ImageSet:
    manifest = Manifest(folder, sheet)
    entries = manifest.entries()
    if not (records := check_all(folder, entries)):
        raise InputError(
            f"{sheet.name}: no row gives a usable image with a label, findings, a mask or boxes"
            + account.causes(folder, {})
        )
    lost = losses(folder, entries, records)
    unify_names(folder, records, guess=False)
    _group(folder, records, patients_per_site, guess=False)
    if folder.rules.guards_edited_manifests:
        note_other_tables(folder, sheet)
    _train_on_val(folder, records)
    _share_levels(folder, records)
    folder.others.clear()  # the label files that it replaces deserve no warning
    return _image_set(folder, "manifest", records, manifest.name_mask_values(records), lost)


def _checked(
    folder: Folder,
    entries: list[Entry],
    *,
    decode: bool,
    progress: Callable[[int, int], object] | None,
) -> list[Record]:
    records = []
    paths = [entry.record.path for entry in entries]
    results = in_threads(lambda i: checked(folder, entries[i], decode=decode), paths)
    for done, record in enumerate(results, start=1):
        if record:
            records.append(record)
        if progress and (done % 100 == 0 or done == len(entries)):
            progress(done, len(entries))
    return records


def _guessed(
    folder: Folder, path: str, layout: str | None, check_all: _Check, patients_per_site: bool
) -> ImageSet:
    label = folder.chosen.label
    if folder.only:
        layout = layout or _LABEL_FILES.get(Path(folder.only).suffix.lower(), "csv")
    found, entries = _entries(folder, layout)
    if folder.rules.joins_all_ids and (folder.only or layout not in (None, "csv")):
        read_further_ids(folder)
    account.check_chosen(folder)
    is_guess = not layout and label != FOLDER
    if found == "folders" and entries and is_guess and folder.rules.notices_unread_labels:
        _refuse_guessed_classes(folder, [entry.record for entry in entries])
    elif found == "folders" and folder.rules.doubts_folders:
        for doubt in shared_photos(folder, [entry.record for entry in entries]):
            folder.notes.append(
                f"The folders are read as given, but {nested_copy(folder) or doubt}."
            )
    records = check_all(folder, entries)
    lost = losses(folder, entries, records)
    if not any(r.label or r.mask or r.boxes or r.findings for r in records) and not (
        records and not folder.flaws and folder.category_ids  # a site may have backgrounds alone
    ):
        count = f"{len(folder.images):,} images, none usable" if folder.images else "no images"
        if folder.masks and "segmentation" in lost:
            raise InputError("\n  ".join([f"{path}: {count}.", *lost["segmentation"].causes]))
        causes = account.causes(folder, account.unread_labels(folder))
        raise InputError(f"{path}: {count}. {_EXPECTED}{causes}")
    unify_names(folder, records)
    if folder.rules.reads_splits_in_names_and_lists:
        _split_by_names(folder, records)
        _train_on_val(folder, records)
    _group(folder, records, patients_per_site, guess=True)
    _share_levels(folder, records)
    return _image_set(folder, found, records, name_values(folder, records), lost)


def _refuse_guessed_classes(folder: Folder, records: list[Record]) -> None:
    try:
        account.refuse_guess(folder, records)
        if folder.rules.judges_masks_by_content and folder.chosen.masks is None:
            refuse_masks_as_classes(folder, records)
        if folder.rules.doubts_folders:
            _refuse_doubtful_folders(folder, records)
    except InputError:
        # Their advice would make the copy a class, or a folder of masks.
        if advice := nested_copy(folder):
            raise InputError(f"{folder.root}: {advice}") from None
        raise


def _refuse_doubtful_folders(folder: Folder, records: list[Record]) -> None:
    if doubt := next(doubts(folder, records), None):
        classes = account.some(in_order(record.label for record in records))
        raise InputError(
            f"{folder.root}: its folders are not taken for classes or sites, because {doubt}.\n"
            "If one subfolder holds the data, give that subfolder. If the folders "
            f"({classes}) are the classes all the same, give --label {FOLDER}"
        )


def _image_set(
    folder: Folder,
    layout: str,
    records: list[Record],
    mask_classes: tuple[str, ...],
    lost: Mapping[str, Loss],
) -> ImageSet:
    unlabelled = sorted({*folder.images} - {r.path for r in records} - folder.excluded)
    listed = sorted(folder.category_ids, key=folder.category_ids.__getitem__)
    notes = [*folder.notes, *account.leftovers(folder, records), *_leaks(records)]
    findings = [*folder.finding_columns, *in_order(n for r in records for n in r.findings or ())]
    findings += in_order(name for record in records for name in record.uncertain)
    return ImageSet(
        root=folder.root,
        layout=layout,
        records=tuple(records),
        classes=in_order(r.label for r in records),
        box_classes=tuple(listed) or in_order(b.label for r in records for b in r.boxes or ()),
        mask_classes=mask_classes,
        category_ids=folder.category_ids,
        flaws=tuple(sorted(set(folder.flaws), key=lambda flaw: (not flaw.skipped, flaw))),
        notes=tuple(dict.fromkeys(notes)),
        finding_classes=tuple(dict.fromkeys(findings)),
        findings_by_column=bool(folder.finding_columns),
        findings_table=folder.findings_table,
        losses=lost,
        num_unlabelled=len(unlabelled),
        num_excluded=len(folder.excluded),
        unlabelled=tuple(unlabelled),
        column_roles=folder.column_roles,
    )


def _place(path: Path) -> tuple[Path, str | None]:
    """The data's folder, and the label file if one was named."""
    if path.is_dir():
        return path, None
    root, ending = path.parent, path.suffix.lower()
    if ending not in (*_LABEL_FILES, *_TABLES):
        raise InputError(
            f"{path}: give a folder, or a CSV, JSON or YAML label file. Unpack an archive first, "
            "and save a workbook as CSV"
        )
    if _LABEL_FILES.get(ending) == "yolo":
        named = root / str(read_yaml(path).get("path") or "")
        root = named.resolve() if os.path.isdir(named) else root
    elif root.name.lower().endswith(("annotations", "labels", "metadata", "groundtruth")):
        root = root.parent
    return root, slashed(path)


def _entries(folder: Folder, layout: str | None) -> tuple[str, list[Entry]]:
    """The first layout that gives labels, and an entry for each labelled image."""
    if layout != "folders":
        find_masks(folder)
    name, entries, rows = "", [], []
    if folder.chosen.label == FOLDER:
        rows = read_tables(folder) if layout in (None, "csv") else []
        layout = "folders"
    elif layout == "labelme":
        read_coco(folder)  # it parses all JSON files, and keeps LabelMe's
    for name in [layout] if layout else _READERS:
        is_known = name != "labelme" or folder.rules.reads_labelme_jsonl_and_heic
        entries = _READERS[name](folder) if is_known else []
        if name == "csv" and not any(_labelled(entry.record) for entry in entries) and not layout:
            rows, entries = entries, []
        if entries:
            break
    about = defaultdict(list)
    for entry in [*pair_masks(folder, entries), *rows]:
        if entry.record.path in about or _labelled(entry.record):
            about[entry.record.path].append(entry)
    found = []
    for path in sorted(about):
        record = joined([entry.record for entry in about[path]])
        entry = next((entry for entry in about[path] if entry.record.boxes), about[path][0])
        found.append(entry._replace(record=_placed(folder, record, name)))
    return name, found


def _placed(folder: Folder, record: Record, layout: str) -> Record:
    """The record with what its place says of it: its site, split and group."""
    if not record.path.startswith(slashed(os.path.join(folder.root, ""))):
        record = replace(record, outside=True)
    elif layout != "folders" and not record.client:
        top = own_folders(folder.relative(record.path))
        record = replace(record, client=top[0]) if top and SITE.match(top[0]) else record
    if (
        folder.rules.reads_splits_of_label_files
        and (split := folder.listed.get(record.path))
        and not record.split
    ):
        record = replace(record, split=split)
    if folder.chosen.group == FOLDER:
        record = replace(record, group=os.path.dirname(folder.relative(record.path)))
        folder.ids[record.path] = [(Kind.PATIENT, record.group)] if record.group else []
    elif folder.rules.reads_nested_folders and not record.group:
        patient = _PATIENT_FOLDER.search(folder.relative(record.path))
        record = replace(record, group=patient[1]) if patient else record
    return record


def _labelled(record: Record) -> bool:
    return any(map(record.serves, TASKS))


def _group(folder: Folder, records: list[Record], per_site: bool, guess: bool) -> None:
    if folder.chosen.is_pattern(folder.columns):
        read_ids_in_paths(folder, records)
    if folder.rules.joins_all_ids:
        group_images(folder, records, per_site=per_site, guess=guess)
        folder.notes += notes_on_chosen_groups(folder, records)
        folder.notes += notes_on_unused_ids(folder, records, per_site)
    if per_site:
        _check_patients_and_sites(records)
    if per_site and not folder.rules.joins_all_ids:
        records[:] = [replace(r, group=r.group and f"{r.group} at {r.client}") for r in records]
    if guess and folder.rules.groups_copies and not folder.rules.joins_all_ids:
        group_copies(folder, records)


def _check_patients_and_sites(records: list[Record]) -> None:
    if not any(record.patient for record in records):
        raise InputError("--patients-per-site has no effect: the data name no patients")
    if not any(record.client for record in records):
        raise InputError(
            "--patients-per-site has no effect: the data name no sites. Name their column with "
            "--split column:NAME, or --clinic for skin"
        )


def _split_by_names(folder: Folder, records: list[Record]) -> None:
    """Take the split from names such as train_1.png and testA_1.png, if nothing else gives one."""
    splits = []
    for record in records:
        words = re.sub(r"(?<=[a-z])[A-Z](?![a-z])", "", os.path.basename(record.path))
        if record.split or not (split := folder.split_in(words)) or split_in(record.label or ""):
            return
        splits.append(split)
    if "train" in splits and len(set(splits)) > 1:
        records[:] = [replace(r, split=split) for r, split in zip(records, splits, strict=True)]
        folder.notes.append("The split is read from the images' names.")


def _train_on_val(folder: Folder, records: list[Record]) -> None:
    """Drawing a new split from both would train on the listed test images."""
    if {record.split for record in records} == {"val", "test"}:
        records[:] = [replace(r, split="train") if r.split == "val" else r for r in records]
        folder.notes.append("The data have only a val and a test split, so val is trained on.")


def _share_levels(folder: Folder, records: list[Record]) -> None:
    """Give all images of more than 8 bits one scale, so that their brightness can be compared."""
    own = [record.levels for record in records if record.levels]
    if not own:
        return
    levels = common_levels(own) if folder.rules.shares_levels else OWN_EXTREMES
    records[:] = [replace(r, levels=levels) if r.levels else r for r in records]
    if folder.rules.shares_levels:
        folder.notes.append(
            f"Images of more than 8 bits: {len(own):,}. In all of them {levels[0]:g} is black and "
            f"{levels[1]:g} is white."
        )


def _leaks(records: list[Record]) -> Iterator[str]:
    splits, sites = defaultdict(set), defaultdict(set)
    for record in records:
        if record.group:
            splits[record.group].add(record.split or "train")
            sites[record.group].add(record.client)
    if both := [group for group, names in splits.items() if len(names) > 1]:
        yield f"Patients or lesions in more than one split: {len(both):,} (such as {both[0]})."
    if shared := sum(len(names - {None}) > 1 for names in sites.values()):
        yield (
            f"Patients or lesions at more than one site: {shared:,}. If each site numbers its own, "
            "give --patients-per-site."
        )
