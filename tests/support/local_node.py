"""A `NodeInterface` without Raft: the real state machine behind a queue and a dedicated thread.

The gRPC services, REST API, client and CLI do not depend on how a command is committed. With this node they can be
tested over real sockets in milliseconds, without processes, elections or disks. The state machine is not faked. The
`be_*` methods simulate cluster conditions (busy, slow, not ready, no leader). Consensus scenarios belong in the tests
of the real node."""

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
from rocinante.flows.timeouts import TimeoutTable
from rocinante.server.interfaces import (
    ClusterMember,
    LogEntrySummary,
    NodeStatus,
    NodeSummary,
    ObservedPeerStatus,
    ProposalOutcome,
    ReadPoint,
    SessionRequestId,
    SnapshotInfo,
)
from rocinante.server.monitoring import ClusterMonitor
from rocinante.server.monitoring.balancers import BalancerRegistry
from rocinante.server.monitoring.stats import NodeCounters
from rocinante.server.node import constants as node_constants
from rocinante.server.node.persistence.watch_dispatcher import WatchCursor
from rocinante.server.node.requests.read_index import AppliedIndexTracker
from rocinante.server.node.status import AgentRegistry
from rocinante.state import command
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from rocinante.state.command import CommandKind, CommandValue, serialize_kv_response
from rocinante.state.flow_lifetimes import UpdateLifetimes
from rocinante.state.machine import StateMachine
from rocinante.state.time_correction import TimeCorrection
from tests.support.local_links import LocalLinks
from tests.support.local_watch import LocalWatchHub

TERM = 2
LOG_LINES_MAX = 1000


class _PendingProposal(NamedTuple):
    data: bytes
    kind: CommandKind
    future: Future[ProposalOutcome]
    deadline_s: float


class _PendingRead(NamedTuple):
    future: Future[ReadPoint]
    deadline_s: float


