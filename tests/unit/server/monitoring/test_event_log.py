"""Tests of the event log: size limits, persistence across restarts, and propagation of events between nodes."""

from pathlib import Path

import pytest

from rocinante.formats.events import ClusterEvent
from rocinante.formats.health import Alert, HealthLevel
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.event_log import EventBatch, EventLog, deduplicate_events
from rocinante.server.monitoring.health_reports import HealthReport, decode_report, encode_report


def make_event(node: int, at_ms: int, text: str = "x", kind: str = "reload") -> ClusterEvent:
    return ClusterEvent(node, at_ms, f"node{node}", kind, HealthLevel.INFO, "node3", text)


def exchange_reports(*logs: EventLog) -> None:
    """Simulates one round of health reports, in which each log sends its events to all others."""
    latest = [log.latest_timestamps() for log in logs]
    batches = [
        log.events_missing_from_peers(
            [timestamps for other_index, timestamps in enumerate(latest) if other_index != index]
        )
        for index, log in enumerate(logs)
    ]
    for index, log in enumerate(logs):
        for other_index, batch in enumerate(batches):
            if other_index != index:
                log.merge(batch)


def test_event_timestamps_are_unique_per_node() -> None:
    log = EventLog(1)
    assert [log.record(make_event(1, at_ms)).at_ms for at_ms in (10, 10, 5, 20)] == [10, 11, 12, 20]


def test_events_propagate_through_intermediate_node() -> None:
    log1, log2, log3 = (EventLog(number) for number in (1, 2, 3))
    for at_ms in range(1, 3 * constants.REPORT_EVENTS_MAX):
        log3.record(make_event(3, at_ms))
    exchange_reports(log2, log3)
    log2.record(make_event(2, 5))
    rounds = 0
    while log1.events_since(0) != log3.events_since(0) or len(log2.events_since(0)) != len(log3.events_since(0)):
        exchange_reports(log2, log3)
        exchange_reports(log1, log2)  # node 1 never receives a report from node 3 directly
        rounds += 1
        assert rounds < 10
    assert len(log1.events_since(0)) == 3 * constants.REPORT_EVENTS_MAX
    assert log1.events_missing_from_peers([log2.latest_timestamps(), log3.latest_timestamps()]) == EventBatch()


def test_lagging_node_ignores_newer_events_until_gap_is_filled() -> None:
    """The first report that it receives may be intended for peers that already have more events."""
    lagging, current, other = (EventLog(number) for number in (1, 2, 3))
    current.record(make_event(2, 10))
    exchange_reports(current, lagging, other)
    current.record(make_event(2, 20, "while it was away"))
    exchange_reports(current, other)
    current.record(make_event(2, 30))
    lagging.merge(current.events_missing_from_peers([other.latest_timestamps()]))
    assert [stored.at_ms for stored in lagging.events_since(0)] == [10]
    exchange_reports(current, lagging, other)
    assert [stored.at_ms for stored in lagging.events_since(0)] == [10, 20, 30]


def test_reload_restores_events_and_skips_torn_line(tmp_path: Path) -> None:
    file = tmp_path / "events"
    log = EventLog(1)
    log.attach_file(file)
    log.record(make_event(1, 10, "first"))
    log.write()
    log.merge(EventBatch((make_event(2, 11, "of another"),)))
    log.write()
    with file.open("ab") as stream:
        stream.write(b'{"node": 1, "at_ms": 12, "te')
    reloaded = EventLog(1)
    reloaded.attach_file(file)
    assert [stored.text for stored in reloaded.events_since(0)] == ["first", "of another"]
    assert not reloaded.has_unwritten_events


def test_file_and_memory_size_are_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "EVENTS_MAX", 20)
    monkeypatch.setattr(constants, "EVENTS_FILE_LINES_MAX", 40)
    log = EventLog(1)
    log.attach_file(tmp_path / "events")
    for at_ms in range(1, 100):
        log.record(make_event(1, at_ms))
        log.write()
    assert [stored.at_ms for stored in log.events_since(0)] == list(range(80, 100))
    assert len((tmp_path / "events").read_text().splitlines()) <= 40


def test_same_event_from_several_nodes_is_deduplicated() -> None:
    duplicates = [
        make_event(node, at_ms, "node3 is not responding", "member-silent") for node, at_ms in ((1, 1000), (2, 1800))
    ]
    assert (
        deduplicate_events([*duplicates, make_event(1, 60_000, "node3 is not responding", "member-silent")])[1].at_ms
        == 60_000
    )
    assert len(deduplicate_events([make_event(1, 1, "same"), make_event(2, 2, "same")])) == 2, (
        "each node's own reload is a separate event"
    )


def test_events_written_after_torn_line_are_restored(tmp_path: Path) -> None:
    file = tmp_path / "events"
    file.write_bytes(b'{"node": 1, "at_ms": 12, "te')
    for at_ms in (20, 30):
        log = EventLog(1)
        log.attach_file(file)
        log.record(make_event(1, at_ms))
        log.write()
    reloaded = EventLog(1)
    reloaded.attach_file(file)
    assert [stored.at_ms for stored in reloaded.events_since(0)] == [20, 30]


def test_failed_write_is_retried_later(tmp_path: Path) -> None:
    file = tmp_path / "disk" / "events"
    log = EventLog(1)
    log.attach_file(file)
    log.record(make_event(1, 10, "the disk is full"))
    with pytest.raises(OSError, match="disk"):
        log.write()
    file.parent.mkdir()
    log.write()
    reloaded = EventLog(1)
    reloaded.attach_file(file)
    assert [stored.text for stored in reloaded.events_since(0)] == ["the disk is full"]


@pytest.mark.parametrize("at_ms", ["1e999", f"{10**30}", "-7", "[" * 5_000])
def test_event_with_corrupt_timestamp_is_skipped(tmp_path: Path, at_ms: str) -> None:
    log, file = EventLog(1), tmp_path / "events"
    log.attach_file(file)
    log.record(make_event(1, 123456789))
    log.write()
    file.write_text(file.read_text().replace("123456789", at_ms))
    reloaded = EventLog(1)
    reloaded.attach_file(file)
    assert reloaded.events_since(-10) == []


def test_log_without_file_buffers_no_writes() -> None:
    log = EventLog(1)
    log.record(make_event(1, 10))
    assert log._unwritten == []


def test_long_events_are_split_across_reports() -> None:
    """An oversized report is discarded, so its sender would never appear to report again."""
    current, lagging, text = EventLog(1), EventLog(2), "ü" * constants.TEXT_CHARACTERS_MAX
    for at_ms in range(1, constants.REPORT_EVENTS_MAX + 1):
        current.record(make_event(1, at_ms, text))
    alerts = tuple(Alert("alarm", HealthLevel.WARN, f"node{number}", text) for number in range(20))
    for _ in range(10):
        report = decode_report(
            encode_report(
                HealthReport(alerts, event_batch=current.events_missing_from_peers([lagging.latest_timestamps()]))
            )
        )
        assert report is not None
        assert report.alerts == alerts
        lagging.merge(report.event_batch)
    assert lagging.events_since(0) == current.events_since(0)
