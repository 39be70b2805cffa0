"""Where work should run: on the device, at the edge or in the cloud."""

from thinwire.placement.bounds import Priced
from thinwire.placement.carried import carry_out
from thinwire.placement.compare import DEFAULT, SOLVERS, Score, compare
from thinwire.placement.problem import PLACES, Problem, evaluate
from thinwire.placement.scenario import Scenario, load_scenario
from thinwire.placement.solvers import Exhaustive, improve

__all__ = [
    "DEFAULT",
    "PLACES",
    "SOLVERS",
    "Exhaustive",
    "Priced",
    "Problem",
    "Scenario",
    "Score",
    "carry_out",
    "compare",
    "evaluate",
    "improve",
    "load_scenario",
]
