"""Tests TCP and UDP services behind real nginx and Envoy, with generated configurations, and behind HAProxy."""

import os
import signal
import socket
from pathlib import Path

import pytest

from rocinante.agents.affinity.proxy_config.nginx_stream import QUEUE_BYTES
from tests.integration.agents.affinity.drains import (
    TTL_S,
    drain,
    find_backend,
    get_backend,
    pass_ttls,
    wait_connections,
)
from tests.integration.agents.affinity.harness import load_recipe, send
from tests.integration.agents.affinity.layer4 import (
    TcpBackend,
    UdpBackend,
    ask,
    connect,
    keep_active,
    needs_envoy,
    needs_stream_js,
    read_line,
    start_stream,
    start_tcp_proxy,
    visit,
)
from tests.integration.agents.haproxy.processes import LoadBalancer
from tests.support.polling import wait_until
from tests.support.ports import free_port, free_ports
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, needs_stream_js]
HOSTS = ("127.0.2.1", "127.0.2.2", "127.0.2.3")
SOURCES = [f"127.0.1.{number}" for number in range(1, 13)]
RARE_CHECK = {"interval": "1h"}


def describe(protocol, port, backends, **settings):
    listen = [f"127.0.0.1:{port}", f"[::1]:{port}"]
    return {"protocol": protocol, "listen": listen, "backends": [item.address for item in backends], **settings}


def bind(agent, service, sources, backend):
    assert {agent.call("learn", source, backend.address, service).status for source in sources} == {200}


def get_host(address):
    return address.rpartition(":")[0]


def disable(client, service, backends):
    wait_until(lambda: all(get_backend(client, service, item.address) for item in backends))
    client.backends.change_states([item.address for item in backends], "disabled", service=service, force=True)


def wait_applied(agent, count):
    wait_until(lambda: len(agent.status()["out_of_service"]) == count, poll_s=0.05)


@needs_envoy
@pytest.mark.exclusive
def test_connections_delay_a_drain_and_keep_their_backend_at_another_proxy(site, client) -> None:
    port, extra, udp_port, udp_extra, *listen = free_ports(8)
    old, new = (TcpBackend(site, host, port, extra) for host in HOSTS[:2])
    udp_old, udp_new = (UdpBackend(site, host, udp_port, udp_extra) for host in HOSTS[:2])
    ttl = f"{TTL_S}s"
    services = {
        "db": describe("tcp", listen[0], [old], ttl=ttl, extraPorts=[extra]),
        "game": describe("udp", listen[1], [udp_old], ttl=ttl, extraPorts=[udp_extra], check=False),
    }
    first = site.start_agent(client.endpoints, services)
    others = {"db": describe("tcp", listen[2], [old], ttl=ttl)}
    second = site.start_agent(client.endpoints, others)
    start_stream(site, first)
    start_tcp_proxy(site, "envoy", second, "db")
    ports = dict(zip(SOURCES, [listen[0], extra, listen[2]] * 2, strict=False))
    connections = [connect(site, source, number) for source, number in ports.items()]
    assert list(map(read_line, connections)) == [old.address, f"{HOSTS[0]}:{extra}", old.address] * 2
    flows = [
        connect(site, SOURCES[0], listen[1], socket.SOCK_DGRAM),
        connect(site, "::1", udp_extra, socket.SOCK_DGRAM),
    ]
    responses = [udp_old.address, f"{HOSTS[0]}:{udp_extra}"]
    assert list(map(ask, flows)) == responses

    with keep_active(flows):
        for item in (services["db"], others["db"]):
            item["backends"].append(new.address)
        services["game"]["backends"].append(udp_new.address)
        first.reload(services)
        second.reload(others)
        drain(client, "db", old.address)
        drain(client, "game", udp_old.address)
        pass_ttls(client, 2.2)
        wait_connections(client, "db", old.address, len(connections))
        wait_connections(client, "game", udp_old.address, len(flows))
        assert {find_backend(client, "game", source) for source in (SOURCES[0], "::1")} == {udp_old.address}
    for number in (listen[0], listen[2]):
        assert {visit(site, source, number) for source in ports} == {old.address}
        assert {visit(site, source, number) for source in SOURCES[6:]} == {new.address}
    for connection in connections:
        connection.close()
    wait_connections(client, "db", old.address, 0)
    wait_connections(client, "game", udp_old.address, 0)
    assert [agent.status()["stale"] for agent in (first, second)] == [[], []]


