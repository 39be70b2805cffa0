"""Training and test sets are compared, and a score comes with what it is worth."""

import numpy as np
import pytest
from PIL import Image, ImageEnhance
from scipy import stats

from thinwire._base import intervals
from thinwire.errors import InputError
from thinwire.report.scores import headline
from thinwire.skin.folds import TEST, split_cases
from thinwire.skin.intervals import for_small_counts
from thinwire.vision import ImageSet, split_clients
from thinwire.vision.assessment import assess, parts_of, with_constant_from
from thinwire.vision.holdout import compare_classes, hold_out
from thinwire.vision.images import Box, Record
from thinwire.vision.metrics import tally_boxes, tally_labels
from thinwire.vision.splits import skews
from thinwire.vision.summary import summarize


def photo(seed):
    pixels = np.random.default_rng(seed).integers(0, 200, (16, 16, 3), np.uint8)
    return Image.fromarray(pixels).resize((96, 96), Image.Resampling.BICUBIC)


def photos(split, label, seeds):
    return {f"{split}/{label}/{seed}.png": photo(seed) for seed in seeds}


def test_fed_and_skin_leave_out_the_same_copies_of_test_images(make):
    changed = ImageEnhance.Brightness(photo(1)).enhance(1.2).resize((70, 70))
    files = photos("train", "a", range(4)) | photos("train", "b", range(4, 8))
    found = make("", files | photos("test", "b", [4, 9]) | {"test/a/new.jpg": changed})
    train, test = hold_out(found, task="classification")
    assert ([r.path[-5] for r in train], len(test)) == (list("023567"), 3)
    assert "copies of test images: 2 (such as train/a/1.png and test/a/new.jpg)" in train.notes[-1]
    assert [case.record for case in split_cases(found)[0] if case.fold != TEST] == list(train)


def test_copies_stay_with_a_warning_if_a_class_would_go_with_them(make):
    files = photos("train", "a", [0]) | photos("train", "b", [1, 2, 3]) | photos("test", "a", [0])
    notes = summarize(make("", files), "classification", None, None, 0)["notes"]
    assert any("too high: 1 of 4 training images are copies" in note for note in notes)


def test_one_shape_in_another_colour_is_no_copy(make):
    grey = np.asarray(photo(0))[..., :1]
    red, green = (grey * np.array(colour, np.uint8) for colour in ([1, 0, 0], [0, 1, 0]))
    files = photos("train", "a", [1, 2]) | {"train/a/red.png": red, "test/a/green.png": green}
    assert len(hold_out(make("", files), task="classification")[0]) == 3


def test_sets_without_a_common_class_are_refused_and_single_classes_are_named(make):
    found = make("", photos("train", "benign", [0, 1]) | photos("test", "B", [2]))
    with pytest.raises(InputError, match="classes benign, and the test images B"):
        compare_classes(*hold_out(found, task="classification"), "classification")
    with pytest.raises(InputError, match="classes benign, and the test images B"):
        split_cases(found)
    notes = split_cases(make("", photos("test", "benign", [3]) | photos("train", "c", [4])))[1]
    assert [note.rpartition(": ")[2] for note in notes if "Classes" in note] == ["B (1).", "c."]


def test_a_model_that_always_gives_one_answer_is_called_out():
    truth = np.array([1] * 2 + [0] * 48)
    scores = assess(tally_labels("classification", truth, truth * 0, 2), ["benign", "malignant"])
    assert headline(scores) == (
        "The model reaches 50.0 % balanced accuracy (95 % interval 45.4 to 90.1) on 50 test "
        "images. Always answering benign scores 50.0 %. These test images don't show that the "
        "model beats a constant answer. The model never finds malignant."
    )
    assert scores.constant_scores["accuracy"] == 0.96


def test_a_patient_s_images_count_once():
    records = tuple(Record(str(i), "ab"[i % 2], group=str(i % 12)) for i in range(120))
    test = ImageSet(None, "csv", records, ("a", "b"))
    tally = tally_labels("classification", test.labels(), test.labels(), 2)
    expected = stats.binomtest(12, 12).proportion_ci(method="wilson")
    scores = assess(tally, test.classes, test=test)
    assert (scores.metric, scores.images) == ("accuracy", 120)
    assert scores.intervals["accuracy"] == pytest.approx(expected, abs=1e-4)


