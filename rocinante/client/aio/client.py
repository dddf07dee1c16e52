"""The asyncio client and its API classes, with the same methods, arguments and types as `rocinante.client`.

Methods that return an iterator in the synchronous client return an asynchronous iterator here. Opening and closing a
mirror must be awaited; its lookups are local and need no `await`."""

import asyncio
from collections.abc import Awaitable, Callable, Generator, Iterable
from functools import cached_property, partial, update_wrapper
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Literal,
    Protocol,
    Self,
    Unpack,
    overload,
)

from rocinante import client as sync_client
from rocinante.client import cluster, flows, kv, lock, txn
from rocinante.client import rate_limits as limits
from rocinante.client import stick_tables as sticks
from rocinante.client.affinity import affinity
from rocinante.client.aio.bridge import (
    AsyncClientIterator,
    AsyncContextWrapper,
    AsyncWrapper,
    FlowWatch,
    KvWatch,
    StickWatch,
    run_in_greenlet,
    wrap_blocking,
    wrap_factory,
    wrap_nonblocking,
    wrap_property,
)
from rocinante.client.backends import api as backends
from rocinante.client.backends import tracker
from rocinante.client.blocking_primitives import wait_for_result
from rocinante.client.connection import Options
from rocinante.client.flow_lookup import FlowLookupResult
from rocinante.client.flow_messages import Flow
from rocinante.client.flow_updates import FlowOutcome, FlowOutcomes, FlowRecords
from rocinante.client.flows import FlowWriteOptions
from rocinante.client.key_types import DeleteResult, PutResult, Ttl, TxnResult
from rocinante.client.mirror import flow_mirror, key_mirror
from rocinante.client.mirror.shared import mirror
from rocinante.client.types import DeleteFlowsResult, PutFlowsResult
from rocinante.client.writer import writer
from rocinante.client.writer.pending import FlowInput, WriterCounters
from rocinante.flows import Backend, FlowColumns, FlowRecord, FlowTuple


class _AsyncClosable(Protocol):
    async def close(self) -> None: ...


class AsyncResourceOpener[C: _AsyncClosable](Awaitable[C]):
    """An awaitable that opens a resource such as a mirror. Use it with `async with`, or `await` it and close the result
    explicitly."""

    def __init__(self, make: Callable[[], C]) -> None:
        self._factory = make
        self._resource: C | None = None

    def __await__(self) -> Generator[Any, None, C]:
        return run_in_greenlet(self._factory).__await__()

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"cannot access {name!r} before the object is open: `await` it or use `async with`")

    async def __aenter__(self) -> C:
        self._resource = await self
        return self._resource

    async def __aexit__(self, *_error: object) -> None:
        if self._resource is not None:
            await self._resource.close()


def wrap_mirror_factory[C: _AsyncClosable, **P](
    _mirror_type: Callable[..., C], method: Callable[Concatenate[Any, P], Any]
) -> Callable[Concatenate[Any, P], AsyncResourceOpener[C]]:
    """Wraps a client method that blocks until a mirror (local replica) is loaded, so that it returns an
    `AsyncResourceOpener`."""

    def create_opener(self: AsyncWrapper, /, *args: P.args, **kwargs: P.kwargs) -> AsyncResourceOpener[C]:
        return AsyncResourceOpener(partial(method, self._wrapped, *args, **kwargs))

    update_wrapper(create_opener, method)
    return create_opener


class _AsyncCloseMixin:
    """Mixin that adds asynchronous closing to the flow and key mirrors."""

    end: Callable[[], None]

    async def close(self) -> None:
        """Closes the mirror and frees its memory. Idempotent."""
        await run_in_greenlet(self.end)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()


class FlowMirror(_AsyncCloseMixin, flow_mirror.FlowMirror):  # type: ignore[misc]  # `close` and `wait` are coroutines here
    """Asynchronous version of `rocinante.client.FlowMirror`. `on_change` runs on the mirror's thread, not in the event
    loop."""

    async def wait(  # type: ignore[override]
        self, written: int | PutFlowsResult | DeleteFlowsResult = 0, *, timeout_s: float | None = None
    ) -> int:
        """Waits until the mirror has applied a write, given as a log index or as the write's result."""
        return await run_in_greenlet(super().wait, written, timeout_s=timeout_s)


class AsyncLocalFlowMirror(FlowMirror, flow_mirror.LocalFlowMirror):  # type: ignore[misc]
    """Asynchronous flow mirror that is private to this process."""


class AsyncSharedFlowMirror(FlowMirror, mirror.SharedFlowMirror):  # type: ignore[misc]
    """Asynchronous flow mirror that is shared between processes."""


