"""The steps of `thinwire share` beside those of `python`, with sleeps or simulated GPUs.

    python benchmarks/sharing/speed.py pc llama hosts
    python benchmarks/sharing/speed.py pc --only 11M --verbose
    python benchmarks/sharing/speed.py llama --only "one PC" --beside OTHER/.venv/bin/python

pc       Two devices in one PC, with the real bytes of three models, and DDP over gloo.
llama    Llama 8B's LoRA on simulated GPUs, in one PC and behind rate-limited links.
hosts    Each way of dividing a step on up to eight PCs, equal and unequal, with small weights.
python   The time in Python that dividing adds to a step of that Llama.
codecs   The time of quantizing that Llama's values on a CPU.

The processes, the commands `share` and `join`, TLS and thinwire's own Python are real. `share` has
its defaults, but waits for all hosts before the first step. `pc` and `hosts` time 50 steps after
the first 20, so the recurring checks count. `llama` times a few steps between two checks.
The simulated GPU is that of tests/helpers, an RTX 4090 by published figures.

It needs root and two idle cores. It always measures anew, and appends to `--out`. Its tables count
all stored runs of this code.

`make bench` leaves this script out: it needs root and half an hour.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import re
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common._code import measured_code
from common._spread import spread
from common._stored_rows import Row, StoredRows
from common._tables import markdown
from common._turns import say
from common.netns import why_not
from sharing._speed_cases import EXCHANGE, HERE, TABLES, Scenario
from sharing._speed_runs import Job, forked_pythons, run_side_by_side, version_of
from sharing._speed_table import cells_of, describe_costs, overview

LLAMA_VALUES = 42_000_000


class Benchmark:
    """Makes the runs that the command line asks for, and prints tables."""

    def __init__(self, args: argparse.Namespace):
        self._args = args
        self._store = StoredRows(args.out)
        self._code = measured_code()
        self.is_complete = True

    def table(self, name: str) -> None:
        """Print one of `TABLES`."""
        scenarios = self._chosen(TABLES[name])
        together = self._args.together if name == "hosts" else 0
        ways = {label: self._ways(scenario, together) for label, scenario in scenarios.items()}
        jobs = [job for by_way in ways.values() for repeats in by_way.values() for job in repeats]
        self._run(jobs, together)
        rows = [
            {"scenario": label, "way": way, **cells_of(scenarios[label], *results)}
            for label, by_way in ways.items()
            for way, repeats in by_way.items()
            if (results := self._results(repeats))
        ]
        if rows:
            print(markdown(rows), end="\n\n", flush=True)
        if rows and name == "hosts":
            print(overview({row["scenario"]: row for row in rows if row["way"] == "`share`"}))

    def python(self) -> None:
        """Print what dividing adds to a step."""
        for way, jobs in self._ways(EXCHANGE).items():
            self._run(jobs, 0)
            if results := self._results(jobs):
                print(f"Under {way}, a step adds {describe_costs(*results)}.")

    def codecs(self) -> None:
        """Print the time of each stage of an exchange."""
        from sharing._codec_times import codec_times

        times = codec_times(LLAMA_VALUES, bits=4)
        self._store.add({"codecs": 4}, self._code | times)
        for stage, seconds in times.items():
            print(f"On a CPU, in 4 bits, {stage} in {spread(seconds)} s.")

    def _chosen(self, scenarios: Mapping[str, Scenario]) -> dict[str, Scenario]:
        chosen = {name: scenarios[name] for name in scenarios if re.search(self._args.only, name)}
        if self._args.steps:
            untimed, timed = self._args.steps
            for name, scenario in chosen.items():
                script = replace(scenario.script, steps=untimed + timed, timed=timed)
                chosen[name] = replace(scenario, script=script)
        return chosen

    def _ways(self, scenario: Scenario, together: int = 0) -> dict[str, list[Job]]:
        """The repeats of each line that the scenario has in its table."""
        ways = {"`share`": Job(scenario, "share")}
        if beside := self._args.beside:
            ways[f"`share` {version_of(beside)}"] = Job(scenario, "share", python=beside)
        if scenario.has_ddp:
            ways["DDP over gloo"] = Job(scenario, "DDP")
        repeats = range(self._args.repeats)
        return {
            way: [replace(job, repeat=i, together=together) for i in repeats]
            for way, job in ways.items()
        }

    def _run(self, jobs: Iterable[Job], together: int) -> None:
        in_turn = sorted(jobs, key=lambda job: job.repeat)  # so that drift hits all ways alike
        needed = dict.fromkeys(each for job in in_turn for each in (job.alone, job))
        waves = _waves(list(needed), together)
        if waves and (reason := why_not()):
            sys.exit(reason)
        with forked_pythons() if waves and together else contextlib.nullcontext():
            for number, wave in enumerate(waves, 1):
                began = time.perf_counter()
                self.is_complete &= run_side_by_side(wave, self._store, self._code)
                ways = ", ".join(dict.fromkeys(job.way for job in wave))
                say(f"{number} of {len(waves)} ({ways}) took {time.perf_counter() - began:.0f} s")

    def _results(self, repeats: Sequence[Job]) -> tuple[list[Row], list[Row]] | None:
        """This code's runs of `python`, and those of the job. None if either has none."""
        job = repeats[0]
        alone, results = (self._store.of_latest_code(x.settings) for x in (job.alone, job))
        if not all(runs and runs[0].get("code") == self._code["code"] for runs in (alone, results)):
            return None
        if self._args.verbose:
            for result in results:
                say(job, *result["lines"], result["first steps"], result["steps"], sep="\n")
        return alone, results


def _waves(jobs: Sequence[Job], together: int) -> list[list[Job]]:
    """Runs that are made side by side, with about `together` hosts. 0 makes each run alone."""
    if not together:
        return [[job] for job in jobs]
    # The joiners' start would slow the few steps of `python`, and so raise the speed-ups.
    alone = [job for job in jobs if job.way == "python"]
    # Runs with many hosts take the most of the processor, so each wave gets some of them.
    shared = sorted((job for job in jobs if job not in alone), key=_num_hosts, reverse=True)
    count = math.ceil(sum(map(_num_hosts, shared)) / together)
    return list(filter(None, [alone, *(shared[start::count] for start in range(count))]))


def _num_hosts(job: Job) -> int:
    return len(job.scenario.speeds)


def main() -> None:
    """Print the tables in the order that is asked for."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("tables", nargs="+", choices=[*TABLES, "python", "codecs"])
    add("--only", default="", help="a pattern for the scenarios' names")
    add("--repeats", type=int, default=1)
    add("--beside", help="another version's Python, whose share runs too")
    add("--again", action="store_true", help="measure anew, which is the default")
    add("--steps", nargs=2, type=int, metavar=("UNTIMED", "TIMED"), help="for a shorter look")
    add("--together", type=int, default=44, help="about so many hosts sleep at once in `hosts`")
    add("--verbose", action="store_true", help="also print thinwire's lines and each step's time")
    add("--out", type=Path, default=HERE.parent / "results/share_speed.jsonl")
    args = parser.parse_args()
    names = [name for table in args.tables for name in TABLES.get(table, [table])]
    if not any(re.search(args.only, name) for name in names):
        parser.error(f"--only matches none of: {'; '.join(names)}")
    benchmark = Benchmark(args)
    for name in args.tables:
        if name in TABLES:
            benchmark.table(name)
        else:
            getattr(benchmark, name)()
    sys.exit(0 if benchmark.is_complete else "Runs have failed.")


if __name__ == "__main__":
    main()
