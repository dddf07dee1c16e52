"""Fuzz targets for HAProxy's peers protocol."""

from contextlib import suppress
from typing import Final

from rocinante.agents.haproxy.entry_codec import ServerNameDecoder, ServerNameEncoder, get_entry_layout
from rocinante.agents.haproxy.entry_store import NO_AUTHOR, ReplicaEntryStore
from rocinante.agents.haproxy.protocol import (
    PeersProtocolDecoder,
    PeersProtocolError,
    PushedUpdates,
    StickFrameType,
    encode_frame,
    encode_table_definition,
)
from rocinante.agents.haproxy.update_codec import decode_updates, encode_updates, find_invalid_data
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
    if len(data) < 2:
        return
    definition, stream = encode_table_definition(1, table_bytes(_select_table(data))), data[2:]
    decoder = PeersProtocolDecoder()
    with suppress(PeersProtocolError, StickError):
        for part in (definition + stream[: data[1]], stream[data[1] :]):
            for event in decoder.feed(part):
                if isinstance(event, PushedUpdates):
                    assert event.ttls_ms.keys() <= event.entries.keys()
                    assert all(_is_valid(event.table.table, *entry) for entry in event.entries.items())


def _is_valid(table: StickTable, key: bytes, data: bytes) -> bool:
    try:
        table.check_key(key)
    except StickError:
        return False
    return _is_decodable(table, data)


def _is_decodable(table: StickTable, data: bytes) -> bool:
    try:
        decode_data(table, data)
    except StickError:
        return False
    return True


def fuzz_entry_data(data: bytes) -> None:
    """Validates entry data. The first byte selects the table, and 0x55 separates the items."""
    if not data:
        return
    table, items = _select_table(data), PackedBytes.pack(data[1:].split(b"\x55"))
    invalid = find_invalid_data(items, get_entry_layout(table).format)
    assert invalid == [index for index, item in enumerate(items) if not _is_decodable(table, item)]


def fuzz_entry_slots(data: bytes) -> None:
    """Encodes arbitrary slots as updates, which must decode again. The first byte selects the table, and the second the
    number of slots."""
    if len(data) < 2:
        return
    table, count, slots = _select_table(data), data[1] % 3 + 1, data[2:]
    entry_format = get_entry_layout(table).format
    keys = [bytes((number + 1,)) * table.longest_key for number in range(count)]
    padded = b"".join(key.ljust(16, b"\0") for key in keys)
    try:
        frames = encode_updates(
            padded, slots, count, entry_format, 2**32 - 2, ServerNameEncoder(), 70_000, table.expire_ms, 100
        )
    except ValueError:
        return
    updates = decode_updates(frames, 0, entry_format, 0, ServerNameDecoder())
    assert updates.stop == len(frames)
    assert list(updates.keys) == keys
    assert all(ttl_ms <= table.expire_ms for ttl_ms in updates.ttls_ms.values())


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
            frames = encode_updates(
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
