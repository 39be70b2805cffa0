"""The rules of bare names give valid settings, and keep to their share of DDP's bytes."""

import itertools
from dataclasses import replace

import pytest
import torch

from thinwire._base.advice import method_words
from thinwire.errors import InputError
from thinwire.methods import ADSP, ASHL, LAGS, ODSGD, SSGD, GTopK, TopK, build_method
from thinwire.methods._fitting import RULES, Facts, fitted, fitted_line, name_of
from thinwire.methods.harm import Cautions
from thinwire.methods.table import method_from_repr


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


@pytest.mark.parametrize(
    ("kind", "form"),
    [
        (LAGS, {"density": 0.001, "adaptive": True}),
        (ODSGD, {"warmup": 200, "local_momentum": 0}),
        (ADSP, {"check": 60, "commits": 1, "floor": 10}),
    ],
)
def test_the_line_names_the_paper_s_form_and_not_the_defaults(kind, form):
    facts = Facts(ranks=2, steps=400, optimizer="SGD")
    words = method_words(name_of(kind), **form)
    assert fitted_line(fitted(kind, facts), facts).endswith(f"(the paper's form is {words})")
