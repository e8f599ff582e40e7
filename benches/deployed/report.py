"""Presents the rounds of a benchmark as figures, tables and charts for the manual."""

from collections.abc import Mapping, Sequence
from html import escape
from statistics import median

# The rounds of each case and broker. A round's figures begin with the rate and the CPU time for each message.
Results = Mapping[str, Mapping[str, Sequence[Sequence[float]]]]

COLOURS = ("#d97a2b", "#9aa5b1", "#2f6fb3", "#5aa469")
LABEL_WIDTH, BAR_WIDTH, VALUE_WIDTH, ROW_HEIGHT = 200, 380, 180, 18


def two_digits(value: float) -> str:
    rounded = float(f"{value:.2g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 10 else f"{rounded:#.2g}"


def summary(values: Sequence[float], unit: str = "") -> str:
    """Returns the median, and the range unless it rounds to the same figure."""
    low, middle, high = (two_digits(pick(values)) for pick in (min, median, max))
    return f"{middle}{unit}" if low == high else f"{middle}{unit} ({low}–{high})"


def cell(rounds: Sequence[Sequence[float]]) -> str:
    return f"{summary([one[0] for one in rounds], '/s')}, {summary([one[1] for one in rounds], ' µs')}"


def table(results: Results) -> str:
    brokers = list(next(iter(results.values())))
    rows = [["Case", *brokers], ["---"] * (1 + len(brokers)), *([case, *map(cell, row.values())] for case, row in results.items())]
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def chart(results: Results) -> str:
    """Returns an SVG image of the median rates. Each case has its own scale, and a line marks the range of the rounds."""
    shapes, top = [], ROW_HEIGHT
    for case, row in results.items():
        rates = {broker: [one[0] for one in rounds] for broker, rounds in row.items()}
        scale = BAR_WIDTH / max(1, *map(max, rates.values()))
        shapes.append(f'<text x="10" y="{top + 13}" font-weight="bold">{escape(case)}</text>')
        for number, (broker, values) in enumerate(rates.items()):
            low, middle, high = (round(scale * pick(values)) for pick in (min, median, max))
            label = f"{two_digits(median(values))}/s {escape(broker)}"
            shapes += [
                f'<rect x="{LABEL_WIDTH}" y="{top + 2}" width="{middle}" height="14" fill="{COLOURS[number % len(COLOURS)]}"/>',
                f'<path d="M{LABEL_WIDTH + low} {top + 9}H{LABEL_WIDTH + high}" stroke="black"/>',
                f'<text x="{LABEL_WIDTH + high + 6}" y="{top + 13}">{label}</text>',
            ]
            top += ROW_HEIGHT
        top += ROW_HEIGHT
    size = f'width="{LABEL_WIDTH + BAR_WIDTH + VALUE_WIDTH}" height="{top}"'
    start = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13"><rect {size} fill="white"/>'
    return "\n".join([start, *shapes, "</svg>\n"])
