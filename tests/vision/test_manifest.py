"""A manifest is read as it is written. The fixture `make` also writes every other layout as one."""

import csv
import random
from dataclasses import replace

import numpy as np
import openpyxl
import public_layouts
import pytest
from typer.testing import CliRunner

from thinwire.cli.main import app
from thinwire.errors import InputError
from thinwire.vision import load_mask, read_images, usage
from thinwire.vision._manifest_writer import write_manifest
from thinwire.vision.images import TO_MANIFEST

TABLE = "image,label,patient,split\ntest/a.png,A|B,7,train\ntest/b.png,A,8,\n"
READ = [("A|B", "7", "train", None), ("A", "8", None, None)]
MASK = np.repeat([0, 1, 2, 255], 200).astype(np.uint8).reshape(20, 40)


def facts(images):
    return [(r.label, r.group, r.split, r.mask) for r in images]


@pytest.mark.parametrize(
    "text",
    [
        TABLE,
        "\ufeff" + TABLE.replace(",", ";").replace("\n", "\r\n\r\n").replace("/", "\\"),
        TABLE.replace(",", "\t").encode("utf-16"),
        "Our photos,,\n" + TABLE.replace("image,label", "Image, LABEL ").replace("8,", "8.0,NA"),
    ],
)
def test_no_folder_name_mask_or_other_table_counts_beside_a_manifest(make, text):
    files = {"manifest.csv": text, "labels.csv": "image,label\na,x\nc,y", "masks/a.png": MASK}
    assert facts(make("test/a.png test/b.png c.png", files)) == READ


def test_an_excel_sheet_may_hold_numbers_and_a_broken_one_is_named(make, tmp_path):
    make("test/a.png test/b.png", {"manifest.csv": TABLE})
    book = openpyxl.Workbook()
    for line in TABLE.splitlines():
        book.active.append([int(cell) if cell.isdigit() else cell for cell in line.split(",")])
    book.save(file := tmp_path / "sheet.xlsx")
    assert facts(read_images(file)) == READ
    file.write_bytes(file.read_bytes()[:900])
    with pytest.raises(InputError, match=r"sheet.xlsx can't be read as a workbook"):
        read_images(file)


@pytest.mark.parametrize("layout", ["rfmid", "open_images", "refuge"])
def test_findings_boxes_and_masks_survive_excel(make, round_trip, tmp_path, layout):
    round_trip(make("", getattr(public_layouts, layout)()), tmp_path / "all.xlsx")


@pytest.mark.parametrize("ending", ["csv", "xlsx"])
def test_any_name_is_read_back_and_none_is_a_formula(make, round_trip, tmp_path, ending):
    rng, images = random.Random(0), make(["#x/=1.png", "-y/é, 2.png"])
    names = ["NA", "none", "=1+1", "'=1", "'a", "007", "3.0", "-"]
    names += ["".join(rng.choices("ab,;|'\"=#@/+é1.", k=4)) for _ in range(12)]
    for i, name in enumerate(names):
        records = tuple(replace(r, label=name, group=name, client=name) for r in images)
        round_trip(replace(images, records=records, classes=(name,)), tmp_path / f"{i}.{ending}")
    assert ending == "xlsx" or ",=" not in (tmp_path / "2.csv").read_text("utf-8")


@pytest.mark.parametrize(
    ("row", "problem"),
    [
        ("b,x", "image 'b' not found"),
        ("b.png,x,later", "split 'later'"),
        ("b.png,x,,1 2 3 cat", "x0 y0 x1 y1"),
        ("b.png,x,,0.1 0.1 0.5 1", "not in pixels"),
        ("b.png,x,,,y", "more cells"),
        ("b.png,x,train\nb.png,x,test", "another split"),
    ],
)
def test_a_wrong_row_is_a_loss_with_its_line(make, row, problem):
    images = make("a.png b.png", {"manifest.csv": f"image,label,split,boxes\na.png,x\n{row}"})
    with pytest.raises(InputError, match=rf"manifest.csv:[34]: .*{problem}"):
        usage.check_loss(images, "classification")


