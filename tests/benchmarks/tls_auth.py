"""Measures the overhead of TLS and authentication: `python -m tests.benchmarks.tls_auth [--rounds 3] [--seconds 5]`.

Runs the same commands alternately against two local three-node clusters. One uses plaintext without authentication. The
other uses TLS on all connections and requires a token from each caller."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import yaml

from rocinante.server.auth.policy import hash_token
from rocinante.tools.bench.stats import NodeRestClient
from tests.benchmarks.command_line import create_parser
from tests.benchmarks.comparison import RunMetrics, report_results, run_interleaved
from tests.benchmarks.systems import RocinanteCluster
from tests.support.ca import CertificateAuthority

TOKEN: Final = "a-token-that-only-this-measurement-has"
FLOWS_TOKEN: Final = "the-token-with-flows-write-00000"
SERVICE_TOKEN: Final = "the-token-with-sessions-write-00"
WORKLOADS: Final = {
    "flows, batches of 4,096": ("flows", "--updates", "--table", "50000"),
    "keys, single puts by 32 clients": ("kv", "--clients", "32", "--operation", "put"),
}


class SecuredCluster(RocinanteCluster):
    """A cluster with TLS and token authentication. `client_args` holds the options that its clients need.
    SERVICE_TOKEN may write the sessions of `services`, and `auth` has further settings of that section."""

    def __init__(self, directory: Path, tree: Path | None = None, services: Sequence[str] = (), **auth: str) -> None:
        directory.mkdir(exist_ok=True)
        ca = CertificateAuthority(directory)
        files = ca.files("node")
        tokens, access = directory / "token", directory / "access.yaml"
        tokens.touch(mode=0o600)
        tokens.write_text(TOKEN)
        callers: list[dict[str, object]] = [{"name": "writer", "token": hash_token(TOKEN), "may": "admin"}]
        callers.append({"name": "unscoped", "token": hash_token(FLOWS_TOKEN), "may": "flows: write"})
        if services:
            scoped = [f"sessions: write {name}" for name in services]
            callers.append({"name": "scoped", "token": hash_token(SERVICE_TOKEN), "may": scoped})
        access.write_text(yaml.safe_dump({"callers": callers}))
        tls = {"authority": str(files.authority), "certificate": str(files.certificate), "key": str(files.key)}
        auth |= {"tokenFile": str(tokens), "accessFile": str(access)}
        super().__init__(directory / "nodes", name="with TLS and auth", tree=tree, tls=tls, auth=auth)
        self.rest = NodeRestClient(ca.files("me", addresses=()), TOKEN)
        self.ca_path = ca.path
        self.client_args = ("--cacert", str(ca.path), "--token-file", str(tokens))


@dataclass(frozen=True, slots=True)
class BenchCommand:
    """A workload that runs `rocinante bench` with the given arguments."""

    name: str
    args: Sequence[str]

    def run_once(self, system: RocinanteCluster) -> RunMetrics:
        args = [*self.args, "--cluster", ",".join(system.endpoints()), *getattr(system, "client_args", ())]
        command, cpu_before_s = [sys.executable, "-m", "rocinante", "bench", *args, "-o", "json"], system.total_cpu_s()
        process = subprocess.run(command, capture_output=True, text=True, check=False)
        if process.returncode:
            raise SystemExit(process.stderr)
        (stage,) = json.loads(process.stdout)["stages"]
        latency = stage.get("latency") or {**stage, "p50_ms": stage["median_ms"]}
        times = {name: latency[name] for name in ("p50_ms", "p99_ms", "max_ms")}
        cpu_us = 1e6 * (system.total_cpu_s() - cpu_before_s) / (stage["per_second"] * stage["seconds"])
        return {"per_second": stage["per_second"], **times, "cpu_us": cpu_us}


def main() -> int:
    parser = create_parser(__doc__, 3)
    parser.add_argument("--seconds", type=float, default=5.0)
    options = parser.parse_args()
    workloads = [BenchCommand(name, (*args, "--seconds", str(options.seconds))) for name, args in WORKLOADS.items()]
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        systems = (RocinanteCluster(directory / "plain", name="plain"), SecuredCluster(directory / "secured"))
        report_results(
            options, run_interleaved([stack.enter_context(system) for system in systems], workloads, options.rounds)
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())
