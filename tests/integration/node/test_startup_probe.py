"""Tests the probe server that holds the REST port during startup, and the handover of its sockets to the REST
server."""

import http.client
import json
import socket
from types import SimpleNamespace

import psutil
import pytest

from rocinante.server.api.rest import RestServer
from rocinante.server.daemon.startup_probe import StartupProbeServer, primary_addresses
from tests.support.local_node import LocalNode
from tests.support.ports import free_ports

HOST = "127.0.0.1"


@pytest.fixture
def port() -> int:
    return free_ports(1)[0]


def test_large_request_during_startup_gets_503(port: int) -> None:
    """Without a response, the client would not know whether its write was applied."""
    with StartupProbeServer(port, None, "the node is starting", (HOST,)) as probe_server:
        probe_server.open()
        connection = http.client.HTTPConnection(HOST, port, timeout=60)
        connection.request("PUT", "/v1/kv/k", body=bytes(8 << 20))
        response = connection.getresponse()
        assert (response.status, json.load(response)["error"]["code"]) == (503, "UNAVAILABLE")
        connection.close()


def test_rest_serves_connections_opened_during_handover(port: int) -> None:
    hosts = (HOST, "127.0.0.2")
    with LocalNode() as node, StartupProbeServer(port, None, "the node is starting", hosts) as probe_server:
        probe_server.open()
        early_connection = http.client.HTTPConnection(HOST, port, timeout=60)
        early_connection.connect()
        early_connection.request("GET", "/readyz?before")
        sockets = probe_server.detach_sockets()
        assert early_connection.getresponse().status == 503
        early_connection.close()
        pending = [socket.create_connection((host, port), timeout=60) for host in hosts]
        for client in pending:
            client.sendall(b"GET /readyz HTTP/1.0\r\n\r\n")
        rest_server = RestServer(node, host=hosts, port=port, threads=4)
        rest_server.start(sockets)
        assert [client.recv(12) for client in pending] == [b"HTTP/1.0 200"] * 2
        for client in pending:
            client.close()
        rest_server.stop()


def test_probe_server_hands_over_no_sockets_if_any_bind_fails(port: int) -> None:
    """The REST server then reports the error."""
    with (
        socket.create_server(("127.0.0.2", port)),
        StartupProbeServer(port, None, hosts=(HOST, "127.0.0.2")) as probe_server,
    ):
        probe_server.open()
        assert probe_server.detach_sockets() == []
        socket.create_server((HOST, port)).close()


def test_primary_addresses_prefer_default_route_interface(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def set_interfaces(**interfaces: str) -> None:
        by_interface = {
            name: [
                SimpleNamespace(family=socket.AF_INET6 if ":" in address else socket.AF_INET, address=address)
                for address in addresses.split()
            ]
            for name, addresses in interfaces.items()
        }
        by_interface["eth0"].append(SimpleNamespace(family=socket.AF_PACKET, address="02:00:00:00:00:01"))
        monkeypatch.setattr(psutil, "net_if_addrs", lambda: by_interface)

    monkeypatch.setattr("rocinante.server.daemon.startup_probe.default_interface", lambda: "eth1")
    set_interfaces(lo="127.0.0.1 ::1 198.51.100.9", eth0="10.1.0.7 fd00::7", eth1="fe80::1%eth1 10.2.0.7 10.2.0.8")
    assert primary_addresses() == ["10.2.0.7", "fd00::7"]
    monkeypatch.setattr("rocinante.server.daemon.startup_probe.default_interface", lambda: "")
    assert primary_addresses() == ["10.1.0.7", "fd00::7"]
    set_interfaces(lo="127.0.0.1 198.51.100.9", eth0="fe80::1%eth0")
    assert primary_addresses() == ["198.51.100.9"]
