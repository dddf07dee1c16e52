"""A step-by-step test client for etcdserverpb.Watch, and helpers for the writes that it observes."""

import queue
from collections.abc import Iterator

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.integration.grpc.raw_client import WAIT_S, Metadata, RawGrpcClient

Create = pb.WatchCreateRequest


class WatchClient:
    """A Watch stream on which the test sends requests one at a time."""

    def __init__(self, grpc_client: RawGrpcClient, metadata: Metadata = ()) -> None:
        self._requests: queue.Queue[pb.WatchRequest | None] = queue.Queue()
        self._responses = grpc_client.duplex(
            "/etcdserverpb.Watch/Watch", self._iter_requests(), pb.WatchResponse, 2 * WAIT_S, metadata=metadata
        )

    def _iter_requests(self) -> Iterator[pb.WatchRequest]:
        while (request := self._requests.get()) is not None:
            yield request

    def send_request(self, request: pb.WatchRequest) -> None:
        self._requests.put(request)

    def create(self, **fields: object) -> pb.WatchResponse:
        self.send_request(pb.WatchRequest(create_request=Create(**fields)))  # type: ignore[arg-type]
        return self.next()

    def cancel(self, watch_id: int) -> None:
        self._requests.put(pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=watch_id)))

    def request_progress(self) -> None:
        self._requests.put(pb.WatchRequest(progress_request=pb.WatchProgressRequest()))

    def next(self) -> pb.WatchResponse:
        response: pb.WatchResponse = next(self._responses)
        return response

    def events(self, count: int) -> list[tuple[int, int, bytes]]:
        """Reads responses until it has at least `count` events, and returns them as (type, revision, key)."""
        received: list[tuple[int, int, bytes]] = []
        while len(received) < count:
            received.extend((event.type, event.kv.mod_revision, event.kv.key) for event in self.next().events)
        return received

    def half_close(self) -> None:
        self._requests.put(None)

    def end(self) -> None:
        self._requests.put(None)
        self._responses.cancel()


def put(grpc_client: RawGrpcClient, key: bytes, value: bytes = b"v") -> int:
    return grpc_client.call("/etcdserverpb.KV/Put", pb.PutRequest(key=key, value=value), pb.PutResponse).header.revision


def delete(grpc_client: RawGrpcClient, key: bytes, range_end: bytes = b"") -> int:
    request = pb.DeleteRangeRequest(key=key, range_end=range_end)
    return grpc_client.call("/etcdserverpb.KV/DeleteRange", request, pb.DeleteRangeResponse).header.revision


def compact(grpc_client: RawGrpcClient, revision: int) -> None:
    grpc_client.call("/etcdserverpb.KV/Compact", pb.CompactionRequest(revision=revision), pb.CompactionResponse)
