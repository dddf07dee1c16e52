"""Data types for the events of a cluster and the incidents that group them, as reported by servers and displayed by
clients."""

from dataclasses import dataclass
from typing import Annotated, Any

from rocinante.formats.dataclass_convert import dataclass_to_dict
from rocinante.formats.health import HealthLevel
from rocinante.identity import format_id


@dataclass(frozen=True, slots=True)
class ClusterEvent:
    """An event recorded by a node. It is identified by `node` and `at_ms`, because no two events of a node have the
    same timestamp."""

    node: int
    at_ms: Annotated[int, "Time of the event (Unix ms) on the cluster clock"]
    node_name: Annotated[str, "The node that reported the event"]
    kind: Annotated[str, "Machine-readable event type, such as `leader` or `member-silent`"]
    level: HealthLevel
    subject: Annotated[str, "The node, datacenter, agent or backend that the event is about"]
    text: str
    log_index: Annotated[int, "For a change of a backend's state, the log entry that made it; otherwise 0"] = 0


@dataclass(frozen=True, slots=True)
class IncidentEpisode:
    """An uninterrupted period during which an alert was active."""

    from_ms: Annotated[int, "Start time (Unix ms)"]
    to_ms: Annotated[int, "End time (Unix ms); 0 if ongoing"]


@dataclass(frozen=True, slots=True)
class Incident:
    """An alert from its start to its resolution, or a single point-in-time event."""

    kind: Annotated[str, "The kind of its alert or event, such as `member-silent`"]
    level: HealthLevel
    subject: Annotated[str, "The node, datacenter, agent or backend that the incident is about"]
    text: str
    from_ms: Annotated[int, "Start time (Unix ms); 0 if unknown"]
    to_ms: Annotated[int, "End time (Unix ms); 0 if ongoing"]
    times: Annotated[
        int, "Number of occurrences. An alert that recurs within 10 minutes belongs to the same incident"
    ] = 1
    episodes: Annotated[
        tuple[IncidentEpisode, ...], "The period of each occurrence, oldest first; empty if there was only one"
    ] = ()


def incident_from_event(event: ClusterEvent) -> Incident:
    """Converts an event to an incident of zero duration, making sure that its text names the node it is about."""
    is_named = event.subject != event.node_name or event.subject in event.text
    text = event.text if is_named else f"{event.subject}: {event.text}"
    return Incident(event.kind, event.level, event.subject, text, event.at_ms, event.at_ms)


def event_to_json(event: ClusterEvent) -> dict[str, Any]:
    """Converts an event to its REST API representation."""
    return dataclass_to_dict(event) | {"node": format_id(event.node)}
