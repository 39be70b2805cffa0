"""The benchmark's list, its clock and its cards."""

from __future__ import annotations

import dataclasses
import random
import sys
from types import SimpleNamespace

import pytest
import torch
from replayed_meter import Recording, ReplayedMeter

from thinwire.errors import InputError
from thinwire.planner.bench import Card, compare, modes_of, read_card, run_list, works
from thinwire.planner.bench.measure import Row, measure
from thinwire.planner.bench.mode import Mode
from thinwire.planner.bench.networks import networks
from thinwire.planner.bench.operations import attention, convolution, matmul, operations, recurrent
from thinwire.planner.bench.render import bench_html, card_remarks, columns
from thinwire.planner.bench.work import Ready, Work, counted_flops, operation

CPU = torch.device("cpu")
NO_METER = ReplayedMeter([])
BILLION_MACS = {"AlexNet": 0.71, "VGG-16": 15.5, "ResNet": 4.1, "Inception": 5.7, "DenseNet": 2.9}
"""Of a forward pass of one image, as published."""


def counts(work: Work) -> bool:
    """Whether torch counts what the formula has: it counts all of causal attention, and a
    depthwise layer's gradients as if it were dense."""
    return "causal" not in work.name and work.name != "conv depthwise +bwd"


@pytest.mark.parametrize(
    "work",
    [
        *(work for work in operations(large=False) if work.kind != "recurrent"),
        *(recurrent(cell, 4, 3, 16, backward=b) for cell in ("LSTM", "GRU") for b in (False, True)),
    ],
    ids=lambda work: work.name,
)
def test_the_formula_of_an_operation_is_what_torch_counts(work):
    if work.kind != "memory" and counts(work):
        assert counted_flops(work) == pytest.approx(work.flops, rel=0.01)


@pytest.mark.slow
def test_published_networks_have_their_published_size():
    by_name = {work.name: work for work in networks(large=True)}
    for name, macs in BILLION_MACS.items():
        work = by_name[name]
        # Backward is two forwards, but for the first layer, whose input needs no gradient.
        assert counted_flops(work) / work.samples / 6e9 == pytest.approx(macs, rel=0.05), name


@pytest.mark.slow
def test_deep_speechs_formula_is_what_torch_counts():
    work = next(work for work in networks(large=False) if work.name == "Deep Speech 2 CTC")
    assert counted_flops(work) == pytest.approx(work.flops, rel=0.01)


@pytest.mark.slow
def test_every_network_learns_a_step_on_a_processor():
    for work in networks(large=False):
        ready = work.make(CPU, Mode())
        first = ready.step()
        assert isinstance(first, torch.Tensor)
        assert ready.error() == 0, work.name


@pytest.mark.parametrize("precision", ["fp32", "bf16", "fp16"])
def test_a_row_has_rounds_rate_and_energy(precision):
    meter = ReplayedMeter([Recording.of_power("cpu", {0.0: 100.0, 10.0: 100.0})])
    row = measure(matmul("small", 64, 64, 64), CPU, Mode(precision), 0.02, meter)
    assert not row.error
    assert 3 <= len(row.times) <= 7
    assert row.rate == 2 * 64**3 / row.time > 0
    assert row.watts == pytest.approx(100.0)
    assert row.joules == pytest.approx(100.0 * row.time)


def test_a_wrong_result_has_no_speed():
    def transposed(a: torch.Tensor, b: torch.Tensor) -> torch.Tensor:
        return (a @ b).T

    right = matmul("small", 64, 64, 64)
    make = operation(transposed, [(64, 64)] * 2, reference=torch.matmul)
    row = measure(dataclasses.replace(right, make=make), CPU, Mode(), 0.02, NO_METER)
    assert row.error.startswith("wrong result")
    assert row.times == []


def test_what_a_device_cannot_do_fails_its_row_alone():
    def refuse(a: torch.Tensor) -> torch.Tensor:
        raise RuntimeError("no kernel for this\nmore")

    work = Work(name="odd", kind="memory", make=operation(refuse, [(2, 2)]))
    card = run_list([work, matmul("s", 32, 32, 32)], CPU, [Mode()], 0.01, NO_METER)
    assert [row.error for row in card.rows] == ["no kernel for this", ""]


def row(name: str, time: float, *, seed: int = 0, kind: str = "matmul", **more) -> Row:
    """Five rounds that differ by 1 %."""
    rng = random.Random(f"{name} {seed}")
    times = [time * (1 + 0.01 * rng.gauss(0, 1)) for _ in range(5)]
    return Row(name=name, kind=kind, mode=Mode(), times=times, **more)


def card_of(*rows: Row) -> Card:
    return Card(device="d", about={}, rows=rows)


