"""Installs the other gateways' flows in this kernel: all at once at a take-over, or each as it changes.

An existing entry of the kernel has more than any record: windows, sequence numbers, counters. So the agent may change
it, but does not replace it while its translation is right. While other gateways had the traffic, the entry's windows
were not updated, and would now block the connection. So the agent removes their limits.

If another gateway reports the end of a connection, this kernel keeps the entry with a short timeout. If packets still
pass, the next one restores the long timeout. The entry of a connection that was cut off is deleted.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final

from rocinante.agents.conntrack.bounds import INSTALL_BEFORE_EVENTS, LAST_S
from rocinante.agents.conntrack.convert import (
    ENDED,
    FLAGS_AT,
    SEEN,
    begins_anew,
    entry_of,
    is_behind,
    record_of,
    shifts_later,
    tells_more,
)
from rocinante.agents.conntrack.ctnetlink import Installer
from rocinante.agents.conntrack.entry import Entry
from rocinante.agents.conntrack.flow import ENDED_ELSEWHERE, NEVER, Flow
from rocinante.agents.conntrack.local_flows import Table
from rocinante.agents.conntrack.remote_flows import Others
from rocinante.agents.conntrack.scope import Scope
from rocinante.flows import TcpState
from rocinante.flows.extensions import Extra, cut_ms_of, extras_of
from rocinante.flows.value import STATE_OFFSET, WIDE_BYTES, times_ms

_TCP: Final = 6
_PROTOCOL_AT: Final = 3
"""The offset of the protocol in a flow's key."""
_UNANSWERED: Final = frozenset({int(TcpState.SYN_SENT), int(TcpState.SYN_SENT2)})
"""TCP states in which the kernel drops the packets of an open connection."""
_TABLE_FULL: Final = frozenset({errno.ENOMEM, errno.ENOSPC})
"""The kernel's errors for a full table, and for a full bucket of its hash table."""
_SOON_MS: Final = 3_600_000
_TUPLES: Final = slice(0, Entry._fields.index("zone") + 1)
"""The fields of an entry that identify it, and its translation."""
Change = tuple[bytes, bytes, Entry]


