"""Writes flows in two linked datacenters during an operation and verifies them afterward: `python -m
tests.e2e.hosts.flow_load dc1=IP:PORT,… dc2=IP:PORT,… --directory D --report F`.

Each datacenter has a writer that repeatedly updates the same flows and adds new ones. This tool creates D/linked when
the links are live and the operation can start. The process that runs the operation creates D/joined just before it
reconnects the datacenters. Both writers continue until the links have caught up, and then the flow tables are compared.

The report is a JSON object with these keys:

- `acknowledged`: the number of acknowledged flows.
- `errors`: errors returned to the writers.
- `lost`: flows that are missing in a datacenter or older than the last acknowledged version.
- `twice`: flows with a version that was never written.
- `gap_ms`: the longest time that a writer waited.
- `cut_s`: how long the links were not live.
- `joined_s`: the time from D/joined until the links were live again.
"""

from __future__ import annotations

import argparse
import json
import sys
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from rocinante.client import Client, FlowSelection, LinkState
from rocinante.errors import RocinanteError
from rocinante.flows import FlowRecord, FlowTuple
from tests.e2e.hosts.load import SHOWN_MAX, longest_gap

BATCH: Final = 100
PAUSE_S: Final = 0.05
POLL_S: Final = 0.1
LINKED_S: Final = 120.0
WORK_S: Final = 1000.0
"""The maximum duration of the operation."""
CAUGHT_UP_MS: Final = 1000


@dataclass(slots=True)
class Writer:
    """Writes flows to one datacenter and records the acknowledged versions."""

    name: str
    number: int
    client: Client
    acknowledged: dict[str, int] = field(default_factory=dict)
    written: int = 0
    """The most recent version written."""
    acks: list[float] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def flow(self, number: int) -> FlowRecord:
        key = FlowTuple(0, 6, bytes((10, self.number)) + number.to_bytes(2), 40000, bytes((192, 0, 2, 1)), 443)
        return FlowRecord(key, packets_original=self.written, deadline_ms=int(time.time() * 1000) + 3_600_000)

    def write(self, stop: threading.Event) -> None:
        while not stop.wait(PAUSE_S):
            self.written += 1
            records = [self.flow(number) for number in (*range(BATCH), BATCH + self.written % 60_000)]
            try:
                self.client.flows.put(records)
            except RocinanteError as error:
                self.errors.append(f"{self.name}: {type(error).__name__}: {error}")
            else:
                self.acks.append(time.monotonic())
                self.acknowledged |= {record.key.hex(): self.written for record in records}

    def is_linked(self) -> bool:
        """Returns whether all links are live and lag by at most one second."""
        try:
            links = self.client.links()
        except RocinanteError:
            return False
        return all(link.state is LinkState.LIVE and link.lag_ms <= CAUGHT_UP_MS for link in links)

    def versions(self, origin: str) -> dict[str, int]:
        found = self.client.flows.list(FlowSelection(origin=origin))
        return {entry.id: entry.record.packets_original for entry in found}


def wait_linked(writers: list[Writer], timeout_s: float) -> float:
    """Waits until all links are live and returns the elapsed seconds. Raises TimeoutError."""
    began = time.monotonic()
    while not all(writer.is_linked() for writer in writers):
        if time.monotonic() - began > timeout_s:
            raise TimeoutError(f"the links did not become live within {timeout_s:.0f} s")
        time.sleep(POLL_S)
    return time.monotonic() - began


def operate(writers: list[Writer], directory: Path) -> dict[str, float]:
    """Waits for the operation to finish, and returns the duration of the link outage and of the recovery."""
    wait_linked(writers, LINKED_S)
    (directory / "linked").touch()
    cut_at = back_at = 0.0
    deadline = time.monotonic() + WORK_S
    while not (directory / "joined").exists():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the operation did not finish within {WORK_S:.0f} s")
        if not cut_at and not all(writer.is_linked() for writer in writers):
            cut_at = time.monotonic()
        time.sleep(POLL_S)
    joined_s = wait_linked(writers, LINKED_S)
    back_at = time.monotonic()
    return {"cut_s": round(back_at - cut_at if cut_at else 0.0, 1), "joined_s": round(joined_s, 1)}


def compare(writers: list[Writer]) -> tuple[list[str], list[str]]:
    """Returns the flows that are missing or stale in any datacenter, and those with a version that was never written.
    The writers must have stopped."""
    lost, twice = [], []
    for home in writers:
        for place in writers:
            if place is not home:
                home.client.flows.put(home.flow(BATCH), until=f"applied:{place.name}", timeout_s=60)
            there = place.versions(home.name)
            for key, version in home.acknowledged.items():
                if there.get(key, 0) < version:
                    lost.append(f"{place.name} has version {there.get(key, 0)} of {home.name}'s {key}, expected {version}")
            twice += [f"{place.name}: {key} is {found}" for key, found in there.items() if found > home.written]
    return lost, twice


def run(writers: list[Writer], directory: Path) -> dict[str, Any]:
    stop = threading.Event()
    threads = [threading.Thread(target=writer.write, args=(stop,)) for writer in writers]
    began = time.monotonic()
    for thread in threads:
        thread.start()
    try:
        away = operate(writers, directory)
    finally:
        ended = time.monotonic()
        stop.set()
        for thread in threads:
            thread.join()
    lost, twice = compare(writers)
    errors = [error for writer in writers for error in writer.errors]
    return {
        "acknowledged": sum(len(writer.acknowledged) for writer in writers),
        "errors": len(errors),
        "lost": len(lost),
        "twice": len(twice),
        "examples": [*errors[:SHOWN_MAX], *lost[:SHOWN_MAX], *twice[:SHOWN_MAX]],
        "gap_ms": round(1000 * max(longest_gap(writer.acks, began, ended) for writer in writers)),
        "nodes": [],
        **away,
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("datacenters", nargs=2, metavar="NAME=IP:PORT,...", help="name and node endpoints of a datacenter")
    parser.add_argument("--directory", type=Path, required=True, help="directory for the marker files `linked` and `joined`")
    parser.add_argument("--report", type=Path, required=True, help="output file for the JSON report")
    arguments = parser.parse_args()
    writers = []
    for number, text in enumerate(arguments.datacenters, 1):
        name, _, endpoints = text.partition("=")
        writers.append(Writer(name, number, Client(endpoints, timeout_s=30)))
    report = run(writers, arguments.directory)
    for writer in writers:
        writer.client.close()
    scratch = arguments.report.with_suffix(".part")
    scratch.write_text(json.dumps(report, indent=2))
    scratch.rename(arguments.report)  # the report appears atomically
    return 1 if report["errors"] or report["lost"] or report["twice"] else 0


if __name__ == "__main__":
    sys.exit(main())
