"""Tests of the outbound status that a node reports for the datacenters that subscribe to its flows."""

from __future__ import annotations

import time

from rocinante.formats.links import LinkState, LinkView
from rocinante.server.links.subscribers import IndexTimes, Readers

VIEW = LinkView("dc2", "dc2")


def shown(readers: Readers, written: IndexTimes, now_ms: int) -> tuple[LinkState, int, int]:
    found = readers.shown(VIEW, written, 14, now_ms)
    return found.out_state, found.out_lag_ms, found.out_lag_records


def test_the_lag_of_a_reader_grows_also_when_it_is_not_heard_any_more() -> None:
    readers, written = Readers(), IndexTimes()
    written.look(14, 1000)
    assert readers.shown(VIEW, written, 14, 1500) == VIEW
    reader = readers.add("dc2")
    reader.told(14)
    reader.reached(14)
    assert shown(readers, written, 1500) == (LinkState.LIVE, 0, 0)
    reader.reached(10)
    assert shown(readers, written, 1600) == (LinkState.LIVE, 600, 4)
    reader.heard = time.monotonic() - 6
    assert shown(readers, written, 1600)[0] is LinkState.DOWN, "an unresponsive subscriber is not live"
    reader.reached(10)
    reader.close()
    assert shown(readers, written, 1700) == (LinkState.LIVE, 700, 4), "the subscriber may still reconnect"
    reader.heard = reader.left = time.monotonic() - 60
    state, lag_ms, _ = shown(readers, written, 1700)
    assert state is LinkState.DOWN
    assert lag_ms >= 60_000


def test_a_reader_that_has_just_connected_is_as_old_as_the_last_copy_that_was_confirmed() -> None:
    readers, written = Readers(), IndexTimes()
    reader = readers.add("dc2")
    reader.told(10)
    reader.reached(10)
    reader.close()
    reader.heard = time.monotonic() - 85
    written.look(14, 1000)
    again = readers.add("dc2")
    for sent in (0, 10):  # a full sync comes first
        again.told(sent)
        state, lag_ms, records = shown(readers, written, 1500)
        assert (state, lag_ms // 1000, records) == (LinkState.SYNCING, 85, 4)
        again.reached(14)  # an index from a log that has been lost
    again.told(14)
    again.reached(14)
    assert shown(readers, written, 1500) == (LinkState.LIVE, 0, 0)


def test_who_reads_at_another_node_is_not_told_as_cut_off_when_that_one_ends() -> None:
    readers = Readers()
    reader = readers.add("dc2")
    reader.reached(7)
    reader.close()
    assert readers.left == ("dc2",)
    readers.forget("dc2")
    view = LinkView("dc2", "dc2")
    assert readers.shown(view, IndexTimes(), 9, 1_000_000) == view, "the outbound state must be unknown"
