"""Sends requests through this host's proxy."""

from __future__ import annotations

import http.client
import ipaddress
import re
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from .affinity_agent import read_metrics
from .files import Files, read_file
from .host import POLL_INTERVAL_S, HostProblem, Json, wait_until
from .proxy_files import select_paths
from .sockets import connect, send_get, split_address

PROBE_RETRY_S = 5.0
"""How long a failed probe is repeated. It is short, because users' requests fail too."""
TCP_SILENCE_S: Final = 1.0


class Probe(NamedTuple):
    """A request through this host's proxy."""

    name: str
    kind: str
    """`url` for a page of the site. For a listener in the generated files, `http`, `grpc`, `tcp` or `udp`."""
    address: str


def is_local(address: str) -> bool:
    """Returns whether this host has the IP address now. A standby can bind a virtual address that it does not have."""
    if "/" in address or ipaddress.ip_address(host := split_address(address)[0]).is_loopback:
        return True
    with suppress(OSError), socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.connect((host, 1))  # only selects a route
        return ipaddress.ip_address(udp.getsockname()[0]) == ipaddress.ip_address(host)
    return False


def format_target(host: str, port: int | str) -> str:
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_probe_url(url: str) -> Probe:
    """A host name is not resolved, because it can lead to another proxy."""
    try:
        parts = urlsplit(url)
        port = parts.port or {"http": 80, "https": 443}[parts.scheme]
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError
    except (KeyError, ValueError):
        raise HostProblem(f"the probe {url} is not a valid http or https URL") from None
    with suppress(ValueError):
        return Probe(url, "url", format_target(str(ipaddress.ip_address(parts.hostname)), port))
    return Probe(url, "url", f"127.0.0.1:{port}")


def list_probes(settings: Json, planned: Files | None = None) -> list[Probe]:
    """Returns the site's URLs, and the listeners in the planned files, or else in those that exist now."""
    probes = [parse_probe_url(url) for url in settings["probe"]]
    for part, path in select_paths(settings).items():
        text = (planned.get(path) if planned else read_file(path)) or ""
        if part == "upstreams":
            for name, address, flags in re.findall(r"(?ms)^# The service (\S+)$.*?^    listen (\S+)([^;]*);", text):
                probes.append(Probe(f"the service {name}", "grpc" if "http2" in flags else "http", address))
        elif part == "stream":  # the internal listeners have no such line, or other flags
            for server in re.findall(r"(?ms)^server \{\n(.*?)^\}", text):
                for address, udp in re.findall(r"listen (\S+)( udp reuseport)?;", server * ("allow all" not in server)):
                    kind = "udp" if udp else "tcp"
                    probes.append(Probe(f"{kind} {address}", kind, format_target(*split_address(address))))
        elif part == "envoy":
            for host, port in re.findall(r'(?m)^    address: .*address: "(.+)", port_value: (\d+)', text):
                probes.append(Probe(f"tcp {host}:{port}", "tcp", format_target(host, port)))
    return probes


def send_http_probe(probe: Probe) -> str:
    url = urlsplit(probe.name if probe.kind == "url" else "http://localhost/")
    connection = connect(probe.address)
    if url.scheme == "https":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE  # the peer is this host, and gets no secret
        connection = context.wrap_socket(connection, server_hostname=url.hostname)
    status, _ = send_get(connection, url.netloc, (url.path or "/") + f"?{url.query}" * bool(url.query))
    # An application may reject the request for localhost in any way, but these statuses come from the proxy.
    has_failed = status >= 400 if probe.kind == "url" else status in (502, 503, 504)
    return f"the status is {status}" * has_failed


def send_grpc_probe(probe: Probe) -> str:
    """Calls the health service. gRPC has the status 200 even if the backend lacks that service."""

    def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
        return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload

    fields = {":method": "POST", ":scheme": "http", ":path": "/grpc.health.v1.Health/Check", ":authority": "localhost"}
    fields |= {"content-type": "application/grpc", "te": "trailers"}
    block = "".join(f"\0{chr(len(name))}{name}{chr(len(value))}{value}" for name, value in fields.items()).encode()
    with connect(probe.address) as connection, connection.makefile("rb") as stream:
        settings, headers, data = frame(4, 0, 0, b""), frame(1, 4, 1, block), frame(0, 1, 1, bytes(5))
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings + headers + data)
        while len(header := stream.read(9)) == 9 and header[3] not in (3, 7):  # until RST_STREAM or GOAWAY
            payload = stream.read(int.from_bytes(header[:3], "big"))
            if header[3] == 1:  # in HPACK, 0x88 is the status 200
                return "" if payload.startswith(b"\x88") else "the status is not 200"
    return "the proxy closed the call"


def send_layer4_probe(probe: Probe, has_called_agent: Callable[[], bool]) -> str:
    """The protocol is unknown, so a connection only has to stay open, and a datagram only has to cause a lookup."""
    family = socket.AF_INET6 if probe.address.startswith("[") else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) if probe.kind == "udp" else connect(probe.address) as connection:
        if probe.kind == "udp":
            connection.sendto(b"\n", split_address(probe.address))
        wait_until(has_called_agent, PROBE_RETRY_S)
        connection.settimeout(TCP_SILENCE_S)
        with suppress(TimeoutError):
            if probe.kind == "tcp" and not connection.recv(1):
                return "the proxy closed the connection"
    return ""


def send_probe(probe: Probe) -> tuple[str, bool]:
    """Returns why the request failed or "", and whether the agent was called during it."""
    requests = read_metrics().get("requests_total", 0)

    def has_called_agent() -> bool:
        return read_metrics().get("requests_total", 0) > requests

    try:
        if probe.kind in ("tcp", "udp"):
            error = send_layer4_probe(probe, has_called_agent)
        else:
            error = send_grpc_probe(probe) if probe.kind == "grpc" else send_http_probe(probe)
    except (OSError, http.client.HTTPException) as exception:
        error = str(exception)
    is_called = has_called_agent()
    return error or ("" if is_called else "the proxy did not call the agent"), is_called


def check_probes(settings: Json, worked: list[str]) -> list[str]:
    """Raises HostProblem if a request fails, and returns warnings. An application that was already down is no fault of
    the change, provided that the proxy has called the agent. `worked` names the probes that passed before it."""
    warnings = []
    for probe in list_probes(settings):
        if not is_local(probe.address):
            warnings.append(f"{probe.name} was not tested, because this host does not have the address")
            continue
        deadline_s = time.monotonic() + PROBE_RETRY_S
        while (result := send_probe(probe))[0] and time.monotonic() < deadline_s:
            time.sleep(POLL_INTERVAL_S)
        error, is_called = result
        if error:
            metrics = read_metrics()
            may_be_down = probe.kind != "url" or metrics.get("backends_up", 0) < metrics.get("backends", 0)
            message = f"a request through {settings['proxy']} for {probe.name} failed: {error}"
            if probe.name in worked or not (is_called and may_be_down):
                raise HostProblem(message)
            warnings.append(f"{message}. The proxy reaches the agent, so check the backends")
    return warnings
