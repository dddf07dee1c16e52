"""Exponential backoff between retries."""

from random import Random


class Backoff:
    """A delay that doubles from `first_s` up to `max_s`.

    With `rng`, each delay is drawn from the upper half of the current interval, so that processes that failed together
    do not retry together."""

    def __init__(self, first_s: float, max_s: float, rng: Random | None = None) -> None:
        self._first_s = first_s
        self._max_s = max_s
        self._rng = rng
        self.interval_s = first_s
        """The next delay, without jitter."""

    def next_delay_s(self) -> float:
        """Returns the delay before the next attempt, and increases the following one."""
        delay_s = self.interval_s * (self._rng.uniform(0.5, 1.0) if self._rng else 1.0)
        self.increase()
        return delay_s

    def increase(self) -> None:
        self.interval_s = min(2 * self.interval_s, self._max_s)

    def reset(self) -> None:
        self.interval_s = self._first_s
