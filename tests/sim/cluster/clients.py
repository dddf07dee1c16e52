"""Key-value clients that record their calls for the linearizability check, and watchers of all keys."""

import asyncio
import math
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

from rocinante.errors import RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.raft.types import NONE
from rocinante.server.api.grpc.etcd import watch as service
from rocinante.server.api.grpc.etcd.idle_watches import IdleWatchStreamParker
from rocinante.server.api.grpc.streams import CAN_FAIL_OVER, LeaderLossMonitor
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.server.interfaces import ProposalOutcome, SessionRequestId
from rocinante.state.command import CommandKind
from tests.sim.cluster.base_client import ATTEMPT_TIMEOUT_S, BaseClient, CallStats, RetryingCall, linearizable_read
from tests.sim.cluster.oracle import Oracle
from tests.sim.scheduler import Scheduler, SimulationFailure
from tests.support.linearizability.checker import Call, Operation

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host


class CallHistory(CallStats):
    """The calls of all key clients by key, and the highest revision and index returned to any client."""

    def __init__(self) -> None:
        super().__init__()
        self.operations: dict[bytes, list[Operation]] = {}
        self.revision = 0
        """Highest revision in any response so far. A call that starts later must not observe a lower one."""
        self.index = 0
        """Highest applied index that a response to a flow client has shown."""

    def add(self, key: bytes, operation: Operation) -> None:
        self.operations.setdefault(key, []).append(operation)
        self.done += operation.has_returned


class KeyClient(BaseClient):
    """A client that gets, puts, compares-and-swaps and deletes keys.

    A write whose attempts were all rejected is treated as never executed, so the history is not linearizable if its
    value appears later."""

    def __init__(
        self,
        scheduler: Scheduler,
        number: int,
        hosts: Callable[[], list[Host]],
        history: CallHistory,
        keys: list[bytes],
    ) -> None:
        super().__init__(scheduler, number, hosts, history)
        self.history = history
        self.last_values: dict[bytes, bytes | None] = {}
        """The last value that this client observed for each key."""
        self._keys = keys
        self._write_count = 0

    def start_call(self) -> None:
        random = self.scheduler.random
        self.start_operation(
            random.choice(self._keys), random.choices(("get", "put", "cas", "delete"), (4, 3, 2, 0.3))[0]
        )

    def start_operation(self, key: bytes, operation: str) -> None:
        """Starts the given operation on a key. `idle` becomes true when it has finished."""
        self.mark_busy()
        self._write_count += 1
        value = b"%d-%d" % (self.number, self._write_count) if operation in ("put", "cas") else None
        call = _KeyCall(self, key, Call(operation, value, self.last_values.get(key) if operation == "cas" else None))
        RetryingCall(
            self, call.request, call.on_result, is_read=operation == "get", on_abandoned=call.on_abandoned
        ).start_attempt()


class _KeyCall:
    def __init__(self, client: KeyClient, key: bytes, call: Call) -> None:
        self._client, self._history = client, client.history
        self._key, self._call = key, call
        self._started_at, self._revision = client.scheduler.now, client.history.revision

    def request(self, host: Host, request_id: SessionRequestId | None) -> Future[Any]:
        if self._call.kind == "get":
            return linearizable_read(host, lambda: host.node.state.kv_range(rpc_pb2.RangeRequest(key=self._key)))
        kind, body = build_command(self._key, self._call)
        return host.node.propose(kind, body, session=request_id, timeout_s=ATTEMPT_TIMEOUT_S)

    def on_abandoned(self, unknown: bool) -> None:
        if unknown:
            self._record_operation(math.inf, None)

    def _record_operation(self, returned: float, output: Hashable) -> None:
        self._history.add(self._key, Operation(self._client.number, self._started_at, returned, self._call, output))

    def on_result(self, result: Any) -> None:
        response: Any = result.result if isinstance(result, ProposalOutcome) else result
        revision = response.header.revision
        wrote = True
        output: Hashable = None
        if isinstance(response, rpc_pb2.RangeResponse):
            wrote = False
            output = bytes(response.kvs[0].value) if response.kvs else None
        elif isinstance(response, rpc_pb2.TxnResponse):
            wrote = output = bool(response.succeeded)
        elif isinstance(response, rpc_pb2.DeleteRangeResponse):
            wrote = bool(response.deleted)
        if revision < self._revision or (wrote and revision == self._revision):
            raise SimulationFailure(
                f"client {self._client.number}: {self._call} on {self._key!r} returned revision {revision}, "
                f"but revision {self._revision} was returned before the call started"
            )
        self._history.revision = max(self._history.revision, revision)
        self._update_last_value(output)
        self._record_operation(self._client.scheduler.now, output)

    def _update_last_value(self, output: Hashable) -> None:
        if self._call.kind == "get":
            self._client.last_values[self._key] = output  # type: ignore[assignment]  # a get returns bytes or None
        elif self._call.kind != "cas" or output:
            self._client.last_values[self._key] = self._call.value  # type: ignore[assignment]  # bytes or None


