"""Tests that open connections delay a drain and keep their sessions alive, with real proxies and the real kernel."""

import http.client
import socket
import subprocess
import sys
import time
from contextlib import closing
from errno import EAFNOSUPPORT

import pytest

from rocinante.agents.affinity import callers
from rocinante.agents.services import constants
from rocinante.agents.socket_table import KernelSocketTable
from rocinante.backends.connection_report import FOREIGN_PROXY
from rocinante.backends.records import BalancerReport, decode_report
from rocinante.flows import FlowRecord, session_flow
from rocinante.flows.session import SESSION_ZONE, StatusKind
from tests.integration.agents.affinity.drains import (
    TTL_S,
    drain,
    find_backend,
    get_backend,
    pass_ttls,
    wait_connections,
)
from tests.integration.agents.affinity.generated import needs_proxies, start_generated
from tests.integration.agents.affinity.harness import (
    NGINX_MODULES,
    extend_timeouts,
    load_recipe,
    run_agent,
    send,
    web_service,
)
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.tools import requires

pytestmark = pytest.mark.slow
FOREIGN_REQUEST = """
import socket, sys
with socket.socket(socket.AF_UNIX) as connection:
    connection.connect(sys.argv[1])
    connection.sendall(f"GET {sys.argv[2]} HTTP/1.0\\r\\n\\r\\n".encode())
    assert b" 200 " in connection.recv(100)
"""


def listen(site) -> str:
    """Returns the address of a backend that leaves its connections open."""
    listener = site.enter_context(socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN))
    return f"127.0.0.1:{listener.getsockname()[1]}"


def connect(site, address: str, kind: int = socket.SOCK_STREAM, source: str = "127.0.0.1") -> socket.socket:
    connection = site.enter_context(socket.socket(type=kind))
    connection.settimeout(TIMEOUT_S)
    connection.bind((source, 0))
    connection.connect(("127.0.0.1", int(address.rpartition(":")[2])))
    return connection


def learn(port: int, service: str, key: str, backend: str) -> None:
    assert send(port, f"/learn/{service}", {"X-Affinity-Key": key, "X-Affinity-Backend": backend}, "POST").status == 200


def open_stream(site, port: int, headers: dict[str, str]) -> http.client.HTTPResponse:
    connection = site.enter_context(closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)))
    connection.request("GET", "/listen", headers=headers)
    response = site.enter_context(connection.getresponse())
    assert response.status == 200
    return response


def wait_blocked(client, address: str, cause: str) -> None:
    def describe() -> str:
        return str(client.backends.list("web", address))

    wait_until(lambda: cause in describe(), describe, poll_s=0.1)
    backend = get_backend(client, "web", address)
    assert not backend.safe_to_stop


def read_report(client) -> BalancerReport:
    entries = client.flows.list(zone=SESSION_ZONE, port=int(StatusKind.REPORT))
    reports = (decode_report(entry.record.application_data) for entry in entries)
    (report,) = (report for report in reports if report and report.service == "web")
    return report


def replace_in_file(directory, old: str, new: str) -> None:
    (directory / "new").write_text((directory / "services.yaml").read_text().replace(old, new))
    (directory / "new").replace(directory / "services.yaml")


@needs_proxies
@requires(f"{NGINX_MODULES}/ngx_stream_js_module.so")
@pytest.mark.exclusive
def test_sessions_outlive_streams_of_three_ttls_behind_each_proxy(site, client) -> None:
    settings = {
        "mcp": {"header": "Mcp-Session-Id", "learned": True},
        "lean": {"header": "Mcp-Session-Id", "learned": True, "mirror": False},
        "issued": {"cookie": "route", "issued": True},
        "known": {"cookie": "user", "learned": False},
        "game": {"header": "X-Affinity-Key"},
    }
    apps = {name: site.start_apps(2) for name in settings}
    services = {
        name: {"backends": [app.address for app in apps[name]], "ttl": f"{TTL_S}s", **options}
        for name, options in settings.items()
    }
    agent = site.start_agent(client.endpoints, services)
    kinds = {"mcp": "nginx", "lean": "envoy", "issued": "nginx", "known": "caddy"}
    ports = {name: start_generated(site, kind, agent, name).port for name, kind in kinds.items()}
    unused = site.start_apps(1)[0].address
    other_agent = site.start_agent(client.endpoints, {"game": services["game"] | {"backends": [unused]}})
    first, second = (start_stream_proxy(site, item) for item in (agent, other_agent))

    sessions = {}
    streams = []
    for number in range(5):
        for name in ("mcp", "lean"):
            key = send(ports[name], "/initialize", method="POST").headers["Mcp-Session-Id"]
            streams.append(open_stream(site, ports[name], {"Mcp-Session-Id": key}))
            sessions[name, key] = streams[-1].headers["X-Served-By"]
            send(ports[name], "/", {"Mcp-Session-Id": key}, "POST")
        stream = open_stream(site, ports["issued"], {})
        sessions["issued", stream.headers["Set-Cookie"].split(";")[0].partition("=")[2]] = stream.headers["X-Served-By"]
        stream = open_stream(site, ports["known"], {"Cookie": f"user={number}"})
        sessions["known", str(number)] = stream.headers["X-Served-By"]
        sessions["game", f"127.0.0.{number + 2}"] = ask(connect(site, first, source=f"127.0.0.{number + 2}"))
    pass_ttls(client, 3)
    assert {session: find_backend(client, *session) for session in sessions} == sessions

    for app in (*apps["mcp"], *apps["lean"]):
        app.may_continue.set()
    assert {stream.read() for stream in streams} == {b"data: 1\n\n"}  # the limit on a connection's age cuts none
    for (name, key), backend in sessions.items():
        if name == "game":
            assert ask(connect(site, second, source=key)) == backend
        elif name in ("mcp", "lean"):
            assert send(ports[name], "/", {"Mcp-Session-Id": key}, "POST").headers["X-Served-By"] == backend


