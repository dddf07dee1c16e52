"""Writes keys during an operation and reports the impact: `python -m tests.e2e.hosts.load ENDPOINTS --rest ENDPOINTS
--report F`.

Eight writers use the Python client with its default retries and timeouts. Each writes its own keys sequentially until
SIGTERM, the stop file or the time limit. They pause briefly between writes. Otherwise they would saturate a small host,
and the nodes would wait for the CPU instead of each other. One monitor per node records when the node is down and when
it is the leader. At the end, every acknowledged key is read back.

The report is a JSON object with these keys:

- `acknowledged`: the number of acknowledged writes.
- `errors`: errors returned to the application.
- `lost`: acknowledged keys that are missing or have another value.
- `twice`: keys that were written more than once.
- `gap_ms`: the longest time without an acknowledgment.
- `nodes`: for each restarted node, in order, its downtime, whether it was the leader in its restart window, and the
  longest gap in that window. A window starts when the previously restarted node is back.

If `ROCINANTE_CACERT` is set to a CA certificate, all connections use TLS.

The exit status is 1 if a write was lost, duplicated or failed, or if a gap exceeded its limit."""

import argparse
import json
import os
import signal
import ssl
import sys
import threading
import time
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import httpx

from rocinante.client import Client
from rocinante.errors import RocinanteError
from rocinante.net.tls import CA_CERT_ENV_VAR
from rocinante.net.tokens import TOKEN_ENV_VAR

WRITER_COUNT: Final = 8
VALUE: Final = "x" * 100
PAUSE_S: Final = 0.05
POLL_INTERVAL_S: Final = 0.1
POLL_TIMEOUT_S: Final = 2.0
EXAMPLES_MAX: Final = 20
_COUNT_LABELS: Final = {
    "acknowledged": "writes acknowledged",
    "lost": "lost",
    "twice": "duplicated",
    "errors": "failed",
}


@dataclass(slots=True)
class KeyWriter:
    """Writes keys in a loop and records the acknowledged keys, the acknowledgment times and the errors."""

    number: int
    prefix: str
    acknowledged: dict[str, str] = field(default_factory=dict)
    ack_times: list[float] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def write_loop(self, endpoints: list[str], stop: threading.Event) -> None:
        with Client(endpoints) as client:
            sequence = 0
            while not stop.is_set():
                sequence += 1
                key, value = f"{self.prefix}{self.number}/{sequence:08}", f"{sequence} {VALUE}"
                try:
                    client.kv.put(key, value)
                except RocinanteError as error:
                    self.errors.append(f"{key}: {type(error).__name__}: {error}")
                else:
                    self.acknowledged[key] = value
                    self.ack_times.append(time.monotonic())
                stop.wait(PAUSE_S)


@dataclass(slots=True)
class NodeMonitor:
    """Polls a node's REST API and records when the node is down and when it is the leader."""

    rest_endpoint: str
    name: str = ""
    outages: list[tuple[float, float]] = field(default_factory=list)
    led: list[float] = field(default_factory=list)
    down_since: float | None = None
    """The time of the first failed request since the node was last ready."""

    def watch(self, stop: threading.Event) -> None:
        token = os.environ.get(TOKEN_ENV_VAR)
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        ca_file = os.environ.get(CA_CERT_ENV_VAR)
        while not stop.is_set():
            verify = ssl.create_default_context(cafile=ca_file) if ca_file else False
            scheme = "https" if ca_file else "http"
            with httpx.Client(
                base_url=f"{scheme}://{self.rest_endpoint}", timeout=POLL_TIMEOUT_S, verify=verify, headers=headers
            ) as http:
                self._poll_until_failure(http, stop)

    def _poll_until_failure(self, http: httpx.Client, stop: threading.Event) -> None:
        """Polls until a request fails. The caller then reconnects, because the CA may have changed."""
        status: dict[str, Any] | None = {}
        while status is not None and not stop.wait(POLL_INTERVAL_S):
            sent_at = time.monotonic()
            try:
                response = http.get("/v1/status")
                status = response.json() if response.is_success else None  # 503 while the node is starting
            except httpx.HTTPError, ValueError:
                status = None
            self.record_poll(sent_at, time.monotonic(), status)

    def record_poll(self, sent_at: float, now: float, status: dict[str, Any] | None) -> None:
        """Records the result of one poll. `status` is None if the request failed."""
        if status is None:
            self.down_since = sent_at if self.down_since is None else self.down_since
            return
        self.name = status["name"]
        if status["role"] == "leader":
            self.led.append(sent_at)
        if status["ready"] and self.down_since is not None:
            if status["uptime_ms"] < 1000 * (now - self.down_since):  # otherwise it did not restart and was only slow
                self.outages.append((self.down_since, now))
            self.down_since = None


@dataclass(slots=True)
class RestartImpact:
    """The impact of one node's restart on the writers."""

    node: str
    led: bool
    away_ms: int
    gap_ms: int


def longest_gap(ack_times: list[float], since: float, until: float) -> float:
    """Returns the longest time without an acknowledgment between `since` and `until`, in seconds."""
    times = [since, *(ack for ack in ack_times if since < ack < until), until]
    return max(after - before for before, after in pairwise(times))


