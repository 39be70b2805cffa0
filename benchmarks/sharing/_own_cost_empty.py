"""Trains for one step. Prints the seconds that loading torch has taken.

Under `share`, the engine loads inside that `import`. A finder of modules sees when that begins, so
that it counts as thinwire's time. The watch on the files that torch opens doesn't count.

The arguments name the standard modules that torch loads. They are loaded before it, or those that
`share` has loaded earlier would seem to be its own cost.
"""

import importlib
import json
import sys
import time


class Notice:
    first_own = None

    def find_spec(self, name, path, target=None):
        if name.startswith("thinwire.") and "torch" in sys.modules and self.first_own is None:
            self.first_own = time.perf_counter()


if __name__ == "__main__":
    for name in sys.argv[1:]:
        importlib.import_module(name)
    sys.meta_path.insert(0, notice := Notice())
    began = time.perf_counter()
    import torch

    ended = notice.first_own or time.perf_counter()
    model = torch.nn.Linear(4, 1)
    model(torch.ones(2, 4)).sum().backward()
    print(json.dumps({"in_torch": ended - began}))
