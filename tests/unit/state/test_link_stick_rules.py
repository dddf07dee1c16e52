"""Direct tests of the rules for stick entries in docs/internals/links.md. test_stick_links.py has the others."""

from unittest.mock import patch

from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import LinkSourceState, encode_incarnation
from rocinante.state.stick_tables import constants
from rocinante.stick_tables.batch import StickEntry
from tests.unit.state.harness import Driver, copy_machine
from tests.unit.state.link_helpers import import_changes
from tests.unit.state.stick_datacenters import KEYS, TABLE, Datacenter, StickReplica
from tests.unit.state.stick_helpers import NOW_MS, TABLES, clear, list_entries, put

AGENT = 1
"""The `seen` of an HAProxy agent that knows no clear."""


class Site(Datacenter):
    """A linked datacenter. Times are in seconds after `NOW_MS`, and keys are numbers."""

    def __init__(self, name: str, cluster_version: int = 6) -> None:
        super().__init__(name, 0, cluster_version)
        self.source_state = LinkSourceState(is_causal=True)
        self.driver.do(CommandKind.LINK_EPOCH, encode_incarnation(1))

    def import_from(self, other: Datacenter, changes: bytes, now_ms: int) -> None:
        assert import_changes(self.driver, changes, origin=other.name, local_ms=now_ms, source_state=self.source_state)
        self.record_local_changes()

    def put(self, at_s: int, key: int, data: bytes, seen: int = 0) -> None:
        put(self.driver, TABLE, StickEntry(key.to_bytes(4), data), now_ms=NOW_MS + at_s * 1000, seen=seen)
        self.record_local_changes()

    def clear(self, at_s: int, *keys: int) -> None:
        typed_keys = [(int(TABLE.key_type), key.to_bytes(4)) for key in keys]
        clear(self.driver, TABLE.name, *typed_keys, now_ms=NOW_MS + at_s * 1000)
        self.record_local_changes()

    def pull(self, other: Site, at_s: int) -> None:
        self.import_next(other, NOW_MS + at_s * 1000, len(other.outgoing), 0)

    def entries(self) -> dict[int, bytes]:
        return {int.from_bytes(key): data for (_, _, key), (data, _) in list_entries(self.driver.machine).items()}


def converge(one: Site, two: Site, at_s: int) -> dict[int, bytes]:
    for _ in range(2):
        two.pull(one, at_s)
        one.pull(two, at_s)
    assert one.entries() == two.entries()
    return one.entries()


def make_pair(second_version: int = 6) -> tuple[Site, Site]:
    """Returns two sites that have the entries 0 and 1."""
    one = Site("dc1")
    two = Site("dc2", second_version)
    for key in (0, 1):
        one.put(0, key, b"old")
    converge(one, two, 0)
    return one, two


def test_later_write_wins_and_greater_data_breaks_ties() -> None:
    one, two = make_pair()
    one.put(1, 0, b"a")
    two.put(1, 0, b"b")
    one.put(3, 1, b"a")
    two.put(2, 1, b"b")
    one.pull(two, 4)
    assert one.entries() == {0: b"b", 1: b"a"}
    assert converge(one, two, 4) == {0: b"b", 1: b"a"}


def test_overwrite_wins_despite_slower_clock() -> None:
    one, two = make_pair()
    two.put(0, 1, b"unrelated")
    one.put(5, 0, b"first")
    two.pull(one, 1)
    two.put(1, 0, b"second")
    assert converge(one, two, 6)[0] == b"second"


def test_clear_spares_later_new_entries_only() -> None:
    for version in (5, 6):
        for keys in ((), range(5)):
            one, two = make_pair(version)
            one.put(9, 2, b"before the clear")
            two.clear(10, *keys)
            one.put(15, 0, b"refreshed", AGENT)
            one.put(15, 1, b"banned")
            one.put(15, 3, b"new client", AGENT)
            one.put(16, 3, b"second request", AGENT)
            one.driver = Driver(copy_machine(one.driver.machine))
            assert converge(one, two, 20) == {1: b"banned", 3: b"second request"}
            assert list_entries(two.driver.machine, NOW_MS + 20_000)[TABLE, "", KEYS[1]][1] == 55_000
            two.clear(21, *keys)
            assert converge(one, two, 22) == {}


