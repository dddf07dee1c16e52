"""Replicates stick tables between HAProxy and the cluster: writes the updates that one HAProxy pushes and sends the
cluster's changes to the others.

Runs on the agent's event loop."""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping, Set
from ipaddress import ip_address
from math import inf
from typing import Final

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.cluster import StickTableCluster
from rocinante.agents.haproxy.entry_store import ReplicaEntry
from rocinante.agents.haproxy.metrics import NO_HAPROXY_MESSAGE, DeduplicatingLogger, HaproxyMetrics
from rocinante.agents.haproxy.packed_entries import pack_entries
from rocinante.agents.haproxy.peer import (
    HaproxyPeer,
    HaproxyPeerRegistry,
    HaproxyStartupKind,
    SavedAcks,
    build_route_id,
)
from rocinante.agents.haproxy.protocol import PushedUpdates, TableAnnouncement
from rocinante.agents.haproxy.resync_conflicts import (
    NEWER_THRESHOLD_MS,
    RESPONSE_WINDOW_S,
    PeerTableComparison,
    find_protected_keys,
    find_stale_keys,
)
from rocinante.agents.haproxy.session import HaproxySession
from rocinante.agents.haproxy.tables import TableReplica, TableReplicaRegistry
from rocinante.agents.haproxy.watcher import StickTableWatcher
from rocinante.agents.haproxy.writer import PendingUpdateBatch, StickWriterGroup
from rocinante.agents.state_file import AgentStateStorage
from rocinante.stick_tables import KeyType

log = logging.getLogger(__name__)
_IP_TYPES: Final = {KeyType.IPV4, KeyType.IPV6}