class KeyMirror(_AsyncCloseMixin, key_mirror.KeyMirror):  # type: ignore[misc]
    """Asynchronous version of `rocinante.client.KeyMirror`. `on_change` runs on the mirror's thread, not in the event
    loop."""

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


class _KvWithAsyncMirror(kv.KvClient):
    def _get_mirror_class(self) -> Any:
        return KeyMirror


class AsyncLock(AsyncContextWrapper):
    """Asynchronous version of the distributed lock from `client.kv.lock`. `on_lost` runs on another thread, not in the
    event loop."""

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


class FlowWriter(AsyncContextWrapper):
    """Asynchronous version of `rocinante.client.FlowWriter`. The batches are still sent by the writer's thread."""

    _wrapped: writer.FlowWriter
    put = wrap_blocking(writer.FlowWriter.put)
    barrier = wrap_blocking(writer.FlowWriter.barrier)
    flush = wrap_blocking(writer.FlowWriter.flush)
    close = wrap_blocking(writer.FlowWriter.close)
    metrics = wrap_nonblocking(writer.FlowWriter.metrics)
    waiting = wrap_property(writer.FlowWriter.waiting)
    in_flight_count = wrap_property(writer.FlowWriter.in_flight_count)

    async def submit(self, flows: FlowInput, *, timeout_s: float | None = None) -> asyncio.Future[PutFlowsResult]:
        """Queues records like `put`, and returns a future that is resolved when all of them are committed."""
        return asyncio.wrap_future(await run_in_greenlet(self._wrapped.submit, flows, timeout_s=timeout_s))

    @property
    def counters(self) -> WriterCounters:
        return self._wrapped.counters


class FlowAffinity(AsyncContextWrapper):
    """Asynchronous version of `rocinante.client.FlowAffinity`. `choose` runs in the event loop. So does
    `on_conflict` if it is a coroutine function; otherwise it runs on another thread."""

    _wrapped: affinity.FlowAffinity
    reassign = wrap_blocking(affinity.FlowAffinity.reassign)
    release = wrap_blocking(affinity.FlowAffinity.release)
    close = wrap_blocking(affinity.FlowAffinity.close)
    wait = wrap_blocking(affinity.FlowAffinity.wait)
    name = wrap_property(affinity.FlowAffinity.name)
    ready = wrap_property(affinity.FlowAffinity.ready)
    age_s = wrap_property(affinity.FlowAffinity.age_s)
    is_mirroring = wrap_property(affinity.FlowAffinity.is_mirroring)
    stats = wrap_property(affinity.FlowAffinity.stats)
    problem = wrap_property(affinity.FlowAffinity.problem)

    def get(self, flow: FlowTuple | str) -> Backend | None:
        """Returns the flow's backend from memory, and marks the flow as in use."""
        return self._wrapped.get(flow)

    async def get_or_assign(self, flow: FlowTuple | str, choose: affinity.BackendChooser) -> Backend:
        """Returns the flow's backend, and assigns the result of `choose()` to a new flow. A known flow does not suspend
        the task."""
        if (backend := self._wrapped.get(flow)) is not None:
            return backend
        return await run_in_greenlet(self._wrapped._assign_backend, flow, choose)


class _FlowsWithAsyncMirror(flows.FlowTableClient):
    def _get_mirror_class(self, *, shared: bool) -> Any:
        return AsyncSharedFlowMirror if shared else AsyncLocalFlowMirror


