"""Try a split on the default config of every causal language model in transformers.

    python benchmarks/splitting/split_survey.py            about 15 minutes on one core; it resumes
    python benchmarks/splitting/split_survey.py llama opt  only these, again

No weights are needed. For each full-size config, the script builds the miniature, proves a cut in
the middle, saves the miniature, loads its two stages as a run does, and compares their loss with
that of the whole model. It prints the table of refused models of split.md, and exits
with 1 if a model crashes, is wrong, or takes 1 GB.

`make bench` runs this script.
"""

from __future__ import annotations

import argparse
import copy
import gc
import json
import multiprocessing
import sys
import tempfile
import traceback
import warnings
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

import torch
import transformers
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from thinwire._base.observing import one_line
from thinwire._base.system.memory import process_memory
from thinwire.errors import InputError
from thinwire.run.split._costs import Shapes, Usage
from thinwire.run.split._layout import layout_of
from thinwire.run.split._loading import class_and_config, load_stage
from thinwire.run.split._miniature import batch_of, miniature_of
from thinwire.run.split._model import split_class
from thinwire.run.split._proof import prove, split_pass

COMPLETED = {
    "deepseek_v2": {"num_experts_per_tok": 6},
    "dbrx": {"attn_config": {"rope_theta": 1e4, "clip_qkv": 8.0}},
    "dots1": {"n_routed_experts": 128, "n_shared_experts": 2, "num_experts_per_tok": 6},
    "hunyuan_v1_dense": {"head_dim": 128},
    "hunyuan_v1_moe": {"head_dim": 128},
    "lfm2_moe": {"layer_types": ["conv", "conv", "full_attention", "conv"] * 8},
    "cohere_compass_text": {"rope_parameters": {"full_attention": None}},
    "ministral": {"head_dim": 128},
    "nemotron": {"num_key_value_heads": 8},
    "reformer": {"is_decoder": True},
    "xmod": {"default_language": "en_XX"},
}
"""Values that a default config leaves open, and without which its model doesn't run."""


def skeleton_of(cls: Any, config: Any) -> Any:
    with torch.device("meta"):
        return cls._from_config(copy.deepcopy(config), dtype=torch.float32)


def outcome_of(kind: str, memory: list[int]) -> tuple[str, str]:
    """The verdict on a model type and its reason. The proof's bytes are appended to `memory`."""
    try:
        config = transformers.AutoConfig.for_model(kind, **COMPLETED.get(kind, {}))
        cls, config, _ = class_and_config(kind, {"config": config})
        skeleton = skeleton_of(cls, config)
    except InputError as error:
        return "refused", str(error)
    except Exception as error:
        return "no default", one_line(error)
    torch.manual_seed(0)
    before = process_memory()
    try:
        miniature = miniature_of(cls, config)
        layout = layout_of(miniature)
        Shapes(skeleton, layout, None).costs(Usage(tokens=512, value_bytes=2))
        if len(layout.layers) < 2:
            return "no default", "it has one layer"
        cuts = [len(layout.layers) // 2]
        prove(miniature, layout, cuts)
    except InputError as error:
        return "refused", str(error)
    finally:
        memory.append(process_memory(peak=True) - before)
    batch = batch_of(miniature, 7)
    with tempfile.TemporaryDirectory() as folder:
        miniature.save_pretrained(folder)
        parts = []
        for stage in (0, 1):
            absent, options = layout.absent(stage, cuts), {"config": miniature.config}
            narrow = skeleton_of(cls, miniature.config)
            parts.append(load_stage(split_class(cls), folder, narrow, absent, options))
            parts[-1].__class__ = cls  # its forward pass must not ask for other ranks
        loss = split_pass(parts, layout, cuts, batch)[0].item()
        with torch.no_grad():
            right = miniature(**batch).loss.item()
            if abs(loss - right) >= 1e-5:  # the files of some models don't restore them exactly
                right = cls.from_pretrained(folder, config=miniature.config)(**batch).loss.item()
    return ("right", "") if abs(loss - right) < 1e-5 else ("wrong", f"loss {loss}, not {right}")


def examine(kind: str, file: Path) -> None:
    """Append a model type's outcome to the file."""
    memory: list[int] = []
    try:
        verdict, reason = outcome_of(kind, memory)
    except Exception as error:
        traceback.print_exc()
        verdict, reason = "crashed", one_line(error)
    line = {"model": kind, "verdict": verdict, "reason": reason, "memory": sum(memory)}
    with file.open("a", encoding="utf-8") as lines:
        print(json.dumps(line), file=lines)
    print(kind, verdict, reason, file=sys.stderr, flush=True)


def read(file: Path) -> dict[str, dict[str, Any]]:
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    return {line["model"]: line for line in map(json.loads, lines)}


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("models", nargs="*", help="model types, such as llama")
    default = Path(f"build/split_survey_{transformers.__version__}.jsonl")
    parser.add_argument("--out", type=Path, default=default, help="keeps the outcomes so far")
    args = parser.parse_args()
    args.out.parent.mkdir(parents=True, exist_ok=True)
    warnings.simplefilter("ignore")
    transformers.logging.set_verbosity(transformers.logging.CRITICAL)
    transformers.logging.disable_progress_bar()
    outcome_of("gpt_neox", [])  # imports what all models need, once
    gc.freeze()
    done = read(args.out)
    kinds = args.models or [kind for kind in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES if kind not in done]
    for kind in kinds:  # a process each, so that each has its own peak of memory
        process = multiprocessing.get_context("fork").Process(target=examine, args=(kind, args.out))
        process.start()
        process.join()
    outcomes = read(args.out)
    by_reason = defaultdict(list)
    for kind, line in sorted(outcomes.items()):
        if line["verdict"] != "right":
            reason = line["reason"].split("can't be split")[-1].partition(": ")[2] or line["reason"]
            by_reason[line["verdict"], reason].append(f"`{kind}`")
    print("| models | verdict | reason |\n|---|---|---|")
    for (verdict, reason), names in sorted(by_reason.items()):
        print(f"| {', '.join(names)} | {verdict} | {reason} |")
    counts = Counter(line["verdict"] for line in outcomes.values())
    largest = max(outcomes.values(), key=lambda line: line["memory"])
    print(
        f"\n{dict(counts)}; {largest['model']} took most memory: {largest['memory'] / 1e6:.0f} MB"
    )
    lost = [kind for kind in kinds if kind not in outcomes]
    if lost:
        print("killed:", *lost)
    return int(bool(lost or counts["wrong"] or counts["crashed"] or largest["memory"] >= 1e9))


if __name__ == "__main__":
    sys.exit(main())
