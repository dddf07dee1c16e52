"""Tests that stick tables converge across datacenters when changes arrive late, twice or through a full sync."""

from typing import NamedTuple

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from rocinante.state.datacenter_links.commands import encode_stick_changes, iter_changes
from rocinante.state.stick_tables import constants
from rocinante.state.stick_tables.commands import StickTableChange
from rocinante.state.stick_tables.link_codec import decode_change
from rocinante.stick_tables.batch import StickEntry, decode_stick_columns
from tests.unit.state.harness import Driver, copy_machine, state_digest
from tests.unit.state.link_helpers import import_changes
from tests.unit.state.stick_datacenters import KEYS, TABLE, Datacenter, StickReplica
from tests.unit.state.stick_helpers import NOW_MS, clear, expire, list_entries, new_driver, put


class WriteStep(NamedTuple):
    dc_index: int
    keys: list[int]
    data: bytes


class ClearStep(NamedTuple):
    dc_index: int
    key: int | None


class ImportStep(NamedTuple):
    dc_index: int
    peer_index: int
    limit: int
    overlap: int


class FullSyncStep(NamedTuple):
    dc_index: int
    peer_index: int


DC_INDEX = st.integers(0, 2)
STEPS = st.lists(
    st.one_of(
        st.builds(WriteStep, DC_INDEX, st.lists(st.integers(0, 3), min_size=1, max_size=3), st.binary(max_size=70)),
        st.builds(ClearStep, DC_INDEX, st.one_of(st.none(), st.integers(0, 3))),
        st.builds(ImportStep, DC_INDEX, DC_INDEX, st.integers(0, 3), st.integers(0, 3)),
        st.builds(FullSyncStep, DC_INDEX, DC_INDEX),
    ),
    max_size=30,
)


@given(STEPS, st.lists(st.sampled_from((2, 3)), min_size=3, max_size=3))
def test_all_datacenters_converge(
    steps: list[WriteStep | ClearStep | ImportStep | FullSyncStep], cluster_versions: list[int]
) -> None:
    datacenters = [
        Datacenter(name, ahead_ms, version)
        for name, ahead_ms, version in zip(("dc1", "dc2", "dc3"), (0, 3_000, -3_000), cluster_versions, strict=True)
    ]
    for now_ms, step in zip(range(NOW_MS, NOW_MS + 12_000, 400), steps, strict=False):  # some changes arrive late
        local = datacenters[step.dc_index]
        match step:
            case WriteStep(_, keys, data):
                put(local.driver, TABLE, *(StickEntry(KEYS[key], data) for key in keys), now_ms=now_ms + local.ahead_ms)
                local.record_local_changes()
            case ClearStep(_, key):
                clear_keys = () if key is None else ((int(TABLE.key_type), KEYS[key]),)
                clear(local.driver, TABLE.name, *clear_keys, now_ms=now_ms + local.ahead_ms)
                local.record_local_changes()
            case ImportStep(_, peer_index, limit, overlap) if peer_index != step.dc_index:
                local.import_next(datacenters[peer_index], now_ms, limit, overlap)
            case FullSyncStep(_, peer_index) if peer_index != step.dc_index:
                local.full_sync(datacenters[peer_index], now_ms)
            case _:
                pass
    now_ms = NOW_MS + 12_000
    for local in datacenters:
        for other in datacenters:
            if other is not local:
                local.import_next(other, now_ms, len(other.outgoing), 0)
    tables = [
        {key: data for key, (data, _) in list_entries(local.driver.machine, now_ms).items()} for local in datacenters
    ]
    assert tables[0] == tables[1] == tables[2]


class RingStep(NamedTuple):
    dc_index: int
    action: WriteStep | ClearStep | int
    """An integer is the number of changes to request from an origin. 0 requests a full sync."""
    origin_offset: int


