"""Makes raw gRPC calls by method path, without a client library whose retries could hide a fault."""

from pathlib import Path

import grpc
from google.protobuf.message import Message

from rocinante.limits import GRPC_METADATA_BYTES_MAX

_CHANNEL_OPTIONS = [
    ("grpc.enable_retries", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.max_receive_message_length", 64 * 1024 * 1024),
    ("grpc.max_metadata_size", GRPC_METADATA_BYTES_MAX),  # as in the Python client; needed for nodes that are not ready
    # A killed node restarts within milliseconds, so do not wait out gRPC's backoff of a minute.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 5_000),  # despite its name, this is the minimum connect timeout
    ("grpc.max_reconnect_backoff_ms", 200),
]


class RawRpcClient:
    """A gRPC client that opens one channel per endpoint on first use. It uses TLS if it has a CA certificate.
    Call `close` when done."""

    def __init__(self, authority: Path | None = None, token: str = "") -> None:
        self.authority = authority
        self.metadata = (("authorization", f"Bearer {token}"),) if token else ()
        self._channels: dict[str, grpc.Channel] = {}
        self._retired_channels: list[grpc.Channel] = []

    def call[Response: Message](
        self, endpoint: str, method: str, request: Message, response: type[Response], timeout_s: float = 5.0
    ) -> Response:
        """Calls `/package.Service/Method` at `IP:PORT`. Raises `grpc.RpcError` on failure."""
        channel = self._channels.get(endpoint)
        if channel is None:
            channel = self._channels[endpoint] = self.open_channel(endpoint)
        stub = channel.unary_unary(
            method, request_serializer=type(request).SerializeToString, response_deserializer=response.FromString
        )
        result: Response = stub(request, timeout=timeout_s, wait_for_ready=False, metadata=self.metadata)
        return result

    def open_channel(self, endpoint: str) -> grpc.Channel:
        """Returns a new channel, which the caller must close."""
        if self.authority is None:
            return grpc.insecure_channel(endpoint, _CHANNEL_OPTIONS)
        credentials = grpc.ssl_channel_credentials(self.authority.read_bytes())
        return grpc.secure_channel(endpoint, credentials, _CHANNEL_OPTIONS)

    def reset_channel(self, endpoint: str) -> None:
        """Makes the next call to `endpoint` open a new channel, because a new process is listening there.

        The old channel may not have detected the lost connection yet, or may be in backoff, and would fail the call. It
        stays open so that calls in other threads can finish."""
        if (channel := self._channels.pop(endpoint, None)) is not None:
            self._retired_channels.append(channel)

    def close(self) -> None:
        for channel in (*self._channels.values(), *self._retired_channels):
            channel.close()
        self._channels.clear()
        self._retired_channels.clear()
