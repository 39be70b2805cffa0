"""Loads a program's shipped files without thinwire, and prints their metrics on held-out data.

    python _shim_scoring.py FILE...

It runs in the program's folder, with the shim's variables, so that it finds the same tiny model.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import sys

import torch


def main() -> None:
    gc.disable()  # collections take a fifth of the imports' time, which is most of the work
    # A file that needs thinwire to load would be of no use to most who get it.
    sys.modules["thinwire"] = None
    sys.path.insert(0, os.getcwd())
    name = json.loads(os.environ["SHIM"])["program"]
    score = getattr(importlib.import_module("_shim_scores"), name, None)
    if score is None:
        score = importlib.import_module(f"_shim_for_{name}").score
    metrics = []
    for file in sys.argv[1:]:
        torch.manual_seed(0)  # all files get the same noise and masks
        with torch.no_grad():
            metrics.append(round(float(score(file)), 5))
    print(json.dumps(metrics))
    gc.freeze()  # the interpreter would collect once more at its exit


if __name__ == "__main__":
    main()
