"""Generates random KV requests that often match existing keys and are sometimes invalid."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Final

from google.protobuf.message import Message

from rocinante.pb.etcd import rpc_pb2
from rocinante.state.command import Kind

KEYS = [b"a", b"aa", b"ab", b"b", b"b\0", b"c", b"d", b"dd", b"e", b"\xff", b"\0"]
ENDS = [b"", b"", b"\0", b"b", b"c", b"dz", b"f", b"\xff\xff", b"a"]
_R, _C = rpc_pb2.RangeRequest, rpc_pb2.Compare
ORDERS = [_R.NONE, _R.NONE, _R.ASCEND, _R.DESCEND]
TARGETS = [_R.KEY, _R.KEY, _R.VERSION, _R.CREATE, _R.MOD, _R.VALUE]
COMPARED = [_C.VERSION, _C.CREATE, _C.MOD, _C.VALUE, _C.LEASE]
RESULTS = [_C.EQUAL, _C.GREATER, _C.LESS, _C.NOT_EQUAL]
VALUES = [b"", b"1", b"2", b"long value " * 5]

Request = (
    rpc_pb2.RangeRequest
    | rpc_pb2.PutRequest
    | rpc_pb2.DeleteRangeRequest
    | rpc_pb2.TxnRequest
    | rpc_pb2.CompactionRequest
)
KINDS: Final[dict[type[Message], Kind]] = {
    rpc_pb2.PutRequest: Kind.KV_PUT,
    rpc_pb2.DeleteRangeRequest: Kind.KV_DELETE,
    rpc_pb2.TxnRequest: Kind.KV_TXN,
    rpc_pb2.CompactionRequest: Kind.KV_COMPACT,
}


class Requests:
    """Generator of random KV requests. The test keeps `revision` close to the current revision."""

    def __init__(self, random: Random, keys: Sequence[bytes] = KEYS, ends: Sequence[bytes] = ENDS) -> None:
        self._random, self._keys, self._ends = random, keys, ends
        self.revision = 1

    def key(self) -> bytes:
        return b"" if self._random.random() < 0.01 else self._random.choice(self._keys)

    def past(self) -> int:
        draw = self._random.random()
        if draw < 0.5:
            return 0
        if draw < 0.55:
            return self.revision + self._random.randint(1, 3)
        if draw < 0.58:
            return -1
        return max(0, self.revision - self._random.randint(0, 30))

    def near(self) -> int:
        return max(0, self.revision - self._random.randint(0, 20))

    def range(self) -> rpc_pb2.RangeRequest:
        some = self._random
        request = rpc_pb2.RangeRequest(key=self.key(), range_end=some.choice(self._ends), revision=self.past())
        request.limit = some.choice([0, 0, 0, 1, 2, 5, -1])
        request.sort_order = some.choice(ORDERS)
        request.sort_target = some.choice(TARGETS)
        request.keys_only = some.random() < 0.2
        request.count_only = some.random() < 0.1
        request.serializable = some.random() < 0.5
        for name in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
            if some.random() < 0.1:
                setattr(request, name, self.near())
        return request

    def put(self) -> rpc_pb2.PutRequest:
        some = self._random
        request = rpc_pb2.PutRequest(key=self.key(), value=some.choice(VALUES), prev_kv=some.random() < 0.3)
        if some.random() < 0.15:
            request.ignore_value = True
            if some.random() < 0.8:
                request.value = b""
        request.ignore_lease = some.random() < 0.1
        if some.random() < 0.04:
            request.lease = 4711
        return request

    def delete(self) -> rpc_pb2.DeleteRangeRequest:
        some = self._random
        ends = self._ends if some.random() < 0.3 else [b""]
        return rpc_pb2.DeleteRangeRequest(key=self.key(), range_end=some.choice(ends), prev_kv=some.random() < 0.5)

    def compare(self) -> rpc_pb2.Compare:
        some = self._random
        request = rpc_pb2.Compare(key=self.key(), target=some.choice(COMPARED), result=some.choice(RESULTS))
        if some.random() < 0.3:
            request.range_end = some.choice(self._ends)
        match request.target:
            case rpc_pb2.Compare.VERSION:
                request.version = some.choice([0, 1, 2, 3])
            case rpc_pb2.Compare.CREATE:
                request.create_revision = some.choice([0, self.near()])
            case rpc_pb2.Compare.MOD:
                request.mod_revision = some.choice([0, self.near()])
            case rpc_pb2.Compare.VALUE:
                request.value = some.choice(VALUES)
            case _:
                request.lease = some.choice([0, 1])
        if some.random() < 0.05:
            request.version = 1  # an operand that does not match the target
        return request

    def operation(self, depth: int) -> rpc_pb2.RequestOp:
        draw = self._random.random()
        if draw < 0.01:
            return rpc_pb2.RequestOp()
        if draw < 0.35:
            return rpc_pb2.RequestOp(request_range=self.range())
        if draw < 0.65:
            return rpc_pb2.RequestOp(request_put=self.put())
        if draw < 0.85 or depth == 0:
            return rpc_pb2.RequestOp(request_delete_range=self.delete())
        return rpc_pb2.RequestOp(request_txn=self.txn(depth - 1))

    def txn(self, depth: int = 2) -> rpc_pb2.TxnRequest:
        some = self._random
        request = rpc_pb2.TxnRequest(compare=[self.compare() for _ in range(some.choice([0, 1, 1, 2]))])
        request.success.extend([self.operation(depth) for _ in range(some.choice([0, 1, 2, 3]))])
        request.failure.extend([self.operation(depth) for _ in range(some.choice([0, 1, 2, 3]))])
        return request

    def next(self) -> Request:
        draw = self._random.random()
        if draw < 0.3:
            return self.range()
        if draw < 0.6:
            return self.put()
        if draw < 0.7:
            return self.delete()
        if draw < 0.98:
            return self.txn()
        return rpc_pb2.CompactionRequest(revision=self.past() or self.near(), physical=draw < 0.99)
