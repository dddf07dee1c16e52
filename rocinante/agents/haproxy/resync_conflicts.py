"""Protects the cluster's entries from being overwritten by a HAProxy that has not received them yet. Performs no I/O.

HAProxy requests its peers' tables only at startup and gives up after 5 s without a response. Until it has the tables,
it treats every client as new: it picks any server, counts from 0, and pushes the result like any other change. It
stores the server when the response arrives, so a request that started before the full resync can overwrite a received
entry afterward.

A HAProxy is considered *unsynchronized* if it has requested a full resync, if it replaces another process with its
name, or if `TableComparison` shows that it lacks the tables. The cluster's entry then wins and is resent to the HAProxy
in these cases:

    1. always, until the HAProxy has received the table;
    2. for `RESPONSE_WINDOW_S` after that, if the HAProxy chose a different server;
    3. for `LATE_RESPONSE_WINDOW_S`, if it chose a different server but sends other clients to the stored one,
       which shows that the stored server works.

In tables that hold a load balancer's own counters, the higher count wins until the load balancer has received the
table.

While the HAProxy is still receiving entries from other peers, rule 2 applies and higher counts win. This is because the
old process in a reload can have older entries than the cluster and send them after the agent's full resync. Rule 2 also
applies after a comparison has found the tables, because another agent may have sent them just before.

A stored server may have been removed from the configuration. If an unsynchronized HAProxy has chosen servers for
`RESTART_CHOICE_THRESHOLD` clients without ever choosing that server, its own choice wins. After a reload,
`RELOAD_CHOICE_THRESHOLD` clients suffice, because a reload is the usual way to remove a server.

A HAProxy that kept running while no agent served it is not considered unsynchronized. However, it has missed the other
load balancers' writes from that period and pushes some of its older entries again. These are ignored as well (see
`find_stale_keys`)."""

from __future__ import annotations

import re
from collections.abc import Container, Mapping, Set
from typing import Final

from rocinante.agents.haproxy.peer import Peer, Seen, Start
from rocinante.agents.haproxy.protocol import U32, HeardTable, Pushed, is_from
from rocinante.agents.haproxy.tables import TableCopy
from rocinante.sticks import decode_data

ANSWERS_S: Final = 1.0
"""Time within which most HTTP requests that started before a full resync receive their response."""
LATE_ANSWERS_S: Final = 30.0
CHOICES_CERTAIN: Final = 1_000
CHOICES_RELOADED: Final = 20
_COUNTER: Final = re.compile(r"gpc|.*_cnt$")
CHOICES_MAX: Final = 10_000
"""Number of server choices after which the agent stops counting, because more would not affect the outcome."""


def remembered(
    peer: Peer,
    copy: TableCopy,
    entries: Mapping[bytes, bytes],
    untold: Container[bytes],
    now_s: float,
) -> list[bytes]:
    """Returns the pushed keys for which the cluster's entry wins over the HAProxy's. `undelivered_keys` are the keys
    that the HAProxy may not have received yet."""
    start, is_compared = peer.start, now_s - peer.compared_s <= ANSWERS_S
    if start is Start.UNKNOWN and not (copy.source or peer.is_learning or is_compared):
        return []
    seen = peer.seen[copy]
    since_s = peer.had_all_s if seen.since_s is None else seen.since_s
    if is_compared:
        since_s = peer.compared_s
    if copy.source:
        if peer.is_learning:
            return _counted_anew(copy, entries, entries)
        return _counted_anew(copy, entries, untold) if since_s is None else []
    taught_s = None if since_s is None else now_s - since_s
    if taught_s is not None and peer.is_learning:
        taught_s = min(taught_s, ANSWERS_S)
    if taught_s is not None and taught_s > LATE_ANSWERS_S:
        return []
    # A request that started before the full resync can touch the received entry, which HAProxy then pushes as its own.
    is_just_taught = taught_s is not None and taught_s <= ANSWERS_S
    differ = _different(peer, copy, entries, int(now_s * 1000), may_be_own=is_just_taught)
    if seen.choices < CHOICES_MAX:
        _count_choices(seen, copy, entries, differ)
    return [
        key
        for key, (server, has_other_server) in differ.items()
        if (_stays(seen, server, start, taught_s) if has_other_server else taught_s is None and key in untold)
    ]


