"""Runs an agent in the foreground until SIGINT or SIGTERM, and sends its log messages to the same stream as its status
report.

On SIGHUP, the agent reloads the cluster configuration and the access token and replaces its client. A closing terminal
also sends SIGHUP, in which case the agent stops as it does on SIGTERM."""

from __future__ import annotations

import logging
import os
import signal
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import FrameType
from typing import Generic, Self, TypeVar

from rocinante.agents.errors import AgentError
from rocinante.agents.health import Health, Telling
from rocinante.agents.progress import Report
from rocinante.agents.runner import Agent, Frame
from rocinante.cli.agent.control import end_of
from rocinante.cli.bounds import SNIFF_WRITE_TIMEOUT_S
from rocinante.cli.common import Settings
from rocinante.cli.output import say_json
from rocinante.client import Client, streams
from rocinante.errors import ConfigError, RocinanteError
from rocinante.gc_tuning import spare_present_objects
from rocinante.log_queue import queued_output
from rocinante.net.tls import client_context, own_files
from rocinante.net.tokens import own_token

Cluster = TypeVar("Cluster")


class Link(Generic[Cluster]):
    """Runs an agent and manages its cluster client and its status report.

    As a context manager, it handles SIGHUP and converts AgentError to typer.Exit. The caller must close the objects
    returned by `open` and `reload_cluster`.

    `make_cluster(client, timeout_s)` wraps a client in the interface that the agent uses. `kind` and `location`
    identify the agent (agents/health.py). Statistics are printed every `report_interval_s` seconds, or only on exit if
    `quiet` is true."""

    def __init__(
        self,
        chosen: Settings,
        make: Callable[[Client, float], Cluster],
        kind: str,
        place: str = "",
        *,
        every_s: float,
        quiet: bool,
    ) -> None:
        self.chosen, self._make, self._kind = chosen, make, kind
        self._output = ExitStack()
        self.report = Report(sys.stderr, interval_s=float("inf") if quiet else every_s)
        self._telling = Telling(kind, place, chosen.open)
        self._has_terminal = _has_terminal()
        self._wanted = False
        self._client: Client | None = None
        self._known: tuple[object, ...] | None = None
        """The endpoints, token and TLS file state with which the current client was created."""
        self.read_files: Callable[[], None] = lambda: None
        """Callback that reloads the agent's own files on SIGHUP."""
        self._stop: Callable[[], None] = _end
        """Callback that stops the agent when the terminal closes."""

    def __enter__(self) -> Self:
        self._before = signal.signal(signal.SIGHUP, self._signalled)
        self._output.enter_context(queued_output("stderr"))
        self.report.console.file = sys.stderr
        return self

    def __exit__(self, _kind: type[BaseException] | None, error: BaseException | None, _at: object) -> None:
        signal.signal(signal.SIGHUP, self._before)
        with self._output:
            self._telling.close()
        if isinstance(error, AgentError):
            raise end_of(self._kind, error) from None

    def endpoints(self) -> tuple[str, ...]:
        return self._client.endpoints if self._client is not None else ()

    def open(self) -> Cluster:
        """Creates a client for the configured cluster and returns the agent's wrapper for it. Raises InvalidArgument or
        ConfigError."""
        self._known = self.chosen.endpoints(), own_token(None), _stamps()
        self._client = self.chosen.open()
        return self._cluster(self._client)

    def renewed(self) -> Cluster | None:
        """Reloads the configuration after a SIGHUP and returns a new cluster wrapper. Returns None if no reload is
        pending, nothing changed, or the reload failed."""
        if not self._wanted:
            return None
        self._wanted = False
        try:
            endpoints = self.chosen.read_again()
            known = endpoints, own_token(None), _stamps()
            if known == self._known:
                self.report.say("configuration reloaded: the cluster endpoints, access token and certificates are unchanged")
                return None
            if files := own_files():
                client_context(files)  # raises ConfigError if the files are unusable
            client = self.chosen.open()
        except (ConfigError, RocinanteError) as error:
            self.report.say(f"reload failed, keeping the previous configuration: {error}")
            return None
        self.report.say(f"configuration reloaded: writing to {', '.join(endpoints)}")
        self._client, self._known = client, known
        self._telling.exchange()
        return self._cluster(client)

    def run(
        self,
        agent: Agent[Cluster],
        title: str,
        notes: Iterable[str] = (),
        *,
        control: Path | None = None,
        metrics: str = "",
        is_listed: bool = True,
    ) -> None:
        """Runs the agent until a signal stops it or it runs out of work.

        `title` and `notes` are printed at startup. `control` and `metrics` are passed to `Frame`. If `reports_health`
        is true, the agent reports its health to the cluster."""
        report, tell = self.report, self._telling.tell if is_listed else _nobody
        frame = Frame(agent, report, control, metrics, self.renewed, tell)
        self._stop = frame.stop
        with told_to_stop(frame.stop, report):
            report.start(title)
            for line in notes:
                report.say(line)
            # The agent may hold half a million long-lived entries. Rescanning them in the garbage collector would make
            # a takeover 20 % slower and delay HAProxy peers and rate limit requests.
            spare_present_objects()
            try:
                frame.run()
                report.end(agent.figures())
            finally:
                report.end(None)
        if self.chosen.json:
            say_json(agent.figures().totals())

    def _cluster(self, client: Client) -> Cluster:
        return self._make(client, self.chosen.timeout_s or SNIFF_WRITE_TIMEOUT_S)

    def _signalled(self, _signal: int, _frame: FrameType | None) -> None:
        if self._has_terminal and not _has_terminal():
            self.report.console.quiet = True
            self._stop()
        else:
            self.read_files()
            self._wanted = True


def _stamps() -> tuple[object, ...]:
    """Returns a fingerprint that changes whenever one of the client's TLS files changes."""
    files = own_files()
    return () if files is None else (files, *files.stamps())


def _has_terminal() -> bool:
    """Returns whether this process has a controlling terminal that is still open."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True


def _end() -> None:
    raise SystemExit(128 + signal.SIGHUP)


def _nobody(_health: Health) -> None:
    """Discards a health report, for agents that do not report to the cluster."""


@contextmanager
def told_to_stop(stop: Callable[[], None], report: Report) -> Iterator[None]:
    """Calls `stop` on SIGINT or SIGTERM and routes log messages to `report` within the context. Restores the previous
    handlers on exit."""
    handler = _ConsoleHandler(report)
    logging.getLogger("rocinante").addHandler(handler)
    streams.logger.setLevel(logging.INFO)

    def stopped(_signal: int, _frame: FrameType | None) -> None:
        stop()

    before = {number: signal.signal(number, stopped) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        streams.logger.setLevel(logging.NOTSET)
        logging.getLogger("rocinante").removeHandler(handler)
        for number, old in before.items():
            signal.signal(number, old)


class _ConsoleHandler(logging.Handler):
    """A log handler that prints through the agent's status report so that messages do not corrupt its live status line.
    It shows warnings and each switch of a watch to another node."""

    def __init__(self, report: Report) -> None:
        super().__init__(logging.INFO)
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        self._report.say(record.getMessage())
