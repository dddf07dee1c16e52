"""Tests (`make gateways`) with keepalived: readiness decides only which gateway may take over."""

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from rocinante.agents.control_client import send_control_request
from rocinante.agents.errors import AgentError
from rocinante.tools.netns.gateway import LabGateway
from rocinante.tools.netns.topology import GatewayLab
from tests.e2e.demo.scenes import (
    TRANSFER_SPECS,
    Transfer,
    start_download_server,
    start_transfer,
)
from tests.support.keepalived import PRIORITY_MAX, count_takeovers, has_script_failed, read_priority
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.extended, pytest.mark.root, requires("ip", "nft", "keepalived", "curl")]
READY_PRIORITIES = {"gateway1": 230, "gateway2": 210}


def open_connections(lab: GatewayLab) -> list[Transfer]:
    """Starts downloads that last as long as the test."""
    transfers = [start_transfer(lab, spec, 1e6, 60.0) for spec in TRANSFER_SPECS]
    assert_all_survive(transfers)
    return transfers


def assert_all_survive(transfers: list[Transfer]) -> None:
    def count_bytes(transfer: Transfer) -> int:
        assert transfer.poll_output(), transfer.end
        return max(transfer.bytes, default=0)

    # More than can still be on its way from the previous gateway.
    targets = {transfer: count_bytes(transfer) + 100_000 for transfer in transfers}
    wait_until(lambda: all(count_bytes(transfer) > target for transfer, target in targets.items()), "data arrives")


def read_log(gateway: LabGateway) -> str:
    return (gateway.directory / "keepalived.log").read_text().rpartition("Starting Keepalived")[2]


def wait_priority(gateway: LabGateway, priority: int) -> None:
    wait_until(lambda: read_priority(read_log(gateway)) == priority, lambda: read_log(gateway))


def wait_not_ready(gateway: LabGateway) -> None:
    wait_until(lambda: has_script_failed(read_log(gateway), "has_the_flows"), lambda: read_log(gateway))


def wait_status(gateway: LabGateway, **expected: object) -> None:
    def read_status() -> Any:
        with suppress(AgentError):
            return send_control_request(gateway.control_socket, "GET", "/status", 30.0)[1]
        return {}

    wait_until(lambda: expected.items() <= read_status().items(), lambda: str(read_status()), poll_s=0.1)


def signal_keepalived(gateway: LabGateway, number: int) -> None:
    os.kill(int((gateway.directory / "pid").read_text()), number)


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[GatewayLab]:
    # On a busy host, a shorter interval causes takeovers that have nothing to do with readiness.
    monkeypatch.setattr("rocinante.tools.netns.gateway.VRRP_ADVERT_INTERVAL_S", 0.3)
    with GatewayLab(tmp_path) as lab:
        start_download_server(lab)
        lab.add_datacenters("dc1")
        for gateway in lab.add_gateways("dc1", "dc1", track_agent=True):
            wait_priority(gateway, READY_PRIORITIES[gateway.name])
        yield lab


def test_active_gateway_keeps_address_without_agent_and_cluster(lab: GatewayLab) -> None:
    first, second = lab.gateways
    takeovers = count_takeovers(read_log(second))
    os.kill(first.agent_pid, signal.SIGKILL)
    transfers = open_connections(lab)
    wait_not_ready(first)
    wait_priority(first, PRIORITY_MAX)
    signal_keepalived(first, signal.SIGHUP)  # as the role does after a change
    assert_all_survive(transfers)

    lab.nodes["dc1"].host.run_ip_batch("link set eth0 down")
    first.start_agent(lab.nodes["dc1"].endpoint)
    wait_status(first, ready=True, healthy=False, replicated=False)
    wait_not_ready(second)
    lab.nodes["dc1"].host.run_ip_batch("link set eth0 up")
    for gateway in (first, second):
        wait_status(gateway, healthy=True, replicated=True)
        wait_priority(gateway, READY_PRIORITIES[gateway.name])
    assert count_takeovers(read_log(second)) == takeovers

    first.power_off()
    wait_until(lambda: second.active)
    assert_all_survive(transfers)


@pytest.mark.parametrize("fault", ["agent hangs", "cluster is unreachable"])
def test_preferred_gateway_returns_only_with_all_connections(lab: GatewayLab, fault: str) -> None:
    first, second = lab.gateways
    transfers = open_connections(lab)
    wait_status(second, others=len(TRANSFER_SPECS))
    signal_keepalived(first, signal.SIGTERM)
    wait_until(lambda: second.active and "Stopped Keepalived" in read_log(first))
    assert_all_survive(transfers)

    if fault == "agent hangs":
        os.kill(second.agent_pid, signal.SIGSTOP)
    else:
        second.host.run_ip_batch("link set admin0 down")
    transfers += open_connections(lab)
    assert_all_survive(transfers)
    wait_priority(second, PRIORITY_MAX)
    first.start_keepalived(track_agent=True)
    wait_until(lambda: "Stopped Keepalived" not in read_log(first))
    wait_priority(first, READY_PRIORITIES[first.name])
    assert_all_survive(transfers)
    assert count_takeovers(read_log(first)) == 0

    os.kill(second.agent_pid, signal.SIGCONT)
    second.host.run_ip_batch("link set admin0 up")
    wait_until(lambda: first.active and not second.active)
    assert_all_survive(transfers)
