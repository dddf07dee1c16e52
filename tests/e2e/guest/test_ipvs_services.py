"""A director that follows a services file, with the real kernel and keepalived."""

import re
from pathlib import Path
from typing import Final

import pytest

from rocinante.flows import Backend
from rocinante.formats.backends import BackendHealth, BackendStatus
from tests.e2e.guest.directors import Directors, wait
from tests.e2e.guest.lab import CLIENT6, OTHER_CLIENTS, VIP, VIP6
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
BY_METHOD: Final = {
    "nat": f"""
  nat:
    protocol: tcp
    listen: [{VIP}:80, "[{VIP6}]:80"]
    check: {{{_CHECK}}}
    backends: [{FIRST}:8080, {SECOND}:8080, "[2001:db8:1::21]:8080", "[2001:db8:1::22]:8080"]""",
    **{
        method: f"""
  {name}:
    protocol: tcp
    listen: {VIP}:{port}
    check: {{port: 8080, {_CHECK}}}
    backends: [{FIRST}:{port}, {SECOND}:{port}]"""
        for method, name, port in (("dr", "direct", 81), ("tun", "tunnel", 82))
    },
}
NAME: Final = "director1"
WEIGHTS: Final = {f"{FIRST}:8080": 2, f"{SECOND}:8080": 1, f"{FIRST}:5353": 1, f"{SECOND}:5353": 1}


def read_weights(lab: GuestLab) -> dict[str, int]:
    """Returns the weights of the IPv4 real servers in a director's frontends."""
    frontends = lab.read_file(NAME, "/proc/thread-self/net/ip_vs").partition("\nFWM")[0]
    rows = re.findall(r"-> (\w{8}):(\w{4}) +\w+ +(\d+)", frontends)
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


def generate(cli: RunCli, tmp_path: Path, state: str, services: str, method: str = "nat") -> str:
    (path := tmp_path / "services.yaml").write_text(services)
    result = cli("agent", "ipvs", "config", "--services", str(path), "--state-dir", state, "--method", method)
    assert result.status == 0, result
    return result.text


def start_agent(directors: Directors, lab: GuestLab, text: str) -> str:
    """Gives the director its addresses, and starts the agent. Returns its state directory."""
    services = lab.write_file(NAME, "services.yaml", text)
    state = str(Path(services).with_name("state"))
    addresses = (
        f"{VIP}/24 dev wan0",
        f"{VIP6}/64 dev wan0 nodad",
        "10.1.0.1/24 dev lan0",
        "2001:db8:1::1/64 dev lan0 nodad",
    )
    lab.run(NAME, "ip", "-batch", "-", text="".join(f"address add {address}\n" for address in addresses))
    directors.set_up(NAME, "--services", services)
    directors.start_agent(NAME, "--services", services, "--state-dir", state)
    wait(lambda: lab.status(NAME), "the agent has created the directory of the track files")
    return state


def start_director(directors: Directors, lab: GuestLab, cli: RunCli, tmp_path: Path) -> str:
    """Starts the agent, and keepalived with an outdated configuration first. Returns the path of the generated file."""

    def write_config(text: str) -> str:
        return str(lab.write_file(NAME, "rocinante.conf", generate(cli, tmp_path, state, text)))

    def wait_problem(text: str) -> None:
        wait(lambda: text in str(lab.status(NAME)), lambda: str(lab.status(NAME)))

    state = start_agent(directors, lab, SERVICES)
    wait_problem(f"tcp {VIP}:80 of streams is missing")
    lab.start_keepalived(NAME, include=write_config(SERVICES.replace(f", {SECOND}:5353", "")))
    wait_problem(f"the real server {SECOND}:5353 of datagrams is missing")
    include = write_config(SERVICES)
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
    directors.wait_status(NAME, healthy=True)  # the holding services have their servers too

    lab.kill_server("server2")
    wait_backend(directors, "datagrams", f"{SECOND}:5353", health=BackendHealth.DOWN)
    wait_weights(lab, {f"{FIRST}:8080": 2, f"{FIRST}:5353": 1})
    assert lab.check_connections(*udp) == {name: "alive" if udp[name] == "server1" else "moved" for name in udp}


def test_failed_check_moves_persistent_clients_and_ends_no_connection(
    lab: GuestLab, datacenters: Datacenters, cli: RunCli, tmp_path: Path
) -> None:
    directors = Directors(lab, datacenters, "holding")
    directors.client.flows.delete_where(origin="*", everything=True)  # other tests' connections would count
    lab.boot_director(NAME, datacenters["dc1"].nodes[1].grpc)
    state = start_agent(directors, lab, "services:" + "".join(BY_METHOD.values()))
    config = "".join(generate(cli, tmp_path, state, f"services:{text}", method) for method, text in BY_METHOD.items())
    lab.start_keepalived(NAME, include=(include := lab.write_file(NAME, "rocinante.conf", config)))
    weights = {f"{host}:{port}": 1 for host in (FIRST, SECOND) for port in (8080, 81, 82)}
    wait_weights(lab, weights)
    directors.wait_status(NAME, healthy=True)

    def connect(label: str) -> dict[str, str]:
        opened: dict[str, str] = lab.connect_clients("ipv6", [CLIENT6], f"{label}-ipv6")
        for service in ("nat", "direct", "tunnel"):
            opened |= lab.connect_clients(service, OTHER_CLIENTS[:8], f"{label}-{service}")
        return opened

    idle, busy = connect("idle"), connect("busy")
    failing = idle[f"idle-ipv6 {CLIENT6}"]
    host, other = (FIRST, "server2") if failing == "server1" else (SECOND, "server1")
    held = select(idle | busy, failing)
    assert {name.split()[0].partition("-")[2] for name in held} == {"ipv6", "nat", "direct", "tunnel"}
    lab.keep_busy(*select(busy, failing))
    lab.reject_new_connections(failing)
    wait_weights(lab, {server: 1 for server in weights if not server.startswith(host)})
    wait(lambda: lab.read_file(NAME, "/proc/thread-self/net/ip_vs").partition("\nFWM")[0].count("-> [") == 1, "IPv6")
    assert set(connect("new").values()) == {other}
    assert set(lab.finish_busy().values()) == {"alive"}
    assert set(lab.check_connections().values()) == {"alive"}

    # A restart of keepalived drops all entries, and the agent restores them.
    entries = {entry for entry in directors.table(NAME) if entry[2] != "0000" and entry[6] != "0000"}
    directors.wait_status(NAME, local=4 * len(idle))  # three connections and a template for each client
    lab.stop_keepalived(NAME)
    lab.start_keepalived(NAME, include=include)
    wait(lambda: entries <= directors.table(NAME), "the entries are restored")
    directors.wait_status(NAME, healthy=True, uninstalled=0)
    assert set(lab.check_connections().values()) == {"alive"}

    lab.revive_server(failing)
    wait_weights(lab, weights)
    directors.client.backends.change_states(host, "draining")
    for service, port in (("nat", 8080), ("direct", 81), ("tunnel", 82)):
        wait_backend(directors, service, f"{host}:{port}", connections=sum(f"-{service} " in name for name in held))
    assert set(lab.check_connections().values()) == {"alive"}
    directors.client.backends.change_states(host, "disabled")
    for service, port in (("nat", 8080), ("direct", 81), ("tunnel", 82)):
        wait_backend(directors, service, f"{host}:{port}", connections=0, safe_to_stop=True)
    assert set(lab.check_connections(*(name for name in held if "ipv6" not in name)).values()) == {"reset"}
    directors.client.backends.change_states(host, "enabled")
