"""`rocinante flow top`: the busiest flows, live, by packets and bytes per second.

A flow's rate comes from the counters and the times of its last two updates; where these times are equal, the times of
arrival count. It is valid until the next update, or until RATE_STALE_FACTOR times as long has passed without one. The
first update of an unknown flow gives no rate, nor do counters that went back because the flow began anew.

One thread reads a watch and computes the rates; the main thread shows them regularly. On a terminal the table is
redrawn in place until Ctrl-C. Elsewhere, and with `-o json`, the flows are watched for one interval and shown once.
"""

from __future__ import annotations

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
from rocinante.cli import bounds
from rocinante.cli.flow.format import CSV_COLUMNS, csv_row
from rocinante.cli.flow.query import FlowQuery
from rocinante.cli.output import Table, again_and_again, amount, say_json, show
from rocinante.client.flow_messages import entry_to_json
from rocinante.client.key_types import EventKind
from rocinante.client.types import FlowEntry
from rocinante.errors import OutOfRange, RocinanteError
from rocinante.flows import FlowTuple, format_endpoint, iter_pairs, unpack_record, validate_batch
from rocinante.flows.key import PROTOCOL_NAMES
from rocinante.flows.value import WIDE_BYTES

if TYPE_CHECKING:
    from rocinante.client import Client, FlowChange
    from rocinante.flows import BatchInfo, FlowRecord

TOP_COLUMNS: Final = ("BYTES/S", "PACKETS/S", "PROTO", "SOURCE", "DESTINATION", "STATE", "BACKEND", "ORIGIN")
_TOP_NUMBERS: Final = ("BYTES/S", "PACKETS/S")
_HEAD_LINES: Final = 4
"""Lines of the screen beside the flows: the summary, the titles, the cursor's line, and a spare one."""
_COUNTED: Final = struct.Struct(">8xQ8xQQQQ")
"""The update time and the counters at the beginning of each value (flows/value.py)."""


class _Update(NamedTuple):
    """The last update of a flow, and its rates since the one before. Both directions count together."""

    value: bytes
    packets: int
    size_bytes: int
    updated_ms: int
    came_ms: int
    gap_ms: int = 1
    packets_s: float = 0.0
    bytes_s: float = 0.0

    @classmethod
    def after(cls, before: _Update | None, value: bytes, now_ms: int) -> _Update:
        updated_ms, packets, size_bytes, packets_reply, bytes_reply = _COUNTED.unpack_from(value)
        packets, size_bytes = packets + packets_reply, size_bytes + bytes_reply
        update = cls(value[:WIDE_BYTES], packets, size_bytes, updated_ms, now_ms)
        if before is None or packets < before.packets or size_bytes < before.size_bytes:
            return update
        by_update = updated_ms > before.updated_ms > 0
        gap_ms = max(1, updated_ms - before.updated_ms if by_update else now_ms - before.came_ms)
        packets_s, bytes_s = packets - before.packets, size_bytes - before.size_bytes
        return update._replace(gap_ms=gap_ms, packets_s=1000 * packets_s / gap_ms, bytes_s=1000 * bytes_s / gap_ms)

    def is_valid(self, now_ms: int) -> bool:
        return now_ms - self.came_ms <= max(self.gap_ms * bounds.RATE_STALE_FACTOR, bounds.RATE_STALE_MS_MIN)


class FlowRate(NamedTuple):
    record: FlowRecord
    origin: str
    packets_s: float
    bytes_s: float