def build_command(key: bytes, call: Call) -> tuple[CommandKind, bytes]:
    """Returns the kind and body of the command that executes a write call."""
    value = call.value if isinstance(call.value, bytes) else b""
    put = rpc_pb2.PutRequest(key=key, value=value)
    if call.kind == "put":
        return CommandKind.KV_PUT, put.SerializeToString()
    if call.kind == "delete":
        return CommandKind.KV_DELETE, rpc_pb2.DeleteRangeRequest(key=key, range_end=key + b"\0").SerializeToString()
    compare = rpc_pb2.Compare(key=key, result=rpc_pb2.Compare.EQUAL)
    if isinstance(call.expected, bytes):
        compare.target, compare.value = rpc_pb2.Compare.VALUE, call.expected
    else:
        compare.target, compare.version = rpc_pb2.Compare.VERSION, 0
    # Also move a marker between two keys, so that most of these transactions combine a range deletion with other
    # writes.
    markers = [key + b"/%d" % ((value[-1] + number) % 2) for number in range(2)]
    delete_marker = rpc_pb2.DeleteRangeRequest(key=markers[0], range_end=markers[0] + b"\0")
    operations = [
        rpc_pb2.RequestOp(request_put=put),
        rpc_pb2.RequestOp(request_delete_range=delete_marker),
        rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=markers[1])),
    ]
    txn = rpc_pb2.TxnRequest(compare=[compare], success=operations)
    return CommandKind.KV_TXN, txn.SerializeToString()


WATCHER_POLL_INTERVAL_S: Final = 0.5
"""Interval at which a watcher checks that its node is still running."""
SLOW_READ_DELAY_S: Final = 1.0


async def _call_inline(function: Callable[..., Any], *arguments: Any, **_: bool) -> Any:
    """Calls `function` directly. Replaces `Calls.offload` and `Calls.read_keys`, because the simulator has no
    threads."""
    return function(*arguments)


class _ServerWatchStream:
    """The server side of one watch stream."""

    def __init__(self, watcher: KeyWatcher, host: Host, start_revision: int) -> None:
        self._watcher, self._host = watcher, host
        self._start_revision = start_revision
        self._last_delivery_at = host.scheduler.now
        self.leader_loss = LeaderLossMonitor(lambda: host.core.leader != NONE, lambda: host.scheduler.now)
        self._task = host.loop.create_task(self._run())

    async def _run(self) -> None:
        host = self._host
        leader = SimpleNamespace(status=lambda: SimpleNamespace(cluster_id=0, id=host.id, term=0))
        calls: Any = SimpleNamespace(
            node=host.node,
            leader=leader,
            offload=_call_inline,
            read_keys=_call_inline,
            policy_store=PolicyStore(),
            leader_loss=self.leader_loss,
        )
        call: Any = SimpleNamespace(
            write_bytes=self._write, current_principal=lambda: UNRESTRICTED_PRINCIPAL, metadata=(CAN_FAIL_OVER,)
        )
        stream = service._EtcdWatchStream(calls, call, IdleWatchStreamParker(host.node), service.SharedUpdates())
        create = rpc_pb2.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=self._start_revision)
        stream._requests.put_nowait(rpc_pb2.WatchRequest(create_request=create))
        try:
            while await stream.run_once():
                pass
        except RocinanteError:
            # The node is not ready or is stopping, so the client sees the stream close.
            self._watcher.on_stream_closed(self)
        except Exception as error:
            host.scheduler.fail(error)
            raise
        finally:
            stream.close()

    async def _write(self, message: bytes) -> None:
        scheduler, watcher = self._host.scheduler, self._watcher
        response = rpc_pb2.WatchResponse.FromString(message)
        # Preserve order, as TCP does.
        self._last_delivery_at = max(self._last_delivery_at, scheduler.now + 0.0001 + scheduler.random_float() * 0.002)
        scheduler.schedule(
            self._last_delivery_at - scheduler.now, None, "event", lambda: watcher.on_response(self, response)
        )
        if scheduler.random_float() < watcher.slow_read_probability:
            await asyncio.sleep(SLOW_READ_DELAY_S)

    def close(self) -> None:
        self._task.cancel()


