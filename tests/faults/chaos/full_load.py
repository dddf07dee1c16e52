"""Checks that full load causes no election and no failed probe: `python -m tests.faults.chaos.full_load [--help]`.

Three nodes with the default timers concurrently receive puts and linearizable gets with 100 calls in flight (h2load)
and flow batches (`rocinante bench flows`), as fast as they can respond. The script polls `/readyz` and `/livez` on each
node during the load. It exits with status 1 if the term changed or a probe failed."""

import argparse
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path
from typing import Final

from google.protobuf.message import Message

from rocinante.pb.etcd import rpc_pb2
from rocinante.tools.bench.kv import PUT_METHOD, RANGE_METHOD
from tests.benchmarks.keys import KEY, run_h2load_across
from tests.integration.node.helpers import send_rest
from tests.support.cluster import Cluster
from tests.support.rpc import RawRpcClient

IN_FLIGHT: Final = 100
CALLS_PER_RUN: Final = 10_000
FLOWS: Final = 1_000_000
POLL_S: Final = 0.5


def load_keys(cluster: Cluster, method: str, request: Message, until_s: float) -> int:
    """Sends `request` repeatedly until `until_s` and returns the number of calls."""
    calls = 0
    while time.monotonic() < until_s:
        run_h2load_across(RawRpcClient(), cluster.endpoints(), method, request, CALLS_PER_RUN, IN_FLIGHT)
        calls += CALLS_PER_RUN
    return calls


def load_flows(cluster: Cluster, seconds: float) -> str:
    """Runs the flow benchmark and returns its report. It only updates a fixed set of flows, so the table never fills
    up."""
    command = [sys.executable, "-m", "rocinante.cli.main", "bench", "flows", "--cluster", ",".join(cluster.endpoints())]
    command += ["--table", str(FLOWS), "--updates", "--keep", "--seconds", f"{seconds:g}s"]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


def run(directory: Path, seconds: float) -> list[str]:
    """Runs the load and returns a description of each election or failed probe."""
    with Cluster(directory, nodes=3) as cluster, ThreadPoolExecutor(3) as pool:
        cluster.start()
        leader = cluster.wait_leader()
        for number in cluster.nodes:
            cluster.put(number, KEY.decode(), "first")
        term, until_s = cluster.status(leader)["term"], time.monotonic() + seconds
        puts = pool.submit(load_keys, cluster, PUT_METHOD, rpc_pb2.PutRequest(key=KEY, value=bytes(100)), until_s)
        gets = pool.submit(load_keys, cluster, RANGE_METHOD, rpc_pb2.RangeRequest(key=KEY), until_s)
        flows = pool.submit(load_flows, cluster, seconds)
        polls, failed = 0, Counter[str]()
        while not (puts.done() and gets.done() and flows.done()):
            for number, path in product(cluster.nodes, ("/readyz", "/livez")):
                polls += 1
                if (response := send_rest(cluster, number, "GET", path)).status != 200:
                    failed[f"{path} of node{number}: {response.body.decode().splitlines()}"] += 1
            time.sleep(POLL_S)
        print(f"{flows.result()}{puts.result():,} puts, {gets.result():,} gets, {polls:,} probes")
        terms = {number: cluster.status(number)["term"] for number in cluster.nodes}
        problems = [
            f"node{number} went from term {term} to {final_term}"
            for number, final_term in terms.items()
            if final_term != term
        ]
        return problems + [f"{count} × {failure}" for failure, count in failed.items()]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=300.0, help="duration of the load in seconds (default: 300)")
    options = parser.parse_args()
    if options.seconds <= 0:
        parser.error("--seconds must be positive")
    if shutil.which("h2load") is None:
        parser.error("h2load is not installed; see packaging/apt-test.txt for its package")
    with tempfile.TemporaryDirectory(prefix="rocinante-load-") as directory:
        problems = run(Path(directory), options.seconds)
    print("\n".join(problems) or "no election and no failed probe")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
