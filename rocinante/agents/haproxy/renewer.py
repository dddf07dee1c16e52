"""Rewrites the stick entries of open connections before they expire, in the cluster and so at every HAProxy. Runs on
the agent's event loop.

HAProxy refreshes an entry only when a request or a connection begins. If a table's keys are addresses, the socket table
shows which clients are still connected. For other keys, and for a backend that has more connections than such clients,
as behind the PROXY protocol, `SessionHolds` matches entries and connections by time. The agent checks say which backend
a server's name means.

A renewal is a write, and would undo a move that has not arrived yet. It therefore waits for the next message from each
linked datacenter. If one is silent or lags, entries are renewed only in this agent's HAProxy."""

import asyncio
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import cache
from typing import Final, cast

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.checked_servers import HaproxyServer
from rocinante.agents.haproxy.replicator import StickReplicator
from rocinante.agents.haproxy.tables import TableReplica
from rocinante.agents.session_holds import Renewals, RequestLog, Scan, SessionHolds
from rocinante.agents.socket_table import KernelSocketTable, describe_query_error
from rocinante.backends.connection_counter import compute_scan_pause
from rocinante.backends.records import parse_backend_address
from rocinante.flows import Backend
from rocinante.stick_tables import KeyType, StickTable, decode_data, encode_data
from rocinante.stick_tables.values import Rate, ScalarValue, Value

_MAPPED_PREFIX: Final = bytes(10) + b"\xff\xff"
_BackendsByName = Mapping[bytes, Sequence[Backend]]
"""A name has several backends if services share a table."""


