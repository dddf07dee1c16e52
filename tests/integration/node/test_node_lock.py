"""Tests how a process claims one of the configured nodes, with real processes and ports, and the lookup of the default
route's interface."""

import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from rocinante.config import ClusterConfig, NodeConfig, NodeLockError, claim_node
from rocinante.config.node_lock import default_interface
from tests.unit.config.helpers import loopback_config

CLAIMER_SCRIPT = """
import json, sys
from rocinante.config import NodeLockError, ClusterConfig, NodeConfig, claim_node
config = ClusterConfig("test", tuple(NodeConfig(*row) for row in json.loads(sys.argv[1])))
sys.stdin.readline()
try:
    claim = claim_node(config)
    print(claim.node.name, flush=True)
    sys.stdin.read()
except NodeLockError as error:
    print(error, flush=True)
    sys.exit(1)
"""


class ClaimerProcesses:
    """Subprocesses that each claim a node on request and hold the claim until they exit."""

    def __init__(self, config: ClusterConfig, count: int) -> None:
        rows = json.dumps([(node.name, node.address, node.port, node.rest) for node in config.controllers])
        self.processes = [
            subprocess.Popen(
                [sys.executable, "-c", CLAIMER_SCRIPT, rows], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            for _ in range(count)
        ]

    def claim_all(self) -> list[str]:
        for process in self.processes:
            assert process.stdin is not None
            process.stdin.write("\n")
            process.stdin.flush()
        return [process.stdout.readline().strip() for process in self.processes if process.stdout]

    def end(self) -> None:
        for process in self.processes:
            process.kill()
            process.communicate()


@pytest.fixture
def config() -> ClusterConfig:
    return loopback_config(3)


@pytest.fixture
def blocker() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.slow
def test_concurrent_processes_lock_distinct_node_identities(config: ClusterConfig) -> None:
    claimers = ClaimerProcesses(config, 4)
    try:
        outputs = sorted(claimers.claim_all(), key=len)
        assert sorted(outputs[:3]) == ["node1", "node2", "node3"]
        assert outputs[3].startswith("no node of cluster test is available on this host (node1: ")
        for node in config.controllers:
            assert f"{node.name}: {node.endpoint} is claimed by process" in outputs[3]
    finally:
        claimers.end()


def test_node_lock_is_released_on_process_exit(config: ClusterConfig) -> None:
    claimers = ClaimerProcesses(config, 1)
    try:
        assert claimers.claim_all() == ["node1"]
        with claim_node(config) as own_claim:
            assert own_claim.node.name == "node2"
    finally:
        claimers.end()
    with claim_node(config) as own_claim:
        assert own_claim.node.name == "node1"


@pytest.mark.parametrize("port_field", ["port", "rest"])
def test_node_selection_skips_node_whose_port_is_in_use(
    config: ClusterConfig, blocker: ExitStack, port_field: str
) -> None:
    port = getattr(config.controllers[0], port_field)
    blocker.enter_context(socket.create_server(("127.0.0.1", port)))
    with claim_node(config) as own_claim:
        assert own_claim.node.name == "node2"
    with pytest.raises(NodeLockError, match=rf"^cannot run as node1: 127.0.0.1:{port} is in use by this process$"):
        claim_node(config, "node1")


def test_port_conflict_error_names_process_using_port(config: ClusterConfig) -> None:
    node = config.controllers[0]
    code = f"import socket, sys; s = socket.create_server(('', {node.rest})); print(flush=True); sys.stdin.read()"
    other = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        assert other.stdout is not None
        other.stdout.readline()
        expected = (
            rf"cannot run as node1: {re.escape(node.rest_endpoint)} is in use by process {other.pid} \(python.*\)$"
        )
        with pytest.raises(NodeLockError, match=expected):
            claim_node(config, "node1")
    finally:
        other.communicate()


def test_node_locks_are_released_after_port_conflict(config: ClusterConfig) -> None:
    with socket.create_server(("127.0.0.1", config.controllers[0].rest)), pytest.raises(NodeLockError):
        claim_node(config, "node1")
    with claim_node(config, "node1") as own_claim:
        assert own_claim.node is config.controllers[0]


def test_unknown_node_name_gets_suggestion(config: ClusterConfig) -> None:
    expected = r"^no node is named 'nod2' \(did you mean node2\?\): the configured nodes are node1, node2, node3$"
    with pytest.raises(NodeLockError, match=expected):
        claim_node(config, "nod2")


def test_node_selection_skips_nodes_with_non_local_addresses(config: ClusterConfig) -> None:
    # TEST-NET-1 and the IPv6 documentation prefix (RFC 5737, RFC 3849) are not assigned to any interface.
    remote_nodes = (NodeConfig("far", "192.0.2.1", 7000, 7001), NodeConfig("far6", "2001:db8::1", 7000, 7001))
    with claim_node(ClusterConfig("test", (*remote_nodes, *config.controllers))) as own_claim:
        assert own_claim.node.name == "node1"
    with pytest.raises(
        NodeLockError, match=r"far: 192.0.2.1 is not an address of this host; far6: 2001:db8::1 is not an"
    ):
        claim_node(ClusterConfig("test", remote_nodes))


def test_bind_error_explains_that_port_is_privileged(config: ClusterConfig) -> None:
    if int(Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text()) <= 1:
        pytest.skip("this host has no privileged ports")
    node = NodeConfig("low", "127.0.0.1", 1, config.controllers[0].rest)
    is_root = os.geteuid() == 0
    if is_root:
        os.seteuid(65534)
    try:
        with pytest.raises(NodeLockError, match=r"cannot run as low: 127.0.0.1:1 is a privileged port"):
            claim_node(ClusterConfig("test", (node,)), "low")
    finally:
        if is_root:
            os.seteuid(0)


ROUTES = """Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT
eth1\t00000000\t0100A8C0\t0003\t0\t0\t200\t00000000\t0\t0\t0
eth0\t00000000\t010200C0\t0003\t0\t0\t100\t00000000\t0\t0\t0
eth0\t000200C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0
"""
ROUTES6 = (
    "00000000000000000000000000000000 00 00000000000000000000000000000000 00 "
    "fe80000000000000000000000000ffff 00000400 00000001 00000000 00000003     eth7\n"
    "00000000000000000000000000000000 00 00000000000000000000000000000000 00 "
    "00000000000000000000000000000000 ffffffff 00000001 00000000 00200200       lo\n"
)


@pytest.mark.parametrize(
    ("ipv4", "ipv6", "expected"),
    [
        (ROUTES, ROUTES6, "eth0"),
        (ROUTES.splitlines()[0], ROUTES6, "eth7"),
        (ROUTES.splitlines()[0] + "\neth0\t000200C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n", "", ""),
        ("", "", ""),
    ],
)
def test_default_interface_is_read_from_routes(ipv4: str, ipv6: str, expected: str) -> None:
    assert default_interface(ipv4, ipv6) == expected
