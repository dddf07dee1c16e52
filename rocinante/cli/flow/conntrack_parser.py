"""Parses the output of `conntrack -L`, with or without `-o extended`, into flows in their JSON representation.

    tcp      6 431999 ESTABLISHED src=192.0.2.1 dst=198.51.100.7 sport=41234 dport=443 packets=9 bytes=1200
        src=10.0.0.5 dst=192.0.2.1 sport=8443 dport=41234 packets=8 bytes=5000 [ASSURED] mark=0 zone=3 use=1

The example is a single line. The second tuple describes the reply direction. If it is not the reverse of the first, the
flow uses NAT."""

from __future__ import annotations

import re
from typing import Any, Final

from rocinante.errors import InvalidArgument
from rocinante.flows import TcpState

_TCP: Final = "6"
_FAMILIES: Final = frozenset({"ipv4", "ipv6"})
_TUPLE: Final = frozenset({"src", "dst", "sport", "dport", "srckey", "dstkey", "type", "id", "packets", "bytes"})
_OFFLOADED: Final = frozenset({"[OFFLOAD]", "[HW_OFFLOAD]"})
_GRE_KEY: Final = re.compile(r"(0x)?[0-9a-f]{1,4}", re.IGNORECASE)
_LINE: Final = re.compile(r"(\[(NEW|UPDATE|DESTROY)\]\s+)?[a-z][a-z0-9-]*\s+\d.*\ssrc=|conntrack v\d", re.ASCII)


def is_line(text: str) -> bool:
    """Returns whether a line looks like conntrack output."""
    return _LINE.match(text) is not None


def flow_of_line(line: str, where: str, now_ms: int) -> dict[str, Any] | None:
    """Parses one line of conntrack output into a flow. Returns None for the final summary line. Raises InvalidArgument
    with `location` as the field."""
    if line.startswith("conntrack v"):
        return None
    words = line.split()
    first = next((number for number, word in enumerate(words) if word.startswith("src=")), 0)
    head = [word for word in words[:first] if not word.startswith("[")]
    if head and head[0] in _FAMILIES:
        head = head[2:]
    if len(head) < 2 or not head[1].isdigit():
        raise InvalidArgument(where, "is not valid `conntrack -L` output: the protocol number is missing")
    if "[DESTROY]" in words[:first]:
        raise InvalidArgument(where, "is a DESTROY event: only flows that still exist can be written")
    ends: list[dict[str, str]] = []
    others: dict[str, str] = {}
    for name, equals, value in (word.partition("=") for word in words[first:]):
        if name == "src":
            ends.append({})
        if equals:
            (ends[-1] if name in _TUPLE and name not in ends[-1] else others).setdefault(name, value)
    if len(ends) != 2 or any("dst" not in end for end in ends):
        raise InvalidArgument(where, "is not valid `conntrack -L` output: expected an original and a reply tuple")
    flow = _flow(head, ends[0], ends[1], set(words), where)
    if len(head) > 2 and head[2].isdigit():  # flows offloaded to hardware have no timeout
        flow["deadline_ms"] = now_ms + _number(head[2], f"{where}.timeout") * 1000
    for name, field in (("mark", "mark"), ("zone", "zone"), ("zone-orig", "zone")):
        if name in others:
            flow[field] = _number(others[name], f"{where}.{name}")
    return flow


def _flow(
    head: list[str], original: dict[str, str], reply: dict[str, str], words: set[str], where: str
) -> dict[str, Any]:
    flow: dict[str, Any] = {"protocol": int(head[1]), **_ends(original, where)}
    # An offloaded flow has no TCP state, and its offload marker replaces [ASSURED].
    is_offloaded = not _OFFLOADED.isdisjoint(words)
    has_reply = "[UNREPLIED]" not in words
    is_assured = "[ASSURED]" in words or (is_offloaded and has_reply)
    flags = [name for name, is_set in (("SEEN_REPLY", has_reply), ("ASSURED", is_assured)) if is_set]
    answers = _ends(reply, where)
    if answers["destination"] != flow["source"]:
        flags.append("NAT_SRC")
    if answers["source"] != flow["destination"]:
        flags.append("NAT_DST")
    if answers["destination"] != flow["source"] or answers["source"] != flow["destination"]:
        flow["reply"] = answers
    flow["flags"] = flags
    if head[1] == _TCP and head[-1] in TcpState.__members__:
        flow["tcp_state"] = head[-1]
    elif head[1] == _TCP and is_offloaded:
        flow["tcp_state"] = TcpState.ESTABLISHED.name
    for direction, counted in (("original", original), ("reply", reply)):
        for name in ("packets", "bytes"):
            if name in counted:
                flow[f"{name}_{direction}"] = _number(counted[name], f"{where}.{name}")
    return flow


def _ends(part: dict[str, str], where: str) -> dict[str, Any]:
    return {
        end: {"address": part[address], "port": _port(part, port, key, where)}
        for end, address, port, key in (("source", "src", "sport", "srckey"), ("destination", "dst", "dport", "dstkey"))
    }


def _port(part: dict[str, str], port: str, key: str, where: str) -> int:
    """Returns the port of one endpoint. This is the key for GRE, the identifier for ICMP, and 0 for other protocols
    without ports."""
    if key in part:
        if not _GRE_KEY.fullmatch(part[key]):
            raise InvalidArgument(f"{where}.{key}", f"{part[key][:40]!r} is not a GRE key from 0x0 to 0xffff")
        return int(part[key], 16)
    identifier = part.get("id", "0") if "type" in part else "0"
    return _number(part.get(port, identifier), f"{where}.{port}")


def _number(text: str, where: str) -> int:
    if not (text.isascii() and text.isdigit()) or len(text) > 20:
        raise InvalidArgument(where, f"{text[:40]!r} is not a non-negative integer")
    return int(text)
