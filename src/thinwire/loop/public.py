"""`distribute`, `finish`, `log`: three lines in a loop that exists already."""

from __future__ import annotations

import hashlib
import os
import warnings
import weakref
from collections.abc import Mapping, Sequence
from dataclasses import fields
from types import TracebackType
from typing import Any, Generic, Literal, NamedTuple, TypeVar

import torch
from torch import nn

from thinwire._base.flat import Flat, digest
from thinwire.errors import InputError
from thinwire.loop.auto._chooser import Chooser, has_choices
from thinwire.loop.auto._merges import MergeCheck
from thinwire.loop.auto._suited import SuitedSettings, facts_of, given_settings
from thinwire.loop.base._control import connect_ranks
from thinwire.loop.base._place import size
from thinwire.loop.base._shards import LocalShards
from thinwire.loop.core._catching_up import allow_skipping
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._refuse import (
    UnexchangedCheck,
    check,
    check_free,
    check_method,
    optimized,
    refuse_prepared,
    sparse_parameters,
    warn_of_lora,
)
from thinwire.loop.core._running import Ended, at_exit, ended, running, running_loop
from thinwire.loop.core._steps import rules_for, takes_local_steps
from thinwire.loop.gradients import watch_gradients
from thinwire.loop.hooks._base import close_hooks, count_trainings, open_hooks
from thinwire.loop.launch import counts_passes, current_launch
from thinwire.loop.observer._listeners import Listener
from thinwire.loop.record._journal import Asked, Training, asked
from thinwire.loop.record._start import start_journal
from thinwire.loop.shared._own_loop import keep_one_model
from thinwire.methods import Auto, Method, build_method, load_method
from thinwire.methods._fitting import RULES, Facts, fitted
from thinwire.methods.fit import check_optimizer
from thinwire.methods.table import python_arguments, resolve_alias, split_as_typed

M = TypeVar("M", bound=nn.Module)
O = TypeVar("O", bound=torch.optim.Optimizer | Sequence[torch.optim.Optimizer])  # noqa: E741


class Distributed(NamedTuple, Generic[M, O]):
    """The model and the optimizer that `distribute` was given, to be unpacked, or used by `with`:
    leaving the block finishes, or tells the other ranks of the exception."""

    model: M
    optimizer: O

    def __enter__(self) -> Distributed[M, O]:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        loops = [lo for lo in running if lo.optimizer in _listed(self.optimizer)]
        end_loops(loops, None if isinstance(error, SystemExit) and not error.code else error)


def _listed(optimizer: Any) -> list[Any]:
    return list(optimizer) if isinstance(optimizer, list | tuple) and optimizer else [optimizer]


