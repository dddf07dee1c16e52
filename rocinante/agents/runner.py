"""Runs any agent: one loop that does the agent's work, and the tasks that all agents have in common.

    frame = Frame(agent, report, control=path)
    frame.run()

An agent (`Agent`) works in turns. Between two turns the frame prints the agent's figures, and reports its health to
systemd and to the cluster's nodes. If the cluster's address or credentials have changed, it gives the agent a new
connection. The same figures are served on a Unix socket and on a TCP port (control_server.py).
"""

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
    """An agent's own work. While one of its coroutines blocks, no request is answered on its control socket."""

    @property
    def is_up(self) -> bool:
        """Whether systemd may start the units that wait for this agent."""
        return True

    @property
    def commands(self) -> Mapping[str, Callable[[], Answer]]:
        """The requests that only this agent answers on its control socket, such as `POST /takeover`."""
        return {}

    async def start(self) -> None:
        """Opens the agent's sockets and files. Raises AgentError."""

    async def turn(self) -> bool:
        """Waits briefly for work, and does it. Returns False when no more work can arrive, such as at the end of a
        file."""

    async def stop(self, is_urgent: Callable[[], bool]) -> None:
        """Writes the waiting changes, in bounded time, and stops when `is_urgent()`. Closes everything, also the
        connection to the cluster. The frame also calls it after a failed start."""

    def exchange(self, cluster: Cluster_contra, /) -> None:
        """Replaces the connection to the cluster, and closes the previous one."""

    def figures(self) -> Figures:
        """Returns the present figures."""


class Frame(Generic[Cluster]):
    """Runs an agent until `stop`, or until it has no more work. `control` is the path of its Unix socket, `metrics` the
    IP:PORT for Prometheus. `renewed()` returns a new connection to the cluster if its address or credentials have
    changed, or else None. `tell` receives the agent's health every few seconds. `clock`: seconds, monotonic."""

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
        """The state that the agent reports to systemd and to the cluster's nodes."""
        self._look_at = self._status_at = 0.0
        self._is_stopping = self._writes_last = self._is_urgent = False

    def stop(self) -> None:
        """Makes the agent write its waiting changes, and `run` return. A second call ends the agent without the
        remaining writes. For signal handlers."""
        self._is_urgent = self._writes_last
        self._is_stopping = True

    def run(self) -> None:
        """Runs the agent until it ends. Raises AgentError."""
        uvloop.run(self.serve())

    async def serve(self) -> None:
        """Runs the agent until it ends, on the caller's event loop. Raises AgentError."""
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
        """Returns the agent's present figures."""
        return self.agent.figures()

    def _open(self, controls: list[Control]) -> None:
        """Opens the control socket and the port for Prometheus, if they are configured."""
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
        """Writes the text on another thread, because those of thousands of rules must not delay decisions."""
        figures = self.figures()

        def make() -> HttpReply:
            return HttpReply(200, figures.metrics(), METRICS)

        return asyncio.get_running_loop().run_in_executor(None, make)

    def _do_common_tasks(self) -> None:
        """Does the common tasks that are due: figures, health, and a changed connection."""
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
