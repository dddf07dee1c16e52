"""Parses the output of `conntrack -L`, with or without `-o extended`, into flows in their JSON representation.

    tcp      6 431999 ESTABLISHED src=192.0.2.1 dst=198.51.100.7 sport=41234 dport=443 packets=9 bytes=1200
        src=10.0.0.5 dst=192.0.2.1 sport=8443 dport=41234 packets=8 bytes=5000 [ASSURED] mark=0 zone=3 use=1

The example is a single line. The second tuple describes the reply direction. If it is not the reverse of the first, the
flow uses NAT."""

import re
from typing import Any, Final

from rocinante.errors import InvalidArgument
from rocinante.flows import TcpState

_TCP: Final = "6"
_FAMILIES: Final = frozenset({"ipv4", "ipv6"})
_TUPLE_FIELDS: Final = frozenset({"src", "dst", "sport", "dport", "srckey", "dstkey", "type", "id", "packets", "bytes"})
_OFFLOAD_MARKERS: Final = frozenset({"[OFFLOAD]", "[HW_OFFLOAD]"})
_GRE_KEY_PATTERN: Final = re.compile(r"(0x)?[0-9a-f]{1,4}", re.IGNORECASE)
_LINE_PATTERN: Final = re.compile(r"(\[(NEW|UPDATE|DESTROY)\]\s+)?[a-z][a-z0-9-]*\s+\d.*\ssrc=|conntrack v\d", re.ASCII)


def is_conntrack_line(text: str) -> bool:
    """Returns whether a line looks like conntrack output."""
    return _LINE_PATTERN.match(text) is not None


def parse_conntrack_line(line: str, location: str, now_ms: int) -> dict[str, Any] | None:
    """Parses one line of conntrack output into a flow. Returns None for the final summary line. Raises InvalidArgument
    with `location` as the field."""
    if line.startswith("conntrack v"):
        return None
    tokens = line.split()
    tuple_start = next((position for position, token in enumerate(tokens) if token.startswith("src=")), 0)
    header = [token for token in tokens[:tuple_start] if not token.startswith("[")]
    if header and header[0] in _FAMILIES:
        header = header[2:]
    if len(header) < 2 or not header[1].isdigit():
        raise InvalidArgument(location, "is not valid `conntrack -L` output: the protocol number is missing")
    if "[DESTROY]" in tokens[:tuple_start]:
        raise InvalidArgument(location, "is a DESTROY event: only flows that still exist can be written")
    tuples: list[dict[str, str]] = []
    attributes: dict[str, str] = {}
    for name, equals, value in (token.partition("=") for token in tokens[tuple_start:]):
        if name == "src":
            tuples.append({})
        if equals:
            (tuples[-1] if name in _TUPLE_FIELDS and name not in tuples[-1] else attributes).setdefault(name, value)
    if len(tuples) != 2 or any("dst" not in tuple_fields for tuple_fields in tuples):
        raise InvalidArgument(location, "is not valid `conntrack -L` output: expected an original and a reply tuple")
    flow = _build_flow(header, tuples[0], tuples[1], set(tokens), location)
    if len(header) > 2 and header[2].isdigit():  # flows offloaded to hardware have no timeout
        flow["deadline_ms"] = now_ms + _parse_integer(header[2], f"{location}.timeout") * 1000
    for name, field in (("mark", "mark"), ("zone", "zone"), ("zone-orig", "zone")):
        if name in attributes:
            flow[field] = _parse_integer(attributes[name], f"{location}.{name}")
    return flow


def _build_flow(
    header: list[str], original: dict[str, str], reply: dict[str, str], tokens: set[str], location: str
) -> dict[str, Any]:
    flow: dict[str, Any] = {"protocol": int(header[1]), **_parse_endpoints(original, location)}
    # An offloaded flow has no TCP state, and its offload marker replaces [ASSURED].
    is_offloaded = not _OFFLOAD_MARKERS.isdisjoint(tokens)
    has_reply = "[UNREPLIED]" not in tokens
    is_assured = "[ASSURED]" in tokens or (is_offloaded and has_reply)
    flags = [name for name, is_set in (("SEEN_REPLY", has_reply), ("ASSURED", is_assured)) if is_set]
    reply_endpoints = _parse_endpoints(reply, location)
    if reply_endpoints["destination"] != flow["source"]:
        flags.append("NAT_SRC")
    if reply_endpoints["source"] != flow["destination"]:
        flags.append("NAT_DST")
    if reply_endpoints["destination"] != flow["source"] or reply_endpoints["source"] != flow["destination"]:
        flow["reply"] = reply_endpoints
    flow["flags"] = flags
    if header[1] == _TCP and header[-1] in TcpState.__members__:
        flow["tcp_state"] = header[-1]
    elif header[1] == _TCP and is_offloaded:
        flow["tcp_state"] = TcpState.ESTABLISHED.name
    for direction, tuple_fields in (("original", original), ("reply", reply)):
        for name in ("packets", "bytes"):
            if name in tuple_fields:
                flow[f"{name}_{direction}"] = _parse_integer(tuple_fields[name], f"{location}.{name}")
    return flow


def _parse_endpoints(tuple_fields: dict[str, str], location: str) -> dict[str, Any]:
    return {
        end: {"address": tuple_fields[address], "port": _parse_port(tuple_fields, port, key, location)}
        for end, address, port, key in (("source", "src", "sport", "srckey"), ("destination", "dst", "dport", "dstkey"))
    }


def _parse_port(tuple_fields: dict[str, str], port: str, key: str, location: str) -> int:
    """Returns the port of one endpoint. This is the key for GRE, the identifier for ICMP, and 0 for other protocols
    without ports."""
    if key in tuple_fields:
        if not _GRE_KEY_PATTERN.fullmatch(tuple_fields[key]):
            raise InvalidArgument(
                f"{location}.{key}", f"{tuple_fields[key][:40]!r} is not a GRE key from 0x0 to 0xffff"
            )
        return int(tuple_fields[key], 16)
    identifier = tuple_fields.get("id", "0") if "type" in tuple_fields else "0"
    return _parse_integer(tuple_fields.get(port, identifier), f"{location}.{port}")


def _parse_integer(text: str, location: str) -> int:
    if not (text.isascii() and text.isdigit()) or len(text) > 20:
        raise InvalidArgument(location, f"{text[:40]!r} is not a non-negative integer")
    return int(text)
