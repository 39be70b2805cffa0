"""Counts the shipped models again and writes their tables; needs torchvision.

python tests/models/publish.py [NEW_NAME ...]
"""

import json
import sys
from pathlib import Path

from thinwire import models
from thinwire.models.describe import count_model

if __name__ == "__main__":
    folder, totals = Path(models.__file__).with_name("tables"), []
    for name in sorted({*models.PUBLISHED, *sys.argv[1:]}):
        table = count_model(name)
        (folder / f"{name}.toml").write_text(table.to_toml(), "utf-8")
        values = [table.num_params, len(table.tensors), table.macs, table.sample, table.source]
        totals.append(f"{name} = {json.dumps(values, ensure_ascii=False)}\n")
    head = "# parameters, tensors, forward MACs of one sample, sample, source\n"
    (folder / "totals.toml").write_text(head + "".join(totals), "utf-8")
