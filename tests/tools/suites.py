"""The table of test suites for .ci/run, .ci/release and the hosted workflow.

The workflow runs this module before any package is installed, so it imports only the standard library."""

import argparse
import json
import sys
from collections.abc import Sequence
from typing import Final, NamedTuple

from tests.tools.scenarios import SCENARIOS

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
    needs: tuple[str, ...] = ()
    """The suites that build its input."""


_PREPARE: Final = "make setup-dev current-proxies nodejs && packaging/bootstrap.sh add requirements-docs.lock"
"""Installs what `make test-all` leaves out, because CI skips no test."""
_SCENARIO_PATHS: Final = " ".join(f"'tests/{path}'" for path in SCENARIOS.values())
PUSH: Final = {
    "verify": "make verify",
    "unit": 'make test ARGS="$measure"',
    "slow-unit": """make test ARGS="-m '(slow or root) and not extended' $measure\"""",
    "simulations": 'make test-all WORKERS=2 ARGS="tests/sim tests/mutation $measure"',
    "scenarios": f'{_PREPARE} && make test-all WORKERS=3 ARGS="{_SCENARIO_PATHS} --durations=10 $measure"',
    "molecule-smoke": "make molecule SCENARIO=smoke",
    "manual": "make docs",
    "ansible-lint": "make collection-lint",
}
"""The suites of .ci/run, which sets `$measure` to the option that records the tests' CPU time."""
GATE: Final = {
    "processes": Suite(
        f"{_PREPARE} && make test-all WORKERS=4 "
        """ARGS="-m 'not (exclusive or extended)' --ignore=tests/unit --ignore=tests/sim\"""",
        "all tests with real programs, of which CI runs one for each subject",
    ),
    "short-lifetimes": Suite(
        f"""{_PREPARE} && make test-all WORKERS=2 ARGS="-m 'exclusive and not extended'\"""",
        "those that need a core of their own",
    ),
    "grpcio": Suite("make test-grpcio", "the gRPC API on grpcio"),
    "harness-types": Suite("make harness-types", "the names that the optional suites use still exist"),
    "core-faults": Suite(f"make faults ARGS='--seed {{seed}} {_FAULT_ARGUMENTS}'", "consistency under faults"),
    "simulate": Suite("make simulate SEEDS={seed}-{last_seed}", "every simulator, with new seeds"),
    "regression-seeds": Suite("make regression-seeds", "the fixed seeds and situations that CI leaves out"),
    "mutants": Suite("make all-mutants", "the tests detect every injected bug"),
    "logins": Suite("make logins", "real logins through faults and a deployment"),
    "proxy-guarantees": Suite(
        "make proxy-guarantees", "a site's rules and logins in every form and release of the proxies"
    ),
    "collection-test": Suite("make collection-test", "the roles and playbooks, including their refusals"),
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
        """make systemd-test ARGS="-k 'test_units or offline_host or expected_files or package_upgrade'" """,
        "the Debian package and its upgrade; the units of the node, the sniffer and all agents but IPVS",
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
    "gateways": Suite("make gateways", "the conntrack agent or evacuations"),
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
    "systemd-test": Suite("make systemd-test", "the package's contents or scheduled backups"),
    "fresh-host": Suite("make fresh-host", "`make run`, `make test` or the programs that they install"),
    "distributions": Suite("make distributions", "the setup scripts or the package's dependencies"),
    "molecule-default": Suite("make molecule SCENARIO=default", "the first deployment of linked datacenters"),
    "molecule-vrrp": Suite("make molecule SCENARIO=vrrp", "the gateway role or its keepalived configuration"),
    "molecule-incident": Suite("make molecule SCENARIO=incident", "inventories, revocation or unreachable hosts"),
    "molecule-security": Suite("make molecule SCENARIO=security", "the roles for TLS, tokens or agents"),
    "molecule-recovery": Suite("make molecule SCENARIO=recovery", "the playbooks for backups or membership"),
    "molecule-rebuild": Suite("make molecule SCENARIO=rebuild", "the secrets in a backup, or their rotation"),
    "failure-test": Suite(
        "make failure-test ARGS='--sample 2 --seed {seed}'", "the order or error handling of Ansible tasks"
    ),
    "image": Suite("make lab-image", "the container image"),
    "installed": Suite("make installed", "the contents of the wheel or the image", needs=("image",)),
    "containers": Suite("make containers", "`rocinante pod`", needs=("image",)),
    "kubernetes": Suite("make kubernetes", "the manifests, drains or the etcd API", needs=("image",)),
}
RELEASE_SUITES: Final = GATE | OPTIONAL


def main(arguments: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    jobs = commands.add_parser("jobs", help="print the commands of the workflow's jobs as JSON")
    jobs.add_argument("event", help="the event that started the workflow; `schedule` selects the release suites")
    steps = commands.add_parser("steps", help="print the name and command of the suites of .ci/run")
    steps.add_argument("suites", nargs="*", metavar="SUITE", help=f"any of {', '.join(PUSH)} (default: all)")
    options = parser.parse_args(arguments)
    if options.command == "jobs":
        script, names = (".ci/release", [*RELEASE_SUITES]) if options.event == "schedule" else (".ci/run", [*PUSH])
        print(json.dumps([{"suite": name, "script": script} for name in names]))
        return
    if unknown := [name for name in options.suites if name not in PUSH]:
        parser.error(f"unknown suite {unknown[0]!r}; choose from {', '.join(PUSH)}")
    for name in options.suites or PUSH:
        print(name, PUSH[name])


if __name__ == "__main__":
    main(sys.argv[1:])
