"""Tests that replicated keys converge across three datacenters, in any order of events."""

from __future__ import annotations

import random
import struct

import pytest

from rocinante import limits
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import bounds
from rocinante.state.command import Kind
from rocinante.state.leases import Uptime, encode_lease, encode_uptime
from rocinante.state.links.commands import KEYS_KIND, encode_keys, encode_link_keys
from rocinante.state.machine import StateMachine
from rocinante.state.replicated_keys.keys import Side
from rocinante.state.replicated_keys.writes import Frame, KeyEntry, Stamp, Told, encode_frame
from rocinante.state.versions import NEWEST, encode_rules
from tests.unit.state.harness import Driver, content, copy, digest
from tests.unit.state.link_helpers import flow, imports, put
from tests.unit.state.replicated_keys import PREFIX, Datacenter, KeyLink, hub, live, mesh, settle


def three_of_them() -> tuple[Datacenter, Datacenter, Datacenter]:
    return Datacenter("dc1"), Datacenter("dc2"), Datacenter("dc3")


@pytest.mark.parametrize("seed", range(60))
def test_three_datacenters_come_to_the_same(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Runs random writes, deletions, clock changes, disconnects and outages, with a low limit on tombstones."""
    monkeypatch.setattr(bounds, "LINK_DELETES_MAX", random.Random(seed).choice([1, 3, 1000]))
    monkeypatch.setattr(bounds, "KV_PIECE_KEYS", 2)
    chance = random.Random(seed)
    datacenters = three_of_them()
    links = hub(*datacenters) if seed % 3 == 0 else mesh(*datacenters)
    live(datacenters, links, chance, 150)
    for datacenter in datacenters:
        assert digest(copy(datacenter.machine)) == digest(datacenter.machine)


def test_a_key_that_both_wrote_without_knowing_is_a_conflict_with_both_values() -> None:
    one, two, three = datacenters = three_of_them()
    links = mesh(*datacenters)
    one.put(b"k/a", b"first")
    settle(links)
    one.time(5000)
    two.time(5001)
    one.put(b"k/a", b"one")
    two.put(b"k/a", b"two" * 1000)
    three.put(b"elsewhere", b"stays")
    settle(links)
    for datacenter in datacenters:
        assert datacenter.keys() == {b"k/a": b"two" * 1000} | ({b"elsewhere": b"stays"} if datacenter is three else {})
        (conflict,) = datacenter.machine.key_conflicts()
        assert (conflict.key, conflict.lost) == (b"k/a", Side("dc1", 5000, b"one", 3))
        assert conflict.won == Side("dc2", 5001, (b"two" * 1000)[:1024], 3000)
        assert sum(datacenter.machine.key_conflict_counts.values()) == 1
    one.put(b"k/a", b"third")  # this write has seen both
    settle(links)
    assert [len(datacenter.machine.key_conflicts()) for datacenter in datacenters] == [1, 1, 1]


@pytest.mark.parametrize(("at_ms", "left"), [(5001, {b"k/a": b"two"}), (4999, {})])
def test_a_key_whose_lease_expires_leaves_the_later_write_of_another_datacenter(
    at_ms: int, left: dict[bytes, bytes]
) -> None:
    """The remote write happens while the link is down. An earlier one is lost, as it would be without the lease."""
    one, two = Datacenter("dc1"), Datacenter("dc2")
    one.time(5000)
    two.time(at_ms)
    one.do(Kind.LEASE_GRANT, encode_lease(0, rpc_pb2.LeaseGrantRequest(ID=7, TTL=4).SerializeToString()))
    one.put(b"k/a", b"one", lease=7)
    two.put(b"k/a", b"two")
    one.time(9000)
    for uptime_ms in (1_000, 10_000):
        one.do(Kind.UPTIME, encode_uptime(Uptime(1, one.machine.position.index, uptime_ms), [7]))
    assert not one.keys()
    settle(mesh(one, two))
    assert one.keys() == two.keys() == left


def test_at_equal_times_the_name_decides_and_equal_values_are_no_conflict() -> None:
    one, two, three = datacenters = three_of_them()
    for datacenter in datacenters:
        datacenter.time(7000)
        datacenter.put(b"k/a", datacenter.name.encode())
        datacenter.put(b"k/same", b"same")
    settle(mesh(*datacenters))
    assert one.keys() == two.keys() == three.keys() == {b"k/a": b"dc3", b"k/same": b"same"}
    assert {conflict.key for conflict in one.machine.key_conflicts()} == {b"k/a"}


def test_an_overwrite_wins_over_what_it_has_seen_whatever_the_clocks_say() -> None:
    one, two, _ = datacenters = three_of_them()
    links = mesh(*datacenters)
    one.time(9_000_000)
    one.put(b"k/a", b"by a clock that is ahead")
    settle(links)
    two.time(1000)
    two.put(b"k/a", b"later")
    two.delete(b"k/a")
    two.put(b"k/a", b"last")
    settle(links)
    assert [datacenter.keys() for datacenter in datacenters] == [{b"k/a": b"last"}] * 3
    two.delete(b"k/a")
    settle(links)
    assert [datacenter.keys() for datacenter in datacenters] == [{}] * 3
    assert not one.machine.key_conflicts()


def test_who_writes_a_key_again_has_seen_the_deletion_that_was_found_by_what_is_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The key is deleted during the full sync of another origin. The datacenter that deletes it has a clock that is
    ahead."""
    monkeypatch.setattr(bounds, "KV_PIECE_KEYS", 2)
    one, middle, other = datacenters = three_of_them()
    links = hub(*datacenters)
    for name in (b"k/0", b"k/1", b"k/2"):
        one.put(name, b"1")
    settle(links)
    left = {b"k/0": b"1", b"k/1": b"1"}
    middle.put(b"elsewhere", b"1")
    middle.forget_history()
    through = KeyLink(other, middle, one.name)
    assert through.step()
    middle.time(9_000_000)
    middle.delete(b"k/2")
    through.finish()
    assert (through.tables, other.keys()) == (1, left)
    other.time(1000)
    other.put(b"k/2", b"again")
    settle(links)
    for datacenter in datacenters:
        assert {key: value for key, value in datacenter.keys().items() if key != b"elsewhere"} == {
            **left, b"k/2": b"again",
        }  # fmt: skip


@pytest.mark.parametrize("records", [0, 1, 1000])
def test_what_was_deleted_stays_deleted_after_a_long_absence(records: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even if the tombstones were evicted and the offline datacenter has written since."""
    monkeypatch.setattr(bounds, "LINK_DELETES_MAX", records)
    one, two, away = datacenters = three_of_them()
    links = mesh(*datacenters)
    for number in range(20):
        datacenters[number % 3].put(b"k/%d" % number, b"1")
    settle(links)
    present = [link for link in links if away not in (link.here, link.there)]
    for datacenter in datacenters:
        datacenter.time(100_000)
    away.put(b"k/new", b"while it was away")
    away.put(b"k/3", b"changed there")
    for number in range(0, 20, 2):
        datacenters[number % 4 // 2].delete(b"k/%d" % number)
        settle(present)
    for datacenter in datacenters:
        datacenter.forget_history()
    settle(links)
    left = {b"k/%d" % number: b"1" for number in range(1, 20, 2)}
    assert one.keys() == two.keys() == away.keys() == {**left, b"k/3": b"changed there", b"k/new": b"while it was away"}


def test_nothing_is_deleted_because_a_listing_is_empty_or_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "KV_PIECE_KEYS", 2)
    one, two, _ = datacenters = three_of_them()
    links = mesh(*datacenters)
    for number in range(10):
        one.put(b"k/%d" % number, b"1")
    settle(links)
    before = one.keys()
    two.wipe()
    for link in links:
        link.break_off()
    to_one = next(link for link in links if (link.here, link.there) == (one, two))
    to_one.finish()
    assert one.keys() == before
    one.forget_history()
    to_two = next(link for link in links if (link.here, link.there) == (two, one))
    for _ in range(3):
        assert to_two.step()
    to_two.break_off()
    assert 0 < len(two.keys()) < 10
    to_one.finish()
    assert one.keys() == before
    settle(links)
    assert two.keys() == one.keys() == before


def test_a_datacenter_that_was_restored_gets_what_is_newer_back() -> None:
    one, two, _ = datacenters = three_of_them()
    links = mesh(*datacenters)
    one.put(b"k/old", b"1")
    one.put(b"k/changed", b"1")
    backup = content(one.machine)
    one.put(b"k/changed", b"2")
    one.put(b"k/new", b"2")
    one.delete(b"k/old")
    settle(links)
    one.restore(backup)
    for link in links:
        link.break_off()
    settle(links)
    assert one.keys() == two.keys() == {b"k/changed": b"2", b"k/new": b"2"}


def test_a_backup_may_be_from_before_its_cluster_had_an_incarnation() -> None:
    one, two, _ = datacenters = three_of_them()
    young = Driver(StateMachine())
    young.machine.move_on(next(young._indexes), 1, encode_rules(NEWEST.number))
    young.do(Kind.LINK_KEYS, encode_link_keys(one.name, (PREFIX,)))
    young.put(b"k/young", b"1")
    one.restore(content(young.machine))
    settle(mesh(*datacenters))
    assert one.keys() == two.keys() == {b"k/young": b"1"}


def test_a_transaction_arrives_as_one_revision_that_watchers_see() -> None:
    one, two, _ = three_of_them()
    link = KeyLink(two, one)
    link.finish()
    request = rpc_pb2.TxnRequest()
    for key in (b"k/a", b"other/b", b"k/c"):
        request.success.add().request_put.CopyFrom(rpc_pb2.PutRequest(key=key, value=b"1"))
    one.txn(request)
    revision = two.machine.revision
    link.finish()
    assert two.machine.revision == revision + 1
    (change,) = two.machine.kv_events_since(revision + 1).changes
    assert [event.kv.key for event in change.events] == [b"k/a", b"k/c"]


def test_many_keys_that_do_not_travel_are_deleted_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """The same transaction may put a replicated key. Replicated keys are deleted immediately, since each needs a write
    stamp."""
    monkeypatch.setattr(bounds, "KV_DELETE_AT_ONCE_KEYS", 20)
    one, two, _ = three_of_them()
    link = KeyLink(two, one)
    link.finish()
    for number in range(200):
        one.put(b"here/%03d" % number)
        one.put(b"k/%03d" % number)
    request = rpc_pb2.TxnRequest()
    delete = request.success.add().request_delete_range
    delete.key, delete.range_end = b"here/", b"here0"
    request.success.add().request_put.key = b"k/last"
    one.txn(request)
    one.put(b"k/later")
    link.finish()
    goes_on = [one.machine.is_deleting]
    assert one.machine.keys_count() == two.machine.keys_count() == 202
    one.delete(b"a", b"k/15")
    goes_on.append(one.machine.is_deleting)
    assert goes_on == [True, False]
    link.finish()
    assert one.keys() == two.keys()
    assert len(one.keys()) == 52


def test_behind_a_hub_each_write_arrives_once() -> None:
    one, middle, other = datacenters = three_of_them()
    links = hub(*datacenters)
    settle(links)
    revisions = [datacenter.machine.revision for datacenter in datacenters]
    for number in range(10):
        datacenters[number % 3].put(b"k/%d" % number, b"1")
        settle(links)
    assert one.keys() == middle.keys() == other.keys()
    made = [datacenter.machine.revision for datacenter in datacenters]
    assert made == [revision + 10 for revision in revisions]


def test_other_prefixes_take_the_whole_table_again_and_forget_nothing_of_the_rest() -> None:
    one, two, _ = three_of_them()
    links = mesh(one, two)
    one.put(b"k/a", b"1")
    one.put(b"more/a", b"1")
    settle(links)
    one.travel(b"k/", b"more/")
    settle(links)
    assert two.keys() == {b"k/a": b"1"}
    two.travel(b"k/", b"more/")
    settle(links)
    assert two.keys() == one.keys() == {b"k/a": b"1", b"more/a": b"1"}
    one.travel()
    one.put(b"k/a", b"2")
    settle(links)
    assert two.keys()[b"k/a"] == b"1"


def test_what_does_not_fit_or_is_damaged_is_counted_and_changes_nothing() -> None:
    here = Datacenter("dc1")
    here.put(b"k/a", b"1")
    stamp = Stamp(5, 7, 1)
    names = {7: "dc2"}
    good = KeyEntry(b"k/b", stamp, b"1")
    wrong = [
        good._replace(value=bytes(here.machine.rules.value_bytes_max + 1)),
        good._replace(key=b"k/" + bytes(limits.KEY_BYTES_MAX)),
        good._replace(key=b"outside"),
    ]
    whole = encode_frame(Frame(Told.WRITES, b"k/", [good], names))
    damaged = [
        b"",
        whole[:-3],
        whole[:20],
        b"\x09" + whole[1:],
        encode_frame(Frame(Told.WRITES, b"k/", [good])),
        encode_frame(Frame(Told.WRITES, b"k/", [good._replace(stamp=stamp._replace(ms=1 << 63))], names)),
        encode_frame(Frame(Told.LISTING, b"k/", [], names, {7: 1 << 63}, first=b"", stop=b"\0")),
    ]
    changes = encode_keys([Frame(Told.WRITES, b"k/", wrong, names)])
    changes += b"".join(struct.pack(">BI", KEYS_KIND, len(content)) + content for content in damaged)
    assert imports(here, changes, origin="dc2") == 1
    assert here.machine.imports["dc2"].refused == len(wrong) + len(damaged)
    assert here.keys() == {b"k/a": b"1"}
    assert digest(copy(here.machine)) == digest(here.machine)


def test_hostile_frames_never_stop_a_node() -> None:
    here = Datacenter("dc1")
    here.put(b"k/a", b"1")
    entries = [KeyEntry(b"k/%d" % number, Stamp(number, 7, number + 1, ((8, 3),)), b"x") for number in range(4)]
    whole = encode_frame(Frame(Told.LISTING, b"k/", entries, {7: "dc2"}, {7: 5}, 3, b"k/", b"k0"))
    chance = random.Random(1)
    for _ in range(400):
        content = bytearray(whole)
        for _ in range(chance.randrange(1, 4)):
            content[chance.randrange(len(content))] = chance.randrange(256)
        changes = struct.pack(">BI", KEYS_KIND, len(content)) + content
        assert imports(here, changes, origin="dc2") == 1
    assert digest(copy(here.machine)) == digest(here.machine)


def test_index_to_have_includes_linked_keys() -> None:
    one, two = Datacenter("dc1"), Datacenter("dc2")
    put(one, "dc1", flow(1))
    one.put(b"k/a", b"linked")
    written = one.machine.position.index
    one.put(b"elsewhere", b"not linked")
    two.put(b"k/b", b"of another origin")
    KeyLink(one, two).finish()
    assert one.machine.index_to_have("dc1", one.machine.position.index) == written
