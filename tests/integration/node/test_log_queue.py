"""Tests that a stalled log reader blocks neither a node nor an agent, and that the newest lines are kept."""

import io
import json
import logging
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from logging_journald import JournaldTransport

from rocinante import log_queue
from rocinante.cli.agent.run import AgentRunner
from rocinante.errors import EXIT_STORAGE
from rocinante.log_queue import dropped_lines, queued_output
from rocinante.server.auth import audit
from rocinante.server.auth import constants as auth_constants
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.server.daemon.systemd import JournalHandler
from tests.integration.node.helpers import get_metrics, send_rest, wait_log
from tests.support.cluster import ADDRESS, WAIT_TIMEOUT_S, Cluster
from tests.support.log_pipe import LogPipe
from tests.support.polling import wait_until

LINES = 20_000
"""More lines than the log queue can hold."""


@contextmanager
def stderr_to(path: Path) -> Iterator[None]:
    with path.open("w") as stream, pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stderr", stream)
        yield


def test_oldest_log_lines_are_dropped_and_counted_when_reader_stalls(tmp_path: Path) -> None:
    log = tmp_path / "log"
    with LogPipe(log) as pipe, stderr_to(pipe.path), queued_output("stderr"):
        pipe.stall()
        for number in range(LINES):
            print("line", number, file=sys.stderr)
        dropped = dropped_lines()
        pipe.resume()
        wait_until(lambda: f"line {LINES - 1}\n" in log.read_text())
    text = log.read_text()
    numbers = [int(number) for number in re.findall(r"^line (\d+)$", text, re.MULTILINE)]
    assert numbers == sorted(numbers)
    assert 0 < dropped == LINES - len(numbers)
    assert sum(map(int, re.findall(r"(\d+) log lines were dropped", text))) == dropped


def log_audit_records(handler: logging.Handler, monkeypatch: pytest.MonkeyPatch, count: int) -> None:
    """Writes the audit records of one round to a log handler. Their counts number them."""
    monkeypatch.setattr(log_queue, "DRAIN_TIMEOUT_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr(auth_constants, "AUDIT_CLOSE_TIMEOUT_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr(audit.logger, "handle", handler.handle)
    log = audit.AuditLog()
    log.configure(to_log=True, file=Path())
    log.submit_all([audit.AuditRecord(UNRESTRICTED_PRINCIPAL, "", "", "", "a\nb", number) for number in range(count)])
    log.close()


def test_each_audit_record_of_a_round_has_its_own_log_line(monkeypatch: pytest.MonkeyPatch) -> None:
    handler = logging.StreamHandler(io.StringIO())
    handler.setFormatter(audit.LogFormatter("%(levelname)s: %(message)s"))
    log_audit_records(handler, monkeypatch, 300)
    lines = [line.split(": ", 1) for line in handler.stream.getvalue().splitlines()]
    assert [(prefix, json.loads(text)["count"]) for prefix, text in lines] == [("INFO", n) for n in range(300)]


def test_burst_of_audit_records_reaches_the_journal_in_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_queue, "QUEUE_BYTES_MAX", 5_000)
    monkeypatch.setattr(auth_constants, "AUDIT_LOG_RECORD_LINES", 3)
    sent: list[str] = []
    monkeypatch.setattr(JournaldTransport, "send", lambda _transport, pairs: sent.append(dict(pairs)["MESSAGE"]))
    with stderr_to(tmp_path / "log"), queued_output("stderr"):
        log_audit_records(JournalHandler(), monkeypatch, 100)
    assert [json.loads(message)["count"] for message in sent] == list(range(100))


def test_log_lines_written_to_closed_pipe_are_counted_as_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "w") as stream:
        monkeypatch.setattr(sys, "stderr", stream)
        with queued_output("stderr"):
            print("one\ntwo", file=sys.stderr)
            wait_until(lambda: dropped_lines() == 2)


def test_unread_journal_does_not_block_logging(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JournaldTransport, "SOCKET_PATH", tmp_path / "socket")
    monkeypatch.setattr(log_queue, "QUEUE_BYTES_MAX", 10_000)
    logger = logging.Logger("rocinante.test")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as journal:
        journal.bind(str(tmp_path / "socket"))
        journal.settimeout(WAIT_TIMEOUT_S)
        logger.addHandler(JournalHandler())
        with stderr_to(tmp_path / "log"), queued_output("stderr"):
            for _ in range(3_000):
                logger.error("filler")
            logger.error("the last line")
            assert dropped_lines() > 0
            while b"the last line" not in journal.recv(65536):
                pass


FATAL_EXIT_SCRIPT = """
import logging, sys
from pathlib import Path
from rocinante import log_queue
from rocinante.errors import StorageError
from rocinante.server.node.fatal import abort_process
log_queue.DRAIN_TIMEOUT_S = float(sys.argv[2])
with log_queue.queued_output("stderr"):
    logging.basicConfig(stream=sys.stderr)
    for number in range(20_000):
        logging.error("line %d", number)
    Path(sys.argv[1]).touch()
    abort_process(StorageError("the disk has failed"))
"""


@pytest.mark.slow
@pytest.mark.parametrize("resumes", [True, False], ids=["reader resumes", "reader stays stalled"])
def test_fatal_exit_waits_for_reader_with_timeout(tmp_path: Path, resumes: bool) -> None:
    log, marker = tmp_path / "log", tmp_path / "dying"
    with LogPipe(log) as pipe, pipe.path.open("wb") as output:
        pipe.stall()
        command = [sys.executable, "-c", FATAL_EXIT_SCRIPT, str(marker), str(WAIT_TIMEOUT_S if resumes else 0.1)]
        with subprocess.Popen(command, stderr=output) as process:
            try:
                wait_until(marker.exists)
                if resumes:
                    pipe.resume()
                    wait_until(lambda: "the disk has failed" in log.read_text())
                assert process.wait(WAIT_TIMEOUT_S) == EXIT_STORAGE
            finally:
                process.kill()


def test_agent_output_does_not_block_on_stalled_stderr_pipe(tmp_path: Path) -> None:
    class FakeCliSettings:
        create_client = None

    log = tmp_path / "log"
    with (
        LogPipe(log) as pipe,
        stderr_to(pipe.path),
        AgentRunner(FakeCliSettings(), lambda client, _: client, "sniff", report_interval_s=1, quiet=False) as runner,  # type: ignore[arg-type]
    ):
        pipe.stall()
        runner.report.print_line("still running")
        pipe.resume()
        wait_until(lambda: "still running" in log.read_text())


@pytest.mark.slow
def test_node_serves_while_log_reader_stalls(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1) as cluster, LogPipe(cluster.nodes[1].log) as pipe:
        node = cluster.nodes[1]
        node.output = pipe.path
        cluster.start()
        cluster.put(1, "before", "1")
        pipe.stall()
        # The event loop logs this invalid client.
        with socket.create_connection((ADDRESS, node.grpc), WAIT_TIMEOUT_S) as tls_client:
            tls_client.sendall(b"\x16\x03\x01\x00\x05hello")
            tls_client.recv(1)
        cluster.put(1, "during", "2")
        assert send_rest(cluster, 1, "POST", "/v1/admin/snapshot", {}).status == 200
        assert cluster.get(1, "during") == "2"
        assert get_metrics(cluster, 1)["log_lines_dropped_total"] == 0
        cluster.terminate(1)
        pipe.resume()
        wait_log(cluster, 1, "stopped")
        assert cluster.wait_exit(1) == 0
