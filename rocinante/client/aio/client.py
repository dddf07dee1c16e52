"""The asyncio client and its API classes, with the same methods, arguments and types as `rocinante.client`.

Methods that return an iterator in the synchronous client return an asynchronous iterator here. Opening and closing a
mirror must be awaited; its lookups are local and need no `await`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator, Iterable
from functools import cached_property, partial, update_wrapper
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    Literal,
    ParamSpec,
    Protocol,
    Self,
    TypeVar,
    Unpack,
    overload,
)

from rocinante import client as sync_client
from rocinante.client import cluster, flows, kv, limits, lock, sticks, txn
from rocinante.client.affinity import affinity
from rocinante.client.aio.bridge import (
    ClosingPart,
    Each,
    FlowWatch,
    KvWatch,
    Part,
    StickWatch,
    at_once,
    awaited,
    made,
    run,
    same,
)
from rocinante.client.connection import Options
from rocinante.client.flow_lookup import FlowsFound
from rocinante.client.flow_messages import Flow
from rocinante.client.flow_updates import FlowOutcome, FlowOutcomes, Records
from rocinante.client.flows import WriteOptions
from rocinante.client.key_types import DeleteResult, PutResult, Ttl, TxnResult
from rocinante.client.mirror import flow_mirror, key_mirror
from rocinante.client.mirror.shared import mirror
from rocinante.client.sync import result_of
from rocinante.client.types import DeleteFlowsResult, PutFlowsResult
from rocinante.client.writer import writer
from rocinante.client.writer.pending import Given, WriterCounters
from rocinante.flows import Backend, FlowColumns, FlowRecord, FlowTuple


class _Closes(Protocol):
    async def close(self) -> None: ...


C = TypeVar("C", bound=_Closes)
P = ParamSpec("P")


class Opening(Awaitable[C], Generic[C]):
    """An awaitable that opens a resource such as a mirror. Use it with `async with`, or `await` it and close the result
    explicitly."""

    def __init__(self, make: Callable[[], C]) -> None:
        self._make = make
        self._made: C | None = None

    def __await__(self) -> Generator[Any, None, C]:
        return run(self._make).__await__()

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(f"cannot access {name!r} before the object is open: `await` it or use `async with`")

    async def __aenter__(self) -> C:
        self._made = await self
        return self._made

    async def __aexit__(self, *_error: object) -> None:
        if self._made is not None:
            await self._made.close()


def opening(
    _kind: Callable[..., C], method: Callable[Concatenate[Any, P], Any]
) -> Callable[Concatenate[Any, P], Opening[C]]:
    """Wraps a client method that blocks until a mirror is loaded as a method that returns an `AsyncOpener`."""

    def call(self: Part, /, *args: P.args, **kwargs: P.kwargs) -> Opening[C]:
        return Opening(partial(method, self._part, *args, **kwargs))

    update_wrapper(call, method)
    return call


class _Ends:
    """Mixin that adds asynchronous closing to the flow and key mirrors."""

    end: Callable[[], None]

    async def close(self) -> None:
        """Closes the mirror and frees its memory. Idempotent."""
        await run(self.end)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()


class FlowMirror(_Ends, flow_mirror.FlowMirror):  # type: ignore[misc]  # `close` and `wait` are coroutines here
    """Asynchronous version of `rocinante.client.FlowMirror`. `on_change` runs on the mirror's thread, not in the event
    loop."""

    async def wait(  # type: ignore[override]
        self, written: int | PutFlowsResult | DeleteFlowsResult = 0, *, timeout_s: float | None = None
    ) -> int:
        """Waits until the mirror has applied a write, given as a log index or as the write's result."""
        return await run(super().wait, written, timeout_s=timeout_s)


class FlowCopy(FlowMirror, flow_mirror.FlowCopy):  # type: ignore[misc]
    """Asynchronous flow mirror that is private to this process."""


