"""Runs an agent in the foreground. SIGINT and SIGTERM end it, and its log lines go where its report goes.

On SIGHUP it reads the cluster file and the access token again, and replaces its client. A closing terminal sends
SIGHUP, too. Then the agent ends, as by SIGTERM.
"""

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
    """An agent's connection to the cluster, and its report. As a context manager it handles SIGHUP, and raises
    typer.Exit instead of AgentError. The caller closes what `open` and `renewed` return.

    `make(client, timeout_s)` turns a client into the object that the agent uses. `kind` and `place` describe the agent
    (agents/health.py). It prints its figures `every_s` seconds, or with `quiet` only at its end."""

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
        """The endpoints, the token and the state of the TLS files with which the client was made."""
        self.read_files: Callable[[], None] = lambda: None
        """Called at SIGHUP, for the files of the agent itself."""
        self._stop: Callable[[], None] = _end
        """Called when the terminal has closed."""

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
        """The cluster that the options name. Raises InvalidArgument, ConfigError."""
        self._known = self.chosen.endpoints(), own_token(None), _stamps()
        self._client = self.chosen.open()
        return self._cluster(self._client)

    def renewed(self) -> Cluster | None:
        """The cluster as the files describe it after a SIGHUP; None when nothing has changed."""
        if not self._wanted:
            return None
        self._wanted = False
        try:
            endpoints = self.chosen.read_again()
            known = endpoints, own_token(None), _stamps()
            if known == self._known:
                self.report.say("read again: the cluster's nodes, the access token and the certificates are as before")
                return None
            if files := own_files():
                client_context(files)  # raises ConfigError where the files cannot be used
            client = self.chosen.open()
        except (ConfigError, RocinanteError) as error:
            self.report.say(f"not read again, it goes on as before: {error}")
            return None
        self.report.say(f"read again: writes to {', '.join(endpoints)}")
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
        """Runs the agent until a signal ends it, or until it has no more work. `title` and `notes` are printed at the
        start. `control` and `metrics`: see `Frame`. `is_listed`: the cluster's nodes get the agent's health."""
        report, tell = self.report, self._telling.tell if is_listed else _nobody
        frame = Frame(agent, report, control, metrics, self.renewed, tell)
        self._stop = frame.stop
        with told_to_stop(frame.stop, report):
            report.start(title)
            for line in notes:
                report.say(line)
            # Half a million entries are no garbage. If the collector looked at them again and again, a take-over would
            # take a fifth longer, and HAProxys and limited requests would have to wait.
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
    """Values that differ when a TLS file has changed."""
    files = own_files()
    return () if files is None else (files, *files.stamps())


def _has_terminal() -> bool:
    """Whether this process has a controlling terminal that is still open."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY))
    except OSError:
        return False
    return True


def _end() -> None:
    raise SystemExit(128 + signal.SIGHUP)


def _nobody(_health: Health) -> None:
    """Takes reports that no node gets."""


@contextmanager
def told_to_stop(stop: Callable[[], None], report: Report) -> Iterator[None]:
    """While the context lasts, a signal calls `stop`. Then the old handlers are restored."""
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
    """Prints log lines through the report, so that they do not break its live line: warnings, and each change of the
    node that a watch reads from."""

    def __init__(self, report: Report) -> None:
        super().__init__(logging.INFO)
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        self._report.say(record.getMessage())
