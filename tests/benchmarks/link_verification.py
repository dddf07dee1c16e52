"""Measures the CPU cost and detection time of link verification: `python -m tests.benchmarks.link_verification
[--help]`.

Two single-node datacenters hold the same flows. The benchmark measures the CPU usage of the idle nodes with
verification off and on. A forwarder then flips one bit of one record right after a verification, which is the worst
case, and the benchmark measures the time until the subscriber reports the mismatch and until it has repaired it."""

import argparse
import json
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import numpy as np
import psutil

from rocinante.client import Client
from rocinante.config.model import DatacenterLinkOptions
from rocinante.flows import FlowColumns, FlowRecord
from tests.support.datacenters import Datacenters, Link

BATCH: Final = 10_000
WAIT_S: Final = 900.0
POLL_S: Final = 0.25
PATTERN: Final = b"pattern-0"
CORRUPTED: Final = b"pattern-1"
PROBE_FLOW: Final = FlowRecord("tcp 192.0.2.1:1 > 198.51.100.7:443", tcp_state="ESTABLISHED", application_data=PATTERN)


def load_flows(client: Client, flows: int) -> None:
    for first in range(0, flows, BATCH):
        numbers = np.arange(first, min(first + BATCH, flows))
        columns = FlowColumns(
            protocol="tcp",
            source=(10 << 24) + numbers,
            source_port=1024 + numbers % 60_000,
            destination="198.51.100.7",
            destination_port=443,
            tcp_state="ESTABLISHED",
            packets_original=numbers % 5_000,
            bytes_original=numbers,
        )
        client.flows.put(columns, until="applied:dc2", timeout_s=WAIT_S)


def wait_link(sites: Datacenters, predicate: Callable[[Link], bool], description: str) -> None:
    """Polls dc2's link from dc1 until `predicate` is true."""
    deadline = time.monotonic() + WAIT_S
    while not ((link := sites.links("dc2").get("dc1")) and predicate(link)):
        if time.monotonic() > deadline:
            raise TimeoutError(f"no {description} within {WAIT_S:.0f} s: {link}")
        time.sleep(POLL_S)


def wait_verification(sites: Datacenters) -> None:
    before = sites.links("dc2")["dc1"]["verificationsTotal"]
    wait_link(sites, lambda link: link["verificationsTotal"] > before, "verification")


def restart_sites(sites: Datacenters, verify_seconds: int) -> None:
    """Restarts both datacenters with the given verification interval."""
    for name in sites:
        sites[name].stop(1)
        sites[name].options["links"] = {"verifySeconds": verify_seconds}
        sites[name].write_config(sites[name].config)
    sites.start()
    sites.wait_links(timeout_s=WAIT_S)


def measure_idle_cpu(sites: Datacenters, seconds: float) -> dict[str, float]:
    """Measures the CPU usage of each node, in percent of one core, without sending it any request."""
    processes = {"source": psutil.Process(sites["dc1"].pid(1)), "reader": psutil.Process(sites["dc2"].pid(1))}
    for process in processes.values():
        process.cpu_percent()
    time.sleep(seconds)
    return {role: process.cpu_percent() for role, process in processes.items()}


def measure_repair(sites: Datacenters) -> dict[str, float]:
    """Corrupts one record and measures the time until the difference is reported and repaired."""
    wait_verification(sites)
    if mismatches := sites.links("dc2")["dc1"]["mismatchesTotal"]:
        raise RuntimeError(f"{mismatches} mismatches were reported before a difference was injected")

    def replicated_data() -> bytes | None:
        flow = sites.clients("dc2").flows.get(PROBE_FLOW)
        return flow.record.application_data if flow else None

    sites.corrupt("dc2", "dc1", PATTERN, CORRUPTED)
    started_s = time.monotonic()
    sites.clients("dc1").flows.put(PROBE_FLOW, until="applied:dc2")
    if replicated_data() != CORRUPTED:
        raise RuntimeError("the forwarder did not corrupt the record")
    wait_link(sites, lambda link: link["mismatchesTotal"] > 0, "mismatch")
    reported_s = time.monotonic() - started_s
    wait_link(
        sites, lambda link: link["state"] == "live" and not link["diverged"] and replicated_data() == PATTERN, "repair"
    )
    return {"reported_s": round(reported_s, 1), "repaired_s": round(time.monotonic() - started_s, 1)}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.link_verification", description=__doc__)
    parser.add_argument(
        "--flows", type=int, default=1_000_000, help="number of flows in the source datacenter (%(default)s)"
    )
    parser.add_argument(
        "--verify-seconds",
        type=int,
        default=DatacenterLinkOptions().verify_seconds,
        help="links.verifySeconds (%(default)s)",
    )
    parser.add_argument(
        "--intervals", type=int, default=1, help="verification intervals per CPU measurement (%(default)s)"
    )
    options = parser.parse_args()
    idle_s = options.intervals * options.verify_seconds
    with (
        tempfile.TemporaryDirectory(prefix="link-verification-") as directory,
        Datacenters(Path(directory), nodes=1, timers={}, flows={"max": max(2 * options.flows, BATCH)}) as sites,
    ):
        sites.start()
        sites.wait_links()
        load_flows(sites.clients("dc1"), options.flows)
        restart_sites(sites, 0)
        off = measure_idle_cpu(sites, idle_s)
        restart_sites(sites, options.verify_seconds)
        on = measure_idle_cpu(sites, idle_s)
        results = {"idle_cpu_percent_off": off, "idle_cpu_percent_on": on, **measure_repair(sites)}
    print(json.dumps({"flows": options.flows, "verify_seconds": options.verify_seconds, **results}, indent=1))


if __name__ == "__main__":
    main()
