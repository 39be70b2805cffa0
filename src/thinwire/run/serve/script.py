"""A user's script under `serve` and `join`: a world of one whose training a role takes over."""

from __future__ import annotations

import copy
import gc
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NoReturn

import msgspec
import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

import thinwire.loop as tw
from thinwire._base.observing import tell
from thinwire._base.patching import patch
from thinwire.errors import InputError
from thinwire.loop.interface import Loop, alive, begin_loops, end_loops, schedulers_of
from thinwire.loop.launch import Launch, set_launch
from thinwire.methods import METHODS
from thinwire.methods.table import resolve_alias
from thinwire.run._unedited._frameworks import when_imported
from thinwire.run._unedited._imposed import add_trainer_callback
from thinwire.run.program import Program
from thinwire.run.serve.facts import (
    file_digest,
    model_facts,
    optimizer_facts,
    schedule_facts,
    short_digest,
)
from thinwire.run.serve.job import (
    AbstractSetup,
    changed_settings,
    sendable,
    served,
    split_settings,
    trusted,
)
from thinwire.run.serve.pacing import Pacing, Training
from thinwire.run.serve.protocol import ENDLESS, Job, Offer
from thinwire.run.serve.rounds import Rounds
from thinwire.run.settings import MethodSpec
from thinwire.tasks.fingerprint import VOCABULARY, data_fingerprint

_OPTIONS = inspect.signature(tw.distribute).parameters
_SCHEDULED = ("lr", "momentum", "betas", "weight_decay")
_NEEDED = (
    "serve and join need one call of tw.distribute(model, optimizer) before the first step, or a "
    "Trainer of transformers. A Trainer without ThinwireCallback needs the server's --method, as "
    "in thinwire serve --method auto SCRIPT"
)


class Script(AbstractSetup):
    """A script that has reached its training. `propose` or `accept` gives it a job.

    Args:
        name: of its file.
        loop: its model and optimizer.
        arguments: of its line of thinwire.
        training: what is known of it beforehand.
    """

    def __init__(self, name: str, loop: Loop, arguments: Mapping[str, Any], training: Training):
        self.loop, self.flat, self._name, self._training = loop, loop.flat, name, training
        method = arguments.get("method", "auto")
        settings = {key: value for key, value in arguments.items() if key not in _OPTIONS}
        if not isinstance(method, str):
            kind, settings = type(method), changed_settings(method)
            names = {each: name for name, each in METHODS.items()}
            method = names.get(kind, f"{kind.__module__}:{kind.__name__}")
        method, settings = resolve_alias(method, settings)
        self._own = MethodSpec(name=method, settings=settings)
        facts = {
            **optimizer_facts(loop.optimizer, loop.flat),
            **schedule_facts(each for each, _ in schedulers_of([loop])),
            **model_facts(loop.model),
        }
        text = file_digest(getattr(sys.modules["__main__"], "__file__", None) or "")
        self.command = repr([text, *((word, file_digest(word)) for word in sys.argv[1:])])
        self._identify("", training.facts | facts, {**training.remarks, "the script's text": text})

    def propose(self, method: str | None, given: Mapping[str, Any], steps: int | None) -> Script:
        """On the server: the script's method, unless the command line changes it."""
        spec = MethodSpec.parse(method) if method else MethodSpec(name=self._own.name)
        settings, others = split_settings(spec.name, given)
        if others:
            raise InputError(f"{next(iter(others))} has no effect on a script; valid: method.KEY")
        if steps and self._training.steps < ENDLESS:
            raise InputError("--steps has no effect on a Trainer: set its max_steps")
        own = self._own.settings if spec.name == self._own.name else {}
        job = sendable(Job(self._name, spec.name, {**own, **settings, **spec.settings}, {}, 0))
        return self._take(job, spec.name, steps or self._training.steps)

    def accept(self, offer: Offer, method: str | None) -> Script:
        """On a worker: the server's job."""
        named = self._own.name if offer.job.method == self._own.name else None
        job = msgspec.structs.replace(offer.job, task=self._name)
        return self._take(job, method or named, offer.steps)

    def _take(self, job: Job, method: str | None, steps: int) -> Script:
        self.job, known = trusted(job, job.task, method), self._training
        self.method = served(self.job.method, job.settings)
        shape = {"shares": (known.batch,), "steps": steps, "eval_every": known.eval_every}
        self.plan = replace(self.loop.body.plan, **shape)
        return self

    def optimizer(self, params: torch.Tensor) -> torch.optim.Optimizer:
        """A copy of the script's."""
        own = self.loop.optimizer
        twins: dict[int, Any] = {id(param): param for param in self.flat.model.parameters()}
        for param, layer in zip(self.flat.params, self.flat.layers, strict=True):
            twins[id(param)] = nn.Parameter(params[layer.start : layer.stop].view(param.shape))
        twin = copy.deepcopy(own, twins)  # which drops the attributes of a subclass
        vars(twin).update({k: v for k, v in vars(own).items() if not hasattr(twin, k)})
        twin.load_state_dict(twin.state_dict())  # moves the state to the host
        return twin

    def schedule(
        self, optimizer: torch.optim.Optimizer, samples: int, rates: Sequence[float]
    ) -> None:
        """See `AbstractSetup`."""
        for (group, key), rate in zip(_scheduled(optimizer), rates, strict=True):
            group[key] = (rate, *group[key][1:]) if key == "betas" else rate

    def rates(self) -> list[float]:
        """See `AbstractSetup`."""
        places = () if isinstance(self.method, Rounds) else _scheduled(self.loop.optimizer)
        return [float(group[key][0] if key == "betas" else group[key]) for group, key in places]

    def evaluate(self) -> tuple[float, float] | None:
        """See `AbstractSetup`."""
        return self._training.evaluate()

    def report_loss(self, loss: float) -> None:
        """On the server, at the end: tell the script the mean training loss of the run."""
        self._training.report_loss(loss)


