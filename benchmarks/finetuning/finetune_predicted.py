"""examples/finetune_lora.py as `probe` and `compare` predict it, then as it really runs.

    python benchmarks/finetuning/finetune_predicted.py TEXT

Two hosts of one core each; needs root, for network namespaces, and takes about twelve minutes. Time
and host 0's bytes count from the call of `train` to the last step. Evaluation is left out, as it is
in `compare`. Real bytes are the interface's, so they include TCP's headers and acknowledgements.
`compare` counts payload; the last column adds Ethernet's, IP's and TCP's headers to that.

`make bench` leaves this script out: it needs arguments.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from common.netns import Lab, why_not
from finetuning.finetune import DILOCO
from thinwire.report import read_record

HOST = Path(__file__).with_name("_finetune_host.py")
EXAMPLE = Path(__file__).parents[2] / "examples/finetune_lora.py"
THINWIRE = [sys.executable, "-m", "thinwire"]
WAYS = {"localsgd": "example", "diloco": DILOCO, "ddp": "plain"}
"""By compared method, what the host script calls it. `ddp` really runs as PyTorch's own."""
UNREACHED_LOSS = "0.001"
FRAMING = 1514 / 1448


def on_hosts(lab: Lab, command: list[str]) -> str:
    """What host 0 prints. The hosts reach no hub: they read this machine's cache."""
    env = {"HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1", "LOCAL_WORLD_SIZE": "1"}
    hosts = lab.start(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    printed = [host.communicate() for host in hosts]
    if hosts[0].returncode:
        sys.exit(b"".join(printed[0]).decode())
    return printed[0][0].decode()


def main() -> None:
    """Print a Markdown table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text")
    parser.add_argument("--link", default="20mbit")
    parser.add_argument("--steps", type=int, default=120)
    parser.add_argument("--methods", nargs="+", choices=WAYS, default=list(WAYS))
    parser.add_argument("--out", type=Path, help="keeps the cluster file and the comparison")
    options = parser.parse_args()
    if reason := why_not():
        sys.exit(reason)
    flags = [options.text, f"--max_steps={options.steps}", f"--eval_steps={options.steps}"]
    flags += ["--held_out=2", "--save_strategy=no", "--disable_tqdm=true", "--use_cpu=true"]
    with tempfile.TemporaryDirectory() as scratch:
        folder = options.out or Path(scratch)
        folder.mkdir(exist_ok=True)
        cluster, compared = str(folder / "two.toml"), folder / "compared"
        with Lab(2, options.link) as lab:
            on_hosts(lab, [*THINWIRE, "probe", "--threads=1", "-o", cluster])
        methods = ",".join(options.methods).replace("diloco", DILOCO)
        asked = [f"--methods={methods}", f"--out={compared}", "--", *flags]
        subprocess.run([*THINWIRE, "compare", cluster, EXAMPLE, *asked], check=True)
        print(
            "| method | predicted | real | error | predicted bytes | real | error | with headers |"
        )
        print("|---" * 8 + "|")
        for run in read_record(compared).runs:
            host = [sys.executable, str(HOST), WAYS[run.start.method], UNREACHED_LOSS]
            with Lab(2, options.link) as lab:
                output = on_hosts(lab, [*host, *flags, f"--output_dir={scratch}"])
            _, seconds, sent, _ = json.loads(output.splitlines()[-1])["curve"][-1]
            last = run.evals[-1]
            print(
                f"| {run.start.method} | {last.time:.1f} s | {seconds:.1f} s | "
                f"{last.time / seconds - 1:+.1%} | {last.sent / 1e6:.2f} MB | "
                f"{sent / 1e6:.2f} MB | {last.sent / sent - 1:+.1%} | "
                f"{FRAMING * last.sent / sent - 1:+.1%} |",
                flush=True,
            )


if __name__ == "__main__":
    main()