def measure_restarts(nodes: list[NodeMonitor], ack_times: list[float], start: float, end: float) -> list[RestartImpact]:
    """Returns the downtime and the longest write gap of each node restart, in chronological order."""
    restarts = []
    since = start
    outages = sorted((up_at, down_at, number) for number, node in enumerate(nodes) for down_at, up_at in node.outages)
    for position, (up_at, down_at, number) in enumerate(outages):
        # A gap caused by a node's return counts toward its restart. The last window extends to the end of the run.
        until = end if position + 1 == len(outages) else up_at
        was_leader = any(since <= timestamp <= up_at for timestamp in nodes[number].led)
        gap = longest_gap(ack_times, since, until)
        restarts.append(
            RestartImpact(nodes[number].name, was_leader, round(1000 * (up_at - down_at)), round(1000 * gap))
        )
        since = up_at
    return restarts


def read_back_keys(endpoints: list[str], prefix: str) -> dict[str, tuple[str, int]]:
    """Returns the value and version of every key that the writers stored in the cluster."""
    stored: dict[str, tuple[str, int]] = {}
    with Client(endpoints, timeout_s=60.0) as client:
        for writer in range(WRITER_COUNT):
            for kv in client.kv.prefix(f"{prefix}{writer}/"):
                stored[kv.key.decode()] = (kv.value.decode(), kv.version)
    return stored


def run_load(endpoints: list[str], rest_endpoints: list[str], stop: threading.Event, seconds: float) -> dict[str, Any]:
    """Runs the writers until `stop` is set or `seconds` have elapsed, and returns the report."""
    prefix = f"load/{time.time_ns()}/"
    writers = [KeyWriter(number, prefix) for number in range(WRITER_COUNT)]
    nodes = [NodeMonitor(rest) for rest in rest_endpoints]
    threads = [threading.Thread(target=writer.write_loop, args=(endpoints, stop)) for writer in writers]
    threads += [threading.Thread(target=node.watch, args=(stop,)) for node in nodes]
    start = time.monotonic()
    for thread in threads:
        thread.start()
    stop.wait(seconds)
    end = time.monotonic()
    stop.set()
    for thread in threads:
        thread.join()
    ack_times = sorted(ack for writer in writers for ack in writer.ack_times)
    stored = read_back_keys(endpoints, prefix)
    acknowledged = {key: value for writer in writers for key, value in writer.acknowledged.items()}
    errors = [error for writer in writers for error in writer.errors]
    lost = [key for key, value in acknowledged.items() if stored.get(key, ("", 0))[0] != value]
    duplicated = [key for key, (_, version) in stored.items() if version != 1]
    return {
        "seconds": round(end - start, 1),
        "acknowledged": len(acknowledged),
        "errors": len(errors),
        "lost": len(lost),
        "twice": len(duplicated),
        "examples": [*errors[:EXAMPLES_MAX], *lost[:EXAMPLES_MAX], *duplicated[:EXAMPLES_MAX]],
        "gap_ms": round(1000 * longest_gap(ack_times, start, end)),
        "nodes": [asdict(restart) for restart in measure_restarts(nodes, ack_times, start, end)],
    }


def format_report(report: dict[str, Any]) -> str:
    """Formats a report as one line."""
    restarts = ", ".join(
        f"{restart['gap_ms']} ms ({restart['node']}{', leader' if restart['led'] else ''}, "
        f"down {restart['away_ms'] / 1000:.0f} s)"
        for restart in report["nodes"]
    )
    counts = ", ".join(f"{report[name]} {label}" for name, label in _COUNT_LABELS.items())
    link = f"; links down for {report['cut_s']} s, recovery {report['joined_s']} s" if "cut_s" in report else ""
    return f"{counts}; longest gap {restarts or str(report['gap_ms']) + ' ms'}{link}"


def watch_stop_file(path: Path, stop: threading.Event) -> None:
    """Sets `stop` when the file at `path` exists."""
    while not stop.wait(POLL_INTERVAL_S):
        if path.exists():
            stop.set()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("endpoints", help="gRPC endpoints: IP:PORT,IP:PORT,...")
    parser.add_argument("--rest", required=True, help="REST endpoints: IP:PORT,IP:PORT,...")
    parser.add_argument("--report", type=Path, required=True, help="output file for the JSON report")
    parser.add_argument("--seconds", type=float, default=1800.0, help="maximum duration of the run")
    parser.add_argument("--follower-gap-ms", type=int, default=1000, help="maximum write gap for a follower restart")
    parser.add_argument("--leader-gap-ms", type=int, default=2000, help="maximum write gap for a leader restart")
    parser.add_argument("--stop-file", type=Path, help="also stop when this file exists")
    arguments = parser.parse_args()
    stop = threading.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, lambda *_: stop.set())
    if arguments.stop_file is not None:
        threading.Thread(target=watch_stop_file, args=(arguments.stop_file, stop), daemon=True).start()
    report = run_load(arguments.endpoints.split(","), arguments.rest.split(","), stop, arguments.seconds)
    gap_limits = {False: arguments.follower_gap_ms, True: arguments.leader_gap_ms}
    over_limit = [
        f"{restart['node']}: {restart['gap_ms']} ms"
        for restart in report["nodes"]
        if restart["gap_ms"] > gap_limits[restart["led"]]
    ]
    report["too_late"] = over_limit
    temp_path = arguments.report.with_suffix(".part")
    temp_path.write_text(json.dumps(report, indent=2))
    temp_path.rename(arguments.report)  # the report appears atomically
    failed = report["errors"] or report["lost"] or report["twice"] or over_limit or not report["acknowledged"]
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
