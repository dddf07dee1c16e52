"""A director that follows a services file, with the real kernel and keepalived."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest

from rocinante.flows import Backend
from rocinante.formats.backends import BackendHealth, BackendStatus
from tests.e2e.guest.directors import Directors, wait
from tests.e2e.guest.lab import OTHER_CLIENTS, VIP, VIP6
from tests.e2e.guest.machine import TEST_TIMEOUT_S, GuestLab
from tests.integration.cli.runner import RunCli, cli
from tests.support.datacenters import Datacenters

__all__ = ["cli"]
pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(TEST_TIMEOUT_S)]

FIRST: Final = "10.1.0.21"
SECOND: Final = "10.1.0.22"
_CHECK: Final = "interval: 5s, timeout: 30s, fall: 1"
SERVICES: Final = f"""
services:
  streams:
    protocol: tcp
    listen: [{VIP}:80, "[{VIP6}]:80"]
    check: {{{_CHECK}}}
    backends: [{{address: {FIRST}:8080, weight: 2}}, {SECOND}:8080, "[2001:db8:1::21]:8080"]
  datagrams:
    protocol: udp
    listen: {VIP}:53
    check: {{send: "?", expect: server, {_CHECK}}}
    backends: [{FIRST}:5353, {SECOND}:5353]
"""
NAME: Final = "director1"
WEIGHTS: Final = {f"{FIRST}:8080": 2, f"{SECOND}:8080": 1, f"{FIRST}:5353": 1, f"{SECOND}:5353": 1}


def read_weights(lab: GuestLab) -> dict[str, int]:
    """Returns the weights of a director's IPv4 real servers."""
    rows = re.findall(r"-> (\w{8}):(\w{4}) +\w+ +(\d+)", lab.read_file(NAME, "/proc/thread-self/net/ip_vs"))
    return {str(Backend(bytes.fromhex(address), int(port, 16))): int(weight) for address, port, weight in rows}


def wait_weights(lab: GuestLab, weights: dict[str, int]) -> None:
    wait(lambda: read_weights(lab) == weights, lambda: f"{read_weights(lab)} {lab.status(NAME)}")


def wait_backend(directors: Directors, service: str, address: str, **expected: object) -> BackendStatus:
    def read() -> BackendStatus:
        return directors.client.backends.list(service, address)[0].backends[0]

    def matches() -> bool:
        status = read()
        return all(getattr(status, name) == value for name, value in expected.items())

    wait(matches, lambda: f"{expected}: {directors.client.backends.list(service, address)}")
    return read()


def select(connections: dict[str, str], server: str) -> list[str]:
    return [name for name in connections if connections[name] == server]


def check_drain(directors: Directors, lab: GuestLab, tcp: dict[str, str], udp: dict[str, str]) -> None:
    drained = select(tcp, "server1")
    directors.client.backends.change_states(FIRST, "draining")
    wait_backend(directors, "streams", f"{FIRST}:8080", connections=len(drained), sessions=len(drained))
    wait_backend(directors, "datagrams", f"{FIRST}:5353", connections=len(select(udp, "server1")), safe_to_stop=False)
    assert read_weights(lab)[f"{FIRST}:8080"] == 0
    assert set(lab.check_connections().values()) == {"alive"}
    assert set(lab.connect_clients("nat", OTHER_CLIENTS[8:], "new").values()) == {"server2"}
    again = lab.connect_clients("nat", OTHER_CLIENTS[:8], "again")
    assert list(again.values()) == list(tcp.values()), "a persistent client keeps its server"
    lab.close_connections(*drained, *again)
    wait_backend(directors, "streams", f"{FIRST}:8080", connections=0, sessions=len(drained), safe_to_stop=False)


