"""Tests how the entries of HAProxy's stick tables count as the sessions of a backend."""

import pytest

from rocinante.backends.records import HAPROXY_AGENT, digest_intents
from rocinante.backends.votes import BackendEntry
from rocinante.formats.backends import BackendState
from rocinante.state.command import CommandKind
from rocinante.state.stick_tables.commands import encode_stick_put
from rocinante.stick_tables import TYPES, Column, KeyType, StickEntry, StickTable, encode_data, table_bytes
from rocinante.stick_tables.batch import encode_entries
from tests.support.balancers import make_report
from tests.unit.server.monitoring.status_records import A, B, StatusNode

TABLE = StickTable("app", KeyType.INT, 4, 60_000, (Column(TYPES[0]), Column(TYPES[2]), Column(TYPES[19])))
LONG_NAME = "a-server-name-that-does-not-fit-into-a-slot-"


class HaproxyNode(StatusNode):
    """A node to which a HAProxy agent has confirmed the drain of A."""

    def confirm(self, names=("app/s1", "app/s2"), **fields):
        digest = digest_intents([self.set_state(A, BackendState.DRAINING)])
        entries = {
            address: BackendEntry(stick_servers=(name,), connections=0)
            for address, name in zip((A, B), names, strict=True)
        }
        fields |= {"kind": HAPROXY_AGENT, "check_timeout_ms": 0, "counts_connections": True}
        self.report(1, entries, intents_digest=digest, **fields)

    def stick(self, *servers):
        """Stores an entry for each server name or ID."""
        values = ({"server_id" if isinstance(server, int) else "server_key": server} for server in servers)
        entries = [
            StickEntry(number.to_bytes(4), encode_data(TABLE, item | {"gpc0": 1000 * number}))
            for number, item in enumerate(values)
        ]
        body = encode_stick_put(self.now_ms(), table_bytes(TABLE), "", "", encode_entries(entries), 0)
        self.apply(CommandKind.STICK_PUT, body)


@pytest.fixture
def node():
    node = HaproxyNode()
    node.confirm()
    return node


@pytest.mark.parametrize(
    ("servers", "sessions"), [(["s1", "s2", "s1", ""], 2), ([A, B, B], 1), (["s1", A], 2), (["s2", B, ""], 0)]
)
def test_entries_count_by_name_or_address(node, servers, sessions):
    node.stick(*servers)
    backend = node.get_backend()
    assert backend.sessions == sessions
    assert backend.safe_to_stop == (not sessions)
    assert backend.earliest_end_ms == (node.now_ms() + TABLE.expire_ms if sessions else 0)


def test_long_names_are_told_apart(node):
    node.confirm([f"app/{LONG_NAME}{number}" for number in (1, 2)])
    node.stick(*(f"{LONG_NAME}{number}" for number in (1, 2, 1, 2, 2)))
    assert [node.get_backend(address).sessions for address in (A, B)] == [2, 3]


@pytest.mark.parametrize(("server", "name"), [("s3", "s3"), ("10.9.9.9:80", "10.9.9.9:80"), (1, "#1")])
def test_entry_that_no_report_explains_is_unknown_until_it_expires(node, server, name):
    node.stick("s2", "", server)
    backend = node.get_backend()
    assert backend.sessions is None
    assert not backend.safe_to_stop
    assert f"table app has entries for '{name}'" in backend.waiting_for[0]
    node.now_s += TABLE.expire_ms / 1000
    node.confirm()
    assert node.get_backend().safe_to_stop


def test_missing_table_is_unknown(node):
    assert node.get_backend().sessions is None


def test_sessions_are_unknown_as_soon_as_the_agent_stops(node):
    node.stick("s2")
    node.confirm(stopped_ms=node.now_ms())
    assert node.get_backend().sessions is None


def test_agent_that_cannot_write_its_report_blocks_a_drain(node):
    node.stick("s2")
    node.balancers.record_report(make_report(7, pid=7, status_instance="7", ready=False, problem="no permission"))
    assert node.get_unconfirmed() == ("web on lb7 (pid 4007): no permission",)
    assert node.get_backend().sessions is None
