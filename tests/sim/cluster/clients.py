"""Key-value clients that record their calls for the linearizability check, and watchers of all keys."""

from __future__ import annotations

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
from rocinante.server.api.grpc.etcd.idle_watches import Parking
from rocinante.server.api.grpc.streams import MOVES, LeaderLoss
from rocinante.server.auth.policy_store import AccessKeyring
from rocinante.server.auth.principal import ANYBODY
from rocinante.server.interfaces import Outcome, SessionRef
from rocinante.state.command import Kind
from tests.sim.cluster.base_client import TRY_TIMEOUT_S, Attempt, Caller, Tally, read_then
from tests.sim.cluster.oracle import Oracle
from tests.sim.scheduler import SimulationFailure, World
from tests.support.linearizability.checker import Call, Operation

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host


class History(Tally):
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
        self.done += operation.known


class KeyClient(Caller):
    """A client that gets, puts, compares-and-swaps and deletes keys.

    A write whose attempts were all rejected is treated as never executed, so the history is not linearizable if its
    value appears later."""

    def __init__(
        self, world: World, number: int, hosts: Callable[[], list[Host]], history: History, keys: list[bytes]
    ) -> None:
        super().__init__(world, number, hosts, history)
        self.history = history
        self.known: dict[bytes, bytes | None] = {}
        """The last value that this client observed for each key."""
        self._keys = keys
        self._written = 0

    def call(self) -> None:
        random = self.world.random
        self.do(random.choice(self._keys), random.choices(("get", "put", "cas", "delete"), (4, 3, 2, 0.3))[0])

    def do(self, key: bytes, verb: str) -> None:
        """Starts the given operation on a key. `idle` becomes true when it has finished."""
        self.busy()
        self._written += 1
        value = b"%d-%d" % (self.number, self._written) if verb in ("put", "cas") else None
        call = _KeyCall(self, key, Call(verb, value, self.known.get(key) if verb == "cas" else None))
        Attempt(self, call.request, call.ended, reads=verb == "get", given_up=call.given_up).begin()


class _KeyCall:
    def __init__(self, client: KeyClient, key: bytes, call: Call) -> None:
        self._client, self._history = client, client.history
        self._key, self._call = key, call
        self._called, self._revision = client.world.now, client.history.revision

    def request(self, host: Host, name: SessionRef | None) -> Future[Any]:
        if self._call.verb == "get":
            return read_then(host, lambda: host.node.state.kv_range(rpc_pb2.RangeRequest(key=self._key)))
        kind, body = request_of(self._key, self._call)
        return host.node.propose(kind, body, session=name, timeout_s=TRY_TIMEOUT_S)

    def given_up(self, unknown: bool) -> None:
        if unknown:
            self._note(math.inf, None)

    def _note(self, returned: float, output: Hashable) -> None:
        self._history.add(self._key, Operation(self._client.number, self._called, returned, self._call, output))

    def ended(self, result: Any) -> None:
        response: Any = result.result if isinstance(result, Outcome) else result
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
                f"client {self._client.number}: {self._call} on {self._key!r} returned revision {revision}, but revision {self._revision} was returned before the call started"
            )
        self._history.revision = max(self._history.revision, revision)
        self._learn(output)
        self._note(self._client.world.now, output)

    def _learn(self, output: Hashable) -> None:
        if self._call.verb == "get":
            self._client.known[self._key] = output  # type: ignore[assignment]  # a get returns bytes or None
        elif self._call.verb != "cas" or output:
            self._client.known[self._key] = self._call.value  # type: ignore[assignment]  # bytes or None


def request_of(key: bytes, call: Call) -> tuple[Kind, bytes]:
    """Returns the kind and body of the command that executes a write call."""
    value = call.value if isinstance(call.value, bytes) else b""
    put = rpc_pb2.PutRequest(key=key, value=value)
    if call.verb == "put":
        return Kind.KV_PUT, put.SerializeToString()
    if call.verb == "delete":
        return Kind.KV_DELETE, rpc_pb2.DeleteRangeRequest(key=key, range_end=key + b"\0").SerializeToString()
    compare = rpc_pb2.Compare(key=key, result=rpc_pb2.Compare.EQUAL)
    if isinstance(call.expected, bytes):
        compare.target, compare.value = rpc_pb2.Compare.VALUE, call.expected
    else:
        compare.target, compare.version = rpc_pb2.Compare.VERSION, 0
    # Also move a marker between two keys, so that most of these transactions combine a range deletion with other
    # writes.
    marks = [key + b"/%d" % ((value[-1] + number) % 2) for number in range(2)]
    gone = rpc_pb2.DeleteRangeRequest(key=marks[0], range_end=marks[0] + b"\0")
    operations = [
        rpc_pb2.RequestOp(request_put=put),
        rpc_pb2.RequestOp(request_delete_range=gone),
        rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=marks[1])),
    ]
    txn = rpc_pb2.TxnRequest(compare=[compare], success=operations)
    return Kind.KV_TXN, txn.SerializeToString()


LOOK_S: Final = 0.5
"""Interval at which a watcher checks that its node is still running."""
SLOW_S: Final = 1.0


async def _at_once(function: Callable[..., Any], *arguments: Any, **_: bool) -> Any:
    """Calls `function` directly. Replaces `Calls.offload` and `Calls.read_keys`, because the simulator has no
    threads."""
    return function(*arguments)


