"""Tests of the stick table writer: batching, clear stamps, lost responses, and attribution of changes to peers."""

import asyncio
from collections.abc import Sequence
from concurrent.futures import Future

from rocinante.agents.haproxy.cluster import AgedEntry, ChangeListener, StickWriteBatch
from rocinante.agents.haproxy.metrics import DeduplicatingLogger
from rocinante.agents.haproxy.peer import HaproxyPeer, strip_agent_suffix
from rocinante.agents.haproxy.writer import PendingUpdateBatch, StickTableWriter, StickWriterGroup
from rocinante.state.stick_tables.rows import next_clear_stamp
from rocinante.stick_tables import StickTable
from tests.integration.agents.haproxy.fake_peer import COUNTERS
from tests.support.event_loop import on_event_loop

KEY_1, KEY_2, KEY_3 = b"\0\0\0\1", b"\0\0\0\2", b"\0\0\0\3"
UNATTRIBUTED = (None, frozenset[bytes]())
NOW_MS = 1_700_000_000_000


class ManualWriter(StickTableWriter):
    """A table writer that is its own cluster backend, so that the test controls when each write completes.

    `last_batch` holds the keys, data and writer name of the last write. `seen_stamps` maps each key to the stamp that
    it was written with."""

    def __init__(self) -> None:
        super().__init__(
            COUNTERS, "", StickWriterGroup(self, DeduplicatingLogger(), lambda: self.now_s, lambda _: None)
        )
        self.now_s = 0.0
        self.stored: dict[bytes, AgedEntry] = {}
        self.ttls_ms: Sequence[int | None] | None = None
        self.last_batch: tuple[list[bytes], list[bytes], str] = ([], [], "")
        self.seen_stamps: dict[bytes, int] = {}
        self.response = Future[None]()

    def put(self, batch: StickWriteBatch, /) -> Future[None]:
        self.last_batch, self.response = (list(batch.keys), list(batch.data), batch.writer), Future()
        self.seen_stamps.update(dict.fromkeys(batch.keys, batch.seen_stamp))
        self.ttls_ms = batch.ttls_ms
        return self.response

    @property
    def watch_problem(self) -> str:
        return ""

    def read_entries(self, table: StickTable, keys: Sequence[bytes], /) -> Future[dict[bytes, AgedEntry]]:
        result = Future[dict[bytes, AgedEntry]]()
        result.set_result({key: self.stored[key] for key in keys if key in self.stored})
        return result

    def start_watch(self, listener: ChangeListener) -> None:
        """Does nothing, because tests deliver changes explicitly."""

    def close(self) -> None:
        """Does nothing, because there are no resources to release."""

    async def run_loop(self, *parts: PendingUpdateBatch) -> None:
        """Adds `parts` and lets the event loop run all ready callbacks."""
        for part in parts:
            self.add(part)
        for _ in range(10):
            await asyncio.sleep(0)

    async def complete_write(self) -> None:
        """Completes the last write successfully."""
        self.response.set_result(None)
        await self.run_loop()


@on_event_loop
async def test_successive_clears_keep_separate_stamps() -> None:
    """Otherwise the cluster would treat the second clear as one that the writer had not seen."""
    writer, peer = ManualWriter(), HaproxyPeer("lb1", "1")
    first, second = next_clear_stamp(NOW_MS, 0), next_clear_stamp(NOW_MS + 2_000, 0)
    await writer.run_loop(PendingUpdateBatch(peer, {b"\0\0\0\0": b"\1"}, seen_stamp=1))
    writer.add(PendingUpdateBatch(peer, {KEY_1: b"\1"}, seen_stamp=first, clear_stamp=first))
    writer.add(PendingUpdateBatch(peer, {KEY_2: b"\1"}, seen_stamp=second, clear_stamp=second))
    while writer.pending_count:
        await writer.complete_write()
    assert (writer.seen_stamps[KEY_1], writer.seen_stamps[KEY_2]) == (first, second)


@on_event_loop
async def test_watch_event_completes_batch_despite_lost_response() -> None:
    writer, other = ManualWriter(), ManualWriter()
    for table_writer in writer, other:
        await table_writer.run_loop(PendingUpdateBatch(HaproxyPeer("lb1", "1"), {KEY_1: b"\1"}))
    assert writer.identify_change_author(*other.last_batch) == UNATTRIBUTED, (
        "an identical write of another agent is not attributed to this one"
    )
    await writer.run_loop()
    assert writer.pending_count
    writer.identify_change_author(*writer.last_batch)
    await writer.run_loop()
    assert not writer.pending_count


@on_event_loop
async def test_partially_applied_batch_does_not_complete_next() -> None:
    """The next batch has the same data for the remaining entry, but is not committed yet."""
    writer, peer = ManualWriter(), HaproxyPeer("lb1", "1")
    await writer.run_loop(PendingUpdateBatch(peer, {KEY_1: b"\1", KEY_2: b"\1"}))
    await writer.complete_write()
    await writer.run_loop(PendingUpdateBatch(peer, {KEY_2: b"\1"}))
    assert writer.identify_change_author([KEY_2], [b"\1"], writer.last_batch[2]) == (peer, set())
    await writer.run_loop()
    assert writer.pending_count == 1, "only the change of the first batch has arrived"
    writer.identify_change_author(*writer.last_batch)
    await writer.run_loop()
    assert not writer.pending_count


