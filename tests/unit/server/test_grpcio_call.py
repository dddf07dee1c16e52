"""Tests the order of writes and the memory limit of calls on the grpcio transport."""

import asyncio
from unittest.mock import Mock

import pytest

from rocinante.errors import ResourceExhausted
from rocinante.net.codes import GrpcStatus
from rocinante.server.api.grpc.constants import GRPCIO_BUFFERED_BYTES_MAX
from rocinante.server.api.grpc.grpcio_transport import _GrpcioCall, _ResponseBudget


def create_call(sent: list[object], budget: _ResponseBudget | None = None) -> _GrpcioCall:
    async def record(item: object, *_: object) -> None:
        await asyncio.sleep(0)
        sent.append(getattr(item, "name", item))

    context = Mock(write=record, abort=record, time_remaining=lambda: None, invocation_metadata=tuple)
    return _GrpcioCall("/path", context, budget or _ResponseBudget())


def test_background_write_precedes_later_messages_and_the_status() -> None:
    async def run() -> None:
        call = create_call(sent := [])
        assert call.try_write(b"first")
        assert not call.try_write(b"refused")
        await call.write(b"second")
        assert call.try_write(b"third")
        call.finish(GrpcStatus.UNAVAILABLE)
        await call.send_outcome()
        assert not call.try_write(b"late")
        assert sent == [b"first", b"second", b"third", "UNAVAILABLE"]

    asyncio.run(run())


def test_failed_large_response_sends_no_chunk_and_frees_its_memory() -> None:
    async def run() -> None:
        budget = _ResponseBudget()
        first, second = create_call(sent := [], budget), create_call([], budget)
        first.start_message(GRPCIO_BUFFERED_BYTES_MAX)
        await first.write_part(b"partial")
        with pytest.raises(ResourceExhausted, match="retry later"):
            second.start_message(1)
        first.finish(GrpcStatus.UNAVAILABLE)
        await first.send_outcome()
        first.close()
        second.start_message(GRPCIO_BUFFERED_BYTES_MAX)
        assert sent == ["UNAVAILABLE"]

    asyncio.run(run())