class _Stream:
    """The server side of one watch stream."""

    def __init__(self, watcher: KeyWatcher, host: Host, start_revision: int) -> None:
        self._watcher, self._host = watcher, host
        self._start_revision = start_revision
        self._told = host.world.now
        self.loss = LeaderLoss(lambda: host.core.leader != NONE, lambda: host.world.now)
        self._task = host.loop.create_task(self._run())

    async def _run(self) -> None:
        host = self._host
        leader = SimpleNamespace(status=lambda: SimpleNamespace(cluster_id=0, id=host.id, term=0))
        calls: Any = SimpleNamespace(
            node=host.node,
            leader=leader,
            offload=_at_once,
            read_keys=_at_once,
            policy_store=AccessKeyring(),
            leader_loss=self.loss,
        )
        call: Any = SimpleNamespace(write_bytes=self._write, current_principal=lambda: ANYBODY, metadata=(MOVES,))
        stream = service._Stream(calls, call, Parking(host.node))
        create = rpc_pb2.WatchCreateRequest(key=b"\0", range_end=b"\0", start_revision=self._start_revision)
        stream._requests.put_nowait(rpc_pb2.WatchRequest(create_request=create))
        try:
            while await stream.turn():
                pass
        except RocinanteError:
            self._watcher.ended(self)  # the node is not ready or is stopping, so the client sees the stream close
        except Exception as error:
            host.world.fail(error)
            raise
        finally:
            stream.close()

    async def _write(self, message: bytes) -> None:
        world, watcher = self._host.world, self._watcher
        response = rpc_pb2.WatchResponse.FromString(message)
        self._told = max(self._told, world.now + 0.0001 + world.chance() * 0.002)  # preserve order, as TCP does
        world.at(self._told - world.now, None, "event", lambda: watcher.heard(self, response))
        if world.chance() < watcher.slow:
            await asyncio.sleep(SLOW_S)

    def close(self) -> None:
        self._task.cancel()


class KeyWatcher:
    """Watches all keys through the real etcd watch service, and checks that every event arrives once and in order.

    The stream runs on its host's event loop. If the node stops, the watcher resumes on another node from the revision
    after its last event. If that revision is compacted, the watcher must be notified, and resumes after the compacted
    revision. Some watchers read slowly."""

    def __init__(self, world: World, hosts: Callable[[], list[Host]], oracle: Oracle) -> None:
        self._world, self._hosts, self._oracle = world, hosts, oracle
        self.next_revision = world.random.choice((0, 2))
        """The first revision that has not been received, or 0 to start at the current revision."""
        self.slow = world.random.choice((0.0, 0.0, 0.3))
        self._stream: _Stream | None = None
        self._host: Host | None = None
        self._life = 0
        self._look()

    def _look(self) -> None:
        host = self._host
        if host is None or not host.up or host.life != self._life or self._world.chance() < 0.1:
            self._end()
            self._begin()
        elif self._stream is not None:
            host.loop.call_soon(self._stream.loss.look)
        self._world.at(LOOK_S, None, "watcher", self._look)

    def _end(self) -> None:
        stream, host = self._stream, self._host
        self._stream = self._host = None
        if stream is not None and host is not None and host.up and host.life == self._life:
            self._world.at(0.0, host, "watch ends", stream.close)

    def _begin(self) -> None:
        host = self._world.random.choice(self._hosts())
        if host.up:
            self._host, self._life = host, host.life
            self._world.at(0.001, host, "watch begins", lambda: self._open(host))

    def _open(self, host: Host) -> None:
        if self._host is host and self._stream is None:
            self._stream = _Stream(self, host, self.next_revision)

    def ended(self, stream: _Stream) -> None:
        if stream is self._stream:
            self._stream = self._host = None

    def heard(self, stream: _Stream, response: rpc_pb2.WatchResponse) -> None:
        if stream is not self._stream:
            return
        if response.canceled:
            self._canceled(response)
        elif response.created:
            self.next_revision = self.next_revision or response.header.revision + 1
        else:
            self._take(response)

    def _canceled(self, response: rpc_pb2.WatchResponse) -> None:
        compacted = response.compact_revision
        if compacted:
            if compacted < self.next_revision:
                raise SimulationFailure(f"a watch from revision {self.next_revision} was canceled by a compaction at the earlier revision {compacted}")
            self._world.count("watches canceled by compaction")
            self.next_revision = compacted + 1
        else:
            raise SimulationFailure(f"a watch from revision {self.next_revision} was canceled without a compaction")
        self._end()

    def _take(self, response: rpc_pb2.WatchResponse) -> None:
        events = list(response.events)
        while events:
            revision = events[0].kv.mod_revision
            known = self._oracle.states.events.get(revision, ())
            told = tuple((event.type, bytes(event.kv.key), bytes(event.kv.value)) for event in events[: len(known)])
            if revision != self.next_revision or told != known:
                raise SimulationFailure(
                    f"a watch at revision {self.next_revision - 1} received revision {revision} with events {told}, expected {known}"
                )
            self.next_revision += 1
            del events[: len(known)]
        self._world.count("revisions watched")

    def has_all(self) -> bool:
        return self.next_revision == self._oracle.states.revision + 1
