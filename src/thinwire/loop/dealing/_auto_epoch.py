"""An unedited script's passes under `auto`, which may choose a synchronous method by speed.

Such a method runs with equal steps wherever nothing is dealt, also inside a round. So an epoch's
first and last step, and all that the script does between epochs, are as under equal steps.

A script may turn out to need equal steps after all, as by a collective that it calls every so many
steps. The other ranks would wait for that rank in the round's exchange. So it ends the round with
empty steps, and tells them. The rest of the epoch then goes to the ranks that have had the fewest
steps, which also repeat batches until all scripts have counted equally far.
"""

from __future__ import annotations

import itertools
from collections.abc import Generator, Iterator
from functools import partial
from typing import Any

import torch

from thinwire._base.fibers import inside_backward
from thinwire.loop.core._catching_up import catch_up
from thinwire.loop.core._loop import Loop
from thinwire.loop.core._states import State
from thinwire.loop.dealing._by_rounds import ByRounds
from thinwire.loop.dealing._epoch import COLLECTIVE, IRREGULAR, AbstractEpochs
from thinwire.loop.dealing._training import LEFT_EARLY, Training, tell_of_equal_steps


class EpochsByRounds(AbstractEpochs):
    """See `AbstractEpochs`."""

    def __init__(self, training: Training, loader: Any, passes: int):
        super().__init__(training, loader, passes)
        self._meet_at = 0
        self._num_dealt = 0  # rows of steps
        self._steps: Iterator[int] | None = None  # while the script has one of them
        self._put_off: list[int] = []
        self._taken = training.taken.copy()

    def _wait_for_method(self, own: Iterator[Any], obstacle: str) -> Generator[Any, None, bool]:
        """The ranks meet at one step of the method, where none can be waiting in an exchange."""
        training, first = self._training, self._training.attempts
        for count in itertools.count():
            if not self.has_dealt:
                # An epoch's last step may have fewer batches.
                is_regular = training.attempts == first + count // self._passes
                is_regular |= self._given == self.length
                obstacle = self._late_obstacle() or obstacle or ("" if is_regular else IRREGULAR)
                if obstacle:
                    training.refuse(obstacle)
                    break
                training.set_obstacle("")
            if self._loop.method.paced and self._loop.steps >= self._meet_at:
                return not self._loop.closed
            if (batch := next(own, own)) is own:
                break
            self._given += 1
            yield batch
        return False

    def _first_row(self, obstacle: str) -> Generator[Any, None, int]:
        self._arrive(obstacle, self._read_data())
        reports = yield from self._meet()
        training = self._training
        if len({(report.steps, report.given) for report in reports}) > 1 and not training.refused:
            (training.stop_dealing if training.has_dealt else training.refuse)(IRREGULAR)
        if training.refused and not (training.has_dealt or self._comm.rank):
            tell_of_equal_steps(self._loop.method, training.obstacle)
        if training.by_rounds is None:
            training.by_rounds = ByRounds(training.pacer, any(x.read_ahead for x in reports))
        return self._given

    def _deal(self, row: int, count: int) -> Iterator[Any]:
        training, comm = self._training, self._comm
        rest = range(row + count * self._passes, self.dealer.num_rows)
        if count:
            training.interrupt = self._interrupt
            training.peers.on_collective = partial(self._interrupt, COLLECTIVE)
            training.before_step = self._before_step
            self.dealer.cancel()
            steps = self._run_rounds(row, count)
            for step in steps:
                self._steps = steps
                yield from self._dealt_step(row, step, int(step < (count - 1) * comm.size))
                self._steps = None
                training.pacer.objection = training.pacer.objection or self._late_obstacle()
            if training.refused:
                yield from self._even_out(row, count)
            self._schedule.end(count)
        self._meet_at = self._loop.steps + 1 + bool(rest)
        yield from self._own(rest)
        if training.refused:
            catch_up()

    def _run_rounds(self, row: int, count: int) -> Iterator[int]:
        """Yield the numbers of this rank's steps. One that the script doesn't take is empty."""
        training, pacer, comm = self._training, self._training.pacer, self._comm
        rounds, first = training.by_rounds, self._loop.steps
        assert rounds is not None
        training.set_in_step(False)
        for loop in training.loops:
            loop.global_step.wait_for_round()
        rounds.begin(count - 1, partial(self.dealer.request, row, self._passes))
        self._num_dealt = 0
        while self._num_dealt < count - 1 and not pacer.objected:
            done = first + self._num_dealt + 1
            for column in rounds.columns():
                with pacer.stepping(done):
                    yield from self._one_step(self._num_dealt * comm.size + column)
            rounds.end_row()
            self._num_dealt += 1
        for loop in training.loops:
            loop.global_step.jump_to(first + self._num_dealt)
        rounds.leave()
        training.set_in_step(True)
        for loop in training.loops:
            loop.lead = rounds.counts[comm.rank] - min(rounds.counts)
        if not pacer.objected:
            yield from self._one_step(self._num_dealt * comm.size + comm.rank)
            self._num_dealt += 1
        if reason := next(filter(None, self._loop.control.share(pacer.objection, "dealt")), ""):
            training.stop_dealing(reason)

    def _one_step(self, step: int) -> Iterator[int]:
        training = self._training
        self._taken = training.taken.copy()
        yield step
        for loop in training.loops:
            if training.taken[loop] == self._taken[loop]:
                with torch.inference_mode(False):
                    loop.take_empty_step()

    def _before_step(self, loop: Loop) -> None:
        if self._training.taken[loop] > self._taken[loop] and loop.state is not State.STEP_TAKEN:
            self._interrupt(IRREGULAR)

    def _interrupt(self, reason: str) -> None:
        """Take empty steps until all ranks have stopped going by speed. Blocks."""
        if self._steps is not None and not inside_backward():
            steps, self._steps, pacer = self._steps, None, self._training.pacer
            pacer.objection = pacer.objection or reason
            self._put_off = list(steps)

    def _even_out(self, row: int, count: int) -> Iterator[Any]:
        rounds, comm = self._training.by_rounds, self._comm
        assert rounds is not None
        counts, steps = list(rounds.counts), self._put_off
        for step in range(self._num_dealt * comm.size, count * comm.size):
            rank = counts.index(min(counts))
            counts[rank] += 1
            if rank == comm.rank:
                steps.append(step)
        num_repeated = max(counts) - counts[comm.rank]
        if num_repeated:
            self.length = self._given + (num_repeated + len(steps)) * self._passes
        for number in range(num_repeated):
            yield from self._repeat(number)
        self.dealer.cancel()
        for step in steps:
            self.dealer.request(row, self._passes, step)
        for index, step in enumerate(steps, 1):
            yield from self._dealt_step(row, step, len(steps) - index)

    def _give_up(self) -> None:
        """This may be an error of the script, so the round waits for what the script does next."""
        training = self._training
        if self._steps is None:
            training.refuse(training.obstacle or "another rank's loop needs equal steps")
        else:
            training.refused, training.pacer.objection = True, LEFT_EARLY
