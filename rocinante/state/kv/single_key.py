"""Writes of single keys: a put or a deletion, with or without a condition.

Clients write little else. Kubernetes, Patroni and locks create, update or delete a key if it still has the version that
they know; a put is the same without a condition. `native.compiled` reads such requests, and any other one is left to
`writer.py`.

Most entries have only these writes. Each is decided at once, by what is remembered of its key. No value is read from
the disk for that, unless the answer needs one. All of them are carried out together (`settle`), since that takes a
fraction of the time. An outcome has the same bytes as that of `writer.py`: sessions and snapshots keep it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, Final

from rocinante import native
from rocinante.errors import RocinanteError
from rocinante.formats.protobuf_wire import varint
from rocinante.pb.etcd import rpc_pb2
from rocinante.state.command import Kind, encode_outcome
from rocinante.state.events import KvRun
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.kv.versions import ABSENT, HOLDS, Change, Version, deletions, encoded

Condition = tuple[int, int, int, bool]
"""The place of a number in the key's newest Version, how it is compared (etcd's CompareResult) and with what. Then,
whether the answer has the key if the condition does not hold."""
SingleWrite = tuple[bytes, bytes | None, int, int, Condition | None]
"""The key, its value (None: it is deleted), its lease (0: none), the kind of the command, and the condition, if any."""

_TUPLE: Final[Any] = tuple.__new__
"""Makes named tuples without a call of Python code for each."""
_TXN: Final = int(Kind.KV_TXN)
_TAGS: Final = {
    int(Kind.KV_PUT): encode_outcome(rpc_pb2.PutResponse()),
    int(Kind.KV_DELETE): encode_outcome(rpc_pb2.DeleteRangeResponse()),
    _TXN: encode_outcome(rpc_pb2.TxnResponse()),
}
"""An outcome begins with its tag. The fields of the answer follow."""
_DELETED: Final = rpc_pb2.DeleteRangeResponse(deleted=1).SerializeToString()
_FOUND: Final = rpc_pb2.RangeResponse(count=1).SerializeToString()
_SUCCEEDED: Final = rpc_pb2.TxnResponse(succeeded=True).SerializeToString()
_RESPONSES, _RANGE, _PUT, _DELETE = (bytes((field << 3 | 2,)) for field in (3, 1, 2, 3))
"""The tag of a TxnResponse's list, and those that a ResponseOp can have."""


class SingleWrites:
    """The writes of single keys in the present entry that are decided, and not carried out yet."""

    def __init__(self, store: KvStore, check_lease: Callable[[int], None]) -> None:
        """`check_lease` raises NotFound."""
        self._store, self._check_lease = store, check_lease
        self._changes: list[Change] = []
        self._newest: dict[bytes, Version | None] = {}
        """The versions of the keys after these changes."""

    def decide(self, writes: Sequence[SingleWrite]) -> list[bytes]:
        """Decides what these writes do, one after the other. Returns their encoded outcomes."""
        changes, newest = self._changes, self._newest
        first = revision = self._store.revision + len(changes)
        headers = native.compiled.encode_headers(first, len(writes) + 1)
        stored = self._store.keys.newest_all([write[0] for write in writes], heads=True)
        outcomes: list[bytes] = []
        for (key, value, lease, kind, condition), found in zip(writes, stored, strict=True):
            before = newest.get(key, found)
            if condition is not None:
                place, result, operand, reads = condition
                if not HOLDS[result]((before or ABSENT)[place], operand):
                    outcomes.append(self._refusal(headers[revision - first], key, before, reads=reads))
                    continue
            if lease:
                try:
                    self._check_lease(lease)
                except RocinanteError as error:
                    outcomes.append(encode_outcome(error))
                    continue
            if value is not None:
                revision += 1
                create, number = (revision, 1) if before is None else (before.create, before.version + 1)
                version = newest[key] = _TUPLE(Version, (revision, 0, create, number, value, lease))
                changes.append(_TUPLE(Change, (key, version, before)))
                answer = header = headers[revision - first]
            elif before is not None:
                revision += 1
                newest[key] = None
                changes += deletions([key], [before], revision, 0)
                header = headers[revision - first]
                answer = header + _DELETED
            else:
                answer = header = headers[revision - first]
            if kind != _TXN:
                outcomes.append(_TAGS[kind] + answer)
            else:
                outcomes.append(_TAGS[kind] + header + _succeeded(value is None, len(answer)) + answer)
        return outcomes

    def _refusal(self, header: bytes, key: bytes, found: Version | None, *, reads: bool) -> bytes:
        """The outcome of a transaction whose condition does not hold."""
        if not reads:
            return _TAGS[_TXN] + header
        answer = header
        if found is not None:
            (whole,) = self._store.keys.whole([(key, found)])
            answer += encoded([whole]) + _FOUND
        return _TAGS[_TXN] + header + _before_answer(_RANGE, len(answer)) + answer

    def settle(self) -> KvRun | None:
        """Carries out what was decided. Each change is a revision of its own. None: nothing has changed."""
        if not self._changes:
            return None
        changes, self._changes, self._newest = self._changes, [], {}
        return self._store.commit_each(changes)


def _before_answer(tag: bytes, answer_bytes: int) -> bytes:
    """The bytes of a TxnResponse with one operation before the answer of that operation."""
    operation = tag + varint(answer_bytes)
    return _RESPONSES + varint(len(operation) + answer_bytes) + operation


@cache
def _succeeded(deletes: bool, answer_bytes: int) -> bytes:
    """The bytes of a successful transaction's response between its header and the answer of its write."""
    return _SUCCEEDED + _before_answer(_DELETE if deletes else _PUT, answer_bytes)
