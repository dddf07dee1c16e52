"""Runs an agent's main loop together with the periodic tasks that all agents share.

    driver = AgentDriver(agent, progress, control_path=path)
    driver.run()

An `Agent` does its work in iterations. Between iterations, the driver prints the agent's metrics and reports its health
to systemd and the cluster's nodes. If the cluster's address or credentials have changed, it gives the agent a new
connection. The metrics are also served on a Unix socket and a TCP port (control_server.py)."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Generic, Protocol, TypeVar

import uvloop
from sdnotify import SystemdNotifier

from rocinante.agents.bounds import LOOK_S, STATUS_S
from rocinante.agents.control_server import Answer, Control, listening_at, listening_on
from rocinante.agents.health import Health
from rocinante.agents.metrics import Figures
from rocinante.agents.progress import Report
from rocinante.net.http1 import JSON, METRICS, HttpReply

Cluster = TypeVar("Cluster")
Cluster_contra = TypeVar("Cluster_contra", contravariant=True)


class Agent(Protocol[Cluster_contra]):
    """The interface that an agent implements for `AgentDriver`. While one of its coroutines blocks, the control socket
    serves no requests."""

    @property
    def is_up(self) -> bool:
        """Whether startup is complete, so that systemd may start the units that depend on this agent."""
        return True

    @property
    def commands(self) -> Mapping[str, Callable[[], Answer]]:
        """Handlers for the control socket requests that are specific to this agent, such as `POST /takeover`."""
        return {}

    async def start(self) -> None:
        """Opens the agent's sockets and files. Raises `AgentError`."""

    async def turn(self) -> bool:
        """Waits briefly for work and performs it. Returns False when no more work can arrive, for example at the end of
        a capture file."""

    async def stop(self, is_urgent: Callable[[], bool]) -> None:
        """Flushes pending changes and closes all resources, including the cluster connection.

        The flush has a time limit and ends early when `should_abort()` returns True. `AgentDriver` also calls this
        method after a failed start."""

    def exchange(self, cluster: Cluster_contra, /) -> None:
        """Switches to a new cluster connection and closes the previous one."""

    def figures(self) -> Figures:
        """Returns a snapshot of the agent's metrics."""


class Frame(Generic[Cluster]):
    """Runs an agent until `stop` is called or the agent has no more work.

    - `control_path` is the path of the control socket, and `metrics_address` is the IP:PORT for Prometheus.
    - `poll_new_cluster()` returns a new cluster connection if the address or credentials have changed, otherwise None.
    - `report_health` receives the agent's health every few seconds.
    - `clock` returns monotonic seconds.
    """

    def __init__(
        self,
        agent: Agent[Cluster],
        report: Report,
        control: Path | None = None,
        metrics: str = "",
        renewed: Callable[[], Cluster | None] = lambda: None,
        tell: Callable[[Health], None] = lambda _: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.agent, self._report, self._control, self._metrics = agent, report, control, metrics
        self._renewed, self._tell, self._clock = renewed, tell, clock
        self._systemd = SystemdNotifier()
        self._is_up = self._was_ready = False
        """The startup and readiness state last reported to systemd and the cluster's nodes."""
        self._look_at = self._status_at = 0.0
        self._is_stopping = self._writes_last = self._is_urgent = False

    def stop(self) -> None:
        """Requests a graceful shutdown, in which the agent flushes pending changes and `run` returns. A second call
        abandons the flush. Intended for signal handlers."""
        self._is_urgent = self._writes_last
        self._is_stopping = True

    def run(self) -> None:
        """Runs the agent on a new event loop until it stops. Raises `AgentError`."""
        uvloop.run(self.serve())

    async def serve(self) -> None:
        """Runs the agent on the caller's event loop until it stops. Raises `AgentError`."""
        controls: list[Control] = []
        try:
            self._open(controls)
            await self.agent.start()
            for control in controls:
                await control.start()
            while not self._is_stopping:
                self._do_common_tasks()
                if not await self.agent.turn():
                    break
        finally:
            self._writes_last = True
            try:
                await self.agent.stop(lambda: self._is_urgent)
            finally:
                for control in controls:
                    control.close()

    def figures(self) -> Figures:
        """Returns a snapshot of the agent's metrics."""
        return self.agent.figures()

    def _open(self, controls: list[Control]) -> None:
        """Opens the control socket and the Prometheus port, if they are configured."""
        answers: dict[str, Callable[[], Answer]] = {
            "GET /status": lambda: HttpReply(200, self.figures().json(), JSON),
            "GET /ready": self._ready,
            "GET /metrics": self._show_metrics,
        }
        if self._control is not None:
            controls.append(Control(listening_at(self._control), {**answers, **self.agent.commands}))
        if self._metrics:
            controls.append(Control(listening_on(self._metrics), answers))

    def _ready(self) -> Answer:
        health = self.figures().health()
        return HttpReply(200, "ready\n") if health.ready else HttpReply(503, f"{health.problem}\n")

    def _show_metrics(self) -> Answer:
        """Serves `/metrics`. The text is rendered on a worker thread, so that the metrics of thousands of rate limit
        rules do not delay decisions."""
        figures = self.figures()

        def make() -> HttpReply:
            return HttpReply(200, figures.metrics(), METRICS)

        return asyncio.get_running_loop().run_in_executor(None, make)

    def _do_common_tasks(self) -> None:
        """Runs the periodic tasks that are due: printing progress, reporting health, and replacing the cluster
        connection."""
        now_s = self._clock()
        if now_s < self._look_at:
            return
        self._look_at = now_s + LOOK_S
        if not self._is_up and self.agent.is_up:
            self._is_up = True
            self._systemd.notify("READY=1")
        if (cluster := self._renewed()) is not None:
            self.agent.exchange(cluster)
        figures = self.figures()
        if self._report.due(now_s):
            self._report.show(figures, now_s)
        health = figures.reported_health()
        if now_s >= self._status_at or health.ready != self._was_ready:
            self._status_at, self._was_ready = now_s + STATUS_S, health.ready
            self._systemd.notify(f"STATUS={figures.summary()}")
            self._tell(health)
