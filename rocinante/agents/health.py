"""Reports an agent's health to every node of the cluster every few seconds, for `rocinante agent list` and the web UI.

    reporter = HealthReporter("conntrack", "", make_client)
    reporter.report(AgentHealth(...))  # rate-limited; never blocks
    reporter.close()                   # removes the agent from the nodes' lists

A background thread (`agent-health`) sends the reports with its own client, so an unresponsive node never delays the
agent."""

from __future__ import annotations

import logging
import secrets
import socket
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from rocinante.agents.bounds import HEALTH_ANSWER_S, HEALTH_END_S, HEALTH_S
from rocinante.client import AgentView, Client
from rocinante.errors import ConfigError, RocinanteError
from rocinante.version import __version__

log = logging.getLogger(__name__)


class Health(NamedTuple):
    """A snapshot of an agent's health. The fields correspond to those of `AgentView`."""

    ready: bool
    problem: str
    about: str
    waiting: int
    lag_s: float
    coverage: float | None = None


class Telling:
    """Sends an agent's health reports to the cluster from a background thread.

    `location` is the address or interface that the agent serves, or "" for the default. `make_client` creates a client
    that is used only for the reports."""

    def __init__(self, kind: str, place: str, make_client: Callable[[], Client]) -> None:
        self._kind, self._place, self._make_client = kind, place, make_client
        self._instance = secrets.randbits(64) or 1
        self._began_s = time.monotonic()
        self._changed = threading.Condition()
        self._news: Health | None = None
        self._told: Health | None = None
        self._told_s = 0.0
        self._is_other = False
        """Whether the next report needs a new client because the cluster's address or credentials have changed."""
        self._closed = False
        self._thread: threading.Thread | None = None

    def tell(self, health: Health) -> None:
        """Queues a health report if the previous one is old enough or the agent's readiness has changed."""
        told = self._told
        if told is not None and told.ready == health.ready and time.monotonic() - self._told_s < HEALTH_S:
            return
        with self._changed:
            self._news = health
            self._changed.notify()
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="agent-health", daemon=True)
            self._thread.start()

    def exchange(self) -> None:
        """Makes the next report use a new client, because the cluster's address or credentials have changed."""
        self._is_other = True

    def close(self) -> None:
        """Notifies the nodes that the agent is stopping, if any report was sent before. Safe to call more than once."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join(HEALTH_END_S)

    def _run(self) -> None:
        client: Client | None = None
        try:
            while (health := self._next()) is not None:
                if self._is_other and client is not None:
                    client.close()
                    client = None
                self._is_other = False
                client = self._say(client, health)
            if client is not None and self._told is not None:
                self._say(client, self._told, ends=True)
        finally:
            if client is not None:
                client.close()

    def _next(self) -> Health | None:
        """Waits for the next report to send. Returns None when the reporter is closed."""
        with self._changed:
            self._changed.wait_for(lambda: self._closed or self._news is not None)
            news, self._news = self._news, None
            return None if self._closed else news

    def _say(self, client: Client | None, health: Health, *, ends: bool = False) -> Client | None:
        self._told, self._told_s = health, time.monotonic()
        try:
            client = client or self._make_client()
            client.cluster.tell_agent(
                self._view(health), ends=ends, timeout_s=HEALTH_END_S if ends else HEALTH_ANSWER_S
            )
        except (ConfigError, RocinanteError) as error:  # the agent's main client logs cluster errors
            log.debug("cannot send the agent's health report to any node: %s", error)
        return client

    def _view(self, health: Health) -> AgentView:
        return AgentView(
            kind=self._kind,
            host=socket.gethostname() or "?",
            place=self._place,
            ready=health.ready,
            problem=health.problem[:_TEXT_MAX],
            about=health.about[:_TEXT_MAX],
            coverage=health.coverage,
            waiting=health.waiting,
            lag_ms=int(1000 * health.lag_s),
            up_ms=int(1000 * (time.monotonic() - self._began_s)),
            version=__version__,
            instance=self._instance,
        )


_TEXT_MAX = 200
"""Maximum number of characters in a text field of a health report."""
