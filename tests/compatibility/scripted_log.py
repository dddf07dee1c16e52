"""Builds log entries that use every command and every rule that depends on the cluster version.

A real cluster proposes many of them only after a rare race or at a limit, so `record.py` appends them to the log of a
killed node. When a cluster version adds a rule, add a case whose result differs with and without it."""

import time
from collections.abc import Iterable
from typing import Final

from rocinante import limits
from rocinante.flows import Backend, FlowFilter, FlowRecord, FlowTuple
from rocinante.flows.batch import encode_single_batch
from rocinante.flows.field_mask import FieldMask
from rocinante.flows.session import StatusKind, status_flow
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state import leases
from rocinante.state.auth_store import encode_auth_request
from rocinante.state.command import CommandKind, encode_command, pack_commands, wrap_with_auth_revision
from rocinante.state.constants import LINK_BULK_KEYS
from rocinante.state.datacenter_links import commands as links
from rocinante.state.datacenter_links import recovery
from rocinante.state.etcd_alarms import encode_alarm_change
from rocinante.state.flow_decisions import DecisionTimes, encode_decisions
from rocinante.state.flow_preconditions import encode_precondition
from rocinante.state.flow_update import ExistenceCondition, FlowUpdateOptions, encode_flow_update
from rocinante.state.machine import StateMachine
from rocinante.state.replicated_keys import writes
from rocinante.state.stick_tables import commands as sticks
from rocinante.state.stick_tables.constants import TABLE_IDLE_MS, TABLES_MAX
from rocinante.state.stick_tables.rows import next_clear_stamp
from rocinante.state.time_correction import TimeCorrection, wrap_in_clock_fence
from rocinante.stick_tables import TYPES, Column, KeyType, StickEntry, StickTable, encode_data, table_bytes
from rocinante.stick_tables.batch import encode_entries
from rocinante.tables import flow_commands as flows
from rocinante.tables.datacenter_links import LinkPosition
from rocinante.tables.events import FlowChangeKind
from rocinante.tables.explicit_deadlines import ALL_EXPLICIT
from rocinante.tables.replication_history import EpochPosition, ReplicaInfo

SHARED_PREFIX: Final = "shared/"
_SESSION: Final = 77
_TTL_LEASE: Final = 0x7FF << 52
_PEERS: Final = {"east": 1001, "west": 1002, "retired": 1003}
"""The incarnations of the datacenters that exist only in these entries."""
_TABLE: Final = StickTable("scripted", KeyType.IPV4, 4, 0, (Column(TYPES[0]),))
_DEFINITION: Final = table_bytes(_TABLE)
_ROWS: Final = 1_000


def _make_tuple(number: int) -> FlowTuple:
    return FlowTuple.from_text("tcp", f"203.0.113.1:{1000 + number}", "198.51.100.9:443")


def _pack_keys(numbers: Iterable[int]) -> list[bytes]:
    return [FlowRecord(_make_tuple(number)).key for number in numbers]


def _make_batch(numbers: Iterable[int], updated_ms: int, deadline_ms: int = 0, port: int = 80) -> bytes:
    backend = Backend(bytes((10, 0, 0, 1)), port)
    return encode_single_batch(
        [
            FlowRecord(_make_tuple(number), updated_ms=updated_ms, deadline_ms=deadline_ms, backend=backend)
            for number in numbers
        ]
    )


def _make_flow_puts(numbers: Iterable[int], updated_ms: int, deadline_ms: int = 0) -> bytes:
    return links.encode_link_change(FlowChangeKind.PUT, _make_batch(numbers, updated_ms, deadline_ms))


def _make_flow_removal(kind: int, number: int, updated_ms: int) -> bytes:
    key = _pack_keys([number])[0]
    return links.encode_link_change(kind, bytes((len(key),)) + key + updated_ms.to_bytes(8))


def _make_stick_batch(numbers: Iterable[int], server_id: int) -> bytes:
    data = encode_data(_TABLE, {"server_id": server_id})
    return encode_entries(StickEntry(number.to_bytes(4), data) for number in numbers)


