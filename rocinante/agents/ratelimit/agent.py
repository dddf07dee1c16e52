"""Options and lifecycle of the rate limit agent, which `agents/runner.py` runs.

One event loop serves the listener and the control sockets. The threads of `client.limits` synchronize the counters with
the cluster."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from rocinante.agents.control_server import address_of
from rocinante.agents.errors import AgentError
from rocinante.agents.ratelimit import bounds
from rocinante.agents.ratelimit.config import load_rules, stamps_of
from rocinante.agents.ratelimit.config_reload import in_pieces, load_rules_aside
from rocinante.agents.ratelimit.metrics import RatelimitFigures, RatelimitTally, limits_text
from rocinante.agents.ratelimit.priority import come_first
from rocinante.agents.ratelimit.server import Answers, Port
from rocinante.agents.ratelimit.service import Decider
from rocinante.agents.runner import Agent
from rocinante.client import Client
from rocinante.client.limits import Limits
from rocinante.errors import ConfigError, RocinanteError
from rocinante.net.tls import Tls, TlsFiles

log = logging.getLogger(__name__)
_SWITCH_S = 0.0002
"""Python's thread switch interval. It is short so that the threads that synchronize counters do not delay decisions for
long."""
_UNKNOWN_ERROR_S = 86_400.0


@dataclass(frozen=True, slots=True)
class Options:
    """Configuration of the rate limit agent."""
    limits: tuple[Path, ...]
    """Limit files, and directories that contain them."""
    listen: tuple[str, ...] = (bounds.LISTEN,)
    """Addresses (IP:PORT) to listen on. Each address serves all protocols."""
    name: str = ""
    """Display name of this front end. If empty, the host name is used."""
    tls: TlsFiles | None = None
    wants_certificate: bool = False
    control: Path | None = None
    metrics: str = ""
    """Address (IP:PORT) on which Prometheus metrics are served in addition to the main listener."""
    wait_s: float = bounds.WAIT_S
    is_shadow: bool = False
    """Whether all limits are treated as if they were in shadow mode, so that no request is rejected."""
    with_headers: bool = False
    """Whether Envoy adds headers with the limit and the remaining hits to its responses."""


class RatelimitAgent(Agent[Client]):
    """Agent that serves rate limit requests from Envoy and over HTTP.

    `report` receives status messages for the operator. The constructor raises ConfigError if a limit file is invalid
    and AgentError if an address is invalid."""

    def __init__(self, client: Client, options: Options, say: Callable[[str], None]) -> None:
        self._client, self._options, self._say = client, options, say
        self._addresses = [address_of(each, "--listen") for each in options.listen]
        self._tally = RatelimitTally()
        self._stamps = stamps_of(options.limits)
        self._decider = Decider(
            self._limits_of(client), load_rules(options.limits), self._tally, is_shadow=options.is_shadow
        )
        self._tls = Tls(options.tls) if options.tls is not None else None
        self._mistake = ""
        """Reason why the current limit files are not in effect, or "" if they are."""
        self._is_called = False
        self._next: Client | None = None
        """Client that replaces the current one in the next loop iteration."""
        self._reading: asyncio.Task[None] | None = None
        self._port: Port | None = None
        self.port = 0
        """Port number of the first listen address, or 0 until the agent is listening."""

    def read_again(self) -> None:
        """Requests a reload of the limit files, even if they appear unchanged. Intended for signal handlers."""
        self._is_called = True

    def _limits_of(self, client: Client) -> Limits:
        if self._options.name:
            client.limits.front_end = self._options.name
        return client.limits

    def figures(self) -> RatelimitFigures:
        """Returns a snapshot of the agent's metrics."""
        limits, tally, rules = self._decider.limits, self._tally, self._decider.rules
        exchange, why = limits.exchange, self._reason()
        return RatelimitFigures(
            ready=not why,
            why=why,
            limits=rules.count,
            domains=tuple(sorted(name.decode(errors="backslashreplace") for name in rules.domains)),
            keys=exchange.counts.keys,
            waiting=exchange.counts.waiting,
            lag_s=exchange.lag_s,
            clock_error_s=min(exchange.clock.error_ms / 1000, _UNKNOWN_ERROR_S),
            decisions=tally.decisions,
            refused=tally.refused,
            errors=tally.errors,
            uncounted=exchange.counts.uncounted,
            reloads=tally.reloads,
            mistakes=tally.mistakes,
            tally=tally,
        )

    def _reason(self) -> str:
        """Returns the reason why the agent is not ready, or "" if it is ready. The agent serves requests either way."""
        problem, exchange = self._decider.limits.problem, self._decider.limits.exchange
        if self._mistake:
            return f"still using the previous limits: {self._mistake}"
        if problem is not None:
            return f"cannot synchronize counters: {problem.message}"
        return "" if exchange.reader.is_loaded else "the counters of the other front ends have not been received yet"

    async def start(self) -> None:
        """Waits for the initial counters and starts listening. Raises AgentError if an address is unavailable."""
        sys.setswitchinterval(_SWITCH_S)
        come_first()
        loop, options = asyncio.get_running_loop(), self._options
        answers = Answers(self._decider, self._tally, self._reason, lambda: self.figures().metrics())
        port = Port(
            self._decider,
            answers,
            tls=self._tls,
            wants_certificate=options.wants_certificate,
            with_headers=options.with_headers,
        )
        await loop.run_in_executor(None, self._wait)  # proxies use another agent until this one listens
        try:
            self.port, *_ = [port.listen(host, number) for host, number in self._addresses]
        except OSError as error:
            raise AgentError(f"--listen: {error.strerror or error}") from None
        await port.start()
        self._port = port

    async def turn(self) -> bool:
        loop = asyncio.get_running_loop()
        if self._next is not None:
            await self._use(self._next)
            self._next = None
        if self._reading is not None and self._reading.done():
            await self._reading  # propagates any exception from the reload
            self._reading = None
        if await loop.run_in_executor(None, self._must_read, self._reading is None):
            self._reading = loop.create_task(self._read())
        await asyncio.sleep(bounds.TICK_S)
        return True

    def exchange(self, client: Client) -> None:
        self._next = client

    async def stop(self, _is_urgent: Callable[[], bool]) -> None:
        """Stops the listener and closes the clients, which publishes the final counters."""
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait([self._reading])
        if self._port is not None:
            await self._port.stop(bounds.STOP_S)
        for client in filter(None, (self._client, self._next)):
            client.close()

    def _wait(self) -> None:
        """Waits up to `wait_s` for the counters of the other front ends, so that starting an agent does not reset the
        clients' limits."""
        if self._options.wait_s <= 0:
            return
        try:
            self._decider.limits.wait(timeout_s=self._options.wait_s)
        except RocinanteError as error:
            self._say(f"starting without the counters of the other front ends: {error.message}")

    async def _use(self, client: Client) -> None:
        """Switches to a new client, which treats the counters of the previous one as those of another process."""
        loop, limits = asyncio.get_running_loop(), self._limits_of(client)
        try:
            await loop.run_in_executor(None, lambda: limits.wait(timeout_s=bounds.WAIT_S))
        except RocinanteError as error:
            log.warning("continuing without the counters of the other front ends: %s", error.message)
        before, self._client, self._decider.limits = self._client, client, limits
        await loop.run_in_executor(None, before.close)  # closing publishes the final counters

    def _must_read(self, may_read: bool) -> bool:
        """Reloads changed TLS certificates and returns whether the limit files must be reloaded."""
        if self._tls is not None:
            try:
                self._tls.renew()
            except ConfigError as error:
                log.debug("still using the previous certificates: %s", error)
        stamps = stamps_of(self._options.limits)
        if not may_read or (stamps == self._stamps and not self._is_called):
            return False
        self._stamps, self._is_called = stamps, False
        return True

    async def _read(self) -> None:
        """Reloads the limit files and activates their rules. Keeps the previous rules if a file is invalid."""
        try:
            rules = await load_rules_aside(self._options.limits)
        except ConfigError as error:
            self._tally.mistakes += 1
            self._mistake = error.problems[0]
            for problem in error.problems:
                log.warning("failed to reload limits, keeping the previous ones: %s", problem)
        except AgentError as error:
            if str(error) != self._mistake:
                log.warning("failed to reload limits, keeping the previous ones: %s", error)
            self._mistake = str(error)
            self._is_called = True  # retry in the next iteration
        else:
            await in_pieces(self._decider.use(rules))
            self._mistake = ""
            self._tally.reloads += 1
            self._say(f"reloaded {limits_text(rules.count)}")
