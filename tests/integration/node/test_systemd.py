"""Tests sd_notify(3) and structured journal logging over real datagram sockets. tests/e2e/systemd uses the real
journal."""

import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from logging_journald import JournaldTransport

from rocinante.server.daemon.systemd import JournalHandler, SystemdNotifier, create_journal_handler
from tests.integration.node.helpers import FAST_TIMERS, log_size, wait_log
from tests.support.cluster import Cluster


class FakeServiceManager:
    """A fake service manager that listens on NOTIFY_SOCKET and records the notifications in order."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(str(path))
        self.states: list[str] = []

    def read(self, timeout_s: float) -> str | None:
        """Returns the next notification, or None on timeout."""
        self._socket.settimeout(timeout_s)
        try:
            state = self._socket.recv(4096).decode()
        except TimeoutError:
            return None
        self.states.append(state)
        return state

    def drain(self) -> None:
        """Reads all queued notifications without blocking."""
        self._socket.setblocking(False)
        while True:
            try:
                self.states.append(self._socket.recv(4096).decode())
            except BlockingIOError:
                return

    def wait(self, prefix: str, timeout_s: float = 60.0) -> str:
        deadline = time.monotonic() + timeout_s
        while (remaining_s := deadline - time.monotonic()) > 0:
            state = self.read(remaining_s)
            if state is not None and state.startswith(prefix):
                return state
        raise AssertionError(f"did not receive {prefix}; received {self.states}")

    def close(self) -> None:
        self._socket.close()


@contextmanager
def managed_cluster(tmp_path: Path, **environment: str) -> Iterator[tuple[Cluster, FakeServiceManager]]:
    """Yields a single-node cluster and the fake service manager that its node notifies."""
    manager = FakeServiceManager(tmp_path / "notify")
    try:
        with Cluster(tmp_path / "cluster", nodes=1, timers=FAST_TIMERS) as cluster:
            cluster.nodes[1].environment = {"NOTIFY_SOCKET": str(manager.path), **environment}
            yield cluster, manager
    finally:
        manager.close()


@pytest.mark.slow
def test_node_notifies_start_reload_and_stop(tmp_path: Path) -> None:
    with managed_cluster(tmp_path, WATCHDOG_USEC="600000") as (cluster, manager):
        cluster.start()
        manager.wait("READY=1")
        assert cluster.status(1)["role"] != "not_ready", "READY=1 should be sent only when the node is ready"
        manager.wait("STATUS=leader, term ")
        manager.wait("WATCHDOG=1")
        manager.wait("WATCHDOG=1")
        assert manager.states.count("READY=1") == 1

        cluster.options["log"] = {"level": "debug"}
        cluster.write_config(cluster.config)
        offset = log_size(cluster, 1)
        os.kill(cluster.pid(1), signal.SIGHUP)
        reloading = manager.wait("RELOADING=1")
        usec = int(reloading.partition("MONOTONIC_USEC=")[2])
        assert 0 <= time.monotonic_ns() // 1000 - usec < 30_000_000
        manager.wait("READY=1")
        wait_log(cluster, 1, "configuration reloaded", offset)

        cluster.config.write_text("artifact: [")
        offset = log_size(cluster, 1)
        os.kill(cluster.pid(1), signal.SIGHUP)
        manager.wait("RELOADING=1")
        manager.wait("READY=1")
        wait_log(cluster, 1, "the configuration was not reloaded", offset)
        assert cluster.status(1)["role"] == "leader", "an invalid configuration should not affect the node"

        assert cluster.stop(1) == 0
        manager.wait("STOPPING=1")
        manager.drain()
        assert manager.states.count("READY=1") == 3
        assert "WATCHDOG=1" not in manager.states[manager.states.index("STOPPING=1") :]


@pytest.mark.slow
def test_paused_process_does_not_ping_watchdog(tmp_path: Path) -> None:
    with managed_cluster(tmp_path, WATCHDOG_USEC="300000") as (cluster, manager):
        cluster.start()
        manager.wait("WATCHDOG=1")
        cluster.pause(1)
        manager.drain()
        assert manager.read(0.7) is None
        cluster.resume(1)
        manager.wait("WATCHDOG=1")


@pytest.mark.slow
def test_watchdog_for_other_pid_is_ignored(tmp_path: Path) -> None:
    with managed_cluster(tmp_path, WATCHDOG_USEC="100000", WATCHDOG_PID="1") as (cluster, manager):
        cluster.start()
        manager.wait("READY=1")
        manager.wait("STATUS=leader")
        assert cluster.stop(1) == 0
        manager.drain()
        assert "WATCHDOG=1" not in manager.states


@pytest.mark.slow
@pytest.mark.parametrize("path", ["", "/nowhere/at/all"])
def test_node_runs_without_service_manager(tmp_path: Path, path: str) -> None:
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS) as cluster:
        cluster.nodes[1].environment = {"NOTIFY_SOCKET": path} if path else {}
        cluster.start()
        cluster.wait_leader()
        cluster.put(1, "key", "v")
        assert cluster.stop(1) == 0
        assert "Traceback" not in cluster.nodes[1].log.read_text()


class FakeDriver:
    """A fake driver whose iteration counter advances unless `is_stuck` is set."""

    def __init__(self) -> None:
        self.iterations = 0
        self.is_stuck = False

    def get_iterations(self) -> int:
        if not self.is_stuck:
            self.iterations += 1
        return self.iterations


@pytest.mark.slow
def test_watchdog_pings_stop_while_raft_loop_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The watchdog thread keeps running when the driver hangs, and must not hide the hang."""
    manager, driver = FakeServiceManager(tmp_path / "notify"), FakeDriver()
    monkeypatch.setenv("NOTIFY_SOCKET", str(manager.path))
    monkeypatch.setenv("WATCHDOG_USEC", "60000")
    monkeypatch.delenv("WATCHDOG_PID", raising=False)
    notifier = SystemdNotifier()
    try:
        notifier.start(driver.get_iterations, lambda: f"turn {driver.iterations}")
        manager.wait("WATCHDOG=1")
        driver.is_stuck = True
        manager.wait(f"STATUS=turn {driver.iterations}")
        manager.drain()
        before = manager.states.count("WATCHDOG=1")
        deadline = time.monotonic() + 1.0  # many watchdog intervals; one notification may already be in flight
        while (remaining_s := deadline - time.monotonic()) > 0:
            manager.read(remaining_s)
        assert manager.states.count("WATCHDOG=1") <= before + 1
        driver.is_stuck = False
        manager.wait("WATCHDOG=1")
    finally:
        notifier.notify_stopping()
        manager.close()


