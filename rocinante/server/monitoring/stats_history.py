"""The figures of all nodes over the last day, and the file that keeps them over a restart.

Each node keeps its own figures and those that its peers report. So the page of any node shows all of them, even a node
that has stopped. A node that did not run has a gap for that time.
"""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.errors import InvalidArgument
from rocinante.formats.health import FIGURE_NAMES, FIGURES, Series
from rocinante.server.monitoring import bounds

logger = logging.getLogger(__name__)
_FORMAT: Final = 1
_HEADER_BYTES_MAX: Final = 64 * 1024


class History:
    """See the module. From any thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._nodes: dict[int, Rings] = {}

    def add(self, node: int, now_ms: int, values: Sequence[float]) -> None:
        """Adds the figures that a node has just measured, in the order of `FIGURES`."""
        with self._lock:
            rings = self._nodes.get(node)
            if rings is None:
                if len(self._nodes) >= bounds.HISTORY_NODES_MAX:
                    del self._nodes[min(self._nodes, key=lambda each: self._nodes[each].last_ms)]
                rings = self._nodes[node] = Rings()
            rings.add(now_ms, values)

    def series(self, span_ms: int, now_ms: int, names: Sequence[str], points_max: int) -> Series:
        """The last `span_ms` in at most `points_max` steps. Raises InvalidArgument for an unknown figure."""
        for name in names:
            if name not in FIGURE_NAMES:
                raise InvalidArgument("figure", f"{name!r:.40} is none of {', '.join(FIGURE_NAMES)}")
        place = 0 if span_ms <= FINE.length_ms else 1
        span = (FINE, COARSE)[place]
        steps = max(1, min(span_ms // span.step_ms, span.slots))
        times = -(-steps // points_max)
        # The steps have the same borders at each call, so that a curve does not jump. The last step is not over yet.
        stop = (now_ms // span.step_ms // times + 1) * times
        first = stop - -(-steps // times) * times
        values: dict[int, Mapping[str, Sequence[float]]] = {}
        with self._lock:
            for node, rings in self._nodes.items():
                found = thinned(rings.rings[place].between(first, stop), times)
                if not np.isnan(found).all():
                    values[node] = {name: found[:, FIGURE_NAMES.index(name)].tolist() for name in names}
        return Series(first * span.step_ms, times * span.step_ms, (stop - first) // times, values)

    # --- the file: a line of JSON that describes the arrays, then the arrays

    def encoded(self) -> bytes:
        with self._lock:
            spans = [[*ring.span] for ring in Rings().rings]
            header = {"format": _FORMAT, "figures": FIGURE_NAMES, "spans": spans, "nodes": [*map(str, self._nodes)]}
            parts = [json.dumps(header).encode(), b"\n"]
            for rings in self._nodes.values():
                for ring in rings.rings:
                    parts += [ring.steps.astype("<i8").tobytes(), ring.values.astype("<f4").tobytes()]
        return b"".join(parts)

    def read(self, file: Path) -> None:
        """Loads the history that an earlier run of this node saved. A file that is damaged or has another format is
        ignored."""
        try:
            nodes = _decoded(file.read_bytes())
        except FileNotFoundError:
            return
        except (OSError, ValueError, KeyError, TypeError) as error:
            logger.warning("the history of this node cannot be used, it begins anew: %s", error)
            return
        with self._lock:
            self._nodes = nodes


def _decoded(content: bytes) -> dict[int, Rings]:
    """Raises ValueError, KeyError, TypeError. It finds the figures by their names, because another version may have
    others."""
    line, _, rest = content.partition(b"\n")
    header = json.loads(line[:_HEADER_BYTES_MAX])
    figures: list[str] = header["figures"]
    if header["format"] != _FORMAT or header["spans"] != [[*ring.span] for ring in Rings().rings]:
        raise ValueError("it has another form")
    places = [(figures.index(name), place) for place, name in enumerate(FIGURE_NAMES) if name in figures]
    take = _taker(rest)
    nodes: dict[int, Rings] = {}
    for node in header["nodes"]:
        rings = nodes[int(node)] = Rings()
        for ring in rings.rings:
            _fill(ring, take, len(figures), places)
    return nodes


def _fill(ring: Ring, take: Callable[[int], bytes], figures: int, places: Sequence[tuple[int, int]]) -> None:
    slots = ring.span.slots
    ring.steps[:] = np.frombuffer(take(8 * slots), "<i8")
    values: F32 = np.frombuffer(take(4 * slots * figures), "<f4").reshape(slots, figures)
    known = np.where(np.isfinite(values), values, np.nan)  # JSON, and so the page, has no infinity
    for theirs, ours in places:
        ring.values[:, ours] = known[:, theirs]


def _taker(content: bytes) -> Callable[[int], bytes]:
    """Returns a function that takes the next bytes of `content`. That function raises ValueError where there are too
    few."""
    at = 0

    def take(size: int) -> bytes:
        nonlocal at
        part = content[at : at + size]
        if len(part) != size:
            raise ValueError("it was cut off")
        at += size
        return part

    return take


F32 = NDArray[np.float32]
I64 = NDArray[np.int64]
_PEAKS: Final = np.array([figure.is_peak for figure in FIGURES])


class Span(NamedTuple):
    step_ms: int
    slots: int

    @property
    def length_ms(self) -> int:
        return self.step_ms * self.slots


FINE: Final = Span(5_000, 720)
COARSE: Final = Span(60_000, 1_440)
_FINE_IN_COARSE: Final = COARSE.step_ms // FINE.step_ms


class Ring:
    """Keeps one value of each figure for each step of time: its mean, or its peak for the figures that are marked
    so."""

    def __init__(self, span: Span) -> None:
        self.span = span
        self.steps: I64 = np.full(span.slots, -1, np.int64)
        """The number of the step that each slot holds, counted from 1970."""
        self.values: F32 = np.full((span.slots, len(FIGURES)), np.nan, np.float32)

    def put(self, step: int, values: F32) -> None:
        slot = step % self.span.slots
        self.steps[slot], self.values[slot] = step, values

    def between(self, first: int, stop: int) -> F32:
        """The steps from `first` to before `stop`, one in each row. Unknown values are NaN."""
        steps = np.arange(first, stop)
        slots = steps % self.span.slots
        found = self.values[slots]
        found[self.steps[slots] != steps] = np.nan
        return found


class Rings:
    """The figures of one node over a day, in two rings of a fixed size: the last hour in short steps, the day in long
    ones. A step is written when the next one begins. Until then its figures wait in a list, because they arrive once a
    second from every node."""

    def __init__(self) -> None:
        self.rings = (Ring(FINE), Ring(COARSE))
        self._step = -1
        self._measured: list[Sequence[float]] = []
        """The figures of this step."""

    def add(self, now_ms: int, values: Sequence[float]) -> None:
        """Adds figures that were measured now."""
        step = now_ms // FINE.step_ms
        if step != self._step:
            self._close(step)
        self._measured.append(values)

    def _close(self, following: int) -> None:
        fine, coarse = self.rings
        before = self._step if self._measured else int(fine.steps.max())
        if self._measured:
            values = np.full((len(self._measured), len(FIGURES)), np.nan, np.float32)
            for row, measured in zip(values, self._measured, strict=True):
                row[: len(measured)] = measured[: len(FIGURES)]
            fine.put(before, thinned(values, len(values))[0])
            self._measured.clear()
        minute = before // _FINE_IN_COARSE
        if before >= 0 and minute != following // _FINE_IN_COARSE:
            parts = fine.between(minute * _FINE_IN_COARSE, (minute + 1) * _FINE_IN_COARSE)
            coarse.put(minute, thinned(parts, _FINE_IN_COARSE)[0])
        self._step = following

    @property
    def last_ms(self) -> int:
        """The end of the last kept step."""
        return max(int(ring.steps.max() + 1) * ring.span.step_ms for ring in self.rings)


def thinned(values: F32, times: int) -> F32:
    """Merges every `times` steps into one. The number of steps must be a multiple of `times`."""
    if times == 1:
        return values
    groups = values.reshape(-1, times, values.shape[1])
    is_known = ~np.isnan(groups)
    counts = is_known.sum(axis=1)
    sums = np.where(is_known, groups, 0).sum(axis=1, dtype=np.float64)
    means = np.divide(sums, counts, out=np.full(sums.shape, np.nan), where=counts > 0)
    peaks = np.where(is_known, groups, -np.inf).max(axis=1)
    thin: F32 = np.where(_PEAKS & (counts > 0), peaks, means).astype(np.float32)
    return thin
