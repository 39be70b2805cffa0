"""Who computed, waited and sent when: the first steps of a run, a row per worker, as inline SVG."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from markupsafe import Markup

from thinwire.report import svg
from thinwire.report.charts import Scale, shortened, ticks
from thinwire.report.reader import RunRecord
from thinwire.report.record import Span, waits_of
from thinwire.report.words import percent_words
from thinwire.units import format_time

MAX_ROWS = 16
_MAX_SPANS = 4000
_STEPS = 4
_ROUNDS = 2
_ROW = 22
_TOP = 16
_LETTERS = (18, 9)  # of a name, in a wide and in a narrow picture
_NARROWEST = 0.35  # pixels; what is thinner is drawn together with its neighbour


def first_steps(run: RunRecord) -> float:
    """Where the picture ends: after a few steps and at least two exchanges, in seconds.

    Never later than the spans last, and early enough that the picture stays small.
    """
    last = max((span.end for span in run.spans), default=0.0)
    steps = sorted(line.time for line in run.steps if line.rank == 0)[:_STEPS]
    end = max([*steps, _end_of_rounds(run.spans)], default=last)
    begins = sorted(span.start for span in run.spans)
    if len(begins) > _MAX_SPANS:
        end = min(end, begins[_MAX_SPANS])
    return min(last, end * 1.03) or last


def _end_of_rounds(spans: Sequence[Span]) -> float:
    """When worker 0 has waited, after computing, for the second time."""
    mine = sorted((s for s in spans if s.rank == 0 and s.what != "send"), key=lambda s: s.start)
    rounds, end, computed = 0, 0.0, False
    for span in mine:
        if span.what == "compute":
            if rounds == _ROUNDS and not computed:
                return end
            computed = True
        elif computed or rounds:
            rounds += computed
            end, computed = max(end, span.end), False
    return end


def gantt(run: RunRecord, names: Sequence[str], slower: Sequence[float], *, width: int) -> str:
    """The picture of one run's first steps; empty if no span was recorded.

    Args:
        run: with spans.
        names: a node name per worker.
        slower: per worker, how many times longer it computes than the fastest node.
        width: pixels; at most 500 leaves out what the right edge says.
    """
    end = first_steps(run)
    if end <= 0:
        return ""
    body, height = rows_of_steps(run.spans, names, slower, waiting_shares(run), width, end)
    return svg.picture(f"timeline of {run.start.label}", width, height, body)


def waiting_shares(run: RunRecord) -> list[float | None]:
    """The share of its time that each worker waited."""
    waits = [] if run.end is None else waits_of(run.end)
    return [waited / whole if whole > 0 else None for waited, whole in waits]


def rows_of_steps(
    spans: Sequence[Span],
    names: Sequence[str],
    slower: Sequence[float],
    waiting: Sequence[float | None],
    width: int,
    end: float,
) -> tuple[Markup, int]:
    """The content of `gantt`'s picture up to `end` seconds, and its height in pixels."""
    slower = [*slower, *[1.0] * len(names)][: len(names)]
    rows = shown_ranks(slower, MAX_ROWS)
    small = width <= 500
    name_width = 8 * max((min(len(names[rank]), _LETTERS[small]) for rank in rows), default=0)
    left, right = (name_width + 22, 8) if small else (max(132, name_width + 84), 92)
    x = Scale(low=0.0, high=end, start=left, end=width - right)
    height = _TOP + _ROW * len(rows) + 26
    parts = [] if small else [svg.text("tick", width - 4, 11, "waiting", anchor="end")]
    for value in ticks(0.0, end, 3 if small else 8):
        anchor = "middle" if x(value) < x.end - 14 else "end"
        parts.append(svg.rule("grid", x(value), _TOP - 4, x(value), height - 22))
        parts.append(svg.text("tick", x(value), height - 5, format_time(value), anchor=anchor))
    for place, rank in enumerate(rows):
        top = _TOP + place * _ROW
        parts += _row(spans, rank, x, top, end)
        parts.append(_name(names[rank], slower[rank], left - 7, top + 14, small))
        if not small and rank < len(waiting):
            share = percent_words(waiting[rank])
            parts.append(svg.text("tick", width - 4, top + 14, share, anchor="end"))
    return Markup().join(parts), height


def shown_ranks(slower: Sequence[float], most: int) -> list[int]:
    """All workers, or the first ones and the slowest ones where there are more than `most`."""
    ranks = range(len(slower))
    slowest = sorted(ranks, key=lambda rank: (-slower[rank], rank))[: max(2, most // 4)]
    first = [rank for rank in ranks if rank not in slowest]
    return sorted([*first[: most - len(slowest)], *slowest])


def _name(name: str, slower: float, x: int, y: int, small: bool) -> Markup:
    short = shortened(name, _LETTERS[small])
    if slower < 1.05:
        return svg.text("name", x, y, short, anchor="end")
    mark = "▾" if small else svg.tag("tspan", f"{slower:.2g}× slower", css="tick")
    return svg.text("name slow", x, y, f"{short} ", mark, anchor="end")


def _row(spans: Sequence[Span], rank: int, x: Scale, top: int, end: float) -> Iterator[Markup]:
    heights = {"wait": (top + 2, 14), "compute": (top + 2, 14), "send": (top + 17, 3.5)}
    for what, (at, high) in heights.items():
        mine = [s for s in spans if s.rank == rank and s.what == what and s.start < end]
        path = "".join(
            f"M{a:.1f} {at}h{max(b - a, 0.4):.1f}v{high}H{a:.1f}z" for a, b in _pieces(mine, x, end)
        )
        if path:
            yield svg.tag("path", css=what, d=path)


def _pieces(spans: list[Span], x: Scale, end: float) -> list[tuple[float, float]]:
    """Pixel stretches, those closer than can be seen drawn as one."""
    pieces: list[tuple[float, float]] = []
    for span in sorted(spans, key=lambda s: s.start):
        a, b = x(max(span.start, 0.0)), x(min(span.end, end))
        if pieces and a - pieces[-1][1] < _NARROWEST:
            pieces[-1] = pieces[-1][0], max(b, pieces[-1][1])
        else:
            pieces.append((a, b))
    return pieces
