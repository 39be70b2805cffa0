"""After a comparison of language models, the winner trains on and continues a prompt."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from thinwire._base.printing import progress
from thinwire.report import Eval, Line, RunRecord, Sample
from thinwire.run.experiment import Job, run_virtual
from thinwire.run.pool import threads_of
from thinwire.run.weights import KeptWeights, weights_file
from thinwire.seeds import seed_for
from thinwire.tasks.text import AbstractText

MODEL_FILE = "model.pt"

_LEAST, _MOST = 0.5, 4.0
"""Lengths of the compared run. The schedule starts again, which a shorter run doesn't repay."""


def train_on(
    job: Job, run: RunRecord, task: AbstractText, folder: Path, *, prompt: str, seconds: float
) -> Sample:
    """Train further with the same method and cluster, save the model, and let it write.

    Args:
        job: of the compared run, whose weights are in the folder.
        run: its record.
        task: what it learned.
        folder: the run folder.
        prompt: to be continued.
        seconds: of real time to train for, going by the speed of the compared run.
    """
    assert run.end is not None
    kept = KeptWeights(task, weights_file(folder, job.run))
    steps, time, loss = run.end.steps, run.end.time, run.evals[-1].loss
    length = min(seconds / run.end.wall, _MOST)
    if length >= _LEAST:
        progress().print(f"\n{job.label} trains on for about {length * run.end.wall:.0f} s ...")
        train = replace(job.train, epochs=length * job.train.epochs, evals=1)
        more = replace(job, train=train, seed=seed_for(job.seed, "train on"), timeline=False)
        lines: list[Line] = []
        with threads_of(more):
            end = run_virtual(more, kept.as_task(), lines.append)
        steps, time = steps + end.steps, time + end.time
        loss = [line.loss for line in lines if isinstance(line, Eval)][-1]
    kept.save(folder / MODEL_FILE)
    model = task.model()
    model.load_state_dict(kept.last)
    text = task.continue_text(model, prompt, 160, temperature=0.5, seed=job.seed)[len(prompt) :]
    return Sample(run=job.run, prompt=prompt, text=text, steps=steps, time=time, loss=loss)
