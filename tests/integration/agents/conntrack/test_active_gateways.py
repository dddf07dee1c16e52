"""Tests (`make gateways`) of two, three and five gateways that forward concurrently with asymmetric routing.

No connection breaks when one gateway fails, or two at the same time. A returning gateway gets the virtual address only
after it has the flows of the others."""

from __future__ import annotations

from pathlib import Path

import pytest

from rocinante.tools.netns.gateway import LabGateway
from rocinante.tools.netns.topology import is_agent_ready
from tests.e2e.demo.scenes import DemoLab, FailoverResult
from tests.support.tools import requires

pytestmark = [pytest.mark.extended, pytest.mark.root, requires("ip", "nft", "keepalived", "curl")]


@pytest.mark.parametrize(("gateways", "dead"), [(2, [0]), (3, [1]), (3, [0, 1]), (5, [0, 1])])
def test_connections_survive_loss_of_any_gateway(tmp_path: Path, gateways: int, dead: list[int]) -> None:
    with DemoLab(tmp_path) as stage:
        stage.add_datacenters("dc1")
        lab_gateways = stage.add_gateways(*["dc1"] * gateways, keepalived=False, options=("--install", "always"))
        stage.route_asymmetrically(lab_gateways[0], lab_gateways[1])

        def fail_gateways() -> None:
            for number in dead:
                lab_gateways[number].power_off()
            survivors = [gateway for gateway in lab_gateways if gateway.alive]
            stage.route_asymmetrically(survivors[0], survivors[-1])

        result = stage.run_failover(fail_gateways, megabytes=1.5, after_s=0.5, idle_timeout_s=15.0)
        assert result.failed_at_s
        assert all(transfer.is_complete for transfer in result.transfers), [
            transfer.end for transfer in result.transfers
        ] + agent_logs(lab_gateways)


def test_returning_gateway_syncs_before_failback(tmp_path: Path) -> None:
    """The returning gateway has the highest priority for the virtual address. Connections survive both the failover and
    the failback."""
    premature_logs = []
    with DemoLab(tmp_path) as stage:
        stage.add_datacenters("dc1")
        first, second = stage.add_gateways("dc1", "dc1", track_agent=True)

        def fail_and_restore_first() -> None:
            first.power_off()
            stage.wait_until("the second gateway has the virtual address", lambda: second.active)
            stage.restart_gateway(1, "dc1")

        def check_for_premature_failback(_: FailoverResult) -> None:
            returned = stage.gateways[0]
            if returned is not first and returned.active and not is_agent_ready(returned):
                premature_logs.append(returned.read_agent_log())

        result = stage.run_failover(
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
