"""Runs an agent in the foreground until SIGINT or SIGTERM, and sends its log messages to the same stream as its status
report.

On SIGHUP, the agent reloads the cluster configuration and the access token and replaces its client. A closing terminal
also sends SIGHUP, in which case the agent stops as it does on SIGTERM."""

import logging
import os
import signal
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import FrameType
from typing import Final, Self
from weakref import WeakSet

from rocinante.agents.errors import AgentError
from rocinante.agents.health import AgentHealth, HealthReporter
from rocinante.agents.held_addresses import HeldAddressTracker
from rocinante.agents.progress import ProgressPrinter
from rocinante.agents.runner import Agent, AgentDriver
from rocinante.agents.saved_members import SavedMembers
from rocinante.cli.agent.control import report_agent_error
from rocinante.cli.common import CliSettings
from rocinante.cli.constants import SNIFF_WRITE_TIMEOUT_S
from rocinante.cli.output import print_json
from rocinante.client import Client, streams
from rocinante.errors import ConfigError, RocinanteError
from rocinante.gc_tuning import freeze_existing_objects
from rocinante.log_queue import queued_output
from rocinante.net.tls import create_client_context, resolve_client_tls_files
from rocinante.net.tokens import resolve_client_token
from rocinante.preload import preload_modules

_SHARED_MODULES: Final = ("rocinante.cli.common", "rocinante.cli.credentials")
"""The modules of the command line that every agent uses for a reload."""


class AgentRunner[Cluster]:
    """Runs an agent and manages its cluster client and its status report.

    As a context manager, it handles SIGHUP and converts AgentError to typer.Exit. The caller must close the objects
    returned by `open` and `reload_cluster`.

    `make_cluster(client, timeout_s)` wraps a client in the interface that the agent uses. `kind` and `location`
    identify the agent (agents/health.py). Statistics are printed every `report_interval_s` seconds, or only on exit if
    `quiet` is true."""

    def __init__(
        self,
        cli_settings: CliSettings,
        make_cluster: Callable[[Client, float], Cluster],
        kind: str,
        location: str = "",
        *,
        report_interval_s: float,
        quiet: bool,
    ) -> None:
        self.cli_settings = cli_settings
        self._make_cluster = make_cluster
        self._kind = kind
        self._output = ExitStack()
        self.report = ProgressPrinter(sys.stderr, interval_s=float("inf") if quiet else report_interval_s)
        self._health_reporter = HealthReporter(kind, location, self.create_client)
        self._members = SavedMembers()
        self._clients: WeakSet[Client] = WeakSet()
        self._has_terminal = _has_terminal()
        self._reload_requested = False
        self._client: Client | None = None
        self._client_config: tuple[object, ...] | None = None
        """The endpoints, token and TLS file state with which the current client was created."""
        self.reload_files: Callable[[], None] = lambda: None
        """Callback that reloads the agent's own files on SIGHUP."""
        self._stop: Callable[[], None] = _exit_on_hangup
        """Callback that stops the agent when the terminal closes."""

    def __enter__(self) -> Self:
        self._previous_handler = signal.signal(signal.SIGHUP, self._handle_sighup)
        preload_modules((*_SHARED_MODULES, f"rocinante.cli.agent.{self._kind}"))
        self._output.enter_context(queued_output("stderr"))
        self.report.redirect(sys.stderr)
        return self

    def __exit__(self, _kind: type[BaseException] | None, error: BaseException | None, _traceback: object) -> None:
        signal.signal(signal.SIGHUP, self._previous_handler)
        with self._output:
            self._health_reporter.close()
        if isinstance(error, AgentError):
            raise report_agent_error(self._kind, error) from None

    def report_addresses(self, list_virtual: Callable[[], Collection[bytes]], group: object) -> None:
        """Adds the host's virtual addresses to its health reports. The arguments are those of `HeldAddressTracker`."""
        self._health_reporter.addresses = HeldAddressTracker(list_virtual, group)

    def get_address_conflict(self) -> str:
        return self._health_reporter.address_conflict

    def endpoints(self) -> tuple[str, ...]:
        return self._client.endpoints if self._client is not None else ()

    def create_client(self) -> Client:
        """Creates a client that follows the cluster's members even while it is idle, and starts with those that the
        agent knows."""
        client = self.cli_settings.create_client()
        self._clients.add(client)
        self._members.restore(client)
        client._connection.follow_members()
        return client

    def open_cluster_connection(self) -> Cluster:
        """Creates a client for the configured cluster and returns the agent's wrapper for it. Raises InvalidArgument or
        ConfigError."""
        self._client_config = self.cli_settings.resolve_endpoints(), resolve_client_token(None), _tls_fingerprint()
        self._client = self.create_client()
        return self._wrap_client(self._client)

    def reload_cluster(self) -> Cluster | None:
        """Reloads the configuration after a SIGHUP and returns a new cluster wrapper. Returns None if no reload is
        pending, nothing changed, or the reload failed."""
        if not self._reload_requested:
            return None
        self._reload_requested = False
        try:
            endpoints = self.cli_settings.reload_token_and_config()
            client_config = endpoints, resolve_client_token(None), _tls_fingerprint()
            if client_config == self._client_config:
                self.report.print_line(
                    "configuration reloaded: the cluster endpoints, access token and certificates are unchanged"
                )
                return None
            if files := resolve_client_tls_files():
                create_client_context(files)  # raises ConfigError if the files are unusable
            client = self.create_client()
        except (ConfigError, RocinanteError) as error:
            self.report.print_line(f"reload failed, keeping the previous configuration: {error}")
            return None
        self.report.print_line(f"configuration reloaded: writing to {', '.join(endpoints)}")
        self._client, self._client_config = client, client_config
        self._health_reporter.reset_client()
        return self._wrap_client(client)

    def run(
        self,
        agent: Agent[Cluster],
        title: str,
        notes: Iterable[str] = (),
        *,
        control: Path | None = None,
        metrics: str = "",
        reports_health: bool = True,
        state_dir: Path | None = None,
    ) -> None:
        """Runs the agent until a signal stops it or it runs out of work.

        `title` and `notes` are printed at startup. `control` and `metrics` are passed to `AgentDriver`. If
        `reports_health` is true, the agent reports its health to the cluster. The cluster's members are saved in
        `state_dir`, or else next to the control socket."""
        if state_dir is not None:
            self._members = SavedMembers(state_dir / "members.json")
        elif control is not None:
            self._members = SavedMembers(control.with_name(f"{control.name}-members.json"))
        for client in list(self._clients):
            self._members.restore(client)
        report, report_health = self.report, self._health_reporter.report if reports_health else _discard_health
        frame = AgentDriver(agent, report, control, metrics, self._poll_cluster, report_health)
        self._stop = frame.stop
        with stop_on_signal(frame.stop, report):
            report.start(title)
            for line in notes:
                report.print_line(line)
            # The agent may hold half a million long-lived entries. Rescanning them in the garbage collector would make
            # a takeover 20 % slower and delay HAProxy peers and rate limit requests.
            freeze_existing_objects()
            try:
                frame.run()
                report.end(agent.collect_metrics())
            finally:
                report.end(None)
        if self.cli_settings.is_json_or_yaml:
            print_json(agent.collect_metrics().totals())

    def _poll_cluster(self) -> Cluster | None:
        if self._client is not None:
            self._members.save(self._client)
        return self.reload_cluster()

    def _wrap_client(self, client: Client) -> Cluster:
        return self._make_cluster(client, self.cli_settings.timeout_s or SNIFF_WRITE_TIMEOUT_S)

    def _handle_sighup(self, _signal: int, _frame: FrameType | None) -> None:
        if self._has_terminal and not _has_terminal():
            self.report.mute()
            self._stop()
        else:
            self.reload_files()
            self._reload_requested = True


