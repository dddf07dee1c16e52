"""Tests of converting and merging flow records with and without conntrack extensions."""

from typing import Any

import pytest

from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.agents.conntrack.record_codec import (
    encode_batches,
    encode_records,
    entry_to_record,
    get_batch_kind,
    record_to_entry,
)
from rocinante.agents.conntrack.record_conversion import (
    add_base_counters,
    get_counters,
    has_same_forwarding,
    inherit_extension_fields,
    inherit_omitted_fields,
    merge_remote_record,
    replace_extension_fields,
    state_differs,
)
from rocinante.flows import BatchKind, FlowRecord, FlowTuple, decode_batch, encode_batch
from rocinante.flows.extensions import ExtensionKind, pack_extensions, read_extensions, unpack_extensions
from rocinante.flows.value import times_ms
from tests.support.conntrack_entries import IPV6_ADDRESSES, NOW, entry

pytestmark = pytest.mark.kernel

SEQ_ADJUST_EXTRAS = pack_extensions({ExtensionKind.SEQ_ADJUST: bytes(12) + b"\0\0\0\x01\0\0\0\x02\0\0\0\x03"})


def record_value(source: ConntrackEntry, **fields: Any) -> bytes:
    return entry_to_record(source._replace(**fields), NOW, 0)[1]


@pytest.mark.parametrize("source", [entry(), entry(**IPV6_ADDRESSES)], ids=["IPv4", "IPv6"])
def test_extensions_round_trip_through_record(source: ConntrackEntry) -> None:
    adjusted = source._replace(extras=SEQ_ADJUST_EXTRAS)
    key, value = entry_to_record(adjusted, NOW, 0)
    assert key == entry_to_record(source, NOW, 0)[0]
    decoded = record_to_entry(key, value, NOW)
    assert decoded is not None
    assert decoded == adjusted._replace(status=decoded.status)
    assert get_batch_kind(key, value) is BatchKind.VARIABLE
    (record,) = decode_batch(encode_records(BatchKind.VARIABLE, [(key, value)]))
    assert unpack_extensions(record.application_data) == unpack_extensions(SEQ_ADJUST_EXTRAS)
    assert record.reply is not None
    assert record.reply.source == source.reply_source


def test_entry_without_extensions_uses_fixed_layout() -> None:
    key, value = entry_to_record(entry(), NOW, 0)
    assert (len(value), get_batch_kind(key, value)) == (74, BatchKind.V4)
    assert replace_extension_fields(value, {}) == value
    assert replace_extension_fields(replace_extension_fields(value, {ExtensionKind.CUT: bytes(8)}), {}) == value


def test_replacing_extensions_preserves_backend() -> None:
    original = FlowTuple.from_text("tcp", "192.0.2.7:41000", "203.0.113.9:443")
    record = FlowRecord(original, backend="10.0.0.5:80", deadline_ms=NOW, updated_ms=NOW)
    (batch,) = encode_batch([record])
    cut = replace_extension_fields(batch[28:], {ExtensionKind.CUT: bytes(8)})
    (decoded,) = decode_batch(encode_records(BatchKind.VARIABLE, [(original.key(), cut)]))
    assert decoded.backend == decode_batch(batch)[0].backend
    assert replace_extension_fields(cut, {}) == batch[28:]


def test_flows_are_batched_by_ip_version_and_record_layout() -> None:
    sources = [
        entry(),
        entry(**IPV6_ADDRESSES),
        entry("192.0.2.8:1 > 203.0.113.9:1", mark=1)._replace(extras=SEQ_ADJUST_EXTRAS),
        entry("192.0.2.9:1 > 203.0.113.9:1"),
    ]
    flows = [LocalFlow(*entry_to_record(item, NOW, 0), 0) for item in sources]
    records = [(flow, flow.key, flow.value) for flow in flows]
    batches = {batch[5]: (group, decode_batch(batch)) for group, batch in encode_batches(records)}
    assert {kind: [flows.index(flow) for flow in group] for kind, (group, _) in batches.items()} == {
        1: [0, 3],
        2: [1],
        3: [2],
    }
    assert all(
        [record.original.key() for record in records] == [flow.key for flow in group]
        for group, records in batches.values()
    )


