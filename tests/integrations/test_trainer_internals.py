"""A private name that a release of transformers lacks is reported, with what it costs."""

import re
import warnings
from pathlib import Path
from types import SimpleNamespace

import pytest

from thinwire.errors import InputError

transformers = pytest.importorskip("transformers")
pytestmark = pytest.mark.slow


@pytest.fixture
def internals():
    from thinwire.integrations.transformers import _internals

    return _internals


def bare_trainer(**attributes):
    return SimpleNamespace(state=SimpleNamespace(global_step=3, max_steps=10), **attributes)


def test_the_pinned_release_has_every_private_name(internals):
    folder = Path(transformers.__file__).parent
    source = (folder / "trainer.py").read_text() + (folder / "training_args.py").read_text()
    names = set(re.findall(r'"(_[a-z]\w+)"', Path(internals.__file__).read_text()))
    newer = {"_initial_global_step"} if internals.release() < (5, 27) else set()
    assert {name for name in names - newer if not re.search(rf"\b{name}\b", source)} == set()


def test_a_missing_method_is_an_error(internals):
    with pytest.raises(InputError, match=r"has no transformers\.Trainer\._run_epoch"):
        internals.skip_epochs(bare_trainer())
    with pytest.raises(InputError, match=r"has no transformers\.Trainer\._save_checkpoint"):
        internals.wrap(bare_trainer(), "save_checkpoint", print)


@pytest.mark.parametrize(
    ("function", "name"),
    [
        ("set_mean_loss", "_total_loss_scalar"),
        ("jump_to_step", "_globalstep_last_logged"),
        ("set_only_device", "_n_gpu"),
    ],
)
def test_a_missing_attribute_is_warned_of(internals, function, name):
    trainer = bare_trainer(
        distributed_state=SimpleNamespace(), _setup_devices=None, _initial_global_step=0
    )
    with pytest.warns(UserWarning, match=f"has no {name}, so"):
        getattr(internals, function)(trainer, 7)


@pytest.mark.parametrize(("version", "warned"), [("5.15.0", 0), ("5.27.1", 1), ("6.0.0.dev0", 1)])
def test_a_name_of_later_releases_is_missed_only_there(internals, monkeypatch, version, warned):
    monkeypatch.setattr("transformers.__version__", version)
    trainer = bare_trainer(_globalstep_last_logged=2)
    with warnings.catch_warnings(record=True, action="always") as caught:
        internals.jump_to_step(trainer, 7)
    assert (len(caught), trainer._globalstep_last_logged) == (warned, 6)
