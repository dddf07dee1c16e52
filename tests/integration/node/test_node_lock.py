"""Tests how a process claims one of the configured nodes, with real processes and ports, and the lookup of the default
route's interface."""

from __future__ import annotations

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

from rocinante.config import ClaimError, ClusterConfig, Controller, claim
from rocinante.config.node_lock import default_interface
from tests.unit.config.helpers import local

CLAIMER = """
import json, sys
from rocinante.config import ClaimError, ClusterConfig, NodeConfig, claim_node
config = ClusterConfig("test", tuple(NodeConfig(*row) for row in json.loads(sys.argv[1])))
sys.stdin.readline()
try:
    claim = claim_node(config)
    print(claim.node.name, flush=True)
    sys.stdin.read()
except ClaimError as error:
    print(error, flush=True)
    sys.exit(1)
"""


class Claimers:
    """Subprocesses that each claim a node on request and hold the claim until they exit."""

    def __init__(self, config: ClusterConfig, count: int) -> None:
        rows = json.dumps([(node.name, node.address, node.port, node.rest) for node in config.controllers])
        self.processes = [
            subprocess.Popen(
                [sys.executable, "-c", CLAIMER, rows], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
            )
            for _ in range(count)
        ]

    def go(self) -> list[str]:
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
    return local(3)


@pytest.fixture
def blocker() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def test_three_started_at_once_are_three_and_a_fourth_is_none(config: ClusterConfig) -> None:
    claimers = Claimers(config, 4)
    try:
        said = sorted(claimers.go(), key=len)
        assert sorted(said[:3]) == ["node1", "node2", "node3"]
        assert said[3].startswith("no node of cluster test is available on this host (node1: ")
        for node in config.controllers:
            assert f"{node.name}: {node.endpoint} is claimed by process" in said[3]
    finally:
        claimers.end()


def test_a_claim_ends_with_its_process(config: ClusterConfig) -> None:
    claimers = Claimers(config, 1)
    try:
        assert claimers.go() == ["node1"]
        with claim(config) as mine:
            assert mine.controller.name == "node2"
    finally:
        claimers.end()
    with claim(config) as mine:
        assert mine.controller.name == "node1"


@pytest.mark.parametrize("which", ["port", "rest"])
def test_a_controller_whose_port_is_taken_is_passed_over(config: ClusterConfig, blocker: ExitStack, which: str) -> None:
    port = getattr(config.controllers[0], which)
    blocker.enter_context(socket.create_server(("127.0.0.1", port)))
    with claim(config) as mine:
        assert mine.controller.name == "node2"
    with pytest.raises(ClaimError, match=rf"^cannot run as node1: 127.0.0.1:{port} is in use by this process$"):
        claim(config, "node1")


def test_the_process_on_a_port_is_named(config: ClusterConfig) -> None:
    node = config.controllers[0]
    code = f"import socket, sys; s = socket.create_server(('', {node.rest})); print(flush=True); sys.stdin.read()"
    other = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        assert other.stdout is not None
        other.stdout.readline()
        expected = rf"cannot run as node1: {re.escape(node.rest_endpoint)} is in use by process {other.pid} \(python.*\)$"
        with pytest.raises(ClaimError, match=expected):
            claim(config, "node1")
    finally:
        other.communicate()


def test_a_failed_claim_holds_nothing(config: ClusterConfig) -> None:
    with socket.create_server(("127.0.0.1", config.controllers[0].rest)), pytest.raises(ClaimError):
        claim(config, "node1")
    with claim(config, "node1") as mine:
        assert mine.controller is config.controllers[0]


def test_an_unknown_name(config: ClusterConfig) -> None:
    expected = r"^no node is named 'nod2' \(did you mean node2\?\): the configured nodes are node1, node2, node3$"
    with pytest.raises(ClaimError, match=expected):
        claim(config, "nod2")


def test_controllers_of_other_hosts_are_passed_over(config: ClusterConfig) -> None:
    # TEST-NET-1 and the IPv6 documentation prefix (RFC 5737, RFC 3849) are not assigned to any interface.
    others = (Controller("far", "192.0.2.1", 7000, 7001), Controller("far6", "2001:db8::1", 7000, 7001))
    with claim(ClusterConfig("test", (*others, *config.controllers))) as mine:
        assert mine.controller.name == "node1"
    with pytest.raises(ClaimError, match=r"far: 192.0.2.1 is not an address of this host; far6: 2001:db8::1 is not an"):
        claim(ClusterConfig("test", others))


def test_a_port_that_needs_privilege(config: ClusterConfig) -> None:
    if int(Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").read_text()) <= 1:
        pytest.skip("this host has no privileged ports")
    node = Controller("low", "127.0.0.1", 1, config.controllers[0].rest)
    root = os.geteuid() == 0
    if root:
        os.seteuid(65534)
    try:
        with pytest.raises(ClaimError, match=r"cannot run as low: 127.0.0.1:1 is a privileged port"):
            claim(ClusterConfig("test", (node,)), "low")
    finally:
        if root:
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
def test_the_interface_of_the_default_route(ipv4: str, ipv6: str, expected: str) -> None:
    assert default_interface(ipv4, ipv6) == expected
