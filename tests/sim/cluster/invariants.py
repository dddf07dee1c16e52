"""Raft invariants for membership changes, log matching and durability. The checks do not reuse the logic of the Raft
core."""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from rocinante.raft.membership import decode_config
from rocinante.raft.types import NONE, EntryKind, HardState, MembershipConfig, Message, MessageType, RaftEntry
from tests.sim.cluster.disk import SimWalWriter

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host
    from tests.sim.cluster.oracle import Oracle


class MembershipInvariants:
    """Checks the invariants of membership changes (Raft dissertation, chapter 4).

    A committed change alters at most one voter, enters a joint configuration whose outgoing half is the previous voter
    set, or leaves a joint configuration. There is always at least one voter, no node is both a voter and a learner, and
    at most one change is uncommitted at a time."""

    def __init__(self, oracle: Oracle, config: MembershipConfig) -> None:
        self._oracle = oracle
        self._indexes = [1]
        self._configs = [config]
        """The committed configurations. `_indexes` holds the index at which each takes effect."""
        self.all_time_members = set(config.members)
        """IDs of all nodes that have ever been members."""

    @property
    def config(self) -> MembershipConfig:
        return self._configs[-1]

    @property
    def index(self) -> int:
        """Index of the last committed membership change."""
        return self._indexes[-1]

    def configs_since(self, index: int) -> list[MembershipConfig]:
        """Returns the configurations that were in effect at or after `index`."""
        return self._configs[bisect_right(self._indexes, index) - 1 :]

    def check_pending_changes(self, host: Host) -> None:
        """Checks that the host's log has at most one uncommitted membership change after an append."""
        log = host.core.log
        pending = [index for index in log.config_indexes if index > self._oracle.commit_max]
        if len(pending) > 1:
            self._oracle.fail(f"{host.name} has several uncommitted membership changes, at indexes {pending}")

    def check_committed_change(self, entry: RaftEntry) -> None:
        config, previous = decode_config(entry.data), self.config
        if config is None:
            self._oracle.fail(
                f"the membership change at index {entry.index} does not contain the resulting configuration"
            )
            return
        if violation := _find_violation(previous, config):
            self._oracle.fail(f"the membership change at index {entry.index} {violation}: {previous} to {config}")
        self.all_time_members |= config.members
        self._indexes.append(entry.index)
        self._configs.append(config)


def _find_violation(previous: MembershipConfig, config: MembershipConfig) -> str:
    if not config.voters:
        return "leaves no voters"
    if config.learners & (config.voters | config.voters_outgoing):
        return "makes a node both a voter and a learner"
    if previous.joint:
        leaves_joint = not config.joint and config.voters == previous.voters
        return (
            ""
            if leaves_joint and config.learners == previous.learners | previous.learners_next
            else "does not correctly leave the joint configuration"
        )
    if config.joint:
        return (
            ""
            if config.voters_outgoing == previous.voters
            else "has outgoing voters that differ from the previous voters"
        )
    return "changes several voters without a joint configuration" if len(config.voters ^ previous.voters) > 1 else ""


class _EntryRecord(NamedTuple):
    previous_term: int
    """0 if unknown because the previous entry is compacted."""
    kind: EntryKind
    data: bytes


class LogMatchingInvariant:
    """Checks the Log Matching property (Raft paper, figure 3): entries with the same index and term are identical, and
    so are all preceding entries.

    Entries are checked as they are appended. If an index and term always identify the same bytes and the same previous
    term, the property follows by induction."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self._entries_by_position: dict[tuple[int, int], _EntryRecord] = {}
        self.changes: list[RaftEntry] = []
        """Every membership change that has ever appeared in any log."""

    def changes_after(self, index: int) -> list[RaftEntry]:
        """Returns the membership changes after `index` in any log, which may still be committed."""
        return [entry for entry in self.changes if entry.index > index]

    def check_appended_entries(self, host: Host, entries: Sequence[RaftEntry]) -> None:
        """Checks consecutive entries that were just appended to the host's log."""
        previous = host.core.log.term(entries[0].index - 1)
        entries_by_position = self._entries_by_position
        for entry in entries:
            key = (entry.index, entry.term)
            known = entries_by_position.get(key)
            if known is None:
                entries_by_position[key] = _EntryRecord(previous, entry.kind, entry.data)
                if entry.kind is EntryKind.CONFIG:
                    self.changes.append(entry)
            else:
                if known.data != entry.data or known.kind != entry.kind:
                    self._oracle.fail(
                        f"{host.name} has different content than other nodes in entry {entry.index} of term "
                        f"{entry.term}"
                    )
                if known.previous_term != previous and previous:
                    if known.previous_term:
                        self._oracle.fail(
                            f"{host.name} has term {previous} before entry {entry.index} of term {entry.term}, "
                            f"but other nodes have term {known.previous_term}"
                        )
                    entries_by_position[key] = known._replace(previous_term=previous)
            previous = entry.term
            if entry.kind is EntryKind.CONFIG:
                self._oracle.membership.check_pending_changes(host)


