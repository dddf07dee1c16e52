"""Tests of incidents, which group the start, recurrences and resolution of an alert."""

from __future__ import annotations

from dataclasses import replace

from rocinante.formats.dataclass_convert import message_of, view_of
from rocinante.formats.health import Concern, Episode, Event, Incident, Level
from rocinante.pb.v1 import monitoring_pb2
from rocinante.server.monitoring.incidents import Incidents


def event(at_s: int, level: Level, text: str, kind: str = "alarm", subject: str = "node1") -> Event:
    return Event(1, 1000 * at_s, "node1", kind, level, subject, text)


def link(at_s: int, *, is_down: bool) -> Event:
    level, text = (Level.BAD, "dc2 is down") if is_down else (Level.GOOD, "replication from dc2 has resumed")
    return event(at_s, level, text, "link-down", "dc2")


def told(events: list[Event], *concerns: Concern) -> list[tuple[int, int, int, str]]:
    """Returns the start (s), end (s), occurrence count and text of each incident."""
    found: list[Incident] = Incidents(sorted(events, key=lambda each: each.at_ms)).beside(concerns)
    return [(each.from_ms // 1000, each.to_ms // 1000, each.times, each.text) for each in found]


def test_a_problem_that_comes_and_goes_is_one_incident() -> None:
    flapping = [link(at_s, is_down=at_s % 60 == 0) for at_s in range(60, 1260, 30)]
    between = [
        event(610, Level.WARN, "node1: a has 5"),
        event(615, Level.WARN, "node1: b has 5"),
        event(620, Level.GOOD, "over: node1: a has 5"),
        event(700, Level.INFO, "the configuration was reloaded", "reload"),
    ]
    later = [link(6000, is_down=True), event(6010, Level.WARN, "node1: a has 7")]
    assert told([*flapping, *between, *later]) == [
        (615, 615, 1, "node1: b has 5"),
        (610, 620, 1, "node1: a has 5"),
        (700, 700, 1, "node1: the configuration was reloaded"),
        (60, 1230, 20, "dc2 is down"),
        (6000, 6000, 1, "dc2 is down"),
        (6010, 6010, 1, "node1: a has 7"),
    ]


def test_an_incident_lasts_as_long_as_its_problem() -> None:
    down = Concern("link-down", Level.BAD, "dc2", "dc2 is down", since_ms=90_000)
    alarm = Concern("alarm", Level.WARN, "node1", "node1: a has 9", since_ms=70_000)
    events = [link(60, is_down=True), link(75, is_down=False), link(90, is_down=True)]
    assert told(events, down, alarm) == [(60, 0, 2, "dc2 is down"), (70, 0, 1, "node1: a has 9")]
    assert told(events) == [(60, 90, 2, "dc2 is down")], "the resolution was not recorded"
    assert told([link(75, is_down=False)]) == [(0, 75, 1, "replication from dc2 has resumed")], "the start event has been dropped"


def test_incident_lists_episodes_of_recurring_problem() -> None:
    events = [link(at_s, is_down=is_down) for at_s, is_down in ((60, True), (70, False), (400, True), (405, False))]
    assert Incidents(events[:2]).beside([])[0].episodes == ()
    (incident,) = Incidents(events).beside([])
    assert incident.episodes == (Episode(60_000, 70_000), Episode(400_000, 405_000))
    assert view_of(Incident, message_of(monitoring_pb2.Incident, incident)) == incident
    (lasting,) = Incidents(events[:3]).beside([Concern("link-down", Level.BAD, "dc2", "dc2 is down")])
    assert lasting.episodes == (Episode(60_000, 70_000), Episode(400_000, 0))


def test_second_reporter_does_not_count_as_recurrence() -> None:
    events = [link(60, is_down=True), replace(link(90, is_down=True), node=2), link(120, is_down=False)]
    assert told(events) == [(60, 120, 1, "dc2 is down")]
