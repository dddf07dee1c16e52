"""The flows that the local kernel has an entry for, and all by which they are judged. Performs no I/O."""

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from itertools import chain

from rocinante.agents.conntrack.constants import SCAN_INTERVAL_S, SHORT_TIMEOUT_S
from rocinante.agents.conntrack.entry import ConntrackEntry, default_timeout_index
from rocinante.agents.conntrack.flow import ConntrackCounters, LocalFlow
from rocinante.agents.conntrack.record_conversion import has_nat_helper, has_same_nat
from rocinante.agents.conntrack.remote_flows import RemoteFlows
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.young_flows import YoungFlows
from rocinante.flows.value import times_ms


class FlowTable:
    def __init__(
        self, scope: ReplicationScope, remote_flows: RemoteFlows, young: YoungFlows, default_timeouts_s: Sequence[int]
    ) -> None:
        self.scope = scope
        self.remote_flows = remote_flows
        self.default_timeouts_s = default_timeouts_s
        self.young = young
        self.flows: dict[bytes, LocalFlow] = {}
        """The flows that are not young."""
        self.dirty: dict[bytes, LocalFlow] = {}
        """Those among them whose current state the cluster lacks (write_queue.py)."""
        self.helper_flows: OrderedDict[bytes, LocalFlow] = OrderedDict()
        """Open connections with a NAT helper, which must be looked up in turns (helper_monitor.py)."""
        self.helper_zones: set[bytes] = set()
        """The zones in which there have been such connections, as they appear in a key."""
        self.now_ms = 0
        """The cluster time. The caller keeps it up to date."""
        self.grace_ms = int(1500 * SCAN_INTERVAL_S)
        """Time by which a record outlives its conntrack entry, so that it lasts until the scan after next."""
        self.scan_number = self.scan_started_ms = 0
        self.last_scan_ms = 0
        """The start of the last complete scan. Whatever a later one finds without an event has happened since."""
        self.last_dump_ms = 0
        """The same for the scans that also find the entries without a flow (table_scanner.py)."""
        self.is_dumping = False
        """Whether such a scan has begun and is not complete."""
        self.closed_during_scan: set[bytes] = set()
        """Closed connections that are not tracked, and that this dump may still show as open."""
        self.needs_dump = True
        """Whether the kernel may have open entries that matter and have no flow."""
        self.counters = ConntrackCounters()

    def __len__(self) -> int:
        return len(self.flows) + len(self.young.records)

    def __contains__(self, key: bytes) -> bool:
        return key in self.flows or key in self.young.records

    def get(self, key: bytes) -> LocalFlow | None:
        """Returns a flow for the rules, which promotes a young one."""
        flow = self.flows.get(key)
        if flow is None and key in self.young.records and (flow := self.young.build_flow(key, self.scan_number)):
            self.flows[key] = flow
            if key in self.young.unwritten:
                self.dirty[key] = flow
            self.young.forget(key)
        return flow

    def peek(self, key: bytes) -> LocalFlow | None:
        """Returns a flow that the caller does not change. Thread-safe."""
        return self.young.build_flow(key, self.scan_number) or self.flows.get(key)

    def get_value(self, key: bytes) -> bytes | None:
        if (young := self.young.records.get(key)) is not None:
            return young[0]
        return flow.value if (flow := self.flows.get(key)) is not None else None

    def promote(self, keys: Iterable[bytes]) -> None:
        for key in list(keys):
            self.get(key)

    def promote_open_flows(self) -> None:
        self.promote(chain(self.young.open, self.young.exchanges))

    def list_flows(self) -> list[LocalFlow]:
        """Returns all flows except the young ones that have closed."""
        self.promote_open_flows()
        return list(self.flows.values())

    def note_closed(self, key: bytes) -> None:
        if self.is_dumping:
            self.closed_during_scan.add(key)

    def discard(self, flow: LocalFlow) -> None:
        del self.flows[flow.key]
        if self.helper_flows:
            self.helper_flows.pop(flow.key, None)

    def track_helper(self, flow: LocalFlow) -> None:
        if has_nat_helper(flow.key, flow.value):
            self.helper_flows[flow.key] = flow
            self.helper_zones.add(flow.key[:2])
        else:
            self.helper_flows.pop(flow.key, None)

    def get_default_timeout_s(self, entry: ConntrackEntry) -> int:
        return self.default_timeouts_s[default_timeout_index(entry.protocol, entry.status)]

    def is_same_connection(self, value: bytes, other: bytes) -> bool:
        """Returns whether no new connection can have reused the tuple. Only a return address's random port shows it."""
        return bool(self.scope.return_addresses) and has_same_nat(value, other)

    def expires_soon(self, value: bytes) -> bool:
        """Returns whether a record expires before the scan after next, allowing a second to rewrite it."""
        return times_ms(value)[0] - self.now_ms < 2 * self.grace_ms

    def is_long_lived(self, flow: LocalFlow) -> bool:
        return times_ms(flow.value)[0] > self.now_ms + 1000 * SHORT_TIMEOUT_S
