"""Decides what becomes of an *orphan*, an entry whose record has been deleted or ended elsewhere. Performs no I/O.

The gateway that may carry the flow writes the record again. Any other waits for two scans, in which that record can
arrive or its own counters can advance, and then lets the entry expire."""

from collections.abc import Iterable
from typing import NamedTuple

from rocinante.agents.conntrack.flow import ENDED_REMOTELY, LocalFlow
from rocinante.agents.conntrack.flow_table import FlowTable
from rocinante.agents.conntrack.record_conversion import get_counters
from rocinante.agents.conntrack.traffic import Carrier, TrafficObserver
from rocinante.agents.conntrack.write_queue import WriteQueue
from rocinante.flows.layout import STATE_OFFSET
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import times_ms


class _Orphan(NamedTuple):
    last_scan: int
    written_ms: int
    confirmed_ms: int
    """The state of this gateway's writes when the record was deleted. One in flight may have been deleted too."""


class Orphans:
    def __init__(self, table: FlowTable, traffic: TrafficObserver, queue: WriteQueue) -> None:
        self._table = table
        self._traffic = traffic
        self._queue = queue
        self.waiting: dict[bytes, _Orphan] = {}

    def handle_end_record(self, key: bytes, end_record: bytes) -> bool:
        """Returns whether the local flow outlives another gateway's final record for now. It does if that belongs to an
        earlier connection with the same tuple, or if the other gateway has only lost the entry of an open one."""
        (ended_ms, updated_ms), flow = times_ms(end_record), self._table.get(key)
        if flow is None:
            return False
        if flow.is_created_after(ended_ms):
            if flow.written_ms < updated_ms:
                self._queue.mark_dirty(flow)
            return True
        if self._traffic.role.is_standby or end_record[STATE_OFFSET] in CLOSED_STATES:
            return False
        # Each datacenter can have a holder of the address. The one that has counted the client's packets is right.
        is_overruled = get_counters(end_record)[0] and self._traffic.find_carrier(flow) is Carrier.ADDRESS_HOLDER
        if is_overruled or not self._table.is_long_lived(flow):
            return False
        self.handle_deleted_records([key])
        return True

    def handle_expired_records(self, keys: Iterable[bytes]) -> None:
        """Handles expired records. An entry normally times out by itself. If it has long to live, another datacenter
        has ended the flow while the link was down, and only the tombstone has arrived."""
        table = self._table
        unsettled = [key for key in keys if key in table.flows or key in table.young.open]
        flows = (flow for key in unsettled if (flow := table.get(key)) and table.is_long_lived(flow))
        self.handle_deleted_records([flow.key for flow in flows if table.remote_flows.get(flow.key) is None])

    def handle_deleted_records(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if (flow := self._table.get(key)) is None or flow.written_ms == ENDED_REMOTELY:
                continue
            if self._traffic.find_carrier(flow) is Carrier.OTHER:
                self.waiting[key] = _Orphan(self._table.scan_number, flow.written_ms, flow.confirmed_ms)
            else:
                self._queue.mark_dirty(flow)

    def lacks_record(self, flow: LocalFlow) -> bool:
        """Returns whether a flow has no record, and this gateway is not writing one."""
        orphan = self.waiting.get(flow.key)
        is_deleted = orphan and flow.written_ms <= orphan.written_ms and flow.confirmed_ms <= orphan.confirmed_ms
        if (flow.written_ms >= 0 and not is_deleted) or flow.key in self._queue.dirty:
            return False
        return self._table.remote_flows.get(flow.key) is None

    def take_ended(self) -> list[bytes]:
        """Returns the keys of the orphans whose wait has ended, and whose entries must now expire."""
        ended = []
        for key in [key for key, orphan in self.waiting.items() if orphan.last_scan < self._table.scan_number - 1]:
            if (flow := self._table.get(key)) is not None and self.lacks_record(flow):
                if self._traffic.find_carrier(flow) is Carrier.OTHER:
                    ended.append(key)
                else:
                    self._queue.mark_dirty(flow)
            del self.waiting[key]
        return ended
