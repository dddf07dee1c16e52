"""Options and lifecycle of the rate limit agent, which `agents/runner.py` runs.

One event loop serves the listener and the control sockets. The threads of `client.limits` synchronize the counters with
the cluster."""

import asyncio
import logging
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from rocinante.agents.config_watcher import ConfigWatcher
from rocinante.agents.control_server import listen_for_proxy, parse_address_option
from rocinante.agents.errors import AgentError
from rocinante.agents.last_valid import LastValidFiles
from rocinante.agents.ratelimit import constants
from rocinante.agents.ratelimit.config import list_limit_files, load_rules
from rocinante.agents.ratelimit.config_reload import load_rules_in_background, run_in_time_slices
from rocinante.agents.ratelimit.metrics import RatelimitCounters, RatelimitMetrics, format_limit_count
from rocinante.agents.ratelimit.server import RatelimitHttpHandler, RatelimitServer
from rocinante.agents.ratelimit.service import RatelimitDecider
from rocinante.agents.ratelimit.thread_priority import enable_realtime_priority
from rocinante.agents.runner import Agent
from rocinante.agents.write_monitor import WriteMonitor
from rocinante.client import Client
from rocinante.client.rate_limits import RateLimitClient
from rocinante.errors import ConfigError, RocinanteError
from rocinante.net.tls import TlsFiles
from rocinante.net.tls_manager import TlsManager

log = logging.getLogger(__name__)
_THREAD_SWITCH_INTERVAL_S = 0.0002
"""Python's thread switch interval. It is short so that the threads that synchronize counters do not delay decisions for
long."""
_CLOCK_ERROR_MAX_S = 86_400.0


@dataclass(frozen=True, slots=True)
class RatelimitAgentOptions:
    """Configuration of the rate limit agent."""

    limits: tuple[Path, ...]
    """Limit files, and directories that contain them."""
    listen: tuple[str, ...] = (constants.DEFAULT_LISTEN_ADDRESS,)
    """Addresses (IP:PORT) and paths of Unix sockets to listen on. Each serves all protocols."""
    name: str = ""
    """Display name of this front end. If empty, the host name is used."""
    tls: TlsFiles | None = None
    requires_client_certificate: bool = False
    control: Path | None = None
    metrics: str = ""
    """Address (IP:PORT) on which Prometheus metrics are served in addition to the main listener."""
    wait_s: float = constants.STARTUP_WAIT_S
    is_shadow: bool = False
    """Whether all limits are treated as if they were in shadow mode, so that no request is rejected."""
    with_headers: bool = False
    """Whether Envoy adds headers with the limit and the remaining hits to its responses."""
    copy_directory: Path | None = None
    """Where the last valid limit files are kept."""


