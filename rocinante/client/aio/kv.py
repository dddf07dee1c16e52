"""The key-value API of the asyncio client."""

from typing import (
    Any,
    Self,
)

from rocinante.client import kv, kv_watch, lock, txn
from rocinante.client.aio.bridge import (
    AsyncClientIterator,
    AsyncContextWrapper,
    AsyncWatch,
    AsyncWrapper,
    run_in_greenlet,
    wrap_blocking,
    wrap_factory,
    wrap_property,
)
from rocinante.client.aio.resources import AsyncCloseMixin, wrap_mirror_factory
from rocinante.client.key_events import KvEvent
from rocinante.client.key_write_results import DeleteResult, PutResult, TxnResult
from rocinante.client.mirror import key_mirror


class KvWatch(AsyncWatch[KvEvent]):
    """Asynchronous version of `rocinante.client.KvWatch`."""

    next_revision = wrap_property(kv_watch.KvWatch.next_revision)


class KeyMirror(AsyncCloseMixin, key_mirror.KeyMirror):  # type: ignore[misc]
    """Asynchronous version of `rocinante.client.KeyMirror`. `on_change` runs in the event loop if it is a coroutine
    function, and otherwise on the mirror's thread."""

    async def wait(  # type: ignore[override]
        self, written: int | PutResult | DeleteResult | TxnResult = 0, *, timeout_s: float | None = None
    ) -> int:
        """Waits until the mirror has applied a write, given as a revision or as the write's result."""
        return await run_in_greenlet(super().wait, written, timeout_s=timeout_s)


class Txn(txn.Txn):
    """Asynchronous version of `rocinante.client.Txn`."""

    async def commit(self, *, timeout_s: float | None = None) -> TxnResult:  # type: ignore[override]
        """Commits the transaction. It is applied at most once."""
        return await run_in_greenlet(super().commit, timeout_s=timeout_s)


class KvWithAsyncMirror(kv.KvClient):
    def _get_mirror_class(self) -> Any:
        return KeyMirror


class AsyncLock(AsyncContextWrapper):
    """Asynchronous version of the distributed lock from `client.kv.lock`. `on_lost` runs in the event loop if it is a
    coroutine function, and otherwise on another thread."""

    _wrapped: lock.DistributedLock
    acquire = wrap_blocking(lock.DistributedLock.acquire)
    release = wrap_blocking(lock.DistributedLock.release)
    is_held = wrap_property(lock.DistributedLock.is_held)

    async def __aenter__(self) -> Self:
        await run_in_greenlet(self._wrapped.__enter__)
        return self

    @property
    def key(self) -> bytes:
        """The key in the key-value store that represents this client's claim on the lock."""
        return self._wrapped.key

    @property
    def fence(self) -> int:
        """The fencing token, which increases with each new lock holder."""
        return self._wrapped.fence


class AsyncKv(AsyncWrapper):
    """Asynchronous key-value API (`client.kv`)."""

    put = wrap_blocking(kv.KvClient.put)
    get = wrap_blocking(kv.KvClient.get)
    range = wrap_blocking(kv.KvClient.range)
    prefix = wrap_factory(AsyncClientIterator, kv.KvClient.prefix)
    pages = wrap_factory(AsyncClientIterator, kv.KvClient.pages)
    delete = wrap_blocking(kv.KvClient.delete)
    compact = wrap_blocking(kv.KvClient.compact)
    lock = wrap_factory(AsyncLock, kv.KvClient.lock)
    watch = wrap_factory(KvWatch, kv.KvClient.watch)
    mirror = wrap_mirror_factory(KeyMirror, kv.KvClient.mirror)

    def txn(self) -> Txn:
        """Returns a transaction builder: `await kv.txn().when(...).then(...).commit()`."""
        return Txn(self._wrapped._connection)
