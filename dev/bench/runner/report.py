"""Collects the samples of a run, and presents them as a table and as a chart."""

import statistics
from collections import defaultdict
from collections.abc import Sequence
from html import escape
from typing import NamedTuple

HEADINGS = {
    "flushed": "Klamm, flushed",
    "page-cache": "Klamm, page cache",
    "baseline": "Baseline, flushed",
    "kafka": "Kafka",
    "kafka-flushed": "Kafka, flushed",
}
JAVA = "Java"
CPU = "CPU per record, us"
TOTAL_CPU = "CPU per record with the kernel's write-back, us"
RATE = "Thousand records/s"
SUSTAINED_RATE = "Thousand records/s with the final sync"
FINAL_SYNC = "Final sync, ms"
# These come first among the metrics of a producer.
HEADLINE_METRICS = (SUSTAINED_RATE, TOTAL_CPU)
SUMMARY_METRICS = {SUSTAINED_RATE: "Sustained rate", TOTAL_CPU: "CPU with write-back", RATE: "Rate", CPU: "CPU"}
# The colour of each bar of the chart, by product and peer.
BARS = {("flushed", "kafka"): "#1f6f8b", ("page-cache", "kafka"): "#e0a030", ("flushed", "kafka-flushed"): "#7fb7a4"}


class Row(NamedTuple):
    workload: str
    metric: str


class Comparison(NamedTuple):
    """A column with the ratios of some products to a peer."""

    heading: str
    products: tuple[str, ...]
    peer: str


COMPARISONS = [
    Comparison("Ratios to Kafka", ("flushed", "page-cache", "baseline"), "kafka"),
    Comparison("Flushed to flushed Kafka", ("flushed",), "kafka-flushed"),
    Comparison("Flushed to baseline", ("flushed",), "baseline"),
]


