"""A site's memory, over runs, restarts, names and folders. Each photo adds a number to a sum."""

import functools
import json
import random
import shutil
from collections import Counter, defaultdict
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from PIL import Image
from PIL.PngImagePlugin import PngInfo
from promises import promise

from thinwire.federated.privacy import gate as gates
from thinwire.federated.privacy import head, inventory, noise
from thinwire.federated.privacy.budget import Budget, epsilon_of
from thinwire.federated.privacy.gate import Field, Gate
from thinwire.federated.privacy.image_list import ImageList
from thinwire.federated.privacy.inventory import content_digest
from thinwire.federated.privacy.ledger import Ledger
from thinwire.federated.privacy.ledger_files import ledger_file
from thinwire.federated.privacy.masks import FixedPoint
from thinwire.federated.privacy.patients import split_by_patient
from thinwire.federated.privacy.refusals import Kind, RefusalError
from thinwire.federated.privacy.sums import EndedEarlyError, Event, Sums, TooFewSitesError
from thinwire.federated.privacy.terms import Limits, Terms
from thinwire.vision.images import ImageSet, Record

pytestmark = pytest.mark.slow
STEPS = {"add": {"x": Field("numbers", summed=FixedPoint(64, 1))}, "sum": head.FIELDS}
PLAIN, SECURE = Terms(), Terms(secure=True)


@pytest.fixture(autouse=True)
def own_state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setattr("os.fsync", lambda descriptor: None)
    monkeypatch.chdir(tmp_path)


def picture(number):
    return Image.fromarray(np.random.default_rng(number).integers(0, 255, (4, 4, 3), np.uint8))


def draw(folder, numbers):
    Path(folder).mkdir(parents=True, exist_ok=True)
    for number in numbers:
        picture(number).save(Path(folder, f"{number}.png"))
    return Path(folder)


class Site:
    """One process of a site. A photo's value is its number, with which its file's name ends."""

    def __init__(self, name, folder, patient=None, **limits):
        self.name, self.folder, self.said = name, Path(folder), []
        records = (Record(str(x), "a", group=patient) for x in sorted(self.folder.glob("*.png")))
        ledger = Ledger(ledger_file(name))
        self.gate = Gate(name, (), Limits(**limits), ledger, say=self.said.append)
        self.list = ImageList(
            ImageSet(self.folder, "", tuple(records)), self.gate, self.said.append
        )

    def photos(self):
        return frozenset(int(Path(r.path).stem.split("-")[-1]) for r in self.list.images)

    def answer(self, request):
        def compute(_):
            self.list.check()
            exact = torch.full((3,), float(sum(self.photos())))
            return {"x": exact, "sum": exact, "subject": request["subject"]}

        self.list.select(request)
        return self.gate.answer(request, lambda _: STEPS, compute)


class Network:
    """`lose(name, step)` says "request" or "reply" for what doesn't arrive."""

    def __init__(self, *sites, lose=lambda name, step: None):
        self.sites, self.lose, self.left = {site.name: site for site in sites}, lose, []

    def gather(self, requests, deadline=None):
        for name, request in requests.items():
            if (lost := self.lose(name, request["step"])) != "request":
                try:
                    reply = self.sites[name].answer(request)
                except RefusalError as error:
                    yield Event(name, problem=error.kind)
                    continue
                self.left.append((self.sites[name], self.sites[name].photos(), request, reply))
            yield Event(name, problem="disconnected") if lost else Event(name, reply)

    def total(self, terms, run="run", question=0, subject="these"):
        request = {"step": "sum" if terms.budget else "add", "run": run, "subject": subject}
        request["arguments"] = {"question": question}
        return Sums(self, terms, STEPS, 1).total("it", lambda *_: request, list(self.sites))

    def refusals(self, terms, **options):
        with pytest.raises(TooFewSitesError) as caught:
            self.total(terms, **options)
        return caught.value.left_out


def sites(names, **limits):
    folders = {name: draw(name, range(10 * ord(name), 10 * ord(name) + 3)) for name in names}
    return [Site(name, folder, **limits) for name, folder in folders.items()]


def within(run, epsilon=3, secure=False, shared_by=1):
    budget = Budget(epsilon=epsilon, delta=1e-5, releases=2, shared_by=shared_by, run=run)
    return Terms(secure=secure, budget=budget)


def spend(site, run):
    for question in range(2):
        Network(site).total(within(run), question=question)


