"""Safety invariants that are checked after each event, on the host where it ran.

There is at most one leader per term. The term, commit index and applied index never decrease. A committed entry stays
at the same index on all nodes and in the log of every later leader. It is durable on a majority (of both halves in a
joint configuration) by the time it is reported as committed. Further checks are in `invariants.py` (membership, log
matching, durability) and `state_invariants.py` (state machines, sessions, keys and flows)."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

from rocinante.raft.types import EntryKind, MembershipConfig, Message, RaftEntry, RaftRole
from tests.sim.cluster.invariants import DurabilityInvariants, LogMatchingInvariant, MembershipInvariants
from tests.sim.cluster.state_invariants import StateInvariants
from tests.sim.scheduler import Scheduler, SimulationFailure

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

BOOTSTRAP_INDEX: Final = 1


class CommittedEntry(NamedTuple):
    term: int
    commit_term: int
    """Term of the first node that was observed to have committed the entry."""


STALLED_ELECTIONS_MAX: Final = 3
"""Number of election timeouts for which a leader may wait for a stalled disk: two allowed by the Raft core, plus one
for late ticks."""
EVENT_GAP_S_MAX: Final = 0.1
"""A longer gap between two events of a waiting leader is a process pause, and does not count as waiting."""


class Oracle:
    """Observes all nodes of a cluster and raises `SimulationFailure` when an invariant is violated."""

    def __init__(self, scheduler: Scheduler, config: MembershipConfig) -> None:
        self.scheduler = scheduler
        self.hosts: dict[int, Host] = {}
        self.committed: dict[int, CommittedEntry] = {}
        self.commit_max = BOOTSTRAP_INDEX
        self.check_cluster_time: Callable[[Host], None] = lambda _host: None
        self.wall_offset_ns_max = 0
        """The furthest that the wall clock of a running host has been set ahead."""
        self.wiped = False
        """Whether a node has lost acknowledged entries. After that, committed entries need not be on a majority of
        disks."""
        self.log_matching = LogMatchingInvariant(self)
        self.durability = DurabilityInvariants(self)
        self.membership = MembershipInvariants(self, config)
        self.states = StateInvariants(self)
        self._leaders: dict[int, int] = {}

    def fail(self, message: str) -> None:
        raise SimulationFailure(message)

    # --- after each event

    def check(self, host: Host) -> None:
        if not host.up:
            return
        core = host.core
        commit, term, applied = core.log.commit, core.term, host.node.replica.apply_worker.applied
        observed = host.observed
        if term < observed.term or commit < observed.commit or applied < observed.applied:
            self.fail(
                f"{host.name} regressed: term {observed.term} to {term}, commit {observed.commit} to {commit}, "
                f"applied {observed.applied} to {applied}"
            )
        if applied > commit:
            self.fail(f"{host.name} applied index {applied}, but its commit index is only {commit}")
        observed.term, observed.applied = term, applied
        if core.role is RaftRole.LEADER and self._leaders.get(term) != core.id:
            self._check_new_leader(host)
        if commit > observed.commit:
            self.check_new_commits(host)
        observed.config = core.config
        self._check_stalled_disk(host)
        self.wall_offset_ns_max = max(self.wall_offset_ns_max, host.wall_offset_ns)
        self.check_cluster_time(host)

    def _check_stalled_disk(self, host: Host) -> None:
        """Checks that a node with a stalled disk neither remains the leader nor campaigns."""
        core, observed, wal_writer = host.core, host.observed, host.node.replica.wal_writer
        elapsed_s, observed.at_s = min(self.scheduler.now - observed.at_s, EVENT_GAP_S_MAX), self.scheduler.now
        previous_work, observed.disk_work = observed.disk_work, wal_writer.batches_written + wal_writer.tasks_completed
        is_waiting = (
            core.role is RaftRole.LEADER
            and core.log.persisted < core.log.commit
            and previous_work == observed.disk_work
        )
        observed.disk_wait_s = observed.disk_wait_s + elapsed_s if is_waiting else 0.0
        if observed.disk_wait_s > STALLED_ELECTIONS_MAX * host.config.timers.election_ms / 1000:
            self.fail(f"{host.name} is still the leader after its disk stalled for {observed.disk_wait_s:.1f} s")
        if core.disk_stalled and core.role in (RaftRole.PRE_CANDIDATE, RaftRole.CANDIDATE):
            self.fail(f"{host.name} campaigns while its disk is stalled")
        if core.disk_stalled and not observed.disk_stalled:
            self.scheduler.count("leaders with a stalled disk")
        observed.disk_stalled = core.disk_stalled

    def _check_new_leader(self, host: Host) -> None:
        core = host.core
        if core.term in self._leaders:
            self.fail(f"two leaders in term {core.term}: {core.id:x} and {self._leaders[core.term]:x}")
        self._leaders[core.term] = core.id
        self.scheduler.count("elections won")
        self.scheduler.record_trace(f"leads in term {core.term}, log {core.log.first_index}..{core.log.last_index}")
        if any(other.is_leader for other in self.hosts.values() if other is not host):
            self.scheduler.count("concurrent leaders in different terms")
        for index in range(core.log.first_index, self.commit_max + 1):
            committed = self.committed.get(index)
            if committed is None or committed.commit_term >= core.term:
                continue
            if index > core.log.last_index or core.log.term(index) != committed.term:
                self.fail(
                    f"{host.name} became the leader in term {core.term} without committed entry {index}: {committed}"
                )

    def check_new_commits(self, host: Host) -> None:
        """Checks the entries that this node has committed since the last check."""
        core = host.core
        log, observed = core.log, host.observed
        for index in range(max(observed.commit + 1, log.first_index), log.commit + 1):
            entry = log.entry(index)
            committed = self.committed.get(index)
            if committed is None:
                self.committed[index] = CommittedEntry(entry.term, core.term)
                self.commit_max = max(self.commit_max, index)
                if core.role is RaftRole.LEADER and core.config == observed.config and not self.wiped:
                    self._check_durable_on_majority(host, entry)
                if entry.kind is EntryKind.CONFIG:
                    self.membership.check_committed_change(entry)
            elif committed.term != entry.term:
                self.fail(
                    f"{host.name} committed entry {index} with term {entry.term}, "
                    f"but it was already committed as {committed}"
                )
        observed.commit = log.commit

    def _check_durable_on_majority(self, host: Host, entry: RaftEntry) -> None:
        config = host.core.config
        for voters in (config.voters, config.voters_outgoing):
            holders = [voter for voter in voters if self.hosts[voter].storage.files.is_durable(entry.index, entry.term)]
            if voters and 2 * len(holders) <= len(voters):
                names = sorted(self.hosts[voter].name for voter in holders)
                self.fail(
                    f"{host.name} committed entry {entry.index} of term {entry.term}, but it is durable only on {names}"
                )
        if config.joint:
            self.scheduler.count("commits in a joint configuration")

    def on_message_sent(self, host: Host, message: Message) -> None:
        self.durability.check_sent_message(host, message)
