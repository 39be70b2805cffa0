"""The server of a deployed `fed` run: agree on classes, train, and score at the sites."""

from __future__ import annotations

import math
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from thinwire._base.outputs import Outputs
from thinwire.errors import InputError, ThinwireError
from thinwire.federated import _answer_counts, summed, tallies
from thinwire.federated.attendance import attendance
from thinwire.federated.flower.results import ALL, Results
from thinwire.federated.flower.site import declared
from thinwire.federated.flower.sites import Say, Sites
from thinwire.federated.images import ImageWorkload, averages_for, settings_of_run
from thinwire.federated.message import Message
from thinwire.federated.personal import personalization_of
from thinwire.federated.privacy.classes import check_named_classes, checked_classes
from thinwire.federated.privacy.gate import WITHHELD
from thinwire.federated.privacy.refusals import Kind
from thinwire.federated.privacy.sharing import refuse_other_weights
from thinwire.federated.privacy.sums import EndedEarlyError, Event, Sums, TooFewSitesError
from thinwire.federated.server import Server
from thinwire.federated.settings import Settings
from thinwire.federated.store import Store
from thinwire.federated.weights import Weights
from thinwire.federated.workload import build_model
from thinwire.units import format_size
from thinwire.vision._answers import Shifts, shifts_for
from thinwire.vision._rules import Rules
from thinwire.vision.images import OWN_EXTREMES, RULES, TASKS, in_order
from thinwire.vision.metrics import Scores, Tally
from thinwire.vision.task import ModelSettings, VisionTask

_MAX_EMPTY_ROUNDS = 3
_RESULTS = ("results.json", "report.html")
_WITHHOLDING = (Kind.WITHHELD, Kind.CLEAR)


class _Labels(msgspec.Struct):
    classes: dict[str, list[str]]
    category_ids: dict[str, int]


class _Prepared(msgspec.Struct):
    classes: list[str] = []
    samples: int | None = None


@dataclass(frozen=True)
class _WithPlan:
    """Adds the plan to each request, so that a site that was restarted can answer it."""

    sites: Sites
    plan: dict[str, Any]

    def gather(self, requests: Mapping[str, Any], deadline: float = math.inf) -> Iterator[Event]:
        planned = {name: {**request, "plan": self.plan} for name, request in requests.items()}
        return self.sites.gather(planned, deadline)


def stored_choice(out: Path) -> dict[str, bool] | None:
    """The option `secure` as the run in `out` was given it, if at all. None if there is no run."""
    identity = Store(out / "checkpoints" / "server", {}).saved_identity()
    if identity is None:
        return None
    secure = identity.get("secure", "default")
    return {} if secure == "default" else {"secure": secure}


