"""An adapter that gives the grpcio client the interface of `rocinante.net.client`, so that tests can run against
both."""

import asyncio
from collections.abc import Iterable
from typing import Any, Final

import grpc

from rocinante.net.client import CallFailed
from rocinante.net.codes import GrpcStatus

_CALL_FINISHED_ERRORS: Final = (grpc.aio.AioRpcError, grpc.aio.UsageError, asyncio.InvalidStateError)
"""Errors that grpcio raises for a write to a finished call. The actual status must be read from the call."""


def _to_call_failed(code: Any, text: str | None) -> CallFailed:
    return CallFailed(GrpcStatus(code.value[0]), text or "")


class GrpcioCall:
    """A grpcio call with the interface of `client.OutgoingCall`."""

    def __init__(self, call: Any) -> None:
        self._call = call
        self._half_close_task: asyncio.Task[None] | None = None

    async def write(self, message: bytes) -> None:
        try:
            await self._call.write(message)
        except _CALL_FINISHED_ERRORS:
            raise _to_call_failed(await self._call.code(), await self._call.details()) from None

    def half_close(self) -> None:
        self._half_close_task = asyncio.get_running_loop().create_task(self._call.done_writing())

    async def read(self) -> bytes | None:
        try:
            message = await self._call.read()
            if message is not grpc.aio.EOF:
                return message  # type: ignore[no-any-return]
            if await self._call.code() is grpc.StatusCode.OK:
                return None
        # Grpcio also raises CancelledError if the call's status is CANCELLED.
        except (*_CALL_FINISHED_ERRORS, asyncio.CancelledError):
            pass
        raise _to_call_failed(await self._call.code(), await self._call.details())

    def cancel(self) -> None:
        self._call.cancel()

    async def metadata(self) -> tuple[Any, Any]:
        """Returns the initial and the trailing metadata."""
        return await self._call.initial_metadata(), await self._call.trailing_metadata()


class GrpcioChannel:
    """A grpcio channel with the interface of `client.GrpcClientProtocol`."""

    def __init__(self, endpoint: str) -> None:
        self._channel = grpc.aio.insecure_channel(endpoint)
        self._close_task: asyncio.Task[None] | None = None

    def call(
        self, path: str, metadata: Iterable[tuple[str, str | bytes]] = (), *, timeout_s: float | None = None
    ) -> GrpcioCall:
        return GrpcioCall(self._channel.stream_stream(path)(metadata=tuple(metadata), timeout=timeout_s))

    async def unary_call(
        self, path: str, request: bytes, metadata: Iterable[tuple[str, str | bytes]] = (), *, timeout_s: float
    ) -> bytes:
        try:
            call = self._channel.unary_unary(path)(
                request, metadata=tuple(metadata), timeout=timeout_s, compression=grpc.Compression.Gzip
            )
            return await call  # type: ignore[no-any-return]
        except grpc.aio.AioRpcError as error:
            raise _to_call_failed(error.code(), error.details()) from None

    def close(self) -> None:
        self._close_task = asyncio.get_running_loop().create_task(self._channel.close())