def start_stream_proxy(site, agent) -> str:
    directory, port = site.allocate()
    (directory / "affinity.js").write_text(load_recipe("affinity.js", port, agent.port))
    recipe = extend_timeouts(load_recipe("nginx.conf", port, agent.port, [1, 2])).replace("/etc/nginx", str(directory))
    return site.start_nginx(directory, port, main=recipe, modules=["ngx_stream", "ngx_stream_js"]).address


def ask(connection: socket.socket) -> str:
    """Returns the backend at the other end of a connection, which stays open."""
    connection.sendall(b"GET / HTTP/1.1\r\nHost: game\r\n\r\n")
    with http.client.HTTPResponse(connection) as response:
        response.begin()
        return response.headers["X-Served-By"]


@needs_proxies
def test_drain_counts_streams_but_not_idle_pooled_connections(site, own_client) -> None:
    (app,) = site.start_apps(1)
    agent = site.start_agent(own_client.endpoints, web_service([app], check={"path": "/", "interval": "100ms"}))
    proxies = [start_generated(site, kind, agent) for kind in ("nginx", "caddy", "envoy")]
    streams = [open_stream(site, proxy.port, {"Cookie": "sid=ann"}) for proxy in proxies]
    for proxy in proxies:
        proxy.route(["ann"])
    drain(own_client, "web", app.address)
    wait_connections(own_client, "web", app.address, len(streams))
    app.may_continue.set()
    for proxy in proxies:
        proxy.route(["ann"])
    wait_connections(own_client, "web", app.address, 0)


@pytest.mark.exclusive
def test_sessions_outlive_reload_and_restarts_until_their_connections_close(site, client, tmp_path_factory) -> None:
    backends = {"web": listen(site), "lean": listen(site)}
    services = {
        name: {
            "backends": [address],
            "ttl": f"{TTL_S}s",
            "mirror": name == "web",
            "check": False,
            "header": "X-Affinity-Key",
        }
        for name, address in backends.items()
    }
    directory = tmp_path_factory.mktemp("agent")

    def find_all(key: str) -> dict[str, str | None]:
        return {name: find_backend(client, name, key) for name in backends}

    def set_lifetime(ttl_s: float) -> None:
        """Nothing renews the sessions between two agents, and a busy machine can take more than a TTL for that."""
        client.flows.renew([session_flow(name, "ann") for name in backends], ttl_s)

    with run_agent(client, directory, services, reloads=True) as port:
        for name, address in backends.items():
            learn(port, name, "ann", address)
        connections = [connect(site, backends["web"], socket.SOCK_DGRAM), connect(site, backends["lean"])]
        replace_in_file(directory, f'"{TTL_S}s"', f'"{1000 * TTL_S + 100}ms"')
        pass_ttls(client, 1.7)
        assert "reloads_total 1" in send(port, "/metrics").text
        assert find_all("ann") == backends
        set_lifetime(TIMEOUT_S)
    client.flows.put([FlowRecord(session_flow(name, "bob"), backend=backends[name]) for name in backends], ttl=TTL_S)
    with run_agent(client, directory, services):
        set_lifetime(1.5 * TTL_S)
        pass_ttls(client, 1.7)
        assert find_all("ann") == backends
        assert set(find_all("bob").values()) == {None}
        set_lifetime(TIMEOUT_S)
    with run_agent(client, tmp_path_factory.mktemp("without-state"), services):
        set_lifetime(1.5 * TTL_S)
        pass_ttls(client, 1.7)
        assert find_all("ann") == backends
        closed_s = time.monotonic()
        for connection in connections:
            connection.close()
        wait_until(lambda: find_all("ann") != backends, poll_s=0.1)
        assert time.monotonic() - closed_s > 0.5 * TTL_S
        wait_until(lambda: set(find_all("ann").values()) == {None}, poll_s=0.1)


