"""Sample and generated conntrack entries."""

from typing import Any

from hypothesis import strategies as st

from rocinante.agents.conntrack.entry import ICMP_ECHO_TYPES, PORT_PROTOCOLS, ConntrackEntry
from rocinante.flows import parse_address

NOW = 1_700_000_000_000
STATUS_ASSURED = 0x0E
"""Conntrack status bits: confirmed, seen reply, assured."""
IPV6_ADDRESSES = {
    "source": parse_address("2001:db8::7", ""),
    "destination": parse_address("2001:db8::9", ""),
    "reply_source": parse_address("2001:db8::9", ""),
    "reply_destination": parse_address("2001:db8::7", ""),
}
PROTOCOLS = st.sampled_from([1, 6, 17, 47, 50, 58, 136])


def entry(text: str = "192.0.2.7:41000 > 203.0.113.9:443", /, **fields: Any) -> ConntrackEntry:
    """Returns the conntrack entry of a TCP connection whose source is translated to 198.51.100.1."""
    (source, source_port), (destination, destination_port) = (endpoint.rsplit(":", 1) for endpoint in text.split(" > "))
    client, server, nat_address = (
        parse_address(address, "address") for address in (source, destination, "198.51.100.1")
    )
    client_port, server_port = int(source_port), int(destination_port)
    base = ConntrackEntry(
        client,
        server,
        client_port,
        server_port,
        server,
        nat_address,
        server_port,
        client_port,
        6,
        status=STATUS_ASSURED | 0x10,
        timeout_s=300,
    )
    return base._replace(tcp_state=3)._replace(**fields)


@st.composite
def entries(draw: st.DrawFn) -> ConntrackEntry:
    """Generates valid kernel conntrack entries."""
    width = draw(st.sampled_from([4, 16]))
    protocol = draw(PROTOCOLS)
    addresses = st.binary(min_size=width, max_size=width)
    ports = st.integers(0, 0xFFFF) if protocol in PORT_PROTOCOLS else st.just(0)
    source, destination = draw(addresses), draw(addresses)
    source_port, destination_port = draw(ports), draw(ports)
    if protocol in ICMP_ECHO_TYPES:
        source_port = draw(st.integers(0, 0xFFFF))
    return ConntrackEntry(
        source,
        destination,
        source_port,
        destination_port,
        destination,
        source,
        destination_port if protocol in PORT_PROTOCOLS else source_port,
        source_port if protocol in PORT_PROTOCOLS else 0,
        protocol,
        zone=draw(st.integers(0, 0xFFFF)),
        status=draw(st.sampled_from([8, 10, 14])),
        timeout_s=draw(st.integers(1, 2**31)),
        mark=draw(st.integers(0, 2**32 - 1)),
        tcp_state=draw(st.integers(0, 9)) if protocol == 6 else 0xFF,
        icmp_type=ICMP_ECHO_TYPES.get(protocol, 0),
    )
