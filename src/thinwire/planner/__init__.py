"""What a run will cost before it runs: time, traffic and memory, and one advice."""

from thinwire.planner.advise import plan
from thinwire.planner.machines import quick_cluster
from thinwire.planner.predict import Settings, predict
from thinwire.planner.render import plan_report, scale_table
from thinwire.planner.result import Plan
from thinwire.planner.scale import Scaled, scale
from thinwire.planner.workload import Workload, make_workload

__all__ = [
    "Plan",
    "Scaled",
    "Settings",
    "Workload",
    "make_workload",
    "plan",
    "plan_report",
    "predict",
    "quick_cluster",
    "scale",
    "scale_table",
]
