"""Tests of the stick table writer: batching, clear stamps, lost responses, and attribution of changes to peers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from functools import wraps

from rocinante.agents.haproxy.cluster import Batch, Listener
from rocinante.agents.haproxy.metrics import Notices
from rocinante.agents.haproxy.peer import Peer, without_agent
from rocinante.agents.haproxy.writer import Part, TableWriter, Writers
from rocinante.state.sticks.rows import clear_stamp
from tests.integration.agents.haproxy.fake_peer import COUNTERS

ONE, OTHER, THIRD = b"\0\0\0\1", b"\0\0\0\2", b"\0\0\0\3"
NOBODY = (None, frozenset[bytes]())
NOW_MS = 1_700_000_000_000


class Writer(TableWriter):
    """A table writer that is its own cluster backend, so that the test controls when each write completes.

    `last_batch` holds the keys, data and writer name of the last write. `seen_stamps` maps each key to the stamp that
    it was written with."""

    def __init__(self) -> None:
        super().__init__(COUNTERS, "", Writers(self, Notices(), lambda: 0.0, lambda _: None))
        self.last: tuple[list[bytes], list[bytes], str] = ([], [], "")
        self.seen: dict[bytes, int] = {}
        self.answer = Future[None]()

    def put(self, batch: Batch, /) -> Future[None]:
        self.last, self.answer = (list(batch.keys), list(batch.data), batch.writer), Future()
        self.seen.update(dict.fromkeys(batch.keys, batch.seen))
        return self.answer

    def follow(self, listener: Listener) -> None:
        """Does nothing, because tests deliver changes explicitly."""

    def close(self) -> None:
        """Does nothing, because there are no resources to release."""

    async def go_on(self, *parts: Part) -> None:
        """Adds `parts` and lets the event loop run all ready callbacks."""
        for part in parts:
            self.add(part)
        for _ in range(10):
            await asyncio.sleep(0)

    async def answered(self) -> None:
        """Completes the last write successfully."""
        self.answer.set_result(None)
        await self.go_on()


def on_a_loop(test: Callable[[], Coroutine[None, None, None]]) -> Callable[[], None]:
    @wraps(test)
    def run() -> None:
        asyncio.run(test())

    return run


@on_a_loop
async def test_entries_that_were_cleared_one_after_the_other_are_written_with_their_own_clears() -> None:
    """Otherwise the cluster would treat the second clear as one that the writer had not seen."""
    writer, peer = Writer(), Peer("lb1", "1")
    first, second = clear_stamp(NOW_MS, 0), clear_stamp(NOW_MS + 2_000, 0)
    await writer.go_on(Part(peer, {b"\0\0\0\0": b"\1"}, seen=1))
    writer.add(Part(peer, {ONE: b"\1"}, seen=first, clear=first))
    writer.add(Part(peer, {OTHER: b"\1"}, seen=second, clear=second))
    while writer.waiting:
        await writer.answered()
    assert (writer.seen[ONE], writer.seen[OTHER]) == (first, second)


@on_a_loop
async def test_a_batch_is_written_once_its_change_comes_back_even_if_the_answer_is_lost() -> None:
    writer, other = Writer(), Writer()
    for each in writer, other:
        await each.go_on(Part(Peer("lb1", "1"), {ONE: b"\1"}))
    assert writer.whose(*other.last) == NOBODY, "an identical write of another agent is not attributed to this one"
    await writer.go_on()
    assert writer.waiting
    writer.whose(*writer.last)
    await writer.go_on()
    assert not writer.waiting


@on_a_loop
async def test_a_batch_of_which_the_cluster_left_out_an_entry_does_not_pass_for_the_next_one() -> None:
    """The next batch has the same data for the remaining entry, but is not committed yet."""
    writer, peer = Writer(), Peer("lb1", "1")
    await writer.go_on(Part(peer, {ONE: b"\1", OTHER: b"\1"}))
    await writer.answered()
    await writer.go_on(Part(peer, {OTHER: b"\1"}))
    assert writer.whose([OTHER], [b"\1"], writer.last[2]) == (peer, set())
    await writer.go_on()
    assert writer.waiting == 1, "only the change of the first batch has arrived"
    writer.whose(*writer.last)
    await writer.go_on()
    assert not writer.waiting


@on_a_loop
async def test_a_haproxy_is_taught_its_own_write_again_if_another_one_of_the_agent_came_first() -> None:
    """The second HAProxy received the first write after it had pushed its own."""
    writer, first, second = Writer(), Peer("lb1", "1"), Peer("lb2", "1")
    await writer.go_on(Part(first, {ONE: b"\1"}))
    writer.add(Part(second, {ONE: b"\2", OTHER: b"\2"}))
    assert writer.whose(*writer.last) == (first, set())
    await writer.go_on()
    assert writer.whose(*writer.last) == (second, {ONE})


@on_a_loop
async def test_a_haproxy_is_taught_the_result_even_if_its_write_waited_for_several_batches() -> None:
    """Writes that follow different clears go into separate batches."""
    writer, first, second = Writer(), Peer("lb1", "1"), Peer("lb2", "1")
    for number, peer in enumerate((first, first, first, second)):
        writer.add(Part(peer, {ONE if peer is second else OTHER: b"\1"}, clear=number))
    await writer.go_on()
    assert writer.whose([ONE], [b"\7"], "somebody else") == NOBODY
    while writer.waiting > 1:
        writer.whose(*writer.last)
        await writer.go_on()
    assert writer.whose(*writer.last) == (second, {ONE})


@on_a_loop
async def test_each_batch_has_the_entries_of_one_haproxy_and_its_name() -> None:
    """Another agent that serves the same HAProxy must not send it its own entries."""
    writer, first, second = Writer(), Peer("lb1", "1"), Peer("lb2", "1")
    for number, peer in enumerate((first, second, first, second, first)):
        writer.add(Part(peer, {THIRD if number == 4 else ONE if peer is first else OTHER: bytes((number,))}))
    for peer, keys in ((first, [ONE, THIRD]), (second, [OTHER])):
        await writer.go_on()
        assert (writer.last[0], without_agent(writer.last[2])) == (keys, peer.writer)
        assert writer.whose(*writer.last) == (peer, set())
    await writer.go_on()
    assert not writer.waiting


@on_a_loop
async def test_a_haproxys_entry_does_not_pass_an_older_one_of_another_haproxy() -> None:
    writer, first, second = Writer(), Peer("lb1", "1"), Peer("lb2", "1")
    for peer, key, count in ((first, ONE, 1), (second, OTHER, 2), (first, OTHER, 3), (first, THIRD, 4)):
        writer.add(Part(peer, {key: bytes((count,))}))
    written = []
    await writer.go_on()
    while writer.waiting:
        written.append(dict(zip(*writer.last[:2], strict=True)))
        writer.whose(*writer.last)
        await writer.go_on()
    assert written == [{ONE: b"\1"}, {OTHER: b"\2"}, {OTHER: b"\3", THIRD: b"\4"}]


@on_a_loop
async def test_a_haproxy_that_counts_on_is_taught_the_result_alone() -> None:
    """Sending HAProxy an older state of its own would lose counts, and its last write would not restore them."""
    writer, peer = Writer(), Peer("lb1", "1")
    await writer.go_on(Part(peer, {ONE: b"\1"}))
    assert writer.whose([ONE], [b"\7"], "somebody else") == NOBODY
    writer.add(Part(peer, {ONE: b"\2"}))
    assert writer.whose(*writer.last) == (peer, set())
    await writer.go_on()
    assert writer.whose(*writer.last) == (peer, {ONE})
    await writer.go_on()
    await writer.go_on(Part(peer, {ONE: b"\3"}))
    assert writer.whose(*writer.last) == (peer, set()), "this update was pushed after all writes of other peers"
