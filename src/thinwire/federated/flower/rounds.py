"""The deployed driver of `Server` and `Client`: agree on classes, train, and score at the sites."""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import msgspec

from thinwire._base.files import write_whole
from thinwire.errors import InputError, ThinwireError
from thinwire.federated.client import Client
from thinwire.federated.flower.sites import Say, Sites
from thinwire.federated.images import ImageWorkload, settings_for
from thinwire.federated.message import Message
from thinwire.federated.server import Server
from thinwire.federated.settings import Settings
from thinwire.federated.store import Store
from thinwire.federated.weights import Weights
from thinwire.federated.workload import build_model
from thinwire.units import format_size
from thinwire.vision.images import TASKS, ImageSet, in_order
from thinwire.vision.metrics import Scores, Tally
from thinwire.vision.splits import train_test
from thinwire.vision.task import ModelSettings, VisionTask

_MAX_EMPTY_ROUNDS = 3


class _Labels(msgspec.Struct):
    classes: dict[str, list[str]]
    category_ids: dict[str, int]


class Coordinator:
    """The server's side. It needs no images, and resumes the run that is in `out`.

    Args:
        out: the folder for model, scores and checkpoint.
        task: by default the first that most sites have labels for.
        model: fields of `ModelSettings`.
        rounds: fields of `Settings`.
    """

    def __init__(self, out: Path, task: str | None, model: dict[str, Any], rounds: dict[str, Any]):
        self._out, self._task, self._model, self._rounds = out, task, model, rounds
        # Wrong settings fail now, before any site has been waited for.
        self._given = given = Settings(**rounds)
        chosen = ModelSettings(task=task or TASKS[0], classes=("a", "b"), **model)
        names = [
            name for name in asdict(given) | asdict(chosen) if name not in ("rounds", "deadline")
        ]
        typed = {"task": task, **model, **rounds}
        self._store = Store(
            out / "checkpoints" / "server", {n: typed.get(n, "default") for n in names}
        )
        self._saved = self._store.load()
        if self._saved is None and (out / "model").exists():
            raise InputError(f"{out / 'model'} belongs to another run; give another --out")

    def run(self, sites: Sites) -> dict[str, Scores]:
        """Train, write the model, and return the scores by site and of all sites."""
        plan = self._saved["plan"] if self._saved else self._agree(sites)
        task = VisionTask(ModelSettings(**plan["model"]), self._given.seed)
        settings = settings_for(task, **self._rounds)
        plan |= {"model": asdict(task.settings), "settings": asdict(settings)}
        server = Server(build_model(ImageWorkload(task, ()), settings), settings)
        if self._saved:
            server.load_state_dict(self._saved["server"])
            sites.say(f"Resuming after round {len(server.rounds)}")
        chosen = task.settings
        sites.say(f"Preparing {chosen.model} for {chosen.task} of {len(chosen.classes)} classes")
        self._train(sites, server, plan)
        weights = Weights(server.model, settings.share)
        task.save(self._out / "model", plan["category_ids"])
        request = {
            "step": "evaluate",
            "plan": plan,
            "weights": weights.read(),
            "model": weights.digest,
        }
        scores = _scores(sites, request, task)
        results = msgspec.json.encode({"plan": plan, "rounds": server.rounds, "scores": scores})
        write_whole(self._out / "results.json", msgspec.json.format(results))
        return scores

    def _agree(self, sites: Sites) -> dict[str, Any]:
        found = _parsed(sites, {"step": "labels"}, lambda reply: msgspec.convert(reply, _Labels))
        task = self._task or max(TASKS, key=lambda t: sum(t in f.classes for f in found.values()))
        lists = [each.classes[task] for each in found.values() if each.classes.get(task)]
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
            "run": uuid.uuid4().hex,
            "model": {"task": task, "classes": classes, **self._model},
            "category_ids": ids[0] if ids.count(ids[0]) == len(ids) else {},
        }

    def _train(self, sites: Sites, server: Server, plan: dict[str, Any]) -> None:
        prepare, shown = {"step": "prepare", "plan": plan}, len(server.rounds)
        ready = dict.fromkeys(sites.ask(prepare), True)
        for name in ready:
            server.join(name)
        began, traced = time.monotonic() - (server.rounds[-1].time if shown else 0), False
        while True:
            jobs = server.assign(time.monotonic() - began)
            if server.first_traceback and not traced:
                traced = True
                sites.say(server.first_traceback)
            if len(server.rounds) > shown:
                shown = len(server.rounds)
                # Saved before the jobs leave, so no site is ever more than one round ahead.
                self._closed(server, plan, sites.say)
            if server.done:
                return
            for name, job in jobs.items():
                sites.post(name, {"step": "train", "job": job.to_bytes()})
            sites.wait_for(1)
            for name in sites.names:
                if name not in ready:
                    ready[name] = False
                    sites.post(name, prepare)
            for name, reply, problem in sites.wait_events():
                if problem:
                    ready.pop(name, None)
                    server.leave(name, problem)
                    sites.dismiss(name, problem)
                elif not ready[name]:
                    ready[name] = True
                    server.join(name)
                else:
                    try:
                        server.receive(name, Message.from_bytes(reply))
                    except InputError as error:
                        server.fail(name, str(error))

    def _closed(self, server: Server, plan: dict[str, Any], say: Say) -> None:
        last = server.rounds[-1]
        if last.clients:
            self._store.save({"plan": plan, "server": server.state_dict()})
        outcome = f"loss {last.loss:.4f}" if last.clients else "model unchanged"
        say(
            f"round {last.number}/{server.settings.rounds} at {last.time:.0f} s: {outcome}, "
            f"updates {len(last.clients)}, up {format_size(last.up)}, down {format_size(last.down)}"
        )
        for name, why in last.left_out.items():
            say(f"  left out: {name} {why}")
        recent = server.rounds[-_MAX_EMPTY_ROUNDS:]
        if (server.done or len(recent) == _MAX_EMPTY_ROUNDS) and not any(r.clients for r in recent):
            raise ThinwireError(f"no usable update in {len(recent)} rounds; the reasons are above")


