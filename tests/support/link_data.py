"""Builds and reads the flows, keys and stick tables that link tests replicate."""

import time

from rocinante.client import Client
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable
from rocinante.stick_tables.batch import StickEntry

WEB_TABLE = StickTable("web", KeyType.IPV4, 4, 3_600_000, (Column(TYPES[4]), Column(TYPES[19])))


def make_flow(number: int, packets: int = 1, ttl_s: float = 3600) -> FlowRecord:
    original = FlowTuple(0, 6, b"\x0a" + number.to_bytes(3), 40_000, bytes((192, 0, 2, 1)), 443)
    now_ms = time.time_ns() // 1_000_000
    return FlowRecord(original, packets_original=packets, updated_ms=now_ms, deadline_ms=now_ms + int(ttl_s * 1000))


def read_shared_keys(client: Client) -> dict[bytes, bytes]:
    return {item.key: item.value for item in client.kv.prefix("shared/")}


def make_stick_entry(number: int, server: str) -> StickEntry:
    return StickEntry(number.to_bytes(4), b"\x01\x02" + server.encode())


def read_stick_table(client: Client) -> dict[bytes, bytes]:
    return {row.key: row.data for row in client.sticks.list("web")}