class Coordinator:
    """The server's side. It needs no images, and resumes the run that is in `out`.

    Args:
        out: the folder for model, report and checkpoint.
        task: by default the first that most sites have labels for.
        model: fields of `ModelSettings`.
        rounds: fields of `Settings`.
        clients: the number of sites that the run starts with.
        personalize: epochs for which each site then fine-tunes the model, which it keeps to itself.
        personal_lr: their learning rate; see `Personalization`.
        classes: with epsilon, the model's classes. The sites then don't name theirs.

    Attributes:
        terms: what the run offers its sites.
    """

    def __init__(
        self,
        out: Path,
        task: str | None,
        model: dict[str, Any],
        rounds: dict[str, Any],
        clients: int = 2,
        personalize: int = 0,
        personal_lr: float | None = None,
        classes: Sequence[str] = (),
    ):
        self._out, self._task, self._model, self._rounds = out, task, model, rounds
        # Wrong settings fail now, before any site has been waited for.
        self._given = given = Settings(**rounds)
        self._personal = personalization_of(personalize, personal_lr, given)
        chosen = ModelSettings(task=task or TASKS[0], classes=("a", "b"), **model)
        free, typed = ["rounds", "deadline", "min_sites"], {"task": task, **model, **rounds}
        if classes := checked_classes(classes, given.epsilon):
            typed["classes"] = list(classes)
        if given.epsilon is not None:
            summed.check_typed(task, model, rounds)
            # The noise depends on these, so a resumed run must keep them.
            self._rounds = rounds | {"rounds": given.rounds}
            free = ["deadline", *["min_sites"] * (not given.secure)]
            typed |= {"rounds": given.rounds, "min_sites": given.fewest(clients)}
        names = [name for name in asdict(given) | asdict(chosen) if name not in free]
        self._store = Store(
            out / "checkpoints" / "server",
            {name: typed.get(name, "default") for name in names},
            dict.fromkeys(names, "default"),
        )
        self._saved = saved = self._store.load() or {}
        self._run = saved["plan"]["run"] if saved else uuid.uuid4().hex
        has_begun = bool(saved and saved["server"]["rounds"])
        self._outputs = Outputs("--out", out, ["fed server", self._run], resumed=has_begun)
        if given.epsilon is not None:
            refuse_other_weights(out, [*self._outputs.own("model"), "checkpoints/server"])
        self._outputs.check("model", *_RESULTS)
        self._sites: dict[str, dict[str, Any]] = saved.get("sites", {})
        self._fewest = given.fewest(clients)
        self.terms = summed.terms_of(given, clients, self._run, classes)
        self._ended: list[str] = []
        self._withheld: list[str] = []
        self._counts: _answer_counts.Counts = {}

    def run(self, sites: Sites) -> dict[str, Scores]:
        """Train, and write model, results and report. Returns the scores that the server has."""
        plan = self._saved["plan"] if self._saved else self._agree(sites)
        task = VisionTask(
            ModelSettings(**plan["model"]), self._given.seed, legacy="rules" not in plan
        )
        rules = Rules(plan.get("rules", 1))
        balance = rules.balances_by_default and task.settings.task == "classification"
        given = {"balance": balance} | self._rounds
        settings = settings_of_run(task, given, plan.get("settings"))
        plan |= {"model": asdict(task.settings), "settings": asdict(settings)}
        plan["personalize"] = self._personal and asdict(self._personal)
        if self._saved:
            sites.say(f"Resuming after round {len(self._saved['server']['rounds'])}")
        chosen = task.settings
        sites.say(f"Preparing {chosen.model} for {chosen.task} of {len(chosen.classes)} classes")
        if not self._saved:
            averages = averages_for(task, given, settings, lambda: self._sizes(sites, plan))
            plan["settings"] = asdict(settings := replace(settings, averages=averages))
        model = build_model(workload := ImageWorkload(task, ()), settings)
        server = summed.server_for(model, settings, self.terms)
        if self._saved:
            server.load_state_dict(self._saved["server"])
        self._outputs.claim("model", *_RESULTS)
        fixed = self._out / "checkpoints" / "unmasking.json"
        sums = Sums(_WithPlan(sites, plan), self.terms, declared(self.terms), self._fewest, fixed)
        if isinstance(server, Server):
            self._train(sites, server, plan)
        else:
            try:
                self._train_on_sums(sites, sums, server, plan)
            except EndedEarlyError as error:
                if not server.rounds:
                    raise error.without_model() from None
                when = f"after round {len(server.rounds)} of {settings.rounds}"
                self._ended = [error.sentence(when)]
                sites.say(self._ended[0])
        weights = Weights(server.model, settings.share)
        task.levels = OWN_EXTREMES  # as the sites have scaled images of more than 8 bits
        request = {"step": "evaluate", "weights": weights.read(), "model": weights.digest}
        shifts = {"balanced" if settings.balance else "probable": [0.0] * len(chosen.classes)}
        if isinstance(server, summed.PrivateRounds):
            request["divisors"] = server.divisors
            shifts = shifts_for(server.divisors.tolist(), balanced=settings.balance)
        self._save_model(task, plan, shifts)  # now, since scoring may fail
        found, scored = self._tallies(sites, sums, request | {"plan": plan}, task)
        if self._counts:
            trained = self._counts["trained"].tolist()
            workload.num_pooled = plan.get("images", 0)
            workload.balance_as_in(plan.get("rules", 1))
            task.held_back = workload.held_back(settings, trained)
            task.overfavours_rare = workload.overfavours_rare(settings, trained)
            self._save_model(task, plan, workload.answer_shifts(settings, trained))
        classes = {name: own["classes"] for name, own in self._sites.items()}
        results = Results(
            plan=plan,
            terms=self.terms,
            rounds=server.rounds,
            sites=attendance(server.rounds, classes, sites.left),
            sizes={name: own["samples"] for name, own in self._sites.items()},
            tallies=found,
            scored_by=scored,
            withheld=self._withheld,
            ended=self._ended,
            answers=_answer_counts.figures_of_counts(self._counts) if self._counts else {},
            class_aucs=_answer_counts.class_aucs(self._counts, chosen.classes),
        )
        with self._outputs.writing(*_RESULTS):
            results.write(self._out)
        return results.scores

    def _save_model(self, task: VisionTask, plan: dict[str, Any], shifts: Shifts) -> None:
        with self._outputs.writing("model"):
            task.save(self._out / "model", plan["category_ids"], shifts)

    def _agree(self, sites: Sites) -> dict[str, Any]:
        request = {"step": "labels", "terms": self.terms, "run": self._run}
        if self.terms.classes:
            given = _Labels({"classification": list(self.terms.classes)}, {})
            found = dict.fromkeys(sites.names, given)
        else:
            found = _parsed(sites, request, lambda reply: msgspec.convert(reply, _Labels))
        offers = [list(each.classes) for each in found.values()]  # each site's default comes first
        task = self._task or max(
            TASKS,
            key=lambda t: (sum(t in own for own in offers), sum(own[:1] == [t] for own in offers)),
        )
        if not self._task and any(own[:1] == ["findings"] for own in offers):
            task = "findings"  # a site whose images each have one finding calls them classes
        for name, own in found.items():
            self._sites[name] = {"classes": own.classes.get(task, []), "samples": None}
        lists = [each.classes[task] for each in found.values() if each.classes.get(task)]
        if self.terms.budget:
            summed.check_typed(task, self._model, {})
            check_named_classes({name for each in lists for name in each})
        if not lists:
            raise InputError(f"no site has labels for {task}")
        classes = lists[0]
        if any(each != classes for each in lists):
            first = int(task == "segmentation")  # the background keeps its place
            classes = [*classes[:first], *in_order(n for each in lists for n in each[first:])]
            spelled: dict[str, str] = {}
            for name in classes:
                if name[1:] and (other := spelled.setdefault(name.casefold(), name)) != name:
                    raise InputError(f"the sites spell a class {other!r} and {name!r}: rename one")
            sites.say(f"The sites' classes differ. Together: {', '.join(classes)[:500]}")
        ids = [each.category_ids for each in found.values()]
        return {
            "run": self._run,
            "rules": RULES,  # older plans keep the older rules
            "model": {"task": task, "classes": classes, **self._model},
            "category_ids": ids[0] if ids.count(ids[0]) == len(ids) else {},
        }

    def _prepare(self, sites: Sites, plan: dict[str, Any], names: list[str]) -> list[str]:
        """Wait until these sites can train, and return those that can."""
        request = {"step": "prepare", "plan": plan, "terms": self.terms}
        events = sites.gather(dict.fromkeys(names, request), sites.patience)
        ready = sorted(event.name for event in events if self._admit(sites, event))
        rules = Rules(plan.get("rules", 1))
        if rules.limits_balancing and plan["model"]["task"] == "classification":
            plan.setdefault("images", sum(self._sites[name]["samples"] or 0 for name in ready))
        return ready

    def _sizes(self, sites: Sites, plan: dict[str, Any]) -> list[int]:
        names = self._prepare(sites, plan, sites.names)
        return [self._sites[name]["samples"] or 0 for name in names]

    def _admit(self, sites: Sites, prepared: Event) -> bool:
        name, reply, problem = prepared
        try:
            if not problem:
                self._sites[name] = msgspec.structs.asdict(msgspec.convert(reply, _Prepared))
                return True
        except msgspec.ValidationError as error:
            problem = f"sent a malformed reply: {error}"
        sites.dismiss(name, problem)
        return False

    def _train(self, sites: Sites, server: Server, plan: dict[str, Any]) -> None:
        prepare, shown = {"step": "prepare", "plan": plan}, len(server.rounds)
        ready = dict.fromkeys(self._prepare(sites, plan, sites.names), True)
        if not ready:
            raise ThinwireError("no site could answer; the reasons are above")
        for name in ready:
            server.join(name)
        began = time.monotonic() - (server.rounds[-1].time if shown else 0)
        while True:
            before, jobs = server.num_averages, server.assign(time.monotonic() - began)
            # Saved before the jobs leave, so no site is ever more than one average ahead.
            if len(server.rounds) > shown:
                shown = len(server.rounds)
                self._closed(server, plan, sites.say)
            elif server.num_averages > before and server.last_clients:
                self._save(server, plan)
            if server.done:
                return
            for name, job in jobs.items():
                sites.post(name, {"step": "train", "plan": plan, "job": job.to_bytes()})
            if not sites.names and Kind.OTHERS in sites.left.values():  # these won't come back
                raise TooFewSitesError("no site is left to train", sites.left)
            sites.wait_for(1)
            for name in sites.names:
                if name not in ready:
                    ready[name] = False
                    sites.post(name, prepare)
            for event in sites.wait_events():
                name, reply, problem = event
                if problem:
                    ready.pop(name, None)
                    server.leave(name, problem)
                    sites.dismiss(name, problem)
                elif ready.get(name):
                    try:
                        server.receive(name, Message.from_bytes(reply))
                    except InputError as error:
                        server.fail(name, str(error))
                elif self._admit(sites, event):
                    ready[name] = True
                    server.join(name)
                else:
                    ready.pop(name, None)

    def _train_on_sums(
        self, sites: Sites, sums: Sums, server: summed.SummedServer, plan: dict[str, Any]
    ) -> None:
        ready: list[str] = []
        began = time.monotonic() - (server.rounds[-1].time if server.rounds else 0)
        if self.terms.budget:  # the run's id must outlive a kill, or its budget would start anew
            self._save(server, plan)
        while not server.done:
            ready = [name for name in ready if name in sites.names]
            if newcomers := [name for name in sites.names if name not in ready]:
                ready += self._prepare(sites, plan, newcomers)
            shown = len(server.rounds)
            total = server.advance(sums, {n: self._sites[n]["samples"] or 0 for n in ready})
            for name, why in total.left_out.items():
                if not summed.passes(why):
                    sites.dismiss(name, why)
            if len(server.rounds) == shown:
                self._save(server, plan)
                continue
            closed = server.rounds[-1]
            closed.time, closed.up, closed.down = time.monotonic() - began, sites.up, sites.down
            sites.up = sites.down = 0
            self._closed(server, plan, sites.say)

    def _save(self, server: Server | summed.SummedServer, plan: dict[str, Any]) -> None:
        self._store.save({"plan": plan, "server": server.state_dict(), "sites": self._sites})

    def _closed(self, server: Server | summed.SummedServer, plan: dict[str, Any], say: Say) -> None:
        last = server.rounds[-1]
        if last.clients:
            self._save(server, plan)
        outcome = f"loss {last.loss:.4f}" if last.clients else "model unchanged"
        outcome = "noised gradient" if self.terms.budget else outcome
        say(
            f"round {last.number}/{server.settings.rounds} at {last.time:.0f} s: {outcome}, "
            f"updates {len(last.clients)}, up {format_size(last.up)}, down {format_size(last.down)}"
        )
        for name, why in last.left_out.items():
            say(f"  left out: {name} {why}")
        recent = server.rounds[-_MAX_EMPTY_ROUNDS:]
        if (server.done or len(recent) == _MAX_EMPTY_ROUNDS) and not any(r.clients for r in recent):
            raise ThinwireError(f"no usable update in {len(recent)} rounds; the reasons are above")

    def _tallies(
        self, sites: Sites, sums: Sums, request: dict[str, Any], task: VisionTask
    ) -> tuple[dict[str, Tally], list[str]]:
        """Hand out the model. Returns the tallies that the terms allow, and who is in them."""
        if self.terms.budget:
            sites.ask(request | {"terms": self.terms})
            return {}, []
        classifier = task.settings.task == "classification"
        if self.terms.secure:
            try:
                total = sums.total("the scores", lambda *_: request, sites.names, sites.patience)
            except TooFewSitesError as error:
                if not self._excuse(sites, error.left_out):
                    raise
                return {}, []
            self._excuse(sites, total.left_out)
            if classifier:
                self._counts = {k: total.values[k].long().numpy() for k in _answer_counts.FIELDS}
            return {ALL: tallies.tally_of(task.settings.task, total.values)}, total.sites
        empty = task.evaluate([])

        def parse(reply: Any) -> Tally | None:
            if reply.keys() == WITHHELD.keys():
                return None
            tally = empty + Tally.from_arrays(reply)
            if classifier:
                counts = _answer_counts.checked_counts(reply, tally.counts[0])
                self._counts = {key: x + self._counts.get(key, 0) for key, x in counts.items()}
            return tally

        found = _parsed(sites, request, parse)
        self._withheld = [name for name, tally in found.items() if tally is None]
        if not (found := {name: tally for name, tally in found.items() if tally is not None}):
            return {}, []
        return found | {ALL: sum(found.values(), empty)}, list(found)

    def _excuse(self, sites: Sites, left_out: Mapping[str, str]) -> bool:
        """Dismiss the sites that have failed to score. Returns whether others chose not to."""
        self._withheld = sorted(name for name, why in left_out.items() if why in _WITHHOLDING)
        failed = {
            n: why for n, why in left_out.items() if why not in (*_WITHHOLDING, Kind.UNSCORED)
        }
        for name, why in failed.items():
            sites.dismiss(name, why)
        return len(failed) < len(left_out)


def _parsed(sites: Sites, request: dict[str, Any], parse: Callable[[Any], Any]) -> dict[str, Any]:
    found = {}
    for name, reply in sites.ask(request).items():
        try:
            found[name] = parse(reply)
        except (ValueError, AttributeError, msgspec.ValidationError) as error:
            sites.dismiss(name, f"sent a malformed reply: {error}")
    return found
