"""One day of metrics for all nodes, and the file that preserves them across restarts.

Each node stores its own metrics and those that its peers report, so the web UI of any node can show every node, even
one that has stopped. The series of a node has a gap for any time when it was not running."""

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
    """Stores one day of metrics for each node of the cluster. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._nodes: dict[int, Rings] = {}

    def add(self, node: int, now_ms: int, values: Sequence[float]) -> None:
        """Records the metric values that a node has just collected, given in the order of `FIGURES`."""
        with self._lock:
            rings = self._nodes.get(node)
            if rings is None:
                if len(self._nodes) >= bounds.HISTORY_NODES_MAX:
                    del self._nodes[min(self._nodes, key=lambda each: self._nodes[each].last_ms)]
                rings = self._nodes[node] = Rings()
            rings.add(now_ms, values)

    def series(self, span_ms: int, now_ms: int, names: Sequence[str], points_max: int) -> Series:
        """Returns the named metrics for the last `span_ms`, downsampled to at most `points_max` points. Raises
        InvalidArgument for an unknown metric."""
        for name in names:
            if name not in FIGURE_NAMES:
                raise InvalidArgument("figure", f"{name!r:.40} is not one of {', '.join(FIGURE_NAMES)}")
        place = 0 if span_ms <= FINE.length_ms else 1
        span = (FINE, COARSE)[place]
        steps = max(1, min(span_ms // span.step_ms, span.slots))
        times = -(-steps // points_max)
        # Align the steps to fixed boundaries so that a chart does not jitter between calls. The last step is still
        # incomplete.
        stop = (now_ms // span.step_ms // times + 1) * times
        first = stop - -(-steps // times) * times
        values: dict[int, Mapping[str, Sequence[float]]] = {}
        with self._lock:
            for node, rings in self._nodes.items():
                found = thinned(rings.rings[place].between(first, stop), times)
                if not np.isnan(found).all():
                    values[node] = {name: found[:, FIGURE_NAMES.index(name)].tolist() for name in names}
        return Series(first * span.step_ms, times * span.step_ms, (stop - first) // times, values)

    # --- file format: one line of JSON that describes the arrays, followed by the arrays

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
        """Loads the metrics history that a previous run of this node saved. A file that is corrupt or has a different
        format is ignored."""
        try:
            nodes = _decoded(file.read_bytes())
        except FileNotFoundError:
            return
        except (OSError, ValueError, KeyError, TypeError) as error:
            logger.warning("failed to load the metrics history, starting with an empty one: %s", error)
            return
        with self._lock:
            self._nodes = nodes


def _decoded(content: bytes) -> dict[int, Rings]:
    """Decodes a metrics history file. Metrics are matched by name, because another version may store a different set.

    Raises ValueError, KeyError or TypeError if the file is invalid."""
    line, _, rest = content.partition(b"\n")
    header = json.loads(line[:_HEADER_BYTES_MAX])
    figures: list[str] = header["figures"]
    if header["format"] != _FORMAT or header["spans"] != [[*ring.span] for ring in Rings().rings]:
        raise ValueError("unsupported file format")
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
    known = np.where(np.isfinite(values), values, np.nan)  # JSON, and therefore the web UI, cannot represent infinity
    for theirs, ours in places:
        ring.values[:, ours] = known[:, theirs]


def _taker(content: bytes) -> Callable[[int], bytes]:
    """Returns a function that reads the next `size` bytes of `content`, and raises ValueError if too few remain."""
    at = 0

    def take(size: int) -> bytes:
        nonlocal at
        part = content[at : at + size]
        if len(part) != size:
            raise ValueError("the file is truncated")
        at += size
        return part

    return take


F32 = NDArray[np.float32]
I64 = NDArray[np.int64]
_PEAKS: Final = np.array([figure.is_peak for figure in FIGURES])


class Span(NamedTuple):
    """The step length and the number of steps of a metrics ring buffer."""
    step_ms: int
    slots: int

    @property
    def length_ms(self) -> int:
        return self.step_ms * self.slots


FINE: Final = Span(5_000, 720)
COARSE: Final = Span(60_000, 1_440)
_FINE_IN_COARSE: Final = COARSE.step_ms // FINE.step_ms


class Ring:
    """A ring buffer that holds one value per metric and time step: the mean, or the maximum for metrics that are marked
    `is_peak`."""

    def __init__(self, span: Span) -> None:
        self.span = span
        self.steps: I64 = np.full(span.slots, -1, np.int64)
        """The number of the step that each slot holds, counted from the Unix epoch."""
        self.values: F32 = np.full((span.slots, len(FIGURES)), np.nan, np.float32)

    def put(self, step: int, values: F32) -> None:
        slot = step % self.span.slots
        self.steps[slot], self.values[slot] = step, values

    def between(self, first: int, stop: int) -> F32:
        """Returns the values of the steps from `first` up to but excluding `stop`, one step per row. Unknown values are
        NaN."""
        steps = np.arange(first, stop)
        slots = steps % self.span.slots
        found = self.values[slots]
        found[self.steps[slots] != steps] = np.nan
        return found


class Rings:
    """One day of metrics for one node, in two fixed-size ring buffers: the last hour at a fine resolution and the day
    at a coarse one.

    A step is written when the next one starts. Until then its samples are buffered in a list, because they arrive once
    a second from every node."""

    def __init__(self) -> None:
        self.rings = (Ring(FINE), Ring(COARSE))
        self._step = -1
        self._measured: list[Sequence[float]] = []
        """The samples of the current step."""

    def add(self, now_ms: int, values: Sequence[float]) -> None:
        """Records a sample of metric values taken at `now_ms`."""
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
        """The end time of the latest stored step."""
        return max(int(ring.steps.max() + 1) * ring.span.step_ms for ring in self.rings)


def thinned(values: F32, times: int) -> F32:
    """Downsamples metric values by merging every `factor` steps into one. The number of steps must be a multiple of
    `factor`."""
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