@pytest.mark.parametrize("recalls", [(0.95, 0.9), (0.99, 0.3), (0.8, 0.6, 0.9)])
def test_the_interval_of_a_balanced_accuracy_covers_it_at_small_counts(recalls):
    counts = np.array([20, 4, 3][: len(recalls)])
    shares = np.random.default_rng(0).binomial(counts, recalls, (2000, len(counts))) / counts
    low, high = np.transpose([intervals.mean_of_shares(each, counts) for each in shares])
    assert ((low <= np.mean(recalls)) & (np.mean(recalls) <= high)).mean() >= 0.93


@pytest.mark.parametrize("count", [3, 6, 20])
def test_the_jackknife_of_a_mean_is_student_s_interval(count):
    values = np.random.default_rng(0).normal(0.5, 0.02, count)
    low, high = intervals.jackknife(values.mean(), (values.sum() - values) / (count - 1))
    expected = stats.ttest_1samp(values, 0).confidence_interval()
    assert high - low == pytest.approx(expected.high - expected.low, rel=0.01)


def test_perfect_boxes_on_few_images_leave_doubt_and_meet_the_same_box_always():
    box = Box(0.2, 0.2, 0.8, 0.8, "lesion")
    images = ImageSet(
        None, "csv", tuple(Record(str(i), boxes=(box,)) for i in range(12)), (), ("lesion",)
    )
    hit = tally_boxes(np.array([[*box[:4], 0, 0]]), np.array([[*box[:4], 0, 1]]), 1)
    parts = [hit for _ in parts_of(images)]
    scores = assess(hit.merge(*parts[1:]), ["lesion"], test=images, parts=parts)
    assert scores.intervals["mAP"] == pytest.approx((0.757, 1), abs=1e-3)
    assert with_constant_from(scores, images, images, "detection").constant_scores["mAP"] == 1


def test_twelve_right_answers_of_skin_are_no_certainty():
    sure = [1.0, 1.0, 1.0]
    rows = [{"groups": 6, "sensitivity": sure, "auc": sure}] * 2
    wider = for_small_counts({"by_class": rows, "auc": sure, "balanced_accuracy": sure})
    assert wider["balanced_accuracy"] == pytest.approx([1, 0.658, 1], abs=1e-3)
    assert wider["auc"] == wider["by_class"][0]["auc"] == pytest.approx([1, 0.610, 1], abs=1e-3)


def boxed(shown):
    records = (
        Record(str(i), boxes=tuple(Box(0, 0, 1, 1, c) for c in x)) for i, x in enumerate(shown)
    )
    return ImageSet(None, "csv", tuple(records), (), tuple("abcdef"))


def test_dirichlet_gives_clients_of_boxes_equal_sizes_and_other_classes():
    images = boxed(["a" + "bcdef"[i % 5] * 4 for i in range(400)])
    for seed in range(3):
        uneven, even = (split_clients(images, f"dirichlet:{a}", 4, seed=seed) for a in (0.1, 1000))
        assert sorted(np.concatenate([*uneven.values()])) == list(range(400))
        assert [len(part) for part in uneven.values()] == [100] * 4
        assert skews(images, "detection", uneven.values())[0] > 0.3
        assert max(skews(images, "detection", even.values())) < 0.1


def test_a_split_that_cannot_skew_the_classes_is_called_iid(make):
    rows = "".join(f"{i}.png,{label},1,1,9,9\n" for i in range(40) for label in "ab")
    files = {f"{i}.png": photo(i) for i in range(40)} | {
        "t.csv": f"image,label,x0,y0,x1,y1\n{rows}"
    }
    summary = summarize(make("", files), "detection", "dirichlet:0.1", 4, 0)
    assert summary["skew"] == 0
    assert "like iid" in summary["notes"][-1]
