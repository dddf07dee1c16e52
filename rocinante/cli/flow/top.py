"""Implements `rocinante flow top`, a live view of the busiest flows by packets and bytes per second.

A flow's rate is computed from the counters and timestamps of its last two updates, or from their arrival times if the
timestamps are equal. The rate stays valid until the next update, or until RATE_STALE_FACTOR times that interval has
passed without one. No rate is computed from a flow's first update, or from counters that decreased because the flow
restarted.

A background thread reads a watch and computes the rates, and the main thread displays them periodically. On a terminal
the table is redrawn in place until Ctrl-C. Otherwise, and with `-o json`, the flows are watched for one interval and
printed once."""

import struct
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from heapq import nlargest
from itertools import islice
from operator import attrgetter, itemgetter
from shutil import get_terminal_size
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rocinante import limits
from rocinante.cli import constants
from rocinante.cli.flow.format import CSV_COLUMNS, format_csv_row
from rocinante.cli.flow.query import FlowQuery
from rocinante.cli.output import OutputTable, format_scaled_number, print_json, print_table, refresh_until_interrupted
from rocinante.client.flow_messages import entry_to_json
from rocinante.client.key_events import EventKind
from rocinante.client.types import FlowEntry
from rocinante.errors import OutOfRange, RocinanteError
from rocinante.flows import FlowTuple, format_endpoint, iter_pairs, unpack_record, validate_batch
from rocinante.flows.layout import WIDE_BYTES
from rocinante.flows.session import label_flow
lazy from rocinante.client import Client, FlowChange
lazy from rocinante.flows import BatchInfo

if TYPE_CHECKING:
    from rocinante.flows import FlowRecord

TOP_COLUMNS: Final = ("BYTES/S", "PACKETS/S", "PROTO", "SOURCE", "DESTINATION", "STATE", "BACKEND", "ORIGIN")
_TOP_NUMERIC_COLUMNS: Final = ("BYTES/S", "PACKETS/S")
_HEADER_LINES: Final = 4
"""Screen lines not available for flows: the summary, the header row, the cursor line and one spare line."""
_COUNTERS_STRUCT: Final = struct.Struct(">8xQ8xQQQQ")
"""Layout of the update time and the counters at the start of each flow value (flows/value.py)."""


class _RateSample(NamedTuple):
    """The latest update of a flow and its rates since the previous update, summed over both directions."""

    value: bytes
    packets: int
    size_bytes: int
    updated_ms: int
    received_ms: int
    interval_ms: int = 1
    packets_per_s: float = 0.0
    bytes_per_s: float = 0.0

    @classmethod
    def from_update(cls, previous: _RateSample | None, value: bytes, now_ms: int) -> _RateSample:
        updated_ms, packets, size_bytes, packets_reply, bytes_reply = _COUNTERS_STRUCT.unpack_from(value)
        packets, size_bytes = packets + packets_reply, size_bytes + bytes_reply
        sample = cls(value[:WIDE_BYTES], packets, size_bytes, updated_ms, now_ms)
        if previous is None or packets < previous.packets or size_bytes < previous.size_bytes:
            return sample
        has_timestamps = updated_ms > previous.updated_ms > 0
        interval_ms = max(1, updated_ms - previous.updated_ms if has_timestamps else now_ms - previous.received_ms)
        packets_per_s, bytes_per_s = packets - previous.packets, size_bytes - previous.size_bytes
        return sample._replace(
            interval_ms=interval_ms,
            packets_per_s=1000 * packets_per_s / interval_ms,
            bytes_per_s=1000 * bytes_per_s / interval_ms,
        )

    def is_valid(self, now_ms: int) -> bool:
        return now_ms - self.received_ms <= max(
            self.interval_ms * constants.RATE_STALE_FACTOR, constants.RATE_STALE_MS_MIN
        )


class FlowRate(NamedTuple):
    """A flow with its current packet and byte rates."""

    record: FlowRecord
    origin: str
    packets_per_s: float
    bytes_per_s: float


