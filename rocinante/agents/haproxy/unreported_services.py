"""Tells the nodes about a service whose report the agent cannot write, for example for lack of a permission.

HAProxy serves that service, so drains must wait for it. The agent therefore registers as one of its balancers, which
`sticks: write` allows. It does not unregister when it stops, because HAProxy continues."""

import logging
import math
import os
import secrets
import socket
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from rocinante.agents.constants import HEALTH_TIMEOUT_S
from rocinante.agents.haproxy import constants
from rocinante.client import Client
from rocinante.errors import RocinanteError
from rocinante.formats.agents import BALANCER_KIND, AgentView
from rocinante.version import __version__

log = logging.getLogger(__name__)
_PROBLEM_CHARACTERS_MAX: Final = 200
_RETRY_DELAY_S: Final = 2.0


@dataclass(slots=True)
class _Registration:
    instance: int = field(default_factory=lambda: secrets.randbits(64) or 1)
    problem: str | None = None
    sent_s: float = -math.inf


class UnreportedServices:
    """Keeps the nodes' registry of balancers current. `status_instance` is the ID of the agent's reports."""

    def __init__(self, status_instance: int) -> None:
        self._status_instance = status_instance
        self._started_s = time.monotonic()
        self._retry_s = -math.inf
        self._registrations: dict[str, _Registration] = {}

    def is_due(self, problems: Mapping[str, str]) -> bool:
        return time.monotonic() >= self._retry_s and any(
            self._is_due(name, problem) for name, problem in problems.items()
        )

    def _is_due(self, service: str, problem: str) -> bool:
        if (last := self._registrations.get(service)) is None or problem != last.problem:
            return True
        return bool(problem) and time.monotonic() - last.sent_s >= constants.REPORT_INTERVAL_S

    def send(self, client: Client, problems: Mapping[str, str]) -> None:
        """Registers the services that have a problem, and unregisters the others once, which also replaces the entry
        of a previous process. Blocks."""
        for name, problem in problems.items():
            if not self._is_due(name, problem):
                continue
            registration = self._registrations.setdefault(name, _Registration())
            try:
                view = self._build_view(name, registration.instance, problem)
                client.cluster.report_agent(view, ends=not problem, timeout_s=HEALTH_TIMEOUT_S)
            except RocinanteError as error:  # the publisher has logged why the cluster is unusable
                log.debug("cannot register as a balancer of %s: %s", name, error)
                self._retry_s = time.monotonic() + _RETRY_DELAY_S
                return
            registration.problem = problem
            registration.sent_s = time.monotonic()

    def _build_view(self, service: str, instance: int, problem: str) -> AgentView:
        return AgentView(
            kind=BALANCER_KIND,
            name=service,
            host=socket.gethostname() or "?",
            place=f"HAProxy agent, pid {os.getpid()}",
            ready=not problem,
            problem=problem and f"cannot report the backends: {problem}"[:_PROBLEM_CHARACTERS_MAX],
            up_ms=int(1000 * (time.monotonic() - self._started_s)),
            version=__version__,
            instance=instance,
            pid=os.getpid(),
            status_instance=f"{self._status_instance:x}",
        )
