"""Tests of converting and merging flow records with and without conntrack extensions."""

from __future__ import annotations

from typing import Any

import pytest

from rocinante.agents.conntrack.convert import (
    batch_of,
    batches_of,
    counted_on,
    counters_of,
    entry_of,
    kind_of,
    merged,
    record_of,
    said_before,
    same_way,
    tells_more,
    with_extras,
    with_facts_of,
)
from rocinante.agents.conntrack.entry import Entry
from rocinante.agents.conntrack.flow import Flow
from rocinante.flows import BatchKind, FlowRecord, FlowTuple, decode_batch, encode_batch
from rocinante.flows.extensions import Extra, extras_of, pack_extras, unpack_extras
from rocinante.flows.value import times_ms
from tests.support.conntrack_entries import NOW, V6, entry

SHIFTED = pack_extras({Extra.ADJUSTED: bytes(12) + b"\0\0\0\x01\0\0\0\x02\0\0\0\x03"})


def value_of(given: Entry, **fields: Any) -> bytes:
    return record_of(given._replace(**fields), NOW, 0)[1]


@pytest.mark.parametrize("given", [entry(), entry(**V6)], ids=["IPv4", "IPv6"])
def test_facts_travel_with_the_entry(given: Entry) -> None:
    shifted = given._replace(extras=SHIFTED)
    key, value = record_of(shifted, NOW, 0)
    assert key == record_of(given, NOW, 0)[0]
    again = entry_of(key, value, NOW)
    assert again is not None
    assert again == shifted._replace(status=again.status)
    assert kind_of(key, value) is BatchKind.VARIABLE
    (record,) = decode_batch(batch_of(BatchKind.VARIABLE, [(key, value)]))
    assert unpack_extras(record.application_data) == unpack_extras(SHIFTED)
    assert record.reply is not None
    assert record.reply.source == given.reply_source


def test_an_entry_without_facts_has_the_narrow_shape() -> None:
    key, value = record_of(entry(), NOW, 0)
    assert (len(value), kind_of(key, value)) == (74, BatchKind.V4)
    assert with_extras(value, {}) == value
    assert with_extras(with_extras(value, {Extra.CUT_OFF: bytes(8)}), {}) == value


def test_a_backend_of_another_program_keeps_its_place() -> None:
    original = FlowTuple.from_text("tcp", "192.0.2.7:41000", "203.0.113.9:443")
    record = FlowRecord(original, backend="10.0.0.5:80", deadline_ms=NOW, updated_ms=NOW)
    (batch,) = encode_batch([record])
    cut = with_extras(batch[28:], {Extra.CUT_OFF: bytes(8)})
    (again,) = decode_batch(batch_of(BatchKind.VARIABLE, [(original.key(), cut)]))
    assert again.backend == decode_batch(batch)[0].backend
    assert with_extras(cut, {}) == batch[28:]


def test_flows_go_into_batches_of_their_kind() -> None:
    given = [
        entry(),
        entry(**V6),
        entry("192.0.2.8:1 > 203.0.113.9:1", mark=1)._replace(extras=SHIFTED),
        entry("192.0.2.9:1 > 203.0.113.9:1"),
    ]
    flows = [Flow(*record_of(each, NOW, 0), 0) for each in given]
    made = {batch[5]: (some, decode_batch(batch)) for some, batch in batches_of(flows)}
    assert {kind: [flows.index(flow) for flow in some] for kind, (some, _) in made.items()} == {
        1: [0, 3],
        2: [1],
        3: [2],
    }
    assert all(
        [record.original.key() for record in records] == [flow.key for flow in some] for some, records in made.values()
    )


def test_records_of_two_shapes_are_compared_by_what_they_say() -> None:
    plain, shifted = value_of(entry()), value_of(entry(), extras=SHIFTED)
    assert not tells_more(plain, shifted), "an older agent's record without extensions must not count as a change"
    assert tells_more(shifted, plain)
    assert tells_more(value_of(entry(), mark=9), shifted)
    assert tells_more(value_of(entry(tcp_state=4)), shifted)
    assert tells_more(value_of(entry(), status=0x0A), shifted)
    assert same_way(plain, shifted)
    assert not same_way(shifted, plain), "another gateway would not adjust the sequence numbers"
    assert not same_way(value_of(entry(), reply_destination_port=7), shifted)


def test_an_event_that_does_not_repeat_the_facts_leaves_them() -> None:
    before = value_of(entry(), extras=SHIFTED)
    after = said_before(value_of(entry(tcp_state=0xFF, mark=3)), before)
    assert extras_of(after) == unpack_extras(SHIFTED)
    assert (after[22], after[19]) == (3, 3)
    other = pack_extras({Extra.HELPER: b"ftp"})
    assert extras_of(said_before(value_of(entry(), extras=other), before)) == unpack_extras(SHIFTED) | unpack_extras(
        other
    )


def test_a_record_of_an_older_gateway_takes_no_facts_away() -> None:
    before = value_of(entry(), extras=SHIFTED)
    theirs = value_of(entry(), mark=3)
    after = with_facts_of(theirs, before)
    assert (after[19], extras_of(after)) == (3, unpack_extras(SHIFTED))
    assert not tells_more(value_of(entry(), mark=3, extras=SHIFTED), after), "the flow must not be written again"
    assert with_facts_of(theirs, value_of(entry())) is theirs
    assert not extras_of(with_facts_of(theirs, with_extras(before, {Extra.CUT_OFF: bytes(8)})))


def test_the_longest_time_out_that_was_seen_is_the_policys() -> None:
    def left(seconds: int) -> bytes:
        return value_of(entry(), extras=pack_extras({Extra.TIMEOUT: seconds.to_bytes(4)}))

    assert extras_of(said_before(left(50), left(60))) == extras_of(left(60))
    assert not tells_more(left(50), left(60))
    assert tells_more(left(60), left(50))


def test_a_merged_record_lives_as_long_as_the_policy_said() -> None:
    known = value_of(entry(), timeout_s=200, extras=pack_extras({Extra.TIMEOUT: (200).to_bytes(4)}))
    after = merged(value_of(entry(), timeout_s=10), known)
    assert (times_ms(after), extras_of(after)) == (times_ms(known), extras_of(known))


def test_counters_never_fall() -> None:
    counted = {"packets_original": 4, "bytes_original": 400, "packets_reply": 5, "bytes_reply": 5_000_000}
    before = value_of(entry(), **counted)
    assert counters_of(said_before(value_of(entry()), before)) == (4, 400, 5, 5_000_000)
    later = value_of(entry(), **counted | {"bytes_reply": 6_000_000})
    assert said_before(later, before) == later
    assert counters_of(value_of(entry())) is None


def test_a_gateway_that_takes_over_counts_on() -> None:
    before = value_of(entry(), packets_original=4, bytes_original=2**64 - 5)
    after = counted_on(value_of(entry(), packets_original=1, bytes_original=100), counters_of(before))
    assert counters_of(after) == (5, 2**64 - 1, 0, 0)
    assert counted_on(before, None) is before