class RingReplica(StickReplica):
    """Replica that receives the changes of both other datacenters from its neighbor."""

    def record_changes(self) -> None:
        if self.driver.events is not None:
            self.outgoing += self.driver.events.sticks

    def changes_of(self, origin: str) -> list[StickTableChange]:
        return [change for change in self.outgoing if change.export_origin == ("" if origin == self.name else origin)]

    def import_from(self, neighbor: RingReplica, origin: str, changes: bytes, part: int, now_ms: int) -> None:
        self.apply_import(origin, neighbor.name, changes, now_ms, part)
        self.record_changes()

    def import_next(self, neighbor: RingReplica, origin: str, limit: int, now_ms: int) -> None:
        stream, offset = neighbor.changes_of(origin), self.imported_counts.get(origin, 0)
        self.import_from(
            neighbor,
            origin,
            neighbor.driver.machine.encode_stick_updates(stream[offset : offset + limit], now_ms),
            0,
            now_ms,
        )
        self.imported_counts[origin] = min(len(stream), offset + limit)

    def full_sync(self, neighbor: RingReplica, origin: str, now_ms: int) -> None:
        chunk = neighbor.driver.machine.export_stick_chunk(None, now_ms)
        self.import_from(neighbor, origin, chunk.changes, 1, now_ms)
        while chunk.position is not None:
            chunk = neighbor.driver.machine.export_stick_chunk(chunk.position, now_ms)
            self.import_from(neighbor, origin, chunk.changes, 1, now_ms)
        self.imported_counts[origin] = len(neighbor.changes_of(origin))


@pytest.mark.slow
@given(
    st.lists(
        st.builds(
            RingStep,
            DC_INDEX,
            st.one_of(
                st.builds(
                    WriteStep, DC_INDEX, st.lists(st.integers(0, 3), min_size=1, max_size=2), st.binary(max_size=3)
                ),
                st.builds(ClearStep, DC_INDEX, st.one_of(st.none(), st.integers(0, 3))),
                st.integers(0, 3),
            ),
            st.integers(1, 2),
        ),
        max_size=30,
    ),
    st.sampled_from((2, 3)),
)
@example([RingStep(1, WriteStep(0, [0], b"1"), 1), RingStep(0, 0, 2)], 2)
def test_fully_synced_entries_propagate_around_ring(steps: list[RingStep], cluster_version: int) -> None:
    datacenters = [RingReplica(f"dc{number}", cluster_version) for number in range(3)]
    now_ms = NOW_MS
    for dc_index, action, origin_offset in steps:
        now_ms += 1
        local, neighbor, origin = (
            datacenters[dc_index],
            datacenters[(dc_index + 1) % 3],
            datacenters[(dc_index + origin_offset) % 3].name,
        )
        match action:
            case WriteStep(_, keys, data):
                put(local.driver, TABLE, *(StickEntry(KEYS[key], data) for key in keys), now_ms=now_ms)
                local.record_changes()
            case ClearStep(_, key):
                clear_keys = () if key is None else ((int(TABLE.key_type), KEYS[key]),)
                clear(local.driver, TABLE.name, *clear_keys, now_ms=now_ms)
                local.record_changes()
            case 0:
                local.full_sync(neighbor, origin, now_ms)
            case limit:
                local.import_next(neighbor, origin, limit, now_ms)
    for _ in range(6):  # two full rounds
        for dc_index, local in enumerate(datacenters):
            for origin_offset in (1, 2):
                local.import_next(
                    datacenters[(dc_index + 1) % 3], datacenters[(dc_index + origin_offset) % 3].name, 1_000_000, now_ms
                )
    tables = [
        {key: data for key, (data, _) in list_entries(local.driver.machine, now_ms).items()} for local in datacenters
    ]
    assert tables[0] == tables[1] == tables[2]


def test_imported_entry_keeps_ttl_and_publishes_once() -> None:
    local, remote = Datacenter("dc1", 0), Datacenter("dc2", -3_600_000)
    put(remote.driver, TABLE, StickEntry(KEYS[1], b"1", 30_000), writer="lb", now_ms=NOW_MS - 3_600_000)
    remote.record_local_changes()
    local.import_next(remote, NOW_MS + 500, 1, 0)
    assert local.driver.events is not None
    (change,) = local.driver.events.sticks
    assert (change.via, change.writer) == ("dc2", "lb")
    assert list_entries(local.driver.machine, NOW_MS + 500) == {(TABLE, "", KEYS[1]): (b"1", 30_000)}
    local.import_next(remote, NOW_MS + 21_000, 1, 1)
    assert not local.driver.has_events()
    fresh = Datacenter("dc3", 0)
    fresh.full_sync(local, NOW_MS + 10_500)
    assert list_entries(fresh.driver.machine, NOW_MS + 10_500) == {(TABLE, "", KEYS[1]): (b"1", 20_000)}


