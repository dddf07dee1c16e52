"""Installs the flows of other gateways in the local conntrack table, either in bulk during a takeover or individually
as they change.

An existing entry holds more state than any record (TCP windows, sequence numbers, counters), so it is updated rather
than replaced as long as its NAT mapping is correct. Its TCP windows become stale while other gateways carry the traffic
and would block the connection, so the agent disables window checks for it (liberal mode).

When another gateway reports the end of a connection, the local entry is kept with a short timeout. If packets still
arrive, the next one restores the long timeout. The entry of a connection that was cut is deleted."""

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
"""Offset of the IP protocol number in a flow key."""
_UNANSWERED: Final = frozenset({int(TcpState.SYN_SENT), int(TcpState.SYN_SENT2)})
"""TCP states in which conntrack drops the packets of an established connection."""
_TABLE_FULL: Final = frozenset({errno.ENOMEM, errno.ENOSPC})
"""Errors that the kernel returns when the conntrack table or one of its hash buckets is full."""
_SOON_MS: Final = 3_600_000
_TUPLES: Final = slice(0, Entry._fields.index("zone") + 1)
"""The fields of a conntrack entry that identify it and define its NAT mapping."""
Change = tuple[bytes, bytes, Entry]


class Installing:
    """Applies the flows of other gateways to the local conntrack table.

    `deleter` removes entries through a separate socket, so that the agent receives events for these deletions as it
    does for those of any other process."""

    def __init__(self, table: Table, others: Others, scope: Scope, installer: Installer, cutter: Installer) -> None:
        self._table, self._others, self._scope = table, others, scope
        self._installer, self._cutter = installer, cutter
        self._missing: Iterator[Change] | None = None
        self._strict: Iterator[Flow] | None = None
        """Connections whose TCP window checks still have to be disabled."""
        self._outdated: list[Entry] = []
        """Entries of earlier connections with a reused tuple, to be deleted before new entries are created."""
        self.lacks = False
        """Whether the kernel has rejected entries since `start_bulk_install`, for example because its table was
        full."""
        self.missing_count = 0
        """Number of flows that are not installed because the table is full. It is recomputed by each bulk install."""
        self._rejected = 0
        """Number of entries rejected by a full table since `start_bulk_install`."""
        self._untried: Iterator[tuple[bytes, bytes]] | None = None
        """Missing flows that remain to be counted after a full table aborted a bulk install."""

    @property
    def under_way(self) -> bool:
        """Whether a bulk install of remote flows is in progress."""
        return self._missing is not None

    @property
    def is_busy(self) -> bool:
        """Whether `run_step` has work to do."""
        return bool(self._missing or self._strict or self._untried or self._table.to_cut or self._table.doubtful)

    def begin(self) -> None:
        """Starts installing all remote flows that the kernel lacks. `run_step` does the work incrementally."""
        self._missing, self.lacks = self._find_missing(), False
        self._rejected, self._untried = 0, None

    def stop(self) -> None:
        """Cancels the bulk install, leaving the remaining flows uninstalled."""
        self._missing = self._untried = None
        self._rejected = self.missing_count = 0

    def loosen(self) -> None:
        """Starts disabling TCP window checks for all local connections.

        Call it when other gateways carry or have carried the traffic, because they may have forwarded packets of these
        connections."""
        self._strict = (
            flow
            for flow in self._table.flows()
            if flow.key[_PROTOCOL_AT] == _TCP and (not flow.loose or flow.value[STATE_OFFSET] in _UNANSWERED)
        )

    def go_on(self) -> None:
        """Performs one batch of pending kernel updates, such as disabling TCP window checks or installing flows."""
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
            # A full table would also reject the remaining entries, so they wait for the next scan.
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
        """Applies remote changes to the flows in `keys` by updating or ending their local entries. With `create`, also
        installs missing entries."""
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
        """Returns the local flow for a key, or None if there is none or it is outdated.

        If the remote record `value` belongs to a new connection that reuses the tuple, the old entry is queued for
        deletion. It would otherwise soon end the new connection or adjust its sequence numbers."""
        here = self._table.get(key)
        if here is None or value is None:
            return here
        if not begins_anew(value, here.value) and here.written_ms != ENDED_ELSEWHERE:
            return here
        is_older = here.epoch != NEVER and times_ms(value)[1] <= times_ms(here.value)[1]  # otherwise its time comes from a scan
        if is_older or (entry := entry_of(key, here.value, 0)) is None:
            return here
        self._outdated.append(entry)
        self._table.forget(here)
        return None

    def end_lost(self, keys: Iterable[bytes]) -> None:
        """Ends remote flows whose uncommitted writes have failed. If their packets now pass through this gateway,
        queues them for writing instead."""
        for key in keys:
            if (here := self._table.get(key)) is None or self._table.replaces(here):
                continue
            if self._table.is_sent_here(here) or self._table.forwards(here):
                self._table.news_again(here)
            else:
                self.follow([key], create=False)

    def lacking(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields the key and record of each remote flow that the kernel should have but lacks."""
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
        """Returns whether the local entry will soon expire although another gateway still forwards the connection. An
        established TCP connection has days left, so its entry needs no update."""
        deadline_ms = times_ms(here)[0]
        return deadline_ms < self._table.now_ms + _SOON_MS and times_ms(value)[0] > deadline_ms

    def _wanted(self, key: bytes, value: bytes) -> Change | None:
        """Returns the change that creates the entry for a missing flow, or None if the flow should not be installed."""
        if value[STATE_OFFSET] in ENDED or self._table.is_ending(key) or not self._scope.chooses(key):
            return None
        if (entry := entry_of(key, value, self._table.now_ms)) is None or not self._scope.exchanges(entry):
            return None
        return key, value, self._passing(entry)

    def _change(self, key: bytes, here: bytes, value: bytes | None) -> Change | None:
        """Returns the change that updates an existing entry from the remote record `value`, or None if no update is
        needed. A `value` of None means that the flow has ended."""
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
        # An older record must not shorten the entry's timeout.
        if not lives_longer and value[STATE_OFFSET] == here[STATE_OFFSET]:
            value = here[:8] + value[8:]
        if (entry := entry_of(key, value, now_ms)) is None:
            return None
        return key, value, self._passing(entry._replace(status=entry.status | here[FLAGS_AT] & SEEN))

    def _passing(self, entry: Entry) -> Entry:
        """Returns the entry with an unanswered SYN state promoted to ESTABLISHED if this gateway is active, so that
        conntrack accepts the connection's packets.

        If traffic moved here during a handshake, another gateway may have forwarded the SYN-ACK. Conntrack also accepts
        a SYN and its reply in the ESTABLISHED state."""
        if entry.tcp_state in _UNANSWERED and self._table.role.is_active:
            return entry._replace(tcp_state=TcpState.ESTABLISHED)
        return entry

    def _put(self, changes: list[Change]) -> None:
        """Applies changes to the kernel by creating, updating or replacing entries, depending on which already
        exist."""
        if self._outdated:
            self._installer.delete(self._outdated)
            self._outdated = []
        new: list[Change] = []
        same: list[Change] = []
        otherwise: list[Change] = []
        """Changes for entries that exist in the kernel with a different NAT mapping."""
        for change in changes:
            key, value, _ = change
            if (here := self._table.get(key)) is None:
                new.append(change)
            elif _fits(here.value, change):
                same.append(change)
            else:
                # The later sequence number adjustment wins, unless it belongs to an earlier connection with the same
                # tuple.
                since_ms = here.began_ms if shifts_later(value, here.value) else times_ms(here.value)[1]
                if not self._table.forwards(here) or times_ms(value)[1] > since_ms:
                    otherwise.append(change)
        if same:
            refused = self._installer.change([entry for _, _, entry in same])
            self._note(same, refused, created=False)
            if self.under_way and errno.ENOENT in refused.values():  # the entry has just expired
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
        """Resolves a conflict with an untracked kernel entry that uses one of the new entry's tuples. Returns whether
        the existing entry is outdated and may be replaced.

        If it belongs to the same connection, whose handshake another gateway has completed, it is updated instead."""
        key, value, entry = change
        for there in self._installer.find(entry):
            its_key, its_value = record_of(there, self._table.now_ms, 0)
            if there[_TUPLES] == entry[_TUPLES]:
                if not is_behind(its_value, value):
                    return False
                if not _fits(its_value, change):
                    return True  # an update cannot add the missing sequence number adjustment
                self._note([change], self._installer.change([entry]), created=False)
                return False
            here = self._table.get(its_key)
            if its_key != key and here is not None and self._table.forwards(here):
                return False
        # An uncommitted record may arrive late, when the entry already belongs to a newer connection.
        return self._others.committed(key) is not None

    def _takes_own(self, entry: Entry) -> bool:
        """Returns whether a connection that is not replicated, such as one of this host's own, uses one of the entry's
        tuples. Replacing it would break that connection."""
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
        """Marks half-open connections as established if their handshake started before this gateway took over the
        traffic (see `_promote_half_open`)."""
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
    """Returns whether a record reports the end of an earlier connection with the same tuple as the local flow."""
    return begins_anew(here.value, value) and here.began_ms > times_ms(value)[1]


def _fits(here: bytes, change: Change) -> bool:
    """Returns whether a change can be applied to the existing entry in place.

    The NAT mapping cannot be changed, and sequence number adjustments cannot be added to an entry that was created
    without them."""
    key, value, entry = change
    known = entry_of(key, here, 0)
    if known is None or known[_TUPLES] != entry[_TUPLES]:
        return False
    return len(value) <= WIDE_BYTES or Extra.ADJUSTED not in extras_of(value) or Extra.ADJUSTED in extras_of(here)
