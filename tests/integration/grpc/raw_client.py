"""A minimal gRPC client that exposes method paths, messages, status codes and metadata exactly as they are sent."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import grpc
from google.protobuf.message import Message

from rocinante import limits

Metadata = Sequence[tuple[str, str]]
CHANNEL_OPTIONS = [
    ("grpc.max_send_message_length", 64 * limits.MIB),
    ("grpc.max_receive_message_length", 64 * limits.MIB),
    ("grpc.use_local_subchannel_pool", 1),
]
WAIT_S = 30.0


class RpcFailure(NamedTuple):
    """The status code, message and trailing metadata of a failed call."""

    code: str
    text: str
    trailing: dict[str, str]


class RawGrpcClient:
    def __init__(self, target: str) -> None:
        self.channel = grpc.insecure_channel(target, options=CHANNEL_OPTIONS)

    def close(self) -> None:
        self.channel.close()

    def call[M: Message](
        self,
        path: str,
        request: Message | bytes,
        response_type: type[M],
        *,
        metadata: Metadata = (),
        timeout_s: float = WAIT_S,
    ) -> M:
        """Makes a unary call and returns the response. Raises grpc.RpcError."""
        method = self.channel.unary_unary(path, _serialize, response_type.FromString)
        return method(request, timeout=timeout_s, metadata=metadata)  # type: ignore[no-any-return]

    def call_with_trailing[M: Message](
        self, path: str, request: Message | bytes, response_type: type[M], *, metadata: Metadata = ()
    ) -> tuple[M, dict[str, str]]:
        method = self.channel.unary_unary(path, _serialize, response_type.FromString)
        reply, call = method.with_call(request, timeout=WAIT_S, metadata=metadata)
        return reply, dict(call.trailing_metadata())

    def expect_error(
        self, path: str, request: Message | bytes, *, metadata: Metadata = (), timeout_s: float = WAIT_S
    ) -> RpcFailure:
        """Makes a unary call that is expected to fail, and returns its status."""
        method = self.channel.unary_unary(path, _serialize, bytes)
        try:
            reply = method(request, timeout=timeout_s, metadata=metadata)
        except grpc.RpcError as error:
            return parse_rpc_error(error)
        raise AssertionError(f"{path} succeeded: {reply!r}")

    def future(self, path: str, request: Message, response_type: type[Message], timeout_s: float = WAIT_S) -> Any:
        return self.channel.unary_unary(path, _serialize, response_type.FromString).future(request, timeout=timeout_s)

    def stream[M: Message](
        self,
        path: str,
        request: Message,
        response_type: type[M],
        timeout_s: float = WAIT_S,
        *,
        metadata: Metadata = (),
    ) -> Any:
        """Starts a server-streaming call and returns a cancelable iterator of responses."""
        return self.duplex(path, iter([request]), response_type, timeout_s, metadata=metadata)

    def duplex[M: Message](
        self,
        path: str,
        requests: Iterator[Message],
        response_type: type[M],
        timeout_s: float = WAIT_S,
        *,
        metadata: Metadata = (),
    ) -> Any:
        method = self.channel.stream_stream(path, _serialize, response_type.FromString)
        return method(requests, timeout=timeout_s, metadata=metadata)


def parse_rpc_error(error: Any) -> RpcFailure:
    return RpcFailure(error.code().name, error.details(), dict(error.trailing_metadata() or ()))


def _serialize(message: Message | bytes) -> bytes:
    return message if isinstance(message, bytes) else message.SerializeToString()
