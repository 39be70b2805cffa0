"""The rules for suited settings give valid settings, and keep to their share of DDP's bytes."""

import itertools
from dataclasses import replace

import pytest
import torch

from thinwire.api._arguments import method_specs
from thinwire.errors import InputError
from thinwire.loop.interface import choose_method
from thinwire.methods import (
    ADSP,
    ASHL,
    LAGS,
    ODSGD,
    SAPS,
    SSGD,
    Continuous,
    DiLoCo,
    GTopK,
    TopK,
    build_method,
)
from thinwire.methods._fitting import RULES, Facts, fitted, name_of, open_keys
from thinwire.methods.harm import Cautions
from thinwire.methods.table import PAPERS_FORMS, method_from_repr, settings_of
from thinwire.run.settings import MethodSpec, assign


@pytest.mark.parametrize("kind", RULES)
def test_a_rule_s_settings_can_be_stored_and_are_warned_of_only_in_a_short_training(kind):
    for ranks, steps, rate in itertools.product((2, 3, 8, 64), (5, 20_000, 10**7), (0, 0.01, 9)):
        facts = Facts(ranks=ranks, steps=steps, optimizer="AdamW", rate=rate)
        method = fitted(kind, facts)
        assert method_from_repr(repr(method), RULES) == method
        cautions = Cautions(method, 1, ranks)
        cautions.facts = facts
        cautions.unknown_links()
        cautions.length(steps)
        assert len(cautions.given) == (steps == 5 and kind.__name__ != "ODSGD")


@pytest.mark.parametrize("kind", [TopK, GTopK])
@pytest.mark.parametrize("ranks", [2, 4, 8])
def test_a_sparse_rule_sends_less_than_a_sixth(kind, ranks):
    method = replace(fitted(kind, Facts(ranks=ranks, on_buckets=True)), packing="plain")
    sparse, dense = (sum(each.sent_bytes(10**6, ranks, 1)) for each in (method, SSGD()))
    assert dense / 8 < sparse < dense / 6


def test_a_slow_link_gets_sparse_replies_unless_ashl_would_lose_by_them():
    def replies(kind, optimizer, slow_link):
        return fitted(kind, Facts(ranks=4, optimizer=optimizer, slow_link=slow_link)).down

    for kind, optimizer in itertools.product((ADSP, ASHL), ("SGD", "AdamW")):
        assert replies(kind, optimizer, False) == "none"
        assert (replies(kind, optimizer, True) == "none") == ((kind, optimizer) == (ASHL, "AdamW"))


def test_a_slow_link_s_settings_get_no_warning_of_batch_norm_when_they_are_written_out():
    facts = Facts(ranks=2, steps=400, optimizer="SGD")
    cautions = Cautions(fitted(ADSP, replace(facts, slow_link=True)), 1, 2)
    cautions.facts = facts
    cautions.begin(torch.nn.BatchNorm1d(2))
    cautions.length(400)
    assert not cautions.given


def test_only_adam_below_a_high_rate_gets_longer_steps():
    scales = [fitted(GTopK, Facts(ranks=4, rate=rate)).lr_scale for rate in (0, 0.01, 0.13, 0.2)]
    assert scales == [1, 2, 1.5, 1]


@pytest.mark.parametrize("name", ["topk", "gtopk", "oktopk", "lags", "saps", "adsp", "ashl"])
def test_lr_scale_multiplies_the_rate_and_leaves_released_checkpoints_alone(run_method, name):
    plain = fitted(type(build_method(name, {})), Facts(ranks=3))
    scaled = run_method(replace(plain, lr_scale=2), 3, lr=0.05, steps=4).params[0]
    assert torch.equal(scaled, run_method(plain, 3, lr=0.1, steps=4).params[0])
    assert "lr_scale" not in repr(plain)


@pytest.mark.parametrize(("name", "settings"), [("topk", {}), ("adsp", {"local": "accumulate"})])
def test_lr_scale_is_refused_without_local_steps(name, settings):
    with pytest.raises(InputError, match="needs"):
        build_method(name, settings | {"lr_scale": 2})


