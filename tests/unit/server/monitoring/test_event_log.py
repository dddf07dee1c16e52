"""Tests of the event log: size limits, persistence across restarts, and propagation of events between nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from rocinante.formats.health import Concern, Event, Level
from rocinante.server.monitoring import bounds
from rocinante.server.monitoring.event_log import EventLog, Told, told_once
from rocinante.server.monitoring.reports import Report, decode_report, encode_report


def event(node: int, at_ms: int, text: str = "x", kind: str = "reload") -> Event:
    return Event(node, at_ms, f"node{node}", kind, Level.INFO, "node3", text)


def exchange(*logs: EventLog) -> None:
    """Simulates one round of health reports, in which each log sends its events to all others."""
    known = [log.known() for log in logs]
    parts = [log.missing([each for other, each in enumerate(known) if other != at]) for at, log in enumerate(logs)]
    for at, log in enumerate(logs):
        for other, part in enumerate(parts):
            if other != at:
                log.learn(part)


def test_no_two_events_of_a_node_have_the_same_time() -> None:
    log = EventLog(1)
    assert [log.happened(event(1, at_ms)).at_ms for at_ms in (10, 10, 5, 20)] == [10, 11, 12, 20]


def test_all_nodes_learn_all_events_also_of_one_that_is_gone() -> None:
    one, two, three = (EventLog(number) for number in (1, 2, 3))
    for at_ms in range(1, 3 * bounds.REPORT_EVENTS_MAX):
        three.happened(event(3, at_ms))
    exchange(two, three)
    two.happened(event(2, 5))
    rounds = 0
    while one.since(0) != three.since(0) or len(two.since(0)) != len(three.since(0)):
        exchange(two, three)
        exchange(one, two)  # node 1 never receives a report from node 3 directly
        rounds += 1
        assert rounds < 10
    assert len(one.since(0)) == 3 * bounds.REPORT_EVENTS_MAX
    assert one.missing([two.known(), three.known()]) == Told()


def test_a_node_that_returns_takes_no_event_before_those_that_it_missed() -> None:
    """The first report that it receives may be intended for peers that already have more events."""
    away, there, other = (EventLog(number) for number in (1, 2, 3))
    there.happened(event(2, 10))
    exchange(there, away, other)
    there.happened(event(2, 20, "while it was away"))
    exchange(there, other)
    there.happened(event(2, 30))
    away.learn(there.missing([other.known()]))
    assert [each.at_ms for each in away.since(0)] == [10]
    exchange(there, away, other)
    assert [each.at_ms for each in away.since(0)] == [10, 20, 30]


def test_a_restart_finds_what_was_written_and_passes_over_a_torn_line(tmp_path: Path) -> None:
    file = tmp_path / "events"
    log = EventLog(1)
    log.keep_in(file)
    log.happened(event(1, 10, "first"))
    log.write()
    log.learn(Told((event(2, 11, "of another"),)))
    log.write()
    with file.open("ab") as torn:
        torn.write(b'{"node": 1, "at_ms": 12, "te')
    again = EventLog(1)
    again.keep_in(file)
    assert [each.text for each in again.since(0)] == ["first", "of another"]
    assert not again.has_unwritten


def test_file_and_memory_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "EVENTS_MAX", 20)
    monkeypatch.setattr(bounds, "EVENTS_FILE_LINES_MAX", 40)
    log = EventLog(1)
    log.keep_in(tmp_path / "events")
    for at_ms in range(1, 100):
        log.happened(event(1, at_ms))
        log.write()
    assert [each.at_ms for each in log.since(0)] == list(range(80, 100))
    assert len((tmp_path / "events").read_text().splitlines()) <= 40


def test_what_several_nodes_see_alike_is_told_once() -> None:
    seen = [event(node, at_ms, "node3 is not responding", "member-silent") for node, at_ms in ((1, 1000), (2, 1800))]
    assert told_once([*seen, event(1, 60_000, "node3 is not responding", "member-silent")])[1].at_ms == 60_000
    assert len(told_once([event(1, 1, "same"), event(2, 2, "same")])) == 2, "each node's own reload is a separate event"


def test_an_event_after_a_torn_line_is_found_again(tmp_path: Path) -> None:
    file = tmp_path / "events"
    file.write_bytes(b'{"node": 1, "at_ms": 12, "te')
    for at_ms in (20, 30):
        log = EventLog(1)
        log.keep_in(file)
        log.happened(event(1, at_ms))
        log.write()
    again = EventLog(1)
    again.keep_in(file)
    assert [each.at_ms for each in again.since(0)] == [20, 30]


def test_events_while_the_disk_takes_nothing_are_written_later(tmp_path: Path) -> None:
    file = tmp_path / "disk" / "events"
    log = EventLog(1)
    log.keep_in(file)
    log.happened(event(1, 10, "the disk is full"))
    with pytest.raises(OSError, match="disk"):
        log.write()
    file.parent.mkdir()
    log.write()
    again = EventLog(1)
    again.keep_in(file)
    assert [each.text for each in again.since(0)] == ["the disk is full"]


@pytest.mark.parametrize("at_ms", ["1e999", f"{10**30}", "-7", "[" * 5_000])
def test_a_damaged_time_harms_neither_the_start_nor_the_reports(tmp_path: Path, at_ms: str) -> None:
    log, file = EventLog(1), tmp_path / "events"
    log.keep_in(file)
    log.happened(event(1, 123456789))
    log.write()
    file.write_text(file.read_text().replace("123456789", at_ms))
    again = EventLog(1)
    again.keep_in(file)
    assert again.since(-10) == []


def test_a_node_without_a_disk_gathers_nothing_for_it() -> None:
    log = EventLog(1)
    log.happened(event(1, 10))
    assert log._unwritten == []


def test_long_texts_come_in_several_reports() -> None:
    """An oversized report is discarded, so its sender would never appear to report again."""
    there, away, text = EventLog(1), EventLog(2), "ü" * bounds.TEXT_CHARACTERS_MAX
    for at_ms in range(1, bounds.REPORT_EVENTS_MAX + 1):
        there.happened(event(1, at_ms, text))
    concerns = tuple(Concern("alarm", Level.WARN, f"node{number}", text) for number in range(20))
    for _ in range(10):
        report = decode_report(encode_report(Report(concerns, told=there.missing([away.known()]))))
        assert report is not None
        assert report.concerns == concerns
        away.learn(report.told)
    assert away.since(0) == there.since(0)
