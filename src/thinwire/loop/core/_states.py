"""The states of a `Loop`, and the requests that move its method's program between them.

The diagram is at the top of `_loop.py`.
"""

from __future__ import annotations

from enum import Enum


class State(Enum):
    """Where a training loop is."""

    BETWEEN_STEPS = "The method waits for the next batch."
    COMPUTING = "A forward pass has begun, and the method waits for the gradient."
    EXCHANGED = "The gradient is exchanged, and the update waits for optimizer.step()."
    STEP_TAKEN = "An early exchange has completed the step, so optimizer.step() has nothing to do."
    IN_METHOD = "The method's program is not paused: it runs, has yet to start, or has ended."
    CLOSED = "The model and the optimizer are ordinary again."


class Request(Enum):
    """What a loop asks of its method's program when it resumes the program."""

    FORWARD = "Begin a step, and pause where the gradient is needed."
    STEP = "Complete the step with the gradient in the flat vector."
    EXCHANGE = "As STEP, but pause before the optimizer's update."
    SKIP = "Complete an exchanged step without the optimizer's update."
    FLUSH = "Complete a step for which no rank has a gradient; apply only what was held back."
    END = "No more batches come."
