"""Client sessions, which ensure that each command is executed at most once (Ongaro's Raft dissertation, section 6.3).

Each session has a floor: the results of all lower sequence numbers were acknowledged by the client or evicted. A
command below the floor is rejected, because it is unknown whether it was executed. If a command's result is cached, the
client receives it again. Any other command is new. Sequence numbers can arrive out of order.

Three limits cause eviction:

- `SESSIONS_MAX` sessions: the least recently used session is evicted.
- `SESSION_WINDOW_MAX` outcomes per session: the lowest sequence number is evicted.
- `SESSION_RESULT_BYTES_MAX` for all outcomes: the earliest applied outcome is evicted.

A session also expires after `SESSION_IDLE_MS_MAX` without use, measured in cluster uptime (in cluster time before
cluster version 3). A retry that arrives too late is therefore rejected, and never executed twice."""

from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Container, Iterable, Sequence
from itertools import islice, repeat
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.errors import InvalidArgument, SessionExpired
from rocinante.state import constants
from rocinante.state.command import CommandOutcome, LogCommand, encode_outcome, new_tuple

_OLDEST_KEYS_MAX: Final = 256
_SEQ_END: Final = 2**64


class SavedSession(NamedTuple):
    """A client session as stored in a snapshot."""

    session: int
    used_ms: int
    floor: int


class SavedOutcome(NamedTuple):
    """A cached command outcome as stored in a snapshot."""

    session: int
    seq: int
    outcome: bytes


class _SessionEntry:
    __slots__ = ("floor", "seqs", "used_ms")

    def __init__(self, used_ms: int, floor: int = 1) -> None:
        self.used_ms = used_ms
        self.floor = floor
        self.seqs: list[int] = []
        """Sequence numbers that have a cached outcome, in ascending order."""


