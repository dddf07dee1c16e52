"""Derives the ID under which an agent reports backends, so that a restarted agent replaces its own report."""

from __future__ import annotations

import socket
from collections.abc import Iterable
from contextlib import suppress
from hashlib import blake2s
from pathlib import Path

from rocinante.client import Client


def derive_instance(client: Client, addresses: Iterable[str]) -> int:
    """Returns the ID of the agent that listens on `addresses`. The cluster's configured endpoints tell apart containers
    that have the same name in different datacenters."""
    parts = [socket.gethostname(), *sorted(addresses), *sorted(client._connection.router.seeds)]
    with suppress(OSError):
        parts.append(Path("/etc/machine-id").read_bytes().hex())
    return int.from_bytes(blake2s(repr(parts).encode(), digest_size=8).digest()) or 1