@promise(
    "the same values among other sites, or in the clear",
    "unless every site of the sum has sent them in the clear too",
)
@pytest.mark.parametrize(
    ("first", "second", "refusing"),
    [
        ((PLAIN, "ab"), (SECURE, "abc"), "ab"),
        ((SECURE, "abc"), (PLAIN, "ab"), "ab"),
        ((SECURE, "abc"), (PLAIN, "abc"), "abc"),
        ((SECURE, "abc"), (SECURE, "ab"), "ab"),
        ((SECURE, "ab"), (SECURE, "abc"), "ab"),
        ((PLAIN, "abc"), (SECURE, "abc"), ""),
        ((PLAIN, "abc"), (SECURE, "ab"), ""),
        ((PLAIN, "abc"), (PLAIN, "ab"), ""),
        ((SECURE, "abc"), (SECURE, "abc"), ""),
    ],
)
def test_a_second_release_is_refused_if_it_would_reveal_a_site(first, second, refusing):
    Network(*sites(first[1])).total(first[0])
    network = Network(*sites(second[1]))
    if refusing:
        reasons = network.refusals(second[0], run="next")
        assert "".join(sorted(reasons)) == refusing
        assert all(way in reasons["a"] for way in ("same sites", "--epsilon", "--accept-disc"))
    else:
        total = network.total(second[0], run="next").values["x"]
        assert total.tolist() == [sum(30 * ord(name) + 3 for name in second[1])] * 3


def test_masks_do_not_cancel_if_only_some_sites_are_told_that_all_values_are_known():
    Network(*sites("ab")).total(PLAIN)
    network = Network(*sites("abc"))
    real = network.gather
    network.gather = lambda requests, _: real(
        {name: request | {"known": name != "c"} for name, request in requests.items()}
    )
    assert network.total(SECURE).values["x"].abs().min() > 1e6


@promise("A refusal names three ways on", "No option lifts a limit on ε")
def test_the_flag_accepts_a_disclosure_but_not_of_a_noised_sum_and_epsilon_needs_no_flag():
    Network(*sites("abc")).total(SECURE)
    assert Network(*sites("ab", accept_disclosure=True)).total(SECURE).sites == ["a", "b"]
    terms = within("one", secure=True, shared_by=2)
    Network(*sites("abc")).total(terms)
    assert Network(*sites("ab", accept_disclosure=True)).refusals(terms)["a"] == Kind.OTHERS
    assert Network(*sites("ab")).total(within("two", secure=True, shared_by=2)).sites == ["a", "b"]
    with pytest.raises(ValueError, match="no effect with --epsilon"):
        Limits(epsilon=3, accept_disclosure=True)


@promise("The upload counts as released", "writes every release to it before the release leaves")
def test_an_upload_counts_although_the_site_never_heard_of_its_unmasking():
    def lose(name, step):
        return "request" if (name, step) == ("c", "unmask") else None

    assert Network(*sites("abc"), lose=lose).total(SECURE).sites == ["a", "b", "c"]
    assert Network(*sites("c")).refusals(PLAIN) == {"c": Kind.OTHERS}
    assert Network(*sites("cd")).refusals(SECURE) == {"c": Kind.OTHERS}
    assert Network(*sites("bc")).refusals(SECURE) == {"b": Kind.OTHERS}


def test_restarted_sites_go_on_without_one_whose_upload_never_came():
    def lose(name, step):
        return "request" if (name, step) == ("c", "add") else None

    first = Network(*sites("abc"), lose=lose)
    with pytest.raises(TooFewSitesError):
        Sums(first, SECURE, STEPS, 3).total(
            "it", lambda *_: {"step": "add", "run": "run", "subject": "these"}, "abc"
        )
    assert Network(*sites("ab")).total(SECURE).sites == ["a", "b"]
    # The earlier process still has its seeds, and must not reveal them now.
    label = first.left[-1][2]["label"]
    with pytest.raises(RefusalError, match="new keys"):
        first.sites["a"].answer({"step": "unmask", "label": label, "terms": SECURE})


def test_three_sites_are_not_summed_in_pairs_under_changing_names():
    a, b, c = (draw(name, [i]) for i, name in enumerate("abc"))
    Network(Site("y", a), Site("x", b)).total(SECURE, run="one")
    assert Network(Site("z", a), Site("x", c)).refusals(SECURE, run="two") == {"z": Kind.OTHERS}


def with_metadata(folder):
    (info := PngInfo()).add_text("Comment", "anonymised")
    for number in range(40):
        picture(number).save(draw("copy", []) / f"{number}.png", pnginfo=info)
    return "copy"