class SessionTable:
    """The replicated table of client sessions and their cached outcomes. Sessions are in least recently used order, and
    outcomes in the order in which they were applied."""

    def __init__(self) -> None:
        self._sessions: OrderedDict[int, _SessionEntry] = OrderedDict()
        self._outcomes: dict[tuple[int, int], bytes] = {}
        self._oldest: list[tuple[int, int]] = []
        """The first keys of `_outcomes` in reverse order, some of which may have been removed since. Finding the first
        key of a dict takes a time proportional to the removed ones, and an OrderedDict would slow every command."""
        self._cached_bytes = 0

    def __len__(self) -> int:
        return len(self._sessions)

    def __contains__(self, session: int) -> bool:
        return session in self._sessions

    @property
    def outcomes_count(self) -> int:
        return len(self._outcomes)

    @property
    def outcome_bytes(self) -> int:
        """Total size of the cached outcomes, including `SESSION_OUTCOME_OVERHEAD_BYTES` for each."""
        return self._cached_bytes

    def open(self, session: int, now_ms: int) -> None:
        """Opens a session, or marks it as used if it is already open. Raises InvalidArgument for session 0, which is
        reserved for internal commands."""
        if session == 0:
            raise InvalidArgument("session", "0 is not a client session")
        entry = self._sessions.get(session)
        if entry is not None:
            self._mark_used(session, entry, now_ms)
            return
        while len(self._sessions) >= constants.SESSIONS_MAX:
            self.close(next(iter(self._sessions)))
        self._sessions[session] = _SessionEntry(now_ms)

    def close(self, session: int) -> None:
        """Closes a session and discards its cached outcomes. Does nothing if the session is unknown."""
        entry = self._sessions.pop(session, None)
        if entry is not None:
            self._discard_outcomes_below(session, entry, _SEQ_END)
            self._oldest.clear()  # a reopened session could store the same keys again

    def begin_command(self, session: int, seq: int, ack: int, now_ms: int) -> bytes | None:
        """Checks a command against its session before execution. Returns the cached outcome (see `decode_outcome`) for
        a retry, or None for a new command.

        Raises InvalidArgument for sequence number 0, and SessionExpired for an unknown session or a sequence number
        below its floor."""
        entry = self._sessions.get(session)
        if entry is None:
            raise SessionExpired(f"session {session:016x} is not known (any more): open a new one")
        if seq == 0:
            raise InvalidArgument("seq", "must be greater than 0")
        self._mark_used(session, entry, now_ms)
        self._discard_outcomes_below(session, entry, ack)
        if seq < entry.floor:
            raise SessionExpired(
                f"session {session:016x}: the result of seq {seq} is no longer kept, as it was acknowledged or too old"
            )
        return self._outcomes.get((session, seq))

    def cache_outcome(self, session: int, seq: int, outcome: bytes) -> None:
        """Caches the outcome of a command that `begin_command` reported as new."""
        if (entry := self._sessions.get(session)) is not None:  # the command itself may have closed the session
            self._store_outcome((session, seq), entry, outcome)

    def _store_outcome(self, key: tuple[int, int], entry: _SessionEntry, outcome: bytes) -> None:
        session, seq = key
        if len(outcome) > constants.SESSION_SINGLE_RESULT_BYTES_MAX:
            outcome = encode_outcome(
                SessionExpired(f"seq {seq} was carried out; its result of {len(outcome)} bytes is too large to be kept")
            )
        self._outcomes[key] = outcome
        insort(entry.seqs, seq)
        self._cached_bytes += len(outcome) + constants.SESSION_OUTCOME_OVERHEAD_BYTES
        if len(entry.seqs) > limits.SESSION_WINDOW_MAX:
            self._discard_outcomes_below(session, entry, entry.seqs[0] + 1)
        while self._cached_bytes > constants.SESSION_RESULT_BYTES_MAX:
            oldest, oldest_seq = self._pop_oldest_key()
            self._discard_outcomes_below(oldest, self._sessions[oldest], oldest_seq + 1)

    def are_commands_new(self, session: int, seq: int, ack: int) -> bool:
        """Returns True if all of a session's commands from `seq` onward are guaranteed to be new rather than
        retries."""
        entry = self._sessions.get(session)
        if entry is None or seq < entry.floor or seq < ack:
            return False
        return not entry.seqs or seq > entry.seqs[-1]

    def cache_outcomes(self, session: int, seq: int, ack: int, now_ms: int, outcomes: Sequence[bytes]) -> None:
        """Caches the outcomes of new commands with consecutive sequence numbers starting at `seq`. Equivalent to
        calling `begin_command` and `cache_outcome` for each."""
        size = sum(map(len, outcomes))
        entry, added_bytes = self._sessions[session], size + len(outcomes) * constants.SESSION_OUTCOME_OVERHEAD_BYTES
        if (
            size > constants.SESSION_SINGLE_RESULT_BYTES_MAX
            or self._cached_bytes + added_bytes > constants.SESSION_RESULT_BYTES_MAX
        ):
            for number, outcome in enumerate(outcomes, seq):
                self.begin_command(session, number, ack, now_ms)
                self.cache_outcome(session, number, outcome)
            return
        self._mark_used(session, entry, now_ms)
        self._discard_outcomes_below(session, entry, ack)
        seqs = range(seq, seq + len(outcomes))
        self._outcomes.update(zip(zip(repeat(session), seqs), outcomes, strict=False))
        entry.seqs += seqs
        self._cached_bytes += added_bytes
        if len(entry.seqs) > limits.SESSION_WINDOW_MAX:
            self._discard_outcomes_below(session, entry, entry.seqs[-limits.SESSION_WINDOW_MAX - 1] + 1)

    def cache_while_new(
        self, commands: Sequence[LogCommand], outcomes: Sequence[bytes], now_ms: int
    ) -> list[CommandOutcome]:
        """Caches the outcomes of commands of any sessions, as `begin_command` and `cache_outcome` would, and returns
        them. Stops before the first command that is a retry or that its session rejects."""
        cached: list[CommandOutcome] = []
        for (_, session, seq, ack, _), outcome in zip(commands, outcomes, strict=True):
            if session:
                entry = self._sessions.get(session)
                if entry is None or seq < entry.floor or seq < ack or (key := (session, seq)) in self._outcomes:
                    break
                self._mark_used(session, entry, now_ms)
                if ack > entry.floor:
                    self._discard_outcomes_below(session, entry, ack)
                self._store_outcome(key, entry, outcome)
            cached.append(new_tuple(CommandOutcome, (session, seq, outcome)))
        return cached

    def select_new(self, commands: list[LogCommand], first: int, kinds: Container[int]) -> list[LogCommand]:
        """Returns the commands of these kinds from `first` on, as long as they are certain to be new, whatever their
        outcomes evict. That holds while the sequence numbers of each session ascend."""
        last_seqs: dict[int, int] = {}
        for position in range(first, len(commands)):
            kind, session, seq, ack, _ = commands[position]
            is_new = not session or (seq > last_seqs.get(session, 0) and self.are_commands_new(session, seq, ack))
            if kind not in kinds or not is_new:
                return commands[first:position]
            last_seqs[session] = seq
        return commands[first:]

    def expire(self, before_ms: int, now_ms: int) -> int:
        """Closes the sessions that have been idle for more than `SESSION_IDLE_MS_MAX`, and returns their number. Call
        it whenever the session clock advances from `before_ms` to `now_ms`.

        The clock can jump by more than the idle limit, on its first update in a new cluster or after the whole cluster
        was down. The exact time of any use since the previous update is then unknown, so those sessions count as used
        now."""
        if now_ms - before_ms > limits.SESSION_IDLE_MS_MAX:
            for entry in reversed(self._sessions.values()):
                if entry.used_ms < before_ms:
                    break
                entry.used_ms = now_ms
        expired_count = 0
        while self._sessions:
            session, oldest = next(iter(self._sessions.items()))
            if now_ms - oldest.used_ms <= limits.SESSION_IDLE_MS_MAX:
                break
            self.close(session)
            expired_count += 1
        return expired_count

    def export(self) -> tuple[list[SavedSession], list[SavedOutcome]]:
        """Returns copies of all sessions and cached outcomes for a snapshot. Their order is part of the replicated
        state."""
        sessions = [SavedSession(session, entry.used_ms, entry.floor) for session, entry in self._sessions.items()]
        outcomes = [SavedOutcome(session, seq, outcome) for (session, seq), outcome in self._outcomes.items()]
        return sessions, outcomes

    @classmethod
    def load(cls, sessions: Iterable[SavedSession], outcomes: Iterable[SavedOutcome]) -> SessionTable:
        """Rebuilds the session table from the result of `export`. Raises ValueError if an outcome has no session or is
        duplicated."""
        table = cls()
        for session, used_ms, floor in sessions:
            table._sessions[session] = _SessionEntry(used_ms, floor)
        for session, seq, outcome in outcomes:
            entry = table._sessions.get(session)
            if entry is None or seq < entry.floor or (session, seq) in table._outcomes:
                raise ValueError(
                    f"the outcome of session {session:016x}, seq {seq} is a duplicate, is below the session's floor, "
                    "or has no session"
                )
            table._outcomes[(session, seq)] = outcome
            insort(entry.seqs, seq)
            table._cached_bytes += len(outcome) + constants.SESSION_OUTCOME_OVERHEAD_BYTES
        return table

    def _pop_oldest_key(self) -> tuple[int, int]:
        """Returns the key of the earliest applied outcome, which the caller must discard."""
        while True:
            if not self._oldest:
                self._oldest = list(islice(self._outcomes, _OLDEST_KEYS_MAX))[::-1]
            if (key := self._oldest.pop()) in self._outcomes:
                return key

    def _mark_used(self, session: int, entry: _SessionEntry, now_ms: int) -> None:
        entry.used_ms = now_ms
        self._sessions.move_to_end(session)

    def _discard_outcomes_below(self, session: int, entry: _SessionEntry, floor: int) -> None:
        if floor <= entry.floor:
            return
        entry.floor = floor
        seqs = entry.seqs
        count = bisect_left(seqs, floor)
        freed_bytes = count * constants.SESSION_OUTCOME_OVERHEAD_BYTES
        for seq in seqs[:count]:
            freed_bytes += len(self._outcomes.pop((session, seq)))
        del seqs[:count]
        self._cached_bytes -= freed_bytes
