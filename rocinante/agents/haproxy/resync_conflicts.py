"""Keeps the cluster's entries if a HAProxy overwrites them only because it has not received them. PURE.

HAProxy requests its peers' tables only while it starts, and gives up after 5 s without an answer. Until it has the
tables it treats every client as new: it chooses any server, counts from 0, and pushes that like any other change. It
stores a server when the response arrives. So a request that began before the full resync can overwrite a received entry
after it.

A HAProxy is a *newcomer* if it has requested a full resync, if it follows another process of its name, or if a
comparison shows that it does not have the tables (`Meeting`). The cluster's entry is then kept, and sent to the HAProxy
again,

1. until the HAProxy has received the table: always;
2. for `ANSWERS_S` after that: if the HAProxy has another server;
3. for `LATE_ANSWERS_S`: if it has another server, but sends other clients to the stored one, which therefore works.

In tables with a load balancer's own counts, a greater count is kept until the load balancer has received the table.

While other peers still send entries to the HAProxy, the second rule applies, and greater counts are kept. The process
before a reload can have older entries than the cluster, and send them after the agent's full resync. The second rule
also applies after a comparison that has found the tables, because another agent may have sent them just before.

A stored server may have been removed from the configuration. If a newcomer has chosen servers for `CHOICES_CERTAIN`
clients and never that one, its own choice wins. After a reload `CHOICES_RELOADED` clients are enough, because a reload
is the usual way to remove a server.

A HAProxy that continued while no agent served it is no newcomer. But it has not received the other load balancers'
writes of that time, and pushes some of its older entries again. These are ignored, too (`outdated`)."""

from __future__ import annotations

import re
from collections.abc import Container, Mapping, Set
from typing import Final

from rocinante.agents.haproxy.peer import Peer, Seen, Start
from rocinante.agents.haproxy.protocol import U32, HeardTable, Pushed, is_from
from rocinante.agents.haproxy.tables import TableCopy
from rocinante.sticks import decode_data

ANSWERS_S: Final = 1.0
"""The time within which most requests that began before a full resync are answered."""
LATE_ANSWERS_S: Final = 30.0
CHOICES_CERTAIN: Final = 1_000
CHOICES_RELOADED: Final = 20
_COUNTER: Final = re.compile(r"gpc|.*_cnt$")
CHOICES_MAX: Final = 10_000
"""The agent stops counting choices at this number, because more would change nothing."""


def remembered(
    peer: Peer,
    copy: TableCopy,
    entries: Mapping[bytes, bytes],
    untold: Container[bytes],
    now_s: float,
) -> list[bytes]:
    """Returns the keys for which the cluster's entry is kept. `untold`: keys that this HAProxy may not have received
    yet."""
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
    # a request from before the full resync can touch the received entry, which HAProxy then pushes as its own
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
    """Returns the keys for which the HAProxy pushes the older state that it had when this agent began to serve it."""
    seen = peer.seen[copy]
    if seen.change >= seen.older_until:
        return []
    return [key for key in untold & seen.older.keys() if entries.get(key) == seen.older[key]]


def _counted_anew(copy: TableCopy, entries: Mapping[bytes, bytes], untold: Container[bytes]) -> list[bytes]:
    """Returns the keys whose counts are lower than this load balancer's earlier ones."""
    found = []
    for key, data in entries.items():
        entry = copy.entries.get(key)
        if entry is not None and entry[0] is not None and entry[0] != data and key in untold:
            before, now = decode_data(copy.table, entry[0]), decode_data(copy.table, data)
            counters = [name for name, value in now.items() if isinstance(value, int) and _COUNTER.match(name)]
            if any(now[name] < before[name] for name in counters):  # type: ignore[operator]  # numbers
                found.append(key)
    return found


def _different(
    peer: Peer, copy: TableCopy, entries: Mapping[bytes, bytes], now_ms: int, *, may_be_own: bool
) -> dict[bytes, tuple[bytes, bool]]:
    """Returns key → (the cluster's server, whether this HAProxy has another one), for entries that differ and have not
    expired. Entries that this HAProxy wrote itself are included only with `may_be_own`."""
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
    """Counts the servers that the HAProxy has chosen by itself: for clients without an entry in the cluster, or with
    another server there."""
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
"""A state of an entry counts as newer if it was written at least this much later. A smaller difference can come from a
slow cluster, or from a reload, in which the old process sends its tables to the new one."""
_NEAR: Final = 0x4000_0000
"""HAProxy's own updates have numbers that are nearer to each other than this. The entries that it has received have
numbers half of the range away."""
_HELD_MAX: Final = 100_000
"""Entries that are held until the answer ends. With more of them, the agent decides by the part that has arrived."""


