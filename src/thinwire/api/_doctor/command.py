"""The two forms of `thinwire doctor`. Each prints its results, and returns the exit code."""

from __future__ import annotations

import os
from pathlib import Path

from thinwire._base.printing import page
from thinwire.api._doctor.needs import Section, examine_needs
from thinwire.api._doctor.ranks import examine_ranks
from thinwire.errors import InputError
from thinwire.planner.measure import doctor
from thinwire.planner.measure.output import print_line, save_json
from thinwire.planner.measure.results import Finding


def examine_machines(request: doctor.Request, json: Path | None) -> int:
    """Survey all ranks. A PC by itself begins with what `share` and `run` need. Blocks."""
    examination = doctor.examine(request)
    if examination is None:
        return 0
    if examination.size == 1:
        examination.findings += _shown(examine_needs(request.interface))
        examination.findings += _shown(examine_ranks())
    doctor.show(examination)
    if json is not None:
        doctor.write_json(examination, json)
    return examination.exit_code


def _shown(section: Section) -> list[Finding]:
    lines, findings = section
    print_line(page(), "\n".join([*lines, ""]))
    return findings


def examine_share(json: Path | None) -> int:
    """Train in each way of `share`. Blocks."""
    if os.environ.get("WORLD_SIZE", "1") != "1":
        raise InputError("--share checks one PC, so start it without torchrun or launch")
    from thinwire.api._doctor.checks import check_share

    checks = check_share(lambda text: print(text, flush=True))
    if json is not None:
        save_json(checks, json, exit_code=checks.exit_code)
    return checks.exit_code