class _TableRenewal:
    """The renewal of one table. A session's ID is its key, after one byte that tells the backends of a name apart."""

    def __init__(self, replica: TableReplica, replicator: StickReplicator, are_links_live: Callable[[], bool]) -> None:
        self._are_links_live = are_links_live
        self._replica = replica
        self._replicator = replicator
        self.expire_s = replica.table.expire_ms / 1000
        self.names: _BackendsByName = {}
        self.pushed: dict[bytes, bytes] = {}
        """The entries that HAProxy has used since the last scan."""
        self.clients_due_s = -math.inf if replica.table.key_type in (KeyType.IPV4, KeyType.IPV6) else math.inf
        self._explained: set[Backend] = set()
        """The backends all of whose connections belong to clients that are keys."""
        self.forget_times()

    def forget_times(self) -> None:
        """Lets the open connections hold all sessions that their backends have."""
        self._holds = SessionHolds(f"table {self._replica.table.name}", self._replicator.now_s())
        self._scanned: set[Backend] = set()

    @property
    def backends(self) -> set[Backend]:
        return {backend for backends in self.names.values() for backend in backends}.union(self._holds.backends)

    def _find_backends(self, data: bytes | None) -> Sequence[Backend]:
        return () if data is None else self.names.get(self._replica.layout.read_server_name(data), ())

    def _assign_sessions(self, entries: Mapping[bytes, bytes | None]) -> dict[bytes, Backend]:
        backends = {data: self._find_backends(data) for data in set(entries.values())}
        return {
            (number % 256).to_bytes() + key: backend
            for key, data in entries.items()
            for number, backend in enumerate(backends[data])
        }

    async def _read_entries(self, keys: Sequence[bytes]) -> dict[bytes, bytes | None]:
        """Reads entries in batches, between which the agent serves HAProxy."""
        entries = {}
        for first in range(0, len(keys), constants.SEND_BATCH_ENTRIES):
            batch = self._replica.entries.get_many(keys[first : first + constants.SEND_BATCH_ENTRIES])
            entries.update({key: entry[0] for key, entry in batch.items()})
            await asyncio.sleep(0)
        return entries

    async def renew_held(self, scan: Scan, pushed: Mapping[bytes, bytes], *, renews_all: bool) -> None:
        """Applies a scan, and the entries that were used before it. A backend's first scan gets none of them, because
        earlier ones were not recorded: its connections then hold all its sessions."""
        holds = self._holds
        scanned_before = self._scanned
        self._scanned = self.backends & {*scan.connections, *scan.unscanned}
        scan = scan._replace(
            connections={backend: found for backend, found in scan.connections.items() if backend in self._scanned},
            unscanned=self._scanned.intersection(scan.unscanned),
        )

        def record_scan() -> Renewals:
            used = {key: backend for key, backend in self._assign_sessions(pushed).items() if backend in scanned_before}
            return holds.record_scan(scan, RequestLog(used, {}), self.expire_s, renews_all=renews_all)

        renewals = await asyncio.to_thread(record_scan)
        if renewals.unknown:
            store = self._replica.entries
            rows = store.list_rows()
            newest_rows = rows[store.get_written_ms(rows).argsort()[::-1][: constants.ADOPTED_ENTRIES_MAX]]
            stored = defaultdict(list)
            for session, backend in self._assign_sessions(
                await self._read_entries(store.get_keys(newest_rows))
            ).items():
                stored[backend].append(session)
            for backend in renewals.unknown:
                holds.add_older_sessions(backend, stored[backend])
        held = (sessions for backend, sessions in renewals.sessions if backend not in self._explained)
        await self._rewrite(list({session[1:] for sessions in held for session in sessions}))

    async def renew_clients(self, peers: Mapping[bytes, int], connections: Mapping[Backend, int]) -> None:
        """Renews the entries of connected clients. `peers` has the number of sockets for each remote address."""
        self.clients_due_s = self._replicator.now_s() + self.expire_s * constants.CLIENT_RENEWAL_SHARE
        if self._replica.table.key_type is KeyType.IPV6:
            sockets = {_MAPPED_PREFIX + key if len(key) == 4 else key: count for key, count in peers.items()}
        else:
            sockets = {key: count for key, count in peers.items() if len(key) == 4}
        explained = Counter[Backend]()
        connected = set()
        for session, backend in self._assign_sessions(await self._read_entries(list(sockets))).items():
            if connections.get(backend):  # otherwise the client uses something else on this host
                explained[backend] += sockets[session[1:]]
                connected.add(session[1:])
        self._explained = {backend for backend, count in explained.items() if count >= connections[backend]}
        await self._rewrite(list(connected))

    async def _rewrite(self, keys: Sequence[bytes]) -> None:
        replica = self._replica
        expire_ms = replica.table.expire_ms
        is_local = bool(keys) and self._replicator.is_ready and not await asyncio.to_thread(self._are_links_live)
        for first in range(0, len(keys), constants.SEND_BATCH_ENTRIES):
            if not self._replicator.is_ready:  # the replica may be outdated
                return
            now_ms = self._replicator.now_ms()
            entries = replica.entries.get_many(keys[first : first + constants.SEND_BATCH_ENTRIES])
            due = {
                key: age_rates(replica.table, data, now_ms - written_ms)
                if replica.layout.rate_aging_threshold_ms
                else data
                for key, (data, written_ms, *_) in entries.items()
                if data is not None
                and expire_ms * constants.RENEWAL_AGE_SHARE <= now_ms - written_ms < expire_ms
                and not replica.is_superseded(key, written_ms)
            }
            self._replicator.rewrite_entries(replica, due, is_local=is_local)
            await asyncio.sleep(0)


