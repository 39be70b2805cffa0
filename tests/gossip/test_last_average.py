"""A mean of models that differ needs batch-norm statistics of its own."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
import torch
from torch import nn

from thinwire.api.reproduce._uneven_bed import cluster_of, train
from thinwire.methods import SAPS
from thinwire.run.settings import TrainSettings
from thinwire.testing.toys import Moons


@dataclass(frozen=True, kw_only=True)
class Misfit(Moons):
    """Its test loss is the distance of the running mean from the true one, in deviations."""

    def model(self):
        return nn.Sequential(nn.Linear(2, 8), nn.BatchNorm1d(8, momentum=1e-6), nn.Linear(8, 2))

    def evaluate(self, model):
        deviation, mean = torch.std_mean(model[0](self.train_data()[0]), dim=0)
        return 0.0, float(((model[1].running_mean - mean) / deviation).abs().max())


@pytest.mark.parametrize("evaluate", ["first", "mean"])
def test_the_mean_model_is_tested_with_statistics_that_fit_it(evaluate):
    task, settings = Misfit(), TrainSettings(batch=32, epochs=1, evals=2)
    run = train(SAPS(evaluate=evaluate), task, cluster_of(task, [1] * 4, [1] * 4), settings, 0)
    *before, last = (each.loss < 0.2 for each in run.evals)
    assert last
    assert set(before) == {evaluate == "mean"}
