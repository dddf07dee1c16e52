"""Tests that deletion by filter works in row ranges, is deterministic and removes exactly the matching flows."""

import random

import pytest

from rocinante.errors import InvalidArgument
from rocinante.flows import FlowFilter, FlowRecord, FlowTuple
from rocinante.state.command import CommandKind
from rocinante.state.delete_by_filter import FilteredFlowDeletion
from rocinante.state.machine import StateMachine
from rocinante.tables import constants
from rocinante.tables.events import FlowChangeKind
from rocinante.tables.flow_commands import RowRange, encode_delete_where
from tests.unit.state.harness import Driver, copy_machine, state_digest
from tests.unit.state.link_helpers import delete_where, put


def flow(number: int, *, port: int = 80, deadline_ms: int = 0, name: str = "", protocol: str = "tcp") -> FlowRecord:
    if number % 7 == 0:
        original = FlowTuple.from_text(protocol, f"[2001:db8::{number:x}]:1000", f"[::1]:{port}")
    else:
        original = FlowTuple.from_text(protocol, f"10.0.{number >> 8}.{number & 255}:1000", f"192.0.2.1:{port}")
    return FlowRecord(original, updated_ms=1, deadline_ms=deadline_ms, backend_name=name)


def list_flow_keys(machine: StateMachine) -> set[tuple[str, bytes]]:
    listed_keys: set[tuple[str, bytes]] = set()
    for origin in machine.count_flows_by_origin():
        cursor = b""
        while True:
            page = machine.list_flows(FlowFilter(origin=origin), 1000, cursor, 0)
            listed_keys |= {(entry.origin, entry.key) for entry in page.flows}
            cursor = page.cursor
            if not cursor:
                break
    return listed_keys


@pytest.mark.parametrize(
    "conditions",
    [
        {"port": [81]},
        {"address": ["10.0.1.0/24"]},
        {"address": ["2001:db8::/120"]},
        {"protocol": ["udp"], "port": [80]},
        {"backend": "web-3"},
        {"origin": "dc2"},
        {"origin": "dc1", "port": [82]},
        {},
        {"zone": 9},
    ],
    ids=str,
)
def test_deletion_removes_exactly_matching_flows(
    conditions: dict[str, object], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "FLOW_EXPIRE_ROWS_MAX", 64)
    driver, rng = Driver(), random.Random(7)
    records = [
        flow(
            number,
            port=80 + number % 3,
            deadline_ms=number % 2,
            name=f"web-{number % 5}" if number % 4 == 0 else "",
            protocol=rng.choice(("tcp", "udp")),
        )
        for number in range(700)
    ]
    for origin in ("dc1", "dc2"):
        put(driver, origin, *records)
    flow_filter = FlowFilter.parse(**conditions)  # type: ignore[arg-type]
    matching = {
        (origin, record.key)
        for origin in ("dc1", "dc2")
        for record in records
        if flow_filter.matches(record.key, driver.machine.get_flows([record.key], 0, origin)[0].value, origin)  # type: ignore[union-attr]
    }
    replica = copy_machine(driver.machine)
    log_length = len(driver.log)
    deletion = delete_where(driver, flow_filter)
    assert deletion.deleted == len(matching)
    for data in driver.log[log_length:]:  # replay on a replica restored from a snapshot
        replica.apply(replica.position.index + 1, 1, data)
    assert state_digest(replica) == state_digest(driver.machine)
    remaining = {(origin, record.key) for origin in ("dc1", "dc2") for record in records} - matching
    assert driver.machine.count_flow_records() == len(remaining)
    assert list_flow_keys(driver.machine) == remaining


def test_deletion_keeps_flow_that_no_longer_matches() -> None:
    driver = Driver()
    put(driver, "dc1", *(flow(number) for number in range(1, 7)))
    deletion = FilteredFlowDeletion(driver.machine, FlowFilter.parse(backend="old"))
    assert deletion.next_command() is None
    assert deletion.complete
    put(driver, "dc1", flow(2, name="old"))
    second = FilteredFlowDeletion(driver.machine, FlowFilter.parse(backend="old"))
    body = second.next_command()
    assert body is not None
    put(driver, "dc1", flow(2, name="new"))  # between the scan and the command
    assert driver.do(CommandKind.FLOW_DELETE_WHERE, body) == 0
    assert driver.machine.count_flow_records() == 6


def test_deletion_reports_keys_to_watchers() -> None:
    driver = Driver()
    put(driver, "dc1", flow(1), flow(2, port=81), flow(3))
    delete_where(driver, FlowFilter.parse(port=[80], origin="dc1"))
    assert driver.events is not None
    (change,) = driver.events.flows
    assert (change.kind, change.origin, set(change.keys)) == (FlowChangeKind.DELETE, "dc1", {flow(1).key, flow(3).key})


def test_deletion_resumes_from_cursor_on_another_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "FLOW_EXPIRE_ROWS_MAX", 50)
    driver = Driver()
    put(driver, "dc1", *(flow(number) for number in range(1, 400)))
    deletion = FilteredFlowDeletion(driver.machine, FlowFilter())
    total, rows_scanned = 0, 0
    while not deletion.complete:
        body = deletion.next_command()
        if body is not None:
            deletion.record_applied(1, driver.do(CommandKind.FLOW_DELETE_WHERE, body))
        total, rows_scanned = total + deletion.deleted, rows_scanned + deletion.rows_scanned
        deletion = FilteredFlowDeletion(
            copy_machine(driver.machine), deletion.flow_filter, deletion.cursor, complete=deletion.complete
        )
    assert (total, rows_scanned) == (399, 399)
    assert driver.machine.count_flow_records() == 0


@pytest.mark.parametrize(
    ("body", "field"),
    [
        (b"", "rows"),
        (encode_delete_where(RowRange("dc1", 17, 0, 1), FlowFilter()), "rows"),
        (encode_delete_where(RowRange("dc1", 16, 3, 3), FlowFilter()), "rows"),
        (encode_delete_where(RowRange("dc1", 16, 0, constants.FLOW_EXPIRE_ROWS_MAX + 1), FlowFilter()), "rows"),
        (encode_delete_where(RowRange("dc1", 16, 0, 1), FlowFilter())[:-1], "filter"),
        (encode_delete_where(RowRange("dc1", 16, 0, 1), FlowFilter()) + b"x", "filter"),
        (encode_delete_where(RowRange("dc1", 16, 0, 1), FlowFilter())[:10], "origin"),
    ],
)
def test_malformed_command_names_field_and_changes_nothing(body: bytes, field: str) -> None:
    driver = Driver()
    put(driver, "dc1", flow(1))
    with pytest.raises(InvalidArgument) as caught:
        driver.do(CommandKind.FLOW_DELETE_WHERE, body)
    assert caught.value.field == field
    assert driver.machine.count_flow_records() == 1
