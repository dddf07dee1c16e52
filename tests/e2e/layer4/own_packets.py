"""Records the packets that gateways send themselves, as opposed to those that they forward."""

import json
from collections.abc import Iterable
from typing import Final

from tests.e2e.layer4.echo import TCP, Flow
from tests.e2e.layer4.sites import PORT, SERVICE, Gateway

_RULES: Final = """
table ip witness {
  set sent { typeof meta l4proto . ip saddr . th sport . ip daddr . th dport; flags dynamic; size 65536; }
  chain output {
    type filter hook output priority -500;
    meta l4proto { tcp, udp } add @sent { meta l4proto . ip saddr . th sport . ip daddr . th dport }
  }
}
"""


def record_own_packets(gateways: Iterable[Gateway]) -> None:
    """Starts the recording, which lasts until a gateway reloads its firewall."""
    for gateway in gateways:
        gateway.host.run("nft", "-f", "-", text=_RULES)


def list_disturbed(gateways: Iterable[Gateway], flows: Iterable[Flow]) -> list[Flow]:
    """Returns the IPv4 flows to whose client or backend one of the gateways has sent a packet."""
    sent: set[tuple[object, ...]] = set()
    for gateway in gateways:
        listing = json.loads(gateway.host.run("nft", "--json", "list set ip witness sent"))
        sent.update(tuple(element["concat"]) for element in listing["nftables"][-1]["set"].get("elem", ()))

    def is_disturbed(flow: Flow) -> bool:
        protocol = "tcp" if flow.kind == TCP else "udp"
        to_client = (protocol, SERVICE, PORT, flow.source, flow.port)
        to_backend = (protocol, flow.seen_as, int(flow.seen_port), flow.backend, PORT)
        return to_client in sent or to_backend in sent

    return list(filter(is_disturbed, flows))
