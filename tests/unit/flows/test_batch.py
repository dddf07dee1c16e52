from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.flows import (
    Backend,
    BatchInfo,
    BatchKind,
    FlowError,
    FlowFlag,
    FlowRecord,
    FlowTuple,
    check_records,
    decode_batch,
    encode_batch,
    validate_batch,
)
from rocinante.flows.batch import encode_single_batch
from tests.unit.flows.sample_batches import (
    V4,
    V6,
    VALID_V4_BATCH,
    VALID_V6_BATCH,
    VALID_VARIABLE_BATCH,
    encode_one,
    overwrite,
)
from tests.unit.flows.strategies import flow_records

pytestmark = pytest.mark.kernel


def validate(batch: bytes) -> BatchInfo:
    return validate_batch(batch, records_max=65_536, bytes_max=8 << 20)


def validate_strictly(batch: bytes) -> None:
    check_records(batch, validate(batch), backend_name_bytes_max=255, application_data_bytes_max=1024)


@pytest.mark.slow
@given(st.lists(flow_records(), max_size=8))
def test_batch_round_trip(flows: list[FlowRecord]) -> None:
    batches = encode_batch(flows)
    decoded = [record for batch in batches for record in decode_batch(batch)]
    assert sorted(map(repr, decoded)) == sorted(map(repr, flows))
    kinds = [validate(batch).kind for batch in batches]
    assert kinds == sorted(set(kinds)), "expected one batch per kind, sorted by kind"
    for batch in batches:
        validate_strictly(batch)


@pytest.mark.slow
@given(st.lists(flow_records(), min_size=1, max_size=8))
def test_single_batch_preserves_record_order(flows: list[FlowRecord]) -> None:
    combined = encode_single_batch(flows)
    assert decode_batch(combined) == flows
    validate_strictly(combined)
    by_kind = encode_batch(flows)
    assert (combined in by_kind) == (len(by_kind) == 1), "expected the narrowest kind that fits all records"


def test_mixed_batch_unmaps_ipv4_mapped_addresses() -> None:
    mapped = FlowTuple.from_text("tcp", "[::ffff:10.0.0.2]:1234", "[::ffff:10.0.0.1]:80")
    combined = encode_single_batch([FlowRecord(mapped), FlowRecord(V6)])
    assert [record.original for record in decode_batch(combined)] == [V4, V6]


@pytest.mark.parametrize(
    ("record", "kind"),
    [
        (FlowRecord(V4), BatchKind.V4),
        (FlowRecord(V4, backend=Backend(b"\1\2\3\4", 5), reply=V4), BatchKind.V4),
        (FlowRecord(V6), BatchKind.V6),
        (FlowRecord(V6, backend=Backend(b"\1\2\3\4", 5), reply=V4), BatchKind.V6),
        (FlowRecord(V4, backend=Backend(bytes(16), 5)), BatchKind.VARIABLE),
        (FlowRecord(V4, reply=V6), BatchKind.VARIABLE),
        (FlowRecord(V4, backend_name="web"), BatchKind.VARIABLE),
        (FlowRecord(V6, application_data=b"x"), BatchKind.VARIABLE),
    ],
)
def test_batch_kind_depends_on_record_contents(record: FlowRecord, kind: BatchKind) -> None:
    batch = encode_one(record)
    assert validate(batch) == BatchInfo(kind, 1)
    assert decode_batch(batch) == [record]


def test_batches_split_at_record_and_byte_limits() -> None:
    flows = [FlowRecord(V4, mark=number) for number in range(10)]
    assert [len(decode_batch(batch)) for batch in encode_batch(flows, records_max=4)] == [4, 4, 2]
    assert [len(batch) for batch in encode_batch(flows, bytes_max=12 + 3 * 90)] == [282, 282, 282, 102]
    assert encode_batch([]) == []


def test_encoder_derives_backend_and_direction_flags_itself() -> None:
    decoded = decode_batch(
        encode_one(FlowRecord(V4, flags=FlowFlag.HAS_BACKEND | FlowFlag.REVERSED | FlowFlag.ASSURED))
    )
    assert decoded == [FlowRecord(V4, flags=FlowFlag.ASSURED)]


