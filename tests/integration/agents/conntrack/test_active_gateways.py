"""Tests (`make gateways`) of two, three and five gateways that forward concurrently with asymmetric routing.

No connection breaks when one gateway fails, or two at the same time. A returning gateway gets the virtual address only
after it has the flows of the others."""

from pathlib import Path

import pytest

from rocinante.tools.netns.gateway import VIRTUAL_ADDRESSES, LabGateway
from rocinante.tools.netns.topology import GatewayLab
from tests.e2e.demo.scenes import FailoverResult, run_failover, start_download_server
from tests.support.tools import requires

pytestmark = [pytest.mark.extended, pytest.mark.root, requires("ip", "nft", "keepalived", "curl")]


@pytest.mark.parametrize(("gateways", "dead"), [(2, [0]), (3, [1]), (3, [0, 1]), (5, [0, 1])])
def test_connections_survive_loss_of_any_gateway(tmp_path: Path, gateways: int, dead: list[int]) -> None:
    with GatewayLab(tmp_path) as lab:
        start_download_server(lab)
        lab.add_datacenters("dc1")
        lab_gateways = lab.add_gateways(*["dc1"] * gateways, keepalived=False, options=("--install", "always"))
        route_asymmetrically(lab, lab_gateways[0], lab_gateways[1])

        def fail_gateways() -> None:
            for number in dead:
                lab_gateways[number].power_off()
            survivors = [gateway for gateway in lab_gateways if gateway.alive]
            route_asymmetrically(lab, survivors[0], survivors[-1])

        result = run_failover(lab, fail_gateways, megabytes=1.5, after_s=0.5, idle_timeout_s=15.0)
        assert result.failed_at_s
        assert all(transfer.is_complete for transfer in result.transfers), [
            transfer.end for transfer in result.transfers
        ] + agent_logs(lab_gateways)


def test_returning_gateway_syncs_before_failback(tmp_path: Path) -> None:
    """The returning gateway has the highest priority for the virtual address. Connections survive both the failover and
    the failback."""
    premature_logs = []
    with GatewayLab(tmp_path) as lab:
        start_download_server(lab)
        lab.add_datacenters("dc1")
        first, second = lab.add_gateways("dc1", "dc1", track_agent=True)

        def fail_and_restore_first() -> None:
            first.power_off()
            lab.wait_until("the second gateway has the virtual address", lambda: second.active)
            returning = lab.gateways[0] = LabGateway(lab.network, 1, lab.directory)
            returning.start_keepalived(track_agent=True)
            returning.start_agent(lab.nodes["dc1"].endpoint)

        def check_for_premature_failback(_: FailoverResult) -> None:
            returned = lab.gateways[0]
            if returned is not first and returned.active and not returned.is_agent_ready:
                premature_logs.append(returned.read_agent_log())

        result = run_failover(
            lab,
            fail_and_restore_first,
            megabytes=8,
            after_s=0.5,
            idle_timeout_s=15.0,
            on_progress=check_for_premature_failback,
        )
        assert [name for _, name in result.address_owners if name] == ["gateway1", "gateway2", "gateway1"]
        assert not premature_logs
        assert all(transfer.is_complete for transfer in result.transfers), [
            transfer.end for transfer in result.transfers
        ]


def agent_logs(gateways: list[LabGateway]) -> list[str]:
    return [gateway.read_agent_log() for gateway in gateways]


def route_asymmetrically(lab: GatewayLab, outbound: LabGateway, inbound: LabGateway) -> None:
    """Routes client packets through one gateway and responses through another, without moving the virtual address."""
    for host, gateway, network, destinations in (
        (lab.client, outbound, 1, ("default", "::/0", f"{VIRTUAL_ADDRESSES[0]}/32")),
        (lab.server, inbound, 2, (f"{VIRTUAL_ADDRESSES[1]}/32", f"{VIRTUAL_ADDRESSES[3]}/128")),
    ):
        ipv4, ipv6 = f"10.{network}.0.{10 + gateway.number}", f"fd00:{network}::{10 + gateway.number}"
        host.run_ip_batch(*(f"route replace {item} via {ipv6 if ':' in item else ipv4}" for item in destinations))
