"""The IPVS agent's decisions, checked against a model of the kernel's table."""

import pytest

from rocinante.flows import Backend
from rocinante.flows.value import times_ms
from tests.support.ipvs_kernel import (
    CLOSE,
    DIRECT,
    FIN_WAIT,
    INACTIVE,
    LOCAL,
    SERVER_A,
    SERVER_B,
    KernelEntry,
    connection,
    template,
    udp_flow,
)
from tests.unit.agents.ipvs.director import Director

KINDS = pytest.mark.parametrize("entry", [connection(), udp_flow(), template()], ids=["tcp", "udp", "template"])


@pytest.fixture
def director() -> Director:
    return Director()


@KINDS
def test_own_records_are_written_once_and_never_installed(director: Director, entry: KernelEntry) -> None:
    pair = director.report(entry)
    assert director.write() == [pair]
    director.receive(pair)
    director.receive(pair, updated_ms=director.now_ms + 7)  # raised by the cluster
    director.run(5)
    assert (director.write(), director.kernel.received) == ([], [])


def test_late_echo_causes_only_one_more_write(director: Director) -> None:
    first = director.report(connection())
    director.write()
    director.report(connection(state=FIN_WAIT, timeout_s=120))
    (second,) = director.write()
    assert times_ms(second[1])[1] > times_ms(first[1])[1]
    director.receive(first)
    assert director.write() == [second]
    director.receive(second)
    director.receive(second)
    director.run()
    assert (director.write(), director.kernel.received) == ([], [])


@KINDS
@pytest.mark.parametrize("changes", [{"server": SERVER_B}, {"timeout_s": 20}])
def test_older_record_does_not_overwrite_local_entry(director: Director, entry: KernelEntry, changes: dict) -> None:
    pair = director.report(entry)
    director.write()
    director.receive(director.record(entry._replace(**changes), age_s=1))
    director.run(5)
    assert director.kernel.get(entry) == entry
    assert director.write() == [pair], "the older record has replaced the local one in the cluster"


@KINDS
def test_older_record_with_raised_timestamp_does_not_overwrite_local_entry(
    director: Director, entry: KernelEntry
) -> None:
    director.report(entry)
    director.write()
    raised_ms = director.now_ms + 1
    director.receive(director.record(entry._replace(server=SERVER_B), age_s=30), updated_ms=raised_ms)
    director.run(5)
    assert director.kernel.get(entry) == entry
    ((_, value),) = director.write()
    assert times_ms(value)[1] > raised_ms


@KINDS
@pytest.mark.parametrize("is_link_first", [False, True])
def test_backlog_of_outage_yields_to_later_record(director: Director, entry: KernelEntry, is_link_first: bool) -> None:
    remote = Director()
    queued = director.report(entry)
    for each in (director, remote):
        each.run(10)
    later = remote.report(entry._replace(server=SERVER_B))
    for each in (director, remote):
        each.run(10)
    if not is_link_first:
        assert director.write() == [queued], "a delayed record keeps its timestamp"
        remote.receive(queued)
    director.receive(later)
    for each in (director, remote):
        each.run(10)
    assert (director.write(), director.server(entry), remote.server(entry)) == ([], SERVER_B, SERVER_B)


@KINDS
@pytest.mark.parametrize("is_local", [False, True])
def test_newer_record_moves_entry_to_its_server(director: Director, entry: KernelEntry, is_local: bool) -> None:
    if is_local:
        director.report(entry)
    else:
        director.receive(director.record(entry))
    director.run(1)
    director.receive(director.record(entry._replace(server=SERVER_B)))
    director.run()
    director.now_ms += 500
    director.receive(director.record(entry._replace(server=SERVER_B)))  # must not keep the old template alive
    director.run(3)
    assert director.kernel.get(entry)._replace(timeout_s=0) == entry._replace(server=SERVER_B, timeout_s=0)
    assert director.write() == []


def test_simultaneous_reports_have_one_winner() -> None:
    first, second = Director(), Director()
    pairs = first.report(connection()), second.report(connection(server=SERVER_B))
    first.receive(pairs[1])
    second.receive(pairs[0])
    assert len(first.table.local) + len(second.table.local) == 1


def test_old_record_does_not_displace_connection_that_is_not_reported_yet(director: Director) -> None:
    local, idle = connection(1), connection(2)
    director.kernel.add(local)
    for entry in (local._replace(server=SERVER_B), idle):
        director.receive(director.record(entry, age_s=100))
    director.run(3)
    director.table.apply_reports([director.record(local)])
    director.run(5)
    assert director.server(local) == SERVER_A
    assert director.kernel.get(idle).flags == 0, "the other connection counts as active"


def test_record_from_slower_datacenter_does_not_replace_newer_one(director: Director) -> None:
    director.receive(director.record(connection()))
    director.receive(director.record(connection(server=SERVER_B), age_s=1))
    director.run(5)
    assert director.server(connection()) == SERVER_A


def test_report_wins_over_record_from_faster_clock(director: Director) -> None:
    director.receive(ahead := director.record(connection(), age_s=-30))
    director.report(connection(server=SERVER_B))
    director.receive(ahead)
    director.run(5)
    assert director.server(connection()) == SERVER_B


def test_snapshot_waits_for_scan_but_changes_do_not(director: Director) -> None:
    director.table.start_snapshot()
    director.receive(director.record(connection(1)))
    director.run()
    director.table.finish_snapshot()
    director.receive(director.record(connection(2)))
    director.run(is_scanning=True)
    assert (director.server(connection(1)), director.server(connection(2))) == (None, SERVER_A)
    director.run()
    assert director.server(connection(1)) == SERVER_A