class FlowRateTracker:
    """Tracks the packet and byte rates of flows. Performs no I/O: callers pass the time from any monotonic clock. Not
    thread-safe."""

    def __init__(self, flows_max: int = constants.RATE_FLOWS_MAX) -> None:
        """Creates a tracker for up to `flows_max` flows. At that limit, the least recently updated half is evicted."""
        self._flows_max = flows_max
        self._flows: dict[tuple[str, bytes], _RateSample] = {}
        """Latest sample by origin and key, ordered from least to most recently updated."""
        self.updates = self.evicted = 0

    def __len__(self) -> int:
        return len(self._flows)

    def clear(self) -> None:
        """Discards all samples before a full sync, so that its counters are not compared with old ones."""
        self._flows.clear()

    def add_batch(
        self,
        origin: str,
        batch: bytes,
        info: BatchInfo,
        now_ms: int,
        predicate: Callable[[FlowTuple], bool] | None = None,
    ) -> None:
        """Updates the rates from a validated batch. If `predicate` is set, only the flows that it accepts are used."""
        pairs = [
            pair for pair in iter_pairs(batch, info) if predicate is None or predicate(unpack_record(*pair).original)
        ]
        self.updates += len(pairs)
        for key, value in dict(pairs).items():
            previous = self._flows.pop((origin, key), None)
            if len(self._flows) >= self._flows_max:
                self._evict_idle_flows()
            self._flows[origin, key] = _RateSample.from_update(previous, value, now_ms)

    def remove_flows(self, origin: str, keys: Iterable[bytes]) -> None:
        for key in keys:
            self._flows.pop((origin, key), None)

    def _evict_idle_flows(self) -> None:
        idle_keys = list(islice(self._flows, len(self._flows) // 2))
        self.evicted += len(idle_keys)
        for flow_key in idle_keys:
            del self._flows[flow_key]

    def get_total_rates(self, now_ms: int) -> tuple[float, float]:
        """Returns the total packets per second and bytes per second of all flows."""
        valid = [sample for sample in self._flows.values() if sample.is_valid(now_ms)]
        return sum(sample.packets_per_s for sample in valid), sum(sample.bytes_per_s for sample in valid)

    def get_top_flows(self, count: int, now_ms: int, *, by_packets: bool = False) -> list[FlowRate]:
        """Returns up to `count` flows with the highest rates, in descending order. Flows without a rate are omitted."""
        rate = attrgetter("packets_per_s" if by_packets else "bytes_per_s")
        candidates = (
            (rate(sample), flow_key, sample)
            for flow_key, sample in self._flows.items()
            if rate(sample) and sample.is_valid(now_ms)
        )
        top_flows = nlargest(count, candidates, key=itemgetter(0))
        return [
            FlowRate(unpack_record(key, sample.value), origin, sample.packets_per_s, sample.bytes_per_s)
            for _, (origin, key), sample in top_flows
        ]


def _now_ms() -> int:
    return int(time.monotonic() * 1000)


class FlowRateMonitor:
    """Computes flow rates from a watch in a background thread. `error` is set if the watch fails."""

    def __init__(self, client: Client, query: FlowQuery, *, by_packets: bool, timeout_s: float) -> None:
        """Starts a watch for `query`. `timeout_s` is how long the watch waits for an unresponsive cluster."""
        self._client, self._timeout_s = client, timeout_s
        self._selection = selection = query.selection
        self._predicate = query.matches if query.needs_client_filter else None
        self._by_packets = by_packets
        self._lock = threading.Lock()
        self._rates = FlowRateTracker()
        self._thread = threading.Thread(target=self._run_watch, name="flow-top", daemon=True)
        self._ended = threading.Event()
        self._stopping = False
        self.error: RocinanteError | None = None
        with_snapshot = client.cluster.status().flows <= constants.CLI_TOP_SNAPSHOT_FLOWS_MAX
        self._with_snapshot = with_snapshot
        self._watch = client.flows.watch(selection, snapshot=with_snapshot, batches=True, timeout_s=timeout_s)

    @contextmanager
    def run_in_background(self) -> Iterator[FlowRateMonitor]:
        self._thread.start()
        try:
            yield self
        finally:
            self._stopping = True
            self._watch.close()
            self._thread.join(limits.THREAD_JOIN_TIMEOUT_S)

    def wait(self, seconds: float) -> None:
        """Waits for `seconds` or until the watch ends. Raises the error that ended the watch, if any."""
        self._ended.wait(seconds)
        if self.error is not None:
            raise self.error

    def get_top_flows(self, count: int) -> list[FlowRate]:
        with self._lock:
            return self._rates.get_top_flows(count, _now_ms(), by_packets=self._by_packets)

    def format_rate_summary(self) -> str:
        with self._lock:
            packets_per_s, bytes_per_s = self._rates.get_total_rates(_now_ms())
            flows, updates = len(self._rates), self._rates.updates
        return (
            f"{flows} flows, {updates} updates: {format_scaled_number(bytes_per_s)}B/s, "
            f"{format_scaled_number(packets_per_s)} packets/s"
        )

    def _run_watch(self) -> None:
        try:
            while not self._stopping:
                try:
                    for change in self._watch:
                        self._apply_watch_event(change)
                    return
                except OutOfRange:  # the watch fell behind, but later counters include the missed updates
                    self._watch = self._client.flows.watch(self._selection, batches=True, timeout_s=self._timeout_s)
        except RocinanteError as error:
            if not self._stopping:
                self.error = error
        finally:
            self._ended.set()

    def _apply_watch_event(self, change: FlowChange) -> None:
        with self._lock:
            if change.kind is EventKind.PUT:
                batch_limits = {"records_max": limits.FLOW_BATCH_RECORDS_MAX, "bytes_max": limits.FLOW_BATCH_BYTES_MAX}
                info = validate_batch(change.batch, **batch_limits)
                self._rates.add_batch(change.origin, change.batch, info, _now_ms(), self._predicate)
            elif change.kind is EventKind.RESET:
                self._rates.clear()
            else:
                self._rates.remove_flows(change.origin, change.keys)


def show_top_flows_once(monitor: FlowRateMonitor, count: int, seconds: float, *, json: bool) -> None:
    """Watches for `seconds` and then prints the busiest flows once."""
    with monitor.run_in_background():
        monitor.wait(seconds)
        top_flows = monitor.get_top_flows(count)
        if json:
            print_json([_rate_to_json(rate) for rate in top_flows])
        else:
            export = OutputTable(
                ("bytes_per_second", "packets_per_second", *CSV_COLUMNS), map(_format_csv_row, top_flows)
            )
            print_table(
                OutputTable(TOP_COLUMNS, map(_format_top_row, top_flows), _TOP_NUMERIC_COLUMNS, csv_table=export)
            )


def show_top_flows_live(monitor: FlowRateMonitor, count: int | None, seconds: float) -> None:
    """Refreshes a table of the busiest flows until Ctrl-C, showing as many as fit on the terminal."""

    def poll_top_flows() -> Callable[[], None]:
        rows_max = max(1, get_terminal_size().lines - _HEADER_LINES)
        rows = [_format_top_row(rate) for rate in monitor.get_top_flows(min(rows_max, count or rows_max))]
        return partial(
            print_table,
            OutputTable(TOP_COLUMNS, rows, _TOP_NUMERIC_COLUMNS, ("ORIGIN", "STATE")),
            monitor.format_rate_summary(),
            "",
        )

    with monitor.run_in_background():
        refresh_until_interrupted(poll_top_flows, seconds, wait=monitor.wait)


def _format_top_row(rate: FlowRate) -> list[str]:
    record = rate.record
    return [
        format_scaled_number(rate.bytes_per_s),
        format_scaled_number(rate.packets_per_s),
        *label_flow(record.original),
        record.tcp_state.name,
        format_endpoint(*record.backend) if record.backend is not None else "-",
        rate.origin,
    ]


def _format_csv_row(rate: FlowRate) -> list[Any]:
    entry = FlowEntry(rate.record, rate.origin, rate.record.key.hex())
    return [round(rate.bytes_per_s, 1), round(rate.packets_per_s, 1), *format_csv_row(entry)]


def _rate_to_json(rate: FlowRate) -> dict[str, Any]:
    entry = entry_to_json(FlowEntry(rate.record, rate.origin, rate.record.key.hex()))
    return {"bytes_per_second": round(rate.bytes_per_s, 1), "packets_per_second": round(rate.packets_per_s, 1), **entry}