class RatelimitAgent(Agent[Client]):
    """Agent that serves rate limit requests from Envoy and over HTTP.

    `report` receives status messages for the operator. The constructor raises ConfigError if a limit file is invalid
    and AgentError if an address is invalid."""

    def __init__(self, client: Client, options: RatelimitAgentOptions, report: Callable[[str], None]) -> None:
        self._client = client
        self._options = options
        self._report = report
        self._addresses = [parse_address_option(text, "--listen") for text in options.listen if "/" not in text]
        self._paths = {Path(text) for text in options.listen if "/" in text}
        self._counters = RatelimitCounters()
        self._watcher = ConfigWatcher(lambda: list_limit_files(options.limits), WriteMonitor())
        self._copy = LastValidFiles(options.copy_directory, lambda: list_limit_files(options.limits))
        try:
            rules, config_error = self._copy.load_at_start(load_rules, options.limits)
            self._tls = TlsManager(options.tls) if options.tls is not None else None
        except ConfigError:
            self._watcher.close()
            raise
        self._decider = RatelimitDecider(
            self._configure_limits(client), rules, self._counters, is_shadow=options.is_shadow
        )
        self._config_error = config_error
        """Reason why the current limit files are not in effect, or "" if they are."""
        self._next_client: Client | None = None
        """Client that replaces the current one in the next loop iteration."""
        self._reload_task: asyncio.Task[None] | None = None
        self._server: RatelimitServer | None = None
        self.port = 0
        """Port number of the first TCP address, or 0 while the agent listens on none."""

    def request_reload(self) -> None:
        """Requests a reload of the limit files, even if they appear unchanged. Intended for signal handlers."""
        self._watcher.request_reload()

    def _configure_limits(self, client: Client) -> RateLimitClient:
        if self._options.name:
            client.limits.front_end = self._options.name
        return client.limits

    def collect_metrics(self) -> RatelimitMetrics:
        """Returns a snapshot of the agent's metrics."""
        limits = self._decider.limits
        counters = self._counters
        rules = self._decider.rules
        counter_sync, reason = limits.exchange, self._get_not_ready_reason()
        return RatelimitMetrics(
            ready=not reason,
            why=reason,
            limits=rules.count,
            domains=tuple(sorted(name.decode(errors="backslashreplace") for name in rules.domains)),
            keys=counter_sync.counts.key_count,
            waiting=counter_sync.counts.unpublished_key_count,
            lag_s=counter_sync.lag_s,
            clock_error_s=min(counter_sync.clock.error_ms / 1000, _CLOCK_ERROR_MAX_S),
            decisions=counters.decisions,
            refused=counters.refused,
            errors=counters.errors,
            uncounted=counter_sync.counts.uncounted_units,
            reloads=counters.reloads,
            mistakes=counters.mistakes,
            tally=counters,
        )

    def _get_not_ready_reason(self) -> str:
        """Returns the reason why the agent is not ready, or "" if it is ready. The agent serves requests either way."""
        problem, counter_sync = self._decider.limits.problem, self._decider.limits.exchange
        if cause := self._watcher.problem or self._config_error:
            return f"still using the previous limits: {cause}"
        if problem is not None:
            return f"cannot synchronize counters: {problem.message}"
        return (
            "" if counter_sync.reader.is_loaded else "the counters of the other front ends have not been received yet"
        )

    async def start(self) -> None:
        """Waits for the initial counters and starts listening. Raises AgentError if an address is unavailable."""
        sys.setswitchinterval(_THREAD_SWITCH_INTERVAL_S)
        enable_realtime_priority()
        loop, options = asyncio.get_running_loop(), self._options
        handler = RatelimitHttpHandler(
            self._decider,
            self._counters,
            self._get_not_ready_reason,
            lambda: self.collect_metrics().format_prometheus(),
        )
        server = RatelimitServer(
            self._decider,
            handler,
            tls=self._tls,
            requires_client_certificate=options.requires_client_certificate,
            with_headers=options.with_headers,
        )
        await loop.run_in_executor(None, self._wait_for_counters)  # proxies use another agent until this one listens
        try:
            for path in self._paths:
                server.adopt(listen_for_proxy(path))
            ports = [server.listen(host, port_number) for host, port_number in self._addresses]
        except OSError as error:
            raise AgentError(f"--listen: {error.strerror or error}") from None
        self.port = ports[0] if ports else 0
        await server.start()
        self._server = server

    async def run_iteration(self) -> bool:
        loop = asyncio.get_running_loop()
        if self._next_client is not None:
            await self._switch_client(self._next_client)
            self._next_client = None
        if self._reload_task is not None and self._reload_task.done():
            await self._reload_task  # propagates any exception from the reload
            self._reload_task = None
        if await loop.run_in_executor(None, self._should_reload, self._reload_task is None):
            self._reload_task = loop.create_task(self._reload_rules())
        await asyncio.sleep(constants.TICK_S)
        return True

    def replace_cluster(self, client: Client) -> None:
        self._next_client = client

    async def stop(self, _is_urgent: Callable[[], bool]) -> None:
        """Stops the listener and closes the clients, which publishes the final counters."""
        if self._reload_task is not None:
            self._reload_task.cancel()
            await asyncio.wait([self._reload_task])
        if self._server is not None:
            await self._server.stop(constants.SHUTDOWN_GRACE_S)
        self._watcher.close()
        for client in filter(None, (self._client, self._next_client)):
            client.close()

    def _wait_for_counters(self) -> None:
        """Waits up to `wait_s` for the rate limit counters of the other processes, so that starting an agent does not
        reset the clients' limits."""
        if self._options.wait_s <= 0:
            return
        try:
            self._decider.limits.wait(timeout_s=self._options.wait_s)
        except RocinanteError as error:
            self._report(f"starting without the counters of the other front ends: {error.message}")

    async def _switch_client(self, client: Client) -> None:
        """Switches to a new client, which treats the counters of the previous one as those of another process."""
        loop, limits = asyncio.get_running_loop(), self._configure_limits(client)
        try:
            await loop.run_in_executor(None, lambda: limits.wait(timeout_s=constants.STARTUP_WAIT_S))
        except RocinanteError as error:
            log.warning("continuing without the counters of the other front ends: %s", error.message)
        previous_client = self._client
        self._client = client
        self._decider.limits = limits
        await loop.run_in_executor(None, previous_client.close)  # closing publishes the final counters

    def _should_reload(self, can_reload: bool) -> bool:
        """Reloads changed TLS certificates and returns whether the limit files must be reloaded."""
        if self._tls is not None:
            try:
                self._tls.reload()
            except ConfigError as error:
                log.debug("still using the previous certificates: %s", error)
        return can_reload and self._watcher.should_load(time.monotonic())

    async def _is_load_valid(self) -> bool:
        return await asyncio.to_thread(self._watcher.is_load_valid, time.monotonic())

    async def _reload_rules(self) -> None:
        """Reloads the limit files and activates their rules. Keeps the previous rules if a file is invalid."""
        texts = await asyncio.to_thread(self._copy.read)
        try:
            rules = await load_rules_in_background(self._options.limits)
        except ConfigError as error:
            if not await self._is_load_valid():
                return
            self._counters.mistakes += 1
            self._config_error = error.problems[0]
            for problem in error.problems:
                log.warning("failed to reload limits, keeping the previous ones: %s", problem)
        except AgentError as error:
            if str(error) != self._config_error:
                log.warning("failed to reload limits, keeping the previous ones: %s", error)
            self._config_error = str(error)
            if await self._is_load_valid():
                self._watcher.request_reload()  # retry in the next iteration
        else:
            if not await self._is_load_valid():
                return
            await run_in_time_slices(self._decider.replace_rules(rules))
            await asyncio.to_thread(self._copy.save, texts)
            self._config_error = ""
            self._counters.reloads += 1
            self._report(f"reloaded {format_limit_count(rules.count)}")
