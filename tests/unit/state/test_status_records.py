"""Tests that filters spare the status records of backends, and that a full table has room for them."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante import limits
from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.flows import FlowFilter, FlowRecord, decode_batch, packed
from rocinante.flows.batch import encode_single_batch
from rocinante.flows.extensions import build_cut_batch
from rocinante.flows.layout import KEY_V6, KEY_V6_BYTES
from rocinante.flows.session import SESSION_ZONE, StatusKind, is_status_key, mask_status_keys, may_contain_status_key
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import LinkSourceState
from rocinante.state.delete_by_filter import FilteredFlowDeletion
from rocinante.tables import constants
from rocinante.tables.flow_commands import RowRange, encode_delete_where, encode_put
from tests.support.status_records import (
    LISTING,
    STATUS_RECORDS,
    VISIBLE_RECORDS,
    get_keys,
    make_session,
    make_status,
)
from tests.unit.state.harness import Driver, copy_machine, upgrade_driver
from tests.unit.state.link_helpers import delete, delete_where, dump_flows, import_changes, put, put_changes

HELD_VERSION = 7
PROTECTED_VERSION = 8
RESERVE = len(StatusKind) - 1
"""One record of each kind other than an intent fills it."""
FILTERS = [{}, {"protocol": [253]}, {"tcp_state": ["NONE"]}, {"address": ["::/0"]}, {"port": [2]}, {"port": [0]}]


def start_cluster(version: int = PROTECTED_VERSION) -> Driver:
    driver = Driver()
    upgrade_driver(driver, version)
    return driver


def fill_cluster(version: int = PROTECTED_VERSION) -> Driver:
    """Returns a cluster in which status records and other flows alternate."""
    driver = start_cluster(version)
    for number, status in enumerate(STATUS_RECORDS):
        put(driver, "dc1", *VISIBLE_RECORDS[number : number + 1])
        put(driver, "dc1", status)
    return driver


def select_keys(flow_filter: FlowFilter, records: list[FlowRecord]) -> set[bytes]:
    """Returns the keys of the records that meet the conditions, whether or not the filter hides them."""
    driver = start_cluster()
    put(driver, "dc1", *records)
    raw_filter = replace(flow_filter, hides_status=False)
    return {key for key, value in dump_flows(driver.machine).items() if raw_filter.matches(key, value, "dc1")}


# --- the definition

_KEYS = st.builds(
    KEY_V6.pack,
    st.sampled_from([0, SESSION_ZONE]),
    st.just(6),
    st.sampled_from([6, 253]),
    st.sampled_from([bytes(16), b"\n" * 16]),
    st.just(b"\xff" * 16),
    st.sampled_from([0, 2]),
    st.sampled_from([0, 1, 2, 5, 255, 256, 257, 65_535]),
)


@given(st.lists(_KEYS, max_size=4))
def test_forms_for_many_keys_agree_with_definition(keys: list[bytes]) -> None:
    data = b"".join(keys)
    expected = list(map(is_status_key, keys))
    assert mask_status_keys(np.frombuffer(data, f"V{KEY_V6_BYTES}")).tolist() == expected
    assert may_contain_status_key(b"header" + data, 6, KEY_V6_BYTES) >= any(expected)
    assert may_contain_status_key(b"header" + bytes(1000 * KEY_V6_BYTES) + data, 6, KEY_V6_BYTES) == any(expected)
    assert may_contain_status_key(b"header" + data, 6) == any(expected)


def test_quick_check_passes_sessions_listings_and_connections() -> None:
    for keys in ([make_session(0).key, LISTING.key], [VISIBLE_RECORDS[1].key]):
        assert not may_contain_status_key(b"".join(keys), 0, KEY_V6_BYTES)


# --- reads


@pytest.mark.parametrize("zone", [None, SESSION_ZONE])
@pytest.mark.parametrize("conditions", FILTERS, ids=str)
def test_reads_include_status_records_only_with_their_zone(conditions: dict, zone: int | None) -> None:
    machine = copy_machine(fill_cluster().machine)
    flow_filter = FlowFilter.parse(**conditions, zone=zone).for_request()
    expected = select_keys(flow_filter, VISIBLE_RECORDS + (STATUS_RECORDS if zone else []))
    assert {flow.key for flow in machine.list_flows(flow_filter, 100, b"", 0).flows} == expected
    traffic = {key for key in expected if not is_status_key(key, with_listings=True)}
    assert {flow.key for flow in machine.get_top_flows(flow_filter, "updated", 100, 0)} == traffic
    assert machine.count_matching_flows(flow_filter, 0) == len(traffic)
    assert machine.count_flows_by_group(flow_filter, 0).total() == len(traffic)
    _, batches, cursor = machine.export_flow_batches(flow_filter, b"", 0)
    batches += machine.export_flow_batches(flow_filter, cursor, 0)[1]
    assert {record.key for batch in batches for record in decode_batch(batch)} == expected


def test_session_counts_and_samples_omit_listings() -> None:
    machine = fill_cluster().machine
    assert machine.count_flows_by_group(FlowFilter(zone=SESSION_ZONE), 0).total() == 2
    assert sum(len(sample.rows) for sample in machine.sample_flows(100, 0)[1]) == len(VISIBLE_RECORDS) - 1


@pytest.mark.parametrize("pack", [bytes, packed])
@pytest.mark.parametrize("count", [1, 2, 300])
def test_status_count_follows_writes_and_reused_rows(count: int, pack) -> None:
    driver = start_cluster()
    put(driver, "dc1", LISTING)
    records = [make_status(number, data=b"") for number in range(count)]
    driver.do(CommandKind.FLOW_PUT, encode_put("dc1", pack(encode_single_batch(records))))
    assert driver.machine.count_status_records() == count
    assert copy_machine(driver.machine).count_status_records() == count
    delete(driver, "dc1", *records)
    put(driver, "dc1", *map(make_session, range(count)))
    assert driver.machine.count_matching_flows(FlowFilter().for_request(), 0) == count
    assert driver.machine.count_status_records() == 0


def test_status_record_of_two_datacenters_counts_once() -> None:
    driver = fill_cluster()
    import_changes(driver, put_changes(STATUS_RECORDS[0], make_session(9), origin="dc2"), origin="dc2")
    assert driver.machine.count_status_records() == len(STATUS_RECORDS)
    assert driver.machine.count_flows_by_origin(with_status=False) == {"dc1": len(VISIBLE_RECORDS), "dc2": 1}


# --- deletions


@pytest.mark.parametrize("version", [HELD_VERSION, PROTECTED_VERSION])
@pytest.mark.parametrize("zone", [None, SESSION_ZONE])
@pytest.mark.parametrize("conditions", FILTERS, ids=str)
def test_deletion_removes_what_the_listing_shows(conditions: dict, zone: int | None, version: int) -> None:
    driver = fill_cluster(version)
    flow_filter = FlowFilter.parse(**conditions, zone=zone).for_request()
    expected = select_keys(flow_filter, VISIBLE_RECORDS + (STATUS_RECORDS if zone else []))
    assert delete_where(driver, flow_filter).deleted == len(expected)
    assert dump_flows(driver.machine).keys() == get_keys(VISIBLE_RECORDS + STATUS_RECORDS) - expected


def test_deletion_spares_status_record_written_after_its_scan() -> None:
    driver = start_cluster()
    put(driver, "dc1", *map(make_session, range(3)))
    body = FilteredFlowDeletion(driver.machine, FlowFilter().for_request()).next_command()
    delete(driver, "dc1", make_session(1))
    put(driver, "dc1", make_status(0))
    assert driver.do(CommandKind.FLOW_DELETE_WHERE, body) == 2
    assert dump_flows(driver.machine).keys() == {make_status(0).key}


def test_held_cluster_rejects_hiding_filter_like_previous_release() -> None:
    body = encode_delete_where(RowRange("dc1", KEY_V6_BYTES, 0, 100), FlowFilter().for_request())
    with pytest.raises(InvalidArgument, match="version 2 is not supported by this node"):
        fill_cluster(HELD_VERSION).do(CommandKind.FLOW_DELETE_WHERE, body)


def test_interrupted_deletion_of_first_range_has_cursor() -> None:
    driver = start_cluster(HELD_VERSION)
    for record in (make_session(0), make_status(0), make_session(1)):
        put(driver, "dc1", record)
    deletion = FilteredFlowDeletion(driver.machine, FlowFilter().for_request())
    deletion.record_applied(1, driver.do(CommandKind.FLOW_DELETE_WHERE, deletion.next_command()))
    assert deletion.cursor
    resumed = FilteredFlowDeletion(driver.machine, deletion.flow_filter, deletion.cursor)
    assert driver.do(CommandKind.FLOW_DELETE_WHERE, resumed.next_command()) == 1


def test_cut_skips_status_records() -> None:
    batch, _ = build_cut_batch(dump_flows(fill_cluster().machine).items(), 5)
    assert get_keys(decode_batch(batch)) == get_keys(VISIBLE_RECORDS)


# --- full tables


@pytest.fixture
def small_reserve(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "STATUS_RESERVE_RECORDS", RESERVE)


def is_applied(driver: Driver, *records: FlowRecord) -> bool:
    outcome = driver.outcome(CommandKind.FLOW_PUT, encode_put("dc1", encode_single_batch(records)))
    return not isinstance(outcome, ResourceExhausted)


@pytest.mark.usefixtures("small_reserve")
@pytest.mark.parametrize(("module", "limit"), [(limits, "FLOW_RECORDS_MAX"), (constants, "FLOW_OVERFLOW_BYTES_MAX")])
def test_table_at_fixed_limit_applies_status_records_within_reserves(module, limit: str, monkeypatch) -> None:
    monkeypatch.setattr(module, limit, 0)
    assert not is_applied(start_cluster(HELD_VERSION), make_status(0, StatusKind.INTENT))
    driver = start_cluster()
    assert not is_applied(driver, make_status(0), make_session(0))
    assert is_applied(driver, *(make_status(0, kind) for kind in StatusKind if kind != StatusKind.INTENT))
    assert not is_applied(driver, make_status(1, 256))
    assert is_applied(driver, make_status(0, data=b"a longer report"))
    for number in range(RESERVE + 1):
        assert is_applied(driver, make_status(number, StatusKind.INTENT)) == (number < RESERVE)


@pytest.mark.usefixtures("small_reserve")
@pytest.mark.parametrize("version", [HELD_VERSION, PROTECTED_VERSION])
@pytest.mark.parametrize("capacity", [(1, 10**6), (10**6, 1)], ids=["flows.max", "flows.maxBytes"])
def test_full_table_imports_status_records_within_reserves(capacity: tuple[int, int], version: int) -> None:
    driver = start_cluster(version)
    put(driver, "dc2", make_session(0))
    source = LinkSourceState(flows_max=capacity[0], flow_bytes_max=capacity[1], is_causal=True)
    reports = [make_status(number) for number in range(RESERVE + 1)]
    intent = make_status(0, StatusKind.INTENT)
    changes = put_changes(make_session(1, application_data=b"cart"), *reports, intent)
    import_changes(driver, changes, source_state=source)
    expected = get_keys([*reports[:RESERVE], intent]) if version == PROTECTED_VERSION else set()
    assert dump_flows(driver.machine).keys() == expected
    assert driver.machine.imports["dc1"].skipped == len(reports) + 2 - len(expected)