class SharedFlowMirror(FlowMirror, mirror.SharedFlowMirror):  # type: ignore[misc]
    """Asynchronous flow mirror that is shared between processes."""


class KeyMirror(_Ends, key_mirror.KeyMirror):  # type: ignore[misc]
    """Asynchronous version of `rocinante.client.KeyMirror`. `on_change` runs on the mirror's thread, not in the event
    loop."""

    async def wait(  # type: ignore[override]
        self, written: int | PutResult | DeleteResult | TxnResult = 0, *, timeout_s: float | None = None
    ) -> int:
        """Waits until the mirror has applied a write, given as a revision or as the write's result."""
        return await run(super().wait, written, timeout_s=timeout_s)


class Txn(txn.Txn):
    """Asynchronous version of `rocinante.client.Txn`."""

    async def commit(self, *, timeout_s: float | None = None) -> TxnResult:  # type: ignore[override]
        """Commits the transaction. It is applied at most once."""
        return await run(super().commit, timeout_s=timeout_s)


class _Kv(kv.Kv):
    def _mirror_kind(self) -> Any:
        return KeyMirror


class Lock(ClosingPart):
    """Asynchronous version of the distributed lock from `client.kv.lock`. `on_lost` runs on another thread, not in the
    event loop."""

    _part: lock.Lock
    acquire = awaited(lock.Lock.acquire)
    release = awaited(lock.Lock.release)
    is_held = same(lock.Lock.is_held)

    async def __aenter__(self) -> Self:
        await run(self._part.__enter__)
        return self

    @property
    def key(self) -> bytes:
        """The key that represents the lock holder."""
        return self._part.key

    @property
    def fence(self) -> int:
        """The fencing token, which increases with each new lock holder."""
        return self._part.fence


class Kv(Part):
    """Asynchronous key-value API (`client.kv`)."""

    put = awaited(kv.Kv.put)
    get = awaited(kv.Kv.get)
    range = awaited(kv.Kv.range)
    prefix = made(Each, kv.Kv.prefix)
    pages = made(Each, kv.Kv.pages)
    delete = awaited(kv.Kv.delete)
    compact = awaited(kv.Kv.compact)
    lock = made(Lock, kv.Kv.lock)
    watch = made(KvWatch, kv.Kv.watch)
    mirror = opening(KeyMirror, kv.Kv.mirror)

    def txn(self) -> Txn:
        """Returns a transaction builder: `await kv.txn().when(...).then(...).commit()`."""
        return Txn(self._part._connection)


class FlowWriter(ClosingPart):
    """Asynchronous version of `rocinante.client.FlowWriter`. The batches are still sent by the writer's thread."""

    _part: writer.FlowWriter
    put = awaited(writer.FlowWriter.put)
    barrier = awaited(writer.FlowWriter.barrier)
    flush = awaited(writer.FlowWriter.flush)
    close = awaited(writer.FlowWriter.close)
    metrics = at_once(writer.FlowWriter.metrics)
    waiting = same(writer.FlowWriter.waiting)
    under_way = same(writer.FlowWriter.under_way)

    async def submit(self, flows: Given, *, timeout_s: float | None = None) -> asyncio.Future[PutFlowsResult]:
        """Queues records like `put`, and returns a future that is resolved when all of them are committed."""
        return asyncio.wrap_future(await run(self._part.submit, flows, timeout_s=timeout_s))

    @property
    def counters(self) -> WriterCounters:
        return self._part.counters


