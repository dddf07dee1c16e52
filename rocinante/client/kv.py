"""The key-value API (`client.kv`), with etcd's semantics for revisions, versions, transactions, compaction and watches.

Keys and values are bytes. Text arguments are encoded as UTF-8, and results are always bytes."""

from collections.abc import Callable, Iterator
from enum import IntEnum
from typing import Any

from rocinante.client import atfork
from rocinante.client.callbacks import adapt_callback
from rocinante.client.connection import Connection
from rocinante.client.constants import CLIENT_RANGE_PAGE_KEYS, LOCK_TTL_S, MIRROR_BYTES_MAX
from rocinante.client.key_events import KvEvent
from rocinante.client.key_types import (
    KV_COMPACT,
    KV_DELETE,
    KV_PUT,
    KV_RANGE,
    UNBOUNDED_RANGE_END,
    KeyValue,
    RangeResult,
    Ttl,
    delete_request,
    key_range,
    prefix_end,
    put_request,
    reduce_page_size,
    to_bytes,
    ttl_to_seconds,
)
from rocinante.client.key_write_results import CompactResult, DeleteResult, PutResult
from rocinante.client.kv_watch import KvWatch
from rocinante.client.ttl_leases import grant_ttl_lease
from rocinante.errors import Internal, InvalidArgument, ResourceExhausted
from rocinante.pb.etcd import rpc_pb2
lazy from rocinante.client import txn
lazy from rocinante.client.lock import DistributedLock
lazy from rocinante.client.mirror.key_mirror import KeyMirror
lazy from rocinante.client.txn import Txn


