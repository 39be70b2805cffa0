"""What this folder's benchmarks put into each rank, so that a public program needs no edit.

It knows nothing of thinwire, and both launchers' ranks get it alike. The variable SHIM holds the
settings as JSON: the "program", its "batch" for each rank, the "num_samples" of an epoch, the
"sleep" of rank 0 for that batch, and the folder for the "events". It may have a "seed", and
"has_cuda" if the ranks run on the CUDA stand-in. "has_launcher" is false if the program itself
starts them. All its processes then get the shim.
"""

import json
import os

_settings = json.loads(os.environ.get("SHIM", "{}"))
# The launchers inherit the variable too, and must see the machine as it is.
if _settings and ("RANK" in os.environ or not _settings.get("has_launcher", True)):
    import _shim_programs

    _shim_programs.install()
