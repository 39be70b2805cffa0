"""Tables with any number of classes an image, and their AUCs."""

import numpy as np
import pytest
import torch
from sklearn.metrics import roc_auc_score
from tiny_pictures import photos, table

from thinwire.errors import InputError
from thinwire.federated import tallies
from thinwire.skin.folds import check_images
from thinwire.vision import read_images, usage
from thinwire.vision.assessment import assess
from thinwire.vision.metrics import Tally, tally_findings

IMAGES = photos(f"scan{i}.png" for i in range(5))
TRUTH = [("Edema", "Mass"), ("Mass",), (), ("Edema",), ("Edema", "Mass")]


def rows(header, *cells):
    return {"t.csv": table(f"image,{header}", [f"scan{i},{x}" for i, x in enumerate(cells)])}


FORMS = {
    "columns": rows("Edema,Mass", "1,1", "0,1", "0,0", "1,0", "1,1"),
    "blanks": rows("Sex,Edema,Mass", "1,1.0,1.0", "0,,1.0", "1,,", "0,1.0,0.0", "1,1.0,1.0"),
    "signs": rows("Edema,Mass", "1,1", "-1,1", "-1,-1", "1,-1", "1,1"),
    "words": rows("Edema,Mass", "True,True", "False,True", "False,False", "TRUE,false", "1,1"),
    "bars": rows("Finding Labels", "Edema|Mass", "Mass", "No Finding", "edema", "Edema | Mass"),
    "any column": rows("seen", "Edema|Mass", "Mass", "", "Edema", "Edema|Mass"),
    "commas": rows("label", '"Edema, Mass"', "Mass", "none", "Edema", '"Edema,Mass"'),
    "spaces": rows("labels", "Edema Mass", "Mass", "No Finding", "Edema", "Mass Edema"),
    "lists": rows(
        "labels", "\"['Edema', 'Mass']\"", "['Mass']", "[]", "['Edema']", '"[Edema,Mass]"'
    ),
}


@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_table_gives_the_same_findings(make, form):
    found = make("", IMAGES | FORMS[form])
    assert (found.tasks[0], found.finding_classes) == ("findings", ("Edema", "Mass"))
    assert [(tuple(sorted(r.findings)), r.uncertain) for r in found] == [(x, ()) for x in TRUTH]
    with pytest.raises(InputError, match=r"t\.csv gives several findings an image"):
        check_images(found)


def test_an_uncertain_finding_and_one_without_a_column_count_nowhere(make):
    files = rows("Edema,Lesion,Mass", "-1.0,1,1", "0,?,") | {"u.csv": "image,Edema,Mass\nscan2,1,1"}
    found = make("", IMAGES | files)
    assert [record.uncertain for record in found] == [("Edema",), ("Lesion",), ("Lesion",)]
    wider = found.with_classes("findings", ["Hernia", *found.finding_classes])
    assert wider[0].uncertain == ("Edema", "Hernia")


def test_rows_that_are_wholly_blank_in_a_full_table_are_not_healthy(make):
    found = make("", IMAGES | rows("Edema,Mass", "1,1", "0,0", ",", ","))
    assert ([record.findings for record in found], found.num_unlabelled) == (TRUTH[::2][:2], 3)


def test_a_stray_cell_loses_its_row_and_not_its_column(make):
    found = make("", IMAGES | rows("Edema,Mass", "1.00e+00,1", "#REF!,1", "0,0", "1,0"))
    assert [record.findings for record in found] == [("Edema", "Mass"), (), ("Edema",)]
    assert "in the column 'Edema'" in found.losses["findings"].causes[0]


def test_label_chooses_among_the_columns(make):
    found = make("", IMAGES | rows("Edema,AP,Mass", "1,1,1", "0,1,0"), {"label": "mass,edema"})
    assert [record.findings for record in found] == [("Mass", "Edema"), ()]


@pytest.mark.parametrize(
    "names",
    [
        ("mild", "severe", "very mild", "very severe", "none"),
        ("apple rot", "apple scab", "pear rot", "pear scab", "pear"),
        ('"carcinoma, nodular"', '"carcinoma, flat"', "carcinoma", "nevus", "nevus"),
    ],
)
def test_names_with_spaces_and_commas_stay_single_classes(make, names):
    assert make("", IMAGES | rows("label", *names)).tasks == ("classification",)


def test_a_row_for_each_finding_is_a_loss_that_names_the_task(make, tmp_path):
    lines = [f"scan{i},{name}" for i, own in enumerate(TRUTH) for name in own or ["No finding"]]
    found = make("", IMAGES | {"t.csv": table("image,label", lines)})
    with pytest.raises(InputError, match=r"(?s)2 of the 5 images.*--task findings"):
        usage.check_loss(found, found.tasks[0])
    usage.check_loss(found, "findings")
    assert [record.findings for record in found.for_task("findings")] == TRUTH
    assert len(read_images(tmp_path, rules=2)) == 3


def test_aucs_equal_scikit_learn_s_however_the_tallies_travel():
    rng = np.random.default_rng(0)
    truth = (rng.random((3000, 4)) < [0.5, 0.02, 0.2, 0]).astype(int)
    logits = truth + rng.normal([0, -7, 0, 0], 1, truth.shape)
    logits[:, 2] = logits[:, 2].round()  # ties
    probabilities = (1 / (1 + np.exp(-logits))).astype(np.float32)
    truth[rng.random(truth.shape) < 0.1] = -1
    known = truth >= 0
    expected = [roc_auc_score(truth[k, c], probabilities[k, c]) for c, k in enumerate(known.T[:3])]
    parts = [tally_findings(truth[i::3], probabilities[i::3]) for i in range(3)]
    first, *rest = (Tally.from_arrays(part.arrays()) for part in parts)
    cells = [tallies.summable(part) for part in parts]
    total = {key: torch.tensor(sum(each[key] for each in cells)) for key in tallies.FIELDS}
    for tally, error in (first.merge(*rest), 1e-12), (tallies.tally_of("findings", total), 2e-5):
        scores = assess(tally, "abcd")
        assert scores.by_class == pytest.approx(dict(zip("abc", expected, strict=True)), abs=error)
        assert scores.overall == {"mean AUC": pytest.approx(np.mean(expected), abs=error)}
        assert scores.constant_scores == {"mean AUC": 0.5}
        assert scores.class_intervals["b"][0] < expected[1] - 0.1


def test_a_budget_is_refused_for_findings_also_where_the_task_is_not_named(make):
    from thinwire.federated.study import train_images

    model = {"model": "small", "size": 8, "frozen": True}
    with pytest.raises(InputError, match="needs the task classification"):
        train_images(make("", IMAGES | FORMS["bars"]), model=model, epsilon=3.0)
