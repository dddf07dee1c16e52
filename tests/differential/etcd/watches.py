"""Tracks the watches of a scenario on one target.

How events are grouped into responses is up to the server, and is not deterministic in etcd. Therefore a watch is read
up to a *fence*: a write to a key that it watches. Events arrive in order, so none is still in flight once the fence has
arrived."""

import queue
import threading
from collections.abc import Callable, Iterable
from typing import Any, Final

import grpc

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.differential.etcd.normalize import normalize_message, rebase_request
from tests.differential.etcd.target import CallResult, Target, error_to_result
from tests.integration.grpc.watch_client import Create, WatchClient

WAIT_S: Final = 20.0


class WatchStream:
    def __init__(self, target: Target, user: str) -> None:
        self._target = target
        self._client = WatchClient(target.grpc_client, target.metadata(user))
        self._responses: queue.Queue[pb.WatchResponse | CallResult] = queue.Queue()
        self.watches: dict[int, pb.WatchCreateRequest] = {}
        self._buffered: dict[int, list[Any]] = {}
        """The unread events of each watch, followed by the compacted revision if compaction canceled the watch."""
        threading.Thread(target=self._receive_loop, name="alike-watch", daemon=True).start()

    def _receive_loop(self) -> None:
        try:
            while True:
                self._responses.put(self._client.next())
        except grpc.RpcError as error:
            self._responses.put(error_to_result(error))
        except StopIteration:
            self._responses.put(CallResult("OK", "the stream was closed"))

    def _next_response(self) -> pb.WatchResponse:
        """Returns the next response. Raises LookupError on a timeout, an error or the end of the stream."""
        try:
            response = self._responses.get(timeout=WAIT_S)
        except queue.Empty:
            raise LookupError(f"no response within {WAIT_S:g} s") from None
        if not isinstance(response, CallResult):
            return response
        self._responses.put(response)
        raise LookupError(str(response))

    def _receive_one(self) -> pb.WatchResponse | None:
        """Receives one response. Buffers events and compaction notices for `read_events` and returns None for them.
        Returns any other response."""
        response = self._next_response()
        if response.created or (response.canceled and not response.compact_revision) or response.watch_id < 0:
            return response
        buffered = self._buffered.setdefault(response.watch_id, [])
        buffered += response.events
        if response.canceled:
            buffered.append(response.compact_revision)
            self.watches.pop(response.watch_id, None)
        return None

    def _wait_for_control_response(self) -> pb.WatchResponse:
        while True:
            if (response := self._receive_one()) is not None:
                return response

    def create(self, request: pb.WatchCreateRequest) -> Any:
        self._client.send_request(pb.WatchRequest(create_request=rebase_request(request, self._target.base)))
        response = self._wait_for_control_response()
        if not response.canceled:
            self.watches[response.watch_id] = request
        return normalize_message(response, self._target.base)

    def cancel(self, watch_id: int) -> Any:
        self._client.cancel(watch_id)
        if self.watches.pop(watch_id, None) is None:
            return "no response expected"
        response = normalize_message(self._wait_for_control_response(), self._target.base)
        self._buffered.pop(watch_id, None)  # which events had arrived by then depends on timing
        return response

    def progress(self) -> Any:
        self._client.request_progress()
        return normalize_message(self._wait_for_control_response(), self._target.base)

    def read_events(self, watch_id: int, fence: int, fence_revisions: set[int]) -> Any:
        """Returns the events of a watch up to its fence, omitting those at `fence_revisions`."""
        buffered = self._buffered.setdefault(watch_id, [])
        while fence and not (buffered and (isinstance(buffered[-1], int) or buffered[-1].kv.mod_revision >= fence)):
            self._receive_one()
        events = [
            {"compacted": event - self._target.base}
            if isinstance(event, int)
            else normalize_message(event, self._target.base)
            for event in buffered
            if isinstance(event, int) or event.kv.mod_revision not in fence_revisions
        ]
        buffered.clear()
        return events

    def end(self) -> None:
        self._client.end()


def _get_fence_keys(requests: Iterable[pb.WatchCreateRequest]) -> list[bytes]:
    return sorted({request.key or b"\0" for request in requests})


class WatchStreams:
    def __init__(self, target: Target) -> None:
        self._target = target
        self._streams: dict[int, WatchStream] = {}
        self._fence_revisions: set[int] = set()

    def _get_stream(self, number: int, user: str = "") -> WatchStream:
        if number not in self._streams:
            self._streams[number] = WatchStream(self._target, user)
        return self._streams[number]

    def create(self, number: int, request: pb.WatchCreateRequest, user: str) -> Any:
        """Creates a watch. If it has a start revision, its history is read before the next step runs."""
        stream = self._get_stream(number, user)
        created = self._catch_stream_error(lambda: stream.create(request))
        if request.start_revision and isinstance(created, dict) and not created.get("canceled"):
            return created, self._read_watches([(number, created.get("watch_id", 0))])
        return created

    def cancel(self, number: int, watch_id: int) -> Any:
        return self._catch_stream_error(lambda: self._get_stream(number).cancel(watch_id))

    def progress(self, number: int) -> Any:
        """Requests a progress notification. Skipped if the stream has no watch or one that has not started yet, because
        etcd versions differ there."""
        stream = self._get_stream(number)
        current_revision = self._target.revision - self._target.base
        if not stream.watches or any(request.start_revision > current_revision for request in stream.watches.values()):
            return "skipped"
        return self._catch_stream_error(stream.progress)

    def read(self) -> Any:
        return self._read_watches(
            [(number, watch_id) for number, stream in self._streams.items() for watch_id in stream.watches]
        )

    def _read_watches(self, watches: list[tuple[int, int]]) -> Any:
        """Returns the events of the given watches, each identified by (stream number, watch ID)."""
        fences = self._write_fences(watches)
        return {
            (number, watch_id): self._catch_stream_error(
                lambda number=number, watch_id=watch_id: self._streams[number].read_events(  # type: ignore[misc]
                    watch_id, fences.get((number, watch_id), 0), self._fence_revisions
                )
            )
            for number, watch_id in watches
        }

    def half_close(self) -> None:
        for stream in self._streams.values():
            stream.end()

    def _write_fences(self, watches: list[tuple[int, int]]) -> dict[tuple[int, int], int]:
        """Writes a fence for each watch and returns the fence revisions. The fence is a put, or a delete if the watch
        filters out puts. A watch that filters out both, or has not started yet, gets no fence."""
        requests = {(number, watch_id): self._streams[number].watches[watch_id] for number, watch_id in watches}
        if not requests:
            return {}
        put = self._write_fence(
            [pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in _get_fence_keys(requests.values())]
        )
        no_put_requests = [request for request in requests.values() if Create.NOPUT in request.filters]
        delete = 0
        if no_put_requests:
            keys = _get_fence_keys(no_put_requests)
            delete = self._write_fence(
                [pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key)) for key in keys]
            )
        fences = {}
        for watch, request in requests.items():
            delete_fence = 0 if Create.NODELETE in request.filters else delete
            revision = delete_fence if Create.NOPUT in request.filters else put
            if revision and revision - self._target.base >= request.start_revision:
                fences[watch] = revision
        return fences

    def _write_fence(self, operations: list[pb.RequestOp]) -> int:
        request = pb.TxnRequest(success=operations)
        revision = int(self._target.call_raw("kv/txn", request, self._target.admin).header.revision)
        self._fence_revisions.add(revision)
        return revision

    def _catch_stream_error(self, action: Callable[[], Any]) -> Any:
        try:
            return action()
        except LookupError as error:
            return str(error)
