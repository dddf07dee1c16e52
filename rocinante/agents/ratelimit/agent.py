"""The agent for rate limits as a process (`agents/runner.py`): one event loop for its port and its control sockets. The
counts are exchanged by threads of `client.limits`."""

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
"""Python's interval for switching between threads. The threads that exchange counts must not delay a decision for
long."""
_UNKNOWN_ERROR_S = 86_400.0


@dataclass(frozen=True, slots=True)
class Options:
    limits: tuple[Path, ...]
    """Files with limits, and directories of such files."""
    listen: tuple[str, ...] = (bounds.LISTEN,)
    """IP:PORT of each address. All addresses serve all protocols."""
    name: str = ""
    """The name of this front end for people; "": the host's."""
    tls: TlsFiles | None = None
    wants_certificate: bool = False
    control: Path | None = None
    metrics: str = ""
    """IP:PORT of the metrics for Prometheus, beside those at the port itself."""
    wait_s: float = bounds.WAIT_S
    is_shadow: bool = False
    """No request is rejected, as if all limits were in shadow mode."""
    with_headers: bool = False
    """Whether Envoy adds the limit and the remaining hits to its responses."""


class RatelimitAgent(Agent[Client]):
    """The agent for rate limits for `frame.Frame`. `say` receives lines for the operator. Raises ConfigError for files
    with mistakes, and AgentError for an invalid address."""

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
        """The reason why the present files are not used."""
        self._is_called = False
        self._next: Client | None = None
        """The client that replaces the present one at the next turn."""
        self._reading: asyncio.Task[None] | None = None
        self._port: Port | None = None
        self.port = 0
        """The port of the first address; 0 before it listens."""

    def read_again(self) -> None:
        """Reads the limits' files again, even if they look unchanged. For signal handlers."""
        self._is_called = True

    def _limits_of(self, client: Client) -> Limits:
        if self._options.name:
            client.limits.front_end = self._options.name
        return client.limits

    def figures(self) -> RatelimitFigures:
        """Returns the present figures."""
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
        """Returns the reason why the agent is not ready, or "". It answers requests in any case."""
        problem, exchange = self._decider.limits.problem, self._decider.limits.exchange
        if self._mistake:
            return f"the previous limits stay in use: {self._mistake}"
        if problem is not None:
            return f"counts are not exchanged: {problem.message}"
        return "" if exchange.reader.is_loaded else "the counts of the other front ends have not arrived yet"

    async def start(self) -> None:
        """Opens the port. Raises AgentError."""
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
        await loop.run_in_executor(None, self._wait)  # until then proxies use another agent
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
            await self._reading  # raises the error of the reading
            self._reading = None
        if await loop.run_in_executor(None, self._must_read, self._reading is None):
            self._reading = loop.create_task(self._read())
        await asyncio.sleep(bounds.TICK_S)
        return True

    def exchange(self, client: Client) -> None:
        self._next = client

    async def stop(self, _is_urgent: Callable[[], bool]) -> None:
        """Publishes the last counts."""
        if self._reading is not None:
            self._reading.cancel()
            await asyncio.wait([self._reading])
        if self._port is not None:
            await self._port.stop(bounds.STOP_S)
        for client in filter(None, (self._client, self._next)):
            client.close()

    def _wait(self) -> None:
        """Waits for a limited time for the counts of the other front ends, so that clients do not get a new limit when
        an agent starts."""
        if self._options.wait_s <= 0:
            return
        try:
            self._decider.limits.wait(timeout_s=self._options.wait_s)
        except RocinanteError as error:
            self._say(f"starts without the counts of the other front ends: {error.message}")

    async def _use(self, client: Client) -> None:
        """Replaces the client. The new client treats the counts of the previous one as those of another process."""
        loop, limits = asyncio.get_running_loop(), self._limits_of(client)
        try:
            await loop.run_in_executor(None, lambda: limits.wait(timeout_s=bounds.WAIT_S))
        except RocinanteError as error:
            log.warning("continues without the counts of the other front ends: %s", error.message)
        before, self._client, self._decider.limits = self._client, client, limits
        await loop.run_in_executor(None, before.close)  # it publishes its last counts

    def _must_read(self, may_read: bool) -> bool:
        """Whether the files with limits must be read again."""
        if self._tls is not None:
            try:
                self._tls.renew()
            except ConfigError as error:
                log.debug("the previous certificates stay in use: %s", error)
        stamps = stamps_of(self._options.limits)
        if not may_read or (stamps == self._stamps and not self._is_called):
            return False
        self._stamps, self._is_called = stamps, False
        return True

    async def _read(self) -> None:
        """Reads the changed files and adopts their rules. If a file has a mistake, the old rules are kept."""
        try:
            rules = await load_rules_aside(self._options.limits)
        except ConfigError as error:
            self._tally.mistakes += 1
            self._mistake = error.problems[0]
            for problem in error.problems:
                log.warning("limits not taken, the previous ones stay in use: %s", problem)
        except AgentError as error:
            if str(error) != self._mistake:
                log.warning("limits not taken, the previous ones stay in use: %s", error)
            self._mistake = str(error)
            self._is_called = True  # it tries again
        else:
            await in_pieces(self._decider.use(rules))
            self._mistake = ""
            self._tally.reloads += 1
            self._say(f"read again: {limits_text(rules.count)}")
