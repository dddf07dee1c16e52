"""Tests the probe server that holds the REST port during startup, and the handover of its sockets to the REST
server."""

from __future__ import annotations

import http.client
import json
import socket
from types import SimpleNamespace

import psutil
import pytest

from rocinante.server.api.rest import RestServer
from rocinante.server.daemon.startup_probe import EarlyRest, main_addresses
from tests.support.local_node import LocalNode
from tests.support.ports import free_ports

HOST = "127.0.0.1"


@pytest.fixture
def port() -> int:
    return free_ports(1)[0]


def test_who_sends_much_hears_that_the_node_is_not_ready(port: int) -> None:
    """Without a response, the client would not know whether its write was applied."""
    with EarlyRest(port, None, "the node is starting", (HOST,)) as early:
        early.open()
        asking = http.client.HTTPConnection(HOST, port, timeout=60)
        asking.request("PUT", "/v1/kv/k", body=bytes(8 << 20))
        answer = asking.getresponse()
        assert (answer.status, json.load(answer)["error"]["code"]) == (503, "UNAVAILABLE")
        asking.close()


def test_rest_answers_who_came_when_it_took_the_port(port: int) -> None:
    hosts = (HOST, "127.0.0.2")
    with LocalNode() as node, EarlyRest(port, None, "the node is starting", hosts) as early:
        early.open()
        before = http.client.HTTPConnection(HOST, port, timeout=60)
        before.connect()
        before.request("GET", "/readyz?before")
        given = early.give()
        assert before.getresponse().status == 503
        before.close()
        waiting = [socket.create_connection((host, port), timeout=60) for host in hosts]
        for each in waiting:
            each.sendall(b"GET /readyz HTTP/1.0\r\n\r\n")
        rest = RestServer(node, host=hosts, port=port, threads=4)
        rest.start(given)
        assert [each.recv(12) for each in waiting] == [b"HTTP/1.0 200"] * 2
        for each in waiting:
            each.close()
        rest.stop()


def test_a_port_that_is_taken_at_one_address_is_not_handed_over(port: int) -> None:
    """The REST server then reports the error."""
    with socket.create_server(("127.0.0.2", port)), EarlyRest(port, None, hosts=(HOST, "127.0.0.2")) as early:
        early.open()
        assert early.give() == []
        socket.create_server((HOST, port)).close()


def test_a_hosts_main_address_is_the_first_of_the_interface_with_the_default_route(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def has(**interfaces: str) -> None:
        found = {
            name: [
                SimpleNamespace(family=socket.AF_INET6 if ":" in each else socket.AF_INET, address=each)
                for each in addresses.split()
            ]
            for name, addresses in interfaces.items()
        }
        found["eth0"].append(SimpleNamespace(family=socket.AF_PACKET, address="02:00:00:00:00:01"))
        monkeypatch.setattr(psutil, "net_if_addrs", lambda: found)

    monkeypatch.setattr("rocinante.server.daemon.startup_probe.default_interface", lambda: "eth1")
    has(lo="127.0.0.1 ::1 198.51.100.9", eth0="10.1.0.7 fd00::7", eth1="fe80::1%eth1 10.2.0.7 10.2.0.8")
    assert main_addresses() == ["10.2.0.7", "fd00::7"]
    monkeypatch.setattr("rocinante.server.daemon.startup_probe.default_interface", lambda: "")
    assert main_addresses() == ["10.1.0.7", "fd00::7"]
    has(lo="127.0.0.1 198.51.100.9", eth0="fe80::1%eth0")
    assert main_addresses() == ["198.51.100.9"]