@needs_envoy
def test_tcp_proxies_retry_a_refused_connection_and_pass_on_every_byte(site, client) -> None:
    services, backends = {}, {}
    for name in ("nginx", "nginx-header", "envoy", "envoy-header"):
        port, extra, listen = free_ports(3)
        backends[name] = [TcpBackend(site, host, port, extra) for host in HOSTS[:2]]
        has_header = name.endswith("header")
        services[name] = describe("tcp", listen, backends[name], extraPorts=[extra], proxyProtocol=has_header)
        services[name]["check"] = RARE_CHECK
    agent = site.start_agent(client.endpoints, services)
    for name, service in services.items():
        start_tcp_proxy(site, name.partition("-")[0], agent, name)
        (extra,), listen = service["extraPorts"], int(service["listen"][0].rpartition(":")[2])
        dead, alive = backends[name]
        bind(agent, name, [*SOURCES[:2], "::1"], dead)
        assert_transparent(site, SOURCES[0], listen, dead.address, service["proxyProtocol"])
        dead.stop()
        assert_transparent(site, "::1", extra, f"{HOSTS[1]}:{extra}", service["proxyProtocol"])
        assert_transparent(site, SOURCES[0], listen, alive.address, service["proxyProtocol"])
        assert find_backend(client, name, "::1") == alive.address


def assert_transparent(site, source, port, backend, has_header):
    connection = connect(site, source, port)
    assert read_line(connection) == backend  # the backend speaks first
    data = os.urandom(50_000)
    connection.sendall(data)
    connection.shutdown(socket.SHUT_WR)
    if has_header:
        family, destination = ("TCP6", "::1") if ":" in source else ("TCP4", "127.0.0.1")
        assert read_line(connection) == f"PROXY {family} {source} {destination} {connection.getsockname()[1]} {port}"
    with connection.makefile("rb") as stream:
        assert stream.read() == data + b"bye"


def test_nginx_serves_and_retries_backends_that_its_files_do_not_list(site, client) -> None:
    listen = free_port()
    listed, added = TcpBackend(site, "::1", free_port()), TcpBackend(site, HOSTS[0], free_port())
    agent = site.start_agent(client.endpoints, {"db": describe("tcp", listen, [listed], check=RARE_CHECK)})
    start_stream(site, agent, f"--agent={agent.directory}/http", access=f"deny {SOURCES[1]};")
    agent.reload({"db": describe("tcp", listen, [listed, added], check=RARE_CHECK)})
    bind(agent, "db", SOURCES[:1], added)
    assert visit(site, SOURCES[0], listen) == added.address
    added.stop()
    assert visit(site, SOURCES[0], listen) == listed.address
    assert visit(site, SOURCES[1], listen) == ""
    assert agent.call("lookup", SOURCES[1], service="db").status == 404

    agent.reload({"db": describe("tcp", listen, [listed], check=RARE_CHECK, proxyProtocol=True)})
    assert visit(site, SOURCES[0], listen) == listed.address
    assert "nginx has stale files for db" in send(agent.port, "/ready").text


@needs_envoy
def test_proxy_refuses_the_clients_that_the_agent_refuses(site, client) -> None:
    services, ports, backends = {}, {}, {}
    for name in ("nginx", "envoy", "udp"):
        port, extra, listen = free_ports(3)
        protocol, kind = ("udp", UdpBackend) if "udp" in name else ("tcp", TcpBackend)
        backends[name] = [kind(site, host, port, extra) for host in HOSTS]
        services[name] = describe(protocol, listen, backends[name], extraPorts=[extra], check=False)
        ports[name] = listen, extra
    agent = site.start_agent(client.endpoints, services)
    proxies = {}
    for name in services:
        kind = "envoy" if "envoy" in name else "nginx"
        proxies[name] = start_tcp_proxy(site, kind, agent, name)
        disable(client, name, backends[name])
    wait_applied(agent, len(services) * len(HOSTS))

    def assert_refused(name, cause):
        if "udp" in name:
            connect(site, SOURCES[0], ports[name][0], socket.SOCK_DGRAM).send(b"hello")
            wait_until(lambda: cause in proxies[name].process.log.read_text())
            assert not any(item.datagrams for item in backends[name])
        else:
            assert visit(site, SOURCES[0], ports[name][0]) == ""

    for name in services:
        assert_refused(name, "are drained or disabled")


