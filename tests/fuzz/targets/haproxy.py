"""Fuzz targets for HAProxy's peers protocol. Each compares the C extension with the Python fallback, and does nothing
if the extension is unavailable."""

from __future__ import annotations

from typing import Final

from rocinante import native
from rocinante.agents.haproxy.entry_codec import ServerNameEncoder, get_entry_layout
from rocinante.agents.haproxy.entry_store import NO_AUTHOR, ReplicaEntryStore
from rocinante.agents.haproxy.protocol import (
    PeersProtocolDecoder,
    PeersProtocolError,
    PushedUpdates,
    StickFrameType,
    encode_frame,
    encode_table_definition,
)
from rocinante.stick_tables import (
    TYPES,
    Column,
    KeyType,
    Rate,
    StickError,
    StickTable,
    decode_data,
    encode_data,
    table_bytes,
)
from rocinante.stick_tables.packed_bytes import PackedBytes
from tests.fuzz.targets import FuzzTarget
from tests.support.native_backends import compare_backends

TABLES: Final = (
    StickTable("counters", KeyType.IPV4, 4, 60_000, (Column(TYPES[2]), Column(TYPES[10], 1, 10_000))),
    StickTable("servers", KeyType.STRING, 12, 60_000, (Column(TYPES[0]), Column(TYPES[19]), Column(TYPES[20]))),
    StickTable("arrays", KeyType.BINARY, 9, 0, (Column(TYPES[19]), Column(TYPES[24], 2, 1_000))),
    StickTable("keys", KeyType.IPV6, 16, 1, ()),
)
_SAMPLE_VALUES: Final = {
    "gpc0": 2**64 - 1,
    "http_req_rate": Rate(2**32 - 5, 300, 1),
    "server_id": 7,
    "server_key": "s1",
    "gpc_rate": (Rate(1, 2, 3), Rate(400, 0, 0)),
}


def _select_table(data: bytes) -> StickTable:
    return TABLES[data[0] % len(TABLES)]


def fuzz_peer_stream(data: bytes) -> None:
    """Decodes the bytes that follow a table definition. The first byte selects the table, and the second where the
    stream is split into two reads."""
    if native.fallback_reason or len(data) < 2:
        return
    definition, stream = encode_table_definition(1, table_bytes(_select_table(data))), data[2:]

    def decode() -> list[object]:
        decoder, decoded = PeersProtocolDecoder(), list[object]()
        for part in (definition + stream[: data[1]], stream[data[1] :]):
            for event in decoder.feed(part):
                if isinstance(event, PushedUpdates):
                    for key, entry_data in event.entries.items():
                        event.table.table.check_key(key)
                        assert _is_decodable(event.table.table, entry_data)
                    decoded.append((dict(event.entries), event.ttls_ms, event.update_id, event.table.first_update_id))
        return decoded

    compare_backends(decode, PeersProtocolError, StickError)


def _is_decodable(table: StickTable, data: bytes) -> bool:
    try:
        decode_data(table, data)
    except StickError:
        return False
    return True


def fuzz_entry_data(data: bytes) -> None:
    """Validates entry data and looks for duplicates. The first byte selects the table, and 0x55 separates the items."""
    if native.fallback_reason or not data:
        return
    table, items = _select_table(data), PackedBytes.pack(data[1:].split(b"\x55"))
    invalid = compare_backends(lambda: get_entry_layout(table).find_invalid_data(items))
    assert invalid == [index for index, item in enumerate(items) if not _is_decodable(table, item)]
    has_duplicates = compare_backends(
        lambda: native.compiled.has_duplicates(items.lengths.tobytes(), items.joined, data[0])
    )
    assert has_duplicates == (len(set(items)) < len(items))


def fuzz_entry_slots(data: bytes) -> None:
    """Encodes arbitrary slots as updates. The first byte selects the table, and the second the number of slots."""
    if native.fallback_reason or len(data) < 2:
        return
    table, count, slots = _select_table(data), data[1] % 3 + 1, data[2:]
    if len(slots) < 22 * count:
        return
    layout, keys = get_entry_layout(table), slots[-16 * count :]
    compare_backends(
        lambda: native.compiled.encode_stick_updates(
            keys, slots, count, layout.format, 2**32 - 2, ServerNameEncoder(), 70_000, table.expire_ms, 100
        ),
        ValueError,
    )


def _encode_sample(table: StickTable) -> bytes:
    names = {column.type.name for column in table.columns}
    return encode_data(table, {name: value for name, value in _SAMPLE_VALUES.items() if name in names})  # type: ignore[misc]


def _sample_slots(table: StickTable) -> tuple[bytes, bytes]:
    """Returns the padded keys and the slots of a new, an older and a cleared entry."""
    store, sample = ReplicaEntryStore(table), _encode_sample(table)
    keys = [bytes((number,)) * table.longest_key for number in (1, 2, 3)]
    entries = store.export_rows(store.put(keys, [sample, sample, None], [9_999, 5_000, 0], 1, NO_AUTHOR))
    return entries.keys, entries.slots


def peer_stream_seeds() -> list[bytes]:
    seeds = []
    for number, table in enumerate(TABLES):
        entry_format = get_entry_layout(table).format
        for expire_ms in (0, 60_000):
            frames = native.compiled.encode_stick_updates(
                *_sample_slots(table), 3, entry_format, 1, ServerNameEncoder(), 70_000, expire_ms, 100
            )
            body = frames[3 : 3 + frames[2]]
            incremental = encode_frame(StickFrameType(frames[1] + 1), body[4:])
            with_unknown_columns = encode_frame(StickFrameType(frames[1]), body + bytes(300))
            seeds.append(bytes((number, 20)) + frames + incremental + b"\0\4" + with_unknown_columns)
    return seeds


def entry_data_seeds() -> list[bytes]:
    return [bytes((number,)) + b"\x55".join([_encode_sample(table)] * 2) for number, table in enumerate(TABLES)]


def entry_slot_seeds() -> list[bytes]:
    return [bytes((number, 2)) + _sample_slots(table)[1] for number, table in enumerate(TABLES)]


TARGETS: Final = [
    FuzzTarget("haproxy_stream", fuzz_peer_stream, peer_stream_seeds, 1024),
    FuzzTarget("haproxy_entry_data", fuzz_entry_data, entry_data_seeds, 256),
    FuzzTarget("haproxy_entry_slots", fuzz_entry_slots, entry_slot_seeds, 512),
]
