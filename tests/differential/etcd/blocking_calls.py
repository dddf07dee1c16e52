"""Tracks the lock and campaign calls of a scenario on one target. These calls block until other clients release the
lock or resign.

Whether such a call has returned at a given moment depends on timing, unless it is first in its queue or has left the
queue. That is determined by reading the queue's keys from the target itself."""

import time
from typing import Any, Final, NamedTuple

import grpc

from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.rest.etcd_gateway import METHODS
from tests.differential.etcd.normalize import normalize_message
from tests.differential.etcd.target import CallResult, Target, error_to_result

WAIT_S: Final = 20.0
_POLL_INTERVAL_S: Final = 0.002


class _BlockedCall(NamedTuple):
    method: str
    name: bytes
    key: bytes
    call: Any
    """The future of the call."""


class BlockingCalls:
    def __init__(self, target: Target) -> None:
        self._target = target
        self._waiting: list[_BlockedCall] = []

    def start_call(self, method: str, request: Any) -> None:
        """Starts a blocking call, and returns once it has joined the queue or completed."""
        spec = METHODS[method]
        call = self._target.grpc_client.future(spec.path, request, spec.response, 10 * WAIT_S)
        key = b"%s/%x" % (request.name, request.lease)
        self._waiting.append(_BlockedCall(method, request.name, key, call))
        self._wait_until(lambda: call.done() or key in self._read_queue(request.name))

    def collect_results(self) -> list[tuple[str, CallResult]]:
        """Returns the results of the calls that have been unblocked since the last invocation, in the order in which
        they were started."""
        results = []
        for waiting in list(self._waiting):
            queue = self._read_queue(waiting.name)
            if waiting.call.done() or waiting.key not in queue or queue[0] == waiting.key:
                self._waiting.remove(waiting)
                results.append((waiting.method, self._wait_for_result(waiting)))
        return results

    def end(self) -> None:
        """Cancels the calls that are still blocked and waits until they have left their queues."""
        for waiting in self._waiting:
            waiting.call.cancel()
        for waiting in self._waiting:
            self._wait_until(lambda waiting=waiting: waiting.key not in self._read_queue(waiting.name))

    def _wait_for_result(self, waiting: _BlockedCall) -> CallResult:
        try:
            return CallResult("OK", normalize_message(waiting.call.result(timeout=WAIT_S), self._target.base))
        except grpc.FutureTimeoutError:
            waiting.call.cancel()
            return CallResult("", f"no response within {WAIT_S:g} s")
        except grpc.RpcError as error:
            return error_to_result(error)

    def _read_queue(self, name: bytes) -> list[bytes]:
        """Returns the keys in a queue, oldest first."""
        request = pb.RangeRequest(
            key=name + b"/", range_end=name + b"0", sort_order="ASCEND", sort_target="CREATE", keys_only=True
        )
        return [kv.key for kv in self._target.call_raw("kv/range", request, self._target.admin).kvs]

    def _wait_until(self, predicate: Any) -> None:
        deadline_s = time.monotonic() + WAIT_S
        while not predicate():
            if time.monotonic() > deadline_s:
                raise AssertionError(f"{self._target.name}: timed out waiting for a lock or election queue to change")
            time.sleep(_POLL_INTERVAL_S)