class FlowRates:
    """PURE: time is an argument, from any clock that does not jump. Not thread-safe."""

    def __init__(self, flows_max: int = bounds.RATE_FLOWS_MAX) -> None:
        """`flows_max`: the number of flows that are remembered. Beyond it, the half that has been quiet for longest is
        forgotten."""
        self._flows_max = flows_max
        self._flows: dict[tuple[str, bytes], _Update] = {}
        """By origin and key, in the order of their last updates."""
        self.updates = self.forgotten = 0

    def __len__(self) -> int:
        return len(self._flows)

    def clear(self) -> None:
        """The whole table follows anew: its counters are not compared with old ones."""
        self._flows.clear()

    def put(
        self, origin: str, batch: bytes, info: BatchInfo, now_ms: int, only: Callable[[FlowTuple], bool] | None = None
    ) -> None:
        """Takes a valid batch, or those of its flows that `only` accepts."""
        pairs = [pair for pair in iter_pairs(batch, info) if only is None or only(unpack_record(*pair).original)]
        self.updates += len(pairs)
        for key, value in dict(pairs).items():
            before = self._flows.pop((origin, key), None)
            if len(self._flows) >= self._flows_max:
                self._forget_quiet()
            self._flows[origin, key] = _Update.after(before, value, now_ms)

    def forget(self, origin: str, keys: Iterable[bytes]) -> None:
        for key in keys:
            self._flows.pop((origin, key), None)

    def _forget_quiet(self) -> None:
        quiet = list(islice(self._flows, len(self._flows) // 2))
        self.forgotten += len(quiet)
        for name in quiet:
            del self._flows[name]

    def totals(self, now_ms: int) -> tuple[float, float]:
        """(packets/s, bytes/s) of all flows together."""
        valid = [update for update in self._flows.values() if update.is_valid(now_ms)]
        return sum(update.packets_s for update in valid), sum(update.bytes_s for update in valid)

    def top(self, count: int, now_ms: int, *, by_packets: bool = False) -> list[FlowRate]:
        """The busiest flows, the busiest first, without those that have no rate."""
        rate = attrgetter("packets_s" if by_packets else "bytes_s")
        busy = ((rate(each), name, each) for name, each in self._flows.items() if rate(each) and each.is_valid(now_ms))
        best = nlargest(count, busy, key=itemgetter(0))
        return [
            FlowRate(unpack_record(key, each.value), origin, each.packets_s, each.bytes_s)
            for _, (origin, key), each in best
        ]


def _now_ms() -> int:
    return int(time.monotonic() * 1000)


class Top:
    """Rates computed from a watch. `error` is set when the watch has ended."""

    def __init__(self, client: Client, query: FlowQuery, *, by_packets: bool, timeout_s: float) -> None:
        """`timeout_s`: how long it waits for a cluster that does not answer."""
        self._client, self._timeout_s = client, timeout_s
        self._selection = selection = query.selection
        self._only = query.matches if query.is_local else None
        self._by_packets = by_packets
        self._lock = threading.Lock()
        self._rates = FlowRates()
        self._thread = threading.Thread(target=self._run, name="flow-top", daemon=True)
        self._ended = threading.Event()
        self._stopping = False
        self.error: RocinanteError | None = None
        with_table = client.cluster.status().flows <= bounds.CLI_TOP_SNAPSHOT_FLOWS_MAX
        self._with_table = with_table
        self._watch = client.flows.watch(selection, snapshot=with_table, batches=True, timeout_s=timeout_s)

    @contextmanager
    def running(self) -> Iterator[Top]:
        self._thread.start()
        try:
            yield self
        finally:
            self._stopping = True
            self._watch.close()
            self._thread.join(limits.THREAD_JOIN_TIMEOUT_S)

    def wait(self, seconds: float) -> None:
        """Waits, but not longer than the watch lasts. Raises the error that ended it."""
        self._ended.wait(seconds)
        if self.error is not None:
            raise self.error

    def busiest(self, count: int) -> list[FlowRate]:
        with self._lock:
            return self._rates.top(count, _now_ms(), by_packets=self._by_packets)

    def summary(self) -> str:
        with self._lock:
            packets_s, bytes_s = self._rates.totals(_now_ms())
            flows, updates = len(self._rates), self._rates.updates
        return f"{flows} flows, {updates} updates: {amount(bytes_s)}B/s, {amount(packets_s)} packets/s"

    def _run(self) -> None:
        try:
            while not self._stopping:
                try:
                    for change in self._watch:
                        self._take(change)
                    return
                except OutOfRange:  # the watch fell behind, but the next updates' counters include the missed ones
                    self._watch = self._client.flows.watch(self._selection, batches=True, timeout_s=self._timeout_s)
        except RocinanteError as error:
            if not self._stopping:
                self.error = error
        finally:
            self._ended.set()

    def _take(self, change: FlowChange) -> None:
        with self._lock:
            if change.kind is EventKind.PUT:
                most = {"records_max": limits.FLOW_BATCH_RECORDS_MAX, "bytes_max": limits.FLOW_BATCH_BYTES_MAX}
                info = validate_batch(change.batch, **most)
                self._rates.put(change.origin, change.batch, info, _now_ms(), self._only)
            elif change.kind is EventKind.RESET:
                self._rates.clear()
            else:
                self._rates.forget(change.origin, change.keys)


def show_once(top: Top, count: int, seconds: float, *, json: bool) -> None:
    """Watches for some time, then shows the busiest flows."""
    with top.running():
        top.wait(seconds)
        busiest = top.busiest(count)
        if json:
            say_json([_to_json(rate) for rate in busiest])
        else:
            export = Table(("bytes_per_second", "packets_per_second", *CSV_COLUMNS), map(_csv_row, busiest))
            show(Table(TOP_COLUMNS, map(_top_row, busiest), _TOP_NUMBERS, export=export))


def show_live(top: Top, count: int | None, seconds: float) -> None:
    """Shows the busiest flows until Ctrl-C, as many as fit the terminal."""

    def look() -> Callable[[], None]:
        room = max(1, get_terminal_size().lines - _HEAD_LINES)
        rows = [_top_row(rate) for rate in top.busiest(min(room, count or room))]
        return partial(show, Table(TOP_COLUMNS, rows, _TOP_NUMBERS, ("ORIGIN", "STATE")), top.summary(), "")

    with top.running():
        again_and_again(look, seconds, wait=top.wait)


def _top_row(rate: FlowRate) -> list[str]:
    record, original = rate.record, rate.record.original
    return [
        amount(rate.bytes_s),
        amount(rate.packets_s),
        PROTOCOL_NAMES.get(original.protocol, str(original.protocol)),
        format_endpoint(original.source, original.source_port),
        format_endpoint(original.destination, original.destination_port),
        record.tcp_state.name,
        format_endpoint(*record.backend) if record.backend is not None else "-",
        rate.origin,
    ]


def _csv_row(rate: FlowRate) -> list[Any]:
    entry = FlowEntry(rate.record, rate.origin, rate.record.key.hex())
    return [round(rate.bytes_s, 1), round(rate.packets_s, 1), *csv_row(entry)]


def _to_json(rate: FlowRate) -> dict[str, Any]:
    entry = entry_to_json(FlowEntry(rate.record, rate.origin, rate.record.key.hex()))
    return {"bytes_per_second": round(rate.bytes_s, 1), "packets_per_second": round(rate.packets_s, 1), **entry}
