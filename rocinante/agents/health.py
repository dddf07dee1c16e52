"""Reports an agent's health to every node of the cluster every few seconds, for `rocinante agent list` and the web UI.

    reporter = HealthReporter("conntrack", "", make_client)
    reporter.report(AgentHealth(...))  # rate-limited; never blocks
    reporter.close()                   # removes the agent from the nodes' lists

A background thread (`agent-health`) sends the reports with its own client, so an unresponsive node never delays the
agent. The nodes respond to a gateway or director whether another host holds one of its virtual addresses too. It then
reports that as its own problem."""

import logging
import secrets
import socket
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from rocinante.agents.constants import (
    ADDRESS_SAMPLE_INTERVAL_S,
    FINAL_HEALTH_TIMEOUT_S,
    HEALTH_INTERVAL_S_MIN,
    HEALTH_TIMEOUT_S,
)
from rocinante.agents.held_addresses import HeldAddressTracker
from rocinante.client import AgentView, Client
from rocinante.errors import ConfigError, RocinanteError
from rocinante.version import __version__

log = logging.getLogger(__name__)


class AgentHealth(NamedTuple):
    """A snapshot of an agent's health. The fields correspond to those of `AgentView`."""

    ready: bool
    problem: str
    summary: str
    waiting: int
    lag_s: float
    coverage: float | None = None


class HealthReporter:
    """Sends an agent's health reports to the cluster from a background thread.

    `location` is the address or interface that the agent serves, or "" for the default. `make_client` creates a client
    that is used only for the reports."""

    def __init__(self, kind: str, location: str, make_client: Callable[[], Client]) -> None:
        self._kind = kind
        self._location = location
        self._make_client = make_client
        self._instance = secrets.randbits(64) or 1
        self._started_s = time.monotonic()
        self._changed = threading.Condition()
        self._pending: AgentHealth | None = None
        self._last_sent: AgentHealth | None = None
        self._last_sent_s = 0.0
        self._needs_new_client = False
        """Whether the next report needs a new client because the cluster's address or credentials have changed."""
        self._closed = False
        self._thread: threading.Thread | None = None
        self.addresses: HeldAddressTracker | None = None
        """Set by a gateway or director before its first report."""
        self.address_conflict = ""
        """Names the hosts that hold one of its virtual addresses at the same time, or is ""."""

    def report(self, health: AgentHealth) -> None:
        """Queues a health report if the previous one is old enough or the agent's readiness has changed."""
        last_sent = self._last_sent
        if (
            last_sent is not None
            and last_sent.ready == health.ready
            and time.monotonic() - self._last_sent_s < HEALTH_INTERVAL_S_MIN
        ):
            return
        with self._changed:
            self._pending = health
            self._changed.notify()
        if self._thread is None:
            self._thread = threading.Thread(target=self._run_report_loop, name="agent-health", daemon=True)
            self._thread.start()

    def reset_client(self) -> None:
        """Makes the next report use a new client, because the cluster's address or credentials have changed."""
        self._needs_new_client = True

    def close(self) -> None:
        """Notifies the nodes that the agent is stopping, if any report was sent before. Safe to call more than once."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join(FINAL_HEALTH_TIMEOUT_S)

    def _run_report_loop(self) -> None:
        client: Client | None = None
        try:
            while (health := self._wait_for_report()) is not None:
                if self._needs_new_client and client is not None:
                    client.close()
                    client = None
                self._needs_new_client = False
                conflict = self.address_conflict
                client = self._send_report(client, health)
                if self.address_conflict != conflict:
                    log.warning("%s", self.address_conflict or "no other host is known to hold the virtual addresses")
                    client = self._send_report(client, health)
            if client is not None and self._last_sent is not None:
                self._send_report(client, self._last_sent, is_final=True)
        finally:
            if client is not None:
                client.close()

    def _wait_for_report(self) -> AgentHealth | None:
        """Waits for the next report to send. Returns None when the reporter is closed."""
        while True:
            with self._changed:
                timeout_s = ADDRESS_SAMPLE_INTERVAL_S if self.addresses else None
                if self._changed.wait_for(lambda: self._closed or self._pending is not None, timeout_s):
                    pending, self._pending = self._pending, None
                    return None if self._closed else pending
            if self.addresses:
                self.addresses.sample(time.monotonic())

    def _send_report(self, client: Client | None, health: AgentHealth, *, is_final: bool = False) -> Client | None:
        self._last_sent, self._last_sent_s = health, time.monotonic()
        if self.address_conflict:
            health = health._replace(ready=False, problem=self.address_conflict)
        try:
            client = client or self._make_client()
            view = self._build_agent_view(health)
            if self.addresses and not is_final:
                held = self.addresses.build_report(time.monotonic())
                self.address_conflict = client.cluster._report_holder(view, held, HEALTH_TIMEOUT_S)
            else:
                timeout_s = FINAL_HEALTH_TIMEOUT_S if is_final else HEALTH_TIMEOUT_S
                client.cluster.report_agent(view, ends=is_final, timeout_s=timeout_s)
        except (ConfigError, RocinanteError) as error:  # the agent's main client logs cluster errors
            log.debug("cannot send the agent's health report to any node: %s", error)
        return client

    def _build_agent_view(self, health: AgentHealth) -> AgentView:
        return AgentView(
            kind=self._kind,
            host=socket.gethostname() or "?",
            place=self._location,
            ready=health.ready,
            problem=health.problem[:_TEXT_CHARS_MAX],
            about=health.summary[:_TEXT_CHARS_MAX],
            coverage=health.coverage,
            waiting=health.waiting,
            lag_ms=int(1000 * health.lag_s),
            up_ms=int(1000 * (time.monotonic() - self._started_s)),
            version=__version__,
            instance=self._instance,
        )


_TEXT_CHARS_MAX = 250
"""Maximum number of characters in a text field of a health report."""
