"""Runs the suites that a release requires in addition to CI, and prints one result line for each.

Results and logs are kept in .release/. A suite that has passed at the current commit is not repeated, so an interrupted
run continues where it stopped. The exit status is 1 if a suite failed."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).parents[2]
NEW_SEEDS: Final = 100
"""Number of seeds for each simulator. They are derived from the commit, so that every release tests new ones."""
GATE_FAULTS: Final = (
    "all-kill", "minority-cut", "flapping", "disk-write-fails", "power-cut-twice", "death-of-all-in-writes",
    "data-gone-and-leader-killed", "snapshot-receiver-dies", "member-added-leader-killed",
)  # fmt: skip
"""Faults of processes, the network, disks, snapshots and membership that CI does not inject."""
_FAULT_ARGUMENTS: Final = f"--rounds {len(GATE_FAULTS)} --only {' --only '.join(GATE_FAULTS)}"


class Suite(NamedTuple):
    command: str
    subject: str
    """What a suite of the gate covers, or which changes call for an optional suite."""


GATE: Final = {
    "harness-types": Suite("make harness-types", "the names that the optional suites use still exist"),
    "core-faults": Suite(f"make faults ARGS='--seed {{seed}} {_FAULT_ARGUMENTS}'", "consistency under faults"),
    "sanitize": Suite("make sanitize", "memory errors in the C extension"),
    "simulate": Suite("make simulate SEEDS={seed}-{last_seed}", "every simulator, with new seeds"),
    "regression-seeds": Suite("make regression-seeds", "every simulator, with the seeds that once failed"),
    "mutants": Suite("make all-mutants", "the tests detect every injected bug"),
    "previous-fast": Suite(
        """make previous-tests ARGS="-k test_fast" """, "the previous release's own fast tests pass against this code"
    ),
    "old-releases": Suite("make old-releases", "upgrades from, and links with, releases before the previous one"),
    "logins": Suite("make logins", "real logins through faults and a deployment"),
    "proxy-guarantees": Suite(
        "make proxy-guarantees", "a site's rules and logins in every form and release of the proxies"
    ),
    "logins-grpcio": Suite("make logins-grpcio", "the same, with nodes on grpcio and no ngh2"),
    "molecule-upgrade": Suite(
        "make molecule SCENARIO=upgrade", "deployment, upgrades and rollbacks under load; the conntrack agent"
    ),
    "molecule-sessions": Suite(
        "make molecule SCENARIO=sessions", "the affinity agent behind real proxies, across upgrades"
    ),
    "molecule-routed": Suite(
        "make molecule SCENARIO=routed", "gateways in two routed datacenters: mistakes, reboots and a retirement"
    ),
    "package": Suite(
        """make systemd-test ARGS="-k 'test_units or offline_host or expected_files'" """,
        "the Debian package; the units of the node, the sniffer and all agents but IPVS",
    ),
    "ipvs-failover": Suite(
        """make ipvs ARGS="-k 'killed_director or packaged_unit'" """, "the IPVS agent and its unit on a real kernel"
    ),
}
OPTIONAL: Final = {
    "conformance": Suite("make conformance", "the Raft core"),
    "fuzz": Suite("make fuzz SECONDS=5 SEED={seed}", "a decoder, a file format or input validation"),
    "chaos": Suite("make chaos", "elections, shutdown or the client's retries"),
    "faults": Suite("make faults ARGS='--seed {seed}'", "Raft, storage, membership or health probes"),
    "syscall-faults": Suite("make syscall-faults SEED={seed}", "the WAL, snapshots or the key store"),
    "partitions": Suite("make partitions", "links"),
    "soak": Suite("make soak", "caches, compaction or expiry"),
    "gateways": Suite("make gateways", "the conntrack agent"),
    "ipvs": Suite("make ipvs", "the IPVS agent or flowtable support"),
    "operations": Suite(
        "make operations ARGS='--minutes 5 --seeds {seed}-{last_seed}'",
        "how the conntrack or HAProxy agent starts, reloads or stops",
    ),
    "etcd-alike": Suite("make etcd-alike SEEDS={seed}-{last_seed}", "the behavior of keys, leases or watches"),
    "etcd-clients": Suite("make etcd-clients", "the etcd API or the HTTP/2 server"),
    "patroni": Suite("make patroni", "leases or the etcd JSON gateway"),
    "go-client": Suite("make go-client", "the protocol definitions or the Go example"),
    "bench-test": Suite("make bench-test", "`rocinante bench` or tests/benchmarks"),
    "wheel-test": Suite("make wheel-test", "the C extension or its build"),
    "lower-bounds": Suite("make lower-bounds", "dependencies"),
    "systemd-test": Suite("make systemd-test", "the package's contents or scheduled backups"),
    "fresh-host": Suite("make fresh-host", "`make run`, `make test` or the programs that they install"),
    "distributions": Suite("make distributions", "the setup scripts or the package's dependencies"),
    "previous-tests": Suite("make previous-tests", "the behavior of the client, the REST API or the CLI"),
    "collection-test": Suite("make collection-test", "any role or playbook"),
    "molecule-default": Suite("make molecule SCENARIO=default", "the first deployment of linked datacenters"),
    "molecule-vrrp": Suite("make molecule SCENARIO=vrrp", "the gateway role or its keepalived configuration"),
    "molecule-incident": Suite("make molecule SCENARIO=incident", "inventories, revocation or unreachable hosts"),
    "molecule-security": Suite("make molecule SCENARIO=security", "the roles for TLS, tokens or agents"),
    "molecule-recovery": Suite("make molecule SCENARIO=recovery", "the playbooks for backups or membership"),
    "failure-test": Suite(
        "make failure-test ARGS='--sample 2 --seed {seed}'", "the order or error handling of Ansible tasks"
    ),
    "image": Suite("make image ARGS='--base debootstrap'", "the container image; the next three suites need it"),
    "installed": Suite("make installed", "the contents of the wheel or the image"),
    "containers": Suite("make containers", "`rocinante pod`"),
    "kubernetes": Suite("make kubernetes", "the manifests, drains or the etcd API"),
}
SUITES: Final = GATE | OPTIONAL


class SuiteResult(NamedTuple):
    passed: bool
    commit: str
    seconds: int
    command: str


def run_suites(suites: Mapping[str, str], directory: Path, commit: str, *, resume: bool = False) -> bool:
    """Runs the suites that have not passed at `commit`, or with `resume` at any commit. Returns whether all passed."""
    directory.mkdir(exist_ok=True)
    all_passed = True
    for name, template in suites.items():
        record = directory / f"{name}.json"
        log = directory / f"{name}.log"
        result = SuiteResult(**json.loads(record.read_text())) if record.exists() else None
        is_current = result is not None and result.commit == commit and not commit.endswith("-dirty")
        if result is None or not (result.passed and (resume or is_current)):
            record.unlink(missing_ok=True)
            result = _run_suite(template, log, commit)
            record.write_text(json.dumps(result._asdict()))
        line = f"{name:<18} {result.commit} {result.seconds:>5} s  {result.command}"
        print(f"passed  {line}" if result.passed else f"FAILED  {line}  (see {log})", flush=True)
        all_passed &= result.passed
    return all_passed


def _run_suite(template: str, log: Path, commit: str) -> SuiteResult:
    seed = int(commit[:6], 16) * NEW_SEEDS + 1
    command = template.format(seed=seed, last_seed=seed + NEW_SEEDS - 1)
    start_s = time.monotonic()
    with log.open("w") as output:
        status = subprocess.call(["bash", "-c", command], cwd=ROOT, stdout=output, stderr=subprocess.STDOUT)
    return SuiteResult(status == 0, commit, round(time.monotonic() - start_s), command)


def _format_suites(title: str, suites: Mapping[str, Suite]) -> str:
    return f"{title}:\n" + "".join(f"  {name:<18} {suite.subject}\n" for name, suite in suites.items()) + "\n"


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog=".ci/release",
        description=__doc__,
        epilog=_format_suites("the gate", GATE) + _format_suites("optional suites, to run after changes to", OPTIONAL),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("suites", nargs="*", metavar="SUITE", help="the suites to run (default: the gate)")
    parser.add_argument("--all", action="store_true", help="run the gate and all optional suites, which takes hours")
    parser.add_argument("--resume", action="store_true", help="after a fix, also keep the passes of earlier commits")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.suites if name not in SUITES]:
        parser.error(f"unknown suite {unknown[0]!r}; choose from {', '.join(SUITES)}")
    if options.all and options.suites:
        parser.error("--all cannot be combined with the names of suites")
    describe = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    commit = subprocess.check_output(describe, cwd=ROOT, text=True).strip()
    suites = {name: SUITES[name].command for name in options.suites or (SUITES if options.all else GATE)}
    return 0 if run_suites(suites, ROOT / ".release", commit, resume=options.resume) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
