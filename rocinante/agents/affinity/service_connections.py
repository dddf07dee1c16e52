"""Applies the scans of the socket table to one service: updates its report, and renews the sessions that connections
hold. Runs on the event loop, apart from the methods that say otherwise.

A clean stop saves the holds for the next process. After a crash, that process holds all stored sessions of each backend
that has a connection, until those connections close. Without any saved state, it also looks for connections to the
backends of other hosts, which the previous process may have used as guests."""

import asyncio
import math
import socket
import time
from collections import deque
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from rocinante.agents.affinity.idle_sessions import IdleSessionFinder, IdleSessions
from rocinante.agents.affinity.service import SessionService
from rocinante.agents.constants import (
    HELD_SESSIONS_MAX,
    HOLD_SCAN_DELAY_TTLS_MAX,
    HOLD_SCAN_INTERVAL_S_MAX,
    HOLD_SCAN_TTLS,
)
from rocinante.agents.services.leases import ClockReading
from rocinante.agents.services.saved_state import ServiceState
from rocinante.agents.session_holds import Renewals, RequestLog, Scan, SessionHolds
from rocinante.backends import constants
from rocinante.backends.backend_record import Membership
from rocinante.backends.constants import CONNECTION_SETTLE_S
from rocinante.backends.records import parse_backend_address
from rocinante.backends.settings import KEY_HEADER, Protocol, ServiceConfig
from rocinante.errors import ResourceExhausted, RocinanteError, Unavailable
from rocinante.flows import Backend
from rocinante.flows.key import unpack_key

_CLOCK_TOLERANCE_S: Final = 5.0


class ScanOrder(NamedTuple):
    """What one service needs from a scan."""

    backends: Collection[Backend]
    config: ServiceConfig
    requests: RequestLog | None = None
    """None if the scan only counts connections."""
    older_sessions: Mapping[Backend, Collection[bytes]] = {}
    renews_all: bool = False

    @property
    def protocols(self) -> tuple[int, ...]:
        """A service without a cookie or a header of its own can be behind a handwritten `stream` block, with both."""
        config = self.config
        if config.protocol is Protocol.UDP:
            return (socket.IPPROTO_UDP,)
        if config.protocol is Protocol.TCP or config.cookie or config.header != KEY_HEADER:
            return (socket.IPPROTO_TCP,)  # so it does not depend on the module udp_diag
        return socket.IPPROTO_TCP, socket.IPPROTO_UDP

    def list_peers(self, backend: Backend) -> list[Backend]:
        """Returns the addresses whose connections count for a backend."""
        return [backend, *(Backend(backend.address, port) for port in self.config.extra_ports)]


