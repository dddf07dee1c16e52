"""Tests for large deletions of replicated keys. Their write stamps are created in steps, whose timing must not be
observable."""

from __future__ import annotations

from random import Random

import pytest

from rocinante.errors import OutOfRange
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import bounds
from rocinante.state.command import Applied, Kind
from rocinante.state.kv import mvcc
from rocinante.state.leases import encode_lease
from rocinante.state.links.commands import encode_incarnation, encode_link_keys
from rocinante.state.machine import StateMachine
from rocinante.state.replicated_keys.keys import DELETED
from rocinante.state.versions import encode_rules
from tests.unit.state.harness import Driver, content, copy, digest
from tests.unit.state.replicated_keys import PREFIX, Datacenter, KeyLink, hub, live, mesh, settle, told

NEVER = 1 << 30


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "LINK_BULK_KEYS", 1)
    monkeypatch.setattr(bounds, "LINK_TOLD_KEYS", 2)
    monkeypatch.setattr(bounds, "KV_DELETE_AT_ONCE_KEYS", 0)
    monkeypatch.setattr(bounds, "KV_DELETE_STEP_KEYS", 1)
    monkeypatch.setattr(mvcc, "_LITTLE", 1)


class Twins(Datacenter):
    """Cluster of two nodes. One executes large deletions in steps at random times, and the other executes them
    immediately."""

    def __init__(self, name: str, chance: Random) -> None:
        self._chance = chance
        self.deferred = 0
        super().__init__(name)

    def _begin(self, machine: StateMachine) -> None:
        self.twin: StateMachine | None = None
        self._told: list[tuple[Applied, Applied]] = []
        super()._begin(machine)

    def entry(self, *commands: bytes) -> Applied:
        if self.twin is None:
            self.twin = copy(self.machine)
        applied = super().entry(*commands)
        self.deferred += self.machine.is_deleting
        bounds.KV_DELETE_AT_ONCE_KEYS = NEVER  # type: ignore[misc]  # `small_steps` restores it
        self._told.append((applied, self.twin.apply(applied.index, 1, self.log[-1])))
        bounds.KV_DELETE_AT_ONCE_KEYS = 0  # type: ignore[misc]
        for _ in range(self._chance.choice((0, 0, 0, 1, 3))):
            self.machine.delete_some()
        if self._chance.random() < 0.05:
            self.compare()
        return applied

    def compare(self) -> None:
        assert self.twin is not None
        assert digest(self.machine) == digest(self.twin) == digest(copy(self.machine))
        for one, other in self._told:
            assert [told(applied.events.keys) if applied.events else None for applied in (one, other)] == [
                told(other.events.keys) if other.events else None
            ] * 2
        self._told = []


@pytest.mark.parametrize("seed", range(40))
def test_whenever_the_steps_run_all_nodes_and_datacenters_come_to_the_same(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "LINK_DELETES_MAX", Random(seed).choice([1, 5, 1000]))
    monkeypatch.setattr(bounds, "KV_PIECE_KEYS", 2)
    chance = Random(seed)
    datacenters = [Twins(name, chance) for name in ("dc1", "dc2", "dc3")]
    links = hub(*datacenters) if seed % 3 == 0 else mesh(*datacenters)
    live(datacenters, links, chance, 200)
    for datacenter in datacenters:
        datacenter.compare()
    assert sum(datacenter.deferred for datacenter in datacenters)


def filled(here: Datacenter, keys: int = 9) -> None:
    for number in range(keys):
        here.put(b"k/%d" % number, b"1")


def conflicts(here: Datacenter) -> list[tuple[bytes, bytes, int]]:
    """Returns the key, the losing value and the size of the winning value of each conflict."""
    return sorted((each.key, each.lost.value, each.won.size) for each in here.machine.key_conflicts())


def apart() -> tuple[Datacenter, Datacenter, list[KeyLink]]:
    """Returns two datacenters and their links. The second wrote k/3 before the first deleted all keys, and neither
    change is replicated yet."""
    one, two = Datacenter("dc1"), Datacenter("dc2")
    links = mesh(one, two)
    filled(one)
    settle(links)
    two.time(4000)
    two.put(b"k/3", b"older")
    one.time(5000)
    one.delete(b"k/", b"k0")
    return one, two, links


def test_a_write_from_elsewhere_is_compared_with_a_deletion_that_waits_for_its_step() -> None:
    """By timestamp, one write is older than the deletion and the other is newer. Both are concurrent with it."""
    one, two, links = apart()
    two.time(6000)
    two.put(b"k/4", b"newer")
    assert one.machine.is_deleting
    KeyLink(one, two).finish()
    assert one.machine.is_deleting
    assert one.get(b"k/3") is None
    assert one.get(b"k/4") == b"newer"
    settle(links)
    for datacenter in (one, two):
        assert datacenter.get(b"k/3") is None
        assert datacenter.get(b"k/4") == b"newer"
        assert datacenter.machine.keys_count() == 1
        assert conflicts(datacenter) == [(b"k/3", b"older", DELETED), (b"k/4", b"", 5)]


