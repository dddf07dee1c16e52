"""Operates the example of docs/tcp-udp.md behind two Linux gateways, while MQTT and TURN clients use it."""

from typing import Final

import pytest

from tests.e2e.layer4.example_services import KINDS, Backend, ExampleServices
from tests.e2e.layer4.pair_lab import PairLab
from tests.e2e.layer4.sites import TIMEOUT_S, Gateway
from tests.support.doc_examples import read_commands
from tests.support.tools import requires

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(900),
    requires("ip", "nft", "keepalived", "curl", "conntrack", "mosquitto", "turnserver"),
]

UDP_TIMEOUT_S: Final = 6
"""A UDP flow delays a drain for this long after its last datagram. The kernel's default is two minutes."""


def test_only_clients_of_killed_backend_reconnect(tmp_path_factory: pytest.TempPathFactory) -> None:
    with PairLab(tmp_path_factory.mktemp("lab"), datacenters=2) as lab:
        example = ExampleServices(lab)
        first, second = start_gateway(example, 1), start_gateway(example, 2)
        example.wait_for("the agents are ready", lambda: first.is_ready and second.is_ready)
        example.wait_for_backends()
        lab.wait_for_active(first)
        assert set(example.clients.join(6).values()) == {backend.address for backend in example.backends}
        turn_clients = [state for name, state in example.clients.read().items() if name.startswith("turn")]
        assert [state.seen_as for state in turn_clients] == [state.source for state in turn_clients]

        example.add_backend("198.51.100.23")
        assert "198.51.100.23" in example.clients.join(6).values()
        assert example.clients.read_errors() == {}

        for backend in example.backends:
            deploy(example, backend)
            assert example.clients.read_errors() == {}

        example.clients.renew(list(example.clients.read()))
        hashed = example.clients.read_backends()
        victims = kill_backend(example, example.backends[0])
        errors, backends = example.clients.read_errors(), example.clients.read_backends()
        assert {name: len(causes) for name, causes in errors.items()} == dict.fromkeys(victims, 1)

        # With the backend in service again, a gateway that merely hashed would send these clients back to it.
        example.backends[0].start()
        example.wait_for_backends()
        first = fail_over_and_back(lab, example)
        wait_for_replication(example, first, second)
        lab.lose_dc1()
        lab.wait_for_active(second)
        example.clients.wait_for_traffic()
        assert example.clients.read_errors() == errors
        assert example.clients.read_backends() == backends

        # For a new session, the second gateway chooses the same backend as the first one did.
        example.clients.renew(list(hashed))
        assert example.clients.read_backends() == hashed
        assert example.clients.read_errors() == errors


def start_gateway(example: ExampleServices, number: int) -> Gateway:
    gateway = example.add_balancer(number)
    for name in ("udp_timeout", "udp_timeout_stream"):
        gateway.set_sysctls(f"net.netfilter.nf_conntrack_{name} = {UDP_TIMEOUT_S}")
    gateway.start_agent()
    gateway.start_keepalived(120 - 10 * number)
    return gateway


def deploy(example: ExampleServices, backend: Backend) -> None:
    """Runs the manual's commands. The clients leave one service after the other, and the drain must outlast both."""
    script = read_commands("deploy one backend").replace(example.backends[0].address, backend.address)
    drain, enable = (line for line in script.splitlines() if line.startswith("rocinante"))
    remaining = example.clients.list_clients_of(backend.address)
    command = example.start_command(drain)
    example.wait_for_status([backend.address], state="draining")
    assert backend.address not in example.clients.join(1).values()
    for kind in KINDS[:: -1 if example.backends.index(backend) % 2 == 0 else 1]:
        leaving = [name for name in remaining if name.startswith(kind)]
        assert leaving
        wait_for_count(example, backend, kind, len(leaving))
        example.clients.wait_for_traffic()
        assert command.poll() is None
        example.clients.renew(leaving)
    assert command.wait(TIMEOUT_S) == 0
    assert example.clients.list_clients_of(backend.address) == []
    backend.restart()
    assert example.start_command(enable).wait(TIMEOUT_S) == 0


def wait_for_count(example: ExampleServices, backend: Backend, kind: str, connections: int) -> None:
    def is_counted() -> bool:
        statuses = example.node.read_backend(backend.address)
        return len(statuses) == len(KINDS) and statuses[KINDS.index(kind)]["connections"] == connections

    example.wait_for(f"{backend.address} has {connections} {kind} connections", is_counted)


def kill_backend(example: ExampleServices, backend: Backend) -> list[str]:
    """Returns the backend's clients after they have reconnected."""
    before, victims = example.clients.read(), example.clients.list_clients_of(backend.address)
    assert {name[:4] for name in victims} == set(KINDS)
    backend.power_off()
    example.clients.wait_for_new_sessions(before, victims)
    return victims


def fail_over_and_back(lab: PairLab, example: ExampleServices) -> Gateway:
    """Kills the active gateway, boots it again with an empty connection table, and returns it."""
    first, second = lab.gateways
    lab.wait_for_active(first)
    wait_for_replication(example, first, second)
    lab.power_off(first)
    lab.wait_for_active(second)
    example.clients.wait_for_traffic()
    first = start_gateway(example, 1)
    lab.wait_for_active(first)
    example.clients.wait_for_traffic()
    return first


def wait_for_replication(example: ExampleServices, active: Gateway, standby: Gateway) -> None:
    """Waits for the newest connections, which a failover may lose."""
    example.wait_for(
        f"{standby.host.name} has the flows of {active.host.name}", lambda: active.list_flows() <= standby.list_flows()
    )
