"""What a run will cost before it runs: time, traffic and memory, and one advice."""

from thinwire.planner.advise import plan
from thinwire.planner.machines import WORTH, quick_cluster
from thinwire.planner.predict import (
    METHODS,
    Prediction,
    Settings,
    accumulation_where_dense_pays,
    batch_where_dense_pays,
    choose,
    nodes_where_gtopk_wins,
    predict,
)
from thinwire.planner.render import plan_report, plan_table, scale_table
from thinwire.planner.result import Plan, Proposal
from thinwire.planner.scale import SCALED_METHODS, Scaled, scale
from thinwire.planner.workload import MODELS, Model, Workload, find_model, make_workload

__all__ = [
    "METHODS",
    "MODELS",
    "SCALED_METHODS",
    "WORTH",
    "Model",
    "Plan",
    "Prediction",
    "Proposal",
    "Scaled",
    "Settings",
    "Workload",
    "accumulation_where_dense_pays",
    "batch_where_dense_pays",
    "choose",
    "find_model",
    "make_workload",
    "nodes_where_gtopk_wins",
    "plan",
    "plan_report",
    "plan_table",
    "predict",
    "quick_cluster",
    "scale",
    "scale_table",
]