def outdated(peer: Peer, copy: TableCopy, entries: Mapping[bytes, bytes], untold: Set[bytes]) -> list[bytes]:
    """Returns the keys for which the HAProxy is pushing the outdated state that it had when this agent started serving
    it."""
    seen = peer.seen[copy]
    if seen.change >= seen.older_until:
        return []
    return [key for key in untold & seen.older.keys() if entries.get(key) == seen.older[key]]


def _counted_anew(copy: TableCopy, entries: Mapping[bytes, bytes], untold: Container[bytes]) -> list[bytes]:
    """Returns the keys whose pushed counters are lower than those stored earlier for this load balancer."""
    found = []
    for key, data in entries.items():
        entry = copy.entries.get(key)
        if entry is not None and entry[0] is not None and entry[0] != data and key in untold:
            before, now = decode_data(copy.table, entry[0]), decode_data(copy.table, data)
            counters = [name for name, value in now.items() if isinstance(value, int) and _COUNTER.match(name)]
            if any(now[name] < before[name] for name in counters):  # type: ignore[operator]  # both values are integers
                found.append(key)
    return found


def _different(
    peer: Peer, copy: TableCopy, entries: Mapping[bytes, bytes], now_ms: int, *, may_be_own: bool
) -> dict[bytes, tuple[bytes, bool]]:
    """Finds the pushed entries that differ from an unexpired entry in the cluster.

    The result maps each key to the cluster's server and whether the HAProxy chose a different one. Entries that this
    HAProxy wrote itself are included only if `include_own` is set."""
    found, expire_ms, server_of = {}, copy.table.expire_ms, copy.layout.server
    for key, data in entries.items():
        entry = copy.entries.get(key)
        if entry is None or entry[0] is None or entry[0] == data:
            continue
        if entry[3] is peer and not may_be_own:
            continue
        if expire_ms and entry[1] + expire_ms <= now_ms:
            continue
        server = server_of(entry[0])
        found[key] = server, bool(server) and server != server_of(data)
    return found


def _count_choices(
    seen: Seen, copy: TableCopy, entries: Mapping[bytes, bytes], differ: Mapping[bytes, tuple[bytes, bool]]
) -> None:
    """Records the servers that the HAProxy chose on its own, for clients that have no entry in the cluster or a
    different server there."""
    if not copy.layout.has_text:
        return
    for key, data in entries.items():
        if (key in differ and differ[key][1]) or key not in copy.entries:
            seen.choices += 1
            seen.servers.add(copy.layout.server(data))


def _stays(seen: Seen, server: bytes, start: Start, taught_s: float | None) -> bool:
    if taught_s is not None and taught_s > ANSWERS_S:
        return server in seen.servers
    certain = CHOICES_CERTAIN if start is Start.EMPTY else CHOICES_RELOADED
    return server in seen.servers or seen.choices < certain


NEWER_MS: Final = 1_000
"""Minimum difference in write time for one state of an entry to count as newer. A smaller difference can be caused by a
slow cluster, or by a reload in which the old process transfers its tables to the new one."""
_NEAR: Final = 0x4000_0000
"""Maximum distance between the IDs of HAProxy's own updates. Entries that it received from peers have IDs half the
range away."""
_HELD_MAX: Final = 100_000
"""Maximum number of entries held until the full resync ends. Above this, the agent decides based on the entries
received so far."""


