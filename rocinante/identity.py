"""Server IDs, cluster IDs, and the names and addresses from which they are derived.

The ID computation must never change. IDs are stored in data directories and sent between nodes, so a node with
different IDs would reject its own data and its peers."""

import ipaddress
import re
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from rocinante.limits import HOST_CHARACTERS_MAX, NAME_BYTES_MAX

NAME_FORMAT: Final = f"letters, digits, '.', '_' and '-' (at most {NAME_BYTES_MAX} characters)"
"""A description of the names that `is_valid_name` accepts, for error messages."""
_NAME_FORMAT: Final = r"[A-Za-z0-9](?:[A-Za-z0-9._-]*[A-Za-z0-9])?"
_DNS_LABEL_PATTERN: Final = r"[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?"
_NUMERIC_LABEL_PATTERN: Final = r"[0-9]+|0x[0-9a-f]*"
_OCTETS: Final = frozenset(map(str, range(256)))
JSON_SAFE_INT_MAX: Final = 2**53
"""The largest integer that JavaScript and jq read from JSON without rounding."""
ServerId = int
"""An unsigned 64-bit server ID. 0 means no server."""


def is_valid_name(text: str) -> bool:
    """Returns whether a string is a valid cluster, datacenter or node name, which is safe in paths and metric
    labels."""
    return len(text) <= NAME_BYTES_MAX and re.fullmatch(_NAME_FORMAT, text) is not None


def _is_canonical_ipv4(address: str) -> bool:
    """Recognizes the most common addresses without `ipaddress`, whose import would slow down each command."""
    octets = address.split(".")
    return len(octets) == 4 and _OCTETS.issuperset(octets)


def is_ip(address: str) -> bool:
    """Returns whether the address is an IP address rather than a host name."""
    if _is_canonical_ipv4(address):
        return True
    try:
        ipaddress.ip_address(address)
    except ValueError:
        return False
    return True


def is_loopback(address: str) -> bool:
    """Returns whether the address is a loopback IP address or `localhost`."""
    return ipaddress.ip_address(address).is_loopback if is_ip(address) else address == "localhost"


def normalize_address(address: str) -> str:
    """Returns the canonical form of a node address.

    An IP address is compressed. A host name is lowercased, and its trailing dot is removed. Raises ValueError with the
    reason if the address is invalid."""
    if _is_canonical_ipv4(address):
        return address
    try:
        return str(ipaddress.ip_address(address))
    except ValueError:
        name = address.removesuffix(".").lower()
    if problem := _host_name_error(name):
        raise ValueError(f"{address!r:.80} {problem}")
    return name


def _host_name_error(name: str) -> str:
    """Returns the reason why a string is not a valid host name, or "" if it is valid."""
    if "://" in name:
        return "has a scheme, expected only the host"
    if "/" in name:
        return "has a path or a prefix length, expected only the host"
    if ":" in name:
        return "is not a valid IPv6 address, and must not include a port"
    if len(name) > HOST_CHARACTERS_MAX:
        return f"is not a valid host name: it is longer than {HOST_CHARACTERS_MAX} characters"
    labels = name.split(".")
    if re.fullmatch(_NUMERIC_LABEL_PATTERN, labels[-1]):  # the resolver would read 10.1 as 10.0.0.1
        return "is not a valid IP address, and a host name must not end with a numeric label"
    if not all(re.fullmatch(_DNS_LABEL_PATTERN, label) for label in labels):
        return "is not an IP address or a host name (labels of 1 to 63 letters, digits, '-' and '_')"
    return ""


def format_endpoint(address: str, port: int) -> str:
    """Returns the canonical `ADDRESS:PORT` string, with an IPv6 address in brackets. Raises ValueError."""
    address = normalize_address(address)
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"


def split_endpoint(text: str) -> tuple[str, int]:
    """Splits `HOST:PORT` or `[IPv6]:PORT` into its host and port. Raises ValueError with the reason."""
    host, _, port = text.rpartition(":")
    bare_host = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if not bare_host or "/" in text or (":" in bare_host and bare_host == host):
        raise ValueError(f"{text!r} is not HOST:PORT (an IPv6 address goes in brackets: [::1]:35001)")
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65536):
        raise ValueError(f"{text!r}: the port must be a number from 1 to 65535")
    return bare_host, int(port)


@lru_cache(1024)
def server_id(address: str, port: int) -> ServerId:
    """Returns a node's server ID: the 8-byte BLAKE2b hash of its canonical `ADDRESS:PORT`, as a big-endian integer."""
    return int.from_bytes(blake2b(format_endpoint(address, port).encode(), digest_size=8).digest(), "big")


def cluster_id(name: str, datacenter: str, lineage: str = "") -> int:
    """Returns the 64-bit cluster ID. A node rejects messages and data with a different ID.

    `lineage` is the label that an operator chose when restoring the cluster from a snapshot, or "" if the cluster
    started empty. Nodes from before and after a restore therefore belong to different clusters, even with the same
    configuration."""
    parts = (name, datacenter, lineage) if lineage else (name, datacenter)
    return int.from_bytes(blake2b("\0".join(parts).encode(), digest_size=8).digest(), "big")


def format_id(identifier: int) -> str:
    """Formats an ID as 16 hex digits, for JSON and for display."""
    return f"{identifier:016x}"


def parse_id(text: str) -> int:
    """Parses an ID of 1 to 16 hex digits, as produced by `format_id`. Raises ValueError for other input."""
    if not 1 <= len(text) <= 16:
        raise ValueError(f"expected 16 hex digits, got {text!r}")
    return int(text, 16)


def json_safe_int(number: int) -> int | str:
    """Returns an integer for use in JSON, as a string if it exceeds `JSON_SAFE_INT_MAX`. JavaScript and jq would round
    it."""
    return number if number <= JSON_SAFE_INT_MAX else str(number)