def distribute(
    model: M,
    optimizer: O,
    *,
    method: str | Method | None = None,
    name: str = "",
    seed: int = 0,
    samples: int | None = None,
    clipping: Literal["auto", "exchanged", "own"] = "auto",
    non_finite: Literal["raise", "skip"] = "raise",
    deadline: float = 300.0,
    warn_after: float = 10.0,
    interface: str | None = None,
    record: str | os.PathLike[str] | None = None,
    tensorboard: str | os.PathLike[str] | None = None,
    progress: bool | None = None,
    log_every: int = 10,
    **settings: Any,
) -> Distributed[M, O]:
    """Synchronize `model` across ranks with `method`, inside your own training loop.

        model, optimizer = tw.distribute(model, optimizer, method="auto")
        for x, y in tw.shard(loader):
            optimizer.zero_grad()
            loss_function(model(x), y).backward()
            optimizer.step()
        tw.finish()

    Under torchrun each process is a rank; under plain python there is one rank. All ranks begin
    with rank 0's parameters and buffers. Only the tensors that differ are sent.

    Until `finish`, `optimizer.step()` passes the accumulated gradient to the method, and may wait
    for other ranks. `optimizer.zero_grad()` keeps the gradients allocated, whatever `set_to_none`
    says. Every rank has the same weight in the mean, unless you call `weigh`. Your loop still
    loads the data, accumulates, clips, steps its schedulers and evaluates.

    Args:
        model: a module in training mode, already on its device. It is not wrapped, so its forward
            pass and state dict stay the same. Trainable parameters of one dtype on one device are
            not copied.
        optimizer: an optimizer of the model's parameters, or a list of optimizers that share no
            parameter. Frozen parameters are not exchanged until they are unfrozen.
        method: "auto", a name in `thinwire methods`, `module:Class`, or a method. The default is
            "ssgd", and "auto" under `thinwire run` and `serve`. `--method` on thinwire's command
            line overrides it.
        name: tells several distributed models apart; it must be equal on all ranks.
        seed: the seed of the method's random choices.
        samples: the size of this rank's own data set, by which fedavg and astw weigh the ranks. By
            default it is the length of the DataLoader's sampler.
        clipping: what `torch.nn.utils.clip_grad_norm_` and `clip_grad_value_` act on between
            backward and step. "exchanged" clips the gradient after the exchange, as
            DistributedDataParallel does. "own" clips this rank's gradient before the exchange.
            "auto" means "exchanged" for methods that apply the mean of all gradients (ssgd) or send
            during backward (wfbp, lags), and "own" for the others.
        non_finite: what a NaN or infinite gradient on one rank does. "raise" ends the training on
            all ranks before the value reaches the method's state. `continuous` finds it in the
            step's update, and restores the last average. "skip" leaves the step out on all ranks,
            or with local steps on that rank. A GradScaler skips such steps by itself.
        deadline: a wait for other ranks fails after a rank has been silent, or no data has moved,
            for this many seconds.
        warn_after: after this many seconds of such a wait, a warning names the missing ranks.
        interface: name or address of the network to use.
        record: a run folder, to which rank 0 appends a record for `thinwire report`. The
            environment variable THINWIRE_RECORD also sets it. Give it on all ranks or on none. A
            simulation writes to its own run folder.
        tensorboard: a folder to which rank 0 writes scalars; needs the package tensorboard.
        progress: whether rank 0 prints a progress line to stderr every few seconds. By default it
            does on a terminal, or as THINWIRE_PROGRESS says.
        log_every: steps between lines of the record, and between scalars; at least 1.
        settings: the method's settings, such as `every=20`. Methods that send during backward
            (wfbp, lags) take `accumulate`, the number of backward passes before each step. It is 1
            by default, and they send in the last pass. For topk, gtopk, oktopk, lags, saps, odsgd,
            adsp, ashl, diloco and continuous, thinwire adds the other settings that suit the
            training, and prints them. A name such as "gtopk:paper" gives the paper's form instead.

    Returns:
        The same model and optimizer.

    Raises:
        InputError: the model, the optimizer or an argument is not supported.
        RendezvousError: the ranks cannot find or accept each other.
    """
    for each in _listed(optimizer):
        refuse_prepared(model, each)
    launch = current_launch()
    if method is None:
        method = (not settings and launch.default) or ("ssgd" if launch.role is None else "auto")
    method, settings = launch.method_for(method, settings)
    arguments = dict(
        method=method, name=name, seed=seed, clipping=clipping, non_finite=non_finite,
        deadline=deadline, warn_after=warn_after, interface=interface, record=record,
        tensorboard=tensorboard, progress=progress, log_every=log_every, **settings,
    )  # fmt: skip
    if launch.role is not None:
        launch.role.distribute(model, optimizer, arguments)
    else:
        keep_one_model(begin_loops(model, _listed(optimizer), samples=samples, **arguments))
        launch.on_start(model)
    return Distributed(model, optimizer)


_DEFAULTS: dict[str, Any] = dict(distribute.__kwdefaults__ or {}) | {"method": "ssgd"}


def _check_samples(samples: int, method: Method) -> None:
    if not isinstance(samples, int) or samples < 1:
        raise InputError(f"samples = {samples!r}: the size of this rank's data set, at least 1")
    if not method.weighs_by_data and current_launch().method is None:
        raise InputError(
            f"samples has no effect with {type(method).__name__}; fedavg and astw use it. To "
            "weigh each step's gradient, call tw.weigh()"
        )


def begin_loops(
    model: nn.Module, optimizers: Sequence[torch.optim.Optimizer], **arguments: Any
) -> list[Loop]:
    """Start a loop for each optimizer, with the arguments of `distribute`. Blocks."""
    loops: list[Loop] = []
    for each in optimizers:
        check(model, each)
    given = _DEFAULTS | arguments
    settings = {key: value for key, value in arguments.items() if key not in _DEFAULTS}
    own = given_settings(given["method"], settings)
    try:
        for each in optimizers:
            loops.append(_begin(model, each, own, **given))
    except BaseException as error:
        end_loops(loops, error)
        raise
    for loop in loops:
        loop.division = loops[0].division
    if loops[0].comm.size > 1:
        unexchanged = UnexchangedCheck(model, _exchanged, lambda: loops[0].inside_ddp)
        loops[0].events.after_step.listen(Listener.UNEXCHANGED, unexchanged)
    method = loops[0].method
    merge_checks = [MergeCheck(loop) for loop in loops if loop.comm.size > 1]
    if has_choices(method, loops[0].comm.size):
        chooser = Chooser(loops, method, merge_checks, given["clipping"], given["non_finite"])
        for loop in loops:
            loop.chooser = chooser
    if own is not None:
        rules = settings.get("accumulate", 1), given["clipping"], given["non_finite"]
        fitting = SuitedSettings(loops, own, lambda method: rules_for(method, *rules))
        for loop in loops:
            loop.fitting = fitting
    if (first := loops[0]).comm.size > 1 and type(first.method) in RULES:
        first.length.on_found = first.cautions.length
    return loops


