"""`thinwire bench` in this process, and its card in `probe` and `plan`."""

from __future__ import annotations

import importlib
import json
import sys
from pathlib import Path

import pytest

from thinwire.cluster import load_cluster
from thinwire.planner.bench import Card
from thinwire.planner.bench.measure import Row
from thinwire.planner.bench.mode import Mode

cli = importlib.import_module("thinwire.cli.main")


@pytest.fixture
def thinwire(tmp_path, monkeypatch, capsys):
    """Run the verb in a folder of its own: code, output, errors."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("thinwire._base.allocator.keep_freed_memory", lambda: False)

    def run(*arguments: str, verb: str = "bench") -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["thinwire", verb, *arguments])
        monkeypatch.setattr(sys, "path", list(sys.path))
        with pytest.raises(SystemExit) as ended:
            cli.main()
        out, err = capsys.readouterr()
        return int(ended.value.code or 0), out, err

    return run


def test_a_card_is_printed_written_and_compared(thinwire):
    words = ("--device", "cpu", "--only", "matmul 256", "--seconds", "0.02")
    code, out, _ = thinwire(
        *words, "--precisions", "fp32,bf16", "--json", "c.json", "--html", "c.html"
    )
    assert code == 0
    assert "matmul 256" in Path("c.html").read_text()
    assert "bf16" in out
    assert "FLOP/s" in out
    code, out, _ = thinwire("compare", "c.json", "c.json")
    assert code == 0
    assert "1.00×" in out


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (("--only", "abacus", "--device", "cpu"), "no such work"),
        (("--precisions", "fp31"), "did you mean 'fp32'"),
        (("--precisions", "tf32", "--device", "cpu"), "Ampere or newer"),
        (("--modes", "compile"), "did you mean 'compiled'"),
        (("--device", "meta"), "--device 'meta'"),
        (("--device", "toaster"), "--device 'toaster'"),
        (("--json", "no/where.json"), "folder that exists"),
        (("compare", "a.json", "b.json"), "a.json: cannot be read"),
    ],
)
def test_bad_input_is_exit_code_2(thinwire, arguments, named):
    code, out, err = thinwire(*arguments)
    assert (code, out) == (2, "")
    assert named in err


def write_card(memory: float = 8e11) -> None:
    """A GPU of 8 TFLOP/s in fp32 and 16 in bf16."""
    rows = [Row(name="copy", kind="memory", mode=Mode(), nbytes=memory, times=[1.0] * 3)]
    rows += [
        Row(name="ResNet", kind="model", mode=Mode(name), flops=8e12, times=[t] * 3, watts=220.0)
        for name, t in (("fp32", 1.0), ("bf16", 0.5))
    ]
    card = Card(device="GPU\n[x]", about={}, rows=tuple(rows), idle_watts=40.0)
    Path("card.json").write_text(card.to_json())


@pytest.mark.slow
def test_a_card_becomes_a_node_that_plan_prices(thinwire):
    write_card()
    Path("cluster.layers.toml").write_text("of an earlier probe")
    words = ("--card", "card.json", "--model", "resnet, bf16", "--force")
    assert thinwire(*words, verb="probe")[0] == 0
    [node] = load_cluster("cluster.toml").nodes
    assert (node.flops, node.memory_rate) == (16e12, 8e11)
    assert (node.power_idle, node.power_busy) == (40, 220)
    words = ("cluster.toml", "--model", "resnet50", "--target", "energy", "--json")
    [row] = json.loads(thinwire(*words, verb="plan")[1])["simulation"]["rows"]
    assert row["joules_per_sample"] == pytest.approx(220 * 6 * 4.1e9 / 16e12, rel=0.1)


@pytest.mark.parametrize(
    ("memory", "words", "named"),
    [
        (0.0, (), "--only model,memory"),
        (1.0, ("--model", "bert"), "ResNet, fp32; ResNet, bf16"),
        (1.0, ("--batch", "8"), "--batch has no effect"),
    ],
)
def test_a_card_that_cannot_describe_a_node_is_refused(thinwire, memory, words, named):
    write_card(memory)
    code, _, err = thinwire("--card", "card.json", *words, verb="probe")
    assert code == 2
    assert named in err
    assert not Path("cluster.toml").exists()


def test_a_comparison_names_devices_unequal_threads_and_missing_rows(thinwire):
    for name, threads in (("a", 1), ("b", 8)):
        rows = [Row(name=n, kind="model", mode=Mode(), times=[1.0] * 3) for n in ("[/x]", name)]
        card = Card(device=f"chip {name}", about={"threads": threads}, rows=tuple(rows))
        Path(name).write_text(card.to_json())
    out = thinwire("compare", "a", "b")[1]
    for part in ("chip a", "chip b", "[/x]", "threads: 1 on the first, 8 on", "the second: b,"):
        assert part in out
    assert "no effect" in thinwire("--html", "x.html", "compare", "a", "b")[2]
