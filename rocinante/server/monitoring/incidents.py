"""Groups the events of all nodes into incidents. An incident records when an alert started, when it was resolved, and
how often it recurred."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from rocinante import protocol_texts
from rocinante.formats.health import Concern, Episode, Event, Incident, Level, moment
from rocinante.server.monitoring import bounds

_FIGURES: Final = re.compile(r"\d+")


def name_of(what: Concern | Event) -> tuple[str, str, str]:
    """Returns the key that identifies an alert across its events.

    A node may have several alarms, which are distinguished by their text. Numbers are removed from that text because
    they can change while the alarm is active."""
    is_alarm = what.kind == "alarm"
    return (
        what.kind,
        what.subject,
        _FIGURES.sub("", what.text.removeprefix(protocol_texts.ALARM_OVER)) if is_alarm else "",
    )


def _until(incident: Incident, to_ms: int) -> Incident:
    """Returns the incident with its end time, and that of its last episode, set to `to_ms`."""
    last = [replace(episode, to_ms=to_ms) for episode in incident.episodes[-1:]]
    return replace(incident, to_ms=to_ms, episodes=(*incident.episodes[:-1], *last))


def _recurred(incident: Incident, at_ms: int) -> Incident:
    """Returns the incident with a new episode that starts at `at_ms`."""
    earlier = incident.episodes or (Episode(incident.from_ms, incident.to_ms),)
    return replace(incident, to_ms=at_ms, times=incident.times + 1, episodes=(*earlier, Episode(at_ms, at_ms)))


class Incidents:
    """Builds incidents from a chronologically ordered sequence of events."""

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self._found: list[Incident] = []
        self._last: dict[tuple[str, str, str], int] = {}
        """Index in `_incidents` of the latest incident of each alert. Its `to_ms` is the last time at which the alert
        started or was resolved."""
        self._open: set[tuple[str, str, str]] = set()
        """Keys of the alerts for which no resolution has been seen."""
        self._reporters: dict[tuple[str, str, str], int] = {}
        """The node that last reported the start of each alert."""
        for event in events:
            self._add(event)

    def _add(self, event: Event) -> None:
        name = name_of(event)
        if event.level is Level.GOOD:
            if name in self._open:
                self._open.remove(name)
                self._found[self._last[name]] = _until(self._found[self._last[name]], event.at_ms)
            else:
                self._found.append(replace(moment(event), from_ms=0))
        elif event.level not in (Level.WARN, Level.BAD):
            self._found.append(moment(event))
        else:
            place = self._last.get(name)
            if place is None or event.at_ms - self._found[place].to_ms > bounds.COMES_BACK_MS:
                self._last[name] = len(self._found)
                self._found.append(moment(event))
            elif name in self._open and self._reporters[name] != event.node:  # reported by a second node or by a new leader
                self._found[place] = _until(self._found[place], event.at_ms)
            else:
                self._found[place] = _recurred(self._found[place], event.at_ms)
            self._open.add(name)
            self._reporters[name] = event.node

    def beside(self, concerns: Iterable[Concern]) -> list[Incident]:
        """Returns all incidents ordered by their last change. Incidents of the currently active `alerts` are marked as
        ongoing and come last."""
        found, lasting = self._found.copy(), []
        for concern in concerns:
            name = name_of(concern)
            if name in self._open:
                place = self._last[name]
                lasting.append(_until(found[place], 0))
                found[place] = lasting[-1]
            else:
                what = concern.kind, concern.level, concern.subject, concern.text
                lasting.append(Incident(*what, from_ms=concern.since_ms, to_ms=0))
        ended = sorted((each for each in found if each.to_ms), key=lambda each: each.to_ms)
        return ended + sorted(lasting, key=lambda each: each.from_ms)
