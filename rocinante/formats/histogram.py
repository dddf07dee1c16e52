"""Duration histograms for `/metrics` in the Prometheus format: cumulative buckets, a sum and a count."""

from bisect import bisect_left
from collections.abc import Sequence


class Histogram:
    """A Prometheus-style histogram of durations. One thread records observations, and any thread may read. Recording
    allocates no memory."""

    __slots__ = ("_bounds_s", "_counts", "count", "sum")

    def __init__(self, bounds_s: Sequence[float]) -> None:
        """Creates a histogram with the bucket upper bounds `bounds_s`, plus one bucket for all longer durations."""
        self._bounds_s = bounds_s
        self._counts = [0] * (len(bounds_s) + 1)
        self.count = 0
        self.sum = 0.0

    def observe(self, seconds: float, times: int = 1) -> None:
        self._counts[bisect_left(self._bounds_s, seconds)] += times
        self.count += times
        self.sum += seconds * times

    def samples(self, name: str, labels: str = "") -> dict[str, float]:
        """Returns the histogram's samples, keyed by Prometheus series name including labels. `labels` holds additional
        labels, such as `method="Put"`."""
        result: dict[str, float] = {}
        label_prefix, label_set = (f"{labels},", f"{{{labels}}}") if labels else ("", "")
        total = 0
        # Derive the buckets and the count from one copy, so that a concurrent observation cannot make them
        # inconsistent.
        for bound, count in zip((*self._bounds_s, "+Inf"), list(self._counts), strict=True):
            total += count
            result[f'{name}_bucket{{{label_prefix}le="{bound}"}}'] = total
        return result | {f"{name}_sum{label_set}": self.sum, f"{name}_count{label_set}": total}