def test_snapshot_rewrites_missing_records_and_installs_nothing_twice(director: Director) -> None:
    kept, lost = director.report(connection(1)), director.report(connection(2))
    director.receive(remote := director.record(connection(3)))
    director.run()
    director.write()
    director.table.start_snapshot()
    director.receive(kept)
    director.receive(remote)
    director.table.finish_snapshot()
    director.run()
    assert (director.write(), len(director.kernel.received)) == ([lost], 1)


@pytest.mark.parametrize(
    ("scanned", "began_here", "record", "age_s", "winner"),
    [
        (connection(timeout_s=890), True, connection(server=SERVER_B), 20, "kernel"),
        (connection(timeout_s=870), True, connection(server=SERVER_B), 20, "cluster"),
        (connection(timeout_s=890), False, connection(), 300, "kernel"),
        (connection(timeout_s=658), False, connection(), 300, "cluster"),
        (connection(timeout_s=100), True, connection(state=FIN_WAIT, timeout_s=120), 5, "kernel"),
        (connection(), False, connection(state=FIN_WAIT, timeout_s=120), 5, "cluster"),
        (udp_flow(timeout_s=100), True, udp_flow(server=SERVER_B), 20, "cluster"),
        (template(timeout_s=100), False, template(server=SERVER_B), 20, "cluster"),
    ],
)
def test_scan_keeps_entry_that_was_used_later(
    director: Director, scanned: KernelEntry, began_here: bool, record: KernelEntry, age_s: int, winner: str
) -> None:
    director.table.start_snapshot()
    director.receive(director.record(record, age_s))
    director.table.finish_snapshot()
    director.scan(scanned, began_here=began_here)
    director.run(5)
    expected, found = scanned if winner == "kernel" else record, director.kernel.get(scanned)
    assert (found.server, found.state) == (expected.server, expected.state)
    assert len(director.write()) == (winner == "kernel")


def test_scan_keeps_method_and_mark_of_known_record(director: Director) -> None:
    director.receive(director.record(connection(flags=DIRECT, mark=7), age_s=300))
    director.scan(connection())
    assert director.write() == [director.record(connection(flags=DIRECT, mark=7))]


def test_added_server_gets_only_its_remote_entries_again(director: Director) -> None:
    director.report(connection(1))
    for entry in (template(), udp_flow(server=SERVER_B)):
        director.receive(director.record(entry))
    director.run()
    director.kernel.received.clear()
    director.table.resend_to_servers({bytes([10, 1, 0, 21])})
    director.run()
    assert [entry.key for entry in director.kernel.received] == [template().key]


def test_deleted_record_is_written_again_by_its_director(director: Director) -> None:
    local, remote = director.report(connection(1)), director.record(connection(2))
    director.receive(remote)
    director.write()
    director.table.apply_deletes([local[0], remote[0]])
    assert (director.write(), director.table.remote) == ([local], {})


@KINDS
def test_cut_ends_entry_and_allows_new_connection(director: Director, entry: KernelEntry) -> None:
    pair = director.report(entry)
    director.write()
    director.cut(pair)
    director.run()
    if entry == connection():
        found = director.kernel.get(entry)
        assert (found.flags, found.state, found.server) == (LOCAL, CLOSE, "0.0.0.0")
    director.table.apply_reports([director.record(entry)])  # was still in the kernel's buffer
    director.run(5)
    assert (director.server(entry), director.write()) == (None, [])
    director.report(entry)
    director.cut(pair, age_s=5)  # delivered again by a snapshot
    director.run(5)
    assert (director.server(entry), len(director.write())) == (SERVER_A, 1)


@pytest.mark.parametrize(("is_written", "server"), [(False, None), (True, SERVER_A)])
def test_late_cut_ends_only_connection_whose_refresh_was_not_written(
    director: Director, is_written: bool, server: str | None
) -> None:
    old = director.record(connection(), age_s=100)
    director.report(connection())
    if is_written:
        director.write()
    director.cut(old, age_s=50)
    director.run(2)
    assert director.server(connection()) == server


def test_cut_while_agent_was_stopped_ends_only_entries_in_kernel(director: Director) -> None:
    for number in (1, 2):
        director.cut(director.record(connection(number), age_s=100), age_s=50)
    director.scan(connection(1))
    director.run(2)
    assert [entry.key for entry in director.kernel.received] == [connection(1).key]
    assert (director.server(connection(1)), director.write()) == (None, [])


def test_foreign_records_are_installed_only_if_usable(director: Director) -> None:
    director.receive(director.record(connection(1)), backend=None)
    director.receive(director.record(connection(2)), backend=Backend(bytes(15) + b"\x01", 80))
    director.receive(director.record(connection(3)), tcp_state=1)
    director.receive(director.record(connection(4)), backend_name="web", deadline_ms=2**64 - 1)
    director.run()
    assert [entry.key for entry in director.kernel.received] == [connection(4).key]


def test_sweep_removes_only_expired_records(director: Director) -> None:
    director.report(udp_flow(1))
    director.receive(director.record(udp_flow(2)))
    kept = director.report(connection(flags=INACTIVE))
    director.now_ms += 361_000
    director.table.start_sweep()
    while director.table.sweep(2, director.now_ms):
        pass
    assert (director.table.local, director.table.remote, director.write()) == (dict([kept]), {}, [kept])