def _make_stick_change(source: str, batch: bytes, stamp: int) -> bytes:
    return links.encode_stick_changes([sticks.StickTableChange(_TABLE, _DEFINITION, source, batch, stamp)])


def _select_rows(origin: str) -> flows.RowRange:
    return flows.RowRange(origin=origin, key_bytes=len(_pack_keys([0])[0]), first=0, stop=_ROWS)


class LogScript:
    """The entries that follow the state of a node of the datacenter `local`."""

    def __init__(self, state: StateMachine, local: str) -> None:
        self.entries: list[bytes] = []
        self._state = state
        self._local = local
        self._now_ms = time.time_ns() // 1_000_000
        self._sequence = 0
        self._positions: dict[str, LinkPosition] = {}

    def build(self) -> list[bytes]:
        self._add_internal(CommandKind.SESSION_OPEN, [b""], _SESSION)
        self._add(CommandKind.LINK_INCARNATION, links.encode_incarnation(1000))
        self._add(CommandKind.LINK_KEYS, links.encode_replicated_prefixes(self._local, [SHARED_PREFIX.encode()]))
        self._advance_time(1_000)
        self._recover_flows()
        self._write_keys()
        self._delete_many_shared_keys()
        self._list_unused_lease()
        self._expire_leases()
        self._exceed_stick_table_limit()
        self._clear_stick_entries()
        self._write_flows_of_other_datacenters()
        self._delete_flows()
        self._expire_flows()
        self._delay_writes()
        self._import_into_full_table()
        self._retire_datacenter()
        self._administer()
        return self.entries

    def _add(self, kind: CommandKind, *bodies: bytes) -> None:
        """Adds one entry. Its commands belong to a session, which keeps their outcomes in the state."""
        numbered = list(enumerate(bodies, self._sequence + 1))
        self._sequence += len(bodies)
        self.entries.append(pack_commands(encode_command(kind, _SESSION, seq, 0, body) for seq, body in numbered))

    def _add_internal(self, kind: CommandKind, bodies: Iterable[bytes], session: int = 0) -> None:
        self.entries.append(pack_commands(encode_command(kind, session, 0, 0, body) for body in bodies))

    def _advance_time(self, duration_ms: int) -> None:
        self._now_ms += duration_ms
        self._add(CommandKind.CLOCK, self._now_ms.to_bytes(8))
        self._add(CommandKind.LINK_TIME, links.encode_link_time(self._now_ms))

    def _put_key(self, key: str, value: bytes = b"local", lease: int = 0) -> None:
        self._add(CommandKind.KV_PUT, pb.PutRequest(key=key.encode(), value=value, lease=lease).SerializeToString())

    def _put_flows(self, numbers: Iterable[int], updated_ms: int, deadline_ms: int = 0) -> None:
        self._add(
            CommandKind.FLOW_PUT, flows.encode_put(self._local, _make_batch(numbers, updated_ms, deadline_ms, 81))
        )

    def _set_link(self, origin: str, action: links.LinkSetAction) -> None:
        self._add(CommandKind.LINK_SET, links.encode_link_action(origin, action))

    def _describe_source(self, flows_max: int, replica: ReplicaInfo) -> links.LinkSourceState | None:
        return links.LinkSourceState(
            flows_max=flows_max,
            is_causal=True,
            replica=replica,
            flow_bytes_max=1024 * limits.MIB,
            key_ceiling_bytes=1024 * limits.MIB,
            has_recovered_flows=True,
        )

    def _import(
        self,
        origin: str,
        changes: bytes,
        *,
        full_sync: bool = False,
        flows_max: int = 0,
        replica: ReplicaInfo = ReplicaInfo(),  # noqa: B008
    ) -> None:
        source = origin.rpartition("@")[2]
        position = self._positions.get(origin, LinkPosition())
        self._positions[origin] = LinkPosition.synced(_PEERS[source], position.index + 1)
        flags = links.LinkImportFlags.NONE
        if full_sync or not position.index:
            flags = links.LinkImportFlags.FULL_SYNC_START | links.LinkImportFlags.FULL_SYNC_DONE
        body = links.encode_link_import(
            origin,
            source,
            position,
            self._positions[origin],
            source_ms=self._now_ms,
            local_ms=self._now_ms,
            flags=flags,
            changes=changes,
            source_state=self._describe_source(flows_max, replica),
        )
        self._add(CommandKind.LINK_IMPORT, body)

    def _import_key(self, origin: str, name: str, written_ms: int, lease: writes.KeyLease | None = None) -> None:
        stamp = writes.VersionStamp(written_ms, _PEERS[origin], self._sequence, lease=lease)
        frame = writes.ReplicatedKeyFrame(
            kind=writes.ReplicatedKeyFrameKind.WRITES,
            prefix=SHARED_PREFIX.encode(),
            entries=[writes.ReplicatedKeyEntry(f"{SHARED_PREFIX}{name}".encode(), stamp, origin.encode())],
            names={_PEERS[origin]: origin},
        )
        self._import(origin, links.encode_key_changes([frame]))

    def _write_keys(self) -> None:
        """Covers `value_bytes_max`."""
        self._put_key("large", bytes(512 * limits.KIB + 1))
        put = pb.RequestOp(request_put=pb.PutRequest(key=b"transaction", value=b"1"))
        self._add(CommandKind.KV_TXN, pb.TxnRequest(success=[put]).SerializeToString())
        self._add(CommandKind.KV_COMPACT, pb.CompactionRequest(revision=self._state.revision).SerializeToString())
        self._add_internal(CommandKind.KV_REFUSED, [b""])

    def _delete_many_shared_keys(self) -> None:
        """Covers `incremental_stamps`."""
        prefix = f"{SHARED_PREFIX}bulk/".encode()
        requests = [pb.PutRequest(key=b"%b%04d" % (prefix, number)) for number in range(LINK_BULK_KEYS + 1)]
        self._add_internal(CommandKind.KV_PUT, [request.SerializeToString() for request in requests])
        self._add(CommandKind.KV_DELETE, pb.DeleteRangeRequest(key=prefix, range_end=prefix + b"~").SerializeToString())

    def _expire_leases(self) -> None:
        """Covers `expires_by_uptime`, `backdates_lease_expiry` and `replicates_leases`."""
        expired, renewed, revoked, expired_by_time, lasting = range(101, 106)
        for lease in range(101, 106):
            request = pb.LeaseGrantRequest(ID=lease, TTL=10**8 if lease == lasting else 1)
            self._add(CommandKind.LEASE_GRANT, leases.encode_lease_grant(self._now_ms, request.SerializeToString()))
            self._put_key(f"{SHARED_PREFIX}{self._local}/lease/{lease}", lease=lease)
        self._put_key(f"{SHARED_PREFIX}{self._local}/rewritten", lease=expired)
        self._advance_uptime(1, [])
        self._advance_time(900)
        self._add(CommandKind.LEASE_KEEP, leases.encode_lease_ids(self._now_ms, [renewed]))
        self._add(CommandKind.LEASE_REVOKE, pb.LeaseRevokeRequest(ID=revoked).SerializeToString())
        self._advance_time(900)
        self._add(CommandKind.LEASE_EXPIRE, leases.encode_lease_ids(self._now_ms, [renewed, expired_by_time]))
        self._advance_uptime(1_800, [expired, renewed])
        self._import_key("east", f"{self._local}/rewritten", self._now_ms - 900)

    def _list_unused_lease(self) -> None:
        """Covers `revokes_unused_leases`."""
        request = pb.LeaseGrantRequest(ID=_TTL_LEASE, TTL=10**8)
        self._add(CommandKind.LEASE_GRANT, leases.encode_lease_grant(self._now_ms, request.SerializeToString()))
        self._advance_uptime(1, [_TTL_LEASE])

    def _advance_uptime(self, elapsed_ms: int, expired: list[int]) -> None:
        index, term = self._state.position
        proposal = leases.UptimeProposal(term, index + len(self.entries), self._state.uptime_ms + elapsed_ms)
        self._add(CommandKind.UPTIME, leases.encode_uptime(proposal, expired))

    def _exceed_stick_table_limit(self) -> None:
        """Covers `bounded_shared_imports`, and then removes the tables."""
        sources = [str(number) for number in range(TABLES_MAX + 1)]
        self._import("east", b"".join(_make_stick_change(source, b"", self._now_ms * 1000) for source in sources))
        idle_ms = self._now_ms + 2_000 * TABLE_IDLE_MS
        expiries = [sticks.StickTableExpire(idle_ms, _DEFINITION, source, 0, 0) for source in sources]
        self._add_internal(CommandKind.STICK_EXPIRE, map(sticks.encode_stick_expire, expiries))

    def _clear_stick_entries(self) -> None:
        """Covers `future_stamped_clears`, `spares_new_stick_entries` and `implied_stick_clears`."""

        def put(source: str, numbers: Iterable[int], server_id: int, seen: int = 0) -> None:
            batch = _make_stick_batch(numbers, server_id)
            self._add(
                CommandKind.STICK_PUT, sticks.encode_stick_put(self._now_ms, _DEFINITION, source, "", batch, seen)
            )

        def clear(numbers: Iterable[int], stamps: tuple[int, ...] = ()) -> None:
            keys = [(int(KeyType.IPV4), number.to_bytes(4)) for number in numbers]
            command = sticks.StickTableClear(self._now_ms, _TABLE.name, "", keys, stamps)
            self._add(CommandKind.STICK_CLEAR, sticks.encode_stick_clear(command))

        stamp = self._now_ms * 1000
        put("", range(8), 1)
        self._advance_time(100)
        clear([0, 1, 2])
        clear([3, 4], (stamp, stamp - 1))
        put("", [0, 5], 2, seen=stamp)
        put("", [1], 3)
        self._import("east", _make_stick_change("", _make_stick_batch([2, 9], 4), (self._now_ms + 50) * 1000))
        put("spared", range(2), 5)
        self._import("east", _make_stick_change("spared", b"", next_clear_stamp(self._now_ms - 10_000, 0)))
        put("implied", [0], 5)
        reissued_stamp = next_clear_stamp(self._now_ms - 10_000, 0) + 1
        self._import("east", _make_stick_change("implied", _make_stick_batch([0], 6), reissued_stamp))

    def _write_flows_of_other_datacenters(self) -> None:
        """Covers `causal_links` and `neutral_renewals`."""
        now_ms = self._now_ms
        self._import("east", _make_flow_puts(range(6), now_ms, now_ms + 60_000))
        self._put_flows([0], now_ms - 5)
        renewal = FlowUpdateOptions(
            ExistenceCondition.PRESENT, fields=FieldMask.DEADLINE_MS, deadline_ms=now_ms + 90_000, now_ms=now_ms
        )
        delayed = FlowUpdateOptions(
            ExistenceCondition.PRESENT, now_ms=now_ms, decisions=[DecisionTimes(now_ms + 1, now_ms + 2)]
        )
        for number, options in enumerate((renewal, delayed), 1):
            put = flows.encode_put(self._local, _make_batch([number], now_ms + 9, port=82))
            self._add(CommandKind.FLOW_UPDATE, encode_flow_update(options, put))
        put = flows.encode_put(self._local, _make_batch([6], now_ms, now_ms + 60_000))
        self._add(CommandKind.FLOW_PUT, flows.encode_deadline_sources(ALL_EXPLICIT) + put)
        put = flows.encode_put(self._local, _make_batch([7], now_ms))
        self._add(CommandKind.FLOW_PUT_IF, encode_precondition({_pack_keys([7])[0]: b""}) + put)
        self._import("west", _make_flow_puts(range(3, 12), now_ms + 1, now_ms + 60_000))
        self._import("west", _make_flow_puts(range(3, 10), now_ms + 1, now_ms + 60_000), full_sync=True)
        self._add(CommandKind.LINK_SWEEP, links.encode_link_sweep(_select_rows("west")))
        self._add(CommandKind.LINK_TAKE, links.encode_link_takeover(_select_rows("west"), self._local, 500))

    def _delete_flows(self) -> None:
        """Covers `deletion_runs` and `monotonic_tombstones`."""
        now_ms = self._now_ms
        self._put_flows(range(20, 30), now_ms)
        self._add(CommandKind.FLOW_DELETE, *(flows.encode_delete(self._local, _pack_keys([n])) for n in (23, 20, 22)))
        self._put_flows(range(30, 32), now_ms)
        self._import("east", _make_flow_puts([24, 33, 34], now_ms + 1))
        self._put_flows([33], now_ms + 2)
        ends = [flows.encode_flow_end(now_ms, "", _pack_keys([number])) for number in (24, 34, 21, 33, 4, 24)]
        self._add(CommandKind.FLOW_END, *ends)
        decisions = encode_decisions([DecisionTimes(now_ms, now_ms + 1), DecisionTimes(now_ms - 1, now_ms)])
        self._add(CommandKind.FLOW_RELEASE, decisions + flows.encode_delete("", _pack_keys([25, 26])))
        by_port = [
            flows.encode_delete_where(_select_rows(self._local), FlowFilter.parse(port=[p])) for p in (1027, 1028)
        ]
        self._add(CommandKind.FLOW_DELETE_WHERE, by_port[0])
        self._add(CommandKind.FLOW_END_WHERE, flows.encode_end_where(now_ms, by_port[1]))
        for ended_ms in (now_ms + 20, now_ms + 10):
            self._import("east", _make_flow_removal(FlowChangeKind.DELETE, 40, ended_ms))
        self._import("west", _make_flow_puts([40], now_ms + 15))
        self._import("east", _make_flow_removal(links.OVER_KIND, 29, now_ms + 1))

    def _expire_flows(self) -> None:
        """Covers `expiry_notes`."""
        self._import("east", _make_flow_puts(range(50, 53), self._now_ms))
        for number, has_pending_links in ((50, False), (51, True)):
            self._put_flows([number], self._now_ms + 1, self._now_ms + 50)
            self._advance_time(100)
            body = flows.encode_expire(self._now_ms, _select_rows(self._local), has_pending_links=has_pending_links)
            self._add(CommandKind.FLOW_EXPIRE, body)
        removals = [_make_flow_removal(kind, 52, self._now_ms) for kind in (links.EXPIRED_KIND, FlowChangeKind.DELETE)]
        self._import("east", b"".join(removals))

    def _delay_writes(self) -> None:
        """Covers `guess_notes` and `unhidden_releases`."""

        def write(number: int, times: DecisionTimes) -> None:
            options = FlowUpdateOptions(ExistenceCondition.ABSENT, now_ms=self._now_ms, decisions=[times])
            put = flows.encode_put(self._local, _make_batch([number], self._now_ms))
            self._add(CommandKind.FLOW_UPDATE, encode_flow_update(options, put))

        now_ms = self._now_ms
        write(55, DecisionTimes(now_ms, now_ms - 20))
        self._import("east", _make_flow_removal(FlowChangeKind.DELETE, 55, now_ms - 10))
        self._import("east", _make_flow_removal(FlowChangeKind.DELETE, 56, now_ms - 10))
        removals = [_make_flow_removal(kind, 56, now_ms) for kind in (links.EXPIRED_KIND, FlowChangeKind.DELETE)]
        self._import("east", b"".join(removals))
        write(56, DecisionTimes(now_ms - 20, now_ms - 20))
        release = encode_decisions([DecisionTimes(now_ms, now_ms)]) + flows.encode_delete("", _pack_keys([57]))
        self._add(CommandKind.FLOW_RELEASE_ANY, flows.encode_origin(self._local) + release)

    def _import_into_full_table(self) -> None:
        """Covers `protected_status`."""
        status = FlowRecord(status_flow("web", StatusKind.INTENT, "10.0.0.1:80"), updated_ms=self._now_ms)
        changes = links.encode_link_change(FlowChangeKind.PUT, encode_single_batch([status]))
        self._import("east", changes + _make_flow_puts([60], self._now_ms), flows_max=1)

    def _retire_datacenter(self) -> None:
        self._import("retired", _make_flow_puts(range(70, 74), self._now_ms))
        for name in ("expired", "kept"):
            self._import_key("retired", name, self._now_ms, writes.KeyLease(7, 60))
        self._set_link("retired", links.LinkSetAction.TAKEOVER)
        self._set_link("retired", links.LinkSetAction.PAUSE)
        self._add(
            CommandKind.LINK_EXPIRE_KEYS, links.encode_key_expiry("retired", [f"{SHARED_PREFIX}expired".encode()])
        )
        self._add(CommandKind.LINK_DROP, flows.encode_row_range(_select_rows("retired")._replace(stop=2)))
        self._set_link("retired", links.LinkSetAction.DISCARD)
        self._set_link("retired", links.LinkSetAction.FORGET)
        for action in (links.LinkSetAction.PAUSE, links.LinkSetAction.RESUME, links.LinkSetAction.RESYNC):
            self._set_link("west", action)

    def _recover_flows(self) -> None:
        """Merges a replica that shows that the local log was rolled back. Covers `neutral_recovery_tables`."""
        self._add(CommandKind.LINK_EPOCH, links.encode_incarnation(2000))
        self._put_flows([80, 81], self._now_ms)
        epoch = self._state.links.history.current or 2000
        replica = ReplicaInfo((EpochPosition(epoch, 5_000),), sync_position=EpochPosition(epoch, 5_001))
        self._add(CommandKind.LINK_REWIND, recovery.encode_link_rewind(3000, replica))
        self._add(CommandKind.LINK_EPOCH, links.encode_incarnation(2001))
        copy = f"{self._local}@east"
        shortened = b"".join(_make_flow_puts([83], self._now_ms + 1, self._now_ms + ms) for ms in (90_000, 60_000))
        self._import(copy, _make_flow_puts([81, 82], self._now_ms + 1) + shortened, replica=replica)
        for step, rows in zip(
            recovery.FlowRecoveryStep, (_select_rows(self._local), _select_rows(copy), None), strict=True
        ):
            self._add(CommandKind.LINK_RECOVER, recovery.encode_link_recover(step, self._local, copy, 0, rows))
        self._import("east", _make_flow_puts([83], self._now_ms))

    def _administer(self) -> None:
        """Covers `lossless_time_steps`."""
        role = encode_auth_request(pb.AuthRoleAddRequest(name="scripted"))
        self._add(CommandKind.AUTH, role)
        self._add(*wrap_with_auth_revision(1, CommandKind.KV_PUT, pb.PutRequest(key=b"user").SerializeToString()))
        for activate in (True, False):
            self._add(CommandKind.ETCD_ALARM, encode_alarm_change(1, pb.NOSPACE, activate=activate))
        self._add(CommandKind.CLOCK_SET, TimeCorrection(0, self._now_ms, self._now_ms - 2_000).encode())
        self._add(*wrap_in_clock_fence(1, CommandKind.CLOCK, (self._now_ms - 1_000).to_bytes(8)))
        self._add(CommandKind.CLOCK_SET, TimeCorrection(1, self._now_ms - 1_000, self._now_ms + 1_000).encode())
        for kind in (CommandKind.SESSION_OPEN, CommandKind.SESSION_CLOSE):
            self._add_internal(kind, [b""], _SESSION + 1)