def test_the_values_of_a_mask_must_be_named(make):
    table = "image,mask,mask_classes\na.png,m.png,"
    with pytest.raises(InputError, match=r"m.png has the value 2\. Say what"):
        make("a.png", {"m.png": MASK, "manifest.csv": table})
    images = make("", {"manifest.csv": table + "2=cup|1=disc|255=ignore"})
    assert images.mask_classes == ("background", "cup", "disc")
    assert load_mask(images[0])[::5, 0].tolist() == [0, 2, 1, 255]


def test_another_tools_manifest_keeps_its_patients(make):
    images = make("a.png", {"manifest.csv": "image,label,patient_id\na.png,x,7"})
    assert (images.layout, images[0].group) == ("csv", "7")
    assert "none called 'patient'. So it is no manifest" in images.notes[0]


def test_a_refusal_leads_to_a_manifest_to_fill_in_which_is_never_overwritten(make, tmp_path):
    with pytest.raises(InputError, match=TO_MANIFEST):
        make("a.png b.png")
    file = tmp_path / "ours.csv"
    line = ["fed", "data", str(tmp_path), "--manifest", str(file)]
    assert "lists the 2 images" in str(CliRunner().invoke(app, line).exception)
    file.write_bytes(file.read_bytes().replace(b".png,", b".png,mole"))
    assert "already exists" in str(CliRunner().invoke(app, line).exception)
    assert [r.label for r in read_images(tmp_path)] == ["mole"] * 2
    assert CliRunner().invoke(app, [*line[:-1], str(tmp_path / "manifest.xlsx")]).exit_code == 0
    with pytest.raises(InputError, match="several manifests"):
        read_images(tmp_path)


@pytest.fixture
def correct(make, tmp_path):
    """Writes a table's manifest, and corrects a label. `edit` renames columns, or deletes by "".

    The table's columns follow the manifest's own, as version 0.7 wrote them.
    """

    def correct(name, edit, *, marked=True):
        lines = [f"{i},{'ab'[i % 2]},H{i // 4},P{i // 2},train" for i in range(8)]
        labels = "\n".join(["image_id,dx,hospital,patient_id,subset", *lines])
        write_manifest(
            make([f"img/{i}.png" for i in range(8)], {"labels.csv": labels}), tmp_path / "w.csv"
        )
        rows = list(csv.reader((tmp_path / "w.csv").read_text("utf-8-sig").splitlines()))
        rows = [row + line.split(",") for row, line in zip(rows, labels.split(), strict=True)]
        (tmp_path / "w.csv").unlink()
        file = tmp_path / name
        if marked:
            write_manifest(read_images(tmp_path), file)
        rows[1][1] = "corrected"
        rows[0] = [edit.get(column, column) for column in rows[0]]
        rows = [[cell for cell, column in zip(row, rows[0], strict=True) if column] for row in rows]
        if name.endswith("csv"):
            file.parent.mkdir(exist_ok=True)
            file.write_text("\n".join(map(",".join, rows)), "utf-8")
            return file
        book = openpyxl.Workbook()
        for row in rows:
            book.active.append(row)
        book.save(file)
        return file

    return correct


EMPTY = dict.fromkeys(["findings", "mask", "boxes"], "")
OLD = dict.fromkeys(["image_id", "dx", "hospital", "patient_id", "subset"], "")
EDITS = {
    "none called 'label'": {"label": "diagnosis"},
    "'dx', but none called 'label'": EMPTY | {"label": "Befund"},
    "none of the columns label, findings, mask, boxes": EMPTY | OLD | {"label": "Befund"},
    "none called 'site'": EMPTY | {"site": ""},
    "no column 'image'": {"image": "photo"},
    "'person' in place of 'patient'": OLD | {"patient": "person"},
    "'part' in place of 'split'": OLD | {"split": "part"},
}


