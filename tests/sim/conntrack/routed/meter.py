"""The table with which a gateway measures its traffic during a move. The agent's real meter reads its sets."""

import re
import struct
from collections import defaultdict
from collections.abc import Callable, Hashable
from math import inf
from typing import Final

from rocinante.agents.gateway import meter_rules
from rocinante.backends.evacuation.window import MEMORY_S, Event
from rocinante.backends.settings import Protocol
from tests.sim.conntrack.kernel.packet import ACK, FIN, RST, SYN, TCP, Packet

_KEY: Final = struct.Struct(">4sH2x4sH2x")
_TIMEOUTS_S: Final = {
    **dict.fromkeys(("acks", "acknowledging"), meter_rules.ACK_RETENTION_S),
    **dict.fromkeys(("sent", "resent"), meter_rules.SEGMENT_RETENTION_S),
    **dict.fromkeys(("ack_pause", "data_pause"), meter_rules.NOTE_PAUSE_S),
    "working": meter_rules.WORKING_RETENTION_S,
    "held": meter_rules.HOLD_S_MAX,
}


class MeterTable:
    """Follows the chains of `render_meter` for one address and port. There are too few flows for a sample."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._expiries: dict[str, dict[Hashable, float]] = defaultdict(dict)

    def hold(self, script: str) -> None:
        self._expiries["held"].clear()
        if re.search("^add element", script, re.MULTILINE):
            self._update("held")

    def drops(self, request: Packet) -> bool:
        is_syn = request.protocol == TCP and bool(request.flags & SYN)
        return is_syn and self._has("held") and not self._has("working")

    def record(self, packet: Packet, *, is_request: bool) -> None:
        sender, receiver = (packet.source, packet.source_port), (packet.destination, packet.destination_port)
        key = _KEY.pack(*sender, *receiver) if is_request else _KEY.pack(*receiver, *sender)
        if packet.protocol == TCP:
            protocol, events = Protocol.TCP, self._classify(packet, (key, is_request), is_request=is_request)
        else:
            protocol, events = Protocol.UDP, [Event.REQUEST if is_request else Event.RESPONSE]
        for event in events:
            self._update(f"{meter_rules.EVENT_SETS[protocol, event]}_ip", key)

    def list_elements(self, name: str) -> dict[bytes, float]:
        """Lists the set of an event. Only those have the kernel's keys."""
        now = self._now()
        return {key: end - now for key, end in self._expiries[name].items() if isinstance(key, bytes) and end > now}

    def _classify(self, packet: Packet, sender: Hashable, *, is_request: bool) -> list[Event]:
        if packet.flags & RST:
            return [Event.CLOSE if packet.flags & ACK else Event.REJECTION]
        if packet.flags == SYN:
            return [Event.SYN]
        events = [Event.REQUEST if is_request else Event.RESPONSE, *[Event.CLOSE] * bool(packet.flags & FIN)]
        ack, segment = (sender, packet.acknowledged), (sender, packet.sequence)
        if not self._has("acks", ack):
            events.append(Event.CLIENT_ACK if is_request else Event.BACKEND_ACK)
            events += [Event.PROGRESS] * self._has("acknowledging", sender)
        if Event.PROGRESS in events and is_request:
            self._update("working")
        if self._has("acks", ack) or self._begin_pause("ack_pause", sender):
            self._update("acks", ack)
            self._update("acknowledging", sender)
        if packet.length and self._has("resent", segment):
            events.append(Event.CLIENT_RETRANSMISSION if is_request else Event.BACKEND_RETRANSMISSION)
        if packet.length and (self._has("resent", segment) or self._has("sent", segment)):
            self._update("resent", segment)
        elif packet.length and self._begin_pause("data_pause", sender):
            self._update("sent", segment)
        return events

    def _begin_pause(self, name: str, key: Hashable) -> bool:
        if self._has(name, key):
            return False
        self._update(name, key)
        return True

    def _has(self, name: str, key: Hashable = None) -> bool:
        return self._expiries[name].get(key, -inf) > self._now()

    def _update(self, name: str, key: Hashable = None) -> None:
        self._expiries[name][key] = self._now() + _TIMEOUTS_S.get(name, MEMORY_S)
