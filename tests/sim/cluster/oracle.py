"""Safety invariants that are checked after each event, on the host where it ran.

There is at most one leader per term. The term, commit index and applied index never decrease. A committed entry stays
at the same index on all nodes and in the log of every later leader. It is durable on a majority (of both halves in a
joint configuration) by the time it is reported as committed. Further checks are in `invariants.py` (membership, log
matching, durability) and `state_invariants.py` (state machines, sessions, keys and flows)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from rocinante.raft.types import Config, Entry, EntryKind, Message, Role
from tests.sim.cluster.invariants import LogMatching, MembershipRules, Promises
from tests.sim.cluster.state_invariants import StateRules
from tests.sim.scheduler import SimulationFailure, World

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

BOOTSTRAP_INDEX: Final = 1


class CommittedEntry(NamedTuple):
    term: int
    in_term: int
    """Term of the first node that was observed to have committed the entry."""


STALLED_ELECTIONS_MAX: Final = 3
"""Number of election timeouts for which a leader may wait for a stalled disk: two allowed by the Raft core, plus one
for late ticks."""
EVENT_GAP_S_MAX: Final = 0.1
"""A longer gap between two events of a waiting leader is a process pause, and does not count as waiting."""


class Oracle:
    """Observes all nodes of a cluster and raises `SimulationFailure` when an invariant is violated."""

    def __init__(self, world: World, config: Config) -> None:
        self.world = world
        self.hosts: dict[int, Host] = {}
        self.committed: dict[int, CommittedEntry] = {}
        self.commit_max = BOOTSTRAP_INDEX
        self.wiped = False
        """Whether a node has lost acknowledged entries. After that, committed entries need not be on a majority of
        disks."""
        self.matching = LogMatching(self)
        self.promises = Promises(self)
        self.rules = MembershipRules(self, config)
        self.states = StateRules(self)
        self._leaders: dict[int, int] = {}

    def fail(self, what: str) -> None:
        raise SimulationFailure(what)

    # --- after each event

    def check(self, host: Host) -> None:
        if not host.up:
            return
        core = host.core
        commit, term, applied = core.log.commit, core.term, host.node.replica.apply.applied
        seen = host.seen
        if term < seen.term or commit < seen.commit or applied < seen.applied:
            self.fail(
                f"{host.name} regressed: term {seen.term} to {term}, commit {seen.commit} to {commit}, applied {seen.applied} to {applied}"
            )
        if applied > commit:
            self.fail(f"{host.name} applied index {applied}, but its commit index is only {commit}")
        seen.term, seen.applied = term, applied
        if core.role is Role.LEADER and self._leaders.get(term) != core.id:
            self._led(host)
        if commit > seen.commit:
            self.commits(host)
        seen.config = core.config
        self._check_disk(host)

    def _check_disk(self, host: Host) -> None:
        """Checks that a node with a stalled disk neither remains the leader nor campaigns."""
        core, seen, disk = host.core, host.seen, host.node.replica.disk
        passed_s, seen.at_s = min(self.world.now - seen.at_s, EVENT_GAP_S_MAX), self.world.now
        before, seen.disk_work = seen.disk_work, disk.readys + disk.tasks
        is_waiting = core.role is Role.LEADER and core.log.persisted < core.log.commit and before == seen.disk_work
        seen.disk_wait_s = seen.disk_wait_s + passed_s if is_waiting else 0.0
        if seen.disk_wait_s > STALLED_ELECTIONS_MAX * host.config.timers.election_ms / 1000:
            self.fail(f"{host.name} is still the leader after its disk stalled for {seen.disk_wait_s:.1f} s")
        if core.disk_stalled and core.role in (Role.PRE_CANDIDATE, Role.CANDIDATE):
            self.fail(f"{host.name} campaigns while its disk is stalled")
        if core.disk_stalled and not seen.disk_stalled:
            self.world.count("leaders with a stalled disk")
        seen.disk_stalled = core.disk_stalled

    def _led(self, host: Host) -> None:
        core = host.core
        if core.term in self._leaders:
            self.fail(f"two leaders in term {core.term}: {core.id:x} and {self._leaders[core.term]:x}")
        self._leaders[core.term] = core.id
        self.world.count("elections won")
        self.world.note(f"leads in term {core.term}, log {core.log.first_index}..{core.log.last_index}")
        if any(other.leads for other in self.hosts.values() if other is not host):
            self.world.count("concurrent leaders in different terms")
        for index in range(core.log.first_index, self.commit_max + 1):
            known = self.committed.get(index)
            if known is None or known.in_term >= core.term:
                continue
            if index > core.log.last_index or core.log.term(index) != known.term:
                self.fail(f"{host.name} became the leader in term {core.term} without committed entry {index}: {known}")

    def commits(self, host: Host) -> None:
        """Checks the entries that this node has committed since the last check."""
        core = host.core
        log, seen = core.log, host.seen
        for index in range(max(seen.commit + 1, log.first_index), log.commit + 1):
            entry = log.entry(index)
            known = self.committed.get(index)
            if known is None:
                self.committed[index] = CommittedEntry(entry.term, core.term)
                self.commit_max = max(self.commit_max, index)
                if core.role is Role.LEADER and core.config == seen.config and not self.wiped:
                    self._durable(host, entry)
                if entry.kind is EntryKind.CONFIG:
                    self.rules.committed(entry)
            elif known.term != entry.term:
                self.fail(f"{host.name} committed entry {index} with term {entry.term}, but it was already committed as {known}")
        seen.commit = log.commit

    def _durable(self, host: Host, entry: Entry) -> None:
        config = host.core.config
        for voters in (config.voters, config.voters_outgoing):
            held = [voter for voter in voters if self.hosts[voter].storage.files.holds(entry.index, entry.term)]
            if voters and 2 * len(held) <= len(voters):
                names = sorted(self.hosts[voter].name for voter in held)
                self.fail(
                    f"{host.name} committed entry {entry.index} of term {entry.term}, but it is durable only on {names}"
                )
        if config.joint:
            self.world.count("commits in a joint configuration")

    def sent(self, host: Host, message: Message) -> None:
        self.promises.sent(host, message)