def resized_in_place(folder):
    for number in range(40):
        picture(number).resize((7, 7)).rotate(90).save(folder / f"{number}.png")
    return folder


@promise("The ledger goes by the images", "a run that would bring the total of all runs")
@pytest.mark.parametrize(
    ("name", "change", "patient", "refused"),
    [
        ("renamed", lambda folder: folder, None, True),
        ("renamed", lambda folder: shutil.move(folder, "moved"), None, True),
        ("renamed", lambda folder: draw("pilot", [17]), None, True),
        ("renamed", lambda folder: draw("more", range(39, 400, 40)), None, True),
        ("renamed", with_metadata, None, True),
        ("renamed", resized_in_place, None, True),
        ("north", lambda folder: draw("later", [99]), "P7", True),
        ("north", lambda folder: draw("others", [99]), "P8", False),
        ("south", lambda folder: draw("others", [99]), "P7", False),
    ],
)
def test_the_budget_follows_the_images_and_patients(name, change, patient, refused):
    spend(Site("north", folder := draw("photos", range(40)), "P7", epsilon=4), "one")
    network = Network(Site(name, change(folder), patient, epsilon=4))
    if refused:
        assert network.refusals(within("two")) == {name: Kind.BUDGET}
    else:
        assert network.total(within("two")).sites == [name]


@promise("two runs at ε = 3 give 4.4", "It holds hashes, and no name of a file or patient")
def test_two_runs_add_up_and_the_ledger_names_nobody():
    folder = draw("JaneDoe", range(3))
    Network(Site("north", folder, "JaneDoe")).total(PLAIN)
    for run in ("one", "two"):
        spend(site := Site("north", folder, "JaneDoe", epsilon=4.5), run)
    assert site.gate.ledger.spent(1e-5) == pytest.approx(4.44, abs=0.01)
    assert not any(text in ledger_file("north").read_text() for text in ("JaneDoe", ".png"))
    assert ledger_file("north") == Path("state/thinwire/sites/north.jsonl").absolute()


@promise("Version 0.4.0 recorded a spent budget without the images")
def test_a_budget_without_hashes_counts_against_all_images_of_its_name():
    releases = [{"run": "old", "noise": within("").budget.noise, "release": x} for x in "12"]
    old = "".join(json.dumps(line) + "\n" for line in [{"secret": "00" * 32}, *releases])
    ledger_file("north").parent.mkdir(parents=True)
    ledger_file("north").write_text(old)
    Network(stranger := Site("south", draw("south", [9]), epsilon=4)).total(within("one"))
    assert any("'north'" in line and "north.jsonl" in line for line in stranger.said)
    Network(Site("north", draw("samples", [7]))).total(PLAIN)
    folder = draw("photos", range(3))
    for name in ("north", "renamed"):
        site = Site(name, folder, epsilon=4)
        assert Network(site).refusals(within("two")) == {name: Kind.BUDGET}
        assert not any("0.4.0" in line for line in site.said)
    assert Network(Site("north", draw("others", [8]), epsilon=4)).refusals(within("three"))
    with ledger_file("south").open("a") as file:  # as the warning advises
        file.write(old)
    assert Network(Site("south", "south", epsilon=4)).refusals(within("four"))


def test_a_sum_of_the_last_version_is_known_under_another_name():
    a, b, _ = sites("abc")
    line = {"summed": "skin", "images": [content_digest("a/970.png")], "sites": ["b", "c", "old"]}
    ledger_file("old").parent.mkdir(parents=True)
    ledger_file("old").write_text(json.dumps(line) + "\n")
    assert Network(a, b).refusals(SECURE, subject="skin") == {"a": Kind.OTHERS}
    assert Network(a, b).refusals(SECURE, subject="test counts") == {"a": Kind.WITHHELD}


@promise("a site's limit was lowered")
def test_a_run_that_has_begun_goes_on_as_far_as_the_limit_allows():
    Network(Site("north", folder := draw("photos", [1]), epsilon=3)).total(within("one"))
    for name, limit in (("north", 2.5), ("renamed", 2.5)):
        with pytest.raises(EndedEarlyError, match="limit on epsilon"):
            Network(Site(name, folder, epsilon=limit)).total(within("one"), question=1)
    assert Network(Site("renamed", folder, epsilon=3)).total(within("one"), question=1)


