"""`client.kv`: keys and values with etcd's semantics (revisions, versions, transactions, compaction, watches).

Keys and values are bytes; text arguments become UTF-8, results are always bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import IntEnum
from typing import TYPE_CHECKING, Any

from rocinante.client import atfork
from rocinante.client.bounds import CLIENT_RANGE_PAGE_KEYS, LOCK_TTL_S, MIRROR_BYTES_MAX
from rocinante.client.connection import Connection
from rocinante.client.key_types import (
    FROM_KEY,
    KV_COMPACT,
    KV_DELETE,
    KV_GRANT_LEASE,
    KV_PUT,
    KV_RANGE,
    CompactResult,
    DeleteResult,
    KeyValue,
    KvEvent,
    PutResult,
    RangeResult,
    Ttl,
    key_range,
    prefix_end,
    put_request,
    seconds_of,
    smaller_page,
    to_bytes,
)
from rocinante.client.kv_watch import KvWatch
from rocinante.errors import Internal, InvalidArgument, ResourceExhausted
from rocinante.pb.etcd import rpc_pb2

if TYPE_CHECKING:
    from rocinante.client.lock import Lock
    from rocinante.client.mirror.key_mirror import KeyMirror
    from rocinante.client.txn import Txn


class SortTarget(IntEnum):
    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class Kv:
    """The keys of one cluster. Reads are linearizable; with `serializable`, the asked node answers from its own store.
    `timeout_s` replaces the client's timeout."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        previous: bool = False,
        keep_value: bool = False,
        if_absent: bool = False,
        ttl: Ttl | None = None,
        timeout_s: float | None = None,
    ) -> PutResult:
        """Writes a key. `previous`: return its old value. `keep_value`: only count a new version (`value` must be
        empty). `if_absent`: only if there is no such key. Otherwise the result is false, and its `previous` has the
        present value. `ttl`: the key is deleted after this time (seconds, at least two, or text such as "10m"), unless
        it is written again. It gets a lease of its own for this, as etcd's clients would do it.

        Raises InvalidArgument (too large, empty key), OutcomeUnknown, Unavailable, ResourceExhausted.
        """
        if if_absent:
            if keep_value:
                raise InvalidArgument("keep_value", "is for keys that exist, if_absent for others")
            return self._put_if_absent(key, value, ttl, timeout_s)
        request = put_request(key, value, previous=previous, keep_value=keep_value)
        deadline = self._connection.caller.deadline(timeout_s)
        if ttl is not None:
            # If the answer is lost, the next attempt grants another lease, and the first expires by itself.
            wanted = rpc_pb2.LeaseGrantRequest(TTL=seconds_of(ttl))
            request.lease = self._connection.read(KV_GRANT_LEASE, wanted, deadline).ID
        return PutResult.from_pb(self._connection.write(KV_PUT, request, deadline))

    def _put_if_absent(
        self, key: bytes | str, value: bytes | str, ttl: Ttl | None, timeout_s: float | None
    ) -> PutResult:
        with atfork.busy:
            from rocinante.client import txn
        wanted = txn.Txn(self._connection).when(txn.version(key) == 0).then(txn.put(key, value, ttl=ttl))
        done = wanted.otherwise(txn.get(key)).commit(timeout_s=timeout_s)
        match done.responses[0]:
            case PutResult() as put:
                return put
            case RangeResult() as present:
                return PutResult(done.revision, present.items[0], written=False)
        raise Internal("the node answered another question")

    def get(
        self,
        key: bytes | str,
        *,
        revision: int = 0,
        serializable: bool = False,
        timeout_s: float | None = None,
    ) -> KeyValue | None:
        """One key, at present or at `revision`; None when it does not exist. Raises OutOfRange for a compacted or
        future revision."""
        start, _ = key_range(key)
        request = rpc_pb2.RangeRequest(key=start, revision=revision, serializable=serializable)
        answer = self._connection.read(KV_RANGE, request, timeout_s)
        return KeyValue.from_pb(answer.kvs[0]) if answer.kvs else None

    def range(
        self,
        key: bytes | str,
        *,
        range_end: bytes | str | None = None,
        prefix: bool = False,
        limit: int = 0,
        revision: int = 0,
        sort: SortTarget | None = None,
        descending: bool = False,
        serializable: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        timeout_s: float | None = None,
    ) -> RangeResult:
        """All keys in [key, range_end), or all that begin with `key`. `limit` 0: no limit, but an answer that is too
        large is refused: use `prefix`. With a limit it has fewer keys then, and `more`.

        Raises OutOfRange for a compacted or future revision, ResourceExhausted for an answer that is too large.
        """
        start, end = key_range(key, prefix=prefix, range_end=range_end)
        if limit < 0:
            raise InvalidArgument("limit", f"is {limit}, must not be negative")
        request = rpc_pb2.RangeRequest(
            key=start,
            range_end=end,
            limit=limit,
            revision=revision,
            serializable=serializable,
            keys_only=keys_only,
            count_only=count_only,
        )
        if sort is not None or descending:
            request.sort_target = int(sort or SortTarget.KEY)  # type: ignore[assignment]
            request.sort_order = (
                rpc_pb2.RangeRequest.SortOrder.DESCEND if descending else rpc_pb2.RangeRequest.SortOrder.ASCEND
            )
        return RangeResult.from_pb(self._connection.read(KV_RANGE, request, timeout_s))

    def prefix(
        self,
        prefix: bytes | str = b"",
        *,
        revision: int = 0,
        keys_only: bool = False,
        serializable: bool = False,
        page: int = CLIENT_RANGE_PAGE_KEYS,
        timeout_s: float | None = None,
    ) -> Iterator[KeyValue]:
        """All keys that begin with `prefix`, in order, however many there are; an empty prefix means all keys.

        They are fetched by pages at the revision of the first one, so the result is consistent; large values come in
        smaller pages. Raises OutOfRange when that revision is compacted before the last page. `timeout_s` holds for
        each page.
        """
        pages = self.pages(
            prefix, revision=revision, keys_only=keys_only, serializable=serializable, page=page, timeout_s=timeout_s
        )
        for found in pages:
            yield from found.items

    def pages(
        self,
        prefix: bytes | str = b"",
        *,
        revision: int = 0,
        keys_only: bool = False,
        serializable: bool = False,
        page: int = CLIENT_RANGE_PAGE_KEYS,
        timeout_s: float | None = None,
    ) -> Iterator[RangeResult]:
        """As `prefix`, by pages; each has the common revision."""
        if page < 1:
            raise InvalidArgument("page", f"is {page}, must be at least 1")
        start = to_bytes(prefix, "prefix")
        end = prefix_end(start)
        at = start or FROM_KEY
        while True:
            request = rpc_pb2.RangeRequest(
                key=at, range_end=end, limit=page, revision=revision, keys_only=keys_only, serializable=serializable
            )
            try:
                answer = self._connection.read(KV_RANGE, request, timeout_s)
            except ResourceExhausted as refusal:
                page = smaller_page(page, refusal)
                continue
            revision = revision or answer.header.revision
            yield RangeResult.from_pb(answer, revision)
            if not answer.more or not answer.kvs:
                return
            at = answer.kvs[-1].key + b"\0"

    def delete(
        self,
        key: bytes | str,
        *,
        prefix: bool = False,
        range_end: bytes | str | None = None,
        previous: bool = False,
        timeout_s: float | None = None,
    ) -> DeleteResult:
        """Deletes a key, all in [key, range_end), or all that begin with it. A key that does not exist is no error:
        `deleted` is 0.

        An empty key with `prefix` deletes ALL keys: check a prefix that comes from a variable.
        """
        start, end = key_range(key, prefix=prefix, range_end=range_end)
        request = rpc_pb2.DeleteRangeRequest(key=start, range_end=end, prev_kv=previous)
        return DeleteResult.from_pb(self._connection.write(KV_DELETE, request, timeout_s))

    def txn(self) -> Txn:
        """Builds a transaction: `kv.txn().when(...).then(...).otherwise(...).commit()` (client/txn.py)."""
        with atfork.busy:
            from rocinante.client.txn import Txn

        return Txn(self._connection)

    def lock(
        self,
        name: bytes | str,
        *,
        ttl: Ttl = LOCK_TTL_S,
        wait_s: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Lock:
        """A lock that one client at a time holds: `with client.kv.lock("import"):` (client/lock.py).

        `ttl`: if the holder dies, the lock is free after this time. `wait_s`: how long `with` waits for the lock, then
        it raises Unavailable; None: as long as it takes. `on_lost` is called in another thread if the holder can no
        longer be sure of the lock.
        """
        with atfork.busy:
            from rocinante.client.lock import Lock

        return Lock(self._connection, self, name, ttl=ttl, wait_s=wait_s, on_lost=on_lost)

    def compact(self, revision: int, *, timeout_s: float | None = None) -> CompactResult:
        """Drops the history before `revision`. Raises OutOfRange when it is compacted already or in the future."""
        request = rpc_pb2.CompactionRequest(revision=revision)
        answer = self._connection.write(KV_COMPACT, request, timeout_s)
        return CompactResult(answer.header.revision)

    def watch(
        self,
        key: bytes | str = b"",
        *,
        prefix: bool = False,
        range_end: bytes | str | None = None,
        from_revision: int = 0,
        previous: bool = False,
        puts: bool = True,
        deletes: bool = True,
        timeout_s: float | None = None,
    ) -> KvWatch:
        """Changes of a key or range, from `from_revision` on (0: from now on), as an iterator that continues on another
        node when one dies.

        An empty key with `prefix` watches all keys. To end it, close it or use it as a context manager. Once it
        has begun it waits while no node answers, for `timeout_s` at most (None: as long as it takes). Then it raises
        Unavailable, and the next iteration continues.
        """
        selected = key_range(key, prefix=prefix, range_end=range_end)
        return KvWatch(
            self._connection,
            *selected,
            from_revision=from_revision,
            previous=previous,
            puts=puts,
            deletes=deletes,
            timeout_s=timeout_s,
        )

    def mirror(
        self,
        prefix: bytes | str = b"",
        *,
        bytes_max: int = MIRROR_BYTES_MAX,
        on_change: Callable[[KvEvent], object] | None = None,
        timeout_s: float | None = None,
    ) -> KeyMirror:
        """A live copy of all keys that begin with `prefix` in this process; empty: of all keys. It behaves like
        `client.flows.mirror` (client/mirror/key_mirror.py). `on_change` is called after each change, in the mirror's
        thread: it must be short. If the history was compacted meanwhile, it gets only the last change of each key.

        Raises InvalidArgument, Unavailable, ResourceExhausted (more than `bytes_max`).
        """
        made: KeyMirror = self._mirror_kind()(
            self._connection, self, prefix, bytes_max=bytes_max, on_change=on_change, timeout_s=timeout_s
        )
        return made

    def _mirror_kind(self) -> Any:
        """The class of `mirror`; asyncio has another one."""
        from rocinante.client.mirror.key_mirror import KeyMirror

        return KeyMirror