def test_held_session_stays_released_and_is_not_renewed_on_another_backend(site, client, tmp_path) -> None:
    held, other = listen(site), listen(site)
    with run_agent(client, tmp_path, web_service([], backends=[held, other], ttl=f"{TTL_S}s")) as port:
        for key in ("eve", "bob", "ann"):  # a connection holds the last session however late it follows
            learn(port, "web", key, held)
        connect(site, held)
        pass_ttls(client, 0.3)
        assert send(port, "/release/web", {"X-Affinity-Key": "bob"}, "POST").status == 200
        learn(port, "web", "eve", other)
        wait_until(lambda: find_backend(client, "web", "eve") is None, poll_s=0.1)
        assert find_backend(client, "web", "bob") is None
        assert find_backend(client, "web", "ann") == held


@pytest.mark.parametrize("is_connected", [True, False])
def test_stopped_agent_blocks_drains_only_if_proxy_has_connections(
    site, client, tmp_path, monkeypatch, is_connected
) -> None:
    for name in ("WITHDRAW_WAIT_S", "IDLE_WITHDRAW_WAIT_S"):
        monkeypatch.setattr(constants, name, TIMEOUT_S)
    drained, other = listen(site), listen(site)
    with run_agent(client, tmp_path, web_service([], backends=[drained, other])) as port:
        drain(client, "web", drained)
        wait_connections(client, "web", drained, 0)
        learn(port, "web", "ann", other)
        if is_connected:
            connect(site, other)
    wait_until(lambda: not read_report(client).check_group)
    assert bool(read_report(client).stopped_ms) == is_connected


def test_service_that_left_the_file_does_not_block_drains(site, client, tmp_path) -> None:
    address = listen(site)
    with run_agent(client, tmp_path, web_service([], backends=[address]), reloads=True):
        connect(site, address)
        drain(client, "web", address)
        wait_connections(client, "web", address, 1)
        replace_in_file(tmp_path, '"web"', '"shop"')
        wait_until(lambda: not read_report(client).check_group)
        assert not read_report(client).stopped_ms


def test_failed_query_makes_connections_unknown_until_next_scan(site, client, tmp_path, monkeypatch) -> None:
    def fail(*_arguments, **_options):
        raise OSError(EAFNOSUPPORT, "")

    address = listen(site)
    with run_agent(client, tmp_path, web_service([], backends=[address])):
        drain(client, "web", address)
        wait_connections(client, "web", address, 0)
        with monkeypatch.context() as patch:
            patch.setattr(KernelSocketTable, "list_connections", fail)
            wait_blocked(client, address, "allow AF_NETLINK")
            assert get_backend(client, "web", address).connections is None
        wait_connections(client, "web", address, 0)


def send_from_other_namespace(path, target: str) -> None:
    subprocess.run(["unshare", "--net", sys.executable, "-S", "-c", FOREIGN_REQUEST, path, target], check=True)


@pytest.mark.root
def test_proxy_in_other_namespace_makes_connections_unknown_also_after_crash(site, client) -> None:
    drained, other = listen(site), listen(site)
    agent = site.start_agent(client.endpoints, web_service([], backends=[drained, other]), is_managed=True)
    for target in ("/ready", "/metrics"):
        send_from_other_namespace(agent.directory / "http", target)
    subprocess.run([sys.executable, "-S", "-c", FOREIGN_REQUEST, agent.directory / "http", "/route/web"], check=True)
    drain(client, "web", drained)
    wait_connections(client, "web", drained, 0)
    send_from_other_namespace(agent.directory / "http", "/route/web")
    wait_blocked(client, drained, FOREIGN_PROXY[:30])
    agent.kill()
    agent.start()
    wait_until(lambda: read_report(client).pid == agent.process.pid)
    assert read_report(client).problem == FOREIGN_PROXY


@pytest.mark.root
@pytest.mark.parametrize("has_cookie", [True, False], ids=["current-kernel", "old-kernel"])
def test_namespace_of_unix_caller_is_detected(tmp_path_factory, monkeypatch, has_cookie) -> None:
    if not has_cookie:
        monkeypatch.setattr(callers, "_SO_NETNS_COOKIE", 9999)
    path = str(tmp_path_factory.mktemp("caller") / "socket")
    script = "import socket, sys; socket.socket(socket.AF_UNIX).connect(sys.argv[1])"
    with socket.create_server(path, family=socket.AF_UNIX) as listener:
        for prefix in ([], ["unshare", "--net"]):
            subprocess.run([*prefix, sys.executable, "-S", "-c", script, path], check=True)
            with listener.accept()[0] as connection:
                assert callers.is_local_caller(connection, None) == (not prefix)


@pytest.mark.root
@requires("ip")
def test_tcp_caller_is_local_only_with_address_of_this_host() -> None:
    setup = "ip link set lo up; ip link add v0 type veth; ip addr add 192.0.2.1/24 dev v0; ip link set v0 up"
    script = (
        "import socket; from rocinante.agents.affinity.callers import is_local_caller; "
        "print(*(is_local_caller(socket.socket(), (host, 1)) for host in ('127.0.0.2', '192.0.2.1', '192.0.2.2')))"
    )
    command = ["unshare", "--net", "sh", "-ec", f'{setup}; exec "$0" -c "$1"', sys.executable, script]
    assert subprocess.check_output(command, text=True).split() == ["True", "True", "False"]
