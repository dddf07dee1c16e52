"""Identifies the history that a log index belongs to, for watches (cluster version 6 and later).

A cluster that is wiped or restarts from an older disk reuses indexes and terms, so a client's index alone cannot tell
whether its copy matches the log. The log is therefore divided into *epochs*, and a *history token* is an index together
with the ID of its epoch.

Two histories diverge only at a restart, and thus at the start of a term. A term starts a new epoch with its first
entry, its first command and its first change of the cluster time. The ID is a hash of that entry and the previous ID,
so all nodes agree on it. It differs between histories because commands carry random session IDs, and at the latest
because the time differs.

The epochs of links (`tables/replication_history.py`) cannot serve here: they exist only in linked clusters, start some
entries after the term, and cover positions that were recovered without the events that a watcher needs."""

import struct
from enum import IntEnum
from hashlib import blake2b
from typing import Final, NamedTuple

from rocinante.errors import InvalidArgument

LOG_EPOCHS_MAX: Final = 1024
_HASHED_BYTES_MAX: Final = 256
_HASHED_FIELDS: Final = struct.Struct(">QQQQ")
_EPOCH: Final = struct.Struct(">QQQB")
_TOKEN: Final = struct.Struct(">QQ")
"""Affinities compare tokens (`client/affinity/response_history.py`), so this layout must not change."""


class EpochTrigger(IntEnum):
    """The kinds of entry that start an epoch once per term, in the order of how well they distinguish histories."""

    EMPTY = 0
    COMMAND = 1
    CLOCK = 2


class LogEpoch(NamedTuple):
    id: int
    first_index: int
    term: int
    trigger: int


class HistoryToken(NamedTuple):
    epoch_id: int
    log_index: int

    @classmethod
    def decode(cls, token: bytes) -> HistoryToken:
        """Decodes a token that a client has sent back. Raises InvalidArgument."""
        if len(token) != _TOKEN.size:
            raise InvalidArgument("history", f"has {len(token)} bytes, expected the {_TOKEN.size} bytes of a response")
        return cls._make(_TOKEN.unpack(token))


class LogEpochs(NamedTuple):
    """The most recent epochs of this cluster's log, oldest first. Immutable, so it can be read without a lock."""

    epochs: tuple[LogEpoch, ...] = ()

    def after_entry(self, index: int, term: int, data: bytes, new_time_ms: int) -> LogEpochs:
        """Returns the epochs after a log entry. `new_time_ms` is the cluster time if the entry changed it, or 0."""
        last = self.epochs[-1] if self.epochs else LogEpoch(id=0, first_index=0, term=-1, trigger=0)
        if term == last.term and last.trigger and not new_time_ms:  # nearly every entry
            return self
        trigger = EpochTrigger.CLOCK if new_time_ms else EpochTrigger.COMMAND if data else EpochTrigger.EMPTY
        if term == last.term and trigger <= last.trigger:
            return self
        content = _HASHED_FIELDS.pack(last.id, index, term, new_time_ms) + data[:_HASHED_BYTES_MAX]
        epoch_id = int.from_bytes(blake2b(content, digest_size=8).digest())
        return LogEpochs((*self.epochs, LogEpoch(epoch_id, index, term, trigger))[-LOG_EPOCHS_MAX:])

    def get_token(self, index: int) -> bytes:
        """Returns the history token of an applied log index, or empty bytes if it precedes all epochs."""
        for epoch in reversed(self.epochs):
            if epoch.first_index <= index:
                return _TOKEN.pack(epoch.id, index)
        return b""

    def contains(self, token: HistoryToken, applied_index: int) -> bool:
        """Returns whether the log up to `applied_index` contains a position. One whose epoch may have been discarded
        counts as absent, which costs its client a snapshot."""
        return token.log_index <= applied_index and self.get_token(token.log_index) == _TOKEN.pack(*token)

    def encode(self) -> bytes:
        return b"".join(_EPOCH.pack(*epoch) for epoch in self.epochs)

    @classmethod
    def decode(cls, payload: bytes) -> LogEpochs:
        """Decodes a snapshot section. Raises struct.error."""
        return cls(tuple(map(LogEpoch._make, _EPOCH.iter_unpack(payload))))
