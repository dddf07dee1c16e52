"""Runs an agent's main loop together with the periodic tasks that all agents share.

    driver = AgentDriver(agent, progress, control_path=path)
    driver.run()

An `Agent` does its work in iterations. Between iterations, the driver prints the agent's metrics and reports its health
to systemd and the cluster's nodes. If the cluster's address or credentials have changed, it gives the agent a new
connection. The metrics are also served on a Unix socket and a TCP port (control_server.py)."""

import asyncio
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Protocol

import uvloop
from sdnotify import SystemdNotifier

from rocinante.agents.constants import STATUS_INTERVAL_S, TASK_POLL_S, WATCHDOG_INTERVAL_S
from rocinante.agents.control_server import ControlResponse, ControlServer, listen_tcp, listen_unix
from rocinante.agents.health import AgentHealth
from rocinante.agents.metrics import AgentMetrics
from rocinante.agents.progress import ProgressPrinter
from rocinante.net.http1 import JSON_CONTENT_TYPE, METRICS_CONTENT_TYPE, HttpReply


class Agent[ClusterT](Protocol):
    """The interface that an agent implements for `AgentDriver`. While one of its coroutines blocks, the control socket
    serves no requests."""

    @property
    def is_started(self) -> bool:
        """Whether startup is complete, so that systemd may start the units that depend on this agent."""
        return True

    @property
    def reports_own_health(self) -> bool:
        """Whether the cluster learns of a fault without the driver, which then collects the metrics less often."""
        return False

    @property
    def commands(self) -> Mapping[str, Callable[[], ControlResponse]]:
        """Handlers for the control socket requests that are specific to this agent, such as `POST /takeover`."""
        return {}

    async def start(self) -> None:
        """Opens the agent's sockets and files. Raises `AgentError`."""

    async def run_iteration(self) -> bool:
        """Waits briefly for work and performs it. Returns False when no more work can arrive, for example at the end of
        a capture file."""

    async def stop(self, should_abort: Callable[[], bool]) -> None:
        """Flushes pending changes and closes all resources, including the cluster connection.

        The flush has a time limit and ends early when `should_abort()` returns True. `AgentDriver` also calls this
        method after a failed start."""

    def replace_cluster(self, cluster: ClusterT, /) -> None:
        """Switches to a new cluster connection and closes the previous one."""

    def collect_metrics(self) -> AgentMetrics:
        """Returns a snapshot of the agent's metrics."""


class AgentDriver[ClusterT]:
    """Runs an agent until `stop` is called or the agent has no more work.

    - `control_path` is the path of the control socket, and `metrics_address` is the IP:PORT for Prometheus.
    - `poll_new_cluster()` returns a new cluster connection if the address or credentials have changed, otherwise None.
    - `report_health` receives the agent's health every few seconds.
    - `clock` returns monotonic seconds.
    """

    def __init__(
        self,
        agent: Agent[ClusterT],
        progress: ProgressPrinter,
        control_path: Path | None = None,
        metrics_address: str = "",
        poll_new_cluster: Callable[[], ClusterT | None] = lambda: None,
        report_health: Callable[[AgentHealth], None] = lambda _: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.agent = agent
        self._progress = progress
        self._control_path = control_path
        self._metrics_address = metrics_address
        self._poll_new_cluster = poll_new_cluster
        self._report_health = report_health
        self._clock = clock
        self._systemd = SystemdNotifier()
        self._is_started = self._was_ready = False
        """The startup and readiness state last reported to systemd and the cluster's nodes."""
        self._tasks_due_at = self._status_due_at = 0.0
        self._is_stopping = self._is_flushing = self._should_abort = False

    def stop(self) -> None:
        """Requests a graceful shutdown, in which the agent flushes pending changes and `run` returns. A second call
        abandons the flush. Intended for signal handlers."""
        self._should_abort = self._is_flushing
        self._is_stopping = True

    def run(self) -> None:
        """Runs the agent on a new event loop until it stops. Raises `AgentError`."""
        uvloop.run(self.serve())

    async def serve(self) -> None:
        """Runs the agent on the caller's event loop until it stops. Raises `AgentError`."""
        servers: list[ControlServer] = []
        watchdog = asyncio.create_task(self._feed_watchdog()) if "WATCHDOG_USEC" in os.environ else None
        try:
            self._open_servers(servers)
            await self.agent.start()
            for server in servers:
                await server.start()
            while not self._is_stopping:
                self._run_periodic_tasks()
                if not await self.agent.run_iteration():
                    break
        finally:
            self._is_flushing = True
            try:
                await self.agent.stop(lambda: self._should_abort)
            finally:
                if watchdog is not None:
                    watchdog.cancel()
                for server in servers:
                    server.close()

    async def _feed_watchdog(self) -> None:
        """Shows systemd that the event loop runs. It is a task of its own, so that it never waits for the cluster."""
        while True:
            self._systemd.notify("WATCHDOG=1")
            await asyncio.sleep(WATCHDOG_INTERVAL_S)

    def collect_metrics(self) -> AgentMetrics:
        """Returns a snapshot of the agent's metrics."""
        return self.agent.collect_metrics()

    def _open_servers(self, servers: list[ControlServer]) -> None:
        """Opens the control socket and the Prometheus port, if they are configured."""
        handlers: dict[str, Callable[[], ControlResponse]] = {
            "GET /status": lambda: HttpReply(200, self.collect_metrics().to_json(), JSON_CONTENT_TYPE),
            "GET /ready": self._handle_ready_request,
            "GET /metrics": self._handle_metrics_request,
        }
        if self._control_path is not None:
            servers.append(ControlServer(listen_unix(self._control_path), {**handlers, **self.agent.commands}))
        if self._metrics_address:
            servers.append(ControlServer(listen_tcp(self._metrics_address), handlers))

    def _handle_ready_request(self) -> ControlResponse:
        health = self.collect_metrics().health()
        return HttpReply(200, "ready\n") if health.ready else HttpReply(503, f"{health.problem}\n")

    def _handle_metrics_request(self) -> ControlResponse:
        """Serves `/metrics`. The text is rendered on a worker thread, so that the metrics of thousands of rate limit
        rules do not delay decisions."""
        metrics = self.collect_metrics()

        def render_response() -> HttpReply:
            return HttpReply(200, metrics.format_prometheus(), METRICS_CONTENT_TYPE)

        return asyncio.get_running_loop().run_in_executor(None, render_response)

    def _run_periodic_tasks(self) -> None:
        """Runs the periodic tasks that are due: printing progress, reporting health, and replacing the cluster
        connection."""
        now_s = self._clock()
        if now_s < self._tasks_due_at:
            return
        self._tasks_due_at = now_s + TASK_POLL_S
        if not self._is_started and self.agent.is_started:
            self._is_started = True
            self._systemd.notify("READY=1")
        if (cluster := self._poll_new_cluster()) is not None:
            self.agent.replace_cluster(cluster)
        is_progress_due = self._progress.is_update_due(now_s)
        if self._was_ready and self.agent.reports_own_health and not is_progress_due and now_s < self._status_due_at:
            return
        metrics = self.collect_metrics()
        if is_progress_due:
            self._progress.print_progress(metrics, now_s)
        health = metrics.reported_health()
        if now_s >= self._status_due_at or health.ready != self._was_ready:
            self._status_due_at, self._was_ready = now_s + STATUS_INTERVAL_S, health.ready
            self._systemd.notify(f"STATUS={metrics.format_status()}")
            self._report_health(health)