class StickReplicator:
    """Coordinates the HAProxy sessions, table replicas and cluster writers of one agent.

    - `name`: peer name that HAProxy must use for this agent. If empty, any name is accepted.
    - `clock`: time in seconds. Only differences matter, and the agent uses no other clock.
    - `host`: location string of the HAProxy instances on this host (see `peer.py`).
    - `state_store`: state saved by the previous agent process on this host, and for the next one.
    - `listen`: the agent's listen address.
    """

    def __init__(
        self,
        cluster: StickTableCluster,
        sums: Mapping[str, str],
        name: str = "",
        clock: Callable[[], float] = time.monotonic,
        host: str = "",
        state_store: AgentStateStorage | None = None,
        listen: str = "",
    ) -> None:
        self._name = name
        self.now_s = clock
        self._state_store = state_store
        self._host = host
        self._listen = listen
        self._saved_acks = _load_saved_acks(state_store, host)
        self.on_entries_used: Callable[[TableReplica, Mapping[bytes, bytes], bool], None] | None = None
        """Receives the entries that a HAProxy pushes, and whether they may be from a time without a connection."""
        self._own_peer = HaproxyPeer("renewal", "0", host)
        """The author of the agent's own writes, which every HAProxy must receive."""
        self._loop = asyncio.get_running_loop()
        self.tables = TableReplicaRegistry(sums)
        self.sessions: dict[HaproxySession, None] = {}
        """Open sessions, in the order in which they were established."""
        self.sent_count = self.error_close_count = 0
        self.received_count = 0
        """Number of updates received from HAProxy."""
        self._last_tick_s = self._last_cleanup_s = clock()
        self._last_connected_s = clock()
        """Time of the last tick at which a HAProxy was connected, or else of the agent's start."""
        self._stalled_until_s = -inf
        """The end of the last time in which this process did not run for so long that HAProxy gave up on it."""
        self._is_send_scheduled = self._is_draining = False
        self.warning_log, self.peers = DeduplicatingLogger(), HaproxyPeerRegistry(self._saved_acks)
        """`peers` tracks the HAProxy instances that this agent has served."""
        self.writers = StickWriterGroup(cluster, self.warning_log, clock, self._set_sessions_reading)
        self.watcher = StickTableWatcher(
            self.tables,
            self.writers,
            peers=self.peers,
            sessions=self.sessions,
            warning_log=self.warning_log,
            clock=clock,
            schedule_updates=self.schedule_updates,
            restore_overwritten=self._restore_overwritten,
        )
        self.watcher.start_watch(cluster)

    def replace_cluster(self, cluster: StickTableCluster) -> None:
        """Switches the writers and the watch to a new cluster connection."""
        self.writers.cluster = cluster
        self.watcher.start_watch(cluster)

    # --- session callbacks

    @property
    def has_all_tables(self) -> bool:
        return self.watcher.has_all_tables

    def now_ms(self) -> int:
        return int(self.now_s() * 1000)

    def admit_session(self, session: HaproxySession, agent_name: str, name: str, process_id: str) -> HaproxyPeer | None:
        """Registers a session that has completed its handshake and returns its peer. Logs the reason and returns None
        if the session must be closed."""
        if self._name and agent_name != self._name:
            self.warning_log.warn(
                f"{name} ({session.address}) addresses this agent as {agent_name!r}, but its name is {self._name!r}; "
                "the names must match"
            )
            return None
        if len(self.sessions) >= constants.SESSIONS_MAX:
            self.warning_log.warn(
                f"rejecting connection from {name}: the limit of {constants.SESSIONS_MAX} HAProxy "
                "connections is reached"
            )
            return None
        if not self.watcher.has_all_tables:
            self.warning_log.warn(f"cannot serve {name} yet: {self.watcher.problem}")
        location = self._get_peer_location(session)
        for other in list(self.sessions):
            if other.is_superseded_by(HaproxyPeer(name, process_id, location)):
                other.close()
            elif other.peer is not None and other.peer.name == name:
                other.peer.disconnected_at_s = other.get_abandoned_time(self._last_tick_s)
        peer = self.peers.get_or_create(name, process_id, location, self.now_s())
        peer.route_id, peer.expected_push = build_route_id(agent_name, self._host, self._listen), None
        if peer.disconnected_at_s is not None or peer.startup_kind is HaproxyStartupKind.UNKNOWN:
            peer.backlog_until_s = self.now_s() + constants.BACKLOG_S
        self.writers.drop_peer_updates(peer)
        self._note_stall()
        has_missed_updates = 0 < peer.connected_at_s < self._stalled_until_s
        self.peers.mark_connected(peer, session, self.now_s())
        # Its pushes have no times. As after a restart of the agent, only a comparison shows which are outdated.
        peer.may_have_restarted |= has_missed_updates
        self.sessions[session] = None
        log.info("%s (%s) connected", name, session.address)
        return peer

    def _note_stall(self) -> None:
        if (now_s := self.now_s()) - self._last_tick_s > constants.RELOAD_WINDOW_S:
            self._stalled_until_s = now_s

    def _get_peer_location(self, session: HaproxySession) -> str:
        """Returns the location of the session's HAProxy. All agents that serve the same HAProxy derive a matching
        location."""
        try:
            return self._host if ip_address(session.host).is_loopback else session.host
        except ValueError:
            return self._host

    def reset_peer(self, session: HaproxySession) -> HaproxyPeer:
        """Creates a new peer for a HAProxy that has no entries. Such a HAProxy is a new process, even if its name and
        process ID are unchanged."""
        assert session.peer is not None
        peer = self.peers.reset_peer(session.peer)
        peer.connection, peer.is_resync_needed = session, bool(self.tables.sums)
        return peer

    def on_session_closed(self, session: HaproxySession) -> None:
        self.sessions.pop(session, None)
        if session.peer is not None and session.peer.connection is session:
            abandoned_at_s = session.get_abandoned_time(self._last_tick_s)
            session.peer.connection, session.peer.disconnected_at_s = None, abandoned_at_s or self.now_s()

    def on_table_announced(self, session: HaproxySession, announcement: TableAnnouncement) -> None:
        """Warns if another load balancer has a table with the same name but a different key type or length. Such tables
        cannot be shared, and HAProxy does not report the mismatch."""
        table = announcement.table.table
        others = [replica.table for replica in self.tables if replica.table.name == table.name]
        if table.key_type in _IP_TYPES and {other.key_type for other in others} == _IP_TYPES:
            return  # `stick put` writes an address to both if it does not know the table
        for other in others:
            if (other.key_type, other.key_bytes) != (table.key_type, table.key_bytes):
                self.warning_log.warn(
                    f"{session}: table {table.name} has key type {table.key_type.name.lower()} ({table.key_bytes} "
                    f"bytes), but another load balancer uses {other.key_type.name.lower()} ({other.key_bytes} bytes); "
                    "they cannot share entries"
                )

    def _get_replica(self, session: HaproxySession, pushed: PushedUpdates) -> TableReplica | None:
        """Returns the replica of the table that the updates belong to, or None if the table is not shared."""
        table = pushed.table.table
        assert session.peer is not None
        if self.tables.is_sum_table(table):
            return None
        replica = self.tables.get_or_create(table, self.tables.get_source(table, session.peer))
        if replica is None:
            self.warning_log.warn(
                f"{session}: table {table.name} is not shared: the limit of {constants.TABLES_MAX} tables is reached"
            )
        return replica

    def compare_entries(self, session: HaproxySession, pushed: PushedUpdates, comparison: PeerTableComparison) -> None:
        """Compares part of a HAProxy's full resync with the cluster's entries, to determine whether it has the
        cluster's tables."""
        if (replica := self._get_replica(session, pushed)) is not None:
            replica.drop_older_tombstones(pushed.ttls_ms, self.now_ms())
            comparison.compare_entries(replica, pushed, self.now_ms())

    def on_updates_pushed(self, session: HaproxySession, pushed: PushedUpdates, *, is_resync: bool) -> None:
        """Resolves conflicts in the updates that a HAProxy pushed and queues the remaining entries for writing."""
        table, peer = pushed.table.table, session.peer
        assert peer is not None
        self.received_count += len(pushed.entries)
        replica = self._get_replica(session, pushed)
        if replica is None:
            if not is_resync:
                session.acknowledge(pushed.table.table_id, pushed.update_id)
            return
        if (
            peer.expected_push is not None
            and peer.expected_push[0] is replica
            and peer.expected_push[1] in pushed.entries
        ):
            peer.expected_push = None
        if self.on_entries_used is not None and not is_resync:
            self.on_entries_used(replica, pushed.entries, self.now_s() < peer.backlog_until_s)
        entries, update_id = _drop_empty_entries(replica, pushed.entries), pushed.update_id
        ttls_ms = pushed.ttls_ms if table.expire_ms else {}  # HAProxy sends a TTL of 0 for tables without expiry
        if is_resync:
            replica.drop_older_tombstones(ttls_ms, self.now_ms())
        concurrent_keys = session.sender.find_concurrent_keys(replica, entries)
        concurrent_uncommitted_keys = session.sender.find_concurrent_uncommitted_keys(replica, entries)
        if is_resync:
            entries, update_id = self._select_newer_entries(session, replica, entries, ttls_ms), 0
        # The HAProxy wrote these keys before it received the clear, which is still in flight.
        if cleared := replica.find_cleared_keys(concurrent_keys, peer):
            entries = {key: data for key, data in entries.items() if key not in cleared}
        protected_keys = find_protected_keys(peer, replica, entries, concurrent_keys, self.now_s())
        if not is_resync:
            protected_keys += find_stale_keys(peer, replica, entries, concurrent_keys)
        if protected_keys:
            entries = {key: data for key, data in entries.items() if key not in protected_keys}
            session.resend_entries(replica, protected_keys)
            self.schedule_updates()
        if len(entries) < len(pushed.entries):
            ttls_ms = {key: ttls_ms[key] for key in entries if key in ttls_ms}
            concurrent_keys.intersection_update(entries)
        if corrected_keys := peer.progress[replica].corrected_keys:
            corrected_keys.difference_update(entries)
        if entries or update_id:
            table_id = pushed.table.table_id
            seen_stamp = replica.seen_stamp
            clear_stamp = replica.last_clear_stamp
            concurrent_keys.update(key for key in concurrent_uncommitted_keys if key in entries)
            batch = PendingUpdateBatch(
                peer, entries, ttls_ms, concurrent_keys, table_id, update_id, session, seen_stamp, clear_stamp
            )
            if not is_resync and len(self.sessions) > 1:
                self.watcher.forward_local_push(replica, batch)
            self._queue_write(replica, batch)

    def rewrite_entries(self, replica: TableReplica, entries: Mapping[bytes, bytes], *, is_local: bool = False) -> None:
        """Writes entries of a replica again, unless a newer write is pending. They take the queue of HAProxy's updates,
        so they override neither a later one nor a clear. With `is_local`, only this agent's HAProxy receives them."""
        pending = self.writers.get_writer(replica).find_pending_keys(entries) | replica.uncommitted_keys.keys()
        if not (entries := {key: data for key, data in entries.items() if key not in pending}):
            return
        if is_local:
            replica.put(list(entries), list(entries.values()), self.now_ms(), None)
            self.schedule_updates()
        else:
            self._queue_own_write(replica, entries)

    def _queue_own_write(self, replica: TableReplica, entries: Mapping[bytes, bytes]) -> None:
        batch = PendingUpdateBatch(
            self._own_peer, entries, seen_stamp=replica.seen_stamp, clear_stamp=replica.last_clear_stamp
        )
        self._queue_write(replica, batch)

    def _restore_overwritten(self, replica: TableReplica, author: HaproxyPeer | None, keys: Set[bytes]) -> Set[bytes]:
        """Handles a committed write, of which `keys` were written by another load balancer while it was in flight. If
        it is a renewal, writes those entries again and returns their keys."""
        if author is not self._own_peer:
            return frozenset()
        keys = keys - self.writers.get_writer(replica).find_pending_keys(keys, self._own_peer)
        entries = {key: entry[0] for key, entry in replica.entries.get_many(keys).items() if entry[0] is not None}
        if entries:
            self._queue_own_write(replica, entries)
        return entries.keys()

    def _queue_write(self, replica: TableReplica, batch: PendingUpdateBatch) -> None:
        """Queues a batch for writing. Recently cleared keys go into a separate batch, because the HAProxy had received
        the clear and its new entries are valid."""
        if replica.recent_clears and (recreated_keys := batch.entries.keys() & replica.recent_clears.keys()):
            seen_stamp = max(batch.seen_stamp, *(replica.recent_clears[key].stamp for key in recreated_keys))
            for sub_batch in batch.split(recreated_keys, seen_stamp):
                if sub_batch.entries or sub_batch.update_id:
                    self.writers.write(replica, sub_batch)
        else:
            self.writers.write(replica, batch)

    def _select_newer_entries(
        self, session: HaproxySession, replica: TableReplica, entries: Mapping[bytes, bytes], ttls_ms: dict[bytes, int]
    ) -> Mapping[bytes, bytes]:
        """Returns the entries of a HAProxy's full resync that are missing or older in the cluster.

        The HAProxy's count of open connections always wins, because a restart closes them. Entries that predate a clear
        of the table are not written, and the HAProxy is sent the clear. If an entry is older than the cluster's, the
        cluster's entry is resent. A reloaded HAProxy can inherit such entries from its old process."""
        now_ms = self.now_ms()
        expire_ms = replica.table.expire_ms
        layout = replica.layout
        newer = {}
        cleared_keys = []
        older = set()
        ambiguous = dict[bytes, ReplicaEntry]()
        stored_entries = replica.entries.get_many(entries)
        if not stored_entries and replica.cleared_ms is None:
            return entries
        for key, data in entries.items():
            entry = stored_entries.get(key)
            written_ms = now_ms - max(expire_ms - ttls_ms.get(key, expire_ms), 0)
            if entry is None and replica.cleared_ms is not None and written_ms <= replica.cleared_ms:
                cleared_keys.append(key)
            elif (
                entry is None
                or (expire_ms and entry[1] + NEWER_THRESHOLD_MS < written_ms)
                or (
                    replica.source
                    and entry[0] is not None
                    and layout.read_connection_count(entry[0]) != layout.read_connection_count(data)
                )
            ):
                newer[key] = data
            elif entry[0] != data:
                is_server_different = entry[0] is None or layout.read_server_name(entry[0]) != layout.read_server_name(
                    data
                )
                # Counters can differ only because the cluster receives them slightly later.
                if expire_ms and written_ms + (0 if is_server_different else NEWER_THRESHOLD_MS) < entry[1]:
                    older.add(key)
                elif is_server_different or not (replica.source or layout.rate_aging_threshold_ms):
                    ambiguous[key] = entry
        self._resend_entries(session, replica, older)
        if ambiguous:
            self._loop.call_later(constants.SETTLE_MAX_S, self._recheck_ambiguous_entries, session, replica, ambiguous)
        if cleared_keys:
            replica.clear(cleared_keys, now_ms)
            self.schedule_updates()
        return newer

    def _recheck_ambiguous_entries(
        self, session: HaproxySession, replica: TableReplica, ambiguous: dict[bytes, ReplicaEntry]
    ) -> None:
        """Rechecks resync entries that differed from the cluster's but had about the same age, and resends those that
        are unchanged in the cluster.

        By now the HAProxy has pushed its own changes, so the remaining entries were inherited from the old process in a
        reload, and the cluster's entries win."""
        if session.is_receiving_resync and session in self.sessions:
            self._loop.call_later(constants.SETTLE_MAX_S, self._recheck_ambiguous_entries, session, replica, ambiguous)
        else:
            current = replica.entries.get_many(ambiguous)
            self._resend_entries(session, replica, {key for key, entry in current.items() if ambiguous[key] == entry})

    def _resend_entries(self, session: HaproxySession, replica: TableReplica, keys: set[bytes]) -> None:
        if keys := keys - self.writers.get_writer(replica).find_pending_keys(keys):
            session.resend_entries(replica, keys)
            self.schedule_updates()

    # --- sending updates to HAProxy

    def schedule_updates(self) -> None:
        """Schedules one round of updates to all sessions. The round includes any changes that arrive before it runs."""
        if not self._is_send_scheduled:
            self._is_send_scheduled = True
            self._loop.call_soon(self._send_updates)

    def _send_updates(self) -> None:
        self._is_send_scheduled = False
        for session in list(self.sessions):
            session.send_updates()

    def _set_sessions_reading(self, enabled: bool) -> None:
        if not (enabled and self._is_draining):
            for session in self.sessions:
                session.set_reading(enabled=enabled)

    # --- status and lifecycle

    @property
    def is_ready(self) -> bool:
        """Whether the agent is receiving the cluster's changes. HAProxy can wait for this before it starts."""
        return not self.watcher.problem

    @property
    def is_replicating(self) -> bool:
        """Whether a HAProxy is connected, and its updates reach the cluster."""
        return bool(self.sessions) and self.is_ready and not self.writers.is_cluster_unavailable

    def find_empty_tables(self, names: set[str]) -> set[str]:
        """Returns those of the tables that a HAProxy shares, but that the cluster lacks because they have no entries.
        HAProxy announces an empty table only in a full resync, so this requests one, once for each connection."""
        missing = names - {replica.table.name for replica in self.tables} - {*self.tables.sums.values()}
        if not (missing and self.is_replicating):
            return set()
        empty = missing & {name for session in self.sessions for name in session.list_tables_with_servers()}
        for session in self.sessions if empty != missing else ():
            if (peer := session.peer) and peer.tables_requested_s < session.connected_at_s:
                peer.tables_requested_s = self.now_s()
                peer.is_resync_needed |= not session.is_receiving_resync
        return empty

    def collect_metrics(self) -> HaproxyMetrics:
        """Returns a snapshot of the agent's metrics."""
        replicas, totals = list(self.tables), self.writers.totals
        peers = [session.peer for session in list(self.sessions) if session.peer is not None]
        return HaproxyMetrics(
            ready=self.is_ready,
            why=self.watcher.problem,
            load_balancers=len(peers),
            names=tuple(sorted(peer.name for peer in peers)),
            tables=len(replicas),
            entries=sum(len(replica.entries) for replica in replicas),
            waiting=self.writers.pending_count,
            write_s=round(totals.last_s, 4),
            lag_s=round(self.writers.lag_s, 4),
            updates=self.received_count,
            written=totals.records,
            batches=totals.batches,
            failures=totals.failures,
            refused=totals.rejected,
            taught=self.sent_count,
            ended=self.error_close_count,
            disconnected_s=0.0 if peers else round(self.now_s() - self._last_connected_s, 1),
        )

    async def drain(self, timeout_s: float, is_urgent: Callable[[], bool]) -> None:
        """Stops reading from HAProxy and waits until the pending entries are committed, `timeout_s` elapses or
        `is_urgent()` returns True."""
        self._is_draining = True
        self._set_sessions_reading(False)
        deadline_s = self.now_s() + timeout_s
        while self.writers.pending_count and self.now_s() < deadline_s and not is_urgent():
            await asyncio.sleep(constants.DRAIN_POLL_S)
        await asyncio.sleep(constants.DRAIN_POLL_S)  # let the event loop send the acknowledgements

    def tick(self) -> None:
        """Performs periodic maintenance: checks the session timers and removes expired entries and unused tables."""
        now_s = self.now_s()
        loop_delay_s = max(now_s - self._last_tick_s - 2 * constants.TICK_S, 0.0)
        if self.sessions:
            self._last_connected_s = now_s
        elif self._last_tick_s < self._last_connected_s + constants.DISCONNECTED_GRACE_S <= now_s:
            log.warning(NO_HAPROXY_MESSAGE)
        self._note_stall()
        self._last_tick_s = now_s
        for session in list(self.sessions):
            session.check_timers(now_s, loop_delay_s)
        if now_s - self._last_cleanup_s >= constants.CLEANUP_INTERVAL_S:
            self._last_cleanup_s = now_s
            self._warn_duplicate_names(now_s)
            self._save_state()
            if self.is_ready:
                self.watcher.revert_expired_uncommitted()
            self.tables.sweep(self.now_ms())
            self._clear_expired_marks()
            for table_key in self.tables.remove_idle_replicas(self.now_ms()):
                self.writers.remove_table(table_key)

    def _clear_expired_marks(self) -> None:
        for replica in self.tables:
            if replica.expired_marks:
                pending_keys = self.writers.get_writer(replica).find_pending_keys(replica.expired_marks)
                replica.clear_expired_marks(pending_keys | replica.uncommitted_keys.keys(), self.now_ms())
                self.schedule_updates()

    def _warn_duplicate_names(self, now_s: float) -> None:
        """Warns if two load balancers have used the same peer name for some time, because their counters would be mixed
        up."""
        sessions_by_name: dict[str, HaproxySession] = {}
        for session in self.sessions:
            if session.peer is None or now_s - session.connected_at_s < constants.DUPLICATE_NAME_GRACE_S:
                continue
            name = session.peer.name
            expected_push = session.peer.expected_push
            if (
                expected_push is not None
                and now_s - expected_push[2] > constants.DUPLICATE_NAME_GRACE_S
                and not self.writers.pending_count
            ):
                session.peer.expected_push = None
                self.warning_log.warn(
                    f"two HAProxy instances use the name {name} and have the same process ID, "
                    "so they do not receive each other's entries; give each a unique `localpeer` name"
                )
            other = sessions_by_name.setdefault(name, session)
            remote_write_s = self.watcher.remote_write_times_s.get(name, 0.0)
            if remote_write_s > session.connected_at_s + constants.DUPLICATE_NAME_GRACE_S or (
                other is not session and other.is_different_haproxy(session)
            ):
                self.warning_log.warn(
                    f"two HAProxy instances use the name {name}, which makes their sums incorrect; give each a unique "
                    "`localpeer` name. If there is only one HAProxy, two of its `peers` sections have a table with "
                    "the same name and therefore share it"
                )

    def _save_state(self) -> None:
        """Saves the acknowledged update IDs of the served peers for the next agent process on this host."""
        acks = self.peers.export_acks(self.now_s() - RESPONSE_WINDOW_S)
        if self._state_store is not None and acks != self._saved_acks:
            self._saved_acks = acks
            self._state_store.write({"host": self._host, "served": acks})

    def close(self) -> None:
        self._save_state()
        self.watcher.close()
        for session in list(self.sessions):
            session.close()


def _load_saved_acks(state_store: AgentStateStorage | None, host: str) -> SavedAcks:
    """Loads the acknowledged update IDs that the previous agent process on this host saved. If the host's addresses
    have changed, local peers are moved to the new location."""
    try:
        state = state_store.read() if state_store is not None else {}
        old_suffix = f" {state['host']}"
        acks = {
            writer: {int(table): int(acked_updates[table]) for table in acked_updates}
            for writer, acked_updates in state["served"].items()
        }
        return {
            writer.removesuffix(old_suffix) + f" {host}" if writer.endswith(old_suffix) else writer: acked_updates
            for writer, acked_updates in acks.items()
        }
    except KeyError, ValueError, TypeError, AttributeError:
        return {}


def _drop_empty_entries(replica: TableReplica, entries: Mapping[bytes, bytes]) -> Mapping[bytes, bytes]:
    """Returns the entries that contain data. HAProxy pushes an empty entry when a client returns after its entry was
    cleared and no server has responded yet."""
    if replica.layout.has_only_servers and replica.layout.empty_data in pack_entries(entries)[1].joined:
        return {key: data for key, data in entries.items() if data != replica.layout.empty_data}
    return entries
