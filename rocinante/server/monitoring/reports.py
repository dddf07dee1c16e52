"""Encoding of the health reports that nodes exchange about once a second in `NodeInfo.report`.

A report from a newer release may contain unknown alerts, metrics or levels; only the known ones are used. A report that
is malformed or too large is treated as absent."""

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
    """A node's alerts, metrics and recent events, as reported to its peers."""
    concerns: tuple[Concern, ...] = ()
    figures: tuple[float, ...] = ()
    """Metric values in the order of `FIGURES` in `formats/health.py`. An unknown value is NaN."""
    told: Told = NOTHING
    known: Mapping[int, int] = field(default_factory=dict)
    """For each node, the timestamp of the latest event that the sender has from it."""
    silent_agents: frozenset[int] = frozenset()
    now_ms: int = 0
    """The cluster time when the report was created, or 0 if the sender does not know it."""
    watched: bool = False
    """Whether the sender's web UI, which shows the metrics of all nodes, is being viewed."""


_FRAME_BYTES: Final = 4
"""Maximum number of bytes that the tag and length of an embedded message take."""


def encode_report(report: Report) -> bytes:
    """Encodes a health report with as many alerts, and then events, as fit its size limit. The remaining events go into
    the next report."""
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
    """Appends messages to a repeated field while they fit into `capacity` bytes. Returns the number of bytes used."""
    used = 0
    for part in parts:
        size = part.ByteSize() + _FRAME_BYTES
        if used + size > room:
            break
        repeated.append(part)
        used += size
    return used


def decode_report(encoded: bytes) -> Report | None:
    """Decodes a health report. Returns None if it is empty, too large or malformed."""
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
    """Truncates a long alert or event text, so that a report with many alarms stays within its size limit."""
    most = bounds.TEXT_CHARACTERS_MAX
    return text if len(text) <= most else f"{text[: most - 1]}…"