def start_director(directors: Directors, lab: GuestLab, cli: RunCli, tmp_path: Path) -> str:
    """Starts the agent, and keepalived with an outdated configuration first. Returns the path of the generated file."""
    services = lab.write_file(NAME, "services.yaml", SERVICES)
    state_option = "--state-dir", str(Path(services).with_name("state"))

    def generate(text: str) -> str:
        (tmp_path / "services.yaml").write_text(text)
        result = cli("agent", "ipvs", "config", "--services", str(tmp_path / "services.yaml"), *state_option)
        assert result.status == 0, result
        return str(lab.write_file(NAME, "rocinante.conf", result.text))

    def wait_problem(text: str) -> None:
        wait(lambda: text in str(lab.status(NAME)), lambda: str(lab.status(NAME)))

    addresses = (
        f"{VIP}/24 dev wan0",
        f"{VIP6}/64 dev wan0 nodad",
        "10.1.0.1/24 dev lan0",
        "2001:db8:1::1/64 dev lan0 nodad",
    )
    lab.run(NAME, "ip", "-batch", "-", text="".join(f"address add {address}\n" for address in addresses))
    directors.set_up(NAME, "--services", services)
    directors.start_agent(NAME, "--services", services, *state_option)
    wait_problem(f"tcp {VIP}:80 of streams is missing")
    lab.start_keepalived(NAME, include=generate(SERVICES.replace(f", {SECOND}:5353", "")))
    wait_problem(f"the real server {SECOND}:5353 of datagrams is missing")
    include = generate(SERVICES)
    lab.reload_keepalived(NAME)
    wait_weights(lab, WEIGHTS)
    return include


def test_director_follows_drain_disable_and_health(
    lab: GuestLab, datacenters: Datacenters, cli: RunCli, tmp_path: Path
) -> None:
    """There is one director and no VRRP, because a busy host leaves the guest too little CPU for more."""
    directors = Directors(lab, datacenters, "services")
    directors.client.flows.delete_where(origin="*", everything=True)  # other tests' templates would count as sessions
    lab.boot_director(NAME, datacenters["dc1"].nodes[1].grpc)
    include = start_director(directors, lab, cli, tmp_path)
    assert lab.connect("ipv6")["ipv6"][1] == "server1"
    tcp = lab.connect_clients("nat", OTHER_CLIENTS[:8], "tcp")
    udp = lab.connect_clients("udp", OTHER_CLIENTS[:8], "udp")
    assert set(tcp.values()) == set(udp.values()) == {"server1", "server2"}
    check_drain(directors, lab, tcp, udp)

    doomed = lab.connect_clients("nat", [select(tcp, "server1")[0].split()[1]], "doomed")
    assert list(doomed.values()) == ["server1"]
    directors.client.backends.change_states(FIRST, "disabled")
    wait_backend(directors, "streams", f"{FIRST}:8080", safe_to_stop=True)
    assert list(lab.check_connections(*doomed).values()) == ["reset"]
    assert lab.check_connections(*udp) == {name: "moved" if udp[name] == "server1" else "alive" for name in udp}
    assert set(lab.check_connections(*select(tcp, "server2")).values()) == {"alive"}
    wait_backend(directors, "datagrams", f"{FIRST}:5353", safe_to_stop=True)

    # keepalived must restore the weights of servers that were removed when it started.
    lab.stop_keepalived(NAME)
    lab.start_keepalived(NAME, include=include)
    wait_weights(lab, {f"{SECOND}:8080": 1, f"{SECOND}:5353": 1})
    lab.reload_keepalived(NAME)
    directors.client.backends.change_states(FIRST, "enabled")
    wait_weights(lab, WEIGHTS)
    wait_backend(directors, "streams", f"{FIRST}:8080", gets_new_sessions=True)

    lab.kill_server("server2")
    wait_backend(directors, "datagrams", f"{SECOND}:5353", health=BackendHealth.DOWN)
    wait_weights(lab, {f"{FIRST}:8080": 2, f"{FIRST}:5353": 1})
    assert lab.check_connections(*udp) == {name: "alive" if udp[name] == "server1" else "moved" for name in udp}
