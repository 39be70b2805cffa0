"""A joiner repeats the first host's checked call, with its batch and its random numbers."""

from __future__ import annotations

from collections.abc import Callable

import torch

from thinwire.share._calls.probe import input_gradients_of, sketch_inputs, sketch_outputs
from thinwire.share._calls.task import CallTask, GradOutputs, backward, forward
from thinwire.share._checking.deterministic import sketch_gradients
from thinwire.share._checking.noise import epsilon_of_model
from thinwire.share._checking.terms import Result
from thinwire.share._joiner.worker import Worker
from thinwire.share._script.devices import finished
from thinwire.share._script.gradients import gradients_aside, without_hooks
from thinwire.share._script.random import Generators, generator_digests
from thinwire.share._script.trees import detached, tensors_of


def begin_repetition(
    worker: Worker, task: CallTask, generators: Generators
) -> Callable[[GradOutputs], Result]:
    """Run the forward pass. Returns what runs the backward pass, given the outputs' gradients."""
    inputs = detached(task.inputs)
    generators.imitate()
    digests = generator_digests(worker.device)
    began = finished(worker.device)
    try:
        with torch.compiler.set_stance("force_eager"):
            outputs = tensors_of(forward(worker.model, task, inputs, worker.device))
        seconds = finished(worker.device) - began
    finally:
        worker.state.restore()
    has_noise = digests != generator_digests(worker.device)

    def finish(grad_outputs: GradOutputs) -> Result:
        dtypes = {task.autocast, *(output.dtype for output in outputs)}
        of_outputs = sketch_outputs(outputs)
        if any(i >= len(outputs) or x.shape != outputs[i].shape for i, x in grad_outputs.items()):
            grad_outputs = {}  # the comparison names the output
        with gradients_aside(worker.params), without_hooks(worker.params):
            began = finished(worker.device)
            with torch.compiler.set_stance("force_eager"):
                backward(outputs, grad_outputs)
            total = seconds + finished(worker.device) - began
            gradients = sketch_gradients(worker.state)
        worker.state.restore()
        sketches = [gradients, of_outputs, sketch_inputs(input_gradients_of(inputs))]
        return Result(sketches, total, epsilon_of_model(worker.state, dtypes), has_noise)

    return finish