class AsyncFlows(AsyncWrapper):
    """Asynchronous flow table API (`client.flows`)."""

    get = wrap_blocking(flows.FlowTableClient.get)
    get_many = wrap_blocking(flows.FlowTableClient.get_many)
    get_columns = wrap_blocking(flows.FlowTableClient.get_columns)
    page = wrap_blocking(flows.FlowTableClient.page)
    list = wrap_factory(AsyncClientIterator, flows.FlowTableClient.list)
    count = wrap_blocking(flows.FlowTableClient.count)
    first = wrap_blocking(flows.FlowTableClient.first)
    writer = wrap_factory(FlowWriter, flows.FlowTableClient.writer)
    delete = wrap_blocking(flows.FlowTableClient.delete)
    delete_where = wrap_blocking(flows.FlowTableClient.delete_where)
    cut = wrap_blocking(flows.FlowTableClient.cut)
    watch = wrap_factory(FlowWatch, flows.FlowTableClient.watch)
    mirror = wrap_mirror_factory(FlowMirror, flows.FlowTableClient.mirror)
    affinity = wrap_factory(FlowAffinity, flows.FlowTableClient.affinity)

    # The return type of these methods depends on their arguments, which `wrap_blocking` cannot express.
    if TYPE_CHECKING:

        @overload
        async def put(
            self,
            flows: FlowRecord | FlowRecords,
            *,
            if_absent: Literal[False] = False,
            if_backend: None = None,
            ttl: Ttl | None = None,
            **options: Unpack[FlowWriteOptions],
        ) -> PutFlowsResult: ...

        @overload
        async def put(
            self,
            flows: FlowRecord,
            *,
            if_absent: bool = False,
            if_backend: Backend | str | None = None,
            ttl: Ttl | None = None,
            **options: Unpack[FlowWriteOptions],
        ) -> FlowOutcome: ...

        @overload
        async def put(
            self,
            flows: FlowRecords,
            *,
            if_absent: bool = False,
            if_backend: Backend | str | None = None,
            ttl: Ttl | None = None,
            **options: Unpack[FlowWriteOptions],
        ) -> FlowOutcomes: ...

        async def put(self, *args: Any, **kwargs: Any) -> Any: ...

        @overload
        async def update(
            self,
            flows: FlowRecord,
            *,
            fields: Iterable[str] | str,
            if_backend: Backend | str | None = None,
            if_unassigned: bool = False,
            create: bool = False,
            ttl: Ttl | None = None,
            **options: Unpack[FlowWriteOptions],
        ) -> FlowOutcome: ...

        @overload
        async def update(
            self,
            flows: FlowRecords,
            *,
            fields: Iterable[str] | str,
            if_backend: Backend | str | None = None,
            if_unassigned: bool = False,
            create: bool = False,
            ttl: Ttl | None = None,
            **options: Unpack[FlowWriteOptions],
        ) -> FlowOutcomes: ...

        async def update(self, *args: Any, **kwargs: Any) -> Any: ...

        @overload
        async def renew(  # type: ignore[overload-overlap]  # a string is one flow ID, although it is iterable
            self, flows: Flow, ttl: Ttl, *, if_backend: Backend | str | None = None, **options: Unpack[FlowWriteOptions]
        ) -> FlowOutcome: ...

        @overload
        async def renew(
            self,
            flows: Iterable[Flow] | FlowColumns,
            ttl: Ttl,
            *,
            if_backend: Backend | str | None = None,
            **options: Unpack[FlowWriteOptions],
        ) -> FlowOutcomes: ...

        async def renew(self, *args: Any, **kwargs: Any) -> Any: ...

    else:
        put = wrap_blocking(flows.FlowTableClient.put)
        update = wrap_blocking(flows.FlowTableClient.update)
        renew = wrap_blocking(flows.FlowTableClient.renew)

    async def lookup(
        self, flows: bytes | FlowColumns | Flow | Iterable[Flow], *, timeout_s: float | None = None
    ) -> FlowLookupResult:
        """Looks up flows like `get_many`, but tries each node at most once."""
        result: FlowLookupResult = await run_in_greenlet(
            lambda: wait_for_result(self._wrapped.lookup(flows, timeout_s=timeout_s))
        )
        return result


class AsyncClusterClient(AsyncWrapper):
    """Asynchronous cluster status and membership API (`client.cluster`)."""

    status = wrap_blocking(cluster.ClusterClient.status)
    members = wrap_blocking(cluster.ClusterClient.members)
    leader = wrap_blocking(cluster.ClusterClient.leader)
    add = wrap_blocking(cluster.ClusterClient.add)
    promote = wrap_blocking(cluster.ClusterClient.promote)
    remove = wrap_blocking(cluster.ClusterClient.remove)
    transfer = wrap_blocking(cluster.ClusterClient.transfer)
    set_time = wrap_blocking(cluster.ClusterClient.set_time)
    finalize_upgrade = wrap_blocking(cluster.ClusterClient.finalize_upgrade)
    agents = wrap_blocking(cluster.ClusterClient.agents)
    events = wrap_blocking(cluster.ClusterClient.events)
    incidents = wrap_blocking(cluster.ClusterClient.incidents)
    report_agent = wrap_blocking(cluster.ClusterClient.report_agent)


class AsyncBackupStream(AsyncClientIterator[bytes]):
    """Asynchronous iterator over the chunks of a backup. The snapshot's index and digest are available in `backup`
    after the first chunk."""

    def __init__(self, backup: cluster.BackupStream) -> None:
        super().__init__(iter(backup))
        self.backup = backup


class AsyncAdmin(AsyncWrapper):
    """Asynchronous node administration API (`client.admin`)."""

    set_grpc = wrap_blocking(cluster.AdminClient.set_grpc)
    stop = wrap_blocking(cluster.AdminClient.stop)
    snapshot = wrap_blocking(cluster.AdminClient.snapshot)
    log = wrap_blocking(cluster.AdminClient.log)
    digest = wrap_blocking(cluster.AdminClient.digest)
    save = wrap_factory(AsyncBackupStream, cluster.AdminClient.save)


