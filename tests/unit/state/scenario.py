"""Generates a long, seeded sequence of valid and invalid log entries of every kind that affect the same keys and
flows."""

import random
from collections.abc import Iterator, Mapping
from functools import cache

from google.protobuf.message import Message

from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch
from rocinante.formats.protobuf_wire import encode_varint
from rocinante.pb.etcd import auth_pb2, rpc_pb2
from rocinante.state import command
from rocinante.state.auth_store import encode_auth_request
from rocinante.state.command import CommandKind, wrap_with_auth_revision
from rocinante.state.datacenter_links.commands import (
    LinkImportFlags,
    LinkSetAction,
    encode_incarnation,
    encode_key_expiry,
    encode_link_action,
    encode_link_flow_changes,
    encode_link_import,
    encode_link_sweep,
    encode_link_takeover,
)
from rocinante.state.leases import UptimeProposal, encode_lease_grant, encode_lease_ids, encode_uptime
from rocinante.state.machine import StateMachine
from rocinante.tables.datacenter_links import LinkImportState, LinkPosition
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer
from rocinante.tables.flow_commands import RowRange, encode_delete, encode_delete_where, encode_expire, encode_put
from tests.unit.state.requests import RequestGenerator


class EntryGenerator:
    """Generator of random log entries.

    The test calls `observe` after applying each entry, so that requests stay close to the current revision and link
    positions."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._requests = RequestGenerator(random.Random(seed))
        self._seqs = dict.fromkeys(range(1, 7), 0)
        self._now_ms = 1_000
        self._imports: Mapping[str, LinkImportState] = {}
        self._auth_revision = 1
        self._index = 0

    def observe(self, machine: StateMachine) -> None:
        self._requests.revision = machine.revision
        self._imports = machine.imports
        self._auth_revision = machine.auth_store.revision
        self._index = machine.position.index

    def entries(self, count: int) -> Iterator[bytes]:
        for _ in range(count):
            data = command.pack_commands([self.command() for _ in range(self._random.choice([1, 1, 1, 2, 5]))])
            roll = self._random.random()
            if roll < 0.02:
                data = b""
            elif roll < 0.04:
                data = data[: self._random.randrange(len(data))]
            elif roll < 0.08:
                offset = self._random.randrange(len(data))
                data = data[:offset] + self._random.randbytes(2) + data[offset + 2 :]
            yield data

    def command(self) -> bytes:
        rng = self._random
        session = rng.choice([0, 0, 1, 2, 3, 4, 5, 6])
        kind = rng.choice(
            [CommandKind.KV_PUT] * 5 + [CommandKind.FLOW_PUT] * 3 + [CommandKind.FLOW_DELETE, CommandKind.FLOW_EXPIRE]
        )
        kind = (
            rng.choice(
                [kind] * 2
                + [CommandKind.LINK_IMPORT, CommandKind.LEASE_GRANT, CommandKind.UPTIME]
                + [CommandKind.AUTH] * 2
                + list(CommandKind)
            )
            if rng.random() < 0.5
            else kind
        )
        seq = ack = 0
        if session:
            seq = max(1, self._seqs[session] + rng.choice([1, 1, 1, 1, 0, -1, -3, 2]))
            self._seqs[session] = max(seq, self._seqs[session])
            ack = max(0, seq - rng.choice([1, 5, 20]))
        return command.encode_command(kind, session, seq, ack, self._body(kind))

    def _body(self, kind: CommandKind) -> bytes:
        rng, requests = self._random, self._requests
        origin = rng.choice(["dc1", "dc1", "dc2", ""])
        match kind:
            case CommandKind.KV_PUT:
                put = requests.put()
                if rng.random() < 0.3 and not put.ignore_lease:
                    put.lease = rng.randint(1, 5)
                return put.SerializeToString()
            case CommandKind.LEASE_GRANT:
                request = rpc_pb2.LeaseGrantRequest(ID=rng.randint(1, 5), TTL=rng.choice([0, 1, 20]))
                return encode_lease_grant(self._now_ms, request.SerializeToString())
            case CommandKind.LEASE_REVOKE:
                return rpc_pb2.LeaseRevokeRequest(ID=rng.randint(1, 5)).SerializeToString()
            case CommandKind.LEASE_KEEP | CommandKind.LEASE_EXPIRE:
                return encode_lease_ids(self._now_ms, [rng.randint(1, 5) for _ in range(rng.randrange(4))])
            case CommandKind.KV_DELETE:
                return requests.delete().SerializeToString()
            case CommandKind.KV_TXN:
                return requests.txn().SerializeToString()
            case CommandKind.KV_COMPACT:
                return b"" if requests.revision < 3 else b"\x08" + encode_varint(max(1, requests.recent_revision()))
            case CommandKind.FLOW_PUT:
                return encode_put(origin, rng.choice(encode_batch([self._flow() for _ in range(rng.randint(1, 60))])))
            case CommandKind.FLOW_DELETE:
                return encode_delete(origin, [self._flow().key for _ in range(rng.randint(0, 40))])
            case CommandKind.FLOW_EXPIRE:
                first = rng.randrange(300)
                rows = RowRange(origin, rng.choice((16, 16, 40, 17)), first, first + rng.randrange(200))
                return encode_expire(self._now_ms, rows)
            case CommandKind.FLOW_DELETE_WHERE:
                first = rng.randrange(300)
                rows = RowRange(origin, rng.choice((16, 16, 40, 17)), first, first + rng.randrange(60))
                flow_filter = FlowFilter.parse(backend=rng.choice(("", "web")), protocol=rng.choice(([], ["udp"])))
                return encode_delete_where(rows, flow_filter)
            case CommandKind.FLOW_END_WHERE:
                return self._now_ms.to_bytes(8) + self._body(CommandKind.FLOW_DELETE_WHERE)
            case CommandKind.UPTIME:
                proposal = UptimeProposal(rng.choice([1, 1, 1, 2]), rng.randint(0, self._index), self._now_ms)
                return encode_uptime(proposal, [rng.randint(1, 5) for _ in range(rng.randrange(4))])
            case CommandKind.CLOCK:
                self._now_ms += rng.choice([0, 10, 1000, 10_000])
                return self._now_ms.to_bytes(8)
            case CommandKind.LINK_INCARNATION:
                return encode_incarnation(rng.randint(1, 9))
            case CommandKind.LINK_IMPORT:
                return self._import_body(rng.choice(["dc3", "dc3", "dc4"]))
            case CommandKind.LINK_SWEEP | CommandKind.LINK_DROP:
                return encode_link_sweep(
                    RowRange(rng.choice(["dc3", "dc4"]), rng.choice((16, 40)), 0, 1 + rng.randrange(300))
                )
            case CommandKind.LINK_SET:
                return encode_link_action(
                    rng.choice(["dc3", "dc4"]), rng.choice([*LinkSetAction, LinkSetAction.RESUME])
                )
            case CommandKind.LINK_EXPIRE_KEYS:
                return encode_key_expiry("dc3", [requests.put().key])
            case CommandKind.LINK_TAKE:
                first = rng.randrange(300)
                return encode_link_takeover(
                    RowRange(rng.choice(["dc3", "dc1"]), 16, first, first + 20), "dc2", rng.randrange(9)
                )
            case CommandKind.AUTH:
                return encode_auth_request(self._auth_request())
            case CommandKind.AS_OF:
                return wrap_with_auth_revision(
                    self._auth_revision, CommandKind.KV_PUT, requests.put().SerializeToString()
                )[1]
            case _:
                return b""

    def _auth_request(self) -> Message:
        rng = self._random
        user, role = rng.choice(["root", "a", "b"]), rng.choice(["root", "r", "s"])
        key, end = rng.choice(["a", "b"]).encode(), rng.choice([b"", b"c", b"\0"])
        return rng.choice(
            [
                rpc_pb2.AuthUserAddRequest(name=user, hashedPassword="hashed"),
                rpc_pb2.AuthRoleAddRequest(name=role),
                rpc_pb2.AuthUserGrantRoleRequest(user=user, role=role),
                rpc_pb2.AuthRoleGrantPermissionRequest(name=role, perm=auth_pb2.Permission(key=key, range_end=end)),
                rpc_pb2.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end),
                rpc_pb2.AuthEnableRequest(),
                rpc_pb2.AuthDisableRequest(),
                rpc_pb2.AuthRoleDeleteRequest(role=role),
                rpc_pb2.AuthUserDeleteRequest(name=user),
            ]
        )

    def _import_body(self, origin: str) -> bytes:
        rng = self._random
        position = self._imports.get(origin, LinkImportState()).link_position
        changes: list[FlowChangeEvent] = []
        for _ in range(rng.randrange(4)):
            flows = [self._flow() for _ in range(rng.randint(1, 60))]
            changes += [FlowChangeEvent(FlowChangeKind.PUT, origin, batch) for batch in encode_batch(flows)]
            keys, updated = [flow.key for flow in flows if len(flow.key) == 16], self._now_ms.to_bytes(8)
            if rng.random() < 0.5 and keys:
                deleted_keys = FlowKeyBuffer(b"".join(keys))
                changes.append(
                    FlowChangeEvent(FlowChangeKind.DELETE, origin, keys=deleted_keys, removal_times=updated * len(keys))
                )
        rng.shuffle(changes)
        return encode_link_import(
            origin,
            "hub",
            position if rng.random() < 0.95 else LinkPosition(),
            position._replace(index=position.index + 1),
            source_ms=self._now_ms,
            local_ms=self._now_ms,
            flags=LinkImportFlags(rng.choice([0, 0, 0, 1, 2, 3])),
            changes=encode_link_flow_changes(changes)[0],
        )

    def _flow(self) -> FlowRecord:
        rng = self._random
        number = rng.randrange(400)
        record = FlowRecord(
            _flow_tuple(number), updated_ms=self._now_ms, deadline_ms=rng.choice([0, self._now_ms + 500])
        )
        if number % 17 == 0:
            record.backend_name = "web"
        return record


@cache
def _flow_tuple(number: int) -> FlowTuple:
    if number % 10 == 0:
        return FlowTuple.from_text("udp", f"[2001:db8::{number}]:1", "[::1]:2")
    return FlowTuple.from_text("tcp", f"10.0.{number >> 8}.{number & 255}:1", "10.9.9.9:2")
