"""Protects the cluster's entries from being overwritten by a HAProxy that has not received them yet. Performs no I/O.

HAProxy requests its peers' tables only at startup and gives up after 5 s without a response. Until it has the tables,
it treats every client as new: it picks any server, counts from 0, and pushes the result like any other change. It
stores the server when the response arrives, so a request that started before the full resync can overwrite a received
entry afterward.

A HAProxy is considered *unsynchronized* if it has requested a full resync, if it replaces another process with its
name, or if `PeerTableComparison` shows that it lacks the tables. The cluster's entry then wins and is resent to the
HAProxy in these cases:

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

import re
from collections.abc import Container, Mapping, Set
from typing import Final

from rocinante.agents.haproxy.layout import U32_MAX
from rocinante.agents.haproxy.peer import HaproxyPeer, HaproxyStartupKind, TableSyncProgress
from rocinante.agents.haproxy.protocol import AnnouncedTable, PushedUpdates, is_update_id_at_or_after
from rocinante.agents.haproxy.tables import TableReplica
from rocinante.stick_tables import decode_data

RESPONSE_WINDOW_S: Final = 1.0
"""Time within which most HTTP requests that started before a full resync receive their response."""
LATE_RESPONSE_WINDOW_S: Final = 30.0
RESTART_CHOICE_THRESHOLD: Final = 1_000
RELOAD_CHOICE_THRESHOLD: Final = 20
_COUNTER_NAME_PATTERN: Final = re.compile(r"gpc|.*_cnt$")
SERVER_CHOICES_MAX: Final = 10_000
"""Number of server choices after which the agent stops counting, because more would not affect the outcome."""


def find_protected_keys(
    peer: HaproxyPeer,
    replica: TableReplica,
    entries: Mapping[bytes, bytes],
    undelivered_keys: Container[bytes],
    now_s: float,
) -> list[bytes]:
    """Returns the pushed keys for which the cluster's entry wins over the HAProxy's. `undelivered_keys` are the keys
    that the HAProxy may not have received yet."""
    startup_kind, is_recently_verified = peer.startup_kind, now_s - peer.verified_at_s <= RESPONSE_WINDOW_S
    if startup_kind is HaproxyStartupKind.UNKNOWN and not (
        replica.source or peer.is_receiving_from_peers or is_recently_verified
    ):
        return []
    progress = peer.progress[replica]
    synced_at_s = peer.resync_completed_s if progress.synced_at_s is None else progress.synced_at_s
    if is_recently_verified:
        synced_at_s = peer.verified_at_s
    if replica.source:
        if peer.is_receiving_from_peers:
            return _find_reset_counters(replica, entries, entries)
        return _find_reset_counters(replica, entries, undelivered_keys) if synced_at_s is None else []
    since_sync_s = None if synced_at_s is None else now_s - synced_at_s
    if since_sync_s is not None and peer.is_receiving_from_peers:
        since_sync_s = min(since_sync_s, RESPONSE_WINDOW_S)
    if since_sync_s is not None and since_sync_s > LATE_RESPONSE_WINDOW_S:
        return []
    # A request that started before the full resync can touch the received entry, which HAProxy then pushes as its own.
    is_recently_synced = since_sync_s is not None and since_sync_s <= RESPONSE_WINDOW_S
    conflicts = _find_conflicts(peer, replica, entries, int(now_s * 1000), include_own=is_recently_synced)
    if progress.server_choice_count < SERVER_CHOICES_MAX:
        _count_server_choices(progress, replica, entries, conflicts)
    return [
        key
        for key, (server, has_other_server) in conflicts.items()
        if (
            _should_keep_server(progress, server, startup_kind, since_sync_s)
            if has_other_server
            else since_sync_s is None and key in undelivered_keys
        )
    ]


def find_stale_keys(
    peer: HaproxyPeer, replica: TableReplica, entries: Mapping[bytes, bytes], undelivered_keys: Set[bytes]
) -> list[bytes]:
    """Returns the keys for which the HAProxy is pushing the outdated state that it had when this agent started serving
    it."""
    progress = peer.progress[replica]
    if progress.change >= progress.stale_until_change:
        return []
    return [
        key
        for key in undelivered_keys & progress.stale_entries.keys()
        if entries.get(key) == progress.stale_entries[key]
    ]


def _find_reset_counters(
    replica: TableReplica, entries: Mapping[bytes, bytes], undelivered_keys: Container[bytes]
) -> list[bytes]:
    """Returns the keys whose pushed counters are lower than those stored earlier for this load balancer."""
    reset_keys = []
    for key, entry in replica.entries.get_many(entries).items():
        data = entries[key]
        if entry[0] is not None and entry[0] != data and key in undelivered_keys:
            stored, pushed_values = decode_data(replica.table, entry[0]), decode_data(replica.table, data)
            counters = [
                name
                for name, value in pushed_values.items()
                if isinstance(value, int) and _COUNTER_NAME_PATTERN.match(name)
            ]
            # Both values are integers.
            if any(pushed_values[name] < stored[name] for name in counters):  # type: ignore[operator]
                reset_keys.append(key)
    return reset_keys


def _find_conflicts(
    peer: HaproxyPeer, replica: TableReplica, entries: Mapping[bytes, bytes], now_ms: int, *, include_own: bool
) -> dict[bytes, tuple[bytes, bool]]:
    """Finds the pushed entries that differ from an unexpired entry in the cluster.

    The result maps each key to the cluster's server and whether the HAProxy chose a different one. Entries that this
    HAProxy wrote itself are included only if `include_own` is set."""
    conflicts = {}
    expire_ms = replica.table.expire_ms
    read_server_name = replica.layout.read_server_name
    for key, entry in replica.entries.get_many(entries).items():
        data = entries[key]
        if entry[0] is None or entry[0] == data:
            continue
        if entry[3] == peer.author_id and not include_own:
            continue
        if expire_ms and entry[1] + expire_ms <= now_ms:
            continue
        server = read_server_name(entry[0])
        conflicts[key] = server, bool(server) and server != read_server_name(data)
    return conflicts


def _count_server_choices(
    progress: TableSyncProgress,
    replica: TableReplica,
    entries: Mapping[bytes, bytes],
    conflicts: Mapping[bytes, tuple[bytes, bool]],
) -> None:
    """Records the servers that the HAProxy chose on its own, for clients that have no entry in the cluster or a
    different server there."""
    if not replica.layout.has_server_name:
        return
    for key, data in entries.items():
        if (key in conflicts and conflicts[key][1]) or key not in replica.entries:
            progress.server_choice_count += 1
            progress.chosen_servers.add(replica.layout.read_server_name(data))


def _should_keep_server(
    progress: TableSyncProgress, server: bytes, startup_kind: HaproxyStartupKind, since_sync_s: float | None
) -> bool:
    if since_sync_s is not None and since_sync_s > RESPONSE_WINDOW_S:
        return server in progress.chosen_servers
    threshold = RESTART_CHOICE_THRESHOLD if startup_kind is HaproxyStartupKind.RESTARTED else RELOAD_CHOICE_THRESHOLD
    return server in progress.chosen_servers or progress.server_choice_count < threshold


NEWER_THRESHOLD_MS: Final = 1_000
"""Minimum difference in write time for one state of an entry to count as newer. A smaller difference can be caused by a
slow cluster, or by a reload in which the old process transfers its tables to the new one."""
_OWN_UPDATE_DISTANCE_MAX: Final = 0x4000_0000
"""Maximum distance between the IDs of HAProxy's own updates. Entries that it received from peers have IDs half the
range away."""
_HELD_ENTRIES_MAX: Final = 100_000
"""Maximum number of entries held until the full resync ends. Above this, the agent decides based on the entries
received so far."""


class PeerTableComparison:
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
        self.requested_at_s: float | None = None
        self.last_received_s = 0.0
        """Time at which the latest part of the full resync arrived."""
        self.held_updates: list[PushedUpdates] = []
        self.stale_entries: dict[TableReplica, dict[bytes, bytes]] = {}
        """Maps a table replica to the HAProxy's entries that other load balancers have since overwritten."""
        self.deferred_updates: dict[AnnouncedTable, list[PushedUpdates]] = {}
        """Updates that arrived before the full resync. There are few, because HAProxy reads the request quickly."""
        self._first_deferred_ids: dict[AnnouncedTable, int] = {}
        """Maps a table to the ID of its first deferred update. HAProxy may push that update and all later ones
        again."""
        self._unacked_keys: dict[AnnouncedTable, set[bytes]] = {}
        """Maps a table to the keys of its deferred updates, which no agent has acknowledged."""
        self._matches = self._contradictions = 0
        self.continues_update_ids = False
        """Whether the HAProxy's update IDs continue from those that an agent has acknowledged."""

    @property
    def is_deferral_buffer_full(self) -> bool:
        return sum(len(updates.entries) for updates in self.held_updates) >= _HELD_ENTRIES_MAX

    @property
    def is_synchronized(self) -> bool:
        """Whether the comparison shows that the HAProxy has the cluster's tables."""
        return self.continues_update_ids or self._matches >= max(self._contradictions, 1)

    def defer_updates(self, pushed: PushedUpdates, acked_update_id: int | None) -> None:
        """Defers updates that arrived before the full resync.

        `acked_update_id` is the last update of this table that an agent acknowledged to a process with this process ID.
        If the IDs continue after it, or slightly before it (the last acknowledgements may have been lost), the process
        is the same. A new process starts near 1."""
        table = pushed.table
        if table.first_update_id is not None:
            self.continues_update_ids = self.continues_update_ids or (
                acked_update_id is not None
                and is_update_id_at_or_after(table.first_update_id, max(acked_update_id // 2, 1) + 1)
            )
            self._first_deferred_ids.setdefault(table, table.first_update_id)
            table.first_update_id = None
        self.deferred_updates.setdefault(table, []).append(pushed)
        self._unacked_keys.setdefault(table, set()).update(pushed.entries)

    def on_resync_progress(self, table: AnnouncedTable, now_s: float) -> None:
        """Records that part of the full resync has arrived, and drops the table's deferred updates if HAProxy will push
        them again."""
        self.last_received_s = now_s
        if table.first_update_id:
            self.deferred_updates.pop(table, None)

    def on_resync_finished(self) -> None:
        """Records the end of the full resync and keeps only the deferred updates that HAProxy will not push again."""
        self.deferred_updates = {
            table: updates for table, updates in self.deferred_updates.items() if table.first_update_id == 0
        }

    def compare_entries(self, replica: TableReplica, pushed: PushedUpdates, now_ms: int) -> None:
        """Compares part of the HAProxy's full resync with the cluster's entries, and counts matches and
        contradictions."""
        expire_ms = replica.table.expire_ms
        layout = replica.layout
        known_keys = set[bytes]()
        will_be_repeated = self._will_be_pushed_again(pushed)
        unacked_keys: Container[bytes] = (
            pushed.entries if will_be_repeated else self._unacked_keys.get(pushed.table, ())
        )
        for key, entry in replica.entries.get_many(pushed.entries).items():
            if entry[0] is None or (expire_ms and entry[1] + expire_ms <= now_ms):
                continue
            data = pushed.entries[key]
            is_same = entry[0] == data
            if expire_ms:
                cluster_newer_by_ms = entry[1] - now_ms + max(expire_ms - pushed.ttls_ms.get(key, expire_ms), 0)
                is_match = abs(cluster_newer_by_ms) <= NEWER_THRESHOLD_MS
            else:  # HAProxy sends no last-use time for tables without expiry
                cluster_newer_by_ms, is_match = 0, is_same and layout.has_server_name
            if not is_same and layout.read_server_name(entry[0]) != layout.read_server_name(data):
                self._contradictions += 1
            elif is_match and (is_same or not replica.source) and key not in unacked_keys:
                self._matches += 1
            if not is_same and cluster_newer_by_ms > NEWER_THRESHOLD_MS:
                self.stale_entries.setdefault(replica, {})[key] = data
                known_keys.add(key)
            elif is_same and is_match:
                known_keys.add(key)
        if len(known_keys) < len(pushed.entries) and not will_be_repeated:
            entries_to_write = {key: data for key, data in pushed.entries.items() if key not in known_keys}
            ttls_ms = {key: pushed.ttls_ms[key] for key in entries_to_write if key in pushed.ttls_ms}
            self.held_updates.append(PushedUpdates(pushed.table, pushed.update_id, entries_to_write, ttls_ms))

    def _will_be_pushed_again(self, pushed: PushedUpdates) -> bool:
        """Returns whether HAProxy will push all of these entries again after its full resync. The resync starts with
        such entries. Entries that HAProxy received from a peer follow them and are not pushed."""
        first_deferred_id = self._first_deferred_ids.get(pushed.table)
        return (
            first_deferred_id is not None
            and bool(pushed.table.first_update_id)
            and (pushed.update_id - first_deferred_id) & U32_MAX < _OWN_UPDATE_DISTANCE_MAX
        )