TRAININGS = [
    Facts(
        ranks=ranks, steps=steps, optimizer=optimizer, rate=rate, beta2=beta2, slow_link=slow_link
    )
    for ranks, steps, slow_link in itertools.product((2, 8), (0, 30, 10**6), (False, True))
    for optimizer, rate, beta2 in (("SGD", 0, 1), ("AdamW", 0.01, 0.95), ("AdamW", 9, 0.999))
]


@pytest.mark.parametrize("kind", RULES)
def test_a_setting_at_its_suited_value_changes_nothing(kind):
    for facts in TRAININGS:
        suited = fitted(kind, facts)
        for key, value in vars(suited).items():
            assert fitted(kind, replace(facts, given={key: value})) == suited, (facts, key)


@pytest.mark.parametrize(
    ("kind", "given", "added"),
    [
        (GTopK, {"select": "gradients"}, {"density": 0.07, "losses": "kept"}),
        (SAPS, {"peers": "random"}, {"density": 0.25, "lr_scale": 2.8}),
        (ADSP, {"local": "accumulate"}, {"commits": 8}),
        (ADSP, {"density": 1.0}, {"commits": 8, "lr_scale": 2.8}),
        (Continuous, {"min_steps": 20}, {"lr_scale": 2.8}),
    ],
)
def test_a_suited_setting_gives_way_where_it_contradicts_a_given_one(kind, given, added):
    facts = Facts(ranks=8, steps=100, optimizer="AdamW", rate=0.01, slow_link=True, given=given)
    assert fitted(kind, facts) == kind(**given, **added)


def test_diloco_s_other_settings_suit_the_given_ones():
    def diloco(**given):
        return fitted(DiLoCo, Facts(ranks=2, steps=400, rate=0.01, given=given))

    assert diloco(site_every=3).every == 6
    assert (diloco(every=10).outer_momentum, diloco(every=100).outer_momentum) == (0.3, 0)
    assert diloco(outer_momentum=0.9).lr_scale == 1 < diloco().lr_scale


@pytest.mark.parametrize(
    ("spec", "words"),
    [
        ("gtopk:density=2", "density = 2"),
        ("gtopk:densty=0.1", "did you mean 'density'"),
        ("gtopk:select=gradients:lr_scale=2", "needs select"),
        ("gtopk:paper:lr_scale=2", "needs select"),
        ("diloco:outer_momentum=1", "outer_momentum = 1"),
        ("diloco:every=0", "every = 0"),
        ("continuous:paper", "only topk, gtopk.* take :paper"),
    ],
)
def test_a_wrong_setting_is_refused_before_the_training(spec, words):
    def choose():
        parsed = MethodSpec.parse(spec)
        choose_method(parsed.name, parsed.settings)

    with pytest.raises(InputError, match=words):
        choose()


@pytest.mark.parametrize("kind", RULES)
def test_a_paper_s_form_leaves_nothing_open_to_a_rule(kind):
    keys = {key for facts in TRAININGS for key in RULES[kind](facts)}
    assert keys == set(open_keys(kind))
    assert kind is Continuous or keys <= set(PAPERS_FORMS[name_of(kind)])


@pytest.mark.parametrize(
    ("name", "form"),
    [
        ("gtopk", GTopK(density=0.001)),
        ("LAGS-SGD", LAGS(density=0.001, adaptive=True)),
        ("odsgd", ODSGD(warmup=200, local_momentum=0)),
        ("adsp", ADSP(check=60, commits=1, floor=10)),
        ("ashl", ASHL(variant="released")),
        ("diloco", DiLoCo(every=500)),
    ],
)
def test_a_paper_s_form_is_not_the_defaults_nor_a_task_s_recipe(name, form):
    spec = MethodSpec.parse(f"{name}:paper")
    tuned = settings_of(fitted(type(form), Facts(ranks=4)))
    recipes = {spec.name: {f"method.{key}": value for key, value in tuned.items()}}
    assert assign([spec], {}, recipes)[0].method == build_method(f"{name}:paper", {}) == form
    assert spec.label == f"{spec.name} paper"


def test_a_compared_script_gets_an_instance_as_it_is():
    (text,) = method_specs([GTopK(warmup=5)], for_script=True)
    facts = Facts(ranks=4, rate=0.01, given=MethodSpec.parse(text).settings)
    assert fitted(GTopK, facts) == GTopK(warmup=5)
