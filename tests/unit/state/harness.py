"""Test harness that applies commands to a state machine as a node would, with one log entry per command."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from itertools import count

from rocinante.errors import RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import command
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, encode_cluster_version
from rocinante.state.command import AppliedEntry, CommandKind, CommandValue
from rocinante.state.events import AppliedEvents
from rocinante.state.machine import StateMachine


class Driver:
    """Applies commands to a state machine as consecutive log entries. `events` holds the events of the last entry."""

    def __init__(self, machine: StateMachine | None = None) -> None:
        self.machine = machine if machine is not None else StateMachine()
        self._indexes = count(self.machine.position.index + 1)
        self.events: AppliedEvents | None = None
        self.term = 1
        self.log: list[bytes] = []

    def apply_entry(self, *commands: bytes) -> AppliedEntry:
        data = command.pack_commands(commands)
        self.log.append(data)
        applied = self.machine.apply(next(self._indexes), self.term, data)
        self.events = applied.events
        return applied

    def has_events(self) -> bool:
        """Returns whether the last entry produced events for watchers."""
        return self.events is not None

    def outcome(
        self, kind: int, body: bytes = b"", session: int = 0, seq: int = 0, ack: int = 0
    ) -> CommandValue | RocinanteError:
        applied = self.apply_entry(command.encode_command(CommandKind(kind), session, seq, ack, body))
        assert len(applied.outcomes) == 1
        return applied.outcomes[0].result

    def do(self, kind: int, body: bytes = b"", session: int = 0, seq: int = 0, ack: int = 0) -> CommandValue:
        """Applies one command and returns its result, or raises its error."""
        outcome = self.outcome(kind, body, session, seq, ack)
        if isinstance(outcome, RocinanteError):
            raise outcome
        return outcome

    def put(self, key: bytes, value: bytes = b"", **fields: bool | int) -> rpc_pb2.PutResponse:
        request = rpc_pb2.PutRequest(key=key, value=value, **fields)  # type: ignore[arg-type]
        result = self.do(CommandKind.KV_PUT, request.SerializeToString())
        assert isinstance(result, rpc_pb2.PutResponse)
        return result

    def delete(self, key: bytes, range_end: bytes = b"", prev_kv: bool = False) -> rpc_pb2.DeleteRangeResponse:
        request = rpc_pb2.DeleteRangeRequest(key=key, range_end=range_end, prev_kv=prev_kv)
        result = self.do(CommandKind.KV_DELETE, request.SerializeToString())
        assert isinstance(result, rpc_pb2.DeleteRangeResponse)
        return result

    def txn(self, request: rpc_pb2.TxnRequest) -> rpc_pb2.TxnResponse:
        result = self.do(CommandKind.KV_TXN, request.SerializeToString())
        assert isinstance(result, rpc_pb2.TxnResponse)
        return result

    def compact(self, revision: int) -> rpc_pb2.CompactionResponse:
        result = self.do(CommandKind.KV_COMPACT, rpc_pb2.CompactionRequest(revision=revision).SerializeToString())
        assert isinstance(result, rpc_pb2.CompactionResponse)
        return result

    def get(self, key: bytes, revision: int = 0) -> bytes | None:
        kvs = self.machine.kv_range(rpc_pb2.RangeRequest(key=key, revision=revision)).kvs
        return kvs[0].value if kvs else None

    def clock(self, now_ms: int) -> None:
        assert self.do(CommandKind.CLOCK, now_ms.to_bytes(8)) is None


class InterleavingLock:
    """Lock wrapper that simulates a competing thread in a single-threaded test.

    It calls `interleave` before acquiring the lock and after releasing it."""

    def __init__(self, lock: AbstractContextManager[object], interleave: Callable[[], object]) -> None:
        self._lock, self._interleave = lock, interleave

    def __enter__(self) -> None:
        self._interleave()
        self._lock.__enter__()

    def __exit__(self, *_: object) -> None:
        self._lock.__exit__(None, None, None)
        self._interleave()


def state_digest(machine: StateMachine) -> bytes:
    with machine.freeze() as frozen:
        return frozen.digest()


def snapshot_chunks(machine: StateMachine, chunk_bytes: int = 1 << 20) -> list[bytes]:
    with machine.freeze() as frozen:
        return list(frozen.chunks(chunk_bytes))


def copy_machine(machine: StateMachine) -> StateMachine:
    """Returns a new state machine restored from a snapshot of `machine`."""
    clone = StateMachine()
    clone.restore(snapshot_chunks(machine))
    return clone


def upgrade_driver(driver: Driver, version: int = LATEST_CLUSTER_VERSION.number) -> None:
    machine = driver.machine
    machine.upgrade_cluster_version(next(driver._indexes), 1, encode_cluster_version(version))