@pytest.mark.parametrize("cause", EDITS)
@pytest.mark.parametrize(
    ("name", "marked"), [("manifest.csv", False), ("manifest.xlsx", False), ("ours.csv", True)]
)
def test_an_edited_manifest_is_never_guessed_at(correct, tmp_path, name, marked, cause):
    file = correct(name, EDITS[cause], marked=marked)
    for place in tmp_path, file:
        with pytest.raises(InputError, match=f"{cause}. Nothing is guessed"):
            read_images(place)


@pytest.mark.parametrize("name", ["ours.csv", "ours.xlsx"])
def test_a_manifest_of_any_name_is_read_without_its_empty_columns(correct, tmp_path, name):
    correct(name, EMPTY | {"label": "diagnosis"})
    images = read_images(tmp_path, label="diagnosis")
    assert (images.layout, len(images), images[0].label) == ("manifest", 8, "corrected")


def test_a_run_of_0_6_reads_an_edited_manifest_as_it_did(correct, tmp_path):
    correct("manifest.csv", {"label": "diagnosis"})
    assert read_images(tmp_path, rules=4).classes == ("a", "b")


def test_corrections_are_not_dropped_for_disagreeing_with_the_old_table(correct, tmp_path):
    correct("manifest.csv", EMPTY | OLD | {"site": "clinic"}, marked=False)
    with pytest.raises(InputError, match=r"manifest\.csv and another table disagree"):
        read_images(tmp_path)


def test_a_manifest_in_a_subfolder_is_not_taken_for_a_table(correct, tmp_path):
    correct("checked/all.csv", {}, marked=False)
    with pytest.raises(InputError, match=r"all\.csv is a manifest, but not at the top[^\n]*$"):
        read_images(tmp_path)


@pytest.mark.parametrize("ending", [".ods", ".txt"])
def test_a_manifest_that_was_saved_in_another_format_is_refused(correct, tmp_path, ending):
    file = correct("manifest.csv", {})
    file.rename(file.with_suffix(ending))
    with pytest.raises(InputError, match=f"manifest{ending} seems to be a manifest"):
        read_images(tmp_path)


def test_a_manifest_behind_another_sheet_is_refused(correct, tmp_path):
    book = openpyxl.load_workbook(file := correct("manifest.xlsx", {}, marked=False))
    book.create_sheet("remarks", 0).append(["Checked by Anna"])
    book.save(file)
    with pytest.raises(InputError, match="only the sheet 'remarks' is read"):
        read_images(tmp_path)


def test_further_sheets_and_copies_are_named_as_unused(correct, tmp_path):
    book = openpyxl.load_workbook(file := correct("manifest.xlsx", OLD))
    book.save(tmp_path / "copy.xlsx")
    book.copy_worksheet(book.active).title = "second try"
    book.create_sheet("empty")
    book.save(file)
    for place in tmp_path, file:
        sheets, tables = read_images(place).notes
        assert sheets.endswith("'Sheet' is read. Sheets that are not used: 'second try'.")
        assert {*tables[:-1].partition("not used: ")[2].split(", ")} == {"copy.xlsx", "labels.csv"}


@pytest.mark.parametrize("name", ["manifest.csv", "labels.csv"])
@pytest.mark.parametrize("encoding", ["cp1250", "utf-8", "utf-16"])
def test_a_guessed_code_page_is_named_with_its_worst_cell(make, name, encoding):
    text = "image,label,site\na.png,x,Kraków\nb.png,y,Łódź\n"
    images = make("a.png b.png", {name: text.encode(encoding)})
    notes = [note for note in images.notes if "UTF-8" in note]
    if encoding == "cp1250":
        (note,) = notes
        assert note.startswith(f"{name} is not UTF-8")
        assert note.endswith("""Save it as "CSV UTF-8" if names are garbled (such as '£ódŸ').""")
    else:
        assert ([record.client for record in images], notes) == (["Kraków", "Łódź"], [])