def test_the_roofline_tells_who_waits_for_the_memory():
    """A device of 10 TFLOP/s and 1 TB/s."""
    copy = Row(name="copy", kind="memory", mode=Mode(), nbytes=1e12, times=[1.0] * 5)
    big = convolution("vgg", 64, 256, 256, 56, 3, 1, 1)
    thin = convolution("depthwise", 64, 96, 96, 112, 3, 2, 96)
    rows = [
        Row(
            name="peak",
            kind="matmul",
            mode=Mode(),
            flops=1e13,
            intensity=683.0,
            times=[1.0] * 5,
        )
    ]
    for work in (big, thin, matmul("decode", 1, 4096, 4096)):
        rows.append(
            Row(
                name=work.name,
                kind=work.kind,
                mode=Mode(),
                flops=work.flops,
                intensity=work.intensity(torch.float32),
                times=[1.0] * 5,
            )
        )
    card = card_of(copy, *rows)
    assert (card.peak("fp32"), card.bandwidth) == (1e13, 1e12)
    assert [card.limit(each) for each in rows] == ["computing", "computing", "memory", "memory"]
    assert card.share(rows[0]) == 1.0


def test_two_cards_differ_where_a_row_is_slower_and_nowhere_else():
    names = [f"r{i}" for i in range(10)]
    first = card_of(*(row(name, 1.0) for name in names))
    second = card_of(*(row(name, 1.1 if name == "r3" else 1.0, seed=1) for name in names))
    told = [change for change in compare(first, second) if change.told]
    assert [change.name for change in told] == ["r3, fp32"]
    assert told[0].ratio == pytest.approx(1 / 1.1, rel=0.02)
    for seed in range(20):
        again = card_of(*(row(name, 1.0, seed=seed) for name in names))
        assert not any(change.told for change in compare(first, again))


def test_a_card_that_was_written_is_read_again(tmp_path):
    card = card_of(row("a", 1.0, watts=5.0, notes=["noisy"]))
    (tmp_path / "card.json").write_text(card.to_json())
    assert read_card(tmp_path / "card.json") == card
    (tmp_path / "other.json").write_text('{"rows": 3}')
    with pytest.raises(InputError, match="not a result"):
        read_card(tmp_path / "other.json")
    with pytest.raises(InputError, match="no row in common"):
        compare(card, card_of(row("b", 1.0)))
    with pytest.raises(InputError, match="thinwire-bench 0"):
        compare(card, dataclasses.replace(card, list_="thinwire-bench 0"))


def test_only_some_works_can_be_chosen():
    assert {work.kind for work in works(CPU, "lstm")} == {"recurrent", "model", "matmul"}
    with pytest.raises(InputError, match="kinds: matmul, conv"):
        works(CPU, "abacus")


def test_two_lstm_layers_of_1500_take_50_gflop_for_700_tokens():
    assert 2 * recurrent("LSTM", 20, 35, 1500).flops == pytest.approx(50.40e9)


def test_a_step_that_does_less_than_half_of_its_formula_fails():
    work = dataclasses.replace(matmul("small", 8, 8, 8), flops=2.1 * 2 * 8**3)
    assert measure(work, CPU, Mode(), 0.01, NO_METER).error.startswith("torch counts")


@pytest.mark.parametrize(
    "work",
    [
        convolution("c", 3, 2, 4, 9, 3, 2, 1, backward=True, padded=False),
        recurrent("LSTM", 3, 2, 8, backward=True),
        attention(2, 3, 8, 4, causal=True, backward=True),
    ],
    ids=lambda work: work.kind,
)
def test_the_checked_part_of_a_result_agrees_with_float64(work):
    assert 0 < work.make(CPU, Mode()).error() < 1e-5


@pytest.mark.slow
def test_a_compiled_row_checks_and_times_what_the_compiler_made(monkeypatch):
    real, calls = torch.compile, []

    def compiled(factor: float) -> Row:
        def backend(graph, inputs):
            return lambda *given: calls.append(1) or [factor * each for each in graph(*given)]

        monkeypatch.setattr(torch, "compile", lambda f, **more: real(f, backend=backend, **more))
        return measure(matmul("s", 8, 8, 8), CPU, Mode(compiled=True), 0.01, NO_METER)

    found = compiled(1.0)
    assert (found.label, found.error) == ("matmul s, fp32 compiled", "")
    assert len(calls) > len(found.times) >= 3
    assert compiled(2.0).error.startswith("wrong result")