def test_comparison_handles_records_with_different_layouts() -> None:
    plain, adjusted = record_value(entry()), record_value(entry(), extras=SEQ_ADJUST_EXTRAS)
    assert not state_differs(plain, adjusted), "an older agent's record without extensions must not count as a change"
    assert state_differs(adjusted, plain)
    assert state_differs(record_value(entry(), mark=9), adjusted)
    assert state_differs(record_value(entry(tcp_state=4)), adjusted)
    assert state_differs(record_value(entry(), status=0x0A), adjusted)
    assert has_same_forwarding(plain, adjusted)
    assert not has_same_forwarding(adjusted, plain), "another gateway would not adjust the sequence numbers"
    assert not has_same_forwarding(record_value(entry(), reply_destination_port=7), adjusted)


def test_event_without_extensions_inherits_previous_ones() -> None:
    before = record_value(entry(), extras=SEQ_ADJUST_EXTRAS)
    after = inherit_omitted_fields(record_value(entry(tcp_state=0xFF, mark=3)), before)
    assert read_extensions(after) == unpack_extensions(SEQ_ADJUST_EXTRAS)
    assert (after[22], after[19]) == (3, 3)
    other = pack_extensions({ExtensionKind.HELPER: b"ftp"})
    assert read_extensions(inherit_omitted_fields(record_value(entry(), extras=other), before)) == unpack_extensions(
        SEQ_ADJUST_EXTRAS
    ) | unpack_extensions(other)


def test_older_agent_record_keeps_local_extensions() -> None:
    before = record_value(entry(), extras=SEQ_ADJUST_EXTRAS)
    remote = record_value(entry(), mark=3)
    after = inherit_extension_fields(remote, before)
    assert (after[19], read_extensions(after)) == (3, unpack_extensions(SEQ_ADJUST_EXTRAS))
    assert not state_differs(record_value(entry(), mark=3, extras=SEQ_ADJUST_EXTRAS), after), (
        "the flow must not be written again"
    )
    assert inherit_extension_fields(remote, record_value(entry())) is remote
    assert not read_extensions(
        inherit_extension_fields(remote, replace_extension_fields(before, {ExtensionKind.CUT: bytes(8)}))
    )


def test_record_keeps_longest_observed_timeout() -> None:
    def value_with_timeout(seconds: int) -> bytes:
        return record_value(entry(), extras=pack_extensions({ExtensionKind.TIMEOUT: seconds.to_bytes(4)}))

    assert read_extensions(inherit_omitted_fields(value_with_timeout(50), value_with_timeout(60))) == read_extensions(
        value_with_timeout(60)
    )
    assert not state_differs(value_with_timeout(50), value_with_timeout(60))
    assert state_differs(value_with_timeout(60), value_with_timeout(50))


def test_merge_keeps_longer_custom_timeout_of_remote_record() -> None:
    known = record_value(entry(), timeout_s=200, extras=pack_extensions({ExtensionKind.TIMEOUT: (200).to_bytes(4)}))
    after = merge_remote_record(record_value(entry(), timeout_s=10), known)
    assert (times_ms(after), read_extensions(after)) == (times_ms(known), read_extensions(known))


def test_counters_never_decrease() -> None:
    counters = {"packets_original": 4, "bytes_original": 400, "packets_reply": 5, "bytes_reply": 5_000_000}
    before = record_value(entry(), **counters)
    assert get_counters(inherit_omitted_fields(record_value(entry()), before)) == (4, 400, 5, 5_000_000)
    later = record_value(entry(), **counters | {"bytes_reply": 6_000_000})
    assert inherit_omitted_fields(later, before) == later
    assert get_counters(record_value(entry())) == (0, 0, 0, 0)


def test_counters_continue_after_takeover() -> None:
    before = record_value(entry(), packets_original=4, bytes_original=2**64 - 5)
    after = add_base_counters(record_value(entry(), packets_original=1, bytes_original=100), get_counters(before))
    assert get_counters(after) == (5, 2**64 - 1, 0, 0)
    assert get_counters(add_base_counters(before, (-9, 0, 0, 0)))[0] == 0
