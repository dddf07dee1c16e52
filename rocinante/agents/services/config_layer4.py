"""Parses the settings that only TCP and UDP services have."""

import base64
import ipaddress
import re
from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

import yaml

from rocinante.agents.services import constants
from rocinante.backends.settings import overlaps
from rocinante.config.load import UNQUOTED_IPV6_HINT
from rocinante.config.parsers import ConfigSection, quote_value
from rocinante.flows import Backend, FlowError, parse_endpoint
from rocinante.flows.key import PROTOCOL_TCP, unmap_address

_LISTEN_FORMAT: Final = "an IP address and a port, such as 192.0.2.1:1883"
_BYTE_ESCAPE_PATTERN: Final = re.compile(r"\\x[89a-fA-F]")


def parse_listen(service: ConfigSection) -> tuple[Backend, ...]:
    if (node := service.get_node("listen")) is None:
        service.report_error("listen", f"missing, expected the address that clients connect to: {_LISTEN_FORMAT}")
        return ()
    is_nested = isinstance(node, yaml.SequenceNode) and any(item.id != "scalar" for item in node.value)
    expected = f"{_LISTEN_FORMAT} ({UNQUOTED_IPV6_HINT})" if is_nested else _LISTEN_FORMAT
    addresses = service.get_values("listen", expected, _parse_listen_address, max_count=constants.LISTEN_ADDRESSES_MAX)
    for index, address in enumerate(addresses):
        if other := next((other for other in addresses[:index] if overlaps(address, other)), None):
            cause = "is listed twice" if other == address else f"overlaps with {other}"
            service.report_error("listen", f"{address} {cause}")
    return addresses


def _parse_listen_address(text: str) -> Backend:
    try:
        address, port = parse_endpoint(text, "listen", PROTOCOL_TCP)
    except FlowError:
        raise ValueError from None
    if not port:
        raise ValueError
    if ipaddress.ip_address(address := unmap_address(address)).is_multicast:
        raise ValueError("expected a unicast address")
    return Backend(address, port)


def parse_extra_ports(service: ConfigSection, listen: Collection[Backend], hosts: Iterable[str]) -> tuple[int, ...]:
    """`hosts` has the host of each backend."""
    ports = service.get_values("extraPorts", "a port from 1 to 65535", _parse_port, max_count=constants.EXTRA_PORTS_MAX)
    for port, count in Counter(ports).items():
        if count > 1:
            service.report_error("extraPorts", f"{port} is listed twice")
        elif any(address.port == port for address in listen):
            service.report_error("extraPorts", f"{port} is already the port of a listen address")
    if ports and (shared := [host for host, count in Counter(hosts).items() if count > 1]):
        service.report_error(
            "extraPorts", f"requires one backend per host, but several on {shared[0]} would share these ports"
        )
    return ports


def _parse_port(text: str) -> int:
    if not (text.isascii() and text.isdecimal() and len(text) <= 5 and 0 < int(text) < 1 << 16):
        raise ValueError
    return int(text)


def parse_payload(check: ConfigSection, key: str) -> bytes:
    """Returns the bytes of `send` or `expect`, which are text or a mapping with `hex`."""
    payload = b""
    if not isinstance(check.get_node(key), yaml.MappingNode):
        payload = _parse_text_payload(check, key)
    elif (section := check.get_section(key)) is not None:
        section.reject_unknown_keys(["hex"])
        expected = "pairs of hexadecimal digits, such as '00 01'"
        if section.get_node("hex") is None:
            section.report_error("hex", f"missing, expected {expected}")
        elif (text := section.get_string("hex", expected)) is not None:
            with suppress(ValueError):
                payload = bytes.fromhex(text)
            if not payload:
                section.report_error("hex", f"expected {expected}, got {quote_value(text)}")
    if len(payload) > constants.CHECK_PAYLOAD_BYTES_MAX:
        check.report_error(key, f"expected at most {constants.CHECK_PAYLOAD_BYTES_MAX} bytes, got {len(payload)}")
    return payload


def _parse_text_payload(check: ConfigSection, key: str) -> bytes:
    """Encodes text as UTF-8. YAML reads a hexadecimal escape as a character, but its author means one byte."""
    text = check.get_string(key, "text, or a mapping with hex")
    if text is None or not isinstance(node := check.get_node(key), yaml.ScalarNode):
        return b""
    if node.tag == "tag:yaml.org,2002:binary":
        with suppress(ValueError):
            return base64.b64decode("".join(text.split()), validate=True)
        check.report_error(key, f"expected Base64 after !!binary, got {quote_value(text)}")
    elif node.style == '"' and (escapes := _BYTE_ESCAPE_PATTERN.findall(check.get_source(node).replace("\\\\", ""))):
        if len(escapes) == sum(not character.isascii() for character in text):
            return text.encode("latin-1")
        check.report_error(key, "mixes byte escapes with characters outside ASCII: use a mapping with hex")
    return text.encode(errors="replace")
