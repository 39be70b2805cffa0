"""The figures of benchmarks/images/privacy.md, on the features that `skin train` uses.

python benchmarks/images/privacy.py ISIC_2017 [--ensemble default] [--epsilon 3]

Clinics are simulated, with the gates, masks and noise of a deployed run. The noise can't be seeded,
so the last digits differ between runs.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from sklearn.metrics import roc_auc_score
from torch.nn import functional as F

from thinwire.federated import Settings
from thinwire.federated.privacy import head
from thinwire.federated.privacy.terms import Terms
from thinwire.federated.summed import terms_of
from thinwire.skin import heads, private, summed
from thinwire.skin.clinic import Clinic
from thinwire.skin.encoders import frozen_encoders
from thinwire.skin.fields import declared
from thinwire.skin.fitting import ask_locally, fit_heads
from thinwire.skin.folds import TEST, split_cases
from thinwire.skin.scores import brief
from thinwire.skin.settings import members_of
from thinwire.skin.simulated import SimulatedClinics
from thinwire.vision import read_images

CLINICS, REPEATS = 5, 10


class Tapped(SimulatedClinics):
    """Keeps the first clinic's replies."""

    def __init__(self, computes):
        super().__init__(computes)
        self.replies = []

    def gather(self, requests, deadline=math.inf):
        for event in super().gather(requests, deadline):
            if event.name == "0":
                self.replies.append((requests["0"]["step"], event.reply))
            yield event


def clinics_of(site, cases):
    return [replace(site, cases=cases[i::CLINICS]) for i in range(CLINICS)]


def within_budget(site, examples, epsilon, secure):
    """The fit; each question with its sum and the first clinic's upload; and the noise."""
    terms = terms_of(Settings(epsilon=epsilon, secure=secure), len(examples), "benchmark")
    network = Tapped({str(i): private.summand(own) for i, own in enumerate(examples)})
    total, seen, noise = summed.Totals(network, list(network.computes), terms, math.inf), [], []

    def answer(question):
        found = total("sum", question=question)["sum"]
        upload = [reply["sum"] for step, reply in network.replies if step == "sum"][-1]
        if secure:
            upload = torch.from_numpy(head.FIELDS["sum"].summed.decode(upload))
        seen.append((question, found, upload.double()))
        if question["kind"] == "gradient":
            noise.append(found - sum(own.answer(question) for own in examples))
        return found

    stated = terms.budget.site_noise * len(examples) ** 0.5
    fit = private.fit_head(answer, stated, terms.budget.releases, site.encoders, site.classes)
    return fit, seen, (terms, stated, torch.cat(noise))


def without_noise(site, examples):
    seen = []

    def answer(question):
        each = [own.answer(question) for own in examples]
        seen.append((question, sum(each), each[0]))
        return sum(each)

    releases = head.NUM_SCALING + Settings.rounds
    return private.fit_head(answer, 0.0, releases, site.encoders, site.classes), seen


def on_secure_sums(site, clinics):
    network = Tapped({str(i): summed.Summands(own).answer for i, own in enumerate(clinics)})
    total = summed.Totals(network, list(network.computes), Terms(secure=True), math.inf)
    fit, picked = summed.fit_heads(total, site.encoders.members)
    return fit, picked, total, network


def accuracy(site, training, epsilons):
    def auc(fit):
        return brief(fit, *private.logits_on_test(site, fit.heads))["auc"]

    clinics = clinics_of(site, training)
    examples = [private.examples_of(own) for own in clinics]
    print(f"{len(training):,} training images; mean AUC on {int((site.folds == TEST).sum())}")
    print(f"without noise: {auc(without_noise(site, examples)[0]):.3f}")
    alone = [auc(without_noise(site, [own])[0]) for own in examples]
    print("each clinic alone, without noise:", *(f"{x:.3f}" for x in alone))
    for epsilon in epsilons:
        for secure in (True, False):
            runs = [within_budget(site, examples, epsilon, secure) for _ in range(REPEATS)]
            areas, (terms, stated, _) = [auc(fit) for fit, *_ in runs], runs[0][2]
            print(
                f"epsilon {epsilon}, secure {secure}: {np.mean(areas):.3f} ± {np.std(areas):.3f}; "
                f"Opacus' epsilon {terms.summary()['epsilon']:.3f}; noise stated {stated:.3f}, "
                f"measured {torch.cat([run[2][2] for run in runs]).std():.3f}"
            )


def equality(site, training):
    def auc(fit):
        return brief(fit, *private.logits_on_test(site, fit.heads))["auc"]

    tests = [case for case in site.cases if case.fold == TEST]
    clinics = clinics_of(site, training + tests)
    plain = fit_heads(
        lambda step, **given: [getattr(own, step)(**given) for own in clinics],
        site.encoders.members,
    )
    fit, picked, total, network = on_secure_sums(site, clinics)
    from_histograms = summed.evaluate(total, fit, picked)["auc"][0]
    one, other = (
        own.blends["ensemble"].probabilities(private.logits_on_test(site, own.heads)[0], own.counts)
        for own in (plain, fit)
    )
    print(
        f"the discriminant: plain {auc(plain):.4f}, secure {auc(fit):.4f}, from its histograms "
        f"{from_histograms:.4f}; probabilities differ by {(one - other).abs().max():.0e}; "
        f"{total.count} sums, {network.sent['0'] / 1e6:.1f} MB from a clinic"
    )