def test_a_whole_table_has_the_deletions_that_wait_for_their_steps() -> None:
    """A disconnected datacenter wrote one of the keys, but the deletion has a later timestamp."""
    one, two, _ = apart()
    one.forget_history()
    assert one.machine.is_deleting
    KeyLink(two, one).finish()
    assert two.machine.keys_count() == 0
    assert conflicts(two) == [(b"k/3", b"older", DELETED)]


def test_forgotten_deletions_count_as_late_as_the_latest_of_them(monkeypatch: pytest.MonkeyPatch) -> None:
    """A key was written with a clock that was ahead, so its deletion has an even later timestamp."""
    monkeypatch.setattr(bounds, "LINK_DELETES_MAX", 2)
    one, two, away = datacenters = [Datacenter(name) for name in ("dc1", "dc2", "dc3")]
    links = mesh(*datacenters)
    two.time(9000)
    two.put(b"k/3", b"by a clock that is ahead")
    filled(one, 3)
    KeyLink(one, two).finish()
    KeyLink(two, one).finish()
    one.time(1000)
    one.delete(b"k/", b"k0")
    KeyLink(two, one).finish()
    for _ in range(2):
        filled(one, 3)
        one.delete(b"k/", b"k0")
    away.time(5000)
    away.put(b"k/3", b"of one that knew nothing")
    KeyLink(one, away).finish()
    KeyLink(two, away).finish()
    settle(links)
    found = {datacenter.get(b"k/3") for datacenter in datacenters}
    assert found == {b"of one that knew nothing"}, "not every datacenter still has the tombstone"


@pytest.mark.parametrize("kind", [Kind.LINK_INCARNATION, Kind.LINK_KEYS])
def test_a_new_name_or_other_prefixes_find_all_stamps(kind: Kind) -> None:
    """The twin node executed the deletion immediately."""
    here = Twins("dc1", Random(2))
    filled(here)
    here.machine._state.tables.links.incarnation = 0
    assert here.twin is not None
    here.twin._state.tables.links.incarnation = 0
    here.delete(b"k/", b"k0")
    assert here.machine.is_deleting
    if kind is Kind.LINK_KEYS:
        here.travel(b"k/3", b"l")
    else:
        here.do(kind, encode_incarnation(77))
    here.compare()


def test_the_keys_of_a_lease_get_their_stamps_in_steps() -> None:
    one, two = Datacenter("dc1"), Datacenter("dc2")
    links = mesh(one, two)
    one.do(Kind.LEASE_GRANT, encode_lease(0, rpc_pb2.LeaseGrantRequest(ID=7, TTL=60).SerializeToString()))
    for number in range(10):
        one.put(b"k/%d" % number, b"1", lease=number % 2 * 7)
    settle(links)
    assert two.machine.keys_count() == 10
    one.do(Kind.LEASE_REVOKE, rpc_pb2.LeaseRevokeRequest(ID=7).SerializeToString())
    assert one.machine.is_deleting
    settle(links)
    assert sorted(two.keys()) == [b"k/%d" % number for number in range(0, 10, 2)]


def test_the_last_many_deletions_are_remembered_and_older_large_ones_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "LINK_DELETES_MAX", 10)
    here = Datacenter("dc1")
    remembered = []
    for _ in range(5):
        filled(here)
        here.delete(b"k/", b"k0")
        remembered.append([bulk.count for bulk in here.machine._state.keys.regions[PREFIX].bulks])
    assert remembered == [[9], [9, 9], [9, 9], [9, 9], [9, 9]]


def test_with_another_state_a_node_no_longer_tells_of_a_deletion_that_it_has_begun() -> None:
    here = Datacenter("dc1")
    filled(here)
    here.delete(b"k/", b"k0")
    (writes,) = here.history[-1].keys
    assert writes.late is not None
    parts = writes.late.parts(2)
    next(parts)
    here.machine.restore(content(StateMachine()))
    with pytest.raises(OutOfRange):
        list(parts)


def test_by_older_rules_all_stamps_are_made_at_once() -> None:
    """This matches the behavior of nodes that run an older release."""
    found = []
    for at_once in (0, NEVER):
        bounds.KV_DELETE_AT_ONCE_KEYS = at_once  # type: ignore[misc]  # `small_steps` restores it
        driver = Driver()
        driver.machine.move_on(next(driver._indexes), 1, encode_rules(2))
        driver.do(Kind.LINK_KEYS, encode_link_keys("dc1", (PREFIX,)))
        for number in range(6):
            driver.put(b"k/%d" % number)
        driver.delete(b"k/", b"k0")
        assert not driver.machine.is_deleting
        region = driver.machine._state.keys.regions[PREFIX]
        assert (len(region.dead), region.bulks) == (6, [])
        found.append(digest(driver.machine))
    assert found[0] == found[1]
