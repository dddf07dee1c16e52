"""The admin API of the client (`client.admin`): maintenance operations on a single node."""

from collections.abc import Iterator
from hashlib import blake2b
from typing import Final

from rocinante.client.cluster_types import LogEntry, SnapshotResult, StateDigest
from rocinante.client.connection import Connection
from rocinante.client.constants import CLIENT_SAVE_TIMEOUT_S
from rocinante.client.methods import (
    ClientMethod,
)
from rocinante.client.retry import AttemptFailed
from rocinante.errors import InvalidArgument, Unauthenticated, Unavailable
from rocinante.pb.v1 import admin_pb2

SET_GRPC: Final = ClientMethod("/rocinante.v1.Admin/SetGrpc", admin_pb2.SetGrpcRequest, admin_pb2.SetGrpcResponse)
STOP: Final = ClientMethod("/rocinante.v1.Admin/Stop", admin_pb2.StopRequest, admin_pb2.StopResponse)
SNAPSHOT: Final = ClientMethod("/rocinante.v1.Admin/Snapshot", admin_pb2.SnapshotRequest, admin_pb2.SnapshotResponse)
LOG: Final = ClientMethod("/rocinante.v1.Admin/Log", admin_pb2.LogRequest, admin_pb2.LogResponse)
DIGEST: Final = ClientMethod("/rocinante.v1.Admin/Digest", admin_pb2.DigestRequest, admin_pb2.DigestResponse)
SAVE: Final = ClientMethod("/rocinante.v1.Admin/Save", admin_pb2.SaveRequest, admin_pb2.SaveResponse)


class AdminClient:
    """The admin API (`client.admin`): maintenance operations on a single node.

    Each call is sent to one node and is not retried. If the node does not respond, the call raises Unavailable, or
    OutcomeUnknown if the node may have executed it."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def set_grpc(self, enabled: bool, *, endpoint: str | None = None, timeout_s: float | None = None) -> bool:
        """Enables or disables a node's gRPC interface. While it is disabled, the node is not ready, and only the REST
        API (`POST /v1/admin/grpc`) can enable it again."""
        request = admin_pb2.SetGrpcRequest(enabled=enabled)
        return self._connection.command_node(
            SET_GRPC, request, self._connection.resolve_endpoint(endpoint), timeout_s
        ).enabled

    def stop(self, *, endpoint: str | None = None, timeout_s: float | None = None) -> None:
        """Shuts a node down gracefully, like SIGTERM. Returns once the shutdown has started."""
        self._connection.command_node(
            STOP, admin_pb2.StopRequest(), self._connection.resolve_endpoint(endpoint), timeout_s
        )

    def snapshot(self, *, endpoint: str | None = None, timeout_s: float = CLIENT_SAVE_TIMEOUT_S) -> SnapshotResult:
        """Makes a node take a snapshot and compact its log."""
        node = self._connection.resolve_endpoint(endpoint)
        response = self._connection.command_node(SNAPSHOT, admin_pb2.SnapshotRequest(), node, timeout_s)
        return SnapshotResult(response.index, response.term, response.bytes, response.digest)

    def log(
        self, last: int = 20, *, committed: bool = False, endpoint: str | None = None, timeout_s: float | None = None
    ) -> tuple[LogEntry, ...]:
        """Returns the last entries of a node's Raft log, oldest first. With `committed`, returns only committed
        entries."""
        if last < 1:
            raise InvalidArgument("last", f"is {last}, must be at least 1")
        request = admin_pb2.LogRequest(last=last, committed=committed)
        response = self._connection.query_node(LOG, request, self._connection.resolve_endpoint(endpoint), timeout_s)
        return tuple(
            LogEntry(entry.index, entry.term, entry.kind, entry.bytes, tuple(entry.commands), bool(entry.committed))
            for entry in response.entries
        )

    def digest(self, at_index: int = 0, *, endpoint: str | None = None, timeout_s: float | None = None) -> StateDigest:
        """Returns the BLAKE2b-256 digest of a node's entire state once `at_index` is applied, or immediately if it is
        0. A busy node may have applied more by then, so compare only digests that have the same `index`."""
        request = admin_pb2.DigestRequest(at_index=at_index)
        response = self._connection.query_node(DIGEST, request, self._connection.resolve_endpoint(endpoint), timeout_s)
        return StateDigest(response.index, response.digest, response.revision)

    def save(self, *, endpoint: str | None = None, timeout_s: float = CLIENT_SAVE_TIMEOUT_S) -> BackupStream:
        """Takes an online backup: makes a node take a snapshot and returns an iterable over its chunks. Iteration
        raises Unavailable if the node cannot confirm with the leader that it has all acknowledged writes."""
        return BackupStream(self._connection, self._connection.resolve_endpoint(endpoint), timeout_s)


class BackupStream:
    """The chunks of a snapshot that is streamed from a node. It can be iterated only once, and its attributes are set
    when the first chunk arrives.

    Iteration raises Unavailable if the stream breaks or the content does not match the node's digest. Start a new
    backup in that case."""

    def __init__(self, connection: Connection, node: str, timeout_s: float) -> None:
        self._connection = connection
        self._node = node
        self._timeout_s = timeout_s
        self.index = 0
        """The log index of the snapshot, or 0 if the node did not report it."""
        self.term = 0
        self.total_bytes = 0
        self.digest = b""
        """The BLAKE2b-256 digest of the content. Empty if the node did not report it."""

    def __iter__(self) -> Iterator[bytes]:
        hasher, size = blake2b(digest_size=32), 0
        for response in self._stream_responses():
            if response.digest:
                self.index, self.term = response.index, response.term
                self.total_bytes, self.digest = response.total_bytes, response.digest
            if response.chunk:
                hasher.update(response.chunk)
                size += len(response.chunk)
                yield response.chunk
        if self.digest and (size, hasher.digest()) != (self.total_bytes, self.digest):
            raise Unavailable(
                f"{self._node}: the backup was corrupted in transit: received {size} bytes with digest "
                f"{hasher.hexdigest()}, expected {self.total_bytes} bytes with digest {self.digest.hex()}; "
                "repeat the backup"
            )

    def _stream_responses(self) -> Iterator[admin_pb2.SaveResponse]:
        transport = self._connection.transport
        try:
            yield from transport.open_stream(SAVE, admin_pb2.SaveRequest(), self._node, timeout_s=self._timeout_s)
        except AttemptFailed as failed:
            raise _to_backup_error(failed, self._node) from None


def _to_backup_error(failed: AttemptFailed, node: str) -> Exception:
    is_down = failed.outcome_unknown or (failed.node_down and not isinstance(failed.error, Unauthenticated))
    return Unavailable(f"{node}: {failed.error.message}") if is_down else failed.error
