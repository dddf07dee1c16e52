"""Scans the socket table for all services together, in a thread, and no more often than its cost allows."""

import asyncio
import socket
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.service_connections import ScanOrder, ServiceConnections
from rocinante.agents.proxy_sockets import ProxySocketTable
from rocinante.agents.services.saved_state import StateDatabase
from rocinante.agents.session_holds import Renewals, Scan
from rocinante.agents.socket_table import Connections, describe_query_error
from rocinante.backends.connection_counter import compute_scan_pause
from rocinante.backends.constants import CONNECTION_SETTLE_S
from rocinante.flows import Backend

_Outcome = tuple[Scan, str, Renewals | None]


class ConnectionScanner:
    """The agent adds its services to `services`, and ends each with `remove`."""

    def __init__(self, database: StateDatabase, instance: int) -> None:
        self._database = database
        self._instance = instance
        self.services: dict[str, ServiceConnections] = {}
        self.table = ProxySocketTable()
        self._affordable_s = 0.0
        self._task: asyncio.Task[None] | None = None
        self._stopped = asyncio.Event()

    def start(self) -> None:
        self.table.restore(self._database.load_callers(), self._instance)
        self._task = asyncio.create_task(self._run())

    def raise_if_failed(self) -> None:
        """Raises the exception that has ended the scans, so that the agent never reports frozen counts."""
        if self._task is not None and self._task.done():
            self._task.result()

    async def _run(self) -> None:
        while not self._stopped.is_set():
            now_s = time.monotonic()
            orders = {}
            for service in self.services.values():
                service.record_callers(now_s)
                if (order := service.plan_scan(now_s, is_affordable=now_s >= self._affordable_s)) is not None:
                    orders[service] = order
            await self._scan(orders, now_s)
            with suppress(TimeoutError):
                async with asyncio.timeout(constants.SCANNER_TICK_S):
                    await self._stopped.wait()

    async def _scan(self, orders: Mapping[ServiceConnections, ScanOrder], started_s: float) -> None:
        if not orders:
            return
        outcomes, cpu_s = await asyncio.to_thread(self._run_queries, orders, started_s)
        before_s = time.thread_time()
        for service in self.services.values():
            if service in outcomes:
                service.finish_scan(*outcomes[service])
        self._database.save_callers(self.table.export(self._instance))
        self._affordable_s = started_s + compute_scan_pause(cpu_s + time.thread_time() - before_s)

    def _run_queries(
        self, orders: Mapping[ServiceConnections, ScanOrder], started_s: float
    ) -> tuple[dict[ServiceConnections, _Outcome], float]:
        """Runs in a thread. Returns the outcome for each service, and the CPU time."""
        before_s = time.thread_time()
        with_idle_times = any(order.requests is not None for order in orders.values())
        results = {
            protocol: self._query(orders.values(), protocol, with_idle_times)
            for protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP)
        }
        finished_s = time.monotonic()
        outcomes = {}
        for service, order in orders.items():
            tables, problems = zip(*(results[protocol] for protocol in order.protocols), strict=True)
            has_failed = bool(problems[0])  # the TCP connections of a service with both still hold their sessions
            found = {} if has_failed else {backend: _collect(order, backend, tables) for backend in order.backends}
            scan = Scan(found, started_s, finished_s, has_failed, order.backends if has_failed else ())
            outcomes[service] = scan, next(filter(None, problems), ""), service.update_holds(order, scan)
        return outcomes, time.thread_time() - before_s

    def _query(
        self, orders: Iterable[ScanOrder], protocol: int, with_idle_times: bool
    ) -> tuple[Mapping[Backend, Connections], str]:
        selected = (order for order in orders if protocol in order.protocols)
        backends = {peer for order in selected for backend in order.backends for peer in order.list_peers(backend)}
        try:
            return self.table.list_connections(backends, protocol, with_idle_times=with_idle_times), ""
        except OSError as error:
            return {}, describe_query_error(error)

    async def stop(self) -> None:
        """Takes the last scan, and saves the holds. Call it while the agent still serves requests."""
        self._stopped.set()
        for service in self.services.values():
            service.end_leases()
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)
        now_s = time.monotonic()
        for service in self.services.values():
            service.record_callers(now_s)
        await self._scan_all()
        idle = [item for item in self.services.values() if not item.may_have_connections]
        leased_s = max((item.leased_s for item in idle), default=0.0)
        if leased_s or any(item.was_used_recently(now_s) for item in idle):
            await asyncio.sleep(leased_s + CONNECTION_SETTLE_S)  # the proxy may be about to connect
            await self._scan_all()
        for service in self.services.values():
            await asyncio.to_thread(service.save_holds)

    async def _scan_all(self) -> None:
        now_s = time.monotonic()
        await self._scan({service: service.plan_full_scan(now_s) for service in self.services.values()}, now_s)

    async def remove(self, name: str) -> bool:
        """Ends the scans of a service. Returns whether its proxy may still have users when the agent stops.

        A service that has left the file never has any, because nothing would ever report their end."""
        service = self.services.pop(name)
        is_stopping = self._stopped.is_set()
        await service.close(saves=is_stopping)
        may_connect = service.may_have_connections or service.leased_s > 0
        return is_stopping and (service.record_callers(time.monotonic()) or may_connect)


def _collect(order: ScanOrder, backend: Backend, tables: Iterable[Mapping[Backend, Connections]]) -> Connections:
    """Returns a backend's connections on all of its ports."""
    parts = [part for table in tables for peer in order.list_peers(backend) if (part := table.get(peer))]
    return parts[0] if len(parts) == 1 else {cookie: idle_ms for part in parts for cookie, idle_ms in part.items()}
