"""Tests that snapshots can be taken while entries are applied, and are restored completely or not at all."""

import random
import threading
import zlib
from hashlib import blake2b

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.errors import ResourceExhausted
from rocinante.flows import FlowFilter
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import constants
from rocinante.state.command import CommandKind
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.format import VERSION_OLDEST, SnapshotError, frame_sections
from rocinante.tables.flow_commands import encode_delete
from rocinante.tables.flow_reads import AppliedPosition, StoredFlowPage
from tests.unit.state.harness import Driver, copy_machine, snapshot_chunks, state_digest
from tests.unit.state.link_helpers import flow, put
from tests.unit.state.scenario import EntryGenerator

ALL_KEYS = rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0")


def populated_machine(seed: int = 1, entries: int = 300) -> StateMachine:
    machine, generator = StateMachine(), EntryGenerator(seed)
    for index, data in enumerate(generator.entries(entries), 1):
        machine.apply(index, 3, data)
        generator.observe(machine)
    return machine


def list_flow_pages(machine: StateMachine) -> list[StoredFlowPage]:
    result = [machine.list_flows(FlowFilter(), 33, b"", 0)]
    while result[-1].cursor:
        result.append(machine.list_flows(FlowFilter(), 33, result[-1].cursor, 0))
    return result


def test_restored_machine_returns_same_results() -> None:
    # Each new command kind changes the entries of a seed.
    machine = next(machine for machine in map(populated_machine, range(4, 30)) if machine.sizes()["session_results"])
    restored = copy_machine(machine)
    assert restored.position == machine.position == AppliedPosition(300, 3)
    assert (restored.revision, restored.compacted_revision) == (machine.revision, machine.compacted_revision)
    assert (restored.now_ms, restored.sizes()) == (machine.now_ms, machine.sizes())
    assert restored.kv_range(ALL_KEYS) == machine.kv_range(ALL_KEYS)
    assert list_flow_pages(restored) == list_flow_pages(machine)
    assert snapshot_chunks(restored) == snapshot_chunks(machine)


@pytest.mark.parametrize("chunk_bytes", [1, 7, 1000, 1 << 20])
def test_chunk_size_does_not_affect_content(chunk_bytes: int) -> None:
    machine = populated_machine(entries=60)
    chunks = snapshot_chunks(machine, chunk_bytes)
    assert {len(chunk) for chunk in chunks[:-1]} <= {chunk_bytes}
    assert 0 < len(chunks[-1]) <= chunk_bytes
    assert b"".join(chunks) == b"".join(snapshot_chunks(machine))
    assert blake2b(b"".join(chunks), digest_size=32).digest() == state_digest(machine), (
        "the digest is the hash of the snapshot file"
    )
    restored = StateMachine()
    restored.restore(chunks)
    assert state_digest(restored) == state_digest(machine)


def test_snapshot_is_consistent_during_concurrent_apply(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "KV_CHUNK_KEYS", 16)
    driver = Driver()
    for number in range(500):
        driver.put(b"key %03d" % number, b"old")
    put(driver, "dc1", *(flow(number) for number in range(2000)))
    expected = state_digest(driver.machine)
    frozen = driver.machine.freeze()
    stop = threading.Event()

    def write() -> None:
        rng = random.Random(1)
        while not stop.is_set():
            driver.put(b"key %03d" % rng.randrange(600), b"new")
            driver.delete(b"key %03d" % rng.randrange(600))
            put(driver, "dc1", *(flow(rng.randrange(3000), updated_ms=7) for _ in range(20)))
            driver.do(CommandKind.FLOW_DELETE, encode_delete("dc1", [flow(rng.randrange(3000)).key for _ in range(20)]))
            if rng.random() < 0.1:
                driver.compact(driver.machine.revision)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for _ in range(5):
            index = driver.machine.position.index
            assert frozen.digest() == expected
            while driver.machine.position.index == index:
                driver.machine.list_flows(FlowFilter(), 100, b"", 0)
    finally:
        stop.set()
        writer.join()
    frozen.close()
    assert state_digest(copy_machine(driver.machine)) == state_digest(driver.machine)


def test_open_snapshot_views_are_limited_and_close_is_idempotent() -> None:
    machine = populated_machine(entries=50)
    frozen_states = [machine.freeze() for _ in range(constants.FROZEN_STATES_MAX)]
    with pytest.raises(ResourceExhausted):
        machine.freeze()
    frozen_states[0].close()
    frozen_states[0].close()
    with pytest.raises(ValueError, match="closed"):
        frozen_states[0].digest()
    with machine.freeze() as another:
        assert another.digest() == frozen_states[1].digest()
    for frozen in frozen_states:
        frozen.close()


