"""One day of metrics for all nodes, and the file that preserves them across restarts.

Each node stores its own metrics and those that its peers report, so the web UI of any node can show every node, even
one that has stopped. The series of a node has a gap for any time when it was not running."""

import json
import logging
import threading
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from rocinante.errors import InvalidArgument
from rocinante.formats.health import NODE_METRIC_NAMES, NODE_METRICS, MetricSeries
from rocinante.server.monitoring import constants

logger = logging.getLogger(__name__)
_FORMAT_VERSION: Final = 1
_HEADER_BYTES_MAX: Final = 64 * 1024


class MetricsHistory:
    """Stores one day of metrics for each node of the cluster. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._nodes: dict[int, NodeMetricRings] = {}

    def add(self, node: int, now_ms: int, values: Sequence[float]) -> None:
        """Records the metric values that a node has just collected, given in the fixed order of the metric
        definitions."""
        with self._lock:
            rings = self._nodes.get(node)
            if rings is None:
                if len(self._nodes) >= constants.HISTORY_NODES_MAX:
                    del self._nodes[min(self._nodes, key=lambda node_id: self._nodes[node_id].last_ms)]
                rings = self._nodes[node] = NodeMetricRings()
            rings.add(now_ms, values)

    def get_series(self, span_ms: int, now_ms: int, names: Sequence[str], points_max: int) -> MetricSeries:
        """Returns the named metrics for the last `span_ms`, downsampled to at most `points_max` points. Raises
        InvalidArgument for an unknown metric."""
        for name in names:
            if name not in NODE_METRIC_NAMES:
                raise InvalidArgument("figure", f"{name!r:.40} is not one of {', '.join(NODE_METRIC_NAMES)}")
        ring_index = 0 if span_ms <= FINE.length_ms else 1
        resolution = (FINE, COARSE)[ring_index]
        steps = max(1, min(span_ms // resolution.step_ms, resolution.slots))
        factor = -(-steps // points_max)
        # Align the steps to fixed boundaries so that a chart does not jitter between calls. The last step is still
        # incomplete.
        stop = (now_ms // resolution.step_ms // factor + 1) * factor
        first = stop - -(-steps // factor) * factor
        values: dict[int, Mapping[str, Sequence[float]]] = {}
        with self._lock:
            for node, rings in self._nodes.items():
                points = downsample(rings.rings[ring_index].read_range(first, stop), factor)
                if not np.isnan(points).all():
                    values[node] = {name: points[:, NODE_METRIC_NAMES.index(name)].tolist() for name in names}
        return MetricSeries(first * resolution.step_ms, factor * resolution.step_ms, (stop - first) // factor, values)

    # --- file format: one line of JSON that describes the arrays, followed by the arrays

    def encode(self) -> bytes:
        with self._lock:
            spans = [[*ring.resolution] for ring in NodeMetricRings().rings]
            header = {
                "format": _FORMAT_VERSION,
                "figures": NODE_METRIC_NAMES,
                "spans": spans,
                "nodes": [*map(str, self._nodes)],
            }
            parts = [json.dumps(header).encode(), b"\n"]
            for rings in self._nodes.values():
                for ring in rings.rings:
                    parts += [ring.steps.astype("<i8").tobytes(), ring.values.astype("<f4").tobytes()]
        return b"".join(parts)

    def load(self, file: Path) -> None:
        """Loads the metrics history that a previous run of this node saved. A file that is corrupt or has a different
        format is ignored."""
        try:
            nodes = _decode_history(file.read_bytes())
        except FileNotFoundError:
            return
        except (OSError, ValueError, KeyError, TypeError) as error:
            logger.warning("failed to load the metrics history, starting with an empty one: %s", error)
            return
        with self._lock:
            self._nodes = nodes


def _decode_history(content: bytes) -> dict[int, NodeMetricRings]:
    """Decodes a metrics history file. Metrics are matched by name, because another version may store a different set.

    Raises ValueError, KeyError or TypeError if the file is invalid."""
    line, _, rest = content.partition(b"\n")
    header = json.loads(line[:_HEADER_BYTES_MAX])
    metric_names: list[str] = header["figures"]
    if header["format"] != _FORMAT_VERSION or header["spans"] != [
        [*ring.resolution] for ring in NodeMetricRings().rings
    ]:
        raise ValueError("unsupported file format")
    column_map = [
        (metric_names.index(name), column) for column, name in enumerate(NODE_METRIC_NAMES) if name in metric_names
    ]
    read_bytes = _make_byte_reader(rest)
    nodes: dict[int, NodeMetricRings] = {}
    for node in header["nodes"]:
        rings = nodes[int(node)] = NodeMetricRings()
        for ring in rings.rings:
            _load_ring(ring, read_bytes, len(metric_names), column_map)
    return nodes


def _load_ring(
    ring: MetricRing, read_bytes: Callable[[int], bytes], metric_count: int, column_map: Sequence[tuple[int, int]]
) -> None:
    slots = ring.resolution.slots
    ring.steps[:] = np.frombuffer(read_bytes(8 * slots), "<i8")
    values: F32 = np.frombuffer(read_bytes(4 * slots * metric_count), "<f4").reshape(slots, metric_count)
    # JSON, and therefore the web UI, cannot represent infinity.
    finite_values = np.where(np.isfinite(values), values, np.nan)
    for file_column, column in column_map:
        ring.values[:, column] = finite_values[:, file_column]


def _make_byte_reader(content: bytes) -> Callable[[int], bytes]:
    """Returns a function that reads the next `size` bytes of `content`, and raises ValueError if too few remain."""
    offset = 0

    def read_bytes(size: int) -> bytes:
        nonlocal offset
        part = content[offset : offset + size]
        if len(part) != size:
            raise ValueError("the file is truncated")
        offset += size
        return part

    return read_bytes


F32 = NDArray[np.float32]
I64 = NDArray[np.int64]
_IS_PEAK_METRIC: Final = np.array([metric.is_peak for metric in NODE_METRICS])


class RingResolution(NamedTuple):
    """The step length and the number of steps of a metrics ring buffer."""

    step_ms: int
    slots: int

    @property
    def length_ms(self) -> int:
        return self.step_ms * self.slots


FINE: Final = RingResolution(5_000, 720)
COARSE: Final = RingResolution(60_000, 1_440)
_FINE_STEPS_PER_COARSE: Final = COARSE.step_ms // FINE.step_ms
_SAMPLE_INTERVAL_MS_MAX: Final = 8_000
"""Samples that are further apart leave a gap. An idle node takes one a little less often than once per step."""


class MetricRing:
    """A ring buffer that holds one value per metric and time step: the mean, or the maximum for metrics that are marked
    `is_peak`."""

    def __init__(self, resolution: RingResolution) -> None:
        self.resolution = resolution
        self.steps: I64 = np.full(resolution.slots, -1, np.int64)
        """The number of the step that each slot holds, counted from the Unix epoch."""
        self.values: F32 = np.full((resolution.slots, len(NODE_METRICS)), np.nan, np.float32)

    def put(self, step: int, values: F32) -> None:
        slot = step % self.resolution.slots
        self.steps[slot], self.values[slot] = step, values

    def read_range(self, first: int, stop: int) -> F32:
        """Returns the values of the steps from `first` up to but excluding `stop`, one step per row. Unknown values are
        NaN."""
        steps = np.arange(first, stop)
        slots = steps % self.resolution.slots
        rows = self.values[slots]
        rows[self.steps[slots] != steps] = np.nan
        return rows


class NodeMetricRings:
    """One day of metrics for one node, in two fixed-size ring buffers: the last hour at a fine resolution and the day
    at a coarse one.

    A step is written when the next one starts. Until then its samples are buffered in a list, because they arrive once
    a second from every node."""

    def __init__(self) -> None:
        self.rings = (MetricRing(FINE), MetricRing(COARSE))
        self._step = -1
        self._sampled_ms = 0
        self._pending_samples: list[Sequence[float]] = []
        """The samples of the current step."""

    def add(self, now_ms: int, values: Sequence[float]) -> None:
        """Records a sample of metric values taken at `now_ms`. It describes the time since the previous sample, and
        therefore also a step that has none of its own."""
        step = now_ms // FINE.step_ms
        if step > self._step + 1 and now_ms - self._sampled_ms <= _SAMPLE_INTERVAL_MS_MAX:
            self._add_to_step(step - 1, values)
        self._add_to_step(step, values)
        self._sampled_ms = now_ms

    def _add_to_step(self, step: int, values: Sequence[float]) -> None:
        if step != self._step:
            self._flush_pending_samples(step)
        self._pending_samples.append(values)

    def _flush_pending_samples(self, next_step: int) -> None:
        fine, coarse = self.rings
        last_step = self._step if self._pending_samples else int(fine.steps.max())
        if self._pending_samples:
            values = np.full((len(self._pending_samples), len(NODE_METRICS)), np.nan, np.float32)
            for row, sample in zip(values, self._pending_samples, strict=True):
                row[: len(sample)] = sample[: len(NODE_METRICS)]
            fine.put(last_step, downsample(values, len(values))[0])
            self._pending_samples.clear()
        minute = last_step // _FINE_STEPS_PER_COARSE
        if last_step >= 0 and minute != next_step // _FINE_STEPS_PER_COARSE:
            fine_values = fine.read_range(minute * _FINE_STEPS_PER_COARSE, (minute + 1) * _FINE_STEPS_PER_COARSE)
            coarse.put(minute, downsample(fine_values, _FINE_STEPS_PER_COARSE)[0])
        self._step = next_step

    @property
    def last_ms(self) -> int:
        """The end time (ms) of the latest time step for which metrics are stored."""
        return max(int(ring.steps.max() + 1) * ring.resolution.step_ms for ring in self.rings)


def downsample(values: F32, factor: int) -> F32:
    """Downsamples metric values by merging every `factor` steps into one. The number of steps must be a multiple of
    `factor`."""
    if factor == 1:
        return values
    groups = values.reshape(-1, factor, values.shape[1])
    is_known = ~np.isnan(groups)
    counts = is_known.sum(axis=1)
    sums = np.where(is_known, groups, 0).sum(axis=1, dtype=np.float64)
    means = np.divide(sums, counts, out=np.full(sums.shape, np.nan), where=counts > 0)
    peaks = np.where(is_known, groups, -np.inf).max(axis=1)
    downsampled: F32 = np.where(_IS_PEAK_METRIC & (counts > 0), peaks, means).astype(np.float32)
    return downsampled