def _scheduled(optimizer: torch.optim.Optimizer) -> list[tuple[dict[str, Any], str]]:
    return [
        (g, key) for g in optimizer.param_groups for key in _SCHEDULED if g.get(key) is not None
    ]


def run_script(
    program: Program, role: Callable[[Script], Pacing | None], *, serving: bool, imposing: bool
) -> None:
    """Run a script in this process, and call `role` when its training begins.

    Args:
        program: the script and its arguments.
        role: a worker's returns at once, the server's with None when the training is complete.
        serving: whether this is the server.
        imposing: whether a Trainer without `ThinwireCallback` is given one.

    Raises:
        InputError: the script trains without thinwire, or not at all.
    """
    if tw.size() > 1:
        raise InputError(
            "a script can't be served or joined under torchrun: start thinwire serve directly, "
            "and one thinwire join for each GPU"
        )
    lines = ServedRole(program.name, role, serving)
    lines.install()
    if imposing:
        add_trainer_callback()
    try:
        program.run()
    except BaseException as error:
        succeeded = isinstance(error, SystemExit) and not error.code
        end_loops(lines.loops, None if succeeded else error)
        if lines.loops or not succeeded or {"-h", "--help"} & set(program.arguments):
            raise
    if not lines.loops:
        raise InputError(f"{program.name} ended without training: {_NEEDED}")
    end_loops(lines.loops)


class ServedRole:
    """The role in the launch context of a served script; see `thinwire.loop.launch.Role`."""

    def __init__(self, name: str, role: Callable[[Script], Pacing | None], serving: bool):
        self.loops: list[Loop] = []
        self._name, self._role, self._serving = name, role, serving
        self._pacing: Pacing | None = None
        self._vocabularies: set[str] = set()
        self._told = False

    def install(self) -> None:
        """Set the launch context, and watch the script from now on."""
        set_launch(Launch(role=self))
        self._guard = register_optimizer_step_pre_hook(self._refuse_step)
        when_imported("transformers.tokenization_utils_base", self._watch_tokenizers)

    def _refuse_step(self, *_: Any) -> NoReturn:
        raise InputError(f"{self._name} calls optimizer.step() without thinwire: {_NEEDED}")

    def trainer_events(self, callback: Any, arguments: Mapping[str, Any]) -> Any:
        """See `Role`."""
        from thinwire.run.serve.trainer import ServedCallback, check_version

        if self._serving:
            check_version()
        return ServedCallback(callback, arguments, self.begin)

    def _watch_tokenizers(self, module: Any) -> None:
        """A script may have dropped its tokenizer by the time it trains."""

        def noting(load: Any, *args: Any, **kwargs: Any) -> Any:
            tokenizer = load(*args, **kwargs)
            tokens = sorted(tokenizer.get_vocab().items())
            self._vocabularies.add(f"{len(tokens)} tokens ({short_digest(repr(tokens))})")
            return tokenizer

        base = module.PreTrainedTokenizerBase
        patch("transformers.PreTrainedTokenizerBase.from_pretrained", noting, on=base)

    def begin(
        self, model: nn.Module, optimizer: Any, arguments: Mapping[str, Any], training: Training
    ) -> Pacing | None:
        """Join the run, or serve all of it and return None."""
        if self.loops or isinstance(optimizer, list | tuple):
            raise InputError(f"{self._name} trains twice or has several optimizers: {_NEEDED}")
        self._guard.remove()
        gc.collect()
        data = [vars(x).get("dataset") for x in alive("torch.utils.data", "DataLoader", model)]
        for each in (*data, *alive("thinwire.tasks.base", "Task", model)):
            self._vocabularies.add(data_fingerprint(each).get(VOCABULARY, ""))
        training.facts["vocabulary"] = ", ".join(sorted(self._vocabularies - {""})) or "none"
        skip = arguments.get("non_finite", "raise")
        self.loops = begin_loops(
            model, [optimizer], method="alone", progress=False, non_finite=skip
        )
        self._pacing = self._role(Script(self._name, self.loops[0], arguments, training))
        if self._pacing is None:
            end_loops(self.loops)
        return self._pacing

    def distribute(self, model: nn.Module, optimizer: Any, arguments: Mapping[str, Any]) -> None:
        """See `Role`."""
        if self.begin(model, optimizer, arguments, Training()) is None:
            sys.exit()  # the loop can't be skipped, so only workers run what follows it

    def rounds(self, steps: int) -> Iterator[Iterator[int]]:
        """See `Role`."""
        if self._pacing is None:
            raise InputError("call tw.rounds() after tw.distribute()")
        yield from self._pacing.rounds(steps)

    def skip_checkpoint(self) -> None:
        """See `Role`."""
        if not self._told:
            self._told = True
            tell("tw.save() and tw.load() do nothing here: the server saves and resumes the run")
