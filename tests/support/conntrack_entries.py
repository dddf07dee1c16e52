"""Sample and generated conntrack entries."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st

from rocinante.agents.conntrack.entry import ICMP, PORTS, Entry
from rocinante.flows import parse_address

NOW = 1_700_000_000_000
OPEN = 0x0E
"""Conntrack status bits: confirmed, seen reply, assured."""
V6 = {
    "source": parse_address("2001:db8::7", ""),
    "destination": parse_address("2001:db8::9", ""),
    "reply_source": parse_address("2001:db8::9", ""),
    "reply_destination": parse_address("2001:db8::7", ""),
}
PROTOCOLS = st.sampled_from([1, 6, 17, 47, 50, 58, 136])


def entry(text: str = "192.0.2.7:41000 > 203.0.113.9:443", /, **fields: Any) -> Entry:
    """Returns the conntrack entry of a TCP connection whose source is translated to 198.51.100.1."""
    (source, source_port), (destination, destination_port) = (end.rsplit(":", 1) for end in text.split(" > "))
    user, server, outside = (parse_address(each, "address") for each in (source, destination, "198.51.100.1"))
    port, its_port = int(source_port), int(destination_port)
    plain = Entry(user, server, port, its_port, server, outside, its_port, port, 6, status=OPEN | 0x10, timeout_s=300)
    return plain._replace(tcp_state=3)._replace(**fields)


@st.composite
def entries(draw: st.DrawFn) -> Entry:
    """Generates valid kernel conntrack entries."""
    width = draw(st.sampled_from([4, 16]))
    protocol = draw(PROTOCOLS)
    addresses = st.binary(min_size=width, max_size=width)
    ports = st.integers(0, 0xFFFF) if protocol in PORTS else st.just(0)
    source, destination = draw(addresses), draw(addresses)
    source_port, destination_port = draw(ports), draw(ports)
    if protocol in ICMP:
        source_port = draw(st.integers(0, 0xFFFF))
    return Entry(
        source, destination, source_port, destination_port, destination, source,
        destination_port if protocol in PORTS else source_port, source_port if protocol in PORTS else 0, protocol,
        zone=draw(st.integers(0, 0xFFFF)), status=draw(st.sampled_from([8, 10, 14])),
        timeout_s=draw(st.integers(1, 2**31)), mark=draw(st.integers(0, 2**32 - 1)),
        tcp_state=draw(st.integers(0, 9)) if protocol == 6 else 0xFF, icmp_type=ICMP.get(protocol, 0),
    )  # fmt: skip