def test_watchdog_pings_require_liveness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    manager, driver, live = FakeServiceManager(tmp_path / "notify"), FakeDriver(), [False]
    monkeypatch.setenv("NOTIFY_SOCKET", str(manager.path))
    monkeypatch.setenv("WATCHDOG_USEC", "60000")
    monkeypatch.delenv("WATCHDOG_PID", raising=False)
    notifier = SystemdNotifier()
    try:
        notifier.start(driver.get_iterations, lambda: f"turn {driver.iterations}", lambda: live[0])
        manager.wait("STATUS=turn 5")
        assert "WATCHDOG=1" not in manager.states
        live[0] = True
        manager.wait("WATCHDOG=1")
    finally:
        notifier.notify_stopping()
        manager.close()


@pytest.fixture
def journal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Yields a socket that replaces the journal's socket."""
    path = tmp_path / "socket"
    monkeypatch.setattr(JournaldTransport, "SOCKET_PATH", path)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(path))
        listener.settimeout(10.0)
        yield listener


def make_logger(handler: logging.Handler) -> logging.Logger:
    logger = logging.Logger("rocinante.test")
    logger.addHandler(handler)
    return logger


def parse_journal_fields(datagram: bytes) -> dict[str, str]:
    """Parses a journal datagram into fields. A field is either NAME=value or, for multiline values, NAME, length and
    value."""
    entry = {}
    while datagram:
        line, _, datagram = datagram.partition(b"\n")
        name, separator, value = line.partition(b"=")
        if not separator:
            length = int.from_bytes(datagram[:8], "little")
            value, datagram = datagram[8 : 8 + length], datagram[9 + length :]
        entry[name.decode()] = value.decode()
    return entry


def test_journal_entry_has_structured_fields(journal: socket.socket) -> None:
    handler = JournalHandler()
    handler.fields = lambda: {"NODE": "node1", "ROLE": "leader", "TERM": 7}
    make_logger(handler).warning("disk %d%% full", 93)
    entry = parse_journal_fields(journal.recv(65536))
    assert entry["MESSAGE"] == "disk 93% full"
    assert (entry["PRIORITY"], entry["NODE"], entry["ROLE"], entry["TERM"]) == ("4", "node1", "leader", "7")
    assert entry["LOGGER"] == "rocinante.test"
    assert entry["CODE_FUNC"] == "test_journal_entry_has_structured_fields"


@pytest.mark.parametrize(
    ("level", "priority"), [("debug", "7"), ("info", "6"), ("warning", "4"), ("error", "3"), ("critical", "2")]
)
def test_log_level_maps_to_syslog_priority(journal: socket.socket, level: str, priority: str) -> None:
    getattr(make_logger(JournalHandler()), level)("said")
    assert parse_journal_fields(journal.recv(65536))["PRIORITY"] == priority


def test_journal_entry_keeps_traceback_and_newlines(journal: socket.socket) -> None:
    try:
        raise ValueError("wrong")
    except ValueError:
        make_logger(JournalHandler()).exception("two\nlines")
    entry = parse_journal_fields(journal.recv(65536))
    assert entry["MESSAGE"] == "two\nlines: ValueError: wrong"
    assert entry["TRACEBACK"].startswith("Traceback (most recent call last)")
    assert entry["TRACEBACK"].endswith("ValueError: wrong")


def test_logging_falls_back_to_stderr_without_journal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(JournaldTransport, "SOCKET_PATH", tmp_path / "nobody")
    make_logger(JournalHandler()).error("said")
    assert capsys.readouterr().err == "ERROR   rocinante.test: said\n"


def test_invalid_utf8_message_does_not_raise(journal: socket.socket, capfd: pytest.CaptureFixture[str]) -> None:
    make_logger(JournalHandler()).error("no file %s", os.fsdecode(b"/srv/\xff"))
    assert capfd.readouterr().err.startswith("ERROR   rocinante.test: no file /srv/")
    assert journal.fileno() >= 0


def test_journal_is_used_only_if_journal_stream_env_var_matches_stderr(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (tmp_path / "stderr").open("w") as stderr:
        monkeypatch.setattr(sys, "stderr", stderr)
        state = os.fstat(stderr.fileno())
        for value, used in (
            ("", False),
            ("nonsense", False),
            (f"{state.st_dev}:{state.st_ino + 1}", False),
            (f"{state.st_dev}:{state.st_ino}", True),
        ):
            monkeypatch.setenv("JOURNAL_STREAM", value)
            assert (create_journal_handler() is not None) is used, value
