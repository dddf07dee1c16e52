"""Tracks the watches of a scenario on one target.

How events are grouped into responses is up to the server, and is not deterministic in etcd. Therefore a watch is read
up to a *fence*: a write to a key that it watches. Events arrive in order, so none is still in flight once the fence has
arrived."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Iterable
from typing import Any, Final

import grpc

from rocinante.pb.etcd import rpc_pb2 as pb
from tests.differential.etcd.normalize import moved, plain
from tests.differential.etcd.target import Answer, Place, failure
from tests.integration.grpc.watch_client import Create, WatchClient

WAIT_S: Final = 20.0


class Stream:
    def __init__(self, place: Place, user: str) -> None:
        self._place = place
        self._client = WatchClient(place.wire, place.metadata(user))
        self._answers: queue.Queue[pb.WatchResponse | Answer] = queue.Queue()
        self.watches: dict[int, pb.WatchCreateRequest] = {}
        self._told: dict[int, list[Any]] = {}
        """The unread events of each watch, followed by the compacted revision if compaction canceled the watch."""
        threading.Thread(target=self._read, name="alike-watch", daemon=True).start()

    def _read(self) -> None:
        try:
            while True:
                self._answers.put(self._client.next())
        except grpc.RpcError as error:
            self._answers.put(failure(error))
        except StopIteration:
            self._answers.put(Answer("OK", "the stream was closed"))

    def _next(self) -> pb.WatchResponse:
        """Returns the next response. Raises LookupError on a timeout, an error or the end of the stream."""
        try:
            answer = self._answers.get(timeout=WAIT_S)
        except queue.Empty:
            raise LookupError(f"no response within {WAIT_S:g} s") from None
        if not isinstance(answer, Answer):
            return answer
        self._answers.put(answer)
        raise LookupError(str(answer))

    def _pump(self) -> pb.WatchResponse | None:
        """Receives one response. Buffers events and compaction notices for `read_events` and returns None for them.
        Returns any other response."""
        answer = self._next()
        if answer.created or (answer.canceled and not answer.compact_revision) or answer.watch_id < 0:
            return answer
        told = self._told.setdefault(answer.watch_id, [])
        told += answer.events
        if answer.canceled:
            told.append(answer.compact_revision)
            self.watches.pop(answer.watch_id, None)
        return None

    def _answer(self) -> pb.WatchResponse:
        while True:
            if (answer := self._pump()) is not None:
                return answer

    def create(self, request: pb.WatchCreateRequest) -> Any:
        self._client.ask(pb.WatchRequest(create_request=moved(request, self._place.base)))
        answer = self._answer()
        if not answer.canceled:
            self.watches[answer.watch_id] = request
        return plain(answer, self._place.base)

    def cancel(self, watch_id: int) -> Any:
        self._client.cancel(watch_id)
        if self.watches.pop(watch_id, None) is None:
            return "no response expected"
        answer = plain(self._answer(), self._place.base)
        self._told.pop(watch_id, None)  # which events had arrived by then depends on timing
        return answer

    def progress(self) -> Any:
        self._client.ask_progress()
        return plain(self._answer(), self._place.base)

    def told(self, watch_id: int, fence: int, of_fences: set[int]) -> Any:
        """Returns the events of a watch up to its fence, omitting those at `fence_revisions`."""
        told = self._told.setdefault(watch_id, [])
        while fence and not (told and (isinstance(told[-1], int) or told[-1].kv.mod_revision >= fence)):
            self._pump()
        found = [
            {"compacted": each - self._place.base} if isinstance(each, int) else plain(each, self._place.base)
            for each in told
            if isinstance(each, int) or each.kv.mod_revision not in of_fences
        ]
        told.clear()
        return found

    def end(self) -> None:
        self._client.end()


def _keys(requests: Iterable[pb.WatchCreateRequest]) -> list[bytes]:
    return sorted({request.key or b"\0" for request in requests})


class Watches:
    def __init__(self, place: Place) -> None:
        self._place = place
        self._streams: dict[int, Stream] = {}
        self._of_fences: set[int] = set()

    def _stream(self, number: int, user: str = "") -> Stream:
        if number not in self._streams:
            self._streams[number] = Stream(self._place, user)
        return self._streams[number]

    def create(self, number: int, request: pb.WatchCreateRequest, user: str) -> Any:
        """Creates a watch. If it has a start revision, its history is read before the next step runs."""
        stream = self._stream(number, user)
        created = self._safely(lambda: stream.create(request))
        if request.start_revision and isinstance(created, dict) and not created.get("canceled"):
            return created, self._read([(number, created.get("watch_id", 0))])
        return created

    def cancel(self, number: int, watch_id: int) -> Any:
        return self._safely(lambda: self._stream(number).cancel(watch_id))

    def progress(self, number: int) -> Any:
        """Requests a progress notification. Skipped if the stream has no watch or one that has not started yet, because
        etcd versions differ there."""
        stream = self._stream(number)
        now = self._place.revision - self._place.base
        if not stream.watches or any(each.start_revision > now for each in stream.watches.values()):
            return "skipped"
        return self._safely(stream.progress)

    def read(self) -> Any:
        return self._read([(number, each) for number, stream in self._streams.items() for each in stream.watches])

    def _read(self, watches: list[tuple[int, int]]) -> Any:
        """Returns the events of the given watches, each identified by (stream number, watch ID)."""
        fences = self._fence(watches)
        return {
            (number, each): self._safely(
                lambda number=number, each=each: self._streams[number].told(  # type: ignore[misc]
                    each, fences.get((number, each), 0), self._of_fences
                )
            )
            for number, each in watches
        }

    def end(self) -> None:
        for stream in self._streams.values():
            stream.end()

    def _fence(self, watches: list[tuple[int, int]]) -> dict[tuple[int, int], int]:
        """Writes a fence for each watch and returns the fence revisions. The fence is a put, or a delete if the watch
        filters out puts. A watch that filters out both, or has not started yet, gets no fence."""
        asked = {(number, each): self._streams[number].watches[each] for number, each in watches}
        if not asked:
            return {}
        put = self._write([pb.RequestOp(request_put=pb.PutRequest(key=key)) for key in _keys(asked.values())])
        hidden = [request for request in asked.values() if Create.NOPUT in request.filters]
        delete = 0
        if hidden:
            keys = _keys(hidden)
            delete = self._write([pb.RequestOp(request_delete_range=pb.DeleteRangeRequest(key=key)) for key in keys])
        fences = {}
        for watch, request in asked.items():
            seen = 0 if Create.NODELETE in request.filters else delete
            revision = seen if Create.NOPUT in request.filters else put
            if revision and revision - self._place.base >= request.start_revision:
                fences[watch] = revision
        return fences

    def _write(self, operations: list[pb.RequestOp]) -> int:
        request = pb.TxnRequest(success=operations)
        revision = int(self._place.do("kv/txn", request, self._place.admin).header.revision)
        self._of_fences.add(revision)
        return revision

    def _safely(self, act: Callable[[], Any]) -> Any:
        try:
            return act()
        except LookupError as error:
            return str(error)
