"""The packets of typical connections, and a gateway's meter that reports them."""

from collections import defaultdict

from rocinante.backends.evacuation.window import (
    MEMORY_S,
    WINDOW_S,
    ConnectionKind,
    Event,
    TrafficWindow,
    encode_sighting,
)

TCP, UDP, IPV6 = ConnectionKind(0), ConnectionKind.UDP, ConnectionKind.IPV6

WORKS = Event.REQUEST, Event.RESPONSE, Event.CLIENT_ACK, Event.BACKEND_ACK, Event.PROGRESS
DROPPED = ()
UNANSWERED = Event.REQUEST, Event.CLIENT_RETRANSMISSION
UNDELIVERED = Event.REQUEST, Event.RESPONSE, Event.CLIENT_RETRANSMISSION, Event.BACKEND_RETRANSMISSION
REJECTED = Event.REQUEST, Event.REJECTION
ABORTED = (Event.CLOSE,)
HANDSHAKE = Event.SYN, *WORKS


class Meter:
    def __init__(self):
        self._times_s = defaultdict(dict)

    def record(self, name, kind, events, now_s):
        self._times_s[name, kind] |= dict.fromkeys(events, now_s)

    def read(self, now_s, sampling=1):
        ages_s = {
            key: {event: now_s - time_s for event, time_s in times_s.items() if time_s > now_s - MEMORY_S}
            for key, times_s in self._times_s.items()
        }
        sightings = [encode_sighting(str(name).encode(), kind, ages) for (name, kind), ages in ages_s.items() if ages]
        requests, responses = (
            sum(ages.get(event, MEMORY_S) < WINDOW_S for ages in ages_s.values())
            for event in (Event.REQUEST, Event.RESPONSE)
        )
        return TrafficWindow(round(1000 * now_s), sampling, requests, responses, 0, b"".join(sightings), len(sightings))
