"""Tracks the datacenters that replicate from this node (subscribers) and their positions, and which datacenters have
completed their initial sync to this one. Used on the event loop unless noted otherwise."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from rocinante.formats.links import LinkState, LinkView
from rocinante.runtime_env import REAL, Surroundings
from rocinante.server.links.progress import LIVE_S, SILENT_S

_SAMPLES_MAX: Final = 4096
"""Maximum number of samples of the last log index. At one sample per link status update, they cover about twenty
minutes."""
_BACK_S: Final = 1.0
"""Grace period in which a disconnected subscriber is expected to reconnect, as it does after a leader change or a
broken connection."""


class IndexTimes:
    """Maps log indexes to approximate times, using one sample of the last log index per link status update."""

    def __init__(self) -> None:
        self._samples: deque[tuple[int, int]] = deque(maxlen=_SAMPLES_MAX)

    def look(self, index: int, now_ms: int) -> None:
        if not self._samples or index > self._samples[-1][0]:
            self._samples.append((index, now_ms))

    def since(self, index: int) -> int:
        """Returns the time of the first sample that includes an entry after `index`, or 0 if there is none.
        Thread-safe."""
        samples = list(self._samples)
        at = bisect_right(samples, index, key=lambda sample: sample[0])
        return samples[at][1] if at < len(samples) else 0


class Reader:
    """A remote datacenter that replicates from this node. Implements `rocinante.server.interfaces.LinkReader`."""

    def __init__(self, readers: Readers, datacenter: str, before: Reader | None) -> None:
        self._readers = readers
        self.datacenter = datacenter
        self.index: int = before.index if before else 0
        """The last log index that this subscriber or its predecessor has acknowledged."""
        self.heard: float = before.heard if before else readers.monotonic()
        """The time at which the subscriber acknowledged `index`."""
        self.is_live = False
        """Whether the subscriber has acknowledged an index on this connection and is receiving changes as they
        happen."""
        self.left = readers.monotonic()
        self.is_ahead = False
        self._told = 0

    def ahead(self) -> None:
        self.is_ahead = True

    def told(self, index: int) -> None:
        self._told = index
        self.is_live = self.is_live and index > 0

    def reached(self, index: int) -> None:
        """Records that the subscriber has applied the log up to `index`. An index beyond the last one sent is ignored,
        because it refers to an earlier log or predates a full sync."""
        if 0 < index <= self._told:
            self.index, self.heard, self.is_live = index, self._readers.monotonic(), True

    def close(self) -> None:
        self._readers.remove(self)


class Readers:
    """The subscribers that replicate from this node. `on_change` is called when one connects or disconnects."""

    def __init__(self, changed: Callable[[], None] = lambda: None, around: Surroundings = REAL) -> None:
        self._changed = changed
        self.monotonic = around.monotonic
        self._open: list[Reader] = []
        self._left: dict[str, Reader] = {}
        """The last subscriber of each datacenter that no longer replicates from this node."""

    def add(self, datacenter: str) -> Reader:
        reader = Reader(self, datacenter, self._left.pop(datacenter, None))
        self._open.append(reader)
        self._changed()
        return reader

    def remove(self, reader: Reader) -> None:
        if reader in self._open:
            self._open.remove(reader)
            reader.left = self.monotonic()
            self._left[reader.datacenter] = reader
            self._changed()

    @property
    def left(self) -> Iterable[str]:
        """The datacenters that no longer replicate from this node."""
        return tuple(self._left)

    def forget(self, datacenter: str) -> None:
        """Discards the record of a datacenter that now replicates from another node. This node's metrics for it are
        stale, and must not be reported if it later disconnects from that node."""
        self._left.pop(datacenter, None)

    def shown(self, view: LinkView, written: IndexTimes, head: int, now_ms: int) -> LinkView:
        """Returns `view` with the state and lag of the outbound link filled in. Returns it unchanged if its datacenter
        has not replicated from this node."""
        reader = next((each for each in reversed(self._open) if each.datacenter == view.datacenter), None)
        is_there = reader is not None
        reader = reader or self._left.get(view.datacenter)
        if reader is None:
            return view
        since_ms = written.since(reader.index) if reader.index else 0
        lag_ms = max(0, now_ms - since_ms) if since_ms else 0
        now = self.monotonic()
        silent_s = now - reader.heard
        if not (is_there and reader.is_live) or silent_s > SILENT_S:
            lag_ms = max(lag_ms, int(silent_s * 1000))
        has_left = not is_there and now - reader.left >= _BACK_S
        is_down = has_left or (reader.is_live and silent_s > LIVE_S)
        return replace(
            view,
            out_state=LinkState.DOWN if is_down else LinkState.LIVE if reader.is_live else LinkState.SYNCING,
            out_ahead=reader.is_ahead and not has_left,
            out_lag_ms=lag_ms,
            out_lag_records=max(0, head - reader.index) if reader.index else 0,
        )


_CAUGHT_UP_MS: Final = 1000


class Arrivals:
    """Tracks which remote datacenters' flows have been received since the local datacenter started. A restarted site
    waits for them before it announces routes.

    `synced_datacenters` holds the datacenters that it no longer needs to wait for. `update` must be called
    periodically.

    The result applies to the whole datacenter: a node that restarts in a running cluster adopts the result of its
    peers. A dead source does not block readiness indefinitely. It is ignored while its link is paused, and once it has
    been down for `links.holdSeconds`, after which the expiry clock of its flows resumes."""

    def __init__(self, now_s: float) -> None:
        self.names: frozenset[str] = frozenset()
        self._led_s = now_s

    def look(
        self, now_s: float, hold_s: float, *, led: bool, views: Iterable[LinkView], told: Iterable[LinkView]
    ) -> None:
        """Updates the set of synced datacenters. `is_current` means that the cluster has a leader and this node has
        caught up with it. `peer_views` are the link statuses reported by connected peers."""
        if led:
            self._led_s = now_s
            self.names |= {view.datacenter for view in views if _counts(view, hold_s)}
            self.names |= {view.datacenter for view in told if view.arrived}
        elif now_s - self._led_s > hold_s:
            # After this long without a leader, the datacenter is considered to have restarted.
            self.names = frozenset()

    def excuse(self, names: Iterable[str]) -> None:
        """Marks datacenters as synced, so that readiness does not wait for their flows."""
        self.names |= frozenset(names)


def _counts(view: LinkView, hold_s: float) -> bool:
    """Returns whether readiness no longer needs to wait for the flows of a link."""
    return (
        view.state is LinkState.PAUSED
        or (view.state is LinkState.LIVE and view.lag_ms <= _CAUGHT_UP_MS)
        or (view.state is LinkState.DOWN and view.since_ms >= hold_s * 1000)
        or (view.state is LinkState.LIVE and view.via != view.datacenter and view.lag_ms >= hold_s * 1000)
    )
