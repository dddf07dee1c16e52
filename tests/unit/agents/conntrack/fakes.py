"""A fake gateway and a fake kernel for the unit tests of the conntrack agent."""

import errno
from collections import Counter
from collections.abc import Callable, Sequence
from typing import cast

from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.agents.conntrack.installer import FlowInstaller
from rocinante.agents.conntrack.layout import NO_STATE
from rocinante.agents.conntrack.local_balancer import LocalBalancer, get_route
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.record_codec import encode_records, entry_to_record, get_batch_kind
from rocinante.agents.conntrack.remote_flows import RemoteFlows
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import FlowRecord, decode_batch, encode_batch
from rocinante.flows.extensions import KERNEL_CUT_RETENTION_MS, ExtensionKind, mark_as_cut, pack_extensions
from tests.support.conntrack_entries import NOW, entry

GRACE_MS = 15_000
DEFAULT_TIMEOUTS_S = [{6: 432_000, 256 + 6: 432_000, 256 + 17: 120}.get(index, 30) for index in range(512)]
TCP = entry(timeout_s=432_000, has_counters=True)
UDP = entry(protocol=17, timeout_s=120, tcp_state=NO_STATE, has_counters=True)
"""Assured entries that have the full timeout and have counted no packet, like new copies."""
ADJUSTED = TCP._replace(extras=pack_extensions({ExtensionKind.SEQ_ADJUST: bytes(11) + b"\1" + bytes(12)}))


class FakeGateway:
    """A gateway's `LocalFlows` and `RemoteFlows`, connected as in the agent."""

    def __init__(self, scope: ReplicationScope | None = None, **options) -> None:
        self.remote_flows = RemoteFlows()
        self.remote_flows.is_synced = True
        self.local_flows = LocalFlows(scope or ReplicationScope(), self.remote_flows, **options)
        self.local_flows.table.now_ms = NOW

    def set_role(self, role: GatewayRole, **options) -> None:
        """Changes the role a moment after the last packet."""
        self.local_flows.table.now_ms += 1
        self.local_flows.traffic.set_role(role, **options)

    def cut(self, connection: ConntrackEntry) -> None:
        """Deletes an entry as the gateway's balancer does for a disabled backend."""
        balancer = self.local_flows.removals.balancer = LocalBalancer()
        balancer.deleter_port, balancer.ending_routes = 7, {get_route(connection)}
        self.local_flows.on_destroy(connection, balancer.deleter_port)

    def flush(self) -> list[FlowRecord]:
        """Writes the pending flows and returns their records. As with a real cluster, this gateway also receives
        them."""
        records = []
        for _, batch in self.local_flows.queue.take_batches(100):
            records += decode_batch(batch)
            self.remote_flows.apply_batch("dc1", batch, self.local_flows.table.now_ms)
        return records

    def replicate_to(self, other: FakeGateway, connection: ConntrackEntry) -> None:
        """Adds a connection to this gateway and delivers the resulting record to `other`."""
        self.local_flows.on_entry(connection)
        other.receive(*self.flush())

    def install_remote_flow(self) -> bytes:
        """Marks the only remote flow as installed and returns its key."""
        ((key, value),) = self.remote_flows.items()
        self.local_flows.copies.mark_installed(key, value)
        return key

    def wait(self, seconds: float) -> None:
        self.local_flows.table.now_ms += int(1000 * seconds)

    def receive_value(self, key: bytes, value: bytes) -> None:
        batch = encode_records(get_batch_kind(key, value), [(key, value)])
        self.remote_flows.apply_batch("dc1", batch, self.local_flows.table.now_ms)

    def add_original(self, connection: ConntrackEntry) -> LocalFlow:
        """Returns a flow that has begun here, and whose record is committed."""
        self.local_flows.on_entry(connection)
        self.flush()
        return self.local_flows.flows()[-1]

    def add_copy(self, connection: ConntrackEntry) -> LocalFlow:
        """Returns a flow that is installed from the record of another gateway's entry."""
        key, value = entry_to_record(connection, self.local_flows.table.now_ms, GRACE_MS)
        self.receive_value(key, value)
        self.local_flows.copies.mark_installed(key, value)
        return self.local_flows.get(key)

    def scan(self, *entries: ConntrackEntry) -> int:
        """Simulates a table scan that finds `entries`, and returns the result of `finish_scan`."""
        self.local_flows.start_scan()
        for scanned in entries:
            self.local_flows.on_scanned_entry(scanned)
        return self.local_flows.finish_scan()

    def receive(self, *records: FlowRecord, origin: str = "dc1") -> None:
        for batch in encode_batch(records):
            self.remote_flows.apply_batch(origin, batch, self.local_flows.table.now_ms)


class FakeKernel:
    """A fake `CtnetlinkClient` that records its calls by method name. New entries conflict with `existing` entries."""

    def __init__(self, *existing: ConntrackEntry) -> None:
        self.existing = existing
        self.calls: list[tuple[str, int]] = []
        self.failed: Counter[int] = Counter()

    def __getattr__(self, name: str) -> Callable[[Sequence[ConntrackEntry]], dict[int, int]]:
        def record_call(entries: Sequence[ConntrackEntry]) -> dict[int, int]:
            self.calls += [(name, entry.source[-1]) for entry in entries]
            return dict.fromkeys(range(len(entries)), errno.EEXIST) if name == "create" and self.existing else {}

        return record_call

    def find_conflicts(self, _: ConntrackEntry) -> list[ConntrackEntry]:
        return list(self.existing)


def run_takeover(gateway: FakeGateway, kernel: FakeKernel) -> list[tuple[str, int]]:
    flow_installer = FlowInstaller(
        gateway.local_flows,
        cast(CtnetlinkClient, kernel),
        cast(CtnetlinkClient, kernel),
    )
    flow_installer.start_window_check_disabling()
    flow_installer.start_bulk_install()
    while flow_installer.is_busy:
        flow_installer.run_step()
    return kernel.calls


def create_gateway(role: GatewayRole = GatewayRole.ACTIVE_ACTIVE, **scope_fields) -> FakeGateway:
    """Returns a gateway that knows the kernel's default timeouts."""
    gateway = FakeGateway(ReplicationScope(**scope_fields), default_timeouts_s=DEFAULT_TIMEOUTS_S)
    gateway.local_flows.traffic.role = role
    return gateway


def make_record(connection: ConntrackEntry, age_s: int = 0) -> tuple[bytes, bytes]:
    """Returns the key and value that another gateway has written for its entry."""
    return entry_to_record(connection, NOW - 1000 * age_s, GRACE_MS)


def make_cut(connection: ConntrackEntry, cut_ms: int, updated_ms: int) -> tuple[bytes, bytes]:
    key, value = make_record(connection)
    return key, mark_as_cut(key, value, cut_ms, updated_ms, KERNEL_CUT_RETENTION_MS)
