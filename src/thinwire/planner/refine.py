"""A plan's rows with simulated figures in place of the formulas', and rows of further methods."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from thinwire.methods import METHODS, Look, Wishes, build_method, load_method
from thinwire.planner.predict import Prediction, Settings, label_of
from thinwire.planner.simulate import Scene, simulate_until

HOPELESS = 3.0
"""A further method is skipped if its formula is this many times slower than the best."""


@dataclass(frozen=True, kw_only=True)
class Simulation:
    """The `refine` argument of `plan`.

    Args:
        scene: the plan's workload and cluster, at the rates that its links deliver.
        methods: names and settings that the user asked for, in place of those of unknown loss.
        every_method: whether all of thinwire's other methods get rows, too.
        budget: seconds after which only the baselines, the advice and `methods` are simulated.
        tell: is given the progress.
    """

    scene: Scene
    methods: Sequence[tuple[str, Mapping[str, Any]]] = ()
    every_method: bool = False
    budget: float = 45.0
    tell: Callable[[str], None] = lambda text: None

    def __call__(
        self, rows: Sequence[Prediction], settings: Settings, advice: str
    ) -> tuple[list[Prediction], dict[str, str]]:
        """The rows, and by label why some were not simulated. These keep their formulas."""
        found, skipped = {row.label: row for row in rows}, {}
        forms = {row.method: row for row in reversed(rows)}
        asked = [row for row in rows if row.extra or not self.methods]
        wanted = {row.label: (row.program, Look(settings=row.settings), False) for row in asked}
        for name, look, named in self._further(rows, settings) if len(rows) > 1 else ():
            wanted[label_of(name, look.settings)] = name, look, named
        best, until = max(row.samples_per_second for row in rows), time.monotonic() + self.budget
        for done, (label, (name, look, named)) in enumerate(wanted.items()):
            self.tell(f"simulating {done + 1} of {len(wanted)}: {label}")
            row, form = found.get(label), forms.get(build_method(name, look.settings).form)
            slower = best / form.samples_per_second if form and not look.longer else 1.0
            if slower > HOPELESS and not (row or named):
                skipped[label] = f"by its formula {slower:.1f} times slower than the best"
                continue
            limit = math.inf if named or done < 2 or label == advice else until
            scene = self.scene.of_row(row) if row else self.scene
            new = simulate_until(scene, name, look.settings, until=limit)
            if new is None:
                skipped[label] = f"the time budget of {self.budget:g} s was used up"
                continue
            if row:
                keys = "method", "label", "algorithm", "cover", "nodes", "without", "split", "extra"
                kept = {key: getattr(row, key) for key in (*keys, "loss_increase")}
                new = replace(new, closed_form_step_time=row.step_time, **kept)
            found[label] = replace(new, named=named, longer_period=look.longer)
        return list(found.values()), skipped

    def _further(
        self, rows: Sequence[Prediction], settings: Settings
    ) -> Iterator[tuple[str, Look, bool]]:
        """Name, settings and whether the user named it; those with many messages last."""
        seconds = self.scene.seconds
        paced = max(seconds) > 1.05 * min(seconds) and settings.local_steps == "by_speed"
        wishes = Wishes(density=settings.density, accumulate=settings.accumulate,
                        every=settings.every, by_speed=paced)  # fmt: skip
        tuned = [row.method for row in rows if row.extra is not None]  # the rule has set these
        if self.every_method:
            names = [name for name in METHODS if name not in tuned]
            looks = [(name, look) for name in names for look in METHODS[name].looks(wishes)]
            yield from ((*each, False) for each in sorted(looks, key=lambda each: each[1].slow))
        for name, given in self.methods:
            if given:
                yield name, Look(settings=given), True
            elif name not in tuned:
                first, *others = load_method(name).looks(wishes) or [Look()]
                yield from ((name, look, True) for look in (replace(first, longer=False), *others))
