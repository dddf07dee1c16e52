"""Decides which follower serves a mirror's stream, so that a fleet spreads evenly and does so again after a restart.

Each stream ranks the members in a random order of its own, and belongs on the first follower in that order. The clients
need no coordination, and a stream that has arrived stays until the members or the leader change. For example, while
one of two followers restarts, the other serves all streams. The half that ranks the restarted node first then returns,
each stream at its own random time.

A node may pass the probe that precedes a move and still fail under the streams' load, or refuse them. A stream that
cannot stay on the node to which it moved therefore avoids that node for a time that doubles with each attempt."""

import math
import random
from collections import Counter
from collections.abc import Callable, Collection

from rocinante.client import constants
from rocinante.client.endpoints import EndpointSelector


class StreamPlacement:
    """The ranking of one stream. One thread calls `find_move`, and any thread may call `pick_node`."""

    def __init__(self, router: EndpointSelector, rng: random.Random) -> None:
        self._router = router
        self._rng = rng
        self._ranks: dict[str, float] = {}
        self._due_s: float | None = None
        self._target = ""
        """The node to which the stream last moved, until it has left it or stayed long enough."""
        self._moved_s = 0.0
        self._short_stays = Counter[str]()
        self._avoided_until_s: dict[str, float] = {}

    def pick_node(self, excluded: Collection[str], now_s: float) -> str | None:
        """Returns the node for a new call. The leader and the nodes that have just failed come last."""
        followers = [node for node in self._rank_followers() if not (node in excluded or self._router.is_down(node))]
        followers.sort(key=lambda node: self._is_avoided(node, now_s))
        return followers[0] if followers else self._router.pick_endpoint(excluded)

    def find_move(self, current: str, now_s: float, is_current: Callable[[str], bool]) -> str | None:
        """Returns the node to which the stream must move now, if any. `is_current` probes a node, and is not called
        for a stream that is where it belongs."""
        if self._due_s is None:
            self._due_s = now_s + self._draw_interval_s()
        if now_s < self._due_s:
            return None
        self._due_s = now_s + self._draw_interval_s()
        self._review_last_move(current, now_s)
        candidates = self._list_better_nodes(current, now_s)
        for node in candidates:
            # The probe's response names the leader, which may have changed.
            if is_current(node) and node in self._list_better_nodes(current, now_s):
                self._target = node
                self._moved_s = now_s
                return node
        if candidates:  # halves the probes of a node that stays down
            self._due_s += self._draw_interval_s()
        return None

    def _draw_interval_s(self) -> float:
        return self._rng.uniform(*constants.REBALANCE_INTERVAL_RANGE_S)

    def _review_last_move(self, current: str, now_s: float) -> None:
        if not (target := self._target):
            return
        if now_s - self._moved_s >= constants.REBALANCE_STABLE_S:
            del self._short_stays[target]
            self._target = ""
        elif current != target:
            doublings = min(self._short_stays[target], constants.REBALANCE_BACKOFF_DOUBLINGS_MAX)
            self._avoided_until_s[target] = now_s + constants.REBALANCE_BACKOFF_S * 2**doublings
            self._short_stays[target] += 1
            self._target = ""

    def _list_better_nodes(self, current: str, now_s: float) -> list[str]:
        followers = self._rank_followers()
        better = followers[: followers.index(current)] if current in followers else followers
        return [node for node in better if not self._is_avoided(node, now_s)]

    def _is_avoided(self, node: str, now_s: float) -> bool:
        return now_s < self._avoided_until_s.get(node, -math.inf)

    def _rank_followers(self) -> list[str]:
        return sorted(self._router.list_followers(), key=lambda node: self._ranks.setdefault(node, self._rng.random()))