@pytest.mark.parametrize(
    ("record", "field"),
    [
        (FlowRecord(V4._replace(zone=-1)), "original.zone"),
        (FlowRecord(V4._replace(protocol=256)), "original.protocol"),
        (FlowRecord(V4._replace(source=b"123")), "original.source.address"),
        (FlowRecord(V4._replace(source_port=65536)), "original.source.port"),
        (FlowRecord(V4, tcp_state=10), "tcp_state"),  # type: ignore[arg-type]
        (FlowRecord(V4, flags=FlowFlag(1 << 12)), "flags"),
        (FlowRecord(V4, mark=1 << 32), "mark"),
        (FlowRecord(V4, deadline_ms=-1), "deadline_ms"),
        (FlowRecord(V4, bytes_reply=1 << 64), "bytes_reply"),
        (FlowRecord(V4, backend=Backend(b"12345", 1)), "backend.address"),
        (FlowRecord(V4, backend=Backend(b"1234", 1 << 16)), "backend.port"),
        (FlowRecord(V4, reply=V4._replace(zone=1)), "reply.zone"),
        (FlowRecord(V4, reply=V4._replace(protocol=17)), "reply.protocol"),
        (FlowRecord(V4, backend_name="x" * 256), "backend_name"),
        (FlowRecord(V4, backend_name="\ud800"), "backend_name"),
        (FlowRecord(V4, application_data=bytes(70_000)), "application_data"),
    ],
)
def test_encode_error_reports_field_and_index(record: FlowRecord, field: str) -> None:
    with pytest.raises(FlowError) as caught:
        encode_batch([FlowRecord(V4), record])
    assert (caught.value.field, caught.value.index) == (field, 1)
    assert str(caught.value).startswith(f"records[1].{field}: ")


@pytest.mark.parametrize(
    ("batch", "field"),
    [
        (b"", "batch"),
        (VALID_V4_BATCH[:11], "batch"),
        (overwrite(VALID_V4_BATCH, 0, b"X"), "batch.magic"),
        (overwrite(VALID_V4_BATCH, 4, b"\2"), "batch.version"),
        (overwrite(VALID_V4_BATCH, 5, b"\0"), "batch.kind"),
        (overwrite(VALID_V4_BATCH, 5, b"\4"), "batch.kind"),
        (overwrite(VALID_V4_BATCH, 5, b"\2"), "batch"),
        (overwrite(VALID_V4_BATCH, 5, b"\3"), "batch"),
        (overwrite(VALID_V4_BATCH, 6, b"\1"), "batch.reserved"),
        (overwrite(VALID_V4_BATCH, 8, b"\0\0\0\0"), "batch.count"),
        (overwrite(VALID_V4_BATCH, 8, b"\0\0\0\2"), "batch"),
        (overwrite(VALID_V4_BATCH, 8, b"\xff\xff\xff\xff"), "batch.count"),
        (VALID_V4_BATCH + b"\0", "batch"),
        (VALID_V4_BATCH[:-1], "batch"),
    ],
)
def test_validate_rejects_malformed_batch(batch: bytes, field: str) -> None:
    with pytest.raises(FlowError) as caught:
        validate(batch)
    assert caught.value.field == field


K, V = 12, 12 + 16  # Offsets of the first key and the first value in an IPv4 batch.
W = 12 + 40  # Offset of the first value in an IPv6 batch.


