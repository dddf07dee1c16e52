"""The writes of flows for asyncio. Their result type depends on the arguments, which `awaited` cannot express."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Literal, Unpack, overload

from rocinante.client import flow_writes
from rocinante.client.aio.bridge import Part, awaited
from rocinante.client.flow_messages import Flow
from rocinante.client.flow_updates import FlowOutcome, FlowOutcomes, Records
from rocinante.client.flow_writes import WriteOptions
from rocinante.client.key_types import Ttl
from rocinante.client.types import PutFlowsResult
from rocinante.flows import Backend, FlowColumns, FlowRecord


class FlowWrites(Part):
    """As `rocinante.client.flow_writes.FlowWrites`."""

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
        async def renew(  # type: ignore[overload-overlap]  # text is one id, though it is iterable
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
        put = awaited(flow_writes.FlowWrites.put)
        update = awaited(flow_writes.FlowWrites.update)
        renew = awaited(flow_writes.FlowWrites.renew)
