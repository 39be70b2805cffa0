"""The checkpoints, folders and ledgers that earlier versions left lead where they did."""

import importlib.util
import json
import sys
from pathlib import Path

import pytest

HERE = Path(__file__).parent
both_versions = pytest.mark.parametrize("version", ["2bff574", "7f12194"])

_spec = importlib.util.spec_from_file_location("stored_folders", HERE / "folders.py")
folders = sys.modules[_spec.name] = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(folders)

pytestmark = pytest.mark.slow


@pytest.fixture
def resumed(tmp_path, monkeypatch):
    """Gives where a stored training ends today, and where it ended then."""

    def resume(train, version):
        old = HERE / version
        monkeypatch.chdir(tmp_path)
        # Not the features that another test, or an earlier run, has computed.
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
        folders.unpack(old / f"{train.__name__}.tar.xz", tmp_path)
        return train(True), json.loads((old / f"{train.__name__}.json").read_text())

    return resume


def close(values):
    """Other processors round differently."""
    if isinstance(values, dict):
        return {name: close(each) for name, each in values.items()}
    return values if isinstance(values, str) else pytest.approx(values, rel=1e-4, abs=1e-6)


@pytest.mark.distributed
@both_versions
def test_checkpoints_of_trainer_lightning_and_accelerate_resume(resumed, version, frameworks):
    now, then = resumed(folders.frameworks, version)
    assert now == [close(rank) for rank in then]


@pytest.mark.distributed
def test_checkpoints_of_a_split_resume_with_their_dropout(resumed, frameworks):
    now, then = resumed(folders.split, "7f12194")
    assert now == [close(rank) for rank in then]


@pytest.mark.distributed
def test_streaming_resumes_with_what_it_had_kept(resumed):
    now, then = resumed(folders.streaming_keep, "7f12194")
    assert now == [close(rank) for rank in then]


@pytest.mark.distributed
@pytest.mark.parametrize("train", [folders.served_loop, folders.served_trainer])
def test_a_served_script_resumes(train, resumed, frameworks):
    now, then = resumed(train, "2bff574")
    assert now == close(then)


@both_versions
def test_a_stopped_fed_train_resumes_and_its_models_predict_the_same(resumed, version):
    now, then = resumed(folders.fed_simulation, version)
    assert now == close(then)


def test_a_private_run_resumes_and_its_sites_spend_what_was_left(resumed):
    now, then = resumed(folders.fed_private, "7f12194")
    assert now == close(then)
    assert (now["sums"], now["spent"]) == (1, pytest.approx([3, 3], rel=0.002))


@pytest.mark.parametrize("version", ["7f12194", "ddbe0dc0"])
def test_a_ledger_repeats_its_noise_and_refuses_what_it_refused(resumed, version):
    now, then = resumed(folders.ledger, version)
    assert now == close(then)
    refused = [name for name, outcome in now.items() if outcome == "refused"]
    assert refused == ["with fewer sites", "another run", "beyond the budget"]


@pytest.mark.distributed
def test_a_fed_server_and_its_sites_resume_with_their_keys(resumed):
    now, then = resumed(folders.fed_deployed, "2bff574")
    assert now == close(then)


@pytest.mark.filterwarnings("ignore:.*The run resumes from")  # it was stopped while saving
def test_a_skin_model_predicts_the_same_and_a_stopped_fine_tuning_resumes(resumed):
    now, then = resumed(folders.skin, "2bff574")
    assert now == close(then)


@pytest.mark.parametrize("version", ["7f12194", "e0d119f4"])
def test_a_plain_and_a_private_skin_model_predict_the_same(resumed, version):
    now, then = resumed(folders.skin_models, version)
    assert now == close(then)


def test_a_skin_model_with_hidden_heads_predicts_the_same(resumed):
    now, then = resumed(folders.skin_hidden_heads, "f455c40e")
    assert now == close(then)
    assert json.loads(Path("model/skin.json").read_text())["format"] == 2  # 1 has linear heads


@pytest.mark.distributed
def test_a_checkpoint_of_auto_resumes_with_its_choice(resumed):
    now, then = resumed(folders.auto, "ddbe0dc0")
    assert now == close(then)


@pytest.mark.distributed
def test_a_checkpoint_of_auto_resumes_with_continuous(resumed):
    now, then = resumed(folders.auto, "8e23c637")
    assert (now["start"], now["method"]) == (then["start"], then["method"])
    # What a round carries is no stored data, and may change. Without the checkpoint's 21 of the
    # 96 steps, the weights would be a fifth smaller.
    assert now["weights"] == pytest.approx(then["weights"], rel=0.1)


@pytest.mark.distributed
@pytest.mark.parametrize("version", ["ddbe0dc0", "f74c9f73", "8e23c637"])
def test_a_joiners_folder_is_used_again_with_its_files_and_its_checkpoint(resumed, version):
    now, then = resumed(folders.joiner_folder, version)
    assert now.pop("kept") >= then.pop("kept") == 3
    assert now == close(then)


@pytest.mark.distributed
def test_a_joiners_own_copy_of_a_secret_file_is_still_read_and_stays(resumed):
    now, then = resumed(folders.own_copy, "f74c9f73")
    assert now == then == {"read": "the joiner's own", "left": "the joiner's own"}


@pytest.mark.distributed
def test_a_note_of_outputs_lets_the_same_job_replace_its_file_and_no_other(resumed):
    now, then = resumed(folders.outputs, "8e23c637")
    assert now == then
    assert list(now.values()) == [True, False, True, True]


def test_a_ledger_knows_its_images_and_patients_again(resumed):
    now, then = resumed(folders.ledger_by_image, "ddbe0dc0")
    assert now == close(then)
    assert list(now.values()) == pytest.approx([True, 3, 3, 3, 0], rel=0.002)


def test_a_model_of_findings_predicts_the_same(resumed):
    now, then = resumed(folders.findings, "ddbe0dc0")
    assert now == close(then)


@pytest.mark.distributed
@pytest.mark.parametrize("version", ["27dd766c", "f74c9f73", "e0d119f4"])
def test_paired_pcs_still_know_each_other_and_the_record_of_share_has_its_figures(resumed, version):
    now, then = resumed(folders.pairing, version)
    assert now == close(then)
    assert (now["hosts with a part"], now["keys that are gone"]) == ("first joiner", "")


def test_a_written_manifest_means_what_it_meant(resumed):
    now, then = resumed(folders.manifest, "27dd766c")
    assert now == then


def test_a_model_with_both_rules_answers_the_same_by_each(resumed):
    now, then = resumed(folders.both_rules, "27dd766c")
    assert now == close(then)
    assert now["balanced"] != close(now["probable"])


def test_models_that_go_by_rank_answer_and_resume_as_they_did_and_say_so(resumed):
    from thinwire.api import fed, skin

    now, then = resumed(folders.ranked_classes, "f74c9f73")
    assert now == close(then)
    for api, folder in ((skin, "skin"), (fed, "fed")):
        (answer,) = api.predict(Path(folder), [Path("data/test/nevus/0.png")])
        assert "0.7.0, in which other classes keep melanoma from" in answer["caution"]


def test_models_that_balance_by_degrees_answer_and_resume_as_they_did(resumed):
    now, then = resumed(folders.ranked_classes, "e0d119f4")
    assert now == close(then)
