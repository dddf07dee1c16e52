"""A step-by-step test client for etcdserverpb.Watch, and helpers for the writes that it observes."""

from __future__ import annotations

import queue
from collections.abc import Iterator

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.integration.grpc.raw_client import WAIT_S, Metadata, Wire

Create = pb.WatchCreateRequest


class WatchClient:
    """A Watch stream on which the test sends requests one at a time."""

    def __init__(self, wire: Wire, metadata: Metadata = ()) -> None:
        self._requests: queue.Queue[pb.WatchRequest | None] = queue.Queue()
        self._answers = wire.duplex(
            "/etcdserverpb.Watch/Watch", self._outgoing(), pb.WatchResponse, 2 * WAIT_S, metadata=metadata
        )

    def _outgoing(self) -> Iterator[pb.WatchRequest]:
        while (request := self._requests.get()) is not None:
            yield request

    def ask(self, request: pb.WatchRequest) -> None:
        self._requests.put(request)

    def create(self, **what: object) -> pb.WatchResponse:
        self.ask(pb.WatchRequest(create_request=Create(**what)))  # type: ignore[arg-type]
        return self.next()

    def cancel(self, watch_id: int) -> None:
        self._requests.put(pb.WatchRequest(cancel_request=pb.WatchCancelRequest(watch_id=watch_id)))

    def ask_progress(self) -> None:
        self._requests.put(pb.WatchRequest(progress_request=pb.WatchProgressRequest()))

    def next(self) -> pb.WatchResponse:
        answer: pb.WatchResponse = next(self._answers)
        return answer

    def events(self, count: int) -> list[tuple[int, int, bytes]]:
        """Reads responses until it has at least `count` events, and returns them as (type, revision, key)."""
        found: list[tuple[int, int, bytes]] = []
        while len(found) < count:
            found.extend((event.type, event.kv.mod_revision, event.kv.key) for event in self.next().events)
        return found

    def done(self) -> None:
        self._requests.put(None)

    def end(self) -> None:
        self._requests.put(None)
        self._answers.cancel()


def put(wire: Wire, key: bytes, value: bytes = b"v") -> int:
    return wire.call("/etcdserverpb.KV/Put", pb.PutRequest(key=key, value=value), pb.PutResponse).header.revision


def delete(wire: Wire, key: bytes, range_end: bytes = b"") -> int:
    request = pb.DeleteRangeRequest(key=key, range_end=range_end)
    return wire.call("/etcdserverpb.KV/DeleteRange", request, pb.DeleteRangeResponse).header.revision


def compact(wire: Wire, revision: int) -> None:
    wire.call("/etcdserverpb.KV/Compact", pb.CompactionRequest(revision=revision), pb.CompactionResponse)