class ServiceConnections:
    def __init__(self, service: SessionService, state: ServiceState) -> None:
        self._service = service
        self._state = state
        self._report = service.monitor.connections
        self._leases = service.monitor.leases
        now_s = time.monotonic()
        leased_s = self._leases.get_inherited_remaining_s(ClockReading(time.time(), now_s))
        unseen_until_s = now_s + leased_s + CONNECTION_SETTLE_S
        self._holds = SessionHolds(service.config.name, now_s, unseen_until_s)
        self._holds_scanned_s = -math.inf
        self._idle_finder = IdleSessionFinder()
        self._idle: Mapping[Backend, IdleSessions] | None = None
        self._is_restored = False
        self._older_sessions: dict[Backend, Collection[bytes]] = {}
        self._renewals: deque[Renewals] = deque()
        self._renewer: asyncio.Task[None] | None = None
        self._lister: asyncio.Task[None] | None = None
        """Lists the older sessions. That can wait for the cluster for longer than the renewals may."""
        self._guest_finder: asyncio.Task[None] | None = None
        self._possible_guests: set[Backend] = set()
        """The backends that the previous process may have used, until a scan has covered them."""
        self._renewed_affinity: object = None
        """The affinity that has been given all held sessions. A reload can replace it."""
        self._has_failed_renewal = False
        self.may_have_connections = True
        """Whether the last scan failed or found any."""

    def record_callers(self, now_s: float) -> bool:
        """Processes the origins of the requests since the previous call, and returns whether there were any."""
        origins = self._service.request_origins
        if not origins:
            return False
        callers = self._report.callers
        was_foreign = callers.has_foreign_proxy
        ttl_s = self._service.config.ttl_s
        callers.record_requests(now_s, ttl_s, has_local=True in origins, has_foreign=False in origins)
        origins.clear()
        if callers.has_foreign_proxy != was_foreign:
            self._state.save_foreign_proxy(callers.has_foreign_proxy)
            self._service.monitor.status.publish()
        return True

    # --- one scan

    def plan_scan(self, now_s: float, *, is_affordable: bool) -> ScanOrder | None:
        """Returns the scan that is due, if any. Unless it `is_affordable`, only a first count is, or one that
        sessions depend on."""
        service = self._service
        if self._guest_finder is None and not service.monitor.has_saved_state:
            self._guest_finder = asyncio.create_task(self._find_possible_guests())
        for task in self._list_tasks():
            if task.done():
                task.result()
        ttl_s = service.config.ttl_s
        interval_s = min(HOLD_SCAN_TTLS * ttl_s, HOLD_SCAN_INTERVAL_S_MAX)
        is_replaced = self._renewed_affinity is not service.store.affinity
        elapsed_s = now_s - self._holds_scanned_s
        is_due = is_affordable and (elapsed_s >= interval_s or is_replaced)
        if is_due or elapsed_s >= HOLD_SCAN_DELAY_TTLS_MAX * ttl_s:
            has_requests = any(service.requests)
            if has_requests or self._report.problem or self._holds.needs_scan(self._list_backends()):
                return self.plan_full_scan(now_s)
            self._holds_scanned_s = now_s
            self._renewed_affinity = service.store.affinity
            self._report.idle_sessions = {}
            self._holds.skip_scan(now_s)
        if self._report.counted and (is_affordable or self._report.awaits_first_scan(now_s)):
            return ScanOrder(self._report.counted, service.config)
        return None

    def plan_full_scan(self, now_s: float) -> ScanOrder:
        service = self._service
        requests = service.take_requests()
        backends = self._list_backends().union(self._holds.backends)
        renews_all = self._has_failed_renewal or self._renewed_affinity is not service.store.affinity
        order = ScanOrder(backends, service.config, requests, self._older_sessions, renews_all)
        self._older_sessions = {}
        self._has_failed_renewal = False
        self._holds_scanned_s = now_s
        self._renewed_affinity = service.store.affinity
        return order

    def _list_backends(self) -> set[Backend]:
        return self._report.list_backends() | self._possible_guests

    def _list_tasks(self) -> list[asyncio.Task[None]]:
        return [task for task in (self._renewer, self._lister, self._guest_finder) if task is not None]

    def update_holds(self, order: ScanOrder, scan: Scan) -> Renewals | None:
        """Runs in the scanner's thread, during which the event loop does not use the holds."""
        if order.requests is None:
            return None
        requests = order.requests
        if not self._is_restored:
            self._is_restored = True
            requests = self._restore(requests)
        for backend, sessions in order.older_sessions.items():
            self._holds.add_older_sessions(backend, sessions)
        ttl_s = self._service.config.ttl_s
        renewals = self._holds.record_scan(scan, requests, ttl_s, renews_all=order.renews_all)
        self._idle = self._idle_finder.update(self._holds, requests.sessions, scan.started_s, ttl_s)
        return renewals

    def finish_scan(self, scan: Scan, problem: str, renewals: Renewals | None) -> None:
        report = self._report
        if report.record_failure(problem) if problem else report.record_scan(scan.connections, scan.started_s):
            self._service.monitor.status.publish()
        self.may_have_connections = bool(report.problem) or any(scan.connections.values())
        if renewals is None:
            return
        if self._idle is not None:
            report.idle_sessions = {backend: self._count_idle(backend, idle) for backend, idle in self._idle.items()}
        self._possible_guests -= scan.connections.keys()
        if renewals.sessions or renewals.first_visits:
            self._renewals.append(renewals)
            if self._renewer is None or self._renewer.done():
                self._renewer = asyncio.create_task(self._run_renewals())
        unknown = [backend for backend in renewals.unknown if backend not in self._older_sessions]
        if unknown and (self._lister is None or self._lister.done()):
            self._lister = asyncio.create_task(self._hold_older_sessions(unknown))

    def _count_idle(self, backend: Backend, idle: IdleSessions) -> int:
        affinity = self._service.store.affinity
        stored = sum(affinity.get_stored_lifetime_s(flow_id, backend) is not None for flow_id in idle.sample)
        return max(0, idle.total * stored // len(idle.sample) - idle.connections)

    def was_used_recently(self, now_s: float) -> bool:
        return bool(self._report.list_recently_used(now_s))

    def end_leases(self) -> None:
        self._leases.close()

    @property
    def leased_s(self) -> float:
        """The time for which the proxy can still send requests without asking."""
        return self._leases.get_remaining_s(ClockReading(time.time(), time.monotonic()))

    # --- the held sessions

    async def _run_renewals(self) -> None:
        while self._renewals:
            try:
                await self._renew(self._renewals.popleft())
            except RocinanteError:
                self._has_failed_renewal = True

    async def _renew(self, renewals: Renewals) -> None:
        store = self._service.store
        for backend, flow_ids in renewals.first_visits:
            for flow_id in flow_ids:
                await store.claim(unpack_key(flow_id, reverse=True), backend)
        for backend, flow_ids in renewals.sessions:
            await self._keep_alive(backend, flow_ids)

    async def _hold_older_sessions(self, backends: Collection[Backend]) -> None:
        with suppress(RocinanteError):  # the next scan names the backends again
            older = await self._service.store.list_sessions(backends, HELD_SESSIONS_MAX)
            self._older_sessions |= older
            for backend, flow_ids in older.items():
                await self._keep_alive(backend, flow_ids)

    async def _find_possible_guests(self) -> None:
        service = self._service
        while True:
            try:
                self._possible_guests = set(filter(service.config.allows_guest, await service.store.list_backends()))
                return
            except Unavailable, ResourceExhausted:
                await asyncio.sleep(min(HOLD_SCAN_TTLS * service.config.ttl_s, HOLD_SCAN_INTERVAL_S_MAX))
            except RocinanteError:
                return  # a request for a guest still reveals it

    async def _keep_alive(self, backend: Backend, flow_ids: Collection[bytes]) -> None:
        """Renews sessions, and the listing of their backend."""
        service = self._service
        record = service.pool.records.get(backend)
        # A listed backend needs no use, which would also make other programs' health checks count like a request's.
        if flow_ids and (record is None or record.membership is not Membership.LISTED):
            with suppress(RocinanteError):
                await service.monitor.is_member(backend)  # a restart forgets the guests
            service.pool.record_use(backend)
        if not await service.store.keep_alive(backend, flow_ids):
            self._has_failed_renewal = True

    # --- restarts

    def save_holds(self) -> None:
        """Saves the state of the last scan. Runs in a thread, while the agent still serves requests."""
        if self._is_restored and self._state.is_enabled:
            self._state.save_holds(self._holds.to_document())

    async def close(self, *, saves: bool) -> None:
        """Stops renewing and watching. With `saves`, completes the state of `save_holds` with the requests since."""
        await self._service.watches.close()
        tasks = self._list_tasks()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if saves and self._is_restored:
            logs = [{key.hex(): str(backend) for key, backend in log.items()} for log in self._service.take_requests()]
            self._state.save_last_requests({"boot_s": _read_boot_time(), "time_s": time.time(), "logs": logs})

    def _restore(self, requests: RequestLog) -> RequestLog:
        """Loads the saved holds if they are complete and current. Returns `requests` with the saved ones."""
        holds, last = self._state.take_holds()
        if holds is None or last is None or not self._is_current(last):
            return requests
        self._holds.restore(holds)
        saved = ({bytes.fromhex(key): parse_backend_address(text) for key, text in log.items()} for log in last["logs"])
        return RequestLog(*(older | newer for older, newer in zip(saved, requests, strict=True)))

    def _is_current(self, last: Mapping[str, Any]) -> bool:
        """A reboot resets the monotonic clock. After a longer pause, a release without holds may have run."""
        is_same_boot: bool = abs(last["boot_s"] - _read_boot_time()) < _CLOCK_TOLERANCE_S
        return is_same_boot and time.time() - last["time_s"] < constants.UNUSED_TTLS_MAX * self._service.config.ttl_s


def _read_boot_time() -> float:
    return time.time() - time.monotonic()