class KeyWatcher:
    """Watches all keys through the real etcd watch service, and checks that every event arrives once and in order.

    The stream runs on its host's event loop. If the node stops, the watcher resumes on another node from the revision
    after its last event. If that revision is compacted, the watcher must be notified, and resumes after the compacted
    revision. Some watchers read slowly."""

    def __init__(self, scheduler: Scheduler, hosts: Callable[[], list[Host]], oracle: Oracle) -> None:
        self._scheduler, self._hosts, self._oracle = scheduler, hosts, oracle
        self.next_revision = scheduler.random.choice((0, 2))
        """The first revision that has not been received, or 0 to start at the current revision."""
        self.slow_read_probability = scheduler.random.choice((0.0, 0.0, 0.3))
        self._stream: _ServerWatchStream | None = None
        self._host: Host | None = None
        self._generation = 0
        self._check_connection()

    def _check_connection(self) -> None:
        host = self._host
        if host is None or not host.up or host.generation != self._generation or self._scheduler.random_float() < 0.1:
            self._disconnect()
            self._connect()
        elif self._stream is not None:
            host.loop.call_soon(self._stream.leader_loss.check_leader)
        self._scheduler.schedule(WATCHER_POLL_INTERVAL_S, None, "watcher", self._check_connection)

    def _disconnect(self) -> None:
        stream, host = self._stream, self._host
        self._stream = self._host = None
        if stream is not None and host is not None and host.up and host.generation == self._generation:
            self._scheduler.schedule(0.0, host, "watch ends", stream.close)

    def _connect(self) -> None:
        host = self._scheduler.random.choice(self._hosts())
        if host.up:
            self._host, self._generation = host, host.generation
            self._scheduler.schedule(0.001, host, "watch begins", lambda: self._open_stream(host))

    def _open_stream(self, host: Host) -> None:
        if self._host is host and self._stream is None:
            self._stream = _ServerWatchStream(self, host, self.next_revision)

    def on_stream_closed(self, stream: _ServerWatchStream) -> None:
        if stream is self._stream:
            self._stream = self._host = None

    def on_response(self, stream: _ServerWatchStream, response: rpc_pb2.WatchResponse) -> None:
        if stream is not self._stream:
            return
        if response.canceled:
            self._handle_cancellation(response)
        elif response.created:
            self.next_revision = self.next_revision or response.header.revision + 1
        else:
            self._check_events(response)

    def _handle_cancellation(self, response: rpc_pb2.WatchResponse) -> None:
        compacted = response.compact_revision
        if compacted:
            if compacted < self.next_revision:
                raise SimulationFailure(
                    f"a watch from revision {self.next_revision} was canceled by a compaction at the "
                    f"earlier revision {compacted}"
                )
            self._scheduler.count("watches canceled by compaction")
            self.next_revision = compacted + 1
        else:
            raise SimulationFailure(f"a watch from revision {self.next_revision} was canceled without a compaction")
        self._disconnect()

    def _check_events(self, response: rpc_pb2.WatchResponse) -> None:
        events = list(response.events)
        while events:
            revision = events[0].kv.mod_revision
            expected = self._oracle.states.events.get(revision, ())
            received = tuple(
                (event.type, bytes(event.kv.key), bytes(event.kv.value)) for event in events[: len(expected)]
            )
            if revision != self.next_revision or received != expected:
                raise SimulationFailure(
                    f"a watch at revision {self.next_revision - 1} received revision {revision} with events "
                    f"{received}, expected {expected}"
                )
            self.next_revision += 1
            del events[: len(expected)]
        self._scheduler.count("revisions watched")

    def is_caught_up(self) -> bool:
        return self.next_revision == self._oracle.states.revision + 1
