"""Fast path for single-key writes: a put or delete, with or without a condition.

These make up most client writes. Kubernetes, Patroni and locks create, update or delete a key if it still has the
version that they last saw, and a plain put is the same without the condition. `native.compiled` parses such requests.
All other requests go to `writer.py`.

Most log entries contain only such writes. Each one is evaluated immediately against the cached version of its key,
without reading a value from disk unless the response needs it. They are then committed as one batch (`commit`), which
is several times faster. Results must be byte-identical to those of `writer.py`, because sessions and snapshots store
them."""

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
"""The index of a numeric field in the key's latest `Version`, the comparison operator (etcd's CompareResult), the
operand, and whether the response includes the key if the condition fails."""
SingleWrite = tuple[bytes, bytes | None, int, int, Condition | None]
"""The key, its value (None to delete it), its lease ID (0 for none), the command kind, and an optional condition."""

_TUPLE: Final[Any] = tuple.__new__
"""Constructs named tuples without running Python code for each one."""
_TXN: Final = int(Kind.KV_TXN)
_TAGS: Final = {
    int(Kind.KV_PUT): encode_outcome(rpc_pb2.PutResponse()),
    int(Kind.KV_DELETE): encode_outcome(rpc_pb2.DeleteRangeResponse()),
    _TXN: encode_outcome(rpc_pb2.TxnResponse()),
}
"""The tag that starts an encoded result, by command kind. The response fields follow it."""
_DELETED: Final = rpc_pb2.DeleteRangeResponse(deleted=1).SerializeToString()
_FOUND: Final = rpc_pb2.RangeResponse(count=1).SerializeToString()
_SUCCEEDED: Final = rpc_pb2.TxnResponse(succeeded=True).SerializeToString()
_RESPONSES, _RANGE, _PUT, _DELETE = (bytes((field << 3 | 2,)) for field in (3, 1, 2, 3))
"""Protobuf tags of TxnResponse.responses and of the ResponseOp variants."""


class SingleWrites:
    """Batch of single-key writes from the current log entry that have been evaluated but not yet committed."""

    def __init__(self, store: KvStore, check_lease: Callable[[int], None]) -> None:
        """Initializes an empty batch. `check_lease` must raise NotFound for an unknown lease."""
        self._store, self._check_lease = store, check_lease
        self._changes: list[Change] = []
        self._newest: dict[bytes, Version | None] = {}
        """The latest version of each key after the changes in `_changes`."""

    def decide(self, writes: Sequence[SingleWrite]) -> list[bytes]:
        """Evaluates `writes` in order, adds their changes to the batch, and returns their encoded results."""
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
        """Returns the encoded result of a transaction whose condition failed."""
        if not reads:
            return _TAGS[_TXN] + header
        answer = header
        if found is not None:
            (whole,) = self._store.keys.whole([(key, found)])
            answer += encoded([whole]) + _FOUND
        return _TAGS[_TXN] + header + _before_answer(_RANGE, len(answer)) + answer

    def settle(self) -> KvRun | None:
        """Commits the batch with one revision per change. Returns the events, or None if nothing changed."""
        if not self._changes:
            return None
        changes, self._changes, self._newest = self._changes, [], {}
        return self._store.commit_each(changes)


def _before_answer(tag: bytes, answer_bytes: int) -> bytes:
    """Returns the bytes that precede the operation's response in a TxnResponse with a single operation."""
    operation = tag + varint(answer_bytes)
    return _RESPONSES + varint(len(operation) + answer_bytes) + operation


@cache
def _succeeded(deletes: bool, answer_bytes: int) -> bytes:
    """Returns the bytes between the header of a successful TxnResponse and the response of its single write."""
    return _SUCCEEDED + _before_answer(_DELETE if deletes else _PUT, answer_bytes)
