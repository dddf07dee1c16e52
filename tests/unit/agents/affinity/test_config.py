"""Tests the services file and the options of the affinity agent."""

from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.agents.affinity.agent import AffinityAgent, AffinityAgentOptions
from rocinante.agents.errors import AgentError
from rocinante.agents.services.config import load_services
from rocinante.backends.settings import SYSTEM_CA_BUNDLE, TCP_CHECK, BackendTls, Protocol, Removal
from rocinante.client import Client
from rocinante.errors import ConfigError
from tests.support.ports import refused_endpoint


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("", (0, Removal.MOVE, 0)),
        ("moveAfter: 0, removal: move", (0, Removal.MOVE, 0)),
        ("moveAfter: 1m30s, removal: Drain, check: {port: 9000}", (90, Removal.DRAIN, 9000)),
    ],
)
def test_service_chooses_when_sessions_move(tmp_path: Path, settings: str, expected: tuple) -> None:
    (tmp_path / "services.yaml").write_text(f"services:\n  web: {{backends: ['10.0.0.5:80'], {settings}}}\n")
    service = load_services(tmp_path / "services.yaml")["web"]
    assert (service.move_after_s, service.removal, service.check.port) == expected


@pytest.mark.parametrize(
    ("service", "cause"),
    [
        ("", "expected a mapping"),
        ("{}", "backends: missing"),
        ("{backends: ['web1;x:80']}", "an IP address and a port"),
        ("{backends: ['10.0.0.256:80']}", "an IP address and a port"),
        ("{backends: ['web1:0']}", "an IP address and a port"),
        ("{issued: true, header: a}", "cannot be combined with issued"),
        ("{cookie: a, issued: true, learned: true}", "cannot be combined with learned"),
        ("{mirror: sometimes}", "true or false"),
        ("{cookie: a, cookieAttributes: Secure}", "requires an issued"),
        ('{cookie: a, issued: true, cookieAttributes: "a\\r\\nb"}', "expected attributes"),
        ("{check: {path: health}}", "such as /health"),
        ("{check: {status: 200}}", "requires path"),
        ("{check: {path: /, status: 300-200}}", "a range such as"),
        ("{check: {drainStatus: 404}}", "requires path"),
        ("{check: {path: /, drainStatus: 204}}", "204 also passes"),
        ("{check: {path: /, status: [200, 401-404], drainStatus: [404, 503]}}", "404 also passes"),
        ("{check: {path: /, drainStatus: gone}}", "a status such as"),
        ("{check: {interval: 1ms}}", "from 100ms"),
        ("{check: {port: 65536}}", "from 1 to 65535"),
        ("{moveAfter: 2h}", "from 0s to 1h"),
        ("{moveAfter: -1}", "from 0s to 1h"),
        ("{moveAfter: nan}", "from 0s to 1h"),
        ("{removal: keep}", "expected move or drain"),
        ("{backends: [10.0.0.5]}", "an IP address and a port"),
        ("{backends: [{weight: 2}]}", "an IP address and a port"),
        ("{backends: [[]]}", "got a list"),
        ("{backends: ['10.0.0.5:80', '[::ffff:10.0.0.5]:80']}", "listed twice"),
        ("{backends: [{address: '10.0.0.5:80', weight: 0}]}", "from 1 to 1000"),
        ("{backends: [{address: '10.0.0.5:80', drain: true}]}", "did you mean draining"),
        ("{backends: ['https://app:443']}", "not a URL.*protocol to https"),
        ("{backends: ['GRPC://10.0.0.5:50051']}", "not a URL.*protocol to grpc"),
        ("{backends: ['unix:/run/app.sock']}", "Unix sockets are not supported"),
        ("{backends: [{address: /run/app.sock}]}", "Unix sockets are not supported"),
        ("{backends: ['fcgi://10.0.0.5:9000']}", "FastCGI is not supported"),
        ("{backends: [[2001:db8::5]:8000]}", "IPv6 address and its port in quotes"),
        ("{protocol: FastCGI}", "FastCGI is not supported"),
        ("{protocol: 'unix:'}", "Unix sockets are not supported"),
        ("{protocol: 'https://'}", "write https"),
        ("{protocol: http2}", "write h2 or h2c"),
        ("{protocol: smtp}", "one of http, https"),
        ("{protocol: https, backends: ['10.0.0.5:443']}", "requires tls.serverName"),
        ("{protocol: h2, backends: ['a.test:443', 'b.test:443']}", "requires tls.serverName"),
        ("{protocol: https, tls: {serverName: 10.0.0.5}}", "a DNS name"),
        ("{protocol: https, tls: {serverName: '*.app.test'}}", "a DNS name"),
        ("{protocol: https, tls: {ca: ca.pem}}", "an absolute path"),
        ("{protocol: https, tls: {ca: '/ca.pem; root /'}}", "an absolute path"),
        ("{protocol: https, tls: {verify: false}}", "unknown key"),
        ("{protocol: grpc, tls: {ca: /ca.pem}}", "requires the protocol https"),
        ("{protocol: grpc, check: {path: /}}", "set check.protocol"),
        ("{check: {protocol: https}}", "requires a service with TLS"),
        ("{ttl: 10ms}", "ttl: expected a duration"),
        ("{cookie: a, header: b}", "cannot be combined"),
        ("{cookie: a=b}", "the name of a cookie"),
        ("{}\n  " + "a" * 64 + ": {}", "at most 63"),
    ],
)
def test_invalid_service_is_rejected_with_its_line(tmp_path: Path, service: str, cause: str) -> None:
    (tmp_path / "services.yaml").write_text(f"services:\n  web: {service}\n")
    with pytest.raises(ConfigError, match=rf"services.yaml:\d: services\..*{cause}"):
        load_services(tmp_path / "services.yaml")


