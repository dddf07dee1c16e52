"""Raft invariants for membership changes, log matching and durability. The checks do not reuse the logic of the Raft
core."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from rocinante.raft.membership import decode_config
from rocinante.raft.types import NONE, Config, Entry, EntryKind, HardState, Message, MessageType
from tests.sim.cluster.disk import SimDisk

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host
    from tests.sim.cluster.oracle import Oracle


class MembershipRules:
    """Checks the invariants of membership changes (Raft dissertation, chapter 4).

    A committed change alters at most one voter, enters a joint configuration whose outgoing half is the previous voter
    set, or leaves a joint configuration. There is always at least one voter, no node is both a voter and a learner, and
    at most one change is uncommitted at a time."""

    def __init__(self, oracle: Oracle, config: Config) -> None:
        self._oracle = oracle
        self._indexes = [1]
        self._configs = [config]
        """The committed configurations. `_indexes` holds the index at which each takes effect."""
        self.ever = set(config.members)
        """IDs of all nodes that have ever been members."""

    @property
    def config(self) -> Config:
        return self._configs[-1]

    @property
    def index(self) -> int:
        """Index of the last committed membership change."""
        return self._indexes[-1]

    def since(self, index: int) -> list[Config]:
        """Returns the configurations that were in effect at or after `index`."""
        return self._configs[bisect_right(self._indexes, index) - 1 :]

    def appended(self, host: Host) -> None:
        """Checks that the host's log has at most one uncommitted membership change after an append."""
        log = host.core.log
        pending = [index for index in log.config_indexes if index > self._oracle.commit_max]
        if len(pending) > 1:
            self._oracle.fail(f"{host.name} has several uncommitted membership changes, at indexes {pending}")

    def committed(self, entry: Entry) -> None:
        config, before = decode_config(entry.data), self.config
        if config is None:
            self._oracle.fail(f"the membership change at index {entry.index} does not contain the resulting configuration")
            return
        if wrong := _wrong(before, config):
            self._oracle.fail(f"the membership change at index {entry.index} {wrong}: {before} to {config}")
        self.ever |= config.members
        self._indexes.append(entry.index)
        self._configs.append(config)


def _wrong(before: Config, config: Config) -> str:
    if not config.voters:
        return "leaves no voters"
    if config.learners & (config.voters | config.voters_outgoing):
        return "makes a node both a voter and a learner"
    if before.joint:
        ends = not config.joint and config.voters == before.voters
        return (
            "" if ends and config.learners == before.learners | before.learners_next else "does not correctly leave the joint configuration"
        )
    if config.joint:
        return "" if config.voters_outgoing == before.voters else "has outgoing voters that differ from the previous voters"
    return "changes several voters without a joint configuration" if len(config.voters ^ before.voters) > 1 else ""


class _Place(NamedTuple):
    previous_term: int
    """0 if unknown because the previous entry is compacted."""
    kind: EntryKind
    data: bytes


class LogMatching:
    """Checks the Log Matching property (Raft paper, figure 3): entries with the same index and term are identical, and
    so are all preceding entries.

    Entries are checked as they are appended. If an index and term always identify the same bytes and the same previous
    term, the property follows by induction."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self._places: dict[tuple[int, int], _Place] = {}
        self.changes: list[Entry] = []
        """Every membership change that has ever appeared in any log."""

    def pending(self, index: int) -> list[Entry]:
        """Returns the membership changes after `index` in any log, which may still be committed."""
        return [entry for entry in self.changes if entry.index > index]

    def stored(self, host: Host, entries: Sequence[Entry]) -> None:
        """Checks consecutive entries that were just appended to the host's log."""
        previous = host.core.log.term(entries[0].index - 1)
        places = self._places
        for entry in entries:
            key = (entry.index, entry.term)
            known = places.get(key)
            if known is None:
                places[key] = _Place(previous, entry.kind, entry.data)
                if entry.kind is EntryKind.CONFIG:
                    self.changes.append(entry)
            else:
                if known.data != entry.data or known.kind != entry.kind:
                    self._oracle.fail(f"{host.name} has different content than other nodes in entry {entry.index} of term {entry.term}")
                if known.previous_term != previous and previous:
                    if known.previous_term:
                        self._oracle.fail(
                            f"{host.name} has term {previous} before entry {entry.index} of term {entry.term}, but other nodes have term {known.previous_term}"
                        )
                    places[key] = known._replace(previous_term=previous)
            previous = entry.term
            if entry.kind is EntryKind.CONFIG:
                self._oracle.rules.appended(host)


