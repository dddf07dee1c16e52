"""A `NodePort` without Raft: the real state machine behind a queue and a dedicated thread.

The gRPC services, REST API, client and CLI do not depend on how a command is committed. With this node they can be
tested over real sockets in milliseconds, without processes, elections or disks. The state machine is not faked. The
`be_*` methods simulate cluster conditions (busy, slow, not ready, no leader). Consensus scenarios belong in the tests
of the real node."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import replace
from hashlib import blake2b
from typing import Any, NamedTuple

from rocinante import identity, limits
from rocinante.config import IngressLimits
from rocinante.errors import (
    AlreadyExists,
    FailedPrecondition,
    Internal,
    InvalidArgument,
    NotFound,
    OutcomeUnknown,
    OutOfRange,
    ResourceExhausted,
    RocinanteError,
    Unavailable,
)
from rocinante.flows.batch import Buffer
from rocinante.flows.timeouts import Timeouts
from rocinante.server.interfaces import (
    LogLine,
    Member,
    NodeStatus,
    Outcome,
    PeerView,
    ReadPoint,
    SessionRef,
    SnapshotInfo,
)
from rocinante.server.monitoring import Monitor
from rocinante.server.monitoring.stats import Counts
from rocinante.server.node import bounds as node_bounds
from rocinante.server.node.persistence.watch import Watcher
from rocinante.server.node.requests.read_index import AppliedIndex
from rocinante.server.node.status import Agents
from rocinante.state import command
from rocinante.state.command import Kind, Result, encoded_answer
from rocinante.state.machine import StateMachine
from rocinante.state.time_correction import TimeCorrection
from rocinante.state.versions import NEWEST
from tests.support.local_links import LocalLinks
from tests.support.local_watch import LocalHub

TERM = 2
LOG_LINES_MAX = 1000


class _Proposal(NamedTuple):
    data: bytes
    kind: Kind
    future: Future[Outcome]
    deadline_s: float


class _Read(NamedTuple):
    future: Future[ReadPoint]
    deadline_s: float


def by_newest_rules(machine: StateMachine) -> StateMachine:
    """Sets an empty state machine to the latest cluster version and returns it."""
    machine._state.rules = machine._applier._writer.rules = NEWEST
    return machine


class LocalNode:
    """An in-process node that commits every proposal immediately. Use it as a context manager, or call `close`."""

    def __init__(
        self,
        *,
        name: str = "node1",
        address: str = "127.0.0.1",
        port: int = 35001,
        rest: int = 8001,
        cluster: str = "test",
        datacenter: str = "dc1",
        ingress_max: int = IngressLimits().ingress_proposals,
        watch_events_max: int = node_bounds.WATCH_HISTORY_ENTRIES_MAX,
    ) -> None:
        self.member = Member(identity.server_id(address, port), name, address, port, rest)
        self.cluster, self.datacenter = cluster, datacenter
        self.cluster_id = identity.cluster_id(cluster, datacenter)
        self.state_machine = by_newest_rules(StateMachine())
        self.ingress_max = ingress_max
        self.term = TERM
        self.leader = self.member.id
        self.request_timeout_s = limits.REQUEST_TIMEOUT_S
        self.links = LocalLinks()
        self.agents = Agents(time.monotonic)
        self.stopped = threading.Event()
        """Set by `stop()`, so that a test can check that a shutdown was requested."""
        self.on_grpc: Callable[[bool], None] | None = None
        """Callback for `set_grpc`, at the point where the real node enables or disables its server."""
        self.proposals = 0
        """The number of proposals that were accepted into the queue."""
        self._members: dict[int, Member] = {self.member.id: self.member}
        self._grpc_enabled = True
        self._not_ready_reason = ""
        self._refusal: RocinanteError | None = None
        self._held = False
        self._closing = False
        self._index = 0
        self._started_s = time.monotonic()
        self._condition = threading.Condition()
        self._proposals: deque[_Proposal] = deque()
        self._reads: deque[_Read] = deque()
        self._lines: deque[LogLine] = deque(maxlen=LOG_LINES_MAX)
        self._hub = LocalHub(self._changed)
        self._hub.entries_max = watch_events_max
        self._applied_waits = AppliedIndex()
        self._applied_deadlines: list[float] = []
        self._gateway = SessionRef(self.member.id, 0)
        self._gateway_acked = 1
        self._snapshot_index = 0
        self._apply_entry(b"", [])
        opening = command.encode(Kind.SESSION_OPEN, self._gateway.session, 0, 0, b"")
        self._apply_entry(command.pack([opening]), [Kind.SESSION_OPEN])
        self.monitor = Monitor(self, self.member.id, lambda: Counts(self.state_machine.flow_records_written))
        self._thread = threading.Thread(target=self._run, name="apply", daemon=True)
        self._thread.start()

    def __enter__(self) -> LocalNode:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stops the apply thread. Pending requests fail with `Unavailable`."""
        with self._condition:
            self._closing = True
            self._condition.notify_all()
        self._thread.join()

    # --- simulated cluster conditions

    def be_refusing(self, error: RocinanteError) -> None:
        """Rejects every request that needs consensus with `error`."""
        self._refusal = error

    def be_not_ready(self, reason: str = "replaying the log") -> None:
        self._not_ready_reason = reason
        self._refusal = Unavailable(f"not ready: {reason}")

    def be_without_leader(self) -> None:
        self.leader = 0
        self._refusal = Unavailable("no leader within the time")

    def be_slow(self) -> None:
        """Queues requests without executing them until `be_normal` is called, so the queue fills up and deadlines
        expire."""
        with self._condition:
            self._held = True
            self._condition.notify_all()

    def be_normal(self) -> None:
        with self._condition:
            self._refusal = None
            self._not_ready_reason = ""
            self._held = False
            self.leader = self.leader or self.member.id
            self._condition.notify_all()

    # --- NodePort

    @property
    def state(self) -> StateMachine:
        return self.state_machine

    def propose(
        self, kind: Kind, body: bytes, *, session: SessionRef | None = None, timeout_s: float | None = None
    ) -> Future[Outcome]:
        future: Future[Outcome] = Future()
        deadline_s = time.monotonic() + (self.request_timeout_s if timeout_s is None else timeout_s)
        with self._condition:
            self._check()
            if len(self._proposals) >= self.ingress_max:
                raise ResourceExhausted(f"the ingress buffer is full ({self.ingress_max} proposals)")
            if session is None and kind in (Kind.CLOCK, Kind.FLOW_EXPIRE):
                session = SessionRef(0, 0)
            elif session is None:
                self._gateway = SessionRef(self._gateway.session, self._gateway.seq + 1, self._gateway_acked)
                session = self._gateway
            data = command.encode(kind, session.session, session.seq, session.ack, body)
            self._proposals.append(_Proposal(data, kind, future, deadline_s))
            self.proposals += 1
            self._condition.notify_all()
        return future

    def propose_together(
        self, kind: Kind, requests: Sequence[bytes], *, timeout_s: float | None = None
    ) -> Future[Outcome]:
        """Proposes the requests individually, in order, and returns one future for all results."""
        together: Future[Outcome] = Future()
        with self._condition:
            if len(self._proposals) + len(requests) > self.ingress_max:
                raise ResourceExhausted(f"the ingress buffer is full ({self.ingress_max} proposals)")
            proposed = [self.propose(kind, request, timeout_s=timeout_s) for request in requests]

        def done(_last: Future[Outcome]) -> None:
            if error := next((each.exception() for each in proposed if each.exception()), None):
                together.set_exception(error)
            else:
                last = proposed[-1].result()
                results: Any = [each.result().result for each in proposed]
                together.set_result(last._replace(result=list(map(encoded_answer, results))))

        proposed[-1].add_done_callback(done)
        return together

    def time_correction(self) -> TimeCorrection:
        return TimeCorrection(self.state.time_corrections, self.now_ms(), time.time_ns() // 1_000_000)

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def prepare_flows(self, batch: Buffer) -> Buffer:
        """Prepares a flow batch as with `flows.timeouts: off`, so that tests read back the records that they wrote."""
        return Timeouts(None).stamp_any(batch, self.now_ms(), records_max=65_536, bytes_max=1 << 23)

    def read(self, *, linearizable: bool = True, timeout_s: float | None = None) -> Future[ReadPoint]:
        future: Future[ReadPoint] = Future()
        if not linearizable:
            future.set_result(ReadPoint(self._index, 0))
            return future
        deadline_s = time.monotonic() + (self.request_timeout_s if timeout_s is None else timeout_s)
        with self._condition:
            self._check()
            if len(self._reads) >= node_bounds.INGRESS_READS_MAX:
                raise ResourceExhausted("the read buffer is full")
            self._reads.append(_Read(future, deadline_s))
            self._condition.notify_all()
        return future

    def wait_applied(self, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        deadline_s = time.monotonic() + (self.request_timeout_s if timeout_s is None else timeout_s)
        with self._condition:
            self._check()
            self._applied_deadlines.append(deadline_s)
            self._condition.notify_all()
            return self._applied_waits.wait(index, deadline_s)

    def watch(self, from_index: int = 0) -> Watcher:
        if self._not_ready_reason:
            raise Unavailable(f"not ready: {self._not_ready_reason}")
        return self._hub.watch(from_index, self._index)

    def forget_history(self) -> None:
        """Discards the watch history, as a restart does. Open watches end, and new ones cannot start before the current
        index."""
        with self._condition:
            self._hub.reset(self._index)

    def _changed(self) -> None:
        with self._condition:
            self._condition.notify_all()

    def wait_until(self, holds: Callable[[], bool], timeout_s: float) -> bool:
        """Waits for a condition that depends on proposals or watches. Returns whether it was met in time."""
        with self._condition:
            return self._condition.wait_for(holds, timeout_s)

    @property
    def watchers(self) -> int:
        return self._hub.count

    @property
    def watch_events_max(self) -> int:
        """The maximum number of entries in the watch history."""
        return self._hub.entries_max

    @watch_events_max.setter
    def watch_events_max(self, entries: int) -> None:
        self._hub.entries_max = entries

    def status(self) -> NodeStatus:
        role = "not_ready" if self._not_ready_reason or not self._grpc_enabled else "follower"
        if role == "follower" and self.leader == self.member.id:
            role = "leader"
        reason = self._not_ready_reason or ("" if self._grpc_enabled else "gRPC is switched off")
        peers = tuple(
            PeerView(member, connected=True, heard_ms=3, state="replicate", match=self._index, role="follower")
            for member in self._members.values()
            if member.id != self.member.id
        )
        return NodeStatus(
            id=self.member.id,
            name=self.member.name,
            address=self.member.address,
            port=self.member.port,
            rest=self.member.rest,
            role=role,
            term=self.term,
            leader=self.leader,
            commit=self._index,
            applied=self._index,
            last_index=self._index,
            first_index=self._snapshot_index + 1,
            revision=self.state_machine.revision,
            keys=self.state_machine.keys_count(),
            flows=self.state_machine.flows_shown(),
            storage="memory",
            cluster=self.cluster,
            datacenter=self.datacenter,
            cluster_id=self.cluster_id,
            uptime_ms=int((time.monotonic() - self._started_s) * 1000),
            grpc_enabled=self._grpc_enabled,
            not_ready_reason=reason,
            peers=peers,
            snapshot_index=self._snapshot_index,
        )

    def members(self) -> tuple[tuple[Member, ...], bool]:
        return tuple(self._members.values()), False

    def add_member(self, member: Member, *, voter: bool) -> Future[int]:
        with self._condition:
            self._check()
            if member.id in self._members:
                raise AlreadyExists(f"a member with the address {member.endpoint} is there already")
            self._members[member.id] = replace(member, learner=not voter)
            return self._config_change()

    def promote_member(self, identifier: int) -> Future[int]:
        with self._condition:
            self._check()
            member = self._member(identifier)
            if not member.learner:
                raise FailedPrecondition(f"id: {member.name} is a voter already")
            self._members[identifier] = replace(member, learner=False)
            return self._config_change()

    def remove_member(self, identifier: int) -> Future[int]:
        with self._condition:
            self._check()
            self._member(identifier)
            if len(self._members) == 1:
                raise FailedPrecondition("id: the last member cannot be removed")
            del self._members[identifier]
            return self._config_change()

    def transfer_leader(self, to: int = 0) -> Future[int]:
        with self._condition:
            self._check()
            target = self._member(to) if to else next((m for m in self._members.values() if m.id != self.leader), None)
            if target is None or target.learner:
                raise FailedPrecondition("to: there is no other voter")
            self.leader = target.id
            self.term += 1
        future: Future[int] = Future()
        future.set_result(target.id)
        return future

    def set_grpc(self, enabled: bool) -> None:
        self._grpc_enabled = enabled
        if self.on_grpc is not None:
            self.on_grpc(enabled)

    def stop(self) -> None:
        self.stopped.set()

    def snapshot(self) -> Future[SnapshotInfo]:
        info, _ = self.save()
        self._snapshot_index = info.index
        future: Future[SnapshotInfo] = Future()
        future.set_result(info)
        return future

    def save(self) -> tuple[SnapshotInfo, Iterator[bytes]]:
        with self.state_machine.freeze() as frozen:
            chunks = list(frozen.chunks(limits.SNAPSHOT_CHUNK_BYTES))
        digest = blake2b(b"".join(chunks), digest_size=32).digest()
        return SnapshotInfo(frozen.index, frozen.term, sum(map(len, chunks)), digest), iter(chunks)

    def log(self, last: int, *, committed: bool = False) -> Sequence[LogLine]:
        return list(self._lines)[-last:] if last else []

    def digest(self, at_index: int = 0) -> Future[tuple[int, bytes, int]]:
        future: Future[tuple[int, bytes, int]] = Future()
        with self._condition:
            if at_index > self._index:
                future.set_exception(OutOfRange(f"at_index: {at_index} is not applied yet (the last is {self._index})"))
            else:
                with self.state_machine.freeze() as frozen:
                    future.set_result((frozen.index, frozen.digest(), frozen.revision))
        return future

    def metrics(self) -> dict[str, float]:
        return {"raft_term": float(self.term), "raft_applied_index": float(self._index)}

    # --- internals

    def _check(self) -> None:
        if self._closing:
            raise Unavailable("the node is stopping")
        if self._refusal is not None:
            raise self._refusal

    def _member(self, identifier: int) -> Member:
        if not identifier:
            raise InvalidArgument("id", "is 0; expected the id of a member")
        try:
            return self._members[identifier]
        except KeyError:
            raise NotFound(f"id: {identity.format_id(identifier)} is not a member") from None

    def _config_change(self) -> Future[int]:
        self._index += 1
        self._lines.append(LogLine(self._index, self.term, "config", 32, (), True))
        self._hub.advance(self._index)
        future: Future[int] = Future()
        future.set_result(self._index)
        return future

    def _run(self) -> None:
        while True:
            with self._condition:
                if not self._has_work():
                    self._condition.wait(timeout=self._patience_s())
                if self._closing:
                    self._fail_all(Unavailable("the node is stopping"))
                    return
                self._fail_overdue()
                if self._held:
                    continue
                if not self._proposals and not self._reads:
                    continue
                batch = [
                    self._proposals.popleft() for _ in range(min(len(self._proposals), node_bounds.ENTRY_COMMANDS_MAX))
                ]
                reads = list(self._reads)
                self._reads.clear()
                done = self._apply_batch(batch) if batch else []
                point = ReadPoint(self._index, 0)
            for future, value in done:
                _complete(future, value)
            for read in reads:
                _complete(read.future, point)

    def _has_work(self) -> bool:
        return self._closing or (not self._held and bool(self._proposals or self._reads))

    def _patience_s(self) -> float | None:
        waiting = [item.deadline_s for item in self._waiting()] if self._held else []
        waiting += self._applied_deadlines
        return max(0.0, min(waiting) - time.monotonic()) if waiting else None

    def _fail_overdue(self) -> None:
        now_s = time.monotonic()
        self._applied_waits.give_up_late(now_s)
        self._applied_deadlines = [deadline_s for deadline_s in self._applied_deadlines if deadline_s > now_s]
        for item in self._waiting():
            if item.deadline_s <= now_s:
                _complete(item.future, OutcomeUnknown("the request timed out; it may still take effect"))
        self._proposals = deque(item for item in self._proposals if item.deadline_s > now_s)
        self._reads = deque(item for item in self._reads if item.deadline_s > now_s)

    def _waiting(self) -> list[_Proposal | _Read]:
        return [*self._proposals, *self._reads]

    def _fail_all(self, error: RocinanteError) -> None:
        for item in self._waiting():
            _complete(item.future, error)
        self._hub.end()

    def _apply_batch(self, batch: list[_Proposal]) -> list[tuple[Future[Outcome], Outcome | RocinanteError]]:
        results = self._apply_entry(command.pack(item.data for item in batch), [item.kind for item in batch])
        self._gateway_acked = self._gateway.seq + 1 if not self._proposals else self._gateway_acked
        if len(results) != len(batch):
            raise AssertionError(f"got {len(results)} outcomes for {len(batch)} commands")
        return [
            (item.future, result if isinstance(result, RocinanteError) else Outcome(self._index, self.term, result))
            for item, result in zip(batch, results, strict=True)
        ]

    def _apply_entry(self, data: bytes, kinds: list[Kind]) -> list[Result | RocinanteError]:
        self._index += 1
        compacted = self.state_machine.compacted_revision
        applied = self.state_machine.apply(self._index, self.term, data)
        if self.state_machine.compacted_revision != compacted:
            self._hub.nudge()
        kind = "commands" if data else "noop"
        self._applied_waits.advance(self._index)
        names = tuple(kind.name.lower() for kind in kinds)
        self._lines.append(LogLine(self._index, self.term, kind, len(data), names, True))
        if applied.events is not None:
            self._hub.publish(applied.events)
        self._hub.advance(self._index)
        return [outcome.result for outcome in applied.outcomes]


def _complete(future: Future[Outcome] | Future[ReadPoint], value: object) -> None:
    if not future.set_running_or_notify_cancel():
        return
    if isinstance(value, BaseException):
        future.set_exception(value)
    elif isinstance(value, Outcome | ReadPoint):
        future.set_result(value)  # type: ignore[arg-type]
    else:
        future.set_exception(Internal(f"unexpected outcome {value!r}"))