@dataclass(slots=True)
class ShutdownState:
    """The state that a node knew to be durable when its process exited. Its next start must recover all of it."""

    hard: HardState
    persisted: int
    persisted_term: int
    is_flushed: bool
    """Whether no other write was pending, in which case the recovered log must match exactly."""


class DurabilityInvariants:
    """Checks that a node persists its votes and acknowledged entries, and recovers them after a restart.

    A node votes at most once per term, even across crashes and wipes. A vote or acknowledgment is sent only after it is
    durable. After a restart, the term, vote, commit index and log are at least what had been reported as durable."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self._votes: dict[tuple[int, int], int] = {}

    def check_sent_message(self, host: Host, message: Message) -> None:
        kind = message.type
        if kind is MessageType.APPEND_RESPONSE:
            if not message.reject and message.log_index > 1:
                self._check_acknowledgment(host, message)
        elif kind is MessageType.VOTE:
            self._check_vote(host, message, host.id)
        elif kind is MessageType.VOTE_RESPONSE and not message.reject:
            self._check_vote(host, message, message.to)

    def _check_acknowledgment(self, host: Host, message: Message) -> None:
        """Checks that an acknowledged entry is durable, unless a later leader has overwritten it.

        One write can contain both the entry and its replacement, and the response to the former leader is sent after
        that write. The former leader cannot use it. A follower that had voted for the later leader would not have
        accepted the entry. A follower that had the entry when it voted elected a leader that also has it (Raft paper,
        section 5.4.1), and so has not lost it. No member of the later leader's quorum therefore sends such a response,
        and without them the entry has no majority."""
        files = host.storage.files
        if not files.is_durable(message.log_index) and files.hard_state().term <= message.term:
            self._oracle.fail(
                f"{host.name} acknowledged entry {message.log_index} in term {message.term} before it was durable"
            )

    def _check_vote(self, host: Host, message: Message, candidate: int) -> None:
        first_vote = self._votes.setdefault((host.id, message.term), candidate)
        if first_vote != candidate:
            self._oracle.fail(f"{host.name} voted twice in term {message.term}: for {first_vote:x} and {candidate:x}")
        durable = host.storage.files.hard_state()
        if durable.term < message.term or (durable.term == message.term and durable.vote != candidate):
            self._oracle.fail(
                f"{host.name} voted for {candidate:x} in term {message.term}, but its durable state is {durable}"
            )

    # --- restarts

    def record_shutdown(self, host: Host, *, failed: bool = False) -> None:
        """Records the durable state of a node whose process exits. `failed` means that a write failed, so any part of
        it may be on disk."""
        core = host.core
        log, disk = core.log, host.node.replica.wal_writer
        assert isinstance(disk, SimWalWriter)
        is_flushed = not failed and not disk.queue_length
        host.shutdown_state = ShutdownState(core.durable_state, log.persisted, log.term(log.persisted), is_flushed)

    def check_recovered_state(self, host: Host) -> None:
        """Checks that a restarted node has recovered everything that was durable when it exited."""
        previous, core = host.shutdown_state, host.core
        if previous is None:
            return
        log, hard = core.log, HardState(core.term, core.vote, core.log.commit)
        if hard.term < previous.hard.term or hard.commit < previous.hard.commit:
            self._oracle.fail(f"the hard state of {host.name} regressed after a restart: {previous.hard} to {hard}")
        if hard.term == previous.hard.term and previous.hard.vote not in (NONE, hard.vote):
            self._oracle.fail(f"{host.name} lost its vote after a restart: {previous.hard} to {hard}")
        if previous.is_flushed and log.last_index < previous.persisted:
            self._oracle.fail(
                f"{host.name} lost entries after a restart: last index {previous.persisted} to {log.last_index}"
            )
        if (
            previous.is_flushed
            and previous.persisted >= log.min_match_index
            and log.term(previous.persisted) != previous.persisted_term
        ):
            self._oracle.fail(f"{host.name} has a different term for entry {previous.persisted} after a restart")