def test_clear_tombstone_lasts_until_entries_expire() -> None:
    local, remote = Datacenter("dc1", 0), Datacenter("dc2", 0)
    put(remote.driver, TABLE, *(StickEntry(key, b"old") for key in KEYS))
    remote.record_local_changes()
    local.import_next(remote, NOW_MS, 1, 0)
    assert clear(local.driver, TABLE.name, (int(TABLE.key_type), KEYS[0]), now_ms=NOW_MS + 1) == 1
    local.driver = Driver(copy_machine(local.driver.machine))
    local.full_sync(remote, NOW_MS + 59_000)
    assert len(list_entries(local.driver.machine, NOW_MS)) == 3
    remote.full_sync(local, NOW_MS + 2)
    assert len(list_entries(remote.driver.machine, NOW_MS)) == 3
    assert clear(local.driver, TABLE.name, now_ms=NOW_MS + 3) == 3
    local.full_sync(remote, NOW_MS + 4)
    assert list_entries(local.driver.machine, NOW_MS) == {}
    ends_ms = NOW_MS + TABLE.expire_ms + constants.TOMBSTONE_GRACE_MS
    expire(local.driver, ends_ms - 1_000)
    assert local.driver.machine.list_stick_tables() != []
    expire(local.driver, ends_ms + constants.TABLE_IDLE_MS)
    expire(local.driver, ends_ms + constants.TABLE_IDLE_MS)
    assert local.driver.machine.list_stick_tables() == []


def test_entry_expired_during_outage_stays_deleted() -> None:
    """By then, no datacenter remembers that the entry was cleared or rewritten."""
    local, remote = Datacenter("dc1", 0), Datacenter("dc2", 0)
    put(remote.driver, TABLE, StickEntry(KEYS[0], b"old"), StickEntry(KEYS[1], b"old"), now_ms=NOW_MS)
    remote.record_local_changes()
    clear(local.driver, TABLE.name, now_ms=NOW_MS)
    put(local.driver, TABLE, StickEntry(KEYS[0], b"new"), now_ms=NOW_MS + 1_000)
    local.record_local_changes()
    clear(local.driver, TABLE.name, (int(TABLE.key_type), KEYS[0]), now_ms=NOW_MS + 2_000)
    local.record_local_changes()
    now_ms = NOW_MS + 180_000
    for datacenter in (local, remote):
        expire(datacenter.driver, now_ms)
    local.import_next(remote, now_ms, 9, 0)
    remote.import_next(local, now_ms, 9, 0)
    assert list_entries(local.driver.machine, now_ms) == list_entries(remote.driver.machine, now_ms) == {}


def test_entry_replicated_with_delay_keeps_remaining_ttl_of_source() -> None:
    local, remote = Datacenter("dc1", 0), Datacenter("dc2", 0)
    put(remote.driver, TABLE, *(StickEntry(key, b"1", 50_000) for key in KEYS[:2]))
    remote.record_local_changes()
    clear(remote.driver, TABLE.name, (int(TABLE.key_type), KEYS[1]), now_ms=NOW_MS + 1)
    remote.record_local_changes()
    local.import_next(remote, NOW_MS + 20_000, 1, 0)
    assert list_entries(local.driver.machine, NOW_MS + 20_000) == {(TABLE, "", KEYS[0]): (b"1", 30_000)}