class AsyncSticks(AsyncWrapper):
    """Asynchronous stick table API (`client.sticks`)."""

    put = wrap_blocking(sticks.StickTableClient.put)
    get = wrap_blocking(sticks.StickTableClient.get)
    page = wrap_blocking(sticks.StickTableClient.page)
    list = wrap_factory(AsyncClientIterator, sticks.StickTableClient.list)
    tables = wrap_blocking(sticks.StickTableClient.tables)
    clear = wrap_blocking(sticks.StickTableClient.clear)
    watch = wrap_factory(StickWatch, sticks.StickTableClient.watch)


class AsyncLimits(AsyncWrapper):
    """Asynchronous rate limit API (`client.limits`). Decisions are made locally and need no `await`."""

    take = wrap_nonblocking(limits.RateLimitClient.take)
    refund = wrap_nonblocking(limits.RateLimitClient.refund)

    wait = wrap_blocking(limits.RateLimitClient.wait)
    limited = wrap_blocking(limits.RateLimitClient.limited)
    clear = wrap_blocking(limits.RateLimitClient.clear)
    usage = wrap_blocking(limits.RateLimitClient.usage)
    close = wrap_blocking(limits.RateLimitClient.close)
    problem = wrap_property(limits.RateLimitClient.problem)

    @property
    def front_end(self) -> str:
        """The name of this process in the output of `rocinante limit list`."""
        return str(self._wrapped.front_end)

    @front_end.setter
    def front_end(self, name: str) -> None:
        self._wrapped.front_end = name


class BackendTracker(AsyncContextWrapper):
    """Asynchronous version of `rocinante.client.BackendTracker`. Lookups are local and need no `await`."""

    get_plan = wrap_nonblocking(tracker.BackendTracker.get_plan)
    gets_new_sessions = wrap_nonblocking(tracker.BackendTracker.gets_new_sessions)
    keeps_sessions = wrap_nonblocking(tracker.BackendTracker.keeps_sessions)
    set_session_count = wrap_nonblocking(tracker.BackendTracker.set_session_count)
    connection = wrap_nonblocking(tracker.BackendTracker.connection)
    set_backends = wrap_nonblocking(tracker.BackendTracker.set_backends)
    wait = wrap_blocking(tracker.BackendTracker.wait)
    close = wrap_blocking(tracker.BackendTracker.close)


class AsyncBackends(AsyncWrapper):
    """Asynchronous API for the application's backends (`client.backends`)."""

    list = wrap_blocking(backends.BackendClient.list)
    set_state = wrap_blocking(backends.BackendClient.set_state)
    change_states = wrap_blocking(backends.BackendClient.change_states)
    check_failover = wrap_blocking(backends.BackendClient.check_failover)
    move_traffic = wrap_blocking(backends.BackendClient.move_traffic)
    forget = wrap_blocking(backends.BackendClient.forget)
    track = wrap_factory(BackendTracker, backends.BackendClient.track)


class Client(AsyncContextWrapper):
    """Asynchronous version of `rocinante.client.Client`, with the same arguments. Use it from a single event loop."""

    _wrapped: sync_client.Client
    links = wrap_blocking(sync_client.Client.links)
    link_conflicts = wrap_blocking(sync_client.Client.link_conflicts)
    control_link = wrap_blocking(sync_client.Client.control_link)
    close = wrap_blocking(sync_client.Client.close)
    endpoints = wrap_property(sync_client.Client.endpoints)
    leader = wrap_property(sync_client.Client.leader)

    def __init__(self, endpoints: str | Iterable[str] | None = None, **options: Unpack[Options]) -> None:
        client = sync_client.Client(endpoints, **options)
        super().__init__(client)
        self.kv = AsyncKv(_KvWithAsyncMirror(client._connection))
        self.cluster = AsyncClusterClient(client.cluster)
        self.admin = AsyncAdmin(client.admin)

    @cached_property
    def flows(self) -> AsyncFlows:
        return AsyncFlows(_FlowsWithAsyncMirror(self._wrapped._connection))

    @cached_property
    def backends(self) -> AsyncBackends:
        return AsyncBackends(self._wrapped.backends)

    @cached_property
    def sticks(self) -> AsyncSticks:
        return AsyncSticks(self._wrapped.sticks)

    @cached_property
    def limits(self) -> AsyncLimits:
        """The API for rate limits that are enforced across all processes."""
        return AsyncLimits(self._wrapped.limits)
