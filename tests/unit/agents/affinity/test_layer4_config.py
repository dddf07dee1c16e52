"""Tests the settings of TCP and UDP services."""

from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.agents.services.config import load_services
from rocinante.backends.settings import TCP_CHECK, Protocol, ServiceConfig
from rocinante.errors import ConfigError

TCP = "protocol: tcp, listen: '192.0.2.1:500'"
UDP = "protocol: udp, listen: '192.0.2.1:500'"


def write(directory: Path, *services: str) -> Path:
    lines = (f"  s{index}: {{<<: *base, {settings}}}\n" for index, settings in enumerate(services))
    path = directory / "services.yaml"
    path.write_text("x-base: &base {backends: ['10.0.0.5:500']}\nservices:\n" + "".join(lines))
    return path


def load(directory: Path, settings: str) -> ServiceConfig:
    return load_services(write(directory, settings))["s0"]


def test_frontends_have_each_extra_port_on_each_listen_host(tmp_path: Path) -> None:
    listen = "['192.0.2.1:500', '192.0.2.1:501', '[2001:db8::1]:500']"
    service = load(tmp_path, f"protocol: TCP, listen: {listen}, extraPorts: [4500], proxyProtocol: true")
    assert [(str(item.address), item.is_extra) for item in service.frontends] == [
        ("192.0.2.1:500", False),
        ("192.0.2.1:501", False),
        ("[2001:db8::1]:500", False),
        ("192.0.2.1:4500", True),
        ("[2001:db8::1]:4500", True),
    ]
    assert service.has_proxy_protocol


UDP_CHECK = replace(TCP_CHECK, protocol=Protocol.UDP, fall=3)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (TCP, TCP_CHECK),
        (f"{TCP}, check: {{path: /up}}", replace(TCP_CHECK, path="/up", timeout_s=3, fall=3)),
        (f"{UDP}, check: false", None),
        (f"{UDP}, check: {{port: 22}}", replace(TCP_CHECK, port=22)),
        (f"{UDP}, check: {{port: 80, path: /up}}", replace(TCP_CHECK, port=80, path="/up", timeout_s=3, fall=3)),
        (f'{UDP}, check: {{send: "ping\\n", expect: pong}}', replace(UDP_CHECK, send=b"ping\n", expect=b"pong")),
        (f"{UDP}, check: {{send: {{hex: 0001 00ff}}, port: 7}}", replace(UDP_CHECK, send=b"\0\1\0\xff", port=7)),
        ("protocol: grpc, check: {protocol: tcp}", TCP_CHECK),
    ],
)
def test_check_takes_its_protocol_from_its_settings(tmp_path: Path, settings: str, expected: object) -> None:
    assert load(tmp_path, settings).check == expected


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ("protocol: tcp", "listen: missing"),
        ("listen: '192.0.2.1:80'", "listen: requires the protocol tcp or udp"),
        ("protocol: h2c, extraPorts: [81]", "extraPorts: requires the protocol tcp or udp"),
        ("proxyProtocol: true", "proxyProtocol: requires the protocol tcp or udp"),
        ("protocol: tpc, listen: '192.0.2.1:80'", "protocol: expected one of"),
        *((f"{TCP}, {key}: a", f"{key}: requires HTTP") for key in ("cookie", "header", "issued", "learned")),
        (f"{TCP}, tls: {{ca: /ca.pem}}", "tls: requires the protocol https"),
        *((f"protocol: tcp, listen: {text}", "an IP address and a port") for text in ("80", "lb:80", "192.0.2.1")),
        ("protocol: tcp, listen: '192.0.2.1:0'", "an IP address and a port"),
        ("protocol: tcp, listen: [[2001:db8::1]:80]", "in quotes"),
        ("protocol: tcp, listen: []", "expected 1 to 16"),
        ("protocol: tcp, listen: '224.0.0.1:80'", "unicast"),
        ("protocol: tcp, listen: ['192.0.2.1:80', '[::ffff:192.0.2.1]:80']", "listed twice"),
        ("protocol: tcp, listen: ['0.0.0.0:80', '192.0.2.1:80']", "overlaps with 0.0.0.0:80"),
        (f"{TCP}, extraPorts: [0]", "a port from 1"),
        (f"{TCP}, extraPorts: [81, 81]", "81 is listed twice"),
        (f"{TCP}, extraPorts: 500", "already the port"),
        (f"{TCP}, extraPorts: 81, backends: ['10.0.0.5:1', '10.0.0.5:2']", "one backend per host"),
        (f"{TCP}, proxyProtocol: true, check: {{path: /}}", "requires check.port"),
        (UDP, "needs check.send"),
        (f"{UDP}, check: true", "needs check.send"),
        (f"{UDP}, check: {{interval: 2s}}", "needs check.send"),
        (f"{UDP}, check: {{path: /}}", "needs check.send"),
        (f"{UDP}, check: {{protocol: udp, port: 7}}", "needs check.send"),
        (f"{UDP}, check: {{port: 7, expect: a}}", "requires send"),
        (f"{UDP}, check: {{send: a, path: /}}", "requires an HTTP check"),
        (f"{UDP}, check: {{send: ''}}", "expected text"),
        (f"{UDP}, check: {{send: {{}}}}", "hex: missing"),
        (f"{UDP}, check: {{send: {{hex: abc}}}}", "pairs of hexadecimal"),
        (f"{UDP}, check: {{send: {'a' * 1201}}}", "at most 1200 bytes"),
        (f"{TCP}, check: {{send: a}}", "requires a udp check"),
        (f"{TCP}, check: {{protocol: udp, send: a}}", "requires a service with the protocol udp"),
    ],
)
def test_invalid_setting_gets_one_message(tmp_path: Path, settings: str, cause: str) -> None:
    with pytest.raises(ConfigError, match=rf"services.yaml:\d: services\.s0.*{cause}") as raised:
        load(tmp_path, settings)
    assert len(raised.value.problems) == 1


