"""Chooses the backend of a client without a key, so that the sessions even out.

Each choice draws three backends at random, by weight, and takes the one with the fewest sessions per weight. The counts
are always somewhat old, and many agents act on the same ones. Two rules make that safe:

- A backend must be drawn to win. However empty it seems, it therefore gets at most three times its weighted share.
- Each drawn backend's load is raised by a random 0 to 50 %. Similar loads thus give nearly the weighted shares, instead
  of sending all agents after a difference that they have already corrected.

For example, of three equal backends with 55, 78 and 0 sessions, the last gets 70 % of the new ones. The preference
fades as it catches up.

All randomness comes from the caller's seed, so agents with the same backends and similar counts usually agree."""

import struct
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from hashlib import blake2b
from itertools import accumulate
from typing import Final

from rocinante.backends.backend_record import BackendRecord
from rocinante.backends.policy import Rank, list_candidates, rank_backend
from rocinante.backends.pool import BackendPool
from rocinante.flows import Backend

DRAWS: Final = 3
_LOAD_NOISE: Final = 0.5
_UNCOUNTED_DECAY: Final = 0.75
"""The share of this agent's uncounted sessions that remains after each update. Many clients never return a key."""
_UNCOUNTED_SESSIONS_MIN: Final = 0.1
_RANDOM_BITS: Final = 32
_RANDOM_NUMBERS: Final = struct.Struct(">16I")
_NOISE_STEPS: Final = 256
"""The noise comes from the low bits of a number, and the backend from its high bits."""


class _WeightedBackends:
    """Maps random numbers to backends in proportion to their weights, whatever the order in the file."""

    def __init__(self, records: Sequence[BackendRecord]) -> None:
        self.source = records
        self._records = sorted(records, key=lambda record: record.address)
        self._weight_sums = list(accumulate(record.weight for record in self._records))

    def draw(self, number: int) -> BackendRecord:
        return self._records[bisect_right(self._weight_sums, number * self._weight_sums[-1] >> _RANDOM_BITS)]


class SessionBalancer:
    """Spreads the new sessions of one service over the backends with the best rank in its pool."""

    def __init__(self, pool: BackendPool) -> None:
        self._pool = pool
        self._listed = _WeightedBackends(pool.listed)
        self._counts: Mapping[Backend, int] | None = None
        self._expected: dict[Backend, float] = {}
        """The counts that backends will reach when this agent's recent choices have been stored."""
        self.idle_sessions: Mapping[Backend, int] = {}
        """The part of the counts that is no load, from the verdict."""
        self.choices = 0

    def update_counts(self, counts: Mapping[Backend, int] | None) -> None:
        """Applies the cluster's number of sessions of each backend, or None if that is unknown. The mapping may keep
        changing."""
        self._counts = counts
        previous = self._expected
        self._expected = {}
        if counts is None:
            return
        for backend, expected in previous.items():
            count = counts.get(backend, 0)
            if (uncounted := _UNCOUNTED_DECAY * (expected - count)) >= _UNCOUNTED_SESSIONS_MIN:
                self._expected[backend] = count + uncounted

    def choose(self, seed: int) -> Backend:
        """Returns the backend for a new session, and counts that. Raises Unavailable if the service has none."""
        draws = self._draw(_RANDOM_NUMBERS.unpack(blake2b(seed.to_bytes(8)).digest()))
        record, _ = draws[0] if self._counts is None else min(draws, key=self._estimate_load)
        self.count_session(record.backend)
        return record.backend

    def count_session(self, backend: Backend) -> None:
        """Records that a new client was sent to a backend. The cluster counts it only when its key is stored."""
        self.choices += 1
        if self._counts is not None:
            self._expected[backend] = self._estimate_sessions(backend) + 1

    def _estimate_sessions(self, backend: Backend) -> float:
        assert self._counts is not None
        return max(self._counts.get(backend, 0), self._expected.get(backend, 0))

    def _estimate_load(self, draw: tuple[BackendRecord, int]) -> float:
        record, number = draw
        noise = 1 + _LOAD_NOISE * (number % _NOISE_STEPS) / _NOISE_STEPS
        assert self._counts is not None
        idle = min(self.idle_sessions.get(record.backend, 0), self._counts.get(record.backend, 0))
        return noise * (self._estimate_sessions(record.backend) - idle) / record.weight

    def _draw(self, numbers: Sequence[int]) -> list[tuple[BackendRecord, int]]:
        """Returns `DRAWS` backends with the best rank, each with the number that drew it.

        Most listed backends usually have the highest rank, so only the drawn ones are ranked at first. With 100
        backends, that is ten times as fast as ranking all, and gives the same distribution."""
        pool = self._pool
        if self._listed.source is not pool.listed:
            self._listed = _WeightedBackends(pool.listed)
        draws = []
        for number in numbers[DRAWS:] if pool.listed else ():
            if rank_backend(pool, record := self._listed.draw(number)) is Rank.BEST:
                draws.append((record, number))
                if len(draws) == DRAWS:
                    return draws
        candidates = _WeightedBackends(list_candidates(pool))
        return draws + [(candidates.draw(number), number) for number in numbers[len(draws) : DRAWS]]
