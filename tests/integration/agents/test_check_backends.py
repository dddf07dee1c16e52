"""Tests `rocinante agent check-backends` with real backends."""

import json
import socket

import pytest

from rocinante.cli.main import run
from tests.support.ca import CertificateAuthority
from tests.support.ports import free_port
from tests.support.protocol_backends import WebBackend

TCP = {"protocol": "tcp", "listen": "192.0.2.1:1883"}
UDP = {"protocol": "udp", "listen": "192.0.2.1:514"}


@pytest.fixture
def port():
    """A port that accepts connections and datagrams, and never responds."""
    address = "127.0.0.1", free_port()
    with socket.create_server(address), socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(address)
        yield address[1]


@pytest.fixture
def check(tmp_path, capsys):
    def check(service, *options):
        (path := tmp_path / "services.yaml").write_text(json.dumps({"services": {"app": service}}))
        return run(["agent", "check-backends", str(path), *options]), capsys.readouterr().out

    return check


@pytest.mark.parametrize("kind", ["default", "no check", "other port", "udp"])
def test_closed_port_is_found_whatever_the_service_checks(check, port, kind):
    service = {
        "default": {"cookie": "sid"},
        "no check": TCP | {"check": False},
        "other port": TCP | {"check": {"port": port}},
        "udp": UDP | {"check": False},
    }[kind]
    working, closed = f"127.0.0.1:{port}", f"127.0.0.1:{free_port()}"
    status, output = check(service | {"backends": [working, closed]}, "--output=json")
    (result,) = json.loads(output)["services"]
    assert status == 0
    assert result["reachable"] == [working]
    assert result["failed"] == {closed: "connection refused"}


def test_service_whose_check_fails_everywhere_exits_with_4(check, port):
    service = {"cookie": "sid", "check": {"path": "/health", "timeout": "200ms"}, "backends": [f"127.0.0.1:{port}"]}
    status, output = check(service)
    assert status == 4
    assert output == f"app: 0 of 1 backends are reachable\n  127.0.0.1:{port}: no response within 0.2 s\n"


def test_backend_is_not_reachable_without_the_ca(check, tmp_path, request):
    ca = CertificateAuthority(tmp_path / "ca")
    backend = WebBackend(tls=ca.files("app.test"))
    request.addfinalizer(backend.stop)
    tls = {"ca": str(ca.path), "serverName": "app.test"}
    service = {"cookie": "sid", "protocol": "https", "tls": tls, "backends": [backend.address]}
    assert check(service)[0] == 0
    ca.path.unlink()
    status, output = check(service)
    assert status == 4
    assert "cannot use tls.ca (no such file or directory)" in output


def test_invalid_file_exits_with_2(check):
    assert check(TCP) == (2, "")
