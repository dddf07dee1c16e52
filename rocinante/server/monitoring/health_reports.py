"""Encoding of the health reports that nodes exchange about once a second in `NodeInfo.report`.

A report from a newer release may contain unknown alerts, metrics or levels; only the known ones are used. A report that
is malformed or too large is treated as absent."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from google.protobuf.message import DecodeError, Message

from rocinante.formats.dataclass_convert import dataclass_to_message, message_to_dataclass
from rocinante.formats.events import ClusterEvent
from rocinante.formats.health import Alert
from rocinante.pb.v1 import monitoring_pb2 as pb
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.event_log import EMPTY_BATCH, EventBatch


@dataclass(frozen=True, slots=True)
class HealthReport:
    """A node's alerts, metrics and recent events, as reported to its peers."""

    alerts: tuple[Alert, ...] = ()
    metrics: tuple[float, ...] = ()
    """Metric values in the order of `NODE_METRICS` in `formats/health.py`. An unknown value is NaN."""
    event_batch: EventBatch = EMPTY_BATCH
    latest_event_ms: Mapping[int, int] = field(default_factory=dict)
    """For each node, the timestamp of the latest event that the sender has from it."""
    silent_agents: frozenset[int] = frozenset()
    now_ms: int = 0
    """The cluster time when the report was created, or 0 if the sender does not know it."""
    watched: bool = False
    """Whether the sender's web UI, which shows the metrics of all nodes, is being viewed."""


_FIELD_OVERHEAD_BYTES: Final = 4
"""Maximum number of bytes that the tag and length of an embedded message take."""


def encode_report(report: HealthReport) -> bytes:
    """Encodes a health report with as many alerts, and then events, as fit its size limit. The remaining events go into
    the next report."""
    message = pb.NodeReport(
        figures=report.metrics,
        before=[pb.EventsKnown(node=node, at_ms=at_ms) for node, at_ms in report.event_batch.previous_ms.items()],
        known=[pb.EventsKnown(node=node, at_ms=at_ms) for node, at_ms in report.latest_event_ms.items()],
        silent_agents=list(report.silent_agents)[: constants.REPORT_AGENTS_MAX],
        now_ms=report.now_ms,
        watched=report.watched,
    )
    remaining_bytes = constants.REPORT_BYTES_MAX - message.ByteSize()
    alerts = (dataclass_to_message(pb.Concern, item) for item in report.alerts[: constants.REPORT_ALERTS_MAX])
    remaining_bytes -= _append_within_limit(message.concerns, alerts, remaining_bytes)
    _append_within_limit(
        message.events, (dataclass_to_message(pb.Event, item) for item in report.event_batch.events), remaining_bytes
    )
    encoded: bytes = message.SerializeToString()
    return encoded


def _append_within_limit(repeated: Any, messages: Iterable[Message], capacity: int) -> int:
    """Appends messages to a repeated field while they fit into `capacity` bytes. Returns the number of bytes used."""
    used = 0
    for message in messages:
        size = message.ByteSize() + _FIELD_OVERHEAD_BYTES
        if used + size > capacity:
            break
        repeated.append(message)
        used += size
    return used


def decode_report(encoded: bytes) -> HealthReport | None:
    """Decodes a health report. Returns None if it is empty, too large or malformed."""
    if not encoded or len(encoded) > constants.REPORT_BYTES_MAX:
        return None
    try:
        message = pb.NodeReport.FromString(encoded)
    except DecodeError:
        return None
    return HealthReport(
        alerts=tuple(message_to_dataclass(Alert, item) for item in message.concerns[: constants.REPORT_ALERTS_MAX]),
        metrics=tuple(value if math.isfinite(value) else math.nan for value in message.figures),
        event_batch=EventBatch(
            tuple(message_to_dataclass(ClusterEvent, item) for item in message.events),
            {item.node: item.at_ms for item in message.before},
        ),
        latest_event_ms={item.node: item.at_ms for item in message.known},
        silent_agents=frozenset(message.silent_agents),
        now_ms=message.now_ms,
        watched=message.watched,
    )


def truncate_text(text: str) -> str:
    """Truncates a long alert or event text, so that a report with many alarms stays within its size limit."""
    length_max = constants.TEXT_CHARACTERS_MAX
    return text if len(text) <= length_max else f"{text[: length_max - 1]}…"