def test_entry_replicated_with_delay_is_published_with_its_last_writer() -> None:
    local, remote = Datacenter("dc1", 0), Datacenter("dc2", 0)
    put(remote.driver, TABLE, *(StickEntry(key, b"1") for key in KEYS[:2]), writer="lb1")
    remote.record_local_changes()
    put(remote.driver, TABLE, StickEntry(KEYS[1], b"2"), now_ms=NOW_MS + 10, writer="lb2")
    remote.record_local_changes()
    local.import_next(remote, NOW_MS + 20_000, 2, 0)
    assert local.driver.events is not None
    published = [(change.writer, decode_stick_columns(change.batch).pairs()) for change in local.driver.events.sticks]
    assert published == [("lb1", ([KEYS[0]], [b"1"])), ("lb2", ([KEYS[1]], [b"2"]))]


def test_entry_rewritten_during_outage_is_sent_once() -> None:
    local, remote = Datacenter("dc1", 0), Datacenter("dc2", 0)
    for number in range(1, 100):
        writer = f"lb{number % 2}"
        put(remote.driver, TABLE, *(StickEntry(key, bytes([number])) for key in KEYS[: number % 3 + 1]), writer=writer)
        remote.record_local_changes()
    sent = remote.driver.machine.encode_stick_updates(remote.outgoing, NOW_MS + 20_000)
    frames = [decode_change(content, "dc2") for _, content in iter_changes(memoryview(sent)) if content is not None]
    entries = [entry for frame in frames for entry in decode_stick_columns(frame.batch).entries()]
    assert sorted((entry.key, entry.data) for entry in entries) == [(KEYS[0], b"c"), (KEYS[1], b"b"), (KEYS[2], b"b")]
    local.import_from(remote, sent, NOW_MS + 20_000)
    assert list_entries(local.driver.machine, NOW_MS + 20_000) == list_entries(remote.driver.machine, NOW_MS + 20_000)


def test_partial_clear_reports_removed_entries_to_watchers() -> None:
    local, remote = Datacenter("dc1", 0), Datacenter("dc2", 0)
    put(remote.driver, TABLE, *(StickEntry(key, b"1") for key in KEYS[:3]))
    remote.record_local_changes()
    local.import_next(remote, NOW_MS, 1, 0)
    clear(remote.driver, TABLE.name, now_ms=NOW_MS + 10)
    remote.record_local_changes()
    put(local.driver, TABLE, StickEntry(KEYS[2], b"2"), StickEntry(KEYS[3], b"2"), now_ms=NOW_MS + 20)
    local.import_next(remote, NOW_MS + 30, 1, 0)
    assert local.driver.events is not None
    (change,) = local.driver.events.sticks
    (watched,) = change.to_watch_changes()
    deleted = list(decode_stick_columns(watched.batch).entries())
    assert [(entry.key, entry.is_deleted) for entry in deleted] == [(KEYS[0], True), (KEYS[1], True)]
    assert watched.via == "dc2"
    assert not change.batch, "other datacenters receive a clear of the entire table"
    assert {key for _, _, key in list_entries(local.driver.machine, NOW_MS + 30)} == {KEYS[2], KEYS[3]}

    clear(remote.driver, TABLE.name, now_ms=NOW_MS + 40)
    remote.record_local_changes()
    local.import_next(remote, NOW_MS + 50, 1, 0)
    assert local.driver.events is not None
    (change,) = local.driver.events.sticks
    assert change.to_watch_changes() == (change,)
    assert list_entries(local.driver.machine, NOW_MS + 50) == {}


def test_malformed_change_is_skipped_and_rest_applied() -> None:
    local, remote = Datacenter("dc1", 0), Datacenter("dc2", 0)
    put(remote.driver, TABLE, StickEntry(KEYS[0], b"1"))
    remote.record_local_changes()
    (good,) = remote.outgoing
    bad = good._replace(batch=bytes(good.batch)[:-1])
    changes = encode_stick_changes([bad, good]) + encode_stick_changes([good._replace(definition=b"\1")])
    assert import_changes(local.driver, changes, origin="dc2", local_ms=NOW_MS) == 1
    assert local.driver.machine.imports["dc2"].rejected == 2
    assert len(list_entries(local.driver.machine)) == 1
    replica = new_driver()
    assert import_changes(replica, changes, origin="dc2", local_ms=NOW_MS) == 1
    assert state_digest(replica.machine) == state_digest(local.driver.machine)
    assert decode_stick_columns(good.batch).size == 1
