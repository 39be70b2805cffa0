"""A system's name in its paper is accepted, or answered with the right command."""

import re

import pytest
import torch

import thinwire as tw
from thinwire.loop.core._running import running
from thinwire.loop.launch import Launch
from thinwire.methods import LAGS, WFBP, build_method, load_method
from thinwire.run.settings import MethodSpec


def method_of(_=None, **arguments):
    model = torch.nn.Linear(8, 2)
    with tw.distribute(model, torch.optim.SGD(model.parameters(), 0.1), **arguments):
        return running[0].method


@pytest.mark.parametrize(
    ("alias", "own"),
    [
        ("saps-psgd", "saps"),
        ("od-sgd", "odsgd"),
        ("lags-sgd", "lags"),
        ("gtop-k", "gtopk"),
        ("Ok-Topk", "oktopk"),
        ("AD-PSGD", "adpsgd"),
        ("mg-wfbp", "wfbp:groups=merged"),
    ],
)
def test_a_papers_spelling_is_the_same_as_our_name(alias, own):
    spec = MethodSpec.parse(own)
    assert MethodSpec.parse(alias) == spec
    assert Launch().method_for(alias, {}) == (spec.name, spec.settings)
    assert build_method(alias, {}) == spec.build()
    assert load_method(alias) is load_method(spec.name)


def test_settings_go_with_an_alias():
    assert method_of(method="MG-WFBP", at_once=1) == WFBP(groups="merged", at_once=1)


@pytest.mark.parametrize("call", [lambda text: method_of(method=text), load_method])
def test_the_proposed_keywords_are_python_and_give_that_method(call):
    with pytest.raises(tw.InputError) as error:
        call("lags-sgd:density=0.03:select=updates:adaptive=true")
    (keywords,) = re.findall(r'method="[^)]*', str(error.value))
    assert eval(f"method_of({keywords})") == LAGS(density=0.03, select="updates", adaptive=True)


@pytest.mark.parametrize(
    ("typed", "answer"),
    [
        ("run --hosts 2 --method sazd train.py", "share --hosts 4 --coded train.py"),
        ("compare --methods FedCV", "fed train"),
        ("share --method sazd mine.py -x", "share --hosts 4 --coded mine.py -x"),
        ("share --method gtopk mine.py -x", "run --hosts 2 --method gtopk mine.py -x"),
        ("share --hosts 3 --method=lags -m mine", "run --hosts 3 --method lags -m mine"),
    ],
)
def test_the_wrong_command_names_the_right_one(thinwire, tmp_path, typed, answer):
    (tmp_path / "train.py").touch()
    code, _, errors = thinwire(*typed.split())
    assert code == 2
    assert f"thinwire {answer}" in errors


@pytest.mark.parametrize(("name", "word"), [("mg-wfbp", "MG-WFBP"), ("wfbp", "Poseidon")])
def test_cite_gives_the_paper_that_was_named(thinwire, name, word):
    assert word in thinwire("cite", name)[1]


def test_the_help_of_run_does_not_give_ssgd_as_a_scripts_default(thinwire):
    assert "default: ssgd" not in thinwire("run", "--help")[1]
