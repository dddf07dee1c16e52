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

from __future__ import annotations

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
from rocinante.net.tls import AUTHORITY

WRITERS: Final = 8
VALUE: Final = "x" * 100
PAUSE_S: Final = 0.01
POLL_S: Final = 0.1
POLL_TIMEOUT_S: Final = 2.0
SHOWN_MAX: Final = 20
_COUNTS: Final = {"acknowledged": "writes acknowledged", "lost": "lost", "twice": "duplicated", "errors": "failed"}


@dataclass(slots=True)
class Writer:
    """Writes keys in a loop and records the acknowledged keys, the acknowledgment times and the errors."""

    number: int
    prefix: str
    acknowledged: dict[str, str] = field(default_factory=dict)
    acks: list[float] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def write(self, endpoints: list[str], stop: threading.Event) -> None:
        with Client(endpoints) as client:
            turn = 0
            while not stop.is_set():
                turn += 1
                key, value = f"{self.prefix}{self.number}/{turn:08}", f"{turn} {VALUE}"
                try:
                    client.kv.put(key, value)
                except RocinanteError as error:
                    self.errors.append(f"{key}: {type(error).__name__}: {error}")
                else:
                    self.acknowledged[key] = value
                    self.acks.append(time.monotonic())
                stop.wait(PAUSE_S)


@dataclass(slots=True)
class Watched:
    """Polls a node's REST API and records when the node is down and when it is the leader."""

    rest: str
    name: str = ""
    away: list[tuple[float, float]] = field(default_factory=list)
    led: list[float] = field(default_factory=list)
    gone: float | None = None
    """The time of the first failed request since the node was last ready."""

    def watch(self, stop: threading.Event) -> None:
        authority = os.environ.get(AUTHORITY)
        while not stop.is_set():
            verify = ssl.create_default_context(cafile=authority) if authority else False
            scheme = "https" if authority else "http"
            with httpx.Client(base_url=f"{scheme}://{self.rest}", timeout=POLL_TIMEOUT_S, verify=verify) as http:
                self._watch(http, stop)

    def _watch(self, http: httpx.Client, stop: threading.Event) -> None:
        """Polls until a request fails. The caller then reconnects, because the CA may have changed."""
        status: dict[str, Any] | None = {}
        while status is not None and not stop.wait(POLL_S):
            asked = time.monotonic()
            try:
                answer = http.get("/v1/status")
                status = answer.json() if answer.is_success else None  # 503 while the node is starting
            except (httpx.HTTPError, ValueError):
                status = None
            self.note(asked, time.monotonic(), status)

    def note(self, asked: float, now: float, status: dict[str, Any] | None) -> None:
        """Records the result of one poll. `status` is None if the request failed."""
        if status is None:
            self.gone = asked if self.gone is None else self.gone
            return
        self.name = status["name"]
        if status["role"] == "leader":
            self.led.append(asked)
        if status["ready"] and self.gone is not None:
            if status["uptime_ms"] < 1000 * (now - self.gone):  # otherwise it did not restart and was only slow
                self.away.append((self.gone, now))
            self.gone = None


@dataclass(slots=True)
class Turn:
    """The impact of one node's restart on the writers."""

    node: str
    led: bool
    away_ms: int
    gap_ms: int


def longest_gap(acks: list[float], since: float, until: float) -> float:
    """Returns the longest time without an acknowledgment between `since` and `until`, in seconds."""
    moments = [since, *(ack for ack in acks if since < ack < until), until]
    return max(after - before for before, after in pairwise(moments))


def turns(nodes: list[Watched], acks: list[float], began: float, ended: float) -> list[Turn]:
    """Returns the downtime and the longest write gap of each node restart, in chronological order."""
    found = []
    since = began
    times = sorted((back, left, number) for number, node in enumerate(nodes) for left, back in node.away)
    for position, (back, left, number) in enumerate(times):
        # A gap caused by a node's return counts toward its restart. The last window extends to the end of the run.
        until = ended if position + 1 == len(times) else back
        led = any(since <= moment <= back for moment in nodes[number].led)
        gap = longest_gap(acks, since, until)
        found.append(Turn(nodes[number].name, led, round(1000 * (back - left)), round(1000 * gap)))
        since = back
    return found