class FlowAffinity(ClosingPart):
    """Asynchronous version of `rocinante.client.FlowAffinity`. `choose` runs in the event loop, and `on_conflict` on
    another thread."""

    _part: affinity.FlowAffinity
    reassign = awaited(affinity.FlowAffinity.reassign)
    release = awaited(affinity.FlowAffinity.release)
    close = awaited(affinity.FlowAffinity.close)
    stats = same(affinity.FlowAffinity.stats)
    problem = same(affinity.FlowAffinity.problem)

    def get(self, flow: FlowTuple | str) -> Backend | None:
        """Returns the flow's backend from memory, and marks the flow as in use."""
        return self._part.get(flow)

    async def get_or_assign(self, flow: FlowTuple | str, choose: affinity.Choose) -> Backend:
        """Returns the flow's backend, and claims `choose()` for a new flow. A known flow does not suspend the task."""
        if (backend := self._part.get(flow)) is not None:
            return backend
        return await run(self._part._assign, flow, choose)


class _Flows(flows.Flows):
    def _mirror_kind(self, *, shared: bool) -> Any:
        return SharedFlowMirror if shared else FlowCopy


class Flows(Part):
    """Asynchronous flow table API (`client.flows`)."""

    get = awaited(flows.Flows.get)
    get_many = awaited(flows.Flows.get_many)
    get_columns = awaited(flows.Flows.get_columns)
    page = awaited(flows.Flows.page)
    list = made(Each, flows.Flows.list)
    count = awaited(flows.Flows.count)
    first = awaited(flows.Flows.first)
    writer = made(FlowWriter, flows.Flows.writer)
    delete = awaited(flows.Flows.delete)
    delete_where = awaited(flows.Flows.delete_where)
    cut = awaited(flows.Flows.cut)
    watch = made(FlowWatch, flows.Flows.watch)
    mirror = opening(FlowMirror, flows.Flows.mirror)
    affinity = made(FlowAffinity, flows.Flows.affinity)

    # The return type of these methods depends on their arguments, which `wrap_blocking` cannot express.
    if TYPE_CHECKING:

        @overload
        async def put(
            self,
            flows: FlowRecord | Records,
            *,
            if_absent: Literal[False] = False,
            if_backend: None = None,
            ttl: Ttl | None = None,
            **options: Unpack[WriteOptions],
        ) -> PutFlowsResult: ...

        @overload
        async def put(
            self,
            flows: FlowRecord,
            *,
            if_absent: bool = False,
            if_backend: Backend | str | None = None,
            ttl: Ttl | None = None,
            **options: Unpack[WriteOptions],
        ) -> FlowOutcome: ...

        @overload
        async def put(
            self,
            flows: Records,
            *,
            if_absent: bool = False,
            if_backend: Backend | str | None = None,
            ttl: Ttl | None = None,
            **options: Unpack[WriteOptions],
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
            **options: Unpack[WriteOptions],
        ) -> FlowOutcome: ...

        @overload
        async def update(
            self,
            flows: Records,
            *,
            fields: Iterable[str] | str,
            if_backend: Backend | str | None = None,
            if_unassigned: bool = False,
            create: bool = False,
            ttl: Ttl | None = None,
            **options: Unpack[WriteOptions],
        ) -> FlowOutcomes: ...

        async def update(self, *args: Any, **kwargs: Any) -> Any: ...

        @overload
        async def renew(  # type: ignore[overload-overlap]  # a string is one flow ID, although it is iterable
            self, flows: Flow, ttl: Ttl, *, if_backend: Backend | str | None = None, **options: Unpack[WriteOptions]
        ) -> FlowOutcome: ...

        @overload
        async def renew(
            self,
            flows: Iterable[Flow] | FlowColumns,
            ttl: Ttl,
            *,
            if_backend: Backend | str | None = None,
            **options: Unpack[WriteOptions],
        ) -> FlowOutcomes: ...

        async def renew(self, *args: Any, **kwargs: Any) -> Any: ...

    else:
        put = awaited(flows.Flows.put)
        update = awaited(flows.Flows.update)
        renew = awaited(flows.Flows.renew)

    async def look_up(
        self, flows: bytes | FlowColumns | Flow | Iterable[Flow], *, timeout_s: float | None = None
    ) -> FlowsFound:
        """Looks up flows like `get_many`, but tries each node at most once."""
        return await run(lambda: result_of(self._part.look_up(flows, timeout_s=timeout_s)))