def _exchanged() -> list[nn.Parameter]:
    return [param for loop in running for param in loop.flat.params]


def _begin(
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    given: Mapping[str, Any] | None,
    /,
    *,
    method: str | Method,
    name: str,
    seed: int,
    samples: int | None,
    clipping: str,
    non_finite: str,
    deadline: float,
    warn_after: float,
    interface: str | None,
    **settings: Any,
) -> Loop:
    wanted = asked(*map(settings.pop, ("record", "tensorboard", "progress", "log_every")))
    chosen, accumulate = choose_method(method, settings)
    if given is not None:
        chosen = fitted(type(chosen), Facts(ranks=size(), given=given))
    check_method(chosen, model, size())
    if samples is not None:
        _check_samples(samples, chosen)
    # `continuous` averages as often as the link allows, and warns by itself of long rounds.
    if size() > 1 and not (isinstance(chosen, Auto) or chosen.in_background):
        warn_of_lora(chosen, model)
    rules = rules_for(chosen, accumulate, clipping, non_finite)
    for group in optimizer.param_groups:
        check_optimizer(chosen, type(optimizer).__name__, group.get("momentum", 0.0))
    check_free(model, optimizer, _exchanged())
    flat = Flat(
        model, optimized(optimizer), apart=chosen.traits.kind == "at-step", keep_layout=True
    )
    flat.sparse |= sparse_parameters(model, optimizer)
    expected = _expected(chosen, name, seed, optimizer, flat)
    expected |= {f.name: str(getattr(rules, f.name)) for f in fields(rules)}
    if given:  # equal methods now may still be settled differently
        expected["given settings"] = ", ".join(sorted(given))
    if wanted.record is not None:
        expected["record"] = "yes"  # all ranks report at the end, or none
    options: dict[str, Any] = {
        "deadline": deadline,
        "warn_after": warn_after,
        "interface": interface,
    }
    if isinstance(model, LocalShards) and model.num_shards > 1:
        options["ranks"] = model.replicas
        # All ranks meet, and these differ by the shard. `Loop.begin` compares the replicas' shapes.
        del expected["parameters"]
        expected.pop("record", None)
    comm = connect_ranks(chosen, flat.params_P.numel(), expected, options)
    loop = Loop(chosen, model, optimizer, flat, comm, seed, rules)
    loop.samples = samples
    # A single rank keeps the defaults, but its server must wait for a checkpoint's settings.
    loop.is_settled = given is None or (comm.size == 1 and not chosen.num_servers)
    try:
        if type(chosen) in RULES:
            loop.cautions.facts = facts_of(model, [optimizer], comm.size)
        loop.begin()
        watch_gradients(loop)
        allow_skipping(loop)
        _start_journal(loop, wanted, name, seed, method, settings)
    except BaseException as error:
        loop.close(error)
        raise
    at_exit(_leave)
    if not running:
        ended.clear()
    running.append(loop)
    return loop


def _start_journal(
    loop: Loop,
    wanted: Asked,
    name: str,
    seed: int,
    method: str | Method,
    settings: Mapping[str, Any],
) -> None:
    """Give the loop a journal if a record, TensorBoard or a progress display is wanted."""
    told = loop.method.steps if isinstance(loop.method, Auto) else 0
    training = Training(
        comm=loop.comm,
        method=method,
        settings=settings,
        name=name,
        seed=seed,
        params=lambda: [loop.flat.params_P],
        agree=loop.method.traits.agree,
        length=lambda: loop.length.told or told or loop.length.scheduled(),
        is_scheduled=lambda: not (loop.length.told or told),
        servers=loop.servers,
        is_local=lambda: takes_local_steps(loop.method),
    )
    if (journal := start_journal(training, wanted, part=count_trainings() or None)) is not None:
        loop.keep(journal)


def choose_method(method: str | Method, settings: Mapping[str, Any]) -> tuple[Method, int]:
    """The method, and the backward passes before each step where it must know them.

    The method doesn't have the settings that suit the training yet, unless a given one needs them.
    """
    if isinstance(method, str) and "=" in method:
        raise InputError(
            f"method = {method!r}: pass settings as keyword arguments: distribute(..., "
            f"{python_arguments(*split_as_typed(method))})"
        )
    cls = load_method(method) if isinstance(method, str) else type(method)
    passes = 1
    if counts_passes(cls):
        settings = dict(settings)
        passes = settings.pop("accumulate", 1)
        if not isinstance(passes, int) or passes < 1:
            raise InputError(f"accumulate = {passes!r}: a number of backward passes, at least 1")
    if isinstance(method, str):
        method, settings = resolve_alias(method, settings)
        if (given := given_settings(method, settings)) is not None:
            return fitted(cls, Facts(ranks=1, given=given)), passes
        return build_method(method, settings), passes
    if settings:
        raise InputError(
            f"{', '.join(settings)}: settings can only be passed with a method's name; a "
            f"{type(method).__name__} has its own"
        )
    return method, passes