@needs_envoy
@pytest.mark.parametrize("has_routes", [False, True])
def test_proxies_hash_clients_like_the_absent_agent(site, client, tmp_path, has_routes) -> None:
    services, ports, backends = {}, {}, {}
    for name in ("nginx", "envoy", "udp", "udp-ports"):
        port, other_port, ports[name] = free_ports(3)
        protocol, kind = ("udp", UdpBackend) if "udp" in name else ("tcp", TcpBackend)
        backends[name] = [kind(site, host, port) for host in (*HOSTS, "::1")]
        backends[name].append(kind(site, "127.0.2.4", other_port if name == "udp-ports" else port))
        services[name] = describe(protocol, ports[name], backends[name], check=False)
        services[name]["backends"][0] = {"address": backends[name][0].address, "weight": 3}
    routes = [f"--routes-dir={tmp_path}"] * has_routes
    agent = site.start_agent(client.endpoints, services, *routes)
    for name in services:
        start_tcp_proxy(site, "envoy" if name == "envoy" else "nginx", agent, name, *routes)

    def list_backends(name):
        sources = ["::1", *(f"127.0.1.{number}" for number in range(1, 41))]
        if "udp" in name:
            return [ask(connect(site, source, ports[name], socket.SOCK_DGRAM)) for source in sources]
        return [visit(site, source, ports[name]) for source in sources]

    for name in services:
        assert set(list_backends(name)) == {item.address for item in backends[name]}
    if has_routes:
        for name in services:
            disable(client, name, backends[name][1:2])
            pattern = f"*@{backends[name][1].address}@*"
            wait_until(lambda path=tmp_path / name, text=pattern: path.exists() and not list(path.glob(text)))
    chosen = {name: list_backends(name) for name in services}
    agent.kill()
    assert {name: list_backends(name) for name in services} == chosen
    for name in ("nginx", "envoy"):
        backends[name][0].stop()
        moved = list_backends(name)
        assert all(moved)
        assert {old for old, new in zip(chosen[name], moved, strict=True) if old != new} == {backends[name][0].address}


def test_nginx_queues_datagrams_during_the_lookup(site, client) -> None:
    port, listen, large_listen = free_ports(3)
    backends = [UdpBackend(site, host, port) for host in (HOSTS[0], "::1")]
    large = UdpBackend(site, HOSTS[1], port)
    services = {
        "logs": describe("udp", listen, backends, check=False),
        "large": describe("udp", large_listen, [large], check=False, proxyProtocol=True),
    }
    agent = site.start_agent(client.endpoints, services)
    proxy = start_stream(site, agent, workers=2)
    senders = {source: connect(site, source, listen, socket.SOCK_DGRAM) for source in [*SOURCES, "::1"]}
    bind(agent, "logs", SOURCES[:1], backends[1])
    flood = connect(site, SOURCES[0], large_listen, socket.SOCK_DGRAM)
    size = QUEUE_BYTES // 3 + 100
    os.kill(agent.process.pid, signal.SIGSTOP)
    for number in range(5):
        for source, sender in senders.items():
            sender.send(f"{source} {number}".encode())
        flood.send(bytes([number]) * size)
    wait_until(lambda: not count_unread_bytes(listen) + count_unread_bytes(large_listen))
    os.kill(agent.process.pid, signal.SIGCONT)

    wait_until(lambda: sum(len(item.datagrams) for item in backends) == 5 * len(senders), proxy.process.log.read_text)
    for source in senders:
        (backend,) = (item for item in backends if item.address == find_backend(client, "logs", source))
        received = [(data, peer) for data, peer in backend.datagrams if data.split()[0] == source.encode()]
        assert [data for data, _ in received] == [f"{source} {number}".encode() for number in range(5)]
        assert len({peer for _, peer in received}) == 1
    flood.recv(100)
    flood.send(b"end")
    wait_until(lambda: large.datagrams[-1][0] == b"end")
    header = f"PROXY TCP4 {SOURCES[0]} 127.0.0.1 {flood.getsockname()[1]} {large_listen}\r\n".encode()
    assert [data for data, _ in large.datagrams] == [header + bytes(size), b"\1" * size, b"\2" * size, b"end"]

    services["logs"]["backends"].append((other := UdpBackend(site, HOSTS[2], free_port())).address)
    agent.reload(services)
    bind(agent, "logs", ["127.0.1.99"], other)
    connect(site, "127.0.1.99", listen, socket.SOCK_DGRAM).send(b"hello")
    wait_until(lambda: f"cannot reach {other.address}" in proxy.process.log.read_text())
    agent.wait_status(stale=["logs"])


