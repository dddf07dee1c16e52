"""Reads with which an agent learns what other datacenters decided during an outage, before it sends its own backlog.

A datacenter that returns rejects them until its links have caught up, for a limited time. Both functions raise
Unavailable if that takes longer than their timeout. They are not part of the public API."""

from collections.abc import Iterator, Sequence
from socket import IPPROTO_TCP
from typing import Final

from rocinante.client.client import Client
from rocinante.client.flow_messages import FLOW_GET
from rocinante.client.stick_tables import STICK_LIST, FoundStick, decode_entries
from rocinante.flows import FlowTuple
from rocinante.pb.v1 import flow_pb2, stick_pb2
from rocinante.stick_tables import StickTable

_READ_KEYS_MAX: Final = 1_000


def wait_for_linked_flows(client: Client, zone: int, timeout_s: float) -> None:
    """Looks up an arbitrary flow of a zone that the client may read."""
    key = FlowTuple(zone, IPPROTO_TCP, bytes(4), 1, bytes(4), 2).key()
    client._connection.read(FLOW_GET, flow_pb2.GetFlowsRequest(packed_keys=key, await_links=True), timeout_s)


def read_linked_sticks(
    client: Client, table: StickTable, keys: Sequence[bytes], timeout_s: float
) -> Iterator[FoundStick]:
    """Yields the shared entries of these keys, in all definitions of a table."""
    for start in range(0, len(keys), _READ_KEYS_MAX):
        chunk = set(keys[start : start + _READ_KEYS_MAX])
        request = stick_pb2.ListSticksRequest(
            table=table.name, one_source=True, limit=len(chunk), keys=chunk, key_type=table.key_type, await_links=True
        )
        entries = decode_entries(client._connection.read(STICK_LIST, request, timeout_s))
        yield from (entry for entry in entries if entry.key in chunk)