class Meeting:
    """Finds out whether a HAProxy has the cluster's tables, if this agent has not served it before.

    A HAProxy that is restarted while no agent runs requests the tables for only 5 s. After that it chooses servers by
    itself, and pushes them like any other change. Its messages are the same as those of a HAProxy that continued while
    only the agent was restarted. So the agent requests all entries of the HAProxy before it accepts the first updates,
    and compares them:

    - a *match* is an entry that the cluster also has, with about the same time of its last use. The HAProxy wrote it
      through an earlier agent, or received it. An entry that no agent has acknowledged is no match, because a client
      that used two load balancers at the same time has the same time in both. Nor is a load balancer's own count that
      differs, because a client may have returned just after a restart;
    - a *contradiction* is an entry with another server.

    With at least as many matches as contradictions, the HAProxy has the tables. It also has them if its updates
    continue the numbers that were acknowledged by this agent or the last one on this host (`Peers.served`). If all
    clients of a small table are new since then, there are no matches, and only the numbers show it.

    Updates that the HAProxy pushed before its answer wait. HAProxy up to 3.3 pushes them again after the answer. So
    they are dropped, together with the same entries in the answer. Later versions do not push them again, and number
    the entries of an answer from 0. With these versions, or without an answer, the updates are written. `held` has the
    entries that are missing or different in the cluster."""

    def __init__(self) -> None:
        self.asked_s: float | None = None
        self.heard_s = 0.0
        """The time at which the last part of the answer arrived."""
        self.held: list[Pushed] = []
        self.behind: dict[TableCopy, dict[bytes, bytes]] = {}
        """Copy of a table → the HAProxy's older entries, which others have written since."""
        self.early: dict[HeardTable, list[Pushed]] = {}
        """Updates that arrived before the answer. There are few of them, because HAProxy reads the request quickly."""
        self._again_from: dict[HeardTable, int] = {}
        """Table → the number of the first update in `early`. HAProxy may push it and all later ones again."""
        self._unsafe: dict[HeardTable, set[bytes]] = {}
        """Table → the keys of the updates in `early`, which no agent has acknowledged."""
        self._matches = self._contradictions = 0
        self.goes_on = False
        """Whether the HAProxy's updates continue the numbers that an agent has acknowledged."""

    @property
    def is_full(self) -> bool:
        return sum(len(each.entries) for each in self.held) >= _HELD_MAX

    @property
    def is_known(self) -> bool:
        """Whether the HAProxy has the cluster's tables."""
        return self.goes_on or self._matches >= max(self._contradictions, 1)

    def wait(self, pushed: Pushed, safe: int | None) -> None:
        """Keeps updates that arrived before the answer. `safe`: the last update of this table that an agent
        acknowledged to a process with this process number. If the numbers continue after it, or a little before it (the
        last acknowledgements may have been lost), it is the same process. Another process begins near 1."""
        table = pushed.table
        if table.first is not None:
            self.goes_on = self.goes_on or (safe is not None and is_from(table.first, max(safe // 2, 1) + 1))
            self._again_from.setdefault(table, table.first)
            table.first = None
        self.early.setdefault(table, []).append(pushed)
        self._unsafe.setdefault(table, set()).update(pushed.entries)

    def answers(self, table: HeardTable, now_s: float) -> None:
        """Records that a part of the answer has arrived."""
        self.heard_s = now_s
        if table.first:
            self.early.pop(table, None)

    def is_answered(self) -> None:
        """Records the end of the answer."""
        self.early = {table: parts for table, parts in self.early.items() if table.first == 0}

    def hear(self, copy: TableCopy, pushed: Pushed, now_ms: int) -> None:
        """Compares a part of the answer with the cluster's entries."""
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
            else:  # HAProxy does not send the time of the last use of such an entry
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
        """Whether HAProxy pushes all of these entries again after its answer. The answer begins with such entries. The
        entries that the HAProxy has received from a peer follow, and are not pushed."""
        again_from = self._again_from.get(pushed.table)
        return again_from is not None and bool(pushed.table.first) and (pushed.update - again_from) & U32 < _NEAR
