"""Loads each example of a gateway's firewall on a host that already has connections."""

import re
import sys
from typing import Final

import pytest

from rocinante.tools.netns.network import NamespaceNetwork
from tests.support.tools import ROOT, requires

pytestmark = [pytest.mark.root, requires("ip", "nft")]

FILES: Final = (
    "ansible/examples/nftables.conf",
    "ansible/extensions/molecule/upgrade/converge.yml",
    "docs/examples/gateway/nat.nft",
    "rocinante/tools/netns/gateway.py",
)
SCENARIO: Final = """
import select, socket, subprocess, sys
TCP_REPAIR = 19
listener = socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)

def connect(host):
    client = socket.create_connection((host, listener.getsockname()[1]), 5)
    return client, listener.accept()[0]

def arrives(sender, receiver):
    sender.send(b"x")
    return bool(select.select([receiver], [], [], 5)[0])

pairs = [(connect(host), connect(host)) for host in ("127.0.0.1", "::1")]
subprocess.run(["sysctl", "-qw", "net.netfilter.nf_conntrack_tcp_loose=0"], check=True)
subprocess.run(["nft", "-f", "-"], check=True)
for (client, server), (stray, forgotten) in pairs:
    forgotten.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)  # it now closes without a packet
    forgotten.close()
    stray.send(b"x")
    print("works" if arrives(client, server) and arrives(server, client) else "frozen")
    print("reset" if select.select([stray], [], [], 0)[0] else "dropped")
"""


@pytest.mark.parametrize("file", FILES)
def test_firewall_keeps_older_connections_of_the_host_and_drops_stray_packets(file: str) -> None:
    rules = re.search(r"^( *)table inet gateway \{\n.*?^\1\}\n", (ROOT / file).read_text(), re.M | re.S)
    assert rules is not None
    with NamespaceNetwork() as network:
        output = network.add_host("gateway").run(sys.executable, "-c", SCENARIO, text=rules[0])
    assert output.split() == ["works", "dropped"] * 2
