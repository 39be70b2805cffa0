"""What is timed beside `share` keeps its freed memory as `share` does."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="only glibc has such a switch"),
]

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
STEPS = 20
PAGES = 4096

# In a process of its own, since asking for the variables changes the asker's allocator.
ASK = f"""
import json, pathlib, sys
sys.path.insert(0, {str(BENCHMARKS)!r})
from sharing import _runs, public
from thinwire.api import demo

def first_run(name, launcher, words, variables, *_):
    print(json.dumps({{name: variables, "labs": _runs.ENVIRONMENT, "public": public.ENVIRONMENT}}))
    sys.exit()

demo._run = first_run
demo.all_cards = list
demo.run_demo(1, pathlib.Path("demo"), lambda line: None)
"""

# As layers' activations come and go, in a program that knows nothing of thinwire.
TRAIN = f"""
import resource
for step in range({STEPS} + 1):
    if step == 1:
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    blocks = [b"x" * ({PAGES} * 4096 // 16) for _ in range(16)]
    del blocks
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def output_of(code, variables, folder=None):
    plain = {k: v for k, v in os.environ.items() if not k.startswith(("MALLOC_", "GLIBC_"))}
    command = [sys.executable, "-c", code]
    return json.loads(subprocess.check_output(command, env=plain | variables, cwd=folder))


def test_the_demos_python_and_the_benchmarks_commands_take_no_pages_anew(tmp_path):
    environments = output_of(ASK, {}, tmp_path)
    pages = {name: output_of(TRAIN, variables) for name, variables in environments.items()}
    assert pages.keys() == {"python", "labs", "public"}
    assert max(pages.values()) < PAGES / 4, pages
    assert output_of(TRAIN, {}) > PAGES