def load(directory: Path, text: str) -> dict:
    (directory / "services.yaml").write_text(text)
    return load_services(directory / "services.yaml")


def test_check_follows_the_protocol_unless_it_has_its_own(tmp_path: Path) -> None:
    services = load(
        tmp_path,
        """services:
        plain: {backends: ['10.0.0.5:80'], protocol: http}
        named: {backends: ['App.test.:443', 'app.test:444'], protocol: HTTPS}
        rpc: &rpc {backends: ['10.0.0.5:80'], protocol: grpcs, tls: {ca: /ca.pem, serverName: rpc.test}}
        apart: {<<: *rpc, check: {protocol: http, port: 81}}
        """,
    )
    assert services["plain"].check == TCP_CHECK
    assert services["named"].tls == services["named"].check.tls == BackendTls(SYSTEM_CA_BUNDLE, "app.test")
    check = services["rpc"].check
    assert (check.protocol, check.tls) == (Protocol.GRPCS, BackendTls(Path("/ca.pem"), "rpc.test"))
    assert (check.timeout_s, check.fall) == (3, 3)
    assert services["apart"].check == replace(TCP_CHECK, port=81)


@pytest.mark.parametrize(
    ("settings", "cookie"),
    [("", b"route_web"), ("issued: true", b"route_web"), ("header: X-Affinity-Key", b""), ("learned: true", b"")],
)
def test_service_without_a_key_gets_an_issued_cookie(tmp_path: Path, settings: str, cookie: bytes) -> None:
    service = load(tmp_path, f"services:\n  web: {{backends: ['10.0.0.5:80'], {settings}}}\n")["web"]
    assert service.cookie == cookie
    assert service.is_issued == bool(cookie)


def test_extension_keys_can_hold_anchors(tmp_path: Path) -> None:
    text = "x-common: &common {ttl: 5m}\nservices:\n  web: {<<: *common, backends: ['[2001:db8::5]:8000']}\n"
    assert load(tmp_path, text)["web"].ttl_s == 300
    with pytest.raises(ConfigError, match="common: unknown key, expected one of services, x-NAME"):
        load(tmp_path, text.removeprefix("x-"))


@pytest.mark.parametrize("item", ["[2001:db8::5]:8000", "address: [::1]:80", "{address: [::ffff:10.0.0.5]:80}"])
def test_unquoted_ipv6_backend_is_explained(tmp_path: Path, item: str) -> None:
    with pytest.raises(ConfigError, match=r"services.yaml:4: .*IPv6 address and its port in quotes"):
        load(tmp_path, f"services:\n  web:\n    backends:\n      - {item}\n")


def test_agent_refuses_address_that_other_hosts_reach(tmp_path: Path) -> None:
    with refused_endpoint() as endpoint, Client([endpoint]) as client, pytest.raises(AgentError, match="loopback"):
        AffinityAgent(client, AffinityAgentOptions(tmp_path, ("0.0.0.0:8082",)), print)
