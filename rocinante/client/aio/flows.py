"""The flow table API of the asyncio client."""

import asyncio
from collections.abc import Iterable
from typing import (
    TYPE_CHECKING,
    Any,
    Literal,
    Unpack,
    overload,
)

from rocinante.client import flows, log_watch
from rocinante.client.affinity import affinity
from rocinante.client.aio.bridge import (
    AsyncClientIterator,
    AsyncContextWrapper,
    AsyncWatch,
    AsyncWrapper,
    run_in_greenlet,
    wrap_blocking,
    wrap_factory,
    wrap_nonblocking,
    wrap_property,
)
from rocinante.client.aio.resources import AsyncCloseMixin, wrap_mirror_factory
from rocinante.client.blocking_primitives import wait_for_result
from rocinante.client.flow_lookup import FlowLookupResult
from rocinante.client.flow_messages import Flow
from rocinante.client.flow_updates import FlowOutcome, FlowOutcomes, FlowRecords
from rocinante.client.flows import FlowWriteOptions
from rocinante.client.key_types import Ttl
from rocinante.client.mirror import flow_mirror
from rocinante.client.mirror.shared import mirror
from rocinante.client.types import DeleteFlowsResult, FlowChange, PutFlowsResult
from rocinante.client.writer import writer
from rocinante.client.writer.pending import FlowInput, WriterCounters
from rocinante.flows import Backend, FlowColumns, FlowRecord, FlowTuple


class FlowWatch(AsyncWatch[FlowChange]):
    """Asynchronous version of `rocinante.client.FlowWatch`."""

    index = wrap_property(log_watch.FlowWatch.index)
    history = wrap_property(log_watch.FlowWatch.history)


class FlowMirror(AsyncCloseMixin, flow_mirror.FlowMirror):  # type: ignore[misc]  # `close` and `wait` are coroutines here
    """Asynchronous version of `rocinante.client.FlowMirror`. `on_change` runs in the event loop if it is a coroutine
    function, and otherwise on the mirror's thread."""

    async def wait(  # type: ignore[override]
        self, written: int | PutFlowsResult | DeleteFlowsResult = 0, *, timeout_s: float | None = None
    ) -> int:
        """Waits until the mirror has applied a write, given as a log index or as the write's result."""
        return await run_in_greenlet(super().wait, written, timeout_s=timeout_s)


class AsyncLocalFlowMirror(FlowMirror, flow_mirror.LocalFlowMirror):  # type: ignore[misc]
    """Asynchronous flow mirror that is private to this process."""


class AsyncSharedFlowMirror(FlowMirror, mirror.SharedFlowMirror):  # type: ignore[misc]
    """Asynchronous flow mirror that is shared between processes."""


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
        if (backend := self._wrapped._get_settled(flow)) is not None:
            return backend
        return await run_in_greenlet(self._wrapped._assign_backend, flow, choose)


class FlowsWithAsyncMirror(flows.FlowTableClient):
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
