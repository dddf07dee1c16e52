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
from tests.e2e.hosts.load import EXAMPLES_MAX, longest_gap

BATCH_SIZE: Final = 100
SERVER: Final = bytes((192, 0, 2, 1))
PAUSE_S: Final = 0.05
POLL_INTERVAL_S: Final = 0.1
LINK_TIMEOUT_S: Final = 120.0
OPERATION_TIMEOUT_S: Final = 1000.0
"""The maximum duration of the operation."""
LAG_MAX_MS: Final = 1000


@dataclass(slots=True)
class FlowWriter:
    """Writes flows to one datacenter and records the acknowledged versions."""

    name: str
    number: int
    client: Client
    acknowledged: dict[str, int] = field(default_factory=dict)
    last_version: int = 0
    """The most recent version written."""
    ack_times: list[float] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def make_flow(self, number: int) -> FlowRecord:
        key = FlowTuple(0, 6, bytes((10, self.number)) + number.to_bytes(2), 40000, SERVER, 443)
        return FlowRecord(key, packets_original=self.last_version, deadline_ms=int(time.time() * 1000) + 3_600_000)

    def write_loop(self, stop: threading.Event) -> None:
        while not stop.wait(PAUSE_S):
            self.last_version += 1
            records = [
                self.make_flow(number) for number in (*range(BATCH_SIZE), BATCH_SIZE + self.last_version % 60_000)
            ]
            try:
                self.client.flows.put(records)
            except RocinanteError as error:
                self.errors.append(f"{self.name}: {type(error).__name__}: {error}")
            else:
                self.ack_times.append(time.monotonic())
                self.acknowledged |= {record.key.hex(): self.last_version for record in records}

    def is_linked(self) -> bool:
        """Returns whether all links are live and lag by at most one second."""
        try:
            links = self.client.links()
        except RocinanteError:
            return False
        return all(link.state is LinkState.LIVE and link.lag_ms <= LAG_MAX_MS for link in links)

    def read_versions(self, origin: str) -> dict[str, int]:
        """Omits the flows that gateways publish, whose packet counts are no versions."""
        entries = self.client.flows.list(FlowSelection(origin=origin))
        return {entry.id: entry.record.packets_original for entry in entries if SERVER.hex() in entry.id}


def wait_for_links(writers: list[FlowWriter], timeout_s: float) -> float:
    """Waits until all links are live and returns the elapsed seconds. Raises TimeoutError."""
    start = time.monotonic()
    while not all(writer.is_linked() for writer in writers):
        if time.monotonic() - start > timeout_s:
            raise TimeoutError(f"the links did not become live within {timeout_s:.0f} s")
        time.sleep(POLL_INTERVAL_S)
    return time.monotonic() - start


def wait_for_operation(writers: list[FlowWriter], directory: Path) -> dict[str, float]:
    """Waits for the operation to finish, and returns the duration of the link outage and of the recovery."""
    wait_for_links(writers, LINK_TIMEOUT_S)
    (directory / "linked").touch()
    partitioned_at = recovered_at = 0.0
    deadline = time.monotonic() + OPERATION_TIMEOUT_S
    while not (directory / "joined").exists():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the operation did not finish within {OPERATION_TIMEOUT_S:.0f} s")
        if not partitioned_at and not all(writer.is_linked() for writer in writers):
            partitioned_at = time.monotonic()
        time.sleep(POLL_INTERVAL_S)
    joined_s = wait_for_links(writers, LINK_TIMEOUT_S)
    recovered_at = time.monotonic()
    return {"cut_s": round(recovered_at - partitioned_at if partitioned_at else 0.0, 1), "joined_s": round(joined_s, 1)}


def verify_flows(writers: list[FlowWriter]) -> tuple[list[str], list[str]]:
    """Returns the flows that are missing or stale in any datacenter, and those with a version that was never written.
    The writers must have stopped."""
    lost, unexpected = [], []
    for origin in writers:
        for replica in writers:
            if replica is not origin:
                origin.client.flows.put(origin.make_flow(BATCH_SIZE), until=f"applied:{replica.name}", timeout_s=60)
            stored = replica.read_versions(origin.name)
            for key, version in origin.acknowledged.items():
                if stored.get(key, 0) < version:
                    lost.append(
                        f"{replica.name} has version {stored.get(key, 0)} of {origin.name}'s {key}, expected {version}"
                    )
            unexpected += [
                f"{replica.name}: {key} is {stored_version}"
                for key, stored_version in stored.items()
                if stored_version > origin.last_version
            ]
    return lost, unexpected


def run_load(writers: list[FlowWriter], directory: Path) -> dict[str, Any]:
    stop = threading.Event()
    threads = [threading.Thread(target=writer.write_loop, args=(stop,)) for writer in writers]
    start = time.monotonic()
    for thread in threads:
        thread.start()
    try:
        outage = wait_for_operation(writers, directory)
    finally:
        end = time.monotonic()
        stop.set()
        for thread in threads:
            thread.join()
    lost, unexpected = verify_flows(writers)
    errors = [error for writer in writers for error in writer.errors]
    return {
        "acknowledged": sum(len(writer.acknowledged) for writer in writers),
        "errors": len(errors),
        "lost": len(lost),
        "twice": len(unexpected),
        "examples": [*errors[:EXAMPLES_MAX], *lost[:EXAMPLES_MAX], *unexpected[:EXAMPLES_MAX]],
        "gap_ms": round(1000 * max(longest_gap(writer.ack_times, start, end) for writer in writers)),
        "nodes": [],
        **outage,
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "datacenters", nargs=2, metavar="NAME=IP:PORT,...", help="name and node endpoints of a datacenter"
    )
    parser.add_argument(
        "--directory", type=Path, required=True, help="directory for the marker files `linked` and `joined`"
    )
    parser.add_argument("--report", type=Path, required=True, help="output file for the JSON report")
    arguments = parser.parse_args()
    writers = []
    for number, text in enumerate(arguments.datacenters, 1):
        name, _, endpoints = text.partition("=")
        writers.append(FlowWriter(name, number, Client(endpoints, timeout_s=30)))
    report = run_load(writers, arguments.directory)
    for writer in writers:
        writer.client.close()
    temp_path = arguments.report.with_suffix(".part")
    temp_path.write_text(json.dumps(report, indent=2))
    temp_path.rename(arguments.report)  # the report appears atomically
    return 1 if report["errors"] or report["lost"] or report["twice"] else 0


if __name__ == "__main__":
    sys.exit(main())
