"""Tests for how flow memory is accounted, limited and released."""

import psutil
import pytest

from rocinante.errors import ResourceExhausted
from rocinante.flows import FlowFilter, FlowRecord, FlowTuple, encode_batch
from rocinante.state.command import CommandKind
from rocinante.tables import constants
from rocinante.tables.flow_commands import encode_delete, encode_put
from tests.unit.state.harness import Driver, copy_machine
from tests.unit.state.link_helpers import delete_where, put

MIB = 1024 * 1024
V4_BYTES, V6_BYTES, OVERFLOW_BYTES = 106, 166, 150
"""Sizes documented in docs/internals/flow-format.md."""


def flow(number: int, *, data: bytes = b"", v6: bool = False) -> FlowRecord:
    source = f"10.{number >> 16}.{number >> 8 & 255}.{number & 255}:7"
    ends = (f"[2001:db8::{number:x}]:7", "[::1]:80") if v6 else (source, "192.0.2.1:80")
    return FlowRecord(FlowTuple.from_text("udp", *ends), updated_ms=1, application_data=data)


def test_memory_accounting_matches_documentation() -> None:
    driver, value_bytes = Driver(), 110 + 3
    machine = driver.machine
    for step, (records, expected) in enumerate(
        [
            ([flow(1), flow(2)], 2 * V4_BYTES),
            ([flow(1, v6=True)], 2 * V4_BYTES + V6_BYTES),
            ([flow(2, data=b"x" * 10)], 2 * V4_BYTES + V6_BYTES + OVERFLOW_BYTES + value_bytes + 10),
            ([flow(2, data=b"x" * 4)], 2 * V4_BYTES + V6_BYTES + OVERFLOW_BYTES + value_bytes + 4),
            ([flow(3, data=b"x"), flow(3)], 3 * V4_BYTES + V6_BYTES + OVERFLOW_BYTES + value_bytes + 4),
            ([flow(2)], 3 * V4_BYTES + V6_BYTES),
        ]
    ):
        # Put one at a time: if a key is in both a fixed and a variable batch, `encode_batch` emits the fixed one first.
        for record in records:
            put(driver, "dc1", record)
        assert machine.get_flow_size_bytes() == expected, f"step {step}"
        assert copy_machine(machine).get_flow_size_bytes() == expected
    driver.do(CommandKind.FLOW_DELETE, encode_delete("", [flow(1).key, flow(1, v6=True).key]))
    assert machine.get_flow_size_bytes() == 2 * V4_BYTES
    assert machine.sizes()["flow_bytes"] == 2 * V4_BYTES


def test_flow_put_beyond_application_data_limit_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "FLOW_OVERFLOW_BYTES_MAX", 2_000)
    driver = Driver()
    put(driver, "dc1", flow(1, data=b"x" * 900))
    with pytest.raises(ResourceExhausted, match="application data"):
        put(driver, "dc1", flow(2, data=b"x" * 900))
    put(driver, "dc1", flow(3))
    assert driver.machine.count_flow_records() == 2


def test_new_flow_count_excludes_updates() -> None:
    driver = Driver()
    put(driver, "dc1", flow(1), flow(2), flow(1, v6=True), flow(9, data=b"x"))
    for records, expected in (
        ([flow(1), flow(2)], 0),
        ([flow(2), flow(3), flow(4)], 2),
        ([flow(1, v6=True), flow(2, v6=True)], 1),
        ([flow(9, data=b"y"), flow(10, data=b"y")], 1),
    ):
        (batch,) = encode_batch(records)
        assert driver.machine.count_new_flows(batch) == expected


@pytest.mark.slow
def test_emptied_table_releases_memory_in_steps() -> None:
    driver = Driver()
    (pattern,) = encode_batch([flow(number) for number in range(65_536)])
    head, width = pattern[:12], 90
    for zone in range(8):
        batch = bytearray(pattern)
        batch[12::width] = bytes([zone]) * 65_536  # use a different zone
        driver.do(CommandKind.FLOW_PUT, encode_put("dc1", bytes(batch)))
    assert pattern.startswith(head)
    peak_rss = psutil.Process().memory_info().rss
    frozen = driver.machine.freeze()
    delete_where(driver, FlowFilter())
    assert driver.machine.count_flow_records() == 0
    assert list(driver.machine.release_memory()) == [], "the table is still in use by a snapshot"
    put(driver, "dc1", flow(1))
    frozen.close()
    steps = list(driver.machine.release_memory())
    assert max(steps) <= constants.FLOW_RELEASE_STEP_BYTES
    assert sum(steps) > 8 * 65_536 * 100
    assert peak_rss - psutil.Process().memory_info().rss > 30 * MIB
    assert list(driver.machine.release_memory()) == []
    assert driver.machine.count_flow_records() == 1


def test_snapshot_restore_releases_replaced_tables() -> None:
    driver, other = Driver(), Driver()
    put(driver, "dc1", *(flow(number) for number in range(3_000)))
    put(other, "dc1", flow(1))
    with other.machine.freeze() as frozen:
        driver.machine.restore(list(frozen.chunks()))
    assert sum(driver.machine.release_memory()) > 3_000 * 100
    assert driver.machine.count_flow_records() == 1