def with_latest_cluster_version(machine: StateMachine) -> StateMachine:
    """Sets an empty state machine to the latest cluster version and returns it."""
    machine._state.cluster_version = LATEST_CLUSTER_VERSION
    machine.links.neutral_renewals = LATEST_CLUSTER_VERSION.neutral_renewals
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
        watch_events_max: int = node_constants.WATCH_HISTORY_ENTRIES_MAX,
    ) -> None:
        self.member = ClusterMember(identity.server_id(address, port), name, address, port, rest)
        self.cluster, self.datacenter = cluster, datacenter
        self.cluster_id = identity.cluster_id(cluster, datacenter)
        self.state_machine = with_latest_cluster_version(StateMachine())
        self.ingress_max = ingress_max
        self._timeouts = TimeoutTable(None)
        self.term = TERM
        self.leader = self.member.id
        self.request_timeout_s = limits.REQUEST_TIMEOUT_S
        self.links = LocalLinks()
        self.balancers = BalancerRegistry(time.monotonic)
        self.agents = AgentRegistry(time.monotonic)
        self.stopped = threading.Event()
        """Set by `stop()`, so that a test can check that a shutdown was requested."""
        self.on_grpc: Callable[[bool], None] | None = None
        """Callback for `set_grpc_enabled`, at the point where the real node enables or disables its server."""
        self.proposals = 0
        """The number of proposals that were accepted into the queue."""
        self._members: dict[int, ClusterMember] = {self.member.id: self.member}
        self.open_access = False
        self._grpc_enabled = True
        self._not_ready_reason = ""
        self._rejection: RocinanteError | None = None
        self._paused = False
        self._closing = False
        self._index = 0
        self._started_s = time.monotonic()
        self._condition = threading.Condition()
        self._proposals: deque[_PendingProposal] = deque()
        self._reads: deque[_PendingRead] = deque()
        self._log_entries: deque[LogEntrySummary] = deque(maxlen=LOG_LINES_MAX)
        self._hub = LocalWatchHub(self._notify_change)
        self._hub.entries_max = watch_events_max
        self._applied_waits = AppliedIndexTracker()
        self._applied_deadlines: list[float] = []
        self._session = SessionRequestId(self.member.id, 0)
        self._session_acked = 1
        self._snapshot_index = 0
        self._apply_entry(b"", [])
        open_command = command.encode_command(CommandKind.SESSION_OPEN, self._session.session, 0, 0, b"")
        self._apply_entry(command.pack_commands([open_command]), [CommandKind.SESSION_OPEN])
        self.monitor = ClusterMonitor(
            self, self.member.id, lambda: NodeCounters(self.state_machine.flow_records_written)
        )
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
        self._rejection = error

    def be_not_ready(self, reason: str = "replaying the log") -> None:
        self._not_ready_reason = reason
        self._rejection = Unavailable(f"not ready: {reason}")

    def be_without_leader(self) -> None:
        self.leader = 0
        self._rejection = Unavailable("no leader within the time")

    def be_slow(self) -> None:
        """Queues requests without executing them until `be_normal` is called, so the queue fills up and deadlines
        expire."""
        with self._condition:
            self._paused = True
            self._condition.notify_all()

    def be_normal(self) -> None:
        with self._condition:
            self._rejection = None
            self._not_ready_reason = ""
            self._paused = False
            self.leader = self.leader or self.member.id
            self._condition.notify_all()

    # --- NodeInterface

    @property
    def state(self) -> StateMachine:
        return self.state_machine

    def propose(
        self, kind: CommandKind, body: bytes, *, session: SessionRequestId | None = None, timeout_s: float | None = None
    ) -> Future[ProposalOutcome]:
        future: Future[ProposalOutcome] = Future()
        deadline_s = time.monotonic() + (self.request_timeout_s if timeout_s is None else timeout_s)
        with self._condition:
            self._check_available()
            if len(self._proposals) >= self.ingress_max:
                raise ResourceExhausted(f"the ingress buffer is full ({self.ingress_max} proposals)")
            if session is None and kind in (CommandKind.CLOCK, CommandKind.FLOW_EXPIRE):
                session = SessionRequestId(0, 0)
            elif session is None:
                self._session = SessionRequestId(self._session.session, self._session.seq + 1, self._session_acked)
                session = self._session
            data = command.encode_command(kind, session.session, session.seq, session.ack, body)
            self._proposals.append(_PendingProposal(data, kind, future, deadline_s))
            self.proposals += 1
            self._condition.notify_all()
        return future

    def propose_flow_writes(self, commands, *, timeout_s):
        combined: Future[ProposalOutcome] = Future()
        with self._condition:
            if len(self._proposals) + len(commands) > self.ingress_max:
                raise ResourceExhausted(f"the ingress buffer is full ({self.ingress_max} proposals)")
            proposed = [
                self.propose(kind, body, session=SessionRequestId(*request_id), timeout_s=timeout_s)
                for kind, *request_id, body in commands
            ]

        def on_done(_last):
            index = max(0 if future.exception() else future.result().index for future in proposed)
            results = [future.exception() or future.result().result for future in proposed]
            for position, (result, (_, _, seq, _, _)) in enumerate(zip(results, commands, strict=True)):
                if seq % 4 and not isinstance(result, Exception):  # a real node returns most of them encoded
                    results[position] = command.encode_outcome(result)
            combined.set_result(ProposalOutcome(index, 1, results))

        proposed[-1].add_done_callback(on_done)
        return combined

    def propose_batch(
        self, kind: CommandKind, requests: Sequence[bytes], *, timeout_s: float | None = None
    ) -> Future[ProposalOutcome]:
        """Proposes the requests individually, in order, and returns one future for all results."""
        batch_future: Future[ProposalOutcome] = Future()
        with self._condition:
            if len(self._proposals) + len(requests) > self.ingress_max:
                raise ResourceExhausted(f"the ingress buffer is full ({self.ingress_max} proposals)")
            proposed = [self.propose(kind, request, timeout_s=timeout_s) for request in requests]

        def on_done(_last: Future[ProposalOutcome]) -> None:
            if error := next((future.exception() for future in proposed if future.exception()), None):
                batch_future.set_exception(error)
            else:
                last = proposed[-1].result()
                results: Any = [future.result().result for future in proposed]
                batch_future.set_result(last._replace(result=list(map(serialize_kv_response, results))))

        proposed[-1].add_done_callback(on_done)
        return batch_future

    is_time_known = True

    def check_time_known(self) -> None:
        """Does nothing, because this node's time is the wall clock."""

    def time_correction(self) -> TimeCorrection:
        return TimeCorrection(self.state.time_corrections, self.now_ms(), time.time_ns() // 1_000_000)

    def now_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def collect_flow_timeouts(self, batch: Buffer) -> UpdateLifetimes:
        return UpdateLifetimes.for_batch(batch, self._timeouts)

    def prepare_flows(self, batch: Buffer) -> Buffer:
        """Prepares a flow batch as with `flows.timeouts: off`, so that tests read back the records that they wrote."""
        return self._timeouts.fill_times(batch, self.now_ms())

    def read(self, *, linearizable: bool = True, timeout_s: float | None = None) -> Future[ReadPoint]:
        future: Future[ReadPoint] = Future()
        if not linearizable:
            future.set_result(ReadPoint(self._index, 0))
            return future
        deadline_s = time.monotonic() + (self.request_timeout_s if timeout_s is None else timeout_s)
        with self._condition:
            self._check_available()
            if len(self._reads) >= node_constants.INGRESS_READS_MAX:
                raise ResourceExhausted("the read buffer is full")
            self._reads.append(_PendingRead(future, deadline_s))
            self._condition.notify_all()
        return future

    def wait_applied(self, index: int, *, timeout_s: float | None = None) -> Future[ReadPoint]:
        deadline_s = time.monotonic() + (self.request_timeout_s if timeout_s is None else timeout_s)
        with self._condition:
            self._check_available()
            self._applied_deadlines.append(deadline_s)
            self._condition.notify_all()
            return self._applied_waits.wait(index, deadline_s)

    def watch(self, from_index: int = 0) -> WatchCursor:
        if self._not_ready_reason:
            raise Unavailable(f"not ready: {self._not_ready_reason}")
        return self._hub.watch(from_index, self._index)

    def clear_watch_history(self) -> None:
        """Discards the watch history, as a restart does. Open watches end, and new ones cannot start before the current
        index."""
        with self._condition:
            self._hub.reset(self._index)

    def _notify_change(self) -> None:
        with self._condition:
            self._condition.notify_all()

    def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Waits for a condition that depends on proposals or watches. Returns whether it was met in time."""
        with self._condition:
            return self._condition.wait_for(condition, timeout_s)

    @property
    def watchers(self) -> int:
        return self._hub.watcher_count

    @property
    def watch_events_max(self) -> int:
        """The maximum number of entries in the watch history."""
        return self._hub.entries_max

    @watch_events_max.setter
    def watch_events_max(self, entries: int) -> None:
        self._hub.entries_max = entries

    def summary(self) -> NodeSummary:
        status = self.status()
        leader = status.leader_member()
        return NodeSummary(
            *(getattr(status, name) for name in NodeSummary._fields[:-1]), leader.endpoint if leader else ""
        )

    def status(self) -> NodeStatus:
        role = "not_ready" if self._not_ready_reason or not self._grpc_enabled else "follower"
        if role == "follower" and self.leader == self.member.id:
            role = "leader"
        reason = self._not_ready_reason or ("" if self._grpc_enabled else "gRPC is switched off")
        peers = tuple(
            ObservedPeerStatus(
                member, connected=True, heard_ms=3, state="replicate", match=self._index, role="follower"
            )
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
            flows=self.state_machine.count_visible_flows(),
            storage="memory",
            open_access=self.open_access,
            cluster=self.cluster,
            datacenter=self.datacenter,
            cluster_id=self.cluster_id,
            uptime_ms=int((time.monotonic() - self._started_s) * 1000),
            grpc_enabled=self._grpc_enabled,
            not_ready_reason=reason,
            peers=peers,
            snapshot_index=self._snapshot_index,
        )

    def members(self) -> tuple[tuple[ClusterMember, ...], bool]:
        return tuple(self._members.values()), False

    def add_member(self, member: ClusterMember, *, voter: bool) -> Future[int]:
        with self._condition:
            self._check_available()
            if member.id in self._members:
                raise AlreadyExists(f"a member with the address {member.endpoint} is there already")
            self._members[member.id] = replace(member, learner=not voter)
            return self._commit_config_change()

    def promote_member(self, member_id: int) -> Future[int]:
        with self._condition:
            self._check_available()
            member = self._get_member(member_id)
            if not member.learner:
                raise FailedPrecondition(f"id: {member.name} is a voter already")
            self._members[member_id] = replace(member, learner=False)
            return self._commit_config_change()

    def remove_member(self, member_id: int) -> Future[int]:
        with self._condition:
            self._check_available()
            self._get_member(member_id)
            if len(self._members) == 1:
                raise FailedPrecondition("id: the last member cannot be removed")
            del self._members[member_id]
            return self._commit_config_change()

    def finalize_upgrade(self) -> Future[int]:
        raise FailedPrecondition("cannot finalize the upgrade: the cluster version of a local node is fixed")

    def transfer_leader(self, to: int = 0) -> Future[int]:
        with self._condition:
            self._check_available()
            target = (
                self._get_member(to) if to else next((m for m in self._members.values() if m.id != self.leader), None)
            )
            if target is None or target.learner:
                raise FailedPrecondition("to: there is no other voter")
            self.leader = target.id
            self.term += 1
        future: Future[int] = Future()
        future.set_result(target.id)
        return future

    def set_grpc_enabled(self, enabled: bool) -> None:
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

    def log(self, last: int, *, committed: bool = False) -> Sequence[LogEntrySummary]:
        return list(self._log_entries)[-last:] if last else []

    def state_digest(self, at_index: int = 0) -> Future[tuple[int, bytes, int]]:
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

    def _check_available(self) -> None:
        if self._closing:
            raise Unavailable("the node is stopping")
        if self._rejection is not None:
            raise self._rejection

    def _get_member(self, identifier: int) -> ClusterMember:
        if not identifier:
            raise InvalidArgument("id", "is 0; expected the id of a member")
        try:
            return self._members[identifier]
        except KeyError:
            raise NotFound(f"id: {identity.format_id(identifier)} is not a member") from None

    def _commit_config_change(self) -> Future[int]:
        self._index += 1
        self.state_machine.apply(self._index, self.term, b"")  # a node publishes only what it has applied
        self._log_entries.append(LogEntrySummary(self._index, self.term, "config", 32, (), True))
        self._hub.advance_published_index(self._index)
        future: Future[int] = Future()
        future.set_result(self._index)
        return future

    def _run(self) -> None:
        while True:
            with self._condition:
                if not self._has_work():
                    self._condition.wait(timeout=self._next_timeout_s())
                if self._closing:
                    self._fail_all(Unavailable("the node is stopping"))
                    return
                self._fail_expired_requests()
                if self._paused:
                    continue
                if not self._proposals and not self._reads:
                    continue
                batch = [
                    self._proposals.popleft()
                    for _ in range(min(len(self._proposals), node_constants.ENTRY_COMMANDS_MAX))
                ]
                reads = list(self._reads)
                self._reads.clear()
                results = self._apply_batch(batch) if batch else []
                point = ReadPoint(self._index, 0)
            for future, value in results:
                _resolve_future(future, value)
            for read in reads:
                _resolve_future(read.future, point)

    def _has_work(self) -> bool:
        return self._closing or (not self._paused and bool(self._proposals or self._reads))

    def _next_timeout_s(self) -> float | None:
        deadlines = [item.deadline_s for item in self._pending_requests()] if self._paused else []
        deadlines += self._applied_deadlines
        return max(0.0, min(deadlines) - time.monotonic()) if deadlines else None

    def _fail_expired_requests(self) -> None:
        now_s = time.monotonic()
        self._applied_waits.fail_expired(now_s)
        self._applied_deadlines = [deadline_s for deadline_s in self._applied_deadlines if deadline_s > now_s]
        for item in self._pending_requests():
            if item.deadline_s <= now_s:
                _resolve_future(item.future, OutcomeUnknown("the request timed out; it may still take effect"))
        self._proposals = deque(item for item in self._proposals if item.deadline_s > now_s)
        self._reads = deque(item for item in self._reads if item.deadline_s > now_s)

    def _pending_requests(self) -> list[_PendingProposal | _PendingRead]:
        return [*self._proposals, *self._reads]

    def _fail_all(self, error: RocinanteError) -> None:
        for item in self._pending_requests():
            _resolve_future(item.future, error)
        self._hub.terminate_watches()

    def _apply_batch(
        self, batch: list[_PendingProposal]
    ) -> list[tuple[Future[ProposalOutcome], ProposalOutcome | RocinanteError]]:
        results = self._apply_entry(command.pack_commands(item.data for item in batch), [item.kind for item in batch])
        self._session_acked = self._session.seq + 1 if not self._proposals else self._session_acked
        if len(results) != len(batch):
            raise AssertionError(f"got {len(results)} outcomes for {len(batch)} commands")
        return [
            (
                item.future,
                result if isinstance(result, RocinanteError) else ProposalOutcome(self._index, self.term, result),
            )
            for item, result in zip(batch, results, strict=True)
        ]

    def _apply_entry(self, data: bytes, kinds: list[CommandKind]) -> list[CommandValue | RocinanteError]:
        self._index += 1
        compacted = self.state_machine.compacted_revision
        applied = self.state_machine.apply(self._index, self.term, data)
        if self.state_machine.compacted_revision != compacted:
            self._hub.wake_all()
        kind = "commands" if data else "noop"
        self._applied_waits.advance(self._index)
        names = tuple(kind.name.lower() for kind in kinds)
        self._log_entries.append(LogEntrySummary(self._index, self.term, kind, len(data), names, True))
        if applied.events is not None:
            self._hub.publish(applied.events)
        self._hub.advance_published_index(self._index)
        return [outcome.result for outcome in applied.outcomes]


def _resolve_future(future: Future[ProposalOutcome] | Future[ReadPoint], value: object) -> None:
    if not future.set_running_or_notify_cancel():
        return
    if isinstance(value, BaseException):
        future.set_exception(value)
    elif isinstance(value, ProposalOutcome | ReadPoint):
        future.set_result(value)  # type: ignore[arg-type]
    else:
        future.set_exception(Internal(f"unexpected outcome {value!r}"))
