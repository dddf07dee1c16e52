"""Generates a long, seeded sequence of valid and invalid log entries of every kind that affect the same keys and
flows."""

from __future__ import annotations

import random
from collections.abc import Iterator, Mapping
from functools import cache

from google.protobuf.message import Message

from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch
from rocinante.formats.protobuf_wire import varint
from rocinante.pb.etcd import auth_pb2, rpc_pb2
from rocinante.state import command
from rocinante.state.auth_store import encode_change
from rocinante.state.command import Kind, as_of
from rocinante.state.leases import Uptime, encode_lease, encode_leases, encode_uptime
from rocinante.state.links.commands import (
    ImportFlags,
    LinkSet,
    encode_changes,
    encode_import,
    encode_incarnation,
    encode_link_set,
    encode_sweep,
    encode_take,
)
from rocinante.state.machine import StateMachine
from rocinante.tables.events import FlowChange, FlowChanges, PackedKeys
from rocinante.tables.flow_commands import Rows, encode_delete, encode_delete_where, encode_expire, encode_put
from rocinante.tables.links import Imported, LinkPlace
from tests.unit.state.requests import Requests


class History:
    """Generator of random log entries.

    The test calls `observe` after applying each entry, so that requests stay close to the current revision and link
    positions."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._requests = Requests(random.Random(seed))
        self._seqs = dict.fromkeys(range(1, 7), 0)
        self._now_ms = 1_000
        self._imports: Mapping[str, Imported] = {}
        self._accounts = 1
        self._index = 0

    def saw(self, machine: StateMachine) -> None:
        self._requests.revision = machine.revision
        self._imports = machine.imports
        self._accounts = machine.accounts.revision
        self._index = machine.position.index

    def entries(self, count: int) -> Iterator[bytes]:
        for _ in range(count):
            data = command.pack([self.command() for _ in range(self._random.choice([1, 1, 1, 2, 5]))])
            draw = self._random.random()
            if draw < 0.02:
                data = b""
            elif draw < 0.04:
                data = data[: self._random.randrange(len(data))]
            elif draw < 0.08:
                at = self._random.randrange(len(data))
                data = data[:at] + self._random.randbytes(2) + data[at + 2 :]
            yield data

    def command(self) -> bytes:
        some = self._random
        session = some.choice([0, 0, 1, 2, 3, 4, 5, 6])
        kind = some.choice([Kind.KV_PUT] * 5 + [Kind.FLOW_PUT] * 3 + [Kind.FLOW_DELETE, Kind.FLOW_EXPIRE])
        kind = (
            some.choice([kind] * 2 + [Kind.LINK_IMPORT, Kind.LEASE_GRANT] + [Kind.AUTH] * 2 + list(Kind))
            if some.random() < 0.5
            else kind
        )
        seq = ack = 0
        if session:
            seq = max(1, self._seqs[session] + some.choice([1, 1, 1, 1, 0, -1, -3, 2]))
            self._seqs[session] = max(seq, self._seqs[session])
            ack = max(0, seq - some.choice([1, 5, 20]))
        return command.encode(kind, session, seq, ack, self._body(kind))

    def _body(self, kind: Kind) -> bytes:
        some, requests = self._random, self._requests
        origin = some.choice(["dc1", "dc1", "dc2", ""])
        match kind:
            case Kind.KV_PUT:
                put = requests.put()
                if some.random() < 0.3 and not put.ignore_lease:
                    put.lease = some.randint(1, 5)
                return put.SerializeToString()
            case Kind.LEASE_GRANT:
                request = rpc_pb2.LeaseGrantRequest(ID=some.randint(1, 5), TTL=some.choice([0, 1, 20]))
                return encode_lease(self._now_ms, request.SerializeToString())
            case Kind.LEASE_REVOKE:
                return rpc_pb2.LeaseRevokeRequest(ID=some.randint(1, 5)).SerializeToString()
            case Kind.LEASE_KEEP | Kind.LEASE_EXPIRE:
                return encode_leases(self._now_ms, [some.randint(1, 5) for _ in range(some.randrange(4))])
            case Kind.KV_DELETE:
                return requests.delete().SerializeToString()
            case Kind.KV_TXN:
                return requests.txn().SerializeToString()
            case Kind.KV_COMPACT:
                return b"" if requests.revision < 3 else b"\x08" + varint(max(1, requests.near()))
            case Kind.FLOW_PUT:
                return encode_put(origin, some.choice(encode_batch([self._flow() for _ in range(some.randint(1, 60))])))
            case Kind.FLOW_DELETE:
                return encode_delete(origin, [self._flow().key for _ in range(some.randint(0, 40))])
            case Kind.FLOW_EXPIRE:
                first = some.randrange(300)
                rows = Rows(origin, some.choice((16, 16, 40, 17)), first, first + some.randrange(200))
                return encode_expire(self._now_ms, rows)
            case Kind.FLOW_DELETE_WHERE:
                first = some.randrange(300)
                rows = Rows(origin, some.choice((16, 16, 40, 17)), first, first + some.randrange(60))
                asked = FlowFilter.parse(backend=some.choice(("", "web")), protocol=some.choice(([], ["udp"])))
                return encode_delete_where(rows, asked)
            case Kind.UPTIME:
                said = Uptime(some.choice([1, 1, 1, 2]), some.randint(0, self._index), self._now_ms)
                return encode_uptime(said, [some.randint(1, 5) for _ in range(some.randrange(4))])
            case Kind.CLOCK:
                self._now_ms += some.choice([0, 10, 1000, 10_000])
                return self._now_ms.to_bytes(8)
            case Kind.LINK_INCARNATION:
                return encode_incarnation(some.randint(1, 9))
            case Kind.LINK_IMPORT:
                return self._import(some.choice(["dc3", "dc3", "dc4"]))
            case Kind.LINK_SWEEP:
                return encode_sweep(
                    Rows(some.choice(["dc3", "dc4"]), some.choice((16, 40)), 0, 1 + some.randrange(300))
                )
            case Kind.LINK_SET:
                return encode_link_set(some.choice(["dc3", "dc4"]), some.choice([*LinkSet, LinkSet.RESUME]))
            case Kind.LINK_TAKE:
                first = some.randrange(300)
                return encode_take(Rows(some.choice(["dc3", "dc1"]), 16, first, first + 20), "dc2", some.randrange(9))
            case Kind.AUTH:
                return encode_change(self._change_of_accounts())
            case Kind.AS_OF:
                return as_of(self._accounts, Kind.KV_PUT, requests.put().SerializeToString())[1]
            case _:
                return b""

    def _change_of_accounts(self) -> Message:
        some = self._random
        user, role = some.choice(["root", "a", "b"]), some.choice(["root", "r", "s"])
        key, end = some.choice(["a", "b"]).encode(), some.choice([b"", b"c", b"\0"])
        return some.choice(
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

    def _import(self, origin: str) -> bytes:
        some = self._random
        at = self._imports.get(origin, Imported()).place
        changes: list[FlowChanges] = []
        for _ in range(some.randrange(4)):
            flows = [self._flow() for _ in range(some.randint(1, 60))]
            changes += [FlowChanges(FlowChange.PUT, origin, batch) for batch in encode_batch(flows)]
            keys, updated = [flow.key for flow in flows if len(flow.key) == 16], self._now_ms.to_bytes(8)
            if some.random() < 0.5 and keys:
                gone = PackedKeys(b"".join(keys))
                changes.append(FlowChanges(FlowChange.DELETE, origin, keys=gone, updated=updated * len(keys)))
        some.shuffle(changes)
        return encode_import(
            origin,
            "hub",
            at if some.random() < 0.95 else LinkPlace(),
            at._replace(index=at.index + 1),
            source_ms=self._now_ms,
            here_ms=self._now_ms,
            flags=ImportFlags(some.choice([0, 0, 0, 1, 2, 3])),
            changes=encode_changes(changes)[0],
        )

    def _flow(self) -> FlowRecord:
        some = self._random
        number = some.randrange(400)
        record = FlowRecord(
            _original(number), updated_ms=self._now_ms, deadline_ms=some.choice([0, self._now_ms + 500])
        )
        if number % 17 == 0:
            record.backend_name = "web"
        return record


@cache
def _original(number: int) -> FlowTuple:
    if number % 10 == 0:
        return FlowTuple.from_text("udp", f"[2001:db8::{number}]:1", "[::1]:2")
    return FlowTuple.from_text("tcp", f"10.0.{number >> 8}.{number & 255}:1", "10.9.9.9:2")