class SortTarget(IntEnum):
    """The field by which `client.kv.range` sorts its results."""

    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class KvClient:
    """The key-value API (`client.kv`). Reads are linearizable by default. With `serializable`, the node that receives
    the request serves it from its local store. `timeout_s` overrides the client's default timeout.

    Keys and values are bytes; strings are encoded as UTF-8. The limits are 1 KiB per key, 1,570,816 bytes per value,
    1.5 MiB per request and 20 MiB per `range` response. A key may outlive its `ttl` by up to 2 s."""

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
        """Writes a key.

        - `previous`: also returns the previous value.
        - `keep_value`: keeps the current value and only increments the version. `value` must be empty.
        - `if_absent`: writes only if the key does not exist. Otherwise the result is falsy, and its `previous` holds
          the current value.
        - `ttl`: deletes the key after this time unless it is written again. It is a number of seconds (at least two) or
          text such as "10m". The key gets its own etcd lease.

        Raises InvalidArgument (empty key, or key or value too large), OutcomeUnknown, Unavailable or
        ResourceExhausted."""
        if if_absent:
            if keep_value:
                raise InvalidArgument(
                    "keep_value", "cannot be combined with if_absent, because it requires an existing key"
                )
            return self._put_if_absent(key, value, ttl, timeout_s)
        request = put_request(key, value, previous=previous, keep_value=keep_value)
        deadline = self._connection.caller.deadline(timeout_s)
        if ttl is not None:
            request.lease = grant_ttl_lease(self._connection, ttl_to_seconds(ttl), deadline)
        return PutResult.from_pb(self._connection.write(KV_PUT, request, deadline))

    def _put_if_absent(
        self, key: bytes | str, value: bytes | str, ttl: Ttl | None, timeout_s: float | None
    ) -> PutResult:
        transaction = self.txn().when(txn.version(key) == 0).then(txn.put(key, value, ttl=ttl))
        result = transaction.otherwise(txn.get(key)).commit(timeout_s=timeout_s)
        match result.responses[0]:
            case PutResult() as put:
                return put
            case RangeResult() as existing:
                return PutResult(result.revision, existing.items[0], written=False)
        raise Internal("the node returned an unexpected response type")

    def get(
        self,
        key: bytes | str,
        *,
        revision: int = 0,
        serializable: bool = False,
        timeout_s: float | None = None,
    ) -> KeyValue | None:
        """Returns a key with its current value, or its value at `revision`. Returns None if the key does not exist.
        Raises OutOfRange for a compacted or future revision."""
        start, _ = key_range(key)
        request = rpc_pb2.RangeRequest(key=start, revision=revision, serializable=serializable)
        response = self._connection.read(KV_RANGE, request, timeout_s)
        return KeyValue.from_pb(response.kvs[0]) if response.kvs else None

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
        """Returns the keys in [key, range_end) or, with `prefix`, the keys that start with `key`.

        A `limit` of 0 means no limit, but a response that is too large is rejected. Use the `prefix` method for large
        ranges. With a limit, such a response is truncated instead and has `more` set.

        Raises OutOfRange for a compacted or future revision, and ResourceExhausted if the response is too large."""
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
        """Iterates in order over all keys that start with `prefix`, however many there are. An empty prefix selects all
        keys.

        All pages are read at the revision of the first page, so the result is consistent. The page size is reduced for
        large values. `timeout_s` applies to each page. Raises OutOfRange if the revision is compacted before the last
        page is read."""
        pages = self.pages(
            prefix, revision=revision, keys_only=keys_only, serializable=serializable, page=page, timeout_s=timeout_s
        )
        for result in pages:
            yield from result.items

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
        """Iterates over the keys that start with `prefix`, one page at a time. All pages have the same revision. The
        arguments are those of the `prefix` method."""
        if page < 1:
            raise InvalidArgument("page", f"is {page}, must be at least 1")
        start = to_bytes(prefix, "prefix")
        end = prefix_end(start)
        next_key = start or UNBOUNDED_RANGE_END
        while True:
            request = rpc_pb2.RangeRequest(
                key=next_key,
                range_end=end,
                limit=page,
                revision=revision,
                keys_only=keys_only,
                serializable=serializable,
            )
            try:
                response = self._connection.read(KV_RANGE, request, timeout_s)
            except ResourceExhausted as error:
                page = reduce_page_size(page, error)
                continue
            revision = revision or response.header.revision
            yield RangeResult.from_pb(response, revision)
            if not response.more or not response.kvs:
                return
            next_key = response.kvs[-1].key + b"\0"

    def delete(
        self,
        key: bytes | str,
        *,
        prefix: bool = False,
        range_end: bytes | str | None = None,
        previous: bool = False,
        everything: bool = False,
        timeout_s: float | None = None,
    ) -> DeleteResult:
        """Deletes a key, the keys in [key, range_end) or, with `prefix`, the keys that start with `key`. If no key
        matches, the result's `deleted` is 0 and no error is raised.

        An empty prefix selects all keys, and raises InvalidArgument unless `everything` is true."""
        request = delete_request(key, prefix=prefix, range_end=range_end, previous=previous, everything=everything)
        return DeleteResult.from_pb(self._connection.write(KV_DELETE, request, timeout_s))

    def txn(self) -> Txn:
        """Returns a transaction builder: `kv.txn().when(...).then(...).otherwise(...).commit()` (client/txn.py)."""
        with atfork.fork_guard:
            return Txn(self._connection)

    def lock(
        self,
        name: bytes | str,
        *,
        ttl: Ttl = LOCK_TTL_S,
        wait_s: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> DistributedLock:
        """Returns a distributed lock that one client can hold at a time: `with client.kv.lock("import"):`
        (client/lock.py).

        - `ttl`: the time after which the lock is released if its holder dies.
        - `wait_s`: how long `with` waits for the lock before it raises Unavailable. None waits indefinitely.
        - `on_lost`: called in another thread if the holder may have lost the lock.
        """
        on_lost = adapt_callback(on_lost, "on_lost")
        with atfork.fork_guard:
            return DistributedLock(self._connection, self, name, ttl=ttl, wait_s=wait_s, on_lost=on_lost)

    def compact(self, revision: int, *, timeout_s: float | None = None) -> CompactResult:
        """Discards the key history before `revision`. Raises OutOfRange if that revision is already compacted or in the
        future."""
        request = rpc_pb2.CompactionRequest(revision=revision)
        response = self._connection.write(KV_COMPACT, request, timeout_s)
        return CompactResult(response.header.revision)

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
        """Watches a key or a range for changes, starting at `from_revision`, or from now on if it is 0. The returned
        iterator resumes on another node if its node fails.

        An empty key with `prefix` watches all keys. To stop the watch, close it or use it as a context manager.

        If no node responds after the watch has started, it waits for up to `timeout_s`, or indefinitely if that is
        None. It then raises Unavailable, and the next iteration resumes where it stopped.

        The watch starts on its first iteration, and `close()` stops it from any thread. With `previous`,
        `event.previous` is the item before the change."""
        watched_range = key_range(key, prefix=prefix, range_end=range_end)
        return KvWatch(
            self._connection,
            *watched_range,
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
        """Creates a live in-process replica of the keys that start with `prefix`, or of all keys if it is empty. It
        behaves like `client.flows.mirror` (client/mirror/key_mirror.py).

        `on_change` is called in the mirror's thread after each change and must return quickly. If changes were
        compacted before the mirror received them, it is called only for the last change of each key.

        Raises InvalidArgument, Unavailable, or ResourceExhausted if the keys exceed `bytes_max`."""
        on_change = adapt_callback(on_change, "on_change")
        mirror: KeyMirror = self._get_mirror_class()(
            self._connection, self, prefix, bytes_max=bytes_max, on_change=on_change, timeout_s=timeout_s
        )
        return mirror

    def _get_mirror_class(self) -> Any:
        """Returns the class that `mirror` instantiates. The asyncio client overrides this."""
        return KeyMirror
