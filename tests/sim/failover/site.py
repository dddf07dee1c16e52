"""A datacenter of real nodes, accessed only through the operations that are available to clients and operators."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from rocinante.config import (
    ClusterConfig,
    DatacenterConfig,
    DatacenterLinkOptions,
    FlowOptions,
    NodeConfig,
    TimerOptions,
)
from rocinante.errors import OutOfRange
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.formats.datacenter_links import LinkAction, LinkView
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.api.handlers import flow_updates, flows, stick_tables
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.server.interfaces import ProposalOutcome, ReadPoint
from rocinante.server.monitoring.health_checks import check_datacenter_links
from rocinante.server.node.node import Node
from rocinante.server.node.restore import initialize_directory
from rocinante.state.command import CommandKind
from rocinante.state.leases import encode_lease_grant, encode_lease_ids
from rocinante.state.machine import StateMachine
from rocinante.stick_tables import TYPES, Column, KeyType, StickEntry, StickTable, table_bytes
from rocinante.stick_tables.batch import decode_stick_columns, encode_entries
from tests.sim.cluster.disk import SimStorage
from tests.sim.cluster.host import Host
from tests.sim.cluster.network import Network, NetworkRates
from tests.sim.cluster.params import HostLatencies
from tests.sim.cluster.restore import RESTORE_SKIP, create_backup
from tests.sim.cluster.wan import Wan
from tests.sim.failover.plan import FLOWS_MAX, KEY_BYTES_MAX, Disk, Plan
from tests.sim.scheduler import Scheduler, SimulationFailure

KEY_PREFIX: Final = "shared/"
STICK_TABLE: Final = StickTable("sessions", KeyType.INT, 4, 0, (Column(TYPES[4]),))
TIMERS: Final = TimerOptions(tick_ms=250, heartbeat_ms=250, election_ms=1_000)
LATENCIES: Final = HostLatencies(disk_max=0.002, apply_max=0.0005, apply_queue_probability=0.0)
LAN: Final = NetworkRates(delay_min=0.0002, delay_max=0.001, loss=0.0, duplication=0.0, in_order=True)
REQUEST_TIMEOUT_S: Final = 10.0
CONFIRM_TIMEOUT_S: Final = 3.0
POLL_S: Final = 0.004


def _ignore(*_arguments: object, **_options: object) -> None:
    """Does nothing. Replaces a check of the cluster simulator's oracle."""


def _make_stub_oracle() -> Any:
    """Returns a stub for the white-box oracle that `Host` reports to."""
    return SimpleNamespace(
        hosts={},
        on_message_sent=_ignore,
        durability=SimpleNamespace(check_recovered_state=_ignore, record_shutdown=_ignore),
        log_matching=SimpleNamespace(check_appended_entries=_ignore),
        states=SimpleNamespace(links=None),
    )


def _make_node_config(name: str, number: int = 1) -> NodeConfig:
    node_name = name if number == 1 else f"{name}-{number}"
    return NodeConfig(node_name, f"10.{name.removeprefix('dc')}.0.{number}", 35001, 8001)


def _make_cluster_config(name: str, plan: Plan, node_count: int, link_options: dict[str, Any]) -> ClusterConfig:
    config = ClusterConfig(
        name="failover",
        controllers=tuple(_make_node_config(name, number + 1) for number in range(node_count)),
        datacenter=name,
        datacenters=tuple(
            DatacenterConfig(other, (_make_node_config(other).endpoint,)) for other in plan.sites if other != name
        ),
        timers=TIMERS,
        flows=FlowOptions(max_records=FLOWS_MAX),
        links=DatacenterLinkOptions(via="" if plan.hub == name else plan.hub, keys=(KEY_PREFIX,), **link_options),
    )
    return replace(config, limits=replace(config.limits, key_bytes=KEY_BYTES_MAX))


class FakeRequestContext:
    """A fake `RequestContext` with the subset that small writes need."""

    principal = UNRESTRICTED_PRINCIPAL

    def __init__(self, node: Node, datacenter: str) -> None:
        self.node, self.datacenter = node, datacenter

    def read(self, *, linearizable: bool) -> Awaitable[ReadPoint]:
        return asyncio.wrap_future(self.node.read(linearizable=linearizable))

    def propose(self, kind: CommandKind, body: bytes) -> Awaitable[ProposalOutcome]:
        return asyncio.wrap_future(self.node.propose(kind, body))