@pytest.mark.parametrize(
    ("batch", "field"),
    [
        (overwrite(VALID_V4_BATCH, K + 2, b"\6"), "key"),
        (overwrite(VALID_V4_BATCH, K + 4, b"\xff"), "key"),
        (overwrite(VALID_V4_BATCH, K + 3, b"\1"), "key"),
        (overwrite(VALID_V4_BATCH, V + 20, b"\x80"), "flags"),
        (overwrite(VALID_V4_BATCH, V + 20, b"\0\xa0"), "flags"),  # BACKEND_V4 in a narrow value
        (overwrite(VALID_V4_BATCH, V + 20, b"\0\0"), "backend"),  # backend bytes without HAS_BACKEND
        (overwrite(VALID_V4_BATCH, V + 22, b"\x0a"), "tcp_state"),
        (overwrite(VALID_V4_BATCH, V + 23, b"\1"), "reserved"),
        (overwrite(VALID_V4_BATCH, V + 62, b"\1"), "reply"),
        (overwrite(VALID_V6_BATCH, 12 + 2, b"\4"), "key"),
        (overwrite(VALID_V6_BATCH, W + 20, b"\0\x80"), "flags"),
        (overwrite(VALID_V6_BATCH, W + 74, b"\1"), "reply"),
        # REPLY_V4 with more than 4 address bytes.
        (overwrite(overwrite(VALID_V6_BATCH, W + 20, b"\1\x40"), W + 79, b"\1"), "reply"),
        (overwrite(VALID_VARIABLE_BATCH, 12, b"\x11"), "key"),
        (overwrite(VALID_VARIABLE_BATCH, 13, b"\0\x10"), "value"),
        (overwrite(VALID_VARIABLE_BATCH, 13, b"\xff"), "batch"),
        (overwrite(VALID_VARIABLE_BATCH, 15 + 16 + 110, b"\xff"), "backend_name"),
        (overwrite(VALID_VARIABLE_BATCH, 15 + 16 + 111, b"\xff"), "backend_name"),
        (overwrite(VALID_VARIABLE_BATCH, 15 + 16 + 114, b"\xff"), "application_data"),
        (VALID_VARIABLE_BATCH + b"\0", "batch"),
    ],
)
def test_strict_validation_reports_invalid_field(batch: bytes, field: str) -> None:
    with pytest.raises(FlowError) as caught:
        validate_strictly(batch)
    assert caught.value.field == field
    with pytest.raises(FlowError):
        decode_batch(batch)


def test_strict_validation_reports_record_index() -> None:
    (batch,) = encode_batch([FlowRecord(V4)] * 100)
    with pytest.raises(FlowError, match=r"records\[57\]\.tcp_state: 200"):
        validate_strictly(overwrite(batch, 12 + 57 * 90 + 16 + 22, b"\xc8"))


def test_strict_validation_limits_name_and_data_size() -> None:
    batch = encode_one(FlowRecord(V4, backend_name="web", application_data=b"data"))
    check_records(batch, validate(batch), backend_name_bytes_max=3, application_data_bytes_max=4)
    for name_max, data_max, field in ((2, 4, "backend_name"), (3, 3, "application_data")):
        with pytest.raises(FlowError) as caught:
            check_records(batch, validate(batch), backend_name_bytes_max=name_max, application_data_bytes_max=data_max)
        assert caught.value.field == field


@given(st.sampled_from([VALID_V4_BATCH, VALID_V6_BATCH, VALID_VARIABLE_BATCH]), st.data())
def test_corrupt_batch_is_rejected_or_round_trips(batch: bytes, data: st.DataObject) -> None:
    offset = data.draw(st.integers(0, len(batch) - 1))
    corrupt = overwrite(batch, offset, data.draw(st.binary(min_size=1, max_size=4)))[: len(batch)]
    try:
        validate_strictly(corrupt)
    except FlowError:
        with pytest.raises(FlowError):
            decode_batch(corrupt)
    else:
        assert_round_trip(corrupt)


def assert_round_trip(batch: bytes) -> None:
    """Decodes a batch, and checks that its records survive another encoding. Raises FlowError for an invalid batch."""
    decoded = decode_batch(batch)
    assert [record for reencoded in encode_batch(decoded) for record in decode_batch(reencoded)] == decoded


@given(st.binary(max_size=400))
def test_random_bytes_are_rejected_or_round_trip(noise: bytes) -> None:
    for batch in (noise, b"RFB1\x01\x01\0\0\0\0\0\1" + noise, b"RFB1\x01\x03\0\0\0\0\0\1" + noise):
        with suppress(FlowError):
            assert_round_trip(batch)


def test_record_validation_reports_malformed_address_strings() -> None:
    FlowRecord("tcp 10.0.0.1:7 > 10.0.0.2:80", backend="10.0.0.3:80").check()
    for record, field in (
        (FlowRecord("tcp 10.0.0.1 > 10.0.0.2:80"), "original.source"),
        (FlowRecord("tcp 10.0.0.1:7 > 10.0.0.2:80", backend="10.0.0.3:http"), "backend"),
    ):
        with pytest.raises(FlowError) as caught:
            record.check()
        assert caught.value.field == field