def span_test(products, x_ND):
    """A photo that is in a sum of products lies in the span of that sum."""
    x_MNK = heads._blocks(x_ND).double()
    side, distances = x_MNK.shape[2], []
    rows, columns = torch.triu_indices(side, side)
    for fold in products:
        matrix = fold.new_zeros(len(fold), side, side)
        matrix[:, rows, columns] = matrix[:, columns, rows] = fold
        values, vectors = torch.linalg.eigh(matrix)
        weights = 1 / (values.abs() + 1e-9 * values.abs().max())
        distances.append(((x_MNK @ vectors).square() * weights[:, None]).sum((0, 2)))
    return -torch.stack(distances).amin(0)


def gradient_test(seen, which, count, x_ND, labels, reference):
    """A photo that is in a sum of gradients has pulled it from what other photos give."""
    scores = 0
    for question, *found in seen[head.NUM_SCALING :]:
        z = F.pad(
            (x_ND - question["centre"]) / question["scale"], (0, 1), value=head._BIAS
        ).double()
        error = (z @ question["weights"].double()).softmax(1) - F.one_hot(labels)
        error /= (z.norm(dim=1) * error.norm(dim=1)).clamp(min=1)[:, None]
        usual = reference.answer(question) / len(reference._labels)
        pull = (found[which] / count - usual).view_as(question["weights"])
        scores = scores + ((z @ pull) * error).sum(1)
    return scores


def membership(site, training):
    """Members, strangers and the tester's own reference photos are drawn from one set."""
    fifth = len(training) // 5
    strangers, reference, members = (
        training[:fifth],
        training[fifth : 2 * fifth],
        training[2 * fifth :],
    )
    clinics, asked = clinics_of(site, members), replace(site, cases=members + strangers)
    x_ND, labels, place = asked.encoded[1][0], asked.labels, torch.arange(len(asked.cases))
    member = place < len(members)
    at_first = ~member | (place % CLINICS == 0)
    print(f"\n{len(members):,} members and {fifth} strangers: AUC, and members found at 1 % alarms")

    def show(title, *columns):
        cells = []
        for name, rows, runs in zip(
            ("upload", "sum", "model"), (at_first, ..., ...), columns, strict=True
        ):
            area = np.mean([roc_auc_score(member[rows], x[rows]) for x in runs])
            limits = [x[~member].double().quantile(0.99) for x in runs]
            found = np.mean(
                [
                    (x > t)[rows][member[rows]].float().mean()
                    for x, t in zip(runs, limits, strict=True)
                ]
            )
            cells.append(f"{name} {area:.2f} ({found:.0%})")
        print(f"{title}: {', '.join(cells)}")

    def novelty(fit):
        return [-heads.distances(x_ND, fit.gaussian)]

    def loss(fit):
        logits = heads.logits(x_ND, fit.heads[0])
        return -F.cross_entropy(logits, labels, reduction="none")

    first, both = heads.Moments(), heads.Moments()
    first.add(*clinics[0].head_sums()[0])
    for own in clinics:
        both.add(*own.head_sums()[0])
    plain = fit_heads(ask_locally(replace(site, cases=members)), site.encoders.members)
    show("plain", *([span_test(x.products, x_ND)] for x in (first, both)), novelty(plain))
    fit, _, total, network = on_secure_sums(site, clinics)
    form = declared(Terms(secure=True))["moments"]["products"].summed
    upload = next(reply["products"] for step, reply in network.replies if step == "moments")
    products = (
        torch.from_numpy(form.decode(upload)),
        total.precisely("moments", member=0)["products"],
    )
    show("secure", *([span_test(x, x_ND)] for x in products), novelty(fit))
    examples = [private.examples_of(own) for own in clinics]
    known = private.examples_of(replace(site, cases=reference))
    for title, runs in (
        ("the head without noise", [without_noise(site, examples)]),
        ("epsilon 3", [within_budget(site, examples, 3, False)[:2] for _ in range(5)]),
        ("epsilon 3, secure", [within_budget(site, examples, 3, True)[:2] for _ in range(5)]),
    ):
        pulls = (
            [gradient_test(seen, which, count, x_ND, labels, known) for _, seen in runs]
            for which, count in ((1, len(clinics[0].cases)), (0, len(members)))
        )
        show(title, *pulls, [loss(fit) for fit, _ in runs])


if __name__ == "__main__":
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--ensemble", default="small")
    parser.add_argument("--epsilon", type=float, action="append")
    args = parser.parse_args()
    images, members = read_images(args.data), members_of(args.ensemble, [])
    cases = split_cases(images)[0]
    site = Clinic(cases, images.classes, frozen_encoders(members, False, "cpu"))
    training = [case for case in cases if case.fold != TEST]
    training = [training[i] for i in np.random.default_rng(0).permutation(len(training))]
    accuracy(site, training, args.epsilon or (8, 3, 1))
    if args.ensemble == "small":  # the tests of membership are written for one member
        equality(site, training)
        membership(site, training)
