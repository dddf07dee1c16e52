"""Generates random KV requests that often match existing keys and are sometimes invalid."""

from collections.abc import Sequence
from random import Random
from typing import Final

from google.protobuf.message import Message

from rocinante.pb.etcd import rpc_pb2
from rocinante.state.command import CommandKind

KEYS = [b"a", b"aa", b"ab", b"b", b"b\0", b"c", b"d", b"dd", b"e", b"\xff", b"\0"]
ENDS = [b"", b"", b"\0", b"b", b"c", b"dz", b"f", b"\xff\xff", b"a"]
_R, _C = rpc_pb2.RangeRequest, rpc_pb2.Compare
SORT_ORDERS = [_R.NONE, _R.NONE, _R.ASCEND, _R.DESCEND]
SORT_TARGETS = [_R.KEY, _R.KEY, _R.VERSION, _R.CREATE, _R.MOD, _R.VALUE]
COMPARE_TARGETS = [_C.VERSION, _C.CREATE, _C.MOD, _C.VALUE, _C.LEASE]
COMPARE_RESULTS = [_C.EQUAL, _C.GREATER, _C.LESS, _C.NOT_EQUAL]
VALUES = [b"", b"1", b"2", b"long value " * 5]

Request = (
    rpc_pb2.RangeRequest
    | rpc_pb2.PutRequest
    | rpc_pb2.DeleteRangeRequest
    | rpc_pb2.TxnRequest
    | rpc_pb2.CompactionRequest
)
KINDS: Final[dict[type[Message], CommandKind]] = {
    rpc_pb2.PutRequest: CommandKind.KV_PUT,
    rpc_pb2.DeleteRangeRequest: CommandKind.KV_DELETE,
    rpc_pb2.TxnRequest: CommandKind.KV_TXN,
    rpc_pb2.CompactionRequest: CommandKind.KV_COMPACT,
}


class RequestGenerator:
    """Generator of random KV requests. The test keeps `revision` close to the current revision."""

    def __init__(self, random: Random, keys: Sequence[bytes] = KEYS, ends: Sequence[bytes] = ENDS) -> None:
        self._random, self._keys, self._ends = random, keys, ends
        self.revision = 1

    def key(self) -> bytes:
        return b"" if self._random.random() < 0.01 else self._random.choice(self._keys)

    def read_revision(self) -> int:
        roll = self._random.random()
        if roll < 0.5:
            return 0
        if roll < 0.55:
            return self.revision + self._random.randint(1, 3)
        if roll < 0.58:
            return -1
        return max(0, self.revision - self._random.randint(0, 30))

    def recent_revision(self) -> int:
        return max(0, self.revision - self._random.randint(0, 20))

    def range(self) -> rpc_pb2.RangeRequest:
        rng = self._random
        request = rpc_pb2.RangeRequest(key=self.key(), range_end=rng.choice(self._ends), revision=self.read_revision())
        request.limit = rng.choice([0, 0, 0, 1, 2, 5, -1])
        request.sort_order = rng.choice(SORT_ORDERS)
        request.sort_target = rng.choice(SORT_TARGETS)
        request.keys_only = rng.random() < 0.2
        request.count_only = rng.random() < 0.1
        request.serializable = rng.random() < 0.5
        for name in ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"):
            if rng.random() < 0.1:
                setattr(request, name, self.recent_revision())
        return request

    def put(self) -> rpc_pb2.PutRequest:
        rng = self._random
        request = rpc_pb2.PutRequest(key=self.key(), value=rng.choice(VALUES), prev_kv=rng.random() < 0.3)
        if rng.random() < 0.15:
            request.ignore_value = True
            if rng.random() < 0.8:
                request.value = b""
        request.ignore_lease = rng.random() < 0.1
        if rng.random() < 0.04:
            request.lease = 4711
        return request

    def delete(self) -> rpc_pb2.DeleteRangeRequest:
        rng = self._random
        ends = self._ends if rng.random() < 0.3 else [b""]
        return rpc_pb2.DeleteRangeRequest(key=self.key(), range_end=rng.choice(ends), prev_kv=rng.random() < 0.5)

    def compare(self) -> rpc_pb2.Compare:
        rng = self._random
        request = rpc_pb2.Compare(
            key=self.key(), target=rng.choice(COMPARE_TARGETS), result=rng.choice(COMPARE_RESULTS)
        )
        if rng.random() < 0.3:
            request.range_end = rng.choice(self._ends)
        match request.target:
            case rpc_pb2.Compare.VERSION:
                request.version = rng.choice([0, 1, 2, 3])
            case rpc_pb2.Compare.CREATE:
                request.create_revision = rng.choice([0, self.recent_revision()])
            case rpc_pb2.Compare.MOD:
                request.mod_revision = rng.choice([0, self.recent_revision()])
            case rpc_pb2.Compare.VALUE:
                request.value = rng.choice(VALUES)
            case _:
                request.lease = rng.choice([0, 1])
        if rng.random() < 0.05:
            request.version = 1  # an operand that does not match the target
        return request

    def operation(self, depth: int) -> rpc_pb2.RequestOp:
        roll = self._random.random()
        if roll < 0.01:
            return rpc_pb2.RequestOp()
        if roll < 0.35:
            return rpc_pb2.RequestOp(request_range=self.range())
        if roll < 0.65:
            return rpc_pb2.RequestOp(request_put=self.put())
        if roll < 0.85 or depth == 0:
            return rpc_pb2.RequestOp(request_delete_range=self.delete())
        return rpc_pb2.RequestOp(request_txn=self.txn(depth - 1))

    def txn(self, depth: int = 2) -> rpc_pb2.TxnRequest:
        rng = self._random
        request = rpc_pb2.TxnRequest(compare=[self.compare() for _ in range(rng.choice([0, 1, 1, 2]))])
        request.success.extend([self.operation(depth) for _ in range(rng.choice([0, 1, 2, 3]))])
        request.failure.extend([self.operation(depth) for _ in range(rng.choice([0, 1, 2, 3]))])
        return request

    def next(self) -> Request:
        roll = self._random.random()
        if roll < 0.3:
            return self.range()
        if roll < 0.6:
            return self.put()
        if roll < 0.7:
            return self.delete()
        if roll < 0.98:
            return self.txn()
        return rpc_pb2.CompactionRequest(revision=self.read_revision() or self.recent_revision(), physical=roll < 0.99)
