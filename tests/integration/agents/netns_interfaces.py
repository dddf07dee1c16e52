"""Tests of live capture on interfaces that see the same packets. `test_interfaces.py` runs them in a network
namespace."""

import socket
import subprocess
from contextlib import closing

import pytest

from rocinante.agents.sniffer.capture import LiveCapture
from rocinante.agents.sniffer.packet import CapturedPacket

PACKET_COUNT = 10


@pytest.mark.parametrize(
    ("setup", "interfaces"),
    [
        ("link add br0 type bridge\nlink add p0 type veth peer name p1\nlink set p0 master br0", ["br0", "p0"]),
        ("link add br0 type veth peer name p1", ["br0", "p1"]),
        ("link add br0 type veth peer name p1", ["br0"]),
    ],
    ids=["bridge and its port", "both ends of a veth pair", "one interface"],
)
def test_each_packet_is_counted_once(setup: str, interfaces: list[str]) -> None:
    names = {word for line in setup.splitlines() for word in line.split() if word in ("br0", "p0", "p1")}
    batch = [
        *setup.splitlines(),
        *(f"link set {name} up" for name in sorted(names)),
        "address add 192.0.2.1/24 dev br0",
    ]
    batch.append("neigh add 192.0.2.9 lladdr 02:00:00:00:00:09 dev br0")
    subprocess.run(["ip", "-batch", "-"], input="\n".join(batch), text=True, check=True)
    captured: list[CapturedPacket] = []
    try:
        with (
            closing(LiveCapture(interfaces, snaplen=128, expression="udp port 53")) as capture,
            socket.socket(type=socket.SOCK_DGRAM) as sender,
        ):
            for _ in range(PACKET_COUNT):
                sender.sendto(bytes(100), ("192.0.2.9", 53))
            while capture.read(lambda packet, _: captured.append(packet), 0.3):
                pass
    finally:
        for name in names - {"p1"}:
            subprocess.run(["ip", "link", "del", name], check=False)
    assert len(captured) == PACKET_COUNT