def count_unread_bytes(port):
    rows = [line.split() for name in ("udp", "udp6") for line in Path(f"/proc/net/{name}").read_text().splitlines()]
    return sum(int(row[4].partition(":")[2], 16) for row in rows if row[1].endswith(f":{port:04X}"))


def test_active_udp_clients_leave_a_disabled_or_silent_backend(site, client) -> None:
    port, extra, health_port, *listen = free_ports(5)
    health = [TcpBackend(site, host, health_port) for host in HOSTS]
    check = {"port": health_port, "interval": "200ms", "timeout": "20s"}
    backends = {
        "queued": [UdpBackend(site, host, port, extra) for host in HOSTS],
        "ports": [UdpBackend(site, host, free_port()) for host in HOSTS],
    }
    services = {
        "queued": describe("udp", listen[0], backends["queued"], check=check, extraPorts=[extra]),
        "ports": describe("udp", listen[1], backends["ports"], check=check),
    }
    agent = site.start_agent(client.endpoints, services, is_managed=True)
    proxy = start_stream(site, agent, workers=2)
    flows = {}
    for name, numbers in (("queued", (listen[0], extra)), ("ports", listen[1:])):
        for source, backend in zip(SOURCES, backends[name], strict=False):
            bind(agent, name, [source], backend)
            for number in numbers:
                expected = f"{HOSTS[2]}:{extra}" if number == extra else backends[name][2].address
                flow = connect(site, source, number, socket.SOCK_DGRAM)
                flows[flow] = expected
                assert {get_host(ask(flow)) for _ in range(3)} == {get_host(backend.address)}
    agent.stop()  # the waiting requests must neither delay this nor end a session
    agent.start()

    for name, (disabled, silent, _) in backends.items():
        disable(client, name, [disabled])
        silent.is_silent = True
    health[1].stop()
    wait_until(lambda: [ask(flow, 0.05) for flow in flows] == list(flows.values()), proxy.process.log.read_text)
    for name, (disabled, _, _) in backends.items():
        wait_connections(client, name, disabled.address, 0)
    peers = [{peer for data, peer in items[2].datagrams if data == b"hello"} for items in backends.values()]
    assert list(map(len, peers)) == [6, 3]  # one source port for each flow, also of the clients that have stayed


@requires("haproxy")
def test_haproxy_tcp_example_follows_a_drain_and_health(site, client) -> None:
    backends = [TcpBackend(site, "127.0.0.1", port) for port in free_ports(3)]
    by_address = {item.address: item for item in backends}
    balancers = []
    for _ in range(2):
        agent, peer_port = site.start_haproxy_agent(client.endpoints)
        text = load_recipe("haproxy/tcp.cfg").replace("35011", str(agent.port))
        text = text.replace("192.0.2.1:1883", "{address}:{port}")
        for number, backend in enumerate(backends, 5):
            text = text.replace(f"10.0.0.{number}:1883", backend.address)
        balancers.append(balancer := LoadBalancer(site.allocate()[0], f"lb{peer_port}", peer_port, text, {}))
        site.callback(balancer.stop)
        balancer.start()
    first, second = balancers
    connections = {source: connect(site, source, first.port) for source in SOURCES[:6]}
    assigned = {source: read_line(connection) for source, connection in connections.items()}
    drained, dead, kept = sorted(by_address)
    # A drain does not wait for a balancer that has not reported yet.
    wait_until(lambda: [service.balancers for service in client.backends.list("mqtt")] == [len(balancers)])
    drain(client, "mqtt", drained)
    wait_connections(client, "mqtt", drained, 2)
    wait_until(lambda: second.run_command("show table mqtt").count("server_key=") == len(assigned))
    assert {source: visit(site, source, second.port) for source in assigned} == assigned

    by_address[dead].stop()
    assert {visit(site, source, second.port) for source in SOURCES[6:]} == {kept}
    for connection in connections.values():
        connection.close()
    wait_connections(client, "mqtt", drained, 0)
