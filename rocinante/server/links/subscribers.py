"""The datacenters that read flows from this node, with their positions, and the datacenters whose flows this one has
received. Used on the event loop, except where noted."""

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
"""Samples of the log's last index. With one for each update of the views they cover about twenty minutes."""
_BACK_S: Final = 1.0
"""A reader that disconnected less than this ago may reconnect, because its leader changed or its connection broke."""


class IndexTimes:
    """Samples of the log's last index over time, one for each update of the views."""

    def __init__(self) -> None:
        self._samples: deque[tuple[int, int]] = deque(maxlen=_SAMPLES_MAX)

    def look(self, index: int, now_ms: int) -> None:
        if not self._samples or index > self._samples[-1][0]:
            self._samples.append((index, now_ms))

    def since(self, index: int) -> int:
        """Returns the time of the first sample with an entry after `index`; 0: there is none. Any thread may call
        this."""
        samples = list(self._samples)
        at = bisect_right(samples, index, key=lambda sample: sample[0])
        return samples[at][1] if at < len(samples) else 0


class Reader:
    """One datacenter that reads from this node (`rocinante.server.interfaces.LinkReader`)."""

    def __init__(self, readers: Readers, datacenter: str, before: Reader | None) -> None:
        self._readers = readers
        self.datacenter = datacenter
        self.index: int = before.index if before else 0
        """The last index that this reader or its predecessor has confirmed."""
        self.heard: float = before.heard if before else readers.monotonic()
        """The time at which the reader confirmed `index`."""
        self.is_live = False
        """Whether it has confirmed an index on this connection, and receives the changes when they are made."""
        self.left = readers.monotonic()
        self.is_ahead = False
        self._told = 0

    def ahead(self) -> None:
        self.is_ahead = True

    def told(self, index: int) -> None:
        self._told = index
        self.is_live = self.is_live and index > 0

    def reached(self, index: int) -> None:
        """Records that the reader has applied an index. An index beyond the last sent one is ignored, because it
        belongs to an earlier log, or to the time before a table."""
        if 0 < index <= self._told:
            self.index, self.heard, self.is_live = index, self._readers.monotonic(), True

    def close(self) -> None:
        self._readers.remove(self)


class Readers:
    """The readers of this node. `changed` is called when a reader connects or disconnects."""

    def __init__(self, changed: Callable[[], None] = lambda: None, around: Surroundings = REAL) -> None:
        self._changed = changed
        self.monotonic = around.monotonic
        self._open: list[Reader] = []
        self._left: dict[str, Reader] = {}
        """The last reader of each datacenter that no longer reads from this node."""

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
        """The datacenters that no longer read from this node."""
        return tuple(self._left)

    def forget(self, datacenter: str) -> None:
        """Removes a datacenter that reads from another node. This node's figures of it are old, and must not be shown
        when the datacenter stops reading from that node."""
        self._left.pop(datacenter, None)

    def shown(self, view: LinkView, written: IndexTimes, head: int, now_ms: int) -> LinkView:
        """Adds the state of our flows in that datacenter to the view. If that datacenter has not read from this node,
        the view is not changed."""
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
    """Tracks which datacenters' flows have arrived since this datacenter started. A restarted site waits for them
    before it announces routes. `names`: the datacenters for which it need not wait any more. Call `look` regularly.

    The result is that of the datacenter, not of the node: a node that restarts in a running cluster uses the result of
    its peers. A dead source does not block for ever. It is ignored when it has been down for `links.holdSeconds`, after
    which the clock of its flows continues, or while its link is paused."""

    def __init__(self, now_s: float) -> None:
        self.names: frozenset[str] = frozenset()
        self._led_s = now_s

    def look(
        self, now_s: float, hold_s: float, *, led: bool, views: Iterable[LinkView], told: Iterable[LinkView]
    ) -> None:
        """Updates the result. `led`: the cluster has a leader, and this node has its state. `told`: the links as
        connected peers report them."""
        if led:
            self._led_s = now_s
            self.names |= {view.datacenter for view in views if _counts(view, hold_s)}
            self.names |= {view.datacenter for view in told if view.arrived}
        elif now_s - self._led_s > hold_s:
            # After this time without a leader, the datacenter counts as restarted.
            self.names = frozenset()

    def excuse(self, names: Iterable[str]) -> None:
        """Stops waiting for these datacenters."""
        self.names |= frozenset(names)


def _counts(view: LinkView, hold_s: float) -> bool:
    return (
        view.state is LinkState.PAUSED
        or (view.state is LinkState.LIVE and view.lag_ms <= _CAUGHT_UP_MS)
        or (view.state is LinkState.DOWN and view.since_ms >= hold_s * 1000)
        or (view.state is LinkState.LIVE and view.via != view.datacenter and view.lag_ms >= hold_s * 1000)
    )
