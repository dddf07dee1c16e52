"""Tests how an agent measures the input that it has not processed."""

from rocinante.agents.backlog import Backlog, EventBacklog, WatchBacklog
from rocinante.client import EventKind, FlowChange


def delete(index, count=1):
    return FlowChange(EventKind.DELETE, index, keys=(b"key",) * count)


def test_events_are_as_old_as_the_last_empty_queue():
    backlog = EventBacklog()
    for now_s in 10, 11, 12:
        backlog.note_read(now_s, has_more=True, has_lost=False)
    assert backlog.get_age_s(17) == 7
    backlog.note_read(17, has_more=False, has_lost=False)
    assert backlog.get_age_s(60) == 0


def test_lost_events_count_until_a_later_scan_has_finished():
    backlog = EventBacklog()
    backlog.note_scan_start()
    backlog.note_read(10, has_more=False, has_lost=True)
    backlog.note_complete_scan()
    assert backlog.get_age_s(13) == 3
    backlog.note_scan_start()
    backlog.note_complete_scan()
    assert backlog.get_age_s(14) == 0


def test_change_is_as_late_as_the_first_response_that_included_it():
    backlog = WatchBacklog()
    for second in range(10):
        backlog.note_index(100 * second, second)
    backlog.note_change(delete(250, 40), 9)
    assert backlog.measure(9) == Backlog(6, 240)
    backlog.note_change(delete(901), 10)
    assert backlog.measure(10) == Backlog()


def test_idle_watch_has_no_backlog():
    backlog = WatchBacklog()
    backlog.note_index(5, 0)
    backlog.note_change(delete(5), 8)
    assert backlog.measure(9).age_s == 8
    assert backlog.measure(11) == Backlog()


def test_restored_cluster_has_no_backlog():
    backlog = WatchBacklog()
    backlog.note_index(500, 0)
    backlog.note_change(FlowChange(EventKind.RESET, 3), 60)
    backlog.note_change(delete(4), 61)
    assert backlog.measure(61) == Backlog()
