"""A chart of a training over time. Its colours suit a light page and a dark one alike."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import mean, median

from common._stored_rows import Row
from sharing._training_cases import PEERS
from thinwire.report.charts import ticks
from thinwire.report.svg import tag

_WIDTH = 720
_HEIGHT = 320
_LEFT = 44
_RIGHT = 704
_TOP = 36
_BOTTOM = 272
_GREY = "#737d89"
_BLUE = "#2f7fe8"
_ORANGE = "#c8690f"


@dataclass(frozen=True)
class _Line:
    name: str
    colour: str
    results: list[Row]
    dashes: str | None = None

    @property
    def seconds(self) -> float:
        return median(result["seconds"] for result in self.results)

    @property
    def points(self) -> list[tuple[float, float]]:
        """The seeds' mean curve."""
        curves = [result["curve"] for result in self.results]
        return [
            (median(seconds for seconds, _ in logs), mean(loss for _, loss in logs))
            for logs in zip(*curves, strict=True)
        ]

    def stroke(self, path: str) -> str:
        style = {"stroke_width": 2.5, "stroke_linejoin": "round", "stroke_dasharray": self.dashes}
        return tag("path", d=path, fill="none", stroke=self.colour, **style)


def chart(rounds: Sequence[Row]) -> str:
    """An SVG of one PC, `share`, and the fastest peer, from each round's figures by way.

    All lines have the same rounds, since a seed moves the loss more than a way does.
    """
    lines = [
        _Line("one PC, python", _GREY, [ways["python"] for ways in rounds]),
        _Line("two PCs, thinwire share", _BLUE, [ways["share"] for ways in rounds]),
    ]
    peers = [
        _Line(f"two PCs, {name}", _ORANGE, [ways[peer] for ways in rounds], "6 4")
        for peer, name in PEERS.items()
        if all(peer in ways for ways in rounds)
    ]
    lines += sorted(peers, key=lambda line: line.seconds)[:1]
    summary = "; ".join(f"{line.name} ends after {line.seconds:.0f} s" for line in lines)
    return tag(
        "svg",
        tag("title", f"Training loss over time: {summary}"),
        *_plot_losses(lines),
        xmlns="http://www.w3.org/2000/svg",
        viewBox=f"0 0 {_WIDTH} {_HEIGHT}",
        width=_WIDTH,
        role="img",
        font_family="Segoe UI, Helvetica, Arial, DejaVu Sans, sans-serif",
        font_size=14,
    )


@dataclass(frozen=True)
class _Frame:
    """Seconds from 0 to `end` run to the right, and values from `low` to `high` upwards."""

    end: float
    low: float
    high: float

    def x(self, seconds: float) -> float:
        return round(_LEFT + (_RIGHT - _LEFT) * seconds / self.end, 1)

    def y(self, value: float) -> float:
        return round(_TOP + (_BOTTOM - _TOP) * (self.high - value) / (self.high - self.low), 1)

    def path(self, points: Iterable[tuple[float, float]]) -> str:
        return "M" + "L".join(f"{self.x(at)} {self.y(value)}" for at, value in points)

    def axes(self, title: str) -> list[str]:
        parts = [
            tag("path", d=f"M{_LEFT} {_TOP - 6}V{_BOTTOM}H{_RIGHT}", fill="none", stroke=_GREY),
            _text(8, 18, title, "start"),
            _text(self.x(self.end / 2), _HEIGHT - 8, "seconds since the command", "middle"),
        ]
        for value in ticks(self.low, self.high, 4):
            parts.append(tag("path", d=f"M{_LEFT} {self.y(value)}h-4", stroke=_GREY))
            parts.append(_text(_LEFT - 8, self.y(value) + 5, f"{value:g}", "end"))
        for seconds in range(0, int(self.end), 60 if self.end > 180 else 15):
            parts.append(tag("path", d=f"M{self.x(seconds)} {_BOTTOM}v4", stroke=_GREY))
            parts.append(_text(self.x(seconds), _BOTTOM + 20, str(seconds), "middle"))
        return parts

    def ending(self, line: _Line, height: float) -> list[str]:
        """A dot at the time at which the command ended, and a dotted line up to `height`."""
        x = self.x(line.seconds)
        upwards = f"M{x} {_BOTTOM}V{self.y(height)}"
        return [
            tag("path", d=upwards, stroke=line.colour, stroke_dasharray="3 3"),
            tag("circle", cx=x, cy=_BOTTOM, r=5, fill=line.colour),
        ]


def _plot_losses(lines: Sequence[_Line]) -> list[str]:
    losses = [loss for line in lines for _, loss in line.points]
    high = max(losses)
    low = min(losses) - 0.12 * (high - min(losses))
    frame = _Frame(1.02 * max(line.seconds for line in lines), low, high)
    parts = frame.axes("training loss")
    for line in lines:
        parts += [line.stroke(frame.path(line.points)), *frame.ending(line, (low + high) / 2)]
    return parts + _legend(lines)


def _legend(lines: Sequence[_Line]) -> list[str]:
    times = _RIGHT - 112
    parts = [_text(times, 18, "● ends after", "end"), _text(_RIGHT, 18, "held-out loss", "end")]
    for number, line in enumerate(lines):
        y = 42 + 22 * number
        loss = mean(result["loss"] for result in line.results)
        parts += [
            line.stroke(f"M{times - 280} {y - 5}h26"),
            _text(times - 246, y, line.name, "start", line.colour),
            _text(times, y, f"{line.seconds:.0f} s", "end", line.colour),
            _text(_RIGHT, y, f"{loss:#.4g}", "end", line.colour),
        ]
    return parts


def _text(x: float, y: float, words: str, anchor: str, colour: str = _GREY) -> str:
    return tag("text", words, x=x, y=y, text_anchor=anchor, fill=colour)
