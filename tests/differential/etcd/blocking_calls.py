"""Tracks the lock and campaign calls of a scenario on one target. These calls block until other clients release the
lock or resign.

Whether such a call has returned at a given moment depends on timing, unless it is first in its queue or has left the
queue. That is determined by reading the queue's keys from the target itself."""

from __future__ import annotations

import time
from typing import Any, Final, NamedTuple

import grpc

from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.rest.etcd_gateway import METHODS
from tests.differential.etcd.normalize import plain
from tests.differential.etcd.target import Answer, Place, failure

WAIT_S: Final = 20.0
_LOOK_S: Final = 0.002


class _Waiting(NamedTuple):
    method: str
    name: bytes
    key: bytes
    call: Any
    """The future of the call."""


class Queues:
    def __init__(self, place: Place) -> None:
        self._place = place
        self._waiting: list[_Waiting] = []

    def join(self, method: str, request: Any) -> None:
        """Starts a blocking call, and returns once it has joined the queue or completed."""
        found = METHODS[method]
        call = self._place.wire.future(found.path, request, found.response, 10 * WAIT_S)
        key = b"%s/%x" % (request.name, request.lease)
        self._waiting.append(_Waiting(method, request.name, key, call))
        self._until(lambda: call.done() or key in self._queue(request.name))

    def answers(self) -> list[tuple[str, Answer]]:
        """Returns the results of the calls that have been unblocked since the last invocation, in the order in which
        they were started."""
        found = []
        for waiting in list(self._waiting):
            queue = self._queue(waiting.name)
            if waiting.call.done() or waiting.key not in queue or queue[0] == waiting.key:
                self._waiting.remove(waiting)
                found.append((waiting.method, self._answer(waiting)))
        return found

    def end(self) -> None:
        """Cancels the calls that are still blocked and waits until they have left their queues."""
        for waiting in self._waiting:
            waiting.call.cancel()
        for waiting in self._waiting:
            self._until(lambda waiting=waiting: waiting.key not in self._queue(waiting.name))

    def _answer(self, waiting: _Waiting) -> Answer:
        try:
            return Answer("OK", plain(waiting.call.result(timeout=WAIT_S), self._place.base))
        except grpc.FutureTimeoutError:
            waiting.call.cancel()
            return Answer("", f"no response within {WAIT_S:g} s")
        except grpc.RpcError as error:
            return failure(error)

    def _queue(self, name: bytes) -> list[bytes]:
        """Returns the keys in a queue, oldest first."""
        request = pb.RangeRequest(
            key=name + b"/", range_end=name + b"0", sort_order="ASCEND", sort_target="CREATE", keys_only=True
        )
        return [each.key for each in self._place.do("kv/range", request, self._place.admin).kvs]

    def _until(self, holds: Any) -> None:
        until_s = time.monotonic() + WAIT_S
        while not holds():
            if time.monotonic() > until_s:
                raise AssertionError(f"{self._place.name}: timed out waiting for a lock or election queue to change")
            time.sleep(_LOOK_S)