def _expected(
    method: Method, name: str, seed: int, optimizer: torch.optim.Optimizer, flat: Flat
) -> dict[str, str]:
    """What must be equal on all ranks for the loops to fit together."""
    table = ";".join(
        f"{la.name}{tuple(p.shape)}" for la, p in zip(flat.layers, flat.params, strict=True)
    )
    mark = hashlib.blake2b(table.encode(), digest_size=4).hexdigest()
    params_P = flat.params_P
    return {
        "name of the model": name,
        "method": repr(method),
        "seed": str(seed),
        "optimizer": type(optimizer).__name__,
        "parameters": f"{params_P.numel()} of {params_P.dtype} in {len(flat.layers)} tensors "
        f"(names and shapes: {mark})",
    }


def finish() -> None:
    """End the distributed training, and leave the same model on all ranks. Blocks.

        tw.finish()
        if tw.rank() == 0:
            torch.save(model.state_dict(), "model.pt")

    The method does its last exchange, the ranks compare digests of their models, and the
    connections and the hooks of `ddp_hook` are closed. Buffers, such as BatchNorm's statistics,
    become rank 0's. The model and the optimizer are ordinary again.

    Ranks may have taken unequal numbers of steps. With a synchronous method, a rank that ends
    early contributes zero gradients here until the last rank has ended.

    Raises:
        ThinwireError: the training can't be ended in order. The other ranks are told why.
    """
    close_hooks()
    end_loops(list(running))


def log(*, optimizer: torch.optim.Optimizer | None = None, **values: Any) -> None:
    """Log numbers to the run record, the progress display and TensorBoard.

        tw.log(loss=loss, lr=scheduler.get_last_lr()[0])  # a training step
        tw.log(test_loss=0.3)  # an evaluation
        tw.log(accuracy=0.91, loss=0.3)  # an evaluation with an accuracy

    `loss` is the training loss of the last batch. Reports average all ranks' losses. A call with
    `test_loss` (or `val_loss`, `eval_loss`) or with `accuracy` (0..1) is an evaluation. It is
    always kept, and reports draw it as a curve. Beside `accuracy`, `loss` is the held-out loss.
    Other curves show rank 0's numbers. The call also works after `finish`, and costs nothing where
    nothing is recorded or shown.

    Args:
        optimizer: selects one of several distributed optimizers; by default all.
        values: numbers, or tensors of one element. No step waits for a GPU to deliver one.

    Raises:
        InputError: `distribute` hasn't been called, or a value is not a number.
    """
    open_ = [lo for lo in running if optimizer in (None, lo.optimizer)]
    for loop in open_:
        loop.log(values)
    over = [] if running else [e for e in ended if optimizer in (None, e.optimizer())]
    for each in over:
        if each.journal is not None:
            each.journal.log(each.journal.steps, values)
    hooks = [] if running else open_hooks
    for hook in hooks:
        hook.log(values)
    if not (open_ or over or hooks):
        raise InputError("log() found no model in training: call it after distribute()")


def digests(optimizer: torch.optim.Optimizer | None = None) -> list[str]:
    """Return a hash of each rank's trained parameters, by rank. Call it on all ranks. Blocks.

        assert len(set(tw.digests())) == 1  # the ranks hold the same model

    Args:
        optimizer: selects one, where several optimizers are distributed.

    Raises:
        InputError: the optimizer is not distributed.
    """
    loop = running_loop("digests()", optimizer)
    return loop.control.share(digest(loop.flat.params_P), "digests")


# The end, however it comes.


def end_loops(loops: Sequence[Loop], failure: BaseException | None = None) -> None:
    """Finish those of the loops that run, or tell the other ranks of a failure. Blocks."""
    if failure is not None:
        _close(list(loops), failure)
    for loop in [each for each in loops if each in running]:
        try:
            stats = loop.stats()
            loop.finish()
        except BaseException as error:
            _close(list(running), error)
            raise
        running.remove(loop)
        ended.append(Ended(weakref.ref(loop.optimizer), loop.journal, stats))


def _close(loops: list[Loop], error: BaseException) -> None:
    for loop in loops:
        if loop in running:
            running.remove(loop)
        loop.close(error)


def _leave(error: BaseException | None) -> None:
    """The process ends before `finish`."""
    close_hooks(error)
    if running and error is None:
        warnings.warn(
            "tw.finish() was not called, so it runs now, at the end of the program", stacklevel=1
        )
    end_loops(list(running), error)