class Site:
    """One simulated datacenter. A write runs the simulation until the node responds, and raises an error if it is
    rejected. Only a site with one node can be crashed as a whole, or get another disk."""

    def __init__(
        self, scheduler: Scheduler, wan: Wan, name: str, plan: Plan, node_count: int = 1, **link_options: int
    ) -> None:
        self.name, self._scheduler = name, scheduler
        config = _make_cluster_config(name, plan, node_count, link_options)
        network = Network(scheduler)
        network.rates = LAN
        oracle = _make_stub_oracle()
        self._hosts = [Host(scheduler, network, oracle, config, node, LATENCIES) for node in config.controllers]
        for host in self._hosts:
            host.deps = replace(host.deps, create_state=StateMachine)
            host.wan, host.clock_rate = wan, 1.0
            host.wall_offset_ns += plan.clock_offsets_s[name] * 1_000_000_000
            host.storage = self._create_empty_disk()
            wan.hosts[host.node_config.endpoint] = host
        self._disk_copy: SimStorage
        self._backup = b""

    @property
    def _host(self) -> Host:
        """The leader, or else the first node."""
        for host in self._hosts[1:]:
            if host.is_leader:
                return host
        return self._hosts[0]

    # --- operator actions

    @property
    def state_version(self) -> tuple[int, int]:
        """The number of restarts and the applied log index. Together they identify the node's state."""
        return self._host.generation, self._host.node.state.position.index

    @property
    def is_ready(self) -> bool:
        """Whether the node accepts requests."""
        return self._host.is_leader and not self._host.node.admission.version_gate_reason

    def start(self) -> None:
        for host in self._hosts:
            host.restart()

    def crash(self) -> None:
        self._scheduler.run_now(self._host, "crash", self._host.crash)

    def save(self, disk: Disk) -> None:
        """Takes the volume snapshot or the backup that `replace_disk` needs."""
        storage = self._host.storage
        if disk is Disk.OLDER_COPY:
            self._disk_copy = deepcopy(storage, {id(self._scheduler): self._scheduler, id(storage.log): None})
            self._disk_copy.files.crash()
        elif disk is Disk.BACKUP:
            self._backup = create_backup(self._host.node.state)

    def replace_disk(self, disk: Disk) -> None:
        """Prepares the disk with which the stopped node returns."""
        host = self._host
        if disk is Disk.OLDER_COPY:
            host.storage = self._disk_copy
        elif disk is not Disk.UNCHANGED:
            host.storage = self._create_empty_disk()
        if disk is Disk.BACKUP:
            state, lineage = StateMachine(), "restored"
            state.restore([self._backup])
            state.advance_index_and_revision(RESTORE_SKIP, RESTORE_SKIP)
            host.lineage, host.join = lineage, True
            self._scheduler.run_now(
                host,
                "restore",
                lambda: initialize_directory(
                    Path("/simulated"), host.config, host.node_config, state, lineage, "backup", host.deps
                ),
            )

    def _create_empty_disk(self) -> SimStorage:
        storage = SimStorage(self._scheduler)
        storage.keys = None  # A separate key store holds callbacks into the node, so it cannot be copied.
        return storage

    def control_link(self, other: str, action: LinkAction) -> None:
        self._run_request(lambda ctx: asyncio.wrap_future(ctx.node.links.control_link(other, action)))

    def links(self) -> tuple[LinkView, ...]:
        return self._scheduler.call_on_host(self._host, self._host.node.links.link_statuses)

    def link_alerts(self) -> list[str]:
        """Returns the link alerts that `rocinante status` would show. Omits clock skew, which does not excuse a stale
        replica."""
        alerts = check_datacenter_links(self.links(), self._now_ms())
        return [alert.text for alert in alerts if alert.kind != "link-clock-skew"]

    def has_skipped_flows_of(self, other: str) -> bool:
        """Returns whether the replica of another site lacks flows, because the table was full."""
        return self._host.node.state.describe_replica(other).incomplete

    # --- writes; each returns its log index

    def put_flows(self, records: Sequence[FlowRecord]) -> int:
        return int(self._run_request(lambda ctx: flows.put(ctx, lambda: records, size_bytes=0, origin="")).index)

    def renew_flows(self, tuples: Sequence[FlowTuple], ttl_ms: int) -> int:
        options = flow_updates.UpdateFlowsRequestOptions(if_present=True, fields=("deadline_ms",), ttl_ms=ttl_ms)
        records = [FlowRecord(flow) for flow in tuples]
        return int(
            self._run_request(lambda ctx: flow_updates.update(ctx, lambda: records, options, size_bytes=0)).index
        )

    def delete_flows(self, keys: Sequence[bytes]) -> int:
        return int(self._run_request(lambda ctx: flows.delete(ctx, keys, origin="")).index)

    def put_key(self, key: bytes, version: int, lease_id: int = 0) -> int:
        body = rpc_pb2.PutRequest(key=key, value=b"%d" % version, lease=lease_id).SerializeToString()
        return self._propose(CommandKind.KV_PUT, body)

    def delete_key(self, key: bytes) -> int:
        body = rpc_pb2.DeleteRangeRequest(key=key).SerializeToString()
        return self._propose(CommandKind.KV_DELETE, body)

    def grant_lease(self, lease_id: int, ttl_s: int) -> int:
        request = rpc_pb2.LeaseGrantRequest(ID=lease_id, TTL=ttl_s)
        return self._propose(CommandKind.LEASE_GRANT, encode_lease_grant(0, request.SerializeToString()))

    def renew_lease(self, lease_id: int) -> int:
        return self._propose(CommandKind.LEASE_KEEP, encode_lease_ids(0, [lease_id]))

    def fill_key_store(self) -> int:
        """Writes an unreplicated key that leaves only the reserve for local writers."""
        request = rpc_pb2.PutRequest(key=b"ballast", value=bytes(KEY_BYTES_MAX * 90 // 100))
        return self._propose(CommandKind.KV_PUT, request.SerializeToString())

    def free_key_store(self, *, compact: bool) -> None:
        self.delete_key(b"ballast")
        if compact:
            request = rpc_pb2.CompactionRequest(revision=self._host.node.state.revision)
            with suppress(OutOfRange):
                self._propose(CommandKind.KV_COMPACT, request.SerializeToString())

    def _propose(self, kind: CommandKind, body: bytes) -> int:
        return int(self._run_request(lambda ctx: ctx.propose(kind, body)).index)

    def clear_stick_table(self) -> int:
        return int(
            self._run_request(lambda ctx: stick_tables.clear(ctx, STICK_TABLE.name, None, None, match_all=True)).index
        )

    def put_stick(self, key: bytes, version: int) -> int:
        """Writes a stick entry. `version` must be below 240, so that its varint is one byte."""
        batch = encode_entries([StickEntry(key, bytes([version]), None)])
        return int(self._run_request(lambda ctx: stick_tables.put(ctx, table_bytes(STICK_TABLE), "", "", batch)).index)

    def clear_stick(self, key: bytes) -> int:
        return int(
            self._run_request(
                lambda ctx: stick_tables.clear(ctx, STICK_TABLE.name, str(int.from_bytes(key)), None, match_all=False)
            ).index
        )

    def confirm(self, other: str, index: int, on_confirmed: Callable[[], None]) -> None:
        """Waits in the background as `until="applied:OTHER"` does, and calls `on_confirmed` if that succeeds."""

        def on_done(future: Future[ReadPoint]) -> None:
            if not future.cancelled() and future.exception() is None:
                on_confirmed()

        def wait() -> None:
            future = self._host.node.links.wait_remote_applied(other, index, timeout_s=CONFIRM_TIMEOUT_S)
            future.add_done_callback(on_done)

        self._host.submit_request(f"until applied:{other}", wait)

    def _run_request[T](self, operation: Callable[[Any], Awaitable[T]]) -> T:
        scheduler, host = self._scheduler, self._host

        async def request() -> T:
            return await operation(FakeRequestContext(host.node, self.name))

        task: asyncio.Task[T] = host.loop.create_task(request())
        deadline = scheduler.now + REQUEST_TIMEOUT_S
        while not task.done():
            if scheduler.now > deadline:
                raise SimulationFailure(f"{self.name} did not respond to a request within {REQUEST_TIMEOUT_S:g} s")
            scheduler.run_until(scheduler.now + POLL_S)
        return task.result()

    # --- lookups; each returns only what exists

    def get_flows(self, keys: Sequence[bytes]) -> dict[bytes, bytes]:
        """Returns the encoded value of each flow."""
        entries = self._host.node.state.get_flows(keys, self._now_ms())
        return {entry.key: entry.value for entry in entries if entry is not None}

    def get_keys(self) -> dict[bytes, int]:
        """Returns the version of each replicated key."""
        request = rpc_pb2.RangeRequest(key=KEY_PREFIX.encode(), range_end=KEY_PREFIX.encode() + b"\xff")
        return {pair.key: int(pair.value) for pair in self._host.node.state.kv_range(request).kvs}

    def get_sticks(self, keys: Sequence[bytes]) -> dict[bytes, int]:
        """Returns the version of each stick entry."""
        typed = [(int(KeyType.INT), key) for key in keys]
        changes = self._host.node.state.get_stick_entries(STICK_TABLE.name, typed, self._now_ms())
        return {
            entry.key: entry.data[0] for change in changes for entry in decode_stick_columns(change.batch).entries()
        }

    def _now_ms(self) -> int:
        return self._scheduler.call_on_host(self._host, self._host.node.now_ms)