class Results:
    """The samples of each row and product, with the rows in the order of their first samples."""

    def __init__(self) -> None:
        self.samples: dict[Row, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    def add(self, product: str, values: dict[Row, float]) -> None:
        for row, value in values.items():
            self.samples[row][product].append(value)

    def median(self, row: Row, product: str) -> float | None:
        samples = self.samples.get(row, {}).get(product)
        return statistics.median(samples) if samples else None

    def ratio(self, row: Row, product: str, peer: str = "kafka") -> float | None:
        own = self.median(row, product)
        other = self.median(row, peer)
        return own / other if own is not None and other else None

    def ratio_cell(self, row: Row, comparison: Comparison) -> str:
        ratios = [self.ratio(row, product, comparison.peer) for product in comparison.products]
        return ", ".join(number(ratio, 3 if ratio >= 1 else 2) for ratio in ratios if ratio is not None)

    def add_quotient(self, row: Row, dividend: Row, divisor: Row) -> None:
        """Add a row that divides the medians of two others, for each product that has both."""
        for product in HEADINGS:
            upper = self.median(dividend, product)
            lower = self.median(divisor, product)
            if upper is not None and lower:
                self.add(product, {row: upper / lower})

    def rows(self, workload: str) -> list[Row]:
        """Return the rows of a workload in the order of the table."""
        rows = [row for row in self.samples if row.workload == workload]
        if Row(workload, SUSTAINED_RATE) not in rows:
            return rows
        headlines = [row for metric in HEADLINE_METRICS for row in rows if row.metric == metric]
        return headlines + [row for row in rows if row not in headlines]

    def table(self) -> str:
        """Return a Markdown table without empty columns."""
        products = [product for product in HEADINGS if any(product in row for row in self.samples.values())]
        comparisons = [column for column in COMPARISONS if any(self.ratio_cell(row, column) for row in self.samples)]
        headings = ["Workload", "Metric", *(HEADINGS[product] for product in products)]
        headings += [column.heading for column in comparisons]

        lines = [headings, ["---"] * len(headings)]
        for workload in dict.fromkeys(row.workload for row in self.samples):
            for index, row in enumerate(self.rows(workload)):
                cells = [summary(self.samples[row].get(product, [])) for product in products]
                cells += [self.ratio_cell(row, column) for column in comparisons]
                lines.append([workload if index == 0 else "", row.metric, *cells])
        return markdown(lines)

    def ratio_table(self, workloads: Sequence[str]) -> str:
        """Return a Markdown table with one line for each of these workloads that ran, and only the ratios."""
        measured = [workload for workload in workloads if Row(workload, RATE) in self.samples]
        columns = [
            (comparison, metric)
            for comparison in COMPARISONS
            for metric in SUMMARY_METRICS
            if any(self.ratio_cell(Row(workload, metric), comparison) for workload in measured)
        ]
        headings = ["Workload", *(f"{comparison.heading}: {SUMMARY_METRICS[metric]}" for comparison, metric in columns)]

        lines = [headings, ["---"] * len(headings)]
        for workload in measured:
            cells = [self.ratio_cell(Row(workload, metric), comparison) for comparison, metric in columns]
            lines.append([workload, *cells])
        return markdown(lines)

    def chart(self) -> str:
        """Return an SVG bar chart of Klamm's CPU time per record as a share of Kafka's, with the Java client."""
        metric = TOTAL_CPU if any(row.metric == TOTAL_CPU for row in self.samples) else CPU
        rows = [it for it in self.samples if it.metric == metric and JAVA in it.workload and self.median(it, "kafka")]
        pairs = [pair for pair in BARS if any(self.ratio(row, *pair) for row in rows)]
        left, top, step = 360, 80, 13 * len(pairs) + 6
        ratio_max = max([1.0, *(self.ratio(row, *pair) or 0 for row in rows for pair in pairs)])
        scale = round(380 / ratio_max)
        bottom = top + step * len(rows)
        parts = [text(16, 24, f"{metric.removesuffix(', us')}, as a share of Kafka's", 'font-weight="bold"')]
        for index, (product, peer) in enumerate(pairs):
            colour = BARS[product, peer]
            parts.append(bar(16 + 230 * index, 36, 12, colour))
            parts.append(text(34 + 230 * index, 46, f"{HEADINGS[product]} / {HEADINGS[peer]}"))
            for position, row in enumerate(rows):
                if (ratio := self.ratio(row, product, peer)) is not None:
                    y = top + step * position + 13 * index
                    width = round(scale * ratio)
                    parts += [bar(left, y, width, colour), text(left + width + 5, y + 10, number(ratio, 2))]
        for position, row in enumerate(rows):
            parts.append(text(left - 8, top + step * position + step // 2 + 1, row.workload, 'text-anchor="end"'))
        parts.append(f'<path d="M{left + scale} {top - 8}V{bottom}" stroke="#666"/>')
        parts.append(text(left + scale, top - 14, "Kafka", 'text-anchor="middle"'))
        return "\n".join([
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 800 {bottom + 8}" font-family="sans-serif" font-size="12">',
            '<rect width="100%" height="100%" fill="white"/>',
            *parts,
            "</svg>\n",
        ])


def markdown(lines: list[list[str]]) -> str:
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def bar(x: int, y: int, width: int, colour: str) -> str:
    return f'<rect x="{x}" y="{y}" width="{width}" height="12" fill="{colour}"/>'


def text(x: int, y: int, content: str, attributes: str = "") -> str:
    return f'<text x="{x}" y="{y}" {attributes}>{escape(content)}</text>'


def summary(samples: list[float]) -> str:
    """Return the median, followed by the minimum and maximum if there are several samples."""
    if len(samples) < 2:
        return "".join(map(number, samples))
    return f"{number(statistics.median(samples))} ({number(min(samples))}-{number(max(samples))})"


def number(value: float, digits: int = 3) -> str:
    """Round to significant digits, without an exponent."""
    rounded = float(f"{value:.{digits}g}")
    return f"{rounded:,.0f}" if abs(rounded) >= 100 else f"{rounded:f}".rstrip("0").rstrip(".")


def percentile_ms(latencies_s: list[float], share: float) -> float:
    return 1000 * sorted(latencies_s)[int(share * len(latencies_s))]
