"""Tests with unmodified Linux gateways in network namespaces: a client's connections survive the failure of their
gateway."""

from pathlib import Path

import pytest

from rocinante.agents.control_client import send_control_request
from rocinante.tools.netns.topology import GatewayLab
from tests.e2e.demo.drain import DrainScene
from tests.e2e.demo.routed import open_evacuation_lab, run_evacuation, run_route_move
from tests.e2e.demo.scenes import TRANSFER_SPECS, run_failover, start_download_server
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft", "keepalived", "curl")]


def test_connections_survive_failover_only_with_agent(tmp_path: Path) -> None:
    """Runs the scenarios of `make demo`. As a control, every connection must break without the agent."""
    with GatewayLab(tmp_path) as lab:
        start_download_server(lab)
        lab.add_datacenters("dc1")
        first, _ = lab.add_gateways("", "", agents=False)
        result = run_failover(
            lab, first.power_off, specs=TRANSFER_SPECS[:3], megabytes=8.0, after_s=0.5, idle_timeout_s=1.5
        )
        assert not any(transfer.is_complete for transfer in result.transfers), "connections survived without the agent"
        lab.remove_gateways()

        first, second = lab.add_gateways("dc1", "dc1")

        def count_replicated() -> int:
            return int(send_control_request(second.control_socket, "GET", "/status", TIMEOUT_S)[1]["others"])

        def fail_after_replication() -> None:
            wait_until(lambda: count_replicated() >= len(TRANSFER_SPECS), second.read_agent_log)
            first.power_off()

        result = run_failover(lab, fail_after_replication, megabytes=0.9, after_s=0.5, idle_timeout_s=30.0)
        assert all(transfer.is_complete for transfer in result.transfers), [
            transfer.end for transfer in result.transfers
        ] + [second.read_agent_log()]
        lab.remove_gateways()

        drain = DrainScene(lab, "dc1").run(megabytes=1.2)
        assert drain.is_as_expected, (drain, [transfer.end for _, transfer in drain.transfers])


@requires("bird")
@pytest.mark.parametrize("has_agents", [False, True])
def test_download_survives_a_move_to_another_datacenter_only_with_agent(
    tmp_path_factory: pytest.TempPathFactory, has_agents: bool
) -> None:
    megabytes, idle_timeout_s = (1.7, 30.0) if has_agents else (20.0, 3.0)
    result = run_route_move(
        tmp_path_factory.mktemp("lab"), has_agents=has_agents, megabytes=megabytes, idle_timeout_s=idle_timeout_s
    )
    assert result.address_owners[-1][1] == "in dc2"
    assert all(transfer.is_complete == has_agents for transfer in result.transfers)


@requires("bird")
def test_download_survives_an_undone_and_a_verified_evacuation(tmp_path_factory: pytest.TempPathFactory) -> None:
    with open_evacuation_lab(tmp_path_factory.mktemp("lab")) as lab:
        for has_filter, outcome, site in (True, "undone", "in dc1"), (False, "moved", "in dc2"):
            result, move = run_evacuation(lab, has_filter=has_filter)
            assert move["outcome"] == outcome, move
            assert result.address_owners[-1][1] == site
            assert result.transfers[0].is_complete