@dataclass(slots=True)
class LastLife:
    """The state that a node knew to be durable when its process exited. Its next start must recover all of it."""

    hard: HardState
    persisted: int
    persisted_term: int
    settled: bool
    """Whether no other write was pending, in which case the recovered log must match exactly."""


class Promises:
    """Checks that a node persists its votes and acknowledged entries, and recovers them after a restart.

    A node votes at most once per term, even across crashes and wipes. A vote or acknowledgment is sent only after it is
    durable. After a restart, the term, vote, commit index and log are at least what had been reported as durable."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self._votes: dict[tuple[int, int], int] = {}

    def sent(self, host: Host, message: Message) -> None:
        kind = message.type
        if kind is MessageType.APPEND_RESPONSE:
            if not message.reject and message.log_index > 1:
                self._acknowledged(host, message)
        elif kind is MessageType.VOTE:
            self._voted(host, message, host.id)
        elif kind is MessageType.VOTE_RESPONSE and not message.reject:
            self._voted(host, message, message.to)

    def _acknowledged(self, host: Host, message: Message) -> None:
        """Checks that an acknowledged entry is durable, unless a later leader has overwritten it.

        One write can contain both the entry and its replacement, and the response to the former leader is sent after
        that write. The former leader cannot use it. A follower that had voted for the later leader would not have
        accepted the entry. A follower that had the entry when it voted elected a leader that also has it (Raft paper,
        section 5.4.1), and so has not lost it. No member of the later leader's quorum therefore sends such a response,
        and without them the entry has no majority."""
        files = host.storage.files
        if not files.holds(message.log_index) and files.hard_state().term <= message.term:
            self._oracle.fail(
                f"{host.name} acknowledged entry {message.log_index} in term {message.term} before it was durable"
            )

    def _voted(self, host: Host, message: Message, candidate: int) -> None:
        before = self._votes.setdefault((host.id, message.term), candidate)
        if before != candidate:
            self._oracle.fail(f"{host.name} voted twice in term {message.term}: for {before:x} and {candidate:x}")
        durable = host.storage.files.hard_state()
        if durable.term < message.term or (durable.term == message.term and durable.vote != candidate):
            self._oracle.fail(f"{host.name} voted for {candidate:x} in term {message.term}, but its durable state is {durable}")

    # --- restarts

    def ended(self, host: Host, *, failed: bool = False) -> None:
        """Records the durable state of a node whose process exits. `failed` means that a write failed, so any part of
        it may be on disk."""
        core = host.core
        log, disk = core.log, host.node.replica.disk
        assert isinstance(disk, SimDisk)
        settled = not failed and not disk.waiting
        host.last_life = LastLife(core.durable, log.persisted, log.term(log.persisted), settled)

    def opened(self, host: Host) -> None:
        """Checks that a restarted node has recovered everything that was durable when it exited."""
        last, core = host.last_life, host.core
        if last is None:
            return
        log, hard = core.log, HardState(core.term, core.vote, core.log.commit)
        if hard.term < last.hard.term or hard.commit < last.hard.commit:
            self._oracle.fail(f"the hard state of {host.name} regressed after a restart: {last.hard} to {hard}")
        if hard.term == last.hard.term and last.hard.vote not in (NONE, hard.vote):
            self._oracle.fail(f"{host.name} lost its vote after a restart: {last.hard} to {hard}")
        if last.settled and log.last_index < last.persisted:
            self._oracle.fail(f"{host.name} lost entries after a restart: last index {last.persisted} to {log.last_index}")
        if last.settled and last.persisted >= log.low and log.term(last.persisted) != last.persisted_term:
            self._oracle.fail(f"{host.name} has a different term for entry {last.persisted} after a restart")