class Meeting:
    """Determines whether a HAProxy that this agent has not served before has the cluster's tables.

    A HAProxy that restarts while no agent is running requests the tables for only 5 s. After that it chooses servers on
    its own and pushes them like any other change. Its messages are indistinguishable from those of a HAProxy that kept
    running while only the agent restarted. The agent therefore requests a full resync before it accepts the first
    updates, and classifies the entries:

    - A *match* is an entry that the cluster also has, with about the same last-use time. The HAProxy either wrote it
      through an earlier agent or received it. An entry that no agent has acknowledged is not a match, because a client
      that used two load balancers simultaneously has the same time in both. Nor is a load balancer's own counter that
      differs, because a client may have returned just after a restart.
    - A *contradiction* is an entry with a different server.

    The HAProxy has the tables if there are at least as many matches as contradictions. It also has them if its update
    IDs continue from those acknowledged by this agent or by the previous one on this host (see
    `HaproxyPeerRegistry.export_acks`). If all clients in a small table are new since then, there are no matches and the
    IDs are the only evidence.

    Updates that the HAProxy pushes before its resync are deferred. HAProxy up to 3.3 pushes them again after the
    resync, so they are dropped along with the same entries in the resync. Later versions do not push them again and
    number the entries of a resync from 0. With those versions, or if no resync arrives, the deferred updates are
    written. `held_updates` contains the entries that are missing or different in the cluster."""

    def __init__(self) -> None:
        self.asked_s: float | None = None
        self.heard_s = 0.0
        """Time at which the latest part of the full resync arrived."""
        self.held: list[Pushed] = []
        self.behind: dict[TableCopy, dict[bytes, bytes]] = {}
        """Maps a table replica to the HAProxy's entries that other load balancers have since overwritten."""
        self.early: dict[HeardTable, list[Pushed]] = {}
        """Updates that arrived before the full resync. There are few, because HAProxy reads the request quickly."""
        self._again_from: dict[HeardTable, int] = {}
        """Maps a table to the ID of its first deferred update. HAProxy may push that update and all later ones
        again."""
        self._unsafe: dict[HeardTable, set[bytes]] = {}
        """Maps a table to the keys of its deferred updates, which no agent has acknowledged."""
        self._matches = self._contradictions = 0
        self.goes_on = False
        """Whether the HAProxy's update IDs continue from those that an agent has acknowledged."""

    @property
    def is_full(self) -> bool:
        return sum(len(each.entries) for each in self.held) >= _HELD_MAX

    @property
    def is_known(self) -> bool:
        """Whether the comparison shows that the HAProxy has the cluster's tables."""
        return self.goes_on or self._matches >= max(self._contradictions, 1)

    def wait(self, pushed: Pushed, safe: int | None) -> None:
        """Defers updates that arrived before the full resync.

        `acked_update_id` is the last update of this table that an agent acknowledged to a process with this process ID.
        If the IDs continue after it, or slightly before it (the last acknowledgements may have been lost), the process
        is the same. A new process starts near 1."""
        table = pushed.table
        if table.first is not None:
            self.goes_on = self.goes_on or (safe is not None and is_from(table.first, max(safe // 2, 1) + 1))
            self._again_from.setdefault(table, table.first)
            table.first = None
        self.early.setdefault(table, []).append(pushed)
        self._unsafe.setdefault(table, set()).update(pushed.entries)

    def answers(self, table: HeardTable, now_s: float) -> None:
        """Records that part of the full resync has arrived, and drops the table's deferred updates if HAProxy will push
        them again."""
        self.heard_s = now_s
        if table.first:
            self.early.pop(table, None)

    def is_answered(self) -> None:
        """Records the end of the full resync and keeps only the deferred updates that HAProxy will not push again."""
        self.early = {table: parts for table, parts in self.early.items() if table.first == 0}

    def hear(self, copy: TableCopy, pushed: Pushed, now_ms: int) -> None:
        """Compares part of the HAProxy's full resync with the cluster's entries, and counts matches and
        contradictions."""
        expire_ms, layout, others = copy.table.expire_ms, copy.layout, dict[bytes, bytes]()
        comes_again = self._is_pushed_again(pushed)
        unsafe: Container[bytes] = pushed.entries if comes_again else self._unsafe.get(pushed.table, ())
        for key, data in pushed.entries.items():
            entry = copy.entries.get(key)
            if entry is None or entry[0] is None or (expire_ms and entry[1] + expire_ms <= now_ms):
                others[key] = data
                continue
            is_same = entry[0] == data
            if expire_ms:
                later_ms = entry[1] - now_ms + max(expire_ms - pushed.left_ms.get(key, expire_ms), 0)
                is_match = abs(later_ms) <= NEWER_MS
            else:  # HAProxy sends no last-use time for tables without expiry
                later_ms, is_match = 0, is_same and layout.has_text
            if not is_same and layout.server(entry[0]) != layout.server(data):
                self._contradictions += 1
            elif is_match and (is_same or not copy.source) and key not in unsafe:
                self._matches += 1
            if not is_same and later_ms > NEWER_MS:
                self.behind.setdefault(copy, {})[key] = data
            elif not (is_same and is_match):
                others[key] = data
        if others and not comes_again:
            left_ms = {key: pushed.left_ms[key] for key in others if key in pushed.left_ms}
            self.held.append(Pushed(pushed.table, pushed.update, others, left_ms))

    def _is_pushed_again(self, pushed: Pushed) -> bool:
        """Returns whether HAProxy will push all of these entries again after its full resync. The resync starts with
        such entries. Entries that HAProxy received from a peer follow them and are not pushed."""
        again_from = self._again_from.get(pushed.table)
        return again_from is not None and bool(pushed.table.first) and (pushed.update - again_from) & U32 < _NEAR