def held(endpoints: list[str], prefix: str) -> dict[str, tuple[str, int]]:
    """Returns the value and version of every key that the writers stored in the cluster."""
    found: dict[str, tuple[str, int]] = {}
    with Client(endpoints, timeout_s=60.0) as client:
        for writer in range(WRITERS):
            for kv in client.kv.prefix(f"{prefix}{writer}/"):
                found[kv.key.decode()] = (kv.value.decode(), kv.version)
    return found


def run(endpoints: list[str], rests: list[str], stop: threading.Event, seconds: float) -> dict[str, Any]:
    """Runs the writers until `stop` is set or `seconds` have elapsed, and returns the report."""
    prefix = f"load/{time.time_ns()}/"
    writers = [Writer(number, prefix) for number in range(WRITERS)]
    nodes = [Watched(rest) for rest in rests]
    threads = [threading.Thread(target=writer.write, args=(endpoints, stop)) for writer in writers]
    threads += [threading.Thread(target=node.watch, args=(stop,)) for node in nodes]
    began = time.monotonic()
    for thread in threads:
        thread.start()
    stop.wait(seconds)
    ended = time.monotonic()
    stop.set()
    for thread in threads:
        thread.join()
    acks = sorted(ack for writer in writers for ack in writer.acks)
    there = held(endpoints, prefix)
    asked = {key: value for writer in writers for key, value in writer.acknowledged.items()}
    errors = [error for writer in writers for error in writer.errors]
    lost = [key for key, value in asked.items() if there.get(key, ("", 0))[0] != value]
    twice = [key for key, (_, version) in there.items() if version != 1]
    return {
        "seconds": round(ended - began, 1),
        "acknowledged": len(asked),
        "errors": len(errors),
        "lost": len(lost),
        "twice": len(twice),
        "examples": [*errors[:SHOWN_MAX], *lost[:SHOWN_MAX], *twice[:SHOWN_MAX]],
        "gap_ms": round(1000 * longest_gap(acks, began, ended)),
        "nodes": [asdict(turn) for turn in turns(nodes, acks, began, ended)],
    }


def in_words(report: dict[str, Any]) -> str:
    """Formats a report as one line."""
    turns = ", ".join(
        f"{turn['gap_ms']} ms ({turn['node']}{', leader' if turn['led'] else ''}, down {turn['away_ms'] / 1000:.0f} s)"
        for turn in report["nodes"]
    )
    counts = ", ".join(f"{report[name]} {what}" for name, what in _COUNTS.items())
    link = f"; links down for {report['cut_s']} s, recovery {report['joined_s']} s" if "cut_s" in report else ""
    return f"{counts}; longest gap {turns or str(report['gap_ms']) + ' ms'}{link}"


def wait_for(path: Path, stop: threading.Event) -> None:
    """Sets `stop` when the file at `path` exists."""
    while not stop.wait(POLL_S):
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
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    if arguments.stop_file is not None:
        threading.Thread(target=wait_for, args=(arguments.stop_file, stop), daemon=True).start()
    report = run(arguments.endpoints.split(","), arguments.rest.split(","), stop, arguments.seconds)
    bounds = {False: arguments.follower_gap_ms, True: arguments.leader_gap_ms}
    late = [f"{turn['node']}: {turn['gap_ms']} ms" for turn in report["nodes"] if turn["gap_ms"] > bounds[turn["led"]]]
    report["too_late"] = late
    scratch = arguments.report.with_suffix(".part")
    scratch.write_text(json.dumps(report, indent=2))
    scratch.rename(arguments.report)  # the report appears atomically
    bad = report["errors"] or report["lost"] or report["twice"] or late or not report["acknowledged"]
    return 1 if bad else 0


if __name__ == "__main__":
    sys.exit(main())