def _tls_fingerprint() -> tuple[object, ...]:
    """Returns a fingerprint that changes whenever one of the client's TLS files changes."""
    files = resolve_client_tls_files()
    return () if files is None else (files, *files.stat_files())


def _has_terminal() -> bool:
    """Returns whether this process has a controlling terminal that is still open."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True


def _exit_on_hangup() -> None:
    raise SystemExit(128 + signal.SIGHUP)


def _discard_health(_health: AgentHealth) -> None:
    """Discards a health report, for agents that do not report to the cluster."""


@contextmanager
def stop_on_signal(stop: Callable[[], None], report: ProgressPrinter) -> Iterator[None]:
    """Calls `stop` on SIGINT or SIGTERM and routes log messages to `report` within the context. Restores the previous
    handlers on exit."""
    handler = _ProgressLogHandler(report)
    logging.getLogger("rocinante").addHandler(handler)
    streams.logger.setLevel(logging.INFO)

    def handle_signal(_signal: int, _frame: FrameType | None) -> None:
        stop()

    previous_handlers = {signum: signal.signal(signum, handle_signal) for signum in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        streams.logger.setLevel(logging.NOTSET)
        logging.getLogger("rocinante").removeHandler(handler)
        for signum, previous_handler in previous_handlers.items():
            signal.signal(signum, previous_handler)


class _ProgressLogHandler(logging.Handler):
    """A log handler that prints through the agent's status report so that messages do not corrupt its live status line.
    It shows warnings and each switch of a watch to another node."""

    def __init__(self, report: ProgressPrinter) -> None:
        super().__init__(logging.INFO)
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        self._report.print_line(record.getMessage())