class EntryRenewer:
    """Renews the entries of the servers that `list_servers` returns."""

    def __init__(
        self,
        replicator: StickReplicator,
        list_servers: Callable[[], list[HaproxyServer]],
        sockets: KernelSocketTable,
        are_links_live: Callable[[], bool],
    ) -> None:
        self._are_links_live = cache(are_links_live)
        """The tables of one scan share its wait."""
        self._replicator = replicator
        self._list_servers = list_servers
        self._sockets = sockets
        self._tables: dict[TableReplica, _TableRenewal] = {}
        self._last_scan = Scan({}, 0.0, 0.0)
        self._was_ready = False
        replicator.on_entries_used = self.record_uses

    def record_uses(self, replica: TableReplica, entries: Mapping[bytes, bytes], is_backlog: bool) -> None:
        """Records the entries that HAProxy has pushed. Those of a backlog may have been used at any earlier time."""
        if (table := self._tables.get(replica)) is None:
            return
        if is_backlog:
            table.forget_times()
        elif len(table.pushed) < constants.PENDING_ENTRIES_MAX:
            table.pushed.update(entries.items())

    async def run(self) -> None:
        while True:
            affordable_s = compute_scan_pause(await self.renew())
            expire_s = min((table.expire_s for table in self._tables.values()), default=0.0)
            interval_s = max(affordable_s, min(expire_s / 8, constants.RENEWAL_SCAN_INTERVAL_S_MAX))
            await asyncio.sleep(max(min(interval_s, expire_s / 4), constants.TICK_S))

    async def renew(self) -> float:
        """Scans the socket table, and renews the entries that are due. Returns the CPU time of the scan."""
        self._are_links_live.cache_clear()
        self._select_tables()
        if not (tables := list(self._tables.values())):
            return 0.0
        backends = {backend for table in tables for backend in table.backends}
        with_clients = [table for table in tables if self._replicator.now_s() >= table.clients_due_s]
        started_s = self._replicator.now_s()
        pushed = [table.pushed for table in tables]
        for table in tables:
            table.pushed = {}
        try:
            scan, peers, cpu_s = await asyncio.to_thread(self._scan_sockets, backends, started_s, bool(with_clients))
        except OSError as error:
            self._replicator.warning_log.warn(f"cannot renew stick entries: {describe_query_error(error)}")
            scan = Scan({}, started_s, started_s, has_failed=True, unscanned=backends)
            peers = {}
            cpu_s = 0.0
        before = self._last_scan.connections
        for table in with_clients if before else ():
            # A health check does not last for two scans.
            lasting = {key: len(found.keys() & before.get(key, ())) for key, found in scan.connections.items()}
            await table.renew_clients(peers, lasting)
        renews_all = self._replicator.is_ready and not self._was_ready
        self._was_ready = self._replicator.is_ready
        for table, entries in zip(tables, pushed, strict=True):
            await table.renew_held(scan, entries, renews_all=renews_all)
        self._last_scan = scan
        return cpu_s

    def _select_tables(self) -> None:
        names = _index_servers(self._list_servers()) if self._replicator.has_all_tables else {}
        self._tables = {
            replica: self._tables.get(replica) or _TableRenewal(replica, self._replicator, self._are_links_live)
            for replica in self._replicator.tables
            if replica.table.name in names and replica.table.expire_ms and not replica.source
        }
        for replica, table in self._tables.items():
            table.names = names[replica.table.name]

    def _scan_sockets(
        self, backends: Collection[Backend], started_s: float, with_peers: bool
    ) -> tuple[Scan, Mapping[bytes, int], float]:
        started_cpu_s = time.thread_time()
        found = self._sockets.list_connections(backends, with_idle_times=True)
        scan = Scan(found, started_s, self._replicator.now_s())
        peers = self._sockets.count_peers() if with_peers and any(found.values()) else {}
        return scan, peers, time.thread_time() - started_cpu_s


def _index_servers(servers: Iterable[HaproxyServer]) -> dict[str, _BackendsByName]:
    """Returns the names of each table's servers. With `srvkey addr`, an entry has the address instead."""
    index: dict[str, dict[bytes, list[Backend]]] = defaultdict(lambda: defaultdict(list))
    for stick_server, address in sorted({(server.stick_server, server.address) for server in servers}):
        table, _, name = stick_server.rpartition("/")
        for text in (name, address):
            index[table][text.encode()].append(parse_backend_address(address))
    return dict(index)


def age_rates(table: StickTable, data: bytes, age_ms: int) -> bytes:
    """Returns an entry's data as of now. A rate is relative to the time of the write, and would never decay."""

    def age(value: Value) -> Value:
        if isinstance(value, Rate):
            return value._replace(age_ms=min(value.passed_ms(age_ms), constants.RATE_AGE_MS_MAX))
        return tuple(cast(ScalarValue, age(item)) for item in value) if isinstance(value, tuple) else value

    return encode_data(table, {name: age(value) for name, value in decode_data(table, data).items()})