def test_open_snapshot_view_is_unchanged_by_restore() -> None:
    machine = populated_machine(seed=1)
    other = snapshot_chunks(populated_machine(seed=2, entries=310))
    expected = state_digest(machine)
    with machine.freeze() as frozen:
        assert machine.restore(other) == AppliedPosition(310, 3)
        machine.apply(311, 3, b"")
        assert frozen.digest() == expected


def test_corrupt_snapshot_is_rejected_without_changes() -> None:
    snapshot = b"".join(snapshot_chunks(populated_machine(entries=25)))
    machine = populated_machine(seed=5, entries=40)
    before = state_digest(machine)
    rng = random.Random(3)
    corruptions = [snapshot[:length] for length in range(0, len(snapshot), 97)] + [
        snapshot + b"\0",
        snapshot + snapshot[8:],
    ]
    for _ in range(300):
        offset, bit = rng.randrange(len(snapshot)), 1 << rng.randrange(8)
        if (offset, bit) != (7, 1):  # this turns version 2 into version 3, which is read in the same way
            corruptions.append(snapshot[:offset] + bytes((snapshot[offset] ^ bit,)) + snapshot[offset + 1 :])
    for corrupt in corruptions:
        with pytest.raises(SnapshotError, match=r"^snapshot: "):
            machine.restore([corrupt])
    assert state_digest(machine) == before
    machine.restore([snapshot])
    assert state_digest(machine) == blake2b(snapshot, digest_size=32).digest()


def _split_sections(snapshot: bytes) -> list[tuple[int, bytes]]:
    sections = []
    offset = 8
    while offset < len(snapshot):
        length = int.from_bytes(snapshot[offset + 1 : offset + 5])
        sections.append((snapshot[offset], snapshot[offset + 5 : offset + 5 + length]))
        assert zlib.crc32(snapshot[offset : offset + 5 + length]) == int.from_bytes(
            snapshot[offset + 5 + length : offset + 9 + length]
        )
        offset += 9 + length
    return sections


ROWS_TAG = 7
SECTIONS = _split_sections(b"".join(snapshot_chunks(populated_machine(entries=60))))


@given(st.data())
def test_mutated_sections_are_rejected_or_restore_cleanly(data: st.DataObject) -> None:
    sections = list(SECTIONS)
    number = data.draw(st.integers(0, len(sections) - 1))
    tag, payload = sections[number]
    match data.draw(st.sampled_from(["drop", "double", "cut", "poke", "retag"])):
        case "drop":
            del sections[number]
        case "double":
            sections.insert(number, sections[number])
        case "cut":
            sections[number] = tag, payload[: data.draw(st.integers(0, len(payload) - 1))]
        case "poke":
            offset = data.draw(st.integers(0, len(payload) - 1))
            mutated = payload[:offset] + data.draw(st.binary(min_size=1, max_size=3)) + payload[offset + 1 :]
            sections[number] = tag, mutated[: len(payload)]
        case _:
            sections[number] = data.draw(st.integers(0, 255)), payload
    snapshot = b"".join(frame_sections(VERSION_OLDEST, sections))
    machine = StateMachine()
    try:
        machine.restore([snapshot])
    except SnapshotError:
        assert machine.position == AppliedPosition(0, 0)
    else:
        machine.kv_range(ALL_KEYS)
        machine.list_flows(FlowFilter(), 1000, b"", 0)
        machine.apply(machine.position.index + 1, 1, b"")


def test_snapshot_with_huge_row_number_is_rejected() -> None:
    sections = list(SECTIONS)
    position = [tag for tag, _ in sections].index(ROWS_TAG)
    sections[position] = ROWS_TAG, b"\x80" + sections[position][1][1:]
    with pytest.raises(SnapshotError):
        StateMachine().restore([b"".join(frame_sections(VERSION_OLDEST, sections))])


def test_newer_snapshot_format_is_rejected() -> None:
    snapshot = b"".join(snapshot_chunks(populated_machine(entries=5)))
    with pytest.raises(SnapshotError, match="unsupported format version 4; this software reads 2 to 3"):
        StateMachine().restore([snapshot[:6] + b"\0\4" + snapshot[8:]])