@on_event_loop
async def test_own_write_is_resent_after_local_conflict() -> None:
    """The second HAProxy received the first write after it had pushed its own."""
    writer, first, second = ManualWriter(), HaproxyPeer("lb1", "1"), HaproxyPeer("lb2", "1")
    await writer.run_loop(PendingUpdateBatch(first, {KEY_1: b"\1"}))
    writer.add(PendingUpdateBatch(second, {KEY_1: b"\2", KEY_2: b"\2"}))
    assert writer.identify_change_author(*writer.last_batch) == (first, set())
    await writer.run_loop()
    assert writer.identify_change_author(*writer.last_batch) == (second, {KEY_1})


@on_event_loop
async def test_conflicting_write_is_resent_after_several_batches() -> None:
    """Writes that follow different clears go into separate batches."""
    writer, first, second = ManualWriter(), HaproxyPeer("lb1", "1"), HaproxyPeer("lb2", "1")
    for number, peer in enumerate((first, first, first, second)):
        writer.add(PendingUpdateBatch(peer, {KEY_1 if peer is second else KEY_2: b"\1"}, clear_stamp=number))
    await writer.run_loop()
    assert writer.identify_change_author([KEY_1], [b"\7"], "somebody else") == UNATTRIBUTED
    while writer.pending_count > 1:
        writer.identify_change_author(*writer.last_batch)
        await writer.run_loop()
    assert writer.identify_change_author(*writer.last_batch) == (second, {KEY_1})


@on_event_loop
async def test_batch_contains_entries_of_one_named_peer() -> None:
    """Another agent that serves the same HAProxy must not send it its own entries."""
    writer, first, second = ManualWriter(), HaproxyPeer("lb1", "1"), HaproxyPeer("lb2", "1")
    for number, peer in enumerate((first, second, first, second, first)):
        writer.add(
            PendingUpdateBatch(peer, {KEY_3 if number == 4 else KEY_1 if peer is first else KEY_2: bytes((number,))})
        )
    for peer, keys in ((first, [KEY_1, KEY_3]), (second, [KEY_2])):
        await writer.run_loop()
        assert (writer.last_batch[0], strip_agent_suffix(writer.last_batch[2])) == (keys, peer.writer_name)
        assert writer.identify_change_author(*writer.last_batch) == (peer, set())
    await writer.run_loop()
    assert not writer.pending_count


@on_event_loop
async def test_batching_preserves_write_order_per_key() -> None:
    writer, first, second = ManualWriter(), HaproxyPeer("lb1", "1"), HaproxyPeer("lb2", "1")
    for peer, key, count in ((first, KEY_1, 1), (second, KEY_2, 2), (first, KEY_2, 3), (first, KEY_3, 4)):
        writer.add(PendingUpdateBatch(peer, {key: bytes((count,))}))
    written = []
    await writer.run_loop()
    while writer.pending_count:
        written.append(dict(zip(*writer.last_batch[:2], strict=True)))
        writer.identify_change_author(*writer.last_batch)
        await writer.run_loop()
    assert written == [{KEY_1: b"\1"}, {KEY_2: b"\2"}, {KEY_2: b"\3", KEY_3: b"\4"}]


@on_event_loop
async def test_counting_peer_is_sent_only_final_state() -> None:
    """Sending HAProxy an older state of its own would lose counts, and its last write would not restore them."""
    writer, peer = ManualWriter(), HaproxyPeer("lb1", "1")
    await writer.run_loop(PendingUpdateBatch(peer, {KEY_1: b"\1"}))
    assert writer.identify_change_author([KEY_1], [b"\7"], "somebody else") == UNATTRIBUTED
    writer.add(PendingUpdateBatch(peer, {KEY_1: b"\2"}))
    assert writer.identify_change_author(*writer.last_batch) == (peer, set())
    await writer.run_loop()
    assert writer.identify_change_author(*writer.last_batch) == (peer, {KEY_1})
    await writer.run_loop()
    await writer.run_loop(PendingUpdateBatch(peer, {KEY_1: b"\3"}))
    assert writer.identify_change_author(*writer.last_batch) == (peer, set()), (
        "this update was pushed after all writes of other peers"
    )


@on_event_loop
async def test_delayed_entry_yields_only_to_later_write_of_another_writer() -> None:
    writer, peer = ManualWriter(), HaproxyPeer("lb1", "1")
    await writer.run_loop(PendingUpdateBatch(peer, {KEY_1: b"\1"}))
    writer.add(PendingUpdateBatch(peer, {KEY_1: b"\2", KEY_2: b"\2", KEY_3: b"\2"}))
    writer.now_s = 6.0
    writer.add(PendingUpdateBatch(peer, {KEY_3: b"\4"}))
    writer.now_s = 9.0
    writer.stored = {KEY_1: AgedEntry(b"\1", 0), KEY_2: AgedEntry(b"\3", 5_000), KEY_3: AgedEntry(b"\3", 5_000)}
    await writer.complete_write()
    await writer.run_loop()
    assert writer.last_batch[:2] == ([KEY_1, KEY_3], [b"\2", b"\4"])
    assert writer.ttls_ms == [COUNTERS.expire_ms - 9_000, COUNTERS.expire_ms - 3_000]