def test_tf32_is_allowed_in_its_own_rows_alone(monkeypatch):
    def flags() -> tuple[bool, bool]:
        return torch.backends.cuda.matmul.allow_tf32, torch.backends.cudnn.allow_tf32

    before = flags()
    for precision in ("fp32", "tf32"):
        with Mode(precision).in_force():
            assert flags() == (precision == "tf32",) * 2
        assert flags() == before
    monkeypatch.setattr(torch.version, "hip", None)
    for major, names in ((7, "fp32 fp16"), (8, "fp32 tf32 bf16 fp16")):
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _, m=major: (m, 0))
        assert " ".join(map(str, modes_of(torch.device("cuda")))) == names


@pytest.fixture
def timed(monkeypatch):
    """Measures a work whose steps take `seconds(now)` on a clock of the test's own."""

    def run(work: Work, seconds, own_share: float = 1.0) -> Row:
        clock = SimpleNamespace(now=0.0)
        clock.perf_counter, clock.thread_time = lambda: clock.now, lambda: own_share * clock.now
        monkeypatch.setattr(sys.modules["thinwire.planner.bench.measure"], "time", clock)

        def step() -> None:
            clock.now += seconds(clock.now)

        def make(device: torch.device, mode: Mode) -> Ready:
            return Ready(step=step, error=lambda: 0.0) if device == CPU else work.make(device, mode)

        return measure(dataclasses.replace(work, make=make), CPU, Mode(), 1.0, NO_METER)

    return run


def test_rates_and_shares_follow_from_the_steps_times(timed):
    """A device of 100 GFLOP/s that takes 50 µs to begin."""
    rows = [
        timed(matmul(str(n), n, n, n), lambda now, n=n: 50e-6 + 2 * n**3 / 1e11) for n in (64, 1024)
    ]
    card = card_of(row("copy", 1.0, kind="memory", nbytes=1e11), *rows)
    assert rows[1].rate == pytest.approx(1e11, rel=0.01)
    assert [card.share(each) for each in rows] == pytest.approx([0.095, 1.0], rel=0.01)


def test_a_slow_start_is_left_out_and_throttling_and_other_programs_are_named(timed):
    work = matmul("s", 8, 8, 8)
    steady = timed(work, lambda now: 0.01 if now else 30.0)
    assert (steady.times, steady.notes) == (pytest.approx([0.01] * 7), [])
    assert steady.setup > 30
    hot = timed(work, lambda now: 0.01 if now < 0.6 else 0.02)
    assert hot.notes == ["noisy", "became slower meanwhile: heat, or other work"]
    assert timed(work, lambda now: 0.01, own_share=0.5).notes == ["the processor was shared"]


def test_joules_of_a_sample_with_and_without_the_recorded_idle_power():
    work = Row(name="a", kind="model", mode=Mode(), samples=500, times=[10.0] * 3, watts=100.0)
    card = Card(device="d", about={}, rows=(work,), idle_watts=25.0)
    cells = columns(card, [work])
    assert (cells["J/sample"], cells["above idle"]) == (["2 J"], ["1.5 J"])


def test_a_card_has_the_idle_power_and_flags_a_short_window():
    meter = ReplayedMeter([Recording.of_power("gpu", {0.0: 40.0, 1.0: 40.0})])
    card = run_list([matmul("s", 8, 8, 8)], CPU, [Mode()], 0.01, meter)
    assert card.idle_watts == 40.0
    assert any("a short window" in text for text in card_remarks(card))


def test_the_page_has_its_plots_and_text_stays_text():
    rows = (
        row("copy", 1.0, kind="memory", nbytes=1e10),
        row("<i>", 1.0, flops=1e11, intensity=50.0, notes=["<i>"]),
        row("<i>net", 1.0, kind="model", unit="image", flops=5e10, watts=9.0),
        Row(name="broken", kind="conv", mode=Mode("fp16"), error="<i>"),
    )
    page = bench_html(Card(device="<i>", about={"<i>": "<i>"}, rows=rows))
    assert "<i>" not in page
    for part in ("<title>&lt;i&gt;: ", 'aria-label="roofline"', "energy per image", ">failed<"):
        assert part in page


def test_passes_lie_apart_and_a_machine_whose_speed_changes_is_not_called_slower(monkeypatch):
    def card(*times: float) -> Card:
        left = iter(times)
        monkeypatch.setattr(
            "thinwire.planner.bench.run.measure", lambda w, *_: row(w.name, next(left))
        )
        chosen = [matmul(name, 8, 8, 8) for name in "ab"]
        return run_list(chosen, CPU, [Mode()], 0.0, NO_METER, passes=3)

    first, second = card(1.4, 2.0, 1.0, 2.0, 1.4, 2.0), card(1.4, 3.0, 1.4, 3.0, 1.4, 3.0)
    assert [each.time for each in first.rows] == pytest.approx([1.0, 2.0], rel=0.02)
    assert [each.notes for each in first.rows] == [["noisy"], []]
    assert [change.told for change in compare(first, second)] == [False, True]
