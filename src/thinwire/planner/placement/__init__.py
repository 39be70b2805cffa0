"""Where work should run: on the device, at the edge or in the cloud."""

from thinwire.planner.placement.bounds import Priced
from thinwire.planner.placement.carried import carry_out
from thinwire.planner.placement.compare import DEFAULT, SOLVERS, Score, compare
from thinwire.planner.placement.problem import PLACES, Problem, evaluate
from thinwire.planner.placement.scenario import Scenario, load_scenario
from thinwire.planner.placement.solvers import Exhaustive, improve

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