def test_reissued_entry_is_ordered_by_its_time_against_writes_after_clear() -> None:
    one, two = make_pair()
    two.clear(10)
    two.put(12, 0, b"earlier")
    for key in (0, 1):
        one.put(15, key, b"banned")
    two.put(18, 1, b"later")
    assert converge(one, two, 20) == {0: b"banned", 1: b"later"}


def test_clear_spares_entry_that_wiped_site_wrote_before_its_first_import() -> None:
    _, two = make_pair()
    two.clear(10)
    wiped = Site("dc3")
    wiped.put(15, 2, b"banned")
    assert converge(wiped, two, 20) == {2: b"banned"}


def test_clear_removes_received_entry_despite_slower_clock() -> None:
    one, two = make_pair()
    one.put(8, 2, b"banned")
    two.pull(one, 1)
    two.clear(1)
    assert converge(one, two, 9) == {}


def test_clear_spares_nothing_without_common_clock() -> None:
    one, two = make_pair()
    one.source_state = LinkSourceState()
    two.clear(10)
    one.put(15, 2, b"banned")
    assert converge(one, two, 20) == {}


def test_cleared_write_does_not_survive_in_place_of_new_entry() -> None:
    one, two = make_pair()
    two.clear(1, 0)
    two.put(2, 0, b"cleared again")
    one.put(15, 0, b"banned")
    one.pull(two, 16)
    two.clear(5, 0)
    assert converge(one, two, 17).get(0) != b"cleared again"


def test_reissued_entry_that_precedes_its_clear_replaces_no_later_entry() -> None:
    for cluster_version, winner in (8, b"earlier"), (9, b"later"):
        one, two, three = (Site(f"dc{number}", cluster_version) for number in (1, 2, 3))
        one.put(0, 1, b"old")
        one.clear(10)
        two.put(14, 0, b"earlier")
        three.put(18, 0, b"later")
        two.pull(one, 20)
        three.pull(two, 21)
        assert three.entries() == {0: winner}
        three.pull(one, 22)
        assert converge(two, three, 23) == {0: winner}


def test_log_of_new_entries_keeps_the_most_recent() -> None:
    one, two = make_pair()
    two.clear(10)
    with patch.object(constants, "NEW_ENTRY_LOG_BYTES_MAX", 40):
        for key in range(5):
            one.put(15, key, b"banned")
    assert converge(one, two, 20).keys() == {3, 4}


def test_entries_from_full_sync_are_relayed_to_all_subscribers() -> None:
    one, _ = make_pair()
    three = StickReplica("dc3", 6)
    three.apply_import("dc1", "dc1", one.driver.machine.export_stick_chunk(None, NOW_MS).changes, NOW_MS, part=1)
    assert three.driver.events is not None
    assert [change.export_origin for change in three.driver.events.sticks] == [""]


def test_full_tables_skip_new_entries_but_apply_updates_and_clears() -> None:
    one, two = make_pair()
    for key in range(12):
        one.put(1, key, b"new")
    one.put(1, 0, b"updated")
    one.clear(1, 11)
    with patch.object(constants, "ENTRIES_MAX", 10):
        two.pull(one, 1)
        assert two.entries() == dict.fromkeys(range(9), b"new") | {0: b"updated"}
        assert copy_machine(two.driver.machine).imports["dc1"].skipped_sticks == 3
        assert two.driver.machine.count_importable_stick_entries() == 0
        two.put(2, 99, b"the reserve")
        one.clear(2, 1, 2, 3)
        two.pull(one, 2)
        assert two.driver.machine.count_importable_stick_entries() == 2
        two.full_sync(one, NOW_MS + 3_000)
    assert two.entries() == one.entries() | {99: b"the reserve"}


def test_import_respects_limits_on_long_data_and_tables() -> None:
    one, two = make_pair()
    for key in (2, 3):
        one.put(1, key, bytes(1_000))
    one.put(1, 4, b"short")
    put(one.driver, TABLES[1], StickEntry(b"name", b"1"))
    one.record_local_changes()
    with patch.multiple(constants, OUTSIDE_BYTES_MAX=2_100, TABLES_MAX=1):
        two.pull(one, 1)
    link = two.driver.machine.imports["dc1"]
    assert (two.entries().keys(), link.skipped_sticks, link.rejected) == ({0, 1, 2, 4}, 2, 0)
