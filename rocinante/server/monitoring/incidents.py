"""Groups the events of all nodes into incidents. An incident records when an alert started, when it was resolved, and
how often it recurred."""

import re
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from rocinante import error_fragments
from rocinante.formats.events import ClusterEvent, Incident, IncidentEpisode, incident_from_event
from rocinante.formats.health import Alert, HealthLevel
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.alert_catalog import RESOLVE_DELAY_MS

_DIGITS: Final = re.compile(r"\d+")


def alert_key(item: Alert | ClusterEvent) -> tuple[str, str, str]:
    """Returns the key that identifies an alert across its events.

    A node may have several alarms, which are distinguished by their text. Numbers are removed from that text because
    they can change while the alarm is active."""
    is_alarm = item.kind == "alarm"
    return (
        item.kind,
        item.subject,
        _DIGITS.sub("", item.text.removeprefix(error_fragments.ALARM_OVER)) if is_alarm else "",
    )


def _with_end_time(incident: Incident, to_ms: int) -> Incident:
    """Returns the incident with its end time, and that of its latest occurrence, set to `to_ms`."""
    last_episode = [replace(episode, to_ms=to_ms) for episode in incident.episodes[-1:]]
    return replace(incident, to_ms=to_ms, episodes=(*incident.episodes[:-1], *last_episode))


def _with_new_occurrence(incident: Incident, at_ms: int) -> Incident:
    """Returns the incident with a new occurrence of its alert, which starts at `at_ms`."""
    earlier = incident.episodes or (IncidentEpisode(incident.from_ms, incident.to_ms),)
    return replace(incident, to_ms=at_ms, times=incident.times + 1, episodes=(*earlier, IncidentEpisode(at_ms, at_ms)))


class IncidentTimeline:
    """Builds incidents from a chronologically ordered sequence of events."""

    def __init__(self, events: Iterable[ClusterEvent] = ()) -> None:
        self._incidents: list[Incident] = []
        self._latest_index: dict[tuple[str, str, str], int] = {}
        """Index in `_incidents` of the latest incident of each alert. Its `to_ms` is the last time at which the alert
        started or was resolved."""
        self._open: set[tuple[str, str, str]] = set()
        """Keys of the alerts for which no resolution has been seen."""
        self._reporters: dict[tuple[str, str, str], int] = {}
        """The node that last reported the start of each alert."""
        for event in events:
            self._add_event(event)

    def _add_event(self, event: ClusterEvent) -> None:
        key = alert_key(event)
        if event.level is HealthLevel.GOOD:
            if key in self._open:
                self._open.remove(key)
                index = self._latest_index[key]
                incident = self._incidents[index]
                cleared_ms = max(event.at_ms - RESOLVE_DELAY_MS.get(event.kind, 0), incident.to_ms + 1)
                self._incidents[index] = _with_end_time(incident, min(cleared_ms, event.at_ms))
            else:
                self._incidents.append(replace(incident_from_event(event), from_ms=0))
        elif event.level not in (HealthLevel.WARN, HealthLevel.BAD):
            self._incidents.append(incident_from_event(event))
        else:
            index = self._latest_index.get(key, -1)
            if index < 0 or event.at_ms - self._incidents[index].to_ms > constants.RECURRENCE_WINDOW_MS:
                self._latest_index[key] = len(self._incidents)
                self._incidents.append(incident_from_event(event))
            # Reported by a second node or by a new leader.
            elif key in self._open and self._reporters[key] != event.node:
                self._incidents[index] = _with_end_time(self._incidents[index], event.at_ms)
            else:
                self._incidents[index] = _with_new_occurrence(self._incidents[index], event.at_ms)
            self._open.add(key)
            self._reporters[key] = event.node

    def list_incidents(self, alerts: Iterable[Alert]) -> list[Incident]:
        """Returns all incidents ordered by their last change. Incidents of the currently active `alerts` are marked as
        ongoing and come last."""
        incidents, ongoing = self._incidents.copy(), []
        for alert in alerts:
            key = alert_key(alert)
            if key in self._open:
                index = self._latest_index[key]
                ongoing.append(_with_end_time(incidents[index], 0))
                incidents[index] = ongoing[-1]
            else:
                ongoing.append(
                    Incident(alert.kind, alert.level, alert.subject, alert.text, from_ms=alert.since_ms, to_ms=0)
                )
        ended = sorted((incident for incident in incidents if incident.to_ms), key=lambda incident: incident.to_ms)
        return ended + sorted(ongoing, key=lambda incident: incident.from_ms)
