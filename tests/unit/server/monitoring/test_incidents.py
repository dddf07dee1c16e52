"""Tests of incidents, which group the start, recurrences and resolution of an alert."""

from dataclasses import replace

from rocinante.formats.dataclass_convert import dataclass_to_message, message_to_dataclass
from rocinante.formats.events import ClusterEvent, Incident, IncidentEpisode
from rocinante.formats.health import Alert, HealthLevel
from rocinante.pb.v1 import monitoring_pb2
from rocinante.server.monitoring.incidents import IncidentTimeline


def make_event(at_s: int, level: HealthLevel, text: str, kind: str = "alarm", subject: str = "node1") -> ClusterEvent:
    return ClusterEvent(1, 1000 * at_s, "node1", kind, level, subject, text)


def make_link_event(at_s: int, *, is_down: bool) -> ClusterEvent:
    """Returns the event for a change at `at_s`. A recovery is recorded only after it has lasted for 10 s."""
    level, text = (
        (HealthLevel.BAD, "dc2 is down") if is_down else (HealthLevel.GOOD, "replication from dc2 has resumed")
    )
    return make_event(at_s if is_down else at_s + 10, level, text, "link-down", "dc2")


def summarize_incidents(events: list[ClusterEvent], *alerts: Alert) -> list[tuple[int, int, int, str]]:
    """Returns the start (s), end (s), occurrence count and text of each incident."""
    incidents: list[Incident] = IncidentTimeline(sorted(events, key=lambda item: item.at_ms)).list_incidents(alerts)
    return [(item.from_ms // 1000, item.to_ms // 1000, item.times, item.text) for item in incidents]


def test_outage_does_not_include_the_time_for_which_its_alert_was_held() -> None:
    events = [make_link_event(100, is_down=True), make_link_event(109, is_down=False)]
    assert summarize_incidents(events) == [(100, 109, 1, "dc2 is down")]


def test_flapping_alert_is_one_incident() -> None:
    flapping = [make_link_event(at_s, is_down=at_s % 60 == 0) for at_s in range(60, 1260, 30)]
    unrelated = [
        make_event(610, HealthLevel.WARN, "node1: a has 5"),
        make_event(615, HealthLevel.WARN, "node1: b has 5"),
        make_event(620, HealthLevel.GOOD, "over: node1: a has 5"),
        make_event(700, HealthLevel.INFO, "the configuration was reloaded", "reload"),
    ]
    later = [make_link_event(6000, is_down=True), make_event(6010, HealthLevel.WARN, "node1: a has 7")]
    assert summarize_incidents([*flapping, *unrelated, *later]) == [
        (615, 615, 1, "node1: b has 5"),
        (610, 620, 1, "node1: a has 5"),
        (700, 700, 1, "node1: the configuration was reloaded"),
        (60, 1230, 20, "dc2 is down"),
        (6000, 6000, 1, "dc2 is down"),
        (6010, 6010, 1, "node1: a has 7"),
    ]


def test_incident_is_ongoing_while_alert_is_active() -> None:
    down = Alert("link-down", HealthLevel.BAD, "dc2", "dc2 is down", since_ms=90_000)
    alarm = Alert("alarm", HealthLevel.WARN, "node1", "node1: a has 9", since_ms=70_000)
    events = [make_link_event(60, is_down=True), make_link_event(75, is_down=False), make_link_event(90, is_down=True)]
    assert summarize_incidents(events, down, alarm) == [(60, 0, 2, "dc2 is down"), (70, 0, 1, "node1: a has 9")]
    assert summarize_incidents(events) == [(60, 90, 2, "dc2 is down")], "the resolution was not recorded"
    assert summarize_incidents([make_link_event(75, is_down=False)]) == [
        (0, 85, 1, "replication from dc2 has resumed")
    ], "the start event has been dropped"


def test_incident_lists_episodes_of_recurring_alert() -> None:
    events = [
        make_link_event(at_s, is_down=is_down) for at_s, is_down in ((60, True), (70, False), (400, True), (405, False))
    ]
    assert IncidentTimeline(events[:2]).list_incidents([])[0].episodes == ()
    (incident,) = IncidentTimeline(events).list_incidents([])
    assert incident.episodes == (IncidentEpisode(60_000, 70_000), IncidentEpisode(400_000, 405_000))
    assert message_to_dataclass(Incident, dataclass_to_message(monitoring_pb2.Incident, incident)) == incident
    (ongoing,) = IncidentTimeline(events[:3]).list_incidents(
        [Alert("link-down", HealthLevel.BAD, "dc2", "dc2 is down")]
    )
    assert ongoing.episodes == (IncidentEpisode(60_000, 70_000), IncidentEpisode(400_000, 0))


def test_same_alert_from_two_nodes_counts_as_one_occurrence() -> None:
    events = [
        make_link_event(60, is_down=True),
        replace(make_link_event(90, is_down=True), node=2),
        make_link_event(120, is_down=False),
    ]
    assert summarize_incidents(events) == [(60, 120, 1, "dc2 is down")]