class Installing:
    """Applies the other gateways' flows to this kernel's entries. `cutter` deletes entries. It has its own socket, so
    the agent receives events of these deletions, as of those by any other program."""

    def __init__(self, table: Table, others: Others, scope: Scope, installer: Installer, cutter: Installer) -> None:
        self._table, self._others, self._scope = table, others, scope
        self._installer, self._cutter = installer, cutter
        self._missing: Iterator[Change] | None = None
        self._strict: Iterator[Flow] | None = None
        """Connections whose windows are still limited and must not be."""
        self._outdated: list[Entry] = []
        """Entries of earlier connections, which are deleted before others are created."""
        self.lacks = False
        """Whether the kernel has rejected entries since `begin`, for example because its table was full."""
        self.missing_count = 0
        """Flows that are missing because the table is full. They are counted again after each round of `begin`."""
        self._rejected = 0
        """Entries that a full table has rejected since `begin`."""
        self._untried: Iterator[tuple[bytes, bytes]] | None = None
        """The missing flows, while they are counted after a round that a full table has ended early."""

    @property
    def under_way(self) -> bool:
        """Whether flows of other gateways still have to be installed."""
        return self._missing is not None

    @property
    def is_busy(self) -> bool:
        """Whether `go_on` has work."""
        return bool(self._missing or self._strict or self._untried or self._table.to_cut or self._table.doubtful)

    def begin(self) -> None:
        """Begins to install all flows that the kernel lacks; `go_on` does the work."""
        self._missing, self.lacks = self._find_missing(), False
        self._rejected, self._untried = 0, None

    def stop(self) -> None:
        """Stops installing: the flows that are still missing can wait."""
        self._missing = self._untried = None
        self._rejected = self.missing_count = 0

    def loosen(self) -> None:
        """Begins to remove the limits of TCP's windows. Call it when other gateways have or had the traffic, because
        they may have forwarded packets of these connections."""
        self._strict = (
            flow
            for flow in self._table.flows()
            if flow.key[_PROTOCOL_AT] == _TCP and (not flow.loose or flow.value[STATE_OFFSET] in _UNANSWERED)
        )

    def go_on(self) -> None:
        """Does a part of the work: loosening windows, and installing flows."""
        self._cut()
        if self._table.strict:
            flows, self._table.strict = self._table.strict, []
            self._loosen(flows)
        if self._table.short:
            short, self._table.short = self._table.short, []
            self._installer.prolong(short)
        if self._strict is not None:
            self._loosen(strict := list(islice(self._strict, INSTALL_BEFORE_EVENTS)))
            if len(strict) < INSTALL_BEFORE_EVENTS:
                self._strict = None
        elif self._missing is not None:
            some = list(islice(self._missing, INSTALL_BEFORE_EVENTS))
            without_room = self._installer.failed[errno.ENOMEM]
            self._put(some)
            is_full = self._installer.failed[errno.ENOMEM] - without_room == len(some)
            # a full table would reject the others, too, so they wait for the next survey
            if len(some) < INSTALL_BEFORE_EVENTS:
                self._missing, self.missing_count = None, self._rejected
            elif is_full:
                self._missing, self._untried, self._rejected = None, self.lacking(), 0
        elif self._untried is not None:
            count = len(list(islice(self._untried, INSTALL_BEFORE_EVENTS)))
            self._rejected += count
            if count < INSTALL_BEFORE_EVENTS:
                self._untried, self.missing_count = None, self._rejected

    def follow(self, keys: Iterable[bytes], *, create: bool) -> None:
        """Applies changes by other gateways. Entries that this kernel has are updated or ended. With `create`, missing
        ones are installed."""
        changes: list[Change] = []
        for key in keys:
            value = self._others.get(key)
            here = self._here(key, value)
            if value is not None and cut_ms_of(value) is not None:
                self._table.cut(key, value)
            elif here is not None and value is not None and _is_earlier(value, here):
                continue
            elif here is not None:
                if (change := self._change(key, here.lasting, value)) is not None:
                    changes.append(change)
                elif value is not None:
                    self._table.stays(here, value)
            elif create and value is not None and (change := self._wanted(key, value)) is not None:
                changes.append(change)
        self._put(changes)
        self._cut()

    def _here(self, key: bytes, value: bytes | None) -> Flow | None:
        """Returns this kernel's flow. `value`: the other gateways' record. If that belongs to a new connection with the
        same ports, the old entry is deleted, because it would soon end the new connection, or shift its sequence
        numbers."""
        here = self._table.get(key)
        if here is None or value is None:
            return here
        if not begins_anew(value, here.value) and here.written_ms != ENDED_ELSEWHERE:
            return here
        is_older = here.epoch != NEVER and times_ms(value)[1] <= times_ms(here.value)[1]  # else its time is a survey's
        if is_older or (entry := entry_of(key, here.value, 0)) is None:
            return here
        self._outdated.append(entry)
        self._table.forget(here)
        return None

    def end_lost(self, keys: Iterable[bytes]) -> None:
        """Ends flows of other gateways whose writes have failed. If their packets pass here now, this gateway writes
        them instead."""
        for key in keys:
            if (here := self._table.get(key)) is None or self._table.replaces(here):
                continue
            if self._table.is_sent_here(here) or self._table.forwards(here):
                self._table.news_again(here)
            else:
                self.follow([key], create=False)

    def lacking(self) -> Iterator[tuple[bytes, bytes]]:
        """Flows of other gateways that this kernel should have, and lacks."""
        for key, value in self._others.items():
            if self._table.get(key) is None and self._wanted(key, value):
                yield key, value

    def _find_missing(self) -> Iterator[Change]:
        for key, value in self._others.items():
            if (here := self._here(key, value)) is None:
                change = self._wanted(key, value)
            elif _is_earlier(value, here) or (begins_anew(here.value, value) and self._table.replaces(here)):
                continue
            elif tells_more(value, here.value) or self._ends_early(here.value, value):
                change = self._change(key, here.lasting, value)
            else:
                continue
            if change is not None:
                yield change

    def _ends_early(self, here: bytes, value: bytes) -> bool:
        """Whether an entry will soon expire although another gateway still forwards its connection. An open TCP
        connection has days left, so its entry needs no update."""
        deadline_ms = times_ms(here)[0]
        return deadline_ms < self._table.now_ms + _SOON_MS and times_ms(value)[0] > deadline_ms

    def _wanted(self, key: bytes, value: bytes) -> Change | None:
        """Returns the entry to create for a flow that the kernel lacks, or None."""
        if value[STATE_OFFSET] in ENDED or self._table.is_ending(key) or not self._scope.chooses(key):
            return None
        if (entry := entry_of(key, value, self._table.now_ms)) is None or not self._scope.exchanges(entry):
            return None
        return key, value, self._passing(entry)

    def _change(self, key: bytes, here: bytes, value: bytes | None) -> Change | None:
        """Returns the change for an existing entry, or None. `value`: the other gateways' record of the flow; None: it
        has ended."""
        now_ms = self._table.now_ms
        if value is None:
            if (last := entry_of(key, here, now_ms)) is None:
                return None
            last_s = min(last.timeout_s, LAST_S)
            until_ms = now_ms + 1000 * last_s + self._table.longer_ms
            return key, until_ms.to_bytes(8) + here[8:], last._replace(timeout_s=last_s)
        lives_longer = times_ms(value)[0] > times_ms(here)[0]
        if not (tells_more(value, here) or lives_longer) or is_behind(value, here):
            return None
        # an older record must not shorten the connection's life
        if not lives_longer and value[STATE_OFFSET] == here[STATE_OFFSET]:
            value = here[:8] + value[8:]
        if (entry := entry_of(key, value, now_ms)) is None:
            return None
        return key, value, self._passing(entry._replace(status=entry.status | here[FLAGS_AT] & SEEN))

    def _passing(self, entry: Entry) -> Entry:
        """Returns the entry in a state in which the kernel lets its connection's packets pass. If the traffic has moved
        here during a handshake, another gateway may have forwarded the answer. The kernel lets a SYN and its answer
        pass in an established connection, too."""
        if entry.tcp_state in _UNANSWERED and self._table.role.is_active:
            return entry._replace(tcp_state=TcpState.ESTABLISHED)
        return entry

    def _put(self, changes: list[Change]) -> None:
        """Creates, changes or replaces entries, depending on what the kernel has."""
        if self._outdated:
            self._installer.delete(self._outdated)
            self._outdated = []
        new: list[Change] = []
        same: list[Change] = []
        otherwise: list[Change] = []
        """Entries that the kernel has with another translation."""
        for change in changes:
            key, value, _ = change
            if (here := self._table.get(key)) is None:
                new.append(change)
            elif _fits(here.value, change):
                same.append(change)
            else:
                # a later shift is right, except for one of an earlier connection with the same ports
                since_ms = here.began_ms if shifts_later(value, here.value) else times_ms(here.value)[1]
                if not self._table.forwards(here) or times_ms(value)[1] > since_ms:
                    otherwise.append(change)
        if same:
            refused = self._installer.change([entry for _, _, entry in same])
            self._note(same, refused, created=False)
            if self.under_way and errno.ENOENT in refused.values():  # the entry has expired a moment ago
                self.lacks = True
        if new:
            refused = self._installer.create([entry for _, _, entry in new])
            self._note(new, refused)
            for number, error in refused.items():
                if error != errno.EEXIST:
                    self.lacks = True
                elif self._may_replace(new[number]):
                    otherwise.append(new[number])
        if otherwise := [change for change in otherwise if not self._takes_own(change[2])]:
            refused = self._installer.replace([entry for _, _, entry in otherwise])
            self._note(otherwise, refused)
            self.lacks = self.lacks or bool(refused)

    def _may_replace(self, change: Change) -> bool:
        """Called when the kernel has an entry with one of the tuples that the table does not know. Returns whether that
        entry is outdated and may be replaced. If it is the same connection, whose handshake another gateway has
        completed, it is updated instead."""
        key, value, entry = change
        for there in self._installer.find(entry):
            its_key, its_value = record_of(there, self._table.now_ms, 0)
            if there[_TUPLES] == entry[_TUPLES]:
                if not is_behind(its_value, value):
                    return False
                if not _fits(its_value, change):
                    return True  # it lacks a shift of sequence numbers, which no change can add
                self._note([change], self._installer.change([entry]), created=False)
                return False
            here = self._table.get(its_key)
            if its_key != key and here is not None and self._table.forwards(here):
                return False
        # an early record may arrive late, and the entry may be of a newer connection
        return self._others.committed(key) is not None

    def _takes_own(self, entry: Entry) -> bool:
        """Whether a connection that gateways do not exchange, such as this host's own, has one of the entry's tuples:
        it would break if the entry took its place."""
        return any(not self._scope.exchanges(there) for there in self._installer.find(entry))

    def _cut(self) -> None:
        if self._table.to_cut:
            entries, self._table.to_cut = self._table.to_cut, []
            self._cutter.delete(entries)
        if self._table.doubtful:
            entries, self._table.doubtful = self._table.doubtful, []
            for entry in self._installer.look(entries).values():
                self._table.began_anew(entry)

    def _loosen(self, flows: list[Flow]) -> None:
        for flow in flows:
            flow.loose = True
        entries = [entry_of(flow.key, flow.value, 0) for flow in flows if flow.value[STATE_OFFSET] not in ENDED]
        self._installer.loosen([entry for entry in entries if entry is not None])
        if self._table.role.is_active:
            self._open([flow for flow in flows if flow.value[STATE_OFFSET] in _UNANSWERED])

    def _open(self, flows: list[Flow]) -> None:
        """Marks half-open connections as established (see `_passing`), whose handshakes began before this gateway had
        the traffic."""
        entries = [
            entry_of(flow.key, flow.value, self._table.now_ms)
            for flow in flows
            if not (flow.began_ms and self._table.forwards(flow))
        ]
        self._installer.change([self._passing(entry) for entry in entries if entry is not None])

    def _note(self, changes: list[Change], refused: dict[int, int], *, created: bool = True) -> None:
        if created and refused and self._table.role.installs:
            self._rejected += sum(error in _TABLE_FULL for error in refused.values())
            self.missing_count = max(self.missing_count, self._rejected)
        for number, (key, value, _) in enumerate(changes):
            if number not in refused:
                self._table.installed(key, value, created=created)


def _is_earlier(value: bytes, here: Flow) -> bool:
    """Whether a record reports the end of an earlier connection with the same ports."""
    return begins_anew(here.value, value) and here.began_ms > times_ms(value)[1]


def _fits(here: bytes, change: Change) -> bool:
    """Whether an existing entry can be changed in this way. Its translation cannot be changed. Shifts of sequence
    numbers cannot be added to an entry that this kernel created without them."""
    key, value, entry = change
    known = entry_of(key, here, 0)
    if known is None or known[_TUPLES] != entry[_TUPLES]:
        return False
    return len(value) <= WIDE_BYTES or Extra.ADJUSTED not in extras_of(value) or Extra.ADJUSTED in extras_of(here)