@promise("the site adds all the noise itself")
def test_own_noise_is_all_the_noise_and_never_the_same_draw_at_another_scale(monkeypatch):
    seeds = []
    monkeypatch.setattr(gates, "gaussian", lambda seed, n: seeds.append(seed) or torch.ones(n))
    terms, exact = within("one", secure=True, shared_by=3), sum(30 * ord(x) + 3 for x in "abc")
    shared = Network(*sites("abc", epsilon=9)).total(terms).values["sum"][0] - exact
    own = Network(*sites("a", epsilon=9, own_noise=True), *sites("bc")).total(terms)
    assert float(shared) == pytest.approx(3 * terms.budget.site_noise, abs=0.01)
    assert float(own.values["sum"][0] - exact) == pytest.approx(
        terms.budget.noise + 2 * terms.budget.site_noise, abs=0.01
    )
    assert len(set(seeds)) == len(seeds) == 4


@promise("only in secure aggregation over at least N sites")
def test_a_site_can_ask_for_a_least_number_of_sites():
    def network(others):
        return Network(*sites("a", min_sites=3), *sites(others))

    assert network("").refusals(PLAIN) == {"a": Kind.INSECURE}
    assert (two := network("b")).refusals(SECURE) == {"a": Kind.FEW}
    assert any("each can work out the other's" in line for line in two.sites["b"].said)
    assert network("cd").total(SECURE).sites == ["a", "c", "d"]


def scans(folder, numbers):
    """Uncompressed, and equal in the first and the last 16 kB."""
    Path(folder).mkdir(exist_ok=True)
    for number in numbers:
        (scan := Image.new("RGB", (128, 128))).paste(picture(number).resize((16, 16)), (56, 56))
        scan.save(Path(folder, f"{number}.png"), "BMP")
    return Path(folder)


def test_scans_with_black_margins_are_different_images():
    spend(site := Site("north", scans("north", range(30)), epsilon=4), "one")
    spend(Site("south", scans("south", [99]), epsilon=4), "two")
    assert 0 < len(split_by_patient(site.list.images)[1]) < 15
    assert len(split_by_patient(replace(site.list.images, rules=3))[1]) in (0, 30)
    shutil.copy(scans("other", [98]) / "98.png", "north/0.png")
    with pytest.raises(EndedEarlyError, match="no longer has all the images"):
        spend(Site("north", "north"), "one")


def test_lines_with_the_digest_of_both_ends_still_know_their_images(monkeypatch):
    folder = scans("a", range(3))
    with monkeypatch.context() as patch:
        patch.setattr(inventory, "content_digest", inventory.ends_digest)
        patch.setattr(inventory, "_marks", lambda path: [inventory.ends_digest(path)])
        Network(Site("a", folder), *sites("b")).total(PLAIN)
        Network(Site("a", folder)).total(within("one"))
    assert Network(Site("a", folder), *sites("b")).total(SECURE).sites == ["a", "b"]
    assert Network(Site("a", folder)).total(within("one"), question=1).sites == ["a"]
    assert Network(Site("z", folder, epsilon=4)).refusals(within("two")) == {"z": Kind.BUDGET}


@promise("An acceptance holds for later runs")
def test_an_acceptance_ends_when_the_images_or_the_sites_change():
    Network(*sites("abcd")).total(PLAIN)
    draw("a", [1])
    Network(*sites("a", accept_disclosure=True), *sites("bc")).total(SECURE, "one")
    assert Network(*sites("abc")).total(SECURE, "two").sites == ["a", "b", "c"]
    assert Network(*sites("abcd")).refusals(SECURE, run="three") == {"a": Kind.OTHERS}
    draw("a", [2])
    assert Network(*sites("abc")).refusals(SECURE, run="four") == {"a": Kind.OTHERS}


def test_newcomers_are_not_summed_alone_when_the_others_refuse():
    Network(*sites("ab")).total(SECURE)
    assert sorted(Network(*sites("abcd")).refusals(SECURE, run="two")) == ["a", "b"]
    network = Network(*sites("ab", accept_disclosure=True), *sites("cd"))
    assert len(network.total(SECURE, "three").sites) == 4


class Killed(Exception):
    pass


LIMIT = 4.5


