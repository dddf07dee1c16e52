"""Sample backends and flows for affinity tests."""

from __future__ import annotations

from rocinante.client import Client
from rocinante.flows import FlowTuple

A, B, C = "10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"


def make_flow(number: int = 0) -> FlowTuple:
    return FlowTuple.from_text("tcp", f"192.0.2.1:{1000 + number}", "198.51.100.7:443")


def stored_backend(client: Client, number: int = 0) -> str | None:
    entry = client.flows.get(make_flow(number))
    return None if entry is None else str(entry.backend)