@pytest.mark.parametrize("other", ["'192.0.2.1:500'", "'0.0.0.0:500'", "'192.0.2.1:80', extraPorts: [500]"])
def test_services_cannot_share_a_frontend(tmp_path: Path, other: str) -> None:
    with pytest.raises(ConfigError, match=r"services\.s1\..*:500 is already used by the service s0"):
        load_services(write(tmp_path, TCP, f"protocol: tcp, listen: {other}"))


def test_services_can_share_a_port_in_another_protocol_or_family(tmp_path: Path) -> None:
    path = write(tmp_path, TCP, f"{UDP}, check: false", "protocol: tcp, listen: '[::]:500'")
    assert len(load_services(path)) == 3


def test_unsupported_service_is_rejected_with_its_line(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"services.yaml:4: services\.s1: no tcp"):
        load_services(write(tmp_path, "ttl: 1h", TCP), lambda config: "no tcp" if config.listen else "")


@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.parametrize(
    ("text", "payload"),
    [
        (r'"\xff\xFFgetstatus\n"', b"\xff\xffgetstatus\n"),
        ("!!binary //8A", b"\xff\xff\0"),
        (r'"é\u00e9\x41"', "ééA".encode()),
        (r'"\\xff"', rb"\xff"),
        (r"'\xff'", rb"\xff"),
    ],
)
def test_check_sends_the_bytes_that_the_file_spells(tmp_path: Path, text: str, payload: bytes, line_end: str) -> None:
    path = write(tmp_path, f"{UDP}, check: {{send: {text}, expect: {text}}}")
    path.write_text("# ééé\n" * 9 + path.read_text(), encoding="utf-8-sig", newline=line_end)
    check = load_services(path)["s0"].check
    assert check.send == check.expect == payload


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        (rf'{UDP}, check: {{send: "é\xff"}}', "use a mapping with hex"),
        (f"{UDP}, check: {{send: !!binary a}}", "expected Base64"),
        (f"{TCP}, balance: random", "expected client or connection"),
        (f"{TCP}, balance: Connection, extraPorts: [4500]", "to different backends"),
        ("balance: connection", "balance"),
    ],
)
def test_ambiguous_payload_and_unusable_balance_are_refused(tmp_path: Path, settings: str, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        load(tmp_path, settings)