class ClusterClient(Part):
    """Asynchronous cluster status and membership API (`client.cluster`)."""

    status = awaited(cluster.ClusterClient.status)
    members = awaited(cluster.ClusterClient.members)
    leader = awaited(cluster.ClusterClient.leader)
    add = awaited(cluster.ClusterClient.add)
    promote = awaited(cluster.ClusterClient.promote)
    remove = awaited(cluster.ClusterClient.remove)
    transfer = awaited(cluster.ClusterClient.transfer)
    set_time = awaited(cluster.ClusterClient.set_time)
    agents = awaited(cluster.ClusterClient.agents)
    events = awaited(cluster.ClusterClient.events)
    incidents = awaited(cluster.ClusterClient.incidents)
    tell_agent = awaited(cluster.ClusterClient.tell_agent)


class Saving(Each[bytes]):
    """Asynchronous iterator over the chunks of a backup. The snapshot's index and digest are available in `backup`
    after the first chunk."""

    def __init__(self, backup: cluster.Backup) -> None:
        super().__init__(iter(backup))
        self.backup = backup


class Admin(Part):
    """Asynchronous node administration API (`client.admin`)."""

    set_grpc = awaited(cluster.Admin.set_grpc)
    stop = awaited(cluster.Admin.stop)
    snapshot = awaited(cluster.Admin.snapshot)
    log = awaited(cluster.Admin.log)
    digest = awaited(cluster.Admin.digest)
    save = made(Saving, cluster.Admin.save)


class Sticks(Part):
    """Asynchronous stick table API (`client.sticks`)."""

    put = awaited(sticks.Sticks.put)
    get = awaited(sticks.Sticks.get)
    page = awaited(sticks.Sticks.page)
    list = made(Each, sticks.Sticks.list)
    tables = awaited(sticks.Sticks.tables)
    clear = awaited(sticks.Sticks.clear)
    watch = made(StickWatch, sticks.Sticks.watch)


class Limits(Part):
    """Asynchronous rate limit API (`client.limits`). Decisions are made locally and need no `await`."""

    take = at_once(limits.Limits.take)
    give_back = at_once(limits.Limits.give_back)
    wait = awaited(limits.Limits.wait)
    limited = awaited(limits.Limits.limited)
    clear = awaited(limits.Limits.clear)
    usage = awaited(limits.Limits.usage)
    close = awaited(limits.Limits.close)
    problem = same(limits.Limits.problem)

    @property
    def front_end(self) -> str:
        """The name of this process in the output of `rocinante limit list`."""
        return str(self._part.front_end)

    @front_end.setter
    def front_end(self, name: str) -> None:
        self._part.front_end = name


class Client(ClosingPart):
    """Asynchronous version of `rocinante.client.Client`, with the same arguments. Use it from a single event loop."""

    _part: sync_client.Client
    links = awaited(sync_client.Client.links)
    link_conflicts = awaited(sync_client.Client.link_conflicts)
    control_link = awaited(sync_client.Client.control_link)
    close = awaited(sync_client.Client.close)
    endpoints = same(sync_client.Client.endpoints)
    leader = same(sync_client.Client.leader)

    def __init__(self, endpoints: str | Iterable[str] | None = None, **options: Unpack[Options]) -> None:
        client = sync_client.Client(endpoints, **options)
        super().__init__(client)
        self.kv = Kv(_Kv(client._connection))
        self.cluster = ClusterClient(client.cluster)
        self.admin = Admin(client.admin)

    @cached_property
    def flows(self) -> Flows:
        return Flows(_Flows(self._part._connection))

    @cached_property
    def sticks(self) -> Sticks:
        return Sticks(self._part.sticks)

    @cached_property
    def limits(self) -> Limits:
        """The API for rate limits that are enforced across all processes."""
        return Limits(self._part.limits)
