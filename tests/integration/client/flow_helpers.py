"""Builds, writes and reads flow records for client tests."""

import time

from rocinante.client import Client, FlowChange, FlowSelection
from rocinante.client.mirror.flow_mirror import FlowMirror
from rocinante.flows import Backend, FlowFlag, FlowRecord, FlowTuple, TcpState, encode_batch
from rocinante.formats.flow_json import record_to_json
from rocinante.state.command import CommandKind
from rocinante.tables.flow_commands import encode_put
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster

NOW_MS = int(time.time() * 1000)
FULL_RECORD = FlowRecord(
    FlowTuple.from_text("udp", "[2001:db8::2]:5353", "[2001:db8::1]:53", zone=7),
    tcp_state=TcpState.NONE,
    flags=FlowFlag.SEEN_REPLY | FlowFlag.ASSURED,
    deadline_ms=NOW_MS + 3_600_000,
    updated_ms=NOW_MS,
    mark=0xFFFF_FFFF,
    backend=Backend(bytes([10, 0, 0, 5]), 8443),
    backend_name="web-1",
    reply=FlowTuple.from_text("udp", "[2001:db8::1]:53", "[2001:db8::9]:999", zone=7),
    packets_original=1,
    bytes_original=2**63,
    packets_reply=3,
    bytes_reply=4,
    application_data=b"\0\xff data",
)


def tcp_record(number: int, **fields: object) -> FlowRecord:
    original = FlowTuple.from_text("tcp", f"192.0.2.{number % 250 + 1}:{40000 + number}", "198.51.100.7:443")
    return FlowRecord(original, updated_ms=NOW_MS, **{"tcp_state": TcpState.ESTABLISHED, **fields})  # type: ignore[arg-type]


def records_equal(actual: FlowRecord, expected: FlowRecord) -> bool:
    """Returns whether two records are equal, ignoring flags that only describe the encoding."""
    return record_to_json(actual, "") == record_to_json(expected, "")


def sorted_rows(client: Client | FlowMirror, selection: FlowSelection | None = None) -> list[tuple[str, str, object]]:
    """Returns all selected flows as sorted, comparable rows."""
    flows = client.flows if hasattr(client, "flows") else client
    return sorted((entry.origin, entry.id, repr(entry.record)) for entry in flows.list(selection))


def write_to_node(cluster: InProcessCluster, *records: FlowRecord) -> int:
    """Writes records directly to the node, which works even while its servers are stopped. Returns the log index."""
    (batch,) = encode_batch(records)
    return cluster.node.propose(CommandKind.FLOW_PUT, encode_put("dc1", batch)).result(WAIT_TIMEOUT_S).index


def source_ports(changes: list[FlowChange]) -> list[int]:
    return [entry.record.original.source_port for change in changes for entry in change.flows]


def flow_number(change: FlowChange) -> int:
    (port,) = source_ports([change])
    return port - 40000