def _parsed(sites: Sites, request: dict[str, Any], parse: Callable[[Any], Any]) -> dict[str, Any]:
    found = {}
    for name, reply in sites.ask(request).items():
        try:
            found[name] = parse(reply)
        except (ValueError, AttributeError, msgspec.ValidationError) as error:
            sites.dismiss(name, f"sent a malformed reply: {error}")
    return found


def _scores(sites: Sites, request: dict[str, Any], task: VisionTask) -> dict[str, Scores]:
    empty = task.evaluate([])
    tallies = _parsed(sites, request, lambda reply: empty + Tally.from_arrays(reply))
    tallies["all sites"] = sum(tallies.values(), empty)
    return {name: tally.scores(task.settings.classes) for name, tally in tallies.items()}


class Site:
    """A site's side.

    Args:
        images: all that it has; `train_test` divides them.
        folder: keeps error memory and local layers over a restart, and gets the final model.
        device: where it computes.
        model: its own name for the server's model, such as a local folder.
        say: prints a line.
    """

    def __init__(self, images: ImageSet, folder: Path, device: str, model: str | None, say: Say):
        self._images, self._folder, self._device = images, folder, device
        self._model, self._say = model, say
        self._store = Store(folder / "checkpoints" / "site", {})
        self._plan: dict[str, Any] = {}

    def answer(self, request: dict[str, Any]) -> Any:
        """The reply to a request of `Coordinator`."""
        images = self._images
        if request["step"] == "labels":
            classes = {task: list(images.classes_of(task)) for task in images.tasks}
            return _Labels(classes, dict(images.category_ids))
        if request["step"] == "train":
            return self._train(Message.from_bytes(request["job"])).to_bytes()
        if request["plan"] != self._plan:
            self._prepare(request["plan"])
        if request["step"] == "prepare":
            return None
        if request["model"] != self._client.weights.digest:
            raise InputError("holds another model")
        self._client.weights.write(*request["weights"])
        self._client.personalize(self._kept["after"])
        self._task.save(self._folder / "model", images.category_ids)
        self._say(f"Model: {self._folder / 'model'}")
        return self._task.evaluate(self._test).arrays()

    def _prepare(self, plan: dict[str, Any]) -> None:
        chosen, settings = ModelSettings(**plan["model"]), Settings(**plan["settings"])
        source, colon, _ = chosen.model.partition(":")
        if colon and source not in ("torchvision", "hf", "hf-hub") and not self._model:
            raise InputError(
                f"the model {chosen.model} is a Python function. A site only runs it if its own "
                "command names it with --model"
            )
        images = self._images.for_task(chosen.task)
        if chosen.task == "segmentation":  # tools call it background, _background_ or void
            images = replace(images, mask_classes=(chosen.classes[0], *images.mask_classes[1:]))
        images = images.with_classes(chosen.task, chosen.classes)
        train, test = train_test(images, seed=settings.seed, task=chosen.task)
        self._say(f"Preparing {len(train):,} training and {len(test):,} test images")
        chosen = replace(chosen, model=self._model or chosen.model)
        self._task = task = VisionTask(chosen, settings.seed, self._device)
        self._records, self._test = task.prepare(train), task.prepare(test)
        for path, why in task.skipped.items():
            self._say(f"{path}: {why}; skipped")
        workload = ImageWorkload(task, self._records)
        self._client = Client(workload, build_model(workload, settings), settings)
        kept = self._store.load()
        fresh = {"run": plan["run"], "round": 0, "before": {}, "after": {}}
        self._kept = kept if kept and kept["run"] == plan["run"] else fresh
        self._plan = plan

    def _train(self, job: Message) -> Message:
        # A restarted server repeats its open round, which must start from the same state.
        number = job.info["round"]
        before = self._kept["after" if number > self._kept["round"] else "before"]
        reply, after = self._client.train(job, range(len(self._records)), before)
        self._kept |= {"round": number, "before": before, "after": after}
        if after:
            self._store.save(self._kept)
        outcome = reply.info.get("error", "its model differs from the server's")
        if "loss" in reply.info:
            outcome = f"loss {reply.info['loss']:.4f}, sending {format_size(reply.nbytes)}"
        self._say(f"round {number}: {outcome}")
        return reply
