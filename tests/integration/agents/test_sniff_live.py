"""Tests of live capture on the loopback interface with real connections. They require CAP_NET_RAW."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest

from rocinante.agents.sniffer.capture import LiveCapture
from rocinante.agents.sniffer.packet import CapturedPacket
from tests.integration.agents.sniffer_process import FlowServer, SnifferProcess, run_sniffer
from tests.support.ports import free_port

pytestmark = pytest.mark.root


@contextlib.contextmanager
def sniff_loopback(served: FlowServer, *extra_args: str) -> Iterator[SnifferProcess]:
    with SnifferProcess("-i", "lo", "-c", served.endpoint, "--flush-ms", "50", *extra_args) as sniffer:
        sniffer.wait_line("capturing from lo")
        yield sniffer
        status, _, errors = sniffer.end(signal.SIGTERM)
        assert status == 0, errors


def tcp_exchange(family: int, host: str, port: int) -> tuple[socket.socket, socket.socket, int]:
    with socket.create_server((host, port), family=family) as listener:
        client = socket.create_connection((host, port))
        server, _ = listener.accept()
    client.sendall(b"question")
    server.recv(100)
    server.sendall(b"answer")
    client.recv(100)
    return client, server, client.getsockname()[1]


@pytest.mark.parametrize(("family", "host"), [(socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")])
def test_tcp_connection_is_tracked_until_close(flow_server: FlowServer, family: int, host: str) -> None:
    port = free_port(host)
    host_text = f"[{host}]" if ":" in host else host
    with sniff_loopback(flow_server, "--filter", f"tcp port {port}"):
        client, server, client_port = tcp_exchange(family, host, port)
        name = f"tcp {host_text}:{client_port} > {host_text}:{port}"
        flow_server.wait_for(lambda texts: [text.split()[-2] for text in texts] == ["ESTABLISHED"])
        client.close()
        server.close()
        (text,) = flow_server.wait_for(lambda texts: texts != [] and "TIME_WAIT" in texts[0])
    assert text.startswith(f"{name} TIME_WAIT ")
    # Each packet appears twice on the loopback interface but is counted once: SYN, ACK, data, ACK, FIN, ACK. Some of
    # these may be combined.
    (record,) = flow_server.flows()
    assert 5 <= record.packets_original <= 6
    assert 4 <= record.packets_reply <= 5


def test_cluster_connection_is_excluded_unless_requested(flow_server: FlowServer) -> None:
    cluster_port = flow_server.endpoint.rpartition(":")[2]
    port = free_port()
    with sniff_loopback(flow_server, "--filter", f"tcp port {cluster_port} or tcp port {port}"):
        for connection in tcp_exchange(socket.AF_INET, "127.0.0.1", port)[:2]:
            connection.close()
        flow_server.wait_for(lambda texts: any(f":{port} " in text for text in texts))
    assert not [text for text in flow_server.format_flows() if f":{cluster_port} " in text]
    with sniff_loopback(flow_server, "--filter", f"tcp port {cluster_port}", "--include-own"):
        flow_server.wait_for(lambda texts: any(f"127.0.0.1:{cluster_port} " in text for text in texts))


SENDER_SCRIPT = """
import socket, sys, time
to = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
for _ in range(int(sys.argv[2])):
    to.sendto(b"x", ("127.0.0.1", int(sys.argv[1])))
    time.sleep(0.00005)
"""


def test_changing_exclusions_loses_no_packets() -> None:
    port, sent, captured = free_port(), 4_000, 0
    excluded = [(bytes((127, 0, 0, 1)), 1), (bytes((127, 0, 0, 1)), 2)]

    def count(_packet: CapturedPacket, _time_ms: int) -> None:
        nonlocal captured
        captured += 1

    with contextlib.closing(LiveCapture(["lo"], snaplen=128, expression=f"udp port {port}")) as capture:
        with subprocess.Popen([sys.executable, "-c", SENDER_SCRIPT, str(port), str(sent)]) as sender:
            while sender.poll() is None:
                capture.read(count, 0.01)
                capture.exclude_endpoints(excluded[:1])
                capture.exclude_endpoints(excluded)
        while capture.read(count, 0.1):
            pass
    assert captured == sent


def test_excluded_endpoints_are_filtered_in_kernel() -> None:
    with contextlib.ExitStack() as stack:
        ports = [free_port(), free_port()]
        filter_ = " or ".join(f"tcp port {port}" for port in ports)
        capture = stack.enter_context(contextlib.closing(LiveCapture(["lo"], snaplen=128, expression=filter_)))
        capture.exclude_endpoints([(bytes((127, 0, 0, 1)), ports[0])])
        seen: set[int] = set()
        for port in ports:
            for connection in tcp_exchange(socket.AF_INET, "127.0.0.1", port)[:2]:
                connection.close()
        while capture.read(lambda packet, _: seen.update((packet.source_port, packet.destination_port)), 0.1):
            pass
    assert ports[0] not in seen
    assert ports[1] in seen


def test_unknown_interface_reports_error() -> None:
    status, _, errors = run_sniffer("-i", "nothing0")
    assert status == 1
    assert "--interface nothing0: no such interface" in errors


def test_missing_capability_prints_one_line_hint() -> None:
    drop_capabilities = ("setpriv", "--bounding-set=-net_raw,-net_admin", "--inh-caps=-net_raw,-net_admin")
    if os.spawnlp(os.P_WAIT, drop_capabilities[0], *drop_capabilities, "true"):
        pytest.skip("setpriv cannot drop capabilities in this environment")
    status, _, errors = run_sniffer("-i", "lo", prefix=drop_capabilities)
    assert status == 1
    assert len(errors.splitlines()) == 1
    assert "packet capture requires CAP_NET_RAW: run as root" in errors
