"""The results of the fleet benchmark. A *run* consists of *rounds*, and in each round every system has one turn.

The host's speed changes within minutes, so only turns of the same round are compared. A run's result is the median of
its rounds, which a stall in a minority of them does not change."""

from collections.abc import Iterator, Sequence
from statistics import median

Metrics = dict[str, float]
"""The measurements of one turn. The first one is its result."""
Runs = list[list[Metrics]]
Comparison = dict[str, Runs]
"""The runs of each system. The first system is the reference."""


def order_turns[T](systems: Sequence[T], round_number: int) -> Sequence[T]:
    """Reverses every other round, so that a steady drift of the host favors no system."""
    return systems[::-1] if round_number % 2 else systems


def get_results(runs: Runs) -> list[list[float]]:
    return [[next(iter(turn.values())) for turn in run] for run in runs]


def compute_ratios(runs: Runs, reference: Runs) -> list[list[float]]:
    """Returns the ratio within each round, by run. Omits a round whose reference is zero or missing."""
    return [
        [value / other for value, other in zip(values, others, strict=False) if other]
        for values, others in zip(get_results(runs), get_results(reference), strict=False)
    ]


def compute_medians(runs: Runs) -> Metrics:
    turns = [turn for run in runs for turn in run]
    return {name: median(turn[name] for turn in turns if name in turn) for name in max(turns, key=len)}


def _format_number(value: float) -> str:
    return f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def format_metrics(metrics: Metrics) -> str:
    return "  ".join(f"{name} {_format_number(value)}" for name, value in metrics.items())


def _format_medians(runs: list[list[float]]) -> str:
    return "; ".join(_format_number(median(run)) if run else "none" for run in runs)


def _format_rounds(runs: list[list[float]]) -> str:
    return " | ".join(" ".join(map(_format_number, run)) for run in runs)


def _iterate_systems(comparison: Comparison) -> Iterator[tuple[str, Runs, list[list[float]]]]:
    """Yields each system that has results, with its runs and its ratios."""
    reference = next(iter(comparison.values()))
    for system, runs in comparison.items():
        if any(runs):
            yield system, runs, [] if runs is reference else compute_ratios(runs, reference)


def format_details(title: str, comparison: Comparison) -> str:
    """Lists every round, and the medians of all metrics."""
    lines = [title]
    for system, runs, ratios in _iterate_systems(comparison):
        lines += [f"  {system}", f"    rounds   {_format_rounds(get_results(runs))}"]
        if ratios:
            lines.append(f"    ratios   {_format_rounds(ratios)}")
        lines.append(f"    medians  {format_metrics(compute_medians(runs))}")
    return "\n".join(lines)


def format_summary(comparisons: dict[str, Comparison]) -> str:
    """Returns a Markdown table with the result of each run."""
    rows = [["Scenario", "System", "Metric", "Runs", "Ratio to the first system", "Range of the rounds"], ["---"] * 6]
    for title, comparison in comparisons.items():
        for system, runs, ratios in _iterate_systems(comparison):
            pooled = [ratio for run in ratios for ratio in run]
            spread = f"{_format_number(min(pooled))} to {_format_number(max(pooled))}" if pooled else ""
            metric = next(iter(compute_medians(runs)))
            rows.append([title, system, metric, _format_medians(get_results(runs)), _format_medians(ratios), spread])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
