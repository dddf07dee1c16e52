"""Operates the example of docs/tcp-udp.md behind two Linux gateways, while MQTT and TURN clients use it."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Final

import pytest

from rocinante.tools.netns.gateway import VIRTUAL_ADDRESSES, LabGateway
from rocinante.tools.netns.topology import is_agent_ready
from tests.e2e.layer4.lab import KINDS, SERVICES_PATH, TIMEOUT_S, Backend, ServiceLab, use_lab_addresses
from tests.e2e.layer4.sites import read_firewall
from tests.support.doc_examples import read_commands
from tests.support.tools import requires

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(900),
    requires("ip", "nft", "keepalived", "curl", "conntrack", "mosquitto", "turnserver"),
]

UDP_TIMEOUT_S: Final = 6
"""A UDP flow delays a drain for this long after its last datagram. The kernel's default is two minutes."""
SYSCTLS: Final = (
    "net.netfilter.nf_conntrack_events=1",
    "net.netfilter.nf_conntrack_tcp_be_liberal=1",
    f"net.netfilter.nf_conntrack_udp_timeout={UDP_TIMEOUT_S}",
    f"net.netfilter.nf_conntrack_udp_timeout_stream={UDP_TIMEOUT_S}",
)


def test_only_clients_of_killed_backend_reconnect(tmp_path: Path) -> None:
    with ServiceLab(tmp_path) as lab:
        first, second = start_gateway(lab, 1), start_gateway(lab, 2)
        lab.wait_for("the agents are ready", lambda: is_agent_ready(first) and is_agent_ready(second))
        lab.wait_for_backends()
        lab.wait_for_active(first)
        assert set(lab.clients.join(6).values()) == {backend.address for backend in lab.backends}
        turn_clients = [state for name, state in lab.clients.read().items() if name.startswith("turn")]
        assert [state.seen_as for state in turn_clients] == [state.source for state in turn_clients]

        lab.add_backend("10.2.0.23")
        assert "10.2.0.23" in lab.clients.join(6).values()
        assert lab.clients.read_errors() == {}

        for backend in lab.backends:
            deploy(lab, backend)
            assert lab.clients.read_errors() == {}

        lab.clients.renew(list(lab.clients.read()))
        hashed = lab.clients.read_backends()
        victims = kill_backend(lab, lab.backends[0])
        errors, backends = lab.clients.read_errors(), lab.clients.read_backends()
        assert {name: len(causes) for name, causes in errors.items()} == dict.fromkeys(victims, 1)

        # With the backend in service again, a gateway that merely hashed would send these clients back to it.
        lab.backends[0].start()
        lab.wait_for_backends()
        fail_over_and_back(lab)
        wait_for_replication(lab, lab.gateways[0], second)
        lab.lose_dc1()
        lab.wait_for_active(second)
        lab.clients.wait_for_traffic()
        assert lab.clients.read_errors() == errors
        assert lab.clients.read_backends() == backends

        # For a new session, the second gateway chooses the same backend as the first one did.
        lab.clients.renew(list(hashed))
        assert lab.clients.read_backends() == hashed
        assert lab.clients.read_errors() == errors


def start_gateway(lab: ServiceLab, number: int) -> LabGateway:
    gateway = lab.add_balancer_host(number)
    gateway.host.run("nft", "-f", "-", text=read_firewall())
    gateway.host.run("sysctl", "-qw", *SYSCTLS)
    options = use_lab_addresses(read_commands("/etc/default/rocinante-conntrack")).removeprefix("CONNTRACK_OPTIONS=")
    gateway.start_agent(
        lab.endpoint(f"dc{number}"), *shlex.split(options.replace(SERVICES_PATH, str(lab.services_file)))
    )
    gateway.start_keepalived(track_agent=True)
    return gateway


def deploy(lab: ServiceLab, backend: Backend) -> None:
    """Runs the manual's commands. The clients leave one service after the other, and the drain must outlast both."""
    script = use_lab_addresses(read_commands("deploy one backend")).replace(lab.backends[0].address, backend.address)
    drain, enable = (line for line in script.splitlines() if line.startswith("rocinante"))
    remaining = lab.clients.list_clients_of(backend.address)
    command = lab.start_example_command(drain)
    lab.wait_for_status([backend.address], state="draining")
    assert backend.address not in lab.clients.join(1).values()
    for kind in KINDS[:: -1 if lab.backends.index(backend) % 2 == 0 else 1]:
        leaving = [name for name in remaining if name.startswith(kind)]
        assert leaving
        wait_for_count(lab, backend, kind, len(leaving))
        lab.clients.wait_for_traffic()
        assert command.poll() is None
        lab.clients.renew(leaving)
    assert command.wait(TIMEOUT_S) == 0
    assert lab.clients.list_clients_of(backend.address) == []
    backend.restart()
    assert lab.start_example_command(enable).wait(TIMEOUT_S) == 0


def wait_for_count(lab: ServiceLab, backend: Backend, kind: str, connections: int) -> None:
    def is_counted() -> bool:
        statuses = lab.read_confirmed_status("dc2", backend.address)
        return len(statuses) == len(KINDS) and statuses[KINDS.index(kind)]["connections"] == connections

    lab.wait_for(f"{backend.address} has {connections} {kind} connections", is_counted)


def kill_backend(lab: ServiceLab, backend: Backend) -> list[str]:
    """Returns the backend's clients after they have reconnected."""
    before, victims = lab.clients.read(), lab.clients.list_clients_of(backend.address)
    assert {name[:4] for name in victims} == set(KINDS)
    backend.power_off()
    lab.clients.wait_for_new_sessions(before, victims)
    return victims


def fail_over_and_back(lab: ServiceLab) -> None:
    """Kills the active gateway, and boots it again with an empty connection table."""
    first, second = lab.gateways
    lab.wait_for_active(first)
    wait_for_replication(lab, first, second)
    first.power_off()
    lab.wait_for_active(second)
    lab.clients.wait_for_traffic()
    lab.wait_for_active(start_gateway(lab, 1))
    lab.clients.wait_for_traffic()


def wait_for_replication(lab: ServiceLab, active: LabGateway, standby: LabGateway) -> None:
    """Waits for the newest connections, which a failover may lose."""
    lab.wait_for(f"{standby.name} has the flows of {active.name}", lambda: list_flows(active) <= list_flows(standby))


def list_flows(gateway: LabGateway) -> set[tuple[str, ...]]:
    """Returns the addresses and ports of the established flows of the services."""
    lines = gateway.host.run("conntrack", "-L", "--orig-dst", VIRTUAL_ADDRESSES[0]).splitlines()
    return {
        tuple(word for word in line.split() if word.startswith(("src=", "sport=", "dport=")))
        for line in lines
        if "ESTABLISHED" in line or (line.startswith("udp") and "UNREPLIED" not in line)
    }
