"""What must hold in every cluster: the rules of membership, equal logs, and promises that are on the disk. Their
arithmetic is not the core's."""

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
    """The rules of membership (dissertation, chapter 4).

    A committed change alters at most one voter, or begins a joint configuration whose outgoing half is what was before,
    or ends one; never zero voters; nobody is voter and learner; at most one change is not committed at any time.
    """

    def __init__(self, oracle: Oracle, config: Config) -> None:
        self._oracle = oracle
        self._indexes = [1]
        self._configs = [config]
        """Each committed one, with the index where it begins."""
        self.ever = set(config.members)
        """All that were members once."""

    @property
    def config(self) -> Config:
        return self._configs[-1]

    @property
    def index(self) -> int:
        """The index of the last change."""
        return self._indexes[-1]

    def since(self, index: int) -> list[Config]:
        """All that were in force at `index` or after it."""
        return self._configs[bisect_right(self._indexes, index) - 1 :]

    def appended(self, host: Host) -> None:
        """A change came into this log."""
        log = host.core.log
        pending = [index for index in log.config_indexes if index > self._oracle.commit_max]
        if len(pending) > 1:
            self._oracle.fail(f"{host.name} has changes of the membership at {pending}, none of them committed")

    def committed(self, entry: Entry) -> None:
        config, before = decode_config(entry.data), self.config
        if config is None:
            self._oracle.fail(f"the change at {entry.index} does not say its result")
            return
        if wrong := _wrong(before, config):
            self._oracle.fail(f"the change at {entry.index} {wrong}: {before} to {config}")
        self.ever |= config.members
        self._indexes.append(entry.index)
        self._configs.append(config)


def _wrong(before: Config, config: Config) -> str:
    if not config.voters:
        return "leaves no voter"
    if config.learners & (config.voters | config.voters_outgoing):
        return "makes somebody voter and learner"
    if before.joint:
        ends = not config.joint and config.voters == before.voters
        return (
            "" if ends and config.learners == before.learners | before.learners_next else "does not end what is joint"
        )
    if config.joint:
        return "" if config.voters_outgoing == before.voters else "forgets who voted before"
    return "changes several voters at once" if len(config.voters ^ before.voters) > 1 else ""


class _Place(NamedTuple):
    previous_term: int
    """0: not known, where the entry before is compacted."""
    kind: EntryKind
    data: bytes


class LogMatching:
    """Log matching (paper, figure 3): two entries of one index and term are the same, and so is all before them.

    Looked at where entries come into a log: if an index and term always stand for the same bytes, behind an entry of
    the same term, then, by induction, equal places have equal pasts.
    """

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle
        self._places: dict[tuple[int, int], _Place] = {}
        self.changes: list[Entry] = []
        """Membership changes in any log that ever was."""

    def pending(self, index: int) -> list[Entry]:
        """Changes behind `index` in some log, which may yet be committed."""
        return [entry for entry in self.changes if entry.index > index]

    def stored(self, host: Host, entries: Sequence[Entry]) -> None:
        """These, one behind the other, are in the host's log now."""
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
                    self._oracle.fail(f"{host.name} has other bytes than others at {entry.index} of term {entry.term}")
                if known.previous_term != previous and previous:
                    if known.previous_term:
                        self._oracle.fail(
                            f"{host.name} has term {previous} before {entry.index} of term {entry.term}; others have "
                            f"{known.previous_term}"
                        )
                    places[key] = known._replace(previous_term=previous)
            previous = entry.term
            if entry.kind is EntryKind.CONFIG:
                self._oracle.rules.appended(host)


@dataclass(slots=True)
class LastLife:
    """The state that a node knew to be durable when its process ended: its next start must find all of it."""

    hard: HardState
    persisted: int
    persisted_term: int
    settled: bool
    """Nothing else was on its way to the disk: the log must be exactly this."""


class Promises:
    """A node's promises must be on its disk, and a restart must not go back behind them.

    One vote a term, across crashes and wipes; a vote, and an acknowledgement, leave only once they are durable; term,
    vote, commit and log of a restarted node are at least what it had been told to be durable.
    """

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
        """An acknowledged entry must be on the disk, unless a later leader has replaced it there: one write may hold
        both the entry and its replacement, and the answer to the former leader goes out behind it. That leader cannot
        use it. A follower that had voted for the later leader would not have taken the entry. A follower that had the
        entry when it voted chose a leader that has it too (section 5.4.1 of the paper), and has not lost it. So nobody
        of the later leader's quorum sends such an answer, and without them there is no majority for the entry."""
        files = host.storage.files
        if not files.holds(message.log_index) and files.hard_state().term <= message.term:
            self._oracle.fail(
                f"{host.name} acknowledges entry {message.log_index} in term {message.term}, which is not durable"
            )

    def _voted(self, host: Host, message: Message, candidate: int) -> None:
        before = self._votes.setdefault((host.id, message.term), candidate)
        if before != candidate:
            self._oracle.fail(f"{host.name} votes twice in term {message.term}: for {before:x} and {candidate:x}")
        durable = host.storage.files.hard_state()
        if durable.term < message.term or (durable.term == message.term and durable.vote != candidate):
            self._oracle.fail(f"{host.name} votes for {candidate:x} in term {message.term}; durable is only {durable}")

    # --- restarts

    def ended(self, host: Host, *, failed: bool = False) -> None:
        """The process ends. `failed`: in the middle of a write, of which anything may be there."""
        core = host.core
        log, disk = core.log, host.node.replica.disk
        assert isinstance(disk, SimDisk)
        settled = not failed and not disk.waiting
        host.last_life = LastLife(core.durable, log.persisted, log.term(log.persisted), settled)

    def opened(self, host: Host) -> None:
        """It has read its disk."""
        last, core = host.last_life, host.core
        if last is None:
            return
        log, hard = core.log, HardState(core.term, core.vote, core.log.commit)
        if hard.term < last.hard.term or hard.commit < last.hard.commit:
            self._oracle.fail(f"{host.name} goes back by a restart: {last.hard} to {hard}")
        if hard.term == last.hard.term and last.hard.vote not in (NONE, hard.vote):
            self._oracle.fail(f"{host.name} forgets a vote by a restart: {last.hard} to {hard}")
        if last.settled and log.last_index < last.persisted:
            self._oracle.fail(f"{host.name} lost entries by a restart: {last.persisted} to {log.last_index}")
        if last.settled and last.persisted >= log.low and log.term(last.persisted) != last.persisted_term:
            self._oracle.fail(f"{host.name} has another entry {last.persisted} after a restart")
