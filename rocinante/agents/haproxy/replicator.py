"""Replicates stick tables between HAProxy and the cluster: writes the updates that one HAProxy pushes and sends the
cluster's changes to the others.

Runs on the agent's event loop."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from ipaddress import ip_address

from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.cluster import Cluster
from rocinante.agents.haproxy.metrics import NO_HAPROXY, HaproxyFigures, Notices
from rocinante.agents.haproxy.peer import Peer, Peers, Served, route_of
from rocinante.agents.haproxy.protocol import Announced, Pushed
from rocinante.agents.haproxy.resync_conflicts import NEWER_MS, Meeting, outdated, remembered
from rocinante.agents.haproxy.session import Session
from rocinante.agents.haproxy.tables import Entry, TableCopy, Tables
from rocinante.agents.haproxy.watcher import Following
from rocinante.agents.haproxy.writer import Part, Writers
from rocinante.agents.state_file import Notes

log = logging.getLogger(__name__)


class Exchange:
    """Coordinates the HAProxy sessions, table replicas and cluster writers of one agent.

    - `name`: peer name that HAProxy must use for this agent. If empty, any name is accepted.
    - `clock`: time in seconds. Only differences matter, and the agent uses no other clock.
    - `host`: location string of the HAProxy instances on this host (see `peer.py`).
    - `state_store`: state saved by the previous agent process on this host, and for the next one.
    - `listen`: the agent's listen address.
    """

    def __init__(
        self,
        cluster: Cluster,
        sums: Mapping[str, str],
        name: str = "",
        clock: Callable[[], float] = time.monotonic,
        host: str = "",
        notes: Notes | None = None,
        listen: str = "",
    ) -> None:
        self._name, self.now_s, self._notes = name, clock, notes
        self._host, self._listen, self._noted = host, listen, _served_before(notes, host)
        self._loop = asyncio.get_running_loop()
        self.tables = Tables(sums)
        self.sessions: dict[Session, None] = {}
        """Open sessions, in the order in which they were established."""
        self.taught = self.ended_for_a_reason = 0
        self.received = 0
        """Number of updates received from HAProxy."""
        self._ticked_s = self._tidied_s = clock()
        self._connected_s = clock()
        """Time of the last tick at which a HAProxy was connected, or else of the agent's start."""
        self._is_teaching = self._is_ending = False
        self.notices, self.peers = Notices(), Peers(self._noted)
        """`peers` tracks the HAProxy instances that this agent has served."""
        self.writers = Writers(cluster, self.notices, clock, self._let_read)
        self.following = Following(
            self.tables,
            self.writers,
            peers=self.peers,
            sessions=self.sessions,
            notices=self.notices,
            clock=clock,
            schedule_updates=self.schedule_updates,
        )
        self.following.follow(cluster)

    def exchange(self, cluster: Cluster) -> None:
        """Switches the writers and the watch to a new cluster connection."""
        self.writers.cluster = cluster
        self.following.follow(cluster)

    # --- session callbacks

    @property
    def is_whole(self) -> bool:
        return self.following.is_whole

    def now_ms(self) -> int:
        return int(self.now_s() * 1000)

    def admits(self, session: Session, called: str, name: str, process: str) -> Peer | None:
        """Registers a session that has completed its handshake and returns its peer. Logs the reason and returns None
        if the session must be closed."""
        if self._name and called != self._name:
            self.notices.say(
                f"{name} ({session.address}) addresses this agent as {called!r}, but its name is {self._name!r}; the names must match"
            )
            return None
        if len(self.sessions) >= bounds.PROCESSES_MAX:
            self.notices.say(f"rejecting connection from {name}: the limit of {bounds.PROCESSES_MAX} HAProxy connections is reached")
            return None
        if not self.following.is_whole:
            self.notices.say(f"cannot serve {name} yet: {self.following.problem}")
        place = self._place(session)
        for other in list(self.sessions):
            if other.is_left_by(Peer(name, process, place)):
                other.close()
            elif other.peer is not None and other.peer.name == name:
                other.peer.left_s = other.silent_from(self._ticked_s)
        peer = self.peers.get(name, process, place, self.now_s())
        peer.route, peer.awaited = route_of(called, self._host, self._listen), None
        self.writers.forget(peer)
        self.peers.begin(peer, session, self.now_s())
        self.sessions[session] = None
        log.info("%s (%s) connected", name, session.address)
        return peer

    def _place(self, session: Session) -> str:
        """Returns the location of the session's HAProxy. All agents that serve the same HAProxy derive a matching
        location."""
        try:
            return self._host if ip_address(session.host).is_loopback else session.host
        except ValueError:
            return self._host

    def begins_empty(self, session: Session) -> Peer:
        """Creates a new peer for a HAProxy that has no entries. Such a HAProxy is a new process, even if its name and
        process ID are unchanged."""
        assert session.peer is not None
        peer = self.peers.replace(session.peer)
        peer.connection, peer.must_ask = session, bool(self.tables.sums)
        return peer

    def ended(self, session: Session) -> None:
        self.sessions.pop(session, None)
        if session.peer is not None and session.peer.connection is session:
            left_s = session.silent_from(self._ticked_s)
            session.peer.connection, session.peer.left_s = None, left_s or self.now_s()

    def announced(self, session: Session, announced: Announced) -> None:
        """Warns if another load balancer has a table with the same name but a different key type or length. Such tables
        cannot be shared, and HAProxy does not report the mismatch."""
        table = announced.table.table
        for copy in self.tables:
            other = copy.table
            if other.name == table.name and (other.key_type, other.key_bytes) != (table.key_type, table.key_bytes):
                self.notices.say(
                    f"{session}: table {table.name} has key type {table.key_type.name.lower()} ({table.key_bytes} bytes), but another load balancer uses {other.key_type.name.lower()} ({other.key_bytes} bytes); they cannot share entries"
                )

    def _copy_of(self, session: Session, pushed: Pushed) -> TableCopy | None:
        """Returns the replica of the table that the updates belong to, or None if the table is not shared."""
        table = pushed.table.table
        assert session.peer is not None
        if self.tables.is_sum(table):
            return None
        copy = self.tables.get(table, self.tables.source_of(table, session.peer))
        if copy is None:
            self.notices.say(f"{session}: table {table.name} is not shared: the limit of {bounds.TABLES_MAX} tables is reached")
        return copy

    def compare(self, session: Session, pushed: Pushed, meeting: Meeting) -> None:
        """Compares part of a HAProxy's full resync with the cluster's entries, to determine whether it has the
        cluster's tables."""
        if (copy := self._copy_of(session, pushed)) is not None:
            meeting.hear(copy, pushed, self.now_ms())

    def pushed(self, session: Session, pushed: Pushed, *, is_resync: bool) -> None:
        """Resolves conflicts in the updates that a HAProxy pushed and queues the remaining entries for writing."""
        table, peer = pushed.table.table, session.peer
        assert peer is not None
        self.received += len(pushed.entries)
        copy = self._copy_of(session, pushed)
        if copy is None:
            if not is_resync:
                session.acknowledge(pushed.table.number, pushed.update)
            return
        if peer.awaited is not None and peer.awaited[0] is copy and peer.awaited[1] in pushed.entries:
            peer.awaited = None
        entries, update = _with_server(copy, pushed.entries), pushed.update
        left_ms = pushed.left_ms if table.expire_ms else {}  # HAProxy sends a TTL of 0 for tables without expiry
        crossed, crossed_early = session.taught.crossed(copy, entries), session.taught.crossed_early(copy, entries)
        if is_resync:
            entries, update = self._select_newer(session, copy, entries, left_ms), 0
        # The HAProxy wrote these keys before it received the clear, which is still in flight.
        if cleared := copy.cleared(crossed, peer):
            entries = {key: data for key, data in entries.items() if key not in cleared}
        stays = remembered(peer, copy, entries, crossed, self.now_s())
        if not is_resync:
            stays += outdated(peer, copy, entries, crossed)
        if stays:
            entries = {key: data for key, data in entries.items() if key not in stays}
            session.tell_again(copy, stays)
            self.schedule_updates()
        if len(entries) < len(pushed.entries):
            left_ms = {key: left_ms[key] for key in entries if key in left_ms}
            crossed &= entries.keys()
        peer.seen[copy].corrected.difference_update(entries)
        if entries or update:
            number, seen, clear = pushed.table.number, copy.seen, copy.last_clear
            crossed |= crossed_early & entries.keys()
            part = Part(peer, entries, left_ms, crossed, number, update, session, seen, clear)
            if not is_resync and len(self.sessions) > 1:
                self.following.pushed(copy, part)
            self._write(copy, part)

    def _write(self, copy: TableCopy, part: Part) -> None:
        """Queues a batch for writing. Recently cleared keys go into a separate batch, because the HAProxy had received
        the clear and its new entries are valid."""
        if copy.lately and (anew := part.entries.keys() & copy.lately.keys()):
            seen = max(part.seen, *(copy.lately[key][0] for key in anew))
            for some in part.split(anew, seen):
                if some.entries or some.update:
                    self.writers.write(copy, some)
        else:
            self.writers.write(copy, part)

    def _select_newer(
        self, session: Session, copy: TableCopy, entries: dict[bytes, bytes], left_ms: dict[bytes, int]
    ) -> dict[bytes, bytes]:
        """Returns the entries of a HAProxy's full resync that are missing or older in the cluster.

        The HAProxy's count of open connections always wins, because a restart closes them. Entries that predate a clear
        of the table are not written, and the HAProxy is sent the clear. If an entry is older than the cluster's, the
        cluster's entry is resent. A reloaded HAProxy can inherit such entries from its old process."""
        now_ms, expire_ms, layout = self.now_ms(), copy.table.expire_ms, copy.layout
        newer, gone, older, unclear = {}, [], set(), dict[bytes, Entry]()
        for key, data in entries.items():
            entry = copy.entries.get(key)
            written_ms = now_ms - max(expire_ms - left_ms.get(key, expire_ms), 0)
            if entry is None and copy.cleared_ms is not None and written_ms <= copy.cleared_ms:
                gone.append(key)
            elif (
                entry is None
                or (expire_ms and entry[1] + NEWER_MS < written_ms)
                or (copy.source and entry[0] is not None and layout.connections(entry[0]) != layout.connections(data))
            ):
                newer[key] = data
            elif entry[0] != data:
                is_other = entry[0] is None or layout.server(entry[0]) != layout.server(data)
                # Counters can differ only because the cluster receives them slightly later.
                if expire_ms and written_ms + (0 if is_other else NEWER_MS) < entry[1]:
                    older.add(key)
                elif is_other or not (copy.source or layout.ages_from_ms):
                    unclear[key] = entry
        self._tell_again(session, copy, older)
        if unclear:
            self._loop.call_later(bounds.SETTLE_MAX_S, self._compare_again, session, copy, unclear)
        if gone:
            copy.clear(gone, now_ms)
            self.schedule_updates()
        return newer

    def _compare_again(self, session: Session, copy: TableCopy, unclear: dict[bytes, Entry]) -> None:
        """Rechecks resync entries that differed from the cluster's but had about the same age, and resends those that
        are unchanged in the cluster.

        By now the HAProxy has pushed its own changes, so the remaining entries were inherited from the old process in a
        reload, and the cluster's entries win."""
        if session.sends_all and session in self.sessions:
            self._loop.call_later(bounds.SETTLE_MAX_S, self._compare_again, session, copy, unclear)
        else:
            self._tell_again(session, copy, {key for key, entry in unclear.items() if copy.entries.get(key) is entry})

    def _tell_again(self, session: Session, copy: TableCopy, keys: set[bytes]) -> None:
        if keys := keys - self.writers.of(copy).under_way(keys):
            session.tell_again(copy, keys)
            self.schedule_updates()

    # --- sending updates to HAProxy

    def schedule_updates(self) -> None:
        """Schedules one round of updates to all sessions. The round includes any changes that arrive before it runs."""
        if not self._is_teaching:
            self._is_teaching = True
            self._loop.call_soon(self._teach)

    def _teach(self) -> None:
        self._is_teaching = False
        for session in list(self.sessions):
            session.teach()

    def _let_read(self, on: bool) -> None:
        if not (on and self._is_ending):
            for session in self.sessions:
                session.read(on=on)

    # --- status and lifecycle

    @property
    def is_ready(self) -> bool:
        """Whether the agent is receiving the cluster's changes. HAProxy can wait for this before it starts."""
        return not self.following.problem

    def figures(self) -> HaproxyFigures:
        """Returns a snapshot of the agent's metrics."""
        copies, written = list(self.tables), self.writers.written
        peers = [session.peer for session in list(self.sessions) if session.peer is not None]
        return HaproxyFigures(
            ready=self.is_ready,
            why=self.following.problem,
            load_balancers=len(peers),
            names=tuple(sorted(peer.name for peer in peers)),
            tables=len(copies),
            entries=sum(len(copy.entries) for copy in copies),
            waiting=self.writers.waiting,
            write_s=round(written.last_s, 4),
            lag_s=round(self.writers.lag_s, 4),
            updates=self.received,
            written=written.records,
            batches=written.batches,
            failures=written.failures,
            refused=written.refused,
            taught=self.taught,
            ended=self.ended_for_a_reason,
            disconnected_s=0.0 if peers else round(self.now_s() - self._connected_s, 1),
        )

    async def drain(self, timeout_s: float, is_urgent: Callable[[], bool]) -> None:
        """Stops reading from HAProxy and waits until the pending entries are committed, `timeout_s` elapses or
        `is_urgent()` returns True."""
        self._is_ending = True
        self._let_read(False)
        until_s = self.now_s() + timeout_s
        while self.writers.waiting and self.now_s() < until_s and not is_urgent():
            await asyncio.sleep(bounds.DRAIN_POLL_S)
        await asyncio.sleep(bounds.DRAIN_POLL_S)  # let the event loop send the acknowledgements

    def tick(self) -> None:
        """Performs periodic maintenance: checks the session timers and removes expired entries and unused tables."""
        now_s = self.now_s()
        late_s = max(now_s - self._ticked_s - 2 * bounds.TICK_S, 0.0)
        if self.sessions:
            self._connected_s = now_s
        elif self._ticked_s < self._connected_s + bounds.DISCONNECTED_S <= now_s:
            log.warning(NO_HAPROXY)
        self._ticked_s = now_s
        for session in list(self.sessions):
            session.look(now_s, late_s)
        if now_s - self._tidied_s >= bounds.TIDY_S:
            self._tidied_s = now_s
            self._warn_of_equal_names(now_s)
            self._save_notes()
            if self.is_ready:
                self.following.correct_early()
            self.tables.sweep(self.now_ms())
            for where in self.tables.forget_idle(self.now_ms()):
                self.writers.forget_table(where)

    def _warn_of_equal_names(self, now_s: float) -> None:
        """Warns if two load balancers have used the same peer name for some time, because their counters would be mixed
        up."""
        there: dict[str, Session] = {}
        for session in self.sessions:
            if session.peer is None or now_s - session.began_s < bounds.NAMESAKES_S:
                continue
            name = session.peer.name
            awaited = session.peer.awaited
            if awaited is not None and now_s - awaited[2] > bounds.NAMESAKES_S and not self.writers.waiting:
                session.peer.awaited = None
                self.notices.say(
                    f"two HAProxy instances use the name {name} and have the same process ID, so they do not receive each other's entries; give each a unique `localpeer` name"
                )
            other = there.setdefault(name, session)
            elsewhere_s = self.following.elsewhere_s.get(name, 0.0)
            if elsewhere_s > session.began_s + bounds.NAMESAKES_S or (
                other is not session and other.is_of_another(session)
            ):
                self.notices.say(
                    f"two HAProxy instances use the name {name}, which makes their sums incorrect; give each a unique `localpeer` name. If there is only one HAProxy, two of its `peers` sections have a table with the same name and therefore share it"
                )

    def _save_notes(self) -> None:
        """Saves the acknowledged update IDs of the served peers for the next agent process on this host."""
        if self._notes is not None and (served := self.peers.served()) != self._noted:
            self._noted = served
            self._notes.write({"host": self._host, "served": served})

    def close(self) -> None:
        self._save_notes()
        self.following.close()
        for session in list(self.sessions):
            session.close()


def _served_before(notes: Notes | None, host: str) -> Served:
    """Loads the acknowledged update IDs that the previous agent process on this host saved. If the host's addresses
    have changed, local peers are moved to the new location."""
    try:
        past = notes.read() if notes is not None else {}
        before = f" {past['host']}"
        served = {writer: {int(table): int(safe[table]) for table in safe} for writer, safe in past["served"].items()}
        return {
            writer.removesuffix(before) + f" {host}" if writer.endswith(before) else writer: safe
            for writer, safe in served.items()
        }
    except (KeyError, ValueError, TypeError, AttributeError):
        return {}


def _with_server(copy: TableCopy, entries: dict[bytes, bytes]) -> dict[bytes, bytes]:
    """Returns the entries that contain data. HAProxy pushes an empty entry when a client returns after its entry was
    cleared and no server has responded yet."""
    if copy.layout.has_only_servers and copy.layout.empty in entries.values():
        return {key: data for key, data in entries.items() if data != copy.layout.empty}
    return entries
