"""Builds flows as JSON objects for REST tests."""

from typing import Any


def make_flow_json(source: str = "192.0.2.1", port: int = 1000, **fields: Any) -> dict[str, Any]:
    destination = {"address": "2001:db8::1" if ":" in source else "198.51.100.7", "port": 443}
    return {"protocol": "tcp", "source": {"address": source, "port": port}, "destination": destination} | fields


FULL_FLOW = make_flow_json(
    zone=7,
    tcp_state="ESTABLISHED",
    flags=["SEEN_REPLY", "NAT_DST"],
    mark=5,
    updated_ms=1_700_000_000_000,
    deadline_ms=4_000_000_000_000,
    reply={"source": {"address": "10.0.0.5", "port": 8443}, "destination": {"address": "192.0.2.1", "port": 1000}},
    backend={"address": "10.0.0.5", "port": 8443},
    backend_name="blue <b>&",
    packets_original=1,
    bytes_original=2**63,
    packets_reply=3,
    bytes_reply=4,
    application_data="AAEC",
)
