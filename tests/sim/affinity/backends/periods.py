"""Records when a condition of the simulated world was true."""

import math


class Periods:
    """The periods in which a condition was true, in order. The end of one that still lasts is infinite."""

    def __init__(self) -> None:
        self.spans: list[tuple[float, float]] = []

    def record(self, is_true: bool, now_s: float) -> None:
        if is_true and not self.is_true:
            self.spans.append((now_s, math.inf))
        elif self.is_true and not is_true:
            self.spans[-1] = self.spans[-1][0], now_s

    @property
    def is_true(self) -> bool:
        return self.end_s == math.inf

    @property
    def end_s(self) -> float:
        """The last time at which the condition was true."""
        return self.spans[-1][1] if self.spans else -math.inf

    @property
    def since_s(self) -> float:
        """The start of the current period, or infinity if the condition is false."""
        return self.spans[-1][0] if self.is_true else math.inf

    @property
    def changed_s(self) -> float:
        return self.since_s if self.is_true else self.end_s

    def find_start(self, after_s: float) -> float:
        """Returns the start of the first period that lasted beyond a time, or infinity."""
        return next((start_s for start_s, end_s in self.spans if end_s >= after_s), math.inf)
