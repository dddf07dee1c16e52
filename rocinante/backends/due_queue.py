"""Finds the keys whose time has come, without a scan of the others."""

import heapq
import math


class DueQueue[K: (int, tuple[str, int])]:
    """Keeps the earliest time of each key. A key may therefore come up too early, and must then be scheduled again."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, K]] = []
        self._due_ms: dict[K, float] = {}

    @property
    def next_due_ms(self) -> float:
        return self._heap[0][0] if self._heap else math.inf

    def schedule(self, key: K, due_ms: float) -> None:
        if due_ms < self._due_ms.get(key, math.inf):
            self._due_ms[key] = due_ms
            heapq.heappush(self._heap, (due_ms, key))

    def take_due(self, now_ms: int) -> list[K]:
        keys = []
        while self.next_due_ms <= now_ms:
            due_ms, key = heapq.heappop(self._heap)
            if self._due_ms.get(key) == due_ms:
                del self._due_ms[key]
                keys.append(key)
        return keys
