"""Tests which sessions and listings a node accepts when its flow table is full."""

from dataclasses import replace

import pytest

from rocinante.config import ClusterConfig, FlowOptions, NodeConfig
from rocinante.errors import ResourceExhausted
from rocinante.flows import FlowRecord
from rocinante.flows.batch import encode_single_batch
from rocinante.runtime_env import RuntimeEnv
from rocinante.server.node.requests.admission import AdmissionControl
from rocinante.server.node.requests.quotas import QuotaManager
from rocinante.state.command import CommandKind
from rocinante.storage import NodeStorage
from rocinante.storage.engine import MemoryLog, MemorySnapshotStore
from rocinante.tables import constants
from rocinante.tables.flow_commands import encode_delete, encode_put
from tests.support.status_records import CONNECTIONS, make_listing, make_sessions
from tests.unit.state.harness import Driver

FLOWS_MAX = 1000
CONFIG = ClusterConfig("test", (NodeConfig("node1", "127.0.0.1", 35001, 8001),))


class Table:
    def __init__(self) -> None:
        self.now_s = 0.0
        self.driver = Driver()
        self._admission = AdmissionControl(CONFIG)
        self.configure(FlowOptions(max_records=FLOWS_MAX))
        storage = NodeStorage(MemoryLog(), MemorySnapshotStore())
        env = RuntimeEnv(monotonic=lambda: self.now_s)
        self._quotas = QuotaManager(self._admission, storage, self.driver.machine, env)

    def configure(self, options: FlowOptions) -> None:
        self._admission.config = replace(CONFIG, flows=options)

    def force(self, records: list[FlowRecord]) -> None:
        """Applies a write without the quota, like one that was in flight when the table became full."""
        self.driver.do(CommandKind.FLOW_PUT, encode_put("dc1", encode_single_batch(records)))

    def write(self, records: list[FlowRecord]) -> bool:
        try:
            self._quotas.check_command(CommandKind.FLOW_PUT, encode_put("dc1", encode_single_batch(records)))
        except ResourceExhausted:
            return False
        self.force(records)
        return True

    def delete(self, records: list[FlowRecord]) -> None:
        self.driver.do(CommandKind.FLOW_DELETE, encode_delete("dc1", [record.key for record in records]))

    def count_accepted(self, service: str, first: int = 0) -> int:
        """Adds sessions to a service, one per second, until one is rejected."""
        for number in range(first, 2 * FLOWS_MAX):
            self.now_s += 1
            if not self.write(make_sessions(service, 1, number)):
                return number - first
        raise AssertionError("the table has no limit")


@pytest.fixture
def table() -> Table:
    return Table()


def fill(table: Table) -> Table:
    assert table.write(make_sessions("big", FLOWS_MAX))
    return table


def test_only_service_gets_whole_table_and_no_more(table) -> None:
    assert not table.write(make_sessions("big", FLOWS_MAX + 1))
    assert table.write(make_sessions("big", FLOWS_MAX))
    assert not table.write(make_sessions("big", 1, FLOWS_MAX))


def test_each_small_service_gets_half_of_remaining_reserve(table) -> None:
    fill(table)
    assert [table.count_accepted(name) for name in ("a", "b", "c")] == [50, 25, 12]
    assert not table.write([CONNECTIONS[1]])


def test_existing_sessions_of_small_service_do_not_use_reserve(table) -> None:
    assert table.write(make_sessions("web", 20) + make_sessions("big", FLOWS_MAX - 20))
    assert table.count_accepted("web", 20) == 40


def test_small_service_works_after_batches_in_flight_have_overrun_limit(table) -> None:
    table.force(make_sessions("big", 2 * FLOWS_MAX))
    assert table.count_accepted("web") == 50


def test_small_service_works_when_bytes_are_full(table) -> None:
    table.configure(FlowOptions(max_bytes=fill(table).driver.machine.get_flow_usage()[1]))
    assert not table.write(make_sessions("big", 1, FLOWS_MAX))
    assert not table.write(make_sessions("web", 20, application_data=bytes(1000)))
    assert table.count_accepted("web") == 50


@pytest.mark.parametrize("other", [CONNECTIONS[1], *make_sessions("big", 1, FLOWS_MAX)], ids=["connection", "session"])
def test_session_of_small_service_does_not_admit_rest_of_its_batch(table, other) -> None:
    assert not fill(table).write([*make_sessions("web", 1), other])


def test_service_that_has_shrunk_is_small_within_a_second(table) -> None:
    assert not fill(table).write(make_sessions("big", 1, FLOWS_MAX))
    table.delete(make_sessions("big", FLOWS_MAX))
    assert table.write(make_sessions("other", FLOWS_MAX))
    table.now_s += 1
    assert table.write(make_sessions("big", 1))
    assert not table.write(make_sessions("other", 1, FLOWS_MAX))


def test_full_table_accepts_listings_of_any_service_within_their_reserve(table, monkeypatch) -> None:
    monkeypatch.setattr(constants, "STATUS_RESERVE_RECORDS", 2)
    assert fill(table).write([make_listing(1, "big"), make_listing(2, "big")])
    table.now_s += 1
    assert not table.write([make_listing(3, "big")])


def test_sizes_of_services_are_estimated_from_sample(table, monkeypatch) -> None:
    monkeypatch.setattr(constants, "SERVICE_SAMPLE_ROWS", 100)
    pairs = zip(make_sessions("a", 500), make_sessions("b", 500), strict=True)
    table.force([record for pair in pairs for record in pair])
    table.delete(make_sessions("b", 250))
    assert table.driver.machine.estimate_service_sizes() == pytest.approx({b"a": 500, b"b": 250}, abs=15)