def random_history(seed, monkeypatch):
    """Runs with faults, between which names and folders change. Returns all that left the sites."""
    rng, numbers, left, draws = random.Random(seed), iter(range(10**6)), [], []
    folders = [draw(f"{seed}/{i}", [next(numbers) for _ in range(3)]) for i in range(4)]
    names, private, runs = list("abcd"), seed % 2, []
    answering = SimpleNamespace(site=None)

    def gaussian(noise_seed, count):
        draws.append((noise_seed, answering.site.photos(), answering.noise))
        return noise.gaussian(noise_seed, count)

    def answer(site, request, real=Site.answer):
        answering.site = site
        return real(site, request)

    def lose(name, step):
        chance = rng.random()
        if chance < 0.02:
            raise Killed
        return "request" if chance < 0.06 else "reply" if chance < 0.1 else None

    def change(i):
        kind, photos = rng.randrange(6), sorted(folders[i].glob("*.png"))
        if kind == 0:
            draw(folders[i], [next(numbers)])
        elif kind == 1 and photos[1:]:
            rng.choice(photos).unlink()
        elif kind == 2:
            folders[i] = folders[i].rename(f"{seed}/moved-{next(numbers)}")
        elif kind == 3:
            photos[0].rename(photos[0].with_stem(f"{next(numbers)}-{photos[0].stem}"))
        elif kind == 4:
            names[i] = f"site-{next(numbers)}"
        else:
            j = rng.randrange(4)
            names[i], names[j] = names[j], names[i]

    with monkeypatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", f"{seed}/state")
        patch.setattr(gates, "gaussian", gaussian)
        patch.setattr(Site, "answer", answer)
        for _ in range(7):
            if not runs or rng.random() < 0.6:
                run, secure = f"run-{next(numbers)}", rng.random() < 0.7
                terms = within(run, rng.choice([2, 3]), secure, 1 + secure)
                chosen = rng.sample(range(4), rng.randint(1 + secure, 4))
                runs.append((run, terms if private else Terms(secure=secure), chosen))
            run, terms, chosen = rng.choice(runs[-2:])  # a new run, or an earlier one again
            limits = {"epsilon": LIMIT, "own_noise": rng.random() < 0.2} if private else {}
            network = Network(*(Site(names[i], folders[i], **limits) for i in chosen), lose=lose)
            answering.noise = private and terms.budget.noise
            try:
                for question in range(1 + private):
                    network.total(terms, run, question, subject=rng.choice("xxy"))
            except (TooFewSitesError, Killed):
                pass
            left += network.left
            for _ in range(rng.randrange(3)):
                change(rng.randrange(4))
    return left, draws


def complete_sums(left):
    """By subject, the sums that a server could unmask from all that left, delivered or not."""
    sums, uploads, seeds = defaultdict(list), defaultdict(list), Counter()
    for _, photos, request, reply in left:
        if "seeds" in reply:
            seeds[request["label"]] += 1
        elif "keys" in request:
            uploads[request["label"]].append((photos, request))
        elif "x" in reply:
            sums[request["subject"]].append([photos])
    for label, own in uploads.items():
        request = own[0][1]
        if len(own) == len(request["keys"]) <= seeds[label] + 1:
            sums[request["subject"]].append([photos for photos, _ in own])
    return sums


@promise("The difference between a sum with and without one site is that site's values")
def test_no_history_lets_the_server_work_out_a_sites_values(monkeypatch):
    """Not from two releases, nor from any linear combination of more."""
    compared = 0
    for seed in range(0, 80, 2):
        for subject, sums in complete_sums(random_history(seed, monkeypatch)[0]).items():
            values = sorted({photos for own in sums for photos in own}, key=sorted)
            matrix = np.array([[photos in own for photos in values] for own in sums], float)
            derivable = np.isclose(np.diag(np.linalg.pinv(matrix) @ matrix), 1)
            revealed = [x for x, known in zip(values, derivable, strict=True) if known]
            assert [x for x in revealed if [x] not in sums] == [], (seed, subject, sums)
            compared += len(sums) > 1 and any(own[1:] for own in sums)
    assert compared > 20


def test_no_history_spends_more_than_the_limit_on_any_photo(monkeypatch):
    epsilon, largest = functools.cache(lambda counts: epsilon_of(counts, 1e-5)), []
    for seed in range(1, 30, 2):
        draws = set(random_history(seed, monkeypatch)[1])
        assert len({draw[0] for draw in draws}) == len(draws), f"seed {seed}: noise on two values"
        spent = defaultdict(Counter)
        for _, photos, deviation in draws:
            for photo in photos:
                spent[photo][deviation] += 1
        largest.append(max(epsilon(tuple(own.items())) for own in spent.values()))
        assert largest[-1] <= LIMIT, seed
    assert np.median(largest) > LIMIT - 1
