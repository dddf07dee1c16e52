"""The reports about their health that nodes send each other about once a second, as bytes in `NodeInfo.report`.

A report of newer software may have concerns, figures or levels that are unknown here. Only the known ones are used. A
report that cannot be read, or is too long, counts as none.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from rocinante.formats.dataclass_convert import message_of, view_of
from rocinante.formats.health import Concern, Event
from rocinante.pb.v1 import monitoring_pb2 as pb
from rocinante.server.monitoring import bounds
from rocinante.server.monitoring.event_log import NOTHING, Told


@dataclass(frozen=True, slots=True)
class Report:
    concerns: tuple[Concern, ...] = ()
    figures: tuple[float, ...] = ()
    """In the order of `formats/health.py: FIGURES`. An unknown figure is NaN."""
    told: Told = NOTHING
    known: Mapping[int, int] = field(default_factory=dict)
    """For each node, the time of its last event that the sender has."""
    silent_agents: frozenset[int] = frozenset()
    now_ms: int = 0
    """The cluster's time when the report was made; 0: the sender does not know it."""
    watched: bool = False
    """Whether somebody looks at the sender's page, which shows the figures of all nodes."""


_FRAME_BYTES: Final = 4
"""A message within another one needs at most so many bytes for its field number and its length."""


def encode_report(report: Report) -> bytes:
    """Encode a report, with as many concerns and then events as its size limit allows. The next report has the next
    events."""
    message = pb.NodeReport(
        figures=report.figures,
        before=[pb.EventsKnown(node=node, at_ms=at_ms) for node, at_ms in report.told.before.items()],
        known=[pb.EventsKnown(node=node, at_ms=at_ms) for node, at_ms in report.known.items()],
        silent_agents=list(report.silent_agents)[: bounds.REPORT_AGENTS_MAX],
        now_ms=report.now_ms,
        watched=report.watched,
    )
    left = bounds.REPORT_BYTES_MAX - message.ByteSize()
    concerns = (message_of(pb.Concern, each) for each in report.concerns[: bounds.REPORT_CONCERNS_MAX])
    left -= _fill(message.concerns, concerns, left)
    _fill(message.events, (message_of(pb.Event, each) for each in report.told.events), left)
    encoded: bytes = message.SerializeToString()
    return encoded


def _fill(repeated: Any, parts: Iterable[Message], room: int) -> int:
    """Add parts to a repeated field while there is room. Returns how many bytes they need."""
    used = 0
    for part in parts:
        size = part.ByteSize() + _FRAME_BYTES
        if used + size > room:
            break
        repeated.append(part)
        used += size
    return used


def decode_report(encoded: bytes) -> Report | None:
    """Returns None if there is no report, or none that can be used."""
    if not encoded or len(encoded) > bounds.REPORT_BYTES_MAX:
        return None
    try:
        message = pb.NodeReport.FromString(encoded)
    except DecodeError:
        return None
    return Report(
        concerns=tuple(view_of(Concern, each) for each in message.concerns[: bounds.REPORT_CONCERNS_MAX]),
        figures=tuple(value if math.isfinite(value) else math.nan for value in message.figures),
        told=Told(
            tuple(view_of(Event, each) for each in message.events), {each.node: each.at_ms for each in message.before}
        ),
        known={each.node: each.at_ms for each in message.known},
        silent_agents=frozenset(message.silent_agents),
        now_ms=message.now_ms,
        watched=message.watched,
    )


def cut(text: str) -> str:
    """The beginning of a long text, so that a report of many alarms stays within its size limit."""
    most = bounds.TEXT_CHARACTERS_MAX
    return text if len(text) <= most else f"{text[: most - 1]}…"
