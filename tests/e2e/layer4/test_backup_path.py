"""Tests the manual's backup path between two routed datacenters."""

import pytest

from tests.e2e.layer4.echo import assert_all_work, open_flows
from tests.e2e.layer4.moves import BusyClients, assert_moves, wait_for_states
from tests.e2e.layer4.routed_lab import SOURCES, RoutedLab, describe_echo, start_echo_servers
from tests.e2e.layer4.sites import SERVICE, drop_packets, pass_packets
from tests.support.doc_examples import read_commands, read_example
from tests.support.tools import requires

pytestmark = [
    pytest.mark.root,
    pytest.mark.extended,
    pytest.mark.timeout(600),
    requires("ip", "nft", "bird", "conntrack"),
]

MIRRORED = (("10.1.", "10.2."), ("10.9.8.1", "10.9.8.2"), ("65001", "65002"))
LARGE_BYTES = 4_000
"""The tunnel has a smaller MTU than the WAN."""


def mirror(text):
    """Returns the lines for dc2's router."""
    for first, second in MIRRORED:
        text = second.join(part.replace(second, first) for part in text.split(first))
    return text


def add_backup_path(lab):
    for router, adapt in zip(lab.routers.values(), (str, mirror), strict=True):
        router.run("sh", "-ec", adapt(read_commands("the tunnel on dc1's router")))
        lab.reconfigure_bird(router, lab.read_bird_config(router) + adapt(read_example("bird-backup-path.conf")))
    for router in lab.routers.values():
        lab.wait_for(
            "the backup routes have arrived",
            lambda router=router: "10.255." in lab.run_birdc(router, "show route protocol backup_path"),
        )


def wait_for_path(lab, prefix):
    """Waits until the routers reach each other's backends, and dc2's return address, through this network."""
    lab.wait_for_route(lab.routers[1], "10.255.2.1", f"{prefix}.2")
    lab.wait_for_route(lab.routers[1], "10.2.0.0/24", f"{prefix}.2")
    lab.wait_for_route(lab.routers[2], "10.1.0.0/24", f"{prefix}.1")


def test_all_flows_survive_a_wan_cut_during_an_evacuation(tmp_path_factory):
    with RoutedLab(tmp_path_factory.mktemp("lab")) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe_echo)
        add_backup_path(lab)
        wait_for_path(lab, "10.9.9")
        node = lab.nodes[1]
        older = lab.enter_context(BusyClients(lab.clients, SOURCES[:10]))
        wait_for_states(node, "active", "active", "active")
        assert_moves(node, "evacuate", "dc1")
        newer = open_flows(lab, lab.clients, SOURCES[10:20])
        assert {flow.backend[:5] for flow in older.busy} == {"10.1."}
        assert {flow.backend[:5] for flow in newer} == {"10.2."}

        drop_packets(lab.routers[1], "outage", arriving="iifname wan0", leaving="oifname wan0")
        wait_for_path(lab, "10.9.8")
        lab.wait_for_route(lab.internet, SERVICE, "10.2.8.2")
        older.assert_all_work()
        assert_all_work([*older.idle, *newer], LARGE_BYTES)

        # The link uses the tunnel too, so the return needs no --force.
        latest = open_flows(lab, lab.clients, SOURCES[20:])
        lab.wait_for_replication()
        lab.wait_for("the links are live", lambda: all(item.has_live_links for item in lab.nodes.values()))
        wait_for_states(node, "evacuated", "evacuated", "active")
        assert_moves(node, "return", "dc1")
        older.assert_all_work()
        assert_all_work([*newer, *latest], LARGE_BYTES)

        pass_packets(lab.routers[1], "outage")
        wait_for_path(lab, "10.9.9")
        older.assert_all_work()
        assert_all_work([*newer, *latest])
