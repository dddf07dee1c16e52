"""The problems, events, figures and traffic of a cluster, as servers report them and clients show them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any, Final, NamedTuple

from rocinante.formats.dataclass_convert import values_of
from rocinante.identity import format_id
from rocinante.pb.v1 import monitoring_pb2 as pb


class Level(StrEnum):
    GOOD = "good"
    INFO = "info"
    """An event that is neither trouble nor the end of it."""
    UNKNOWN = "unknown"
    """Nobody can tell whether all is well."""
    WARN = "warn"
    BAD = "bad"

    @classmethod
    def _missing_(cls, _word: object) -> Level:
        """A level that only newer software knows."""
        return cls.UNKNOWN

    @property
    def rank(self) -> int:
        return tuple(Level).index(self)


@dataclass(frozen=True, slots=True)
class Concern:
    """A problem that somebody has to look at. Here and below, the texts describe the fields in the OpenAPI document,
    too."""

    kind: Annotated[str, "A name for programs: `member-silent`, `disk-full`, …"]
    level: Level
    subject: Annotated[str, "The node, datacenter or agent with the problem"]
    text: str
    advice: Annotated[str, "The action that helps"] = ""
    runbook: Annotated[str, "A heading of docs/operations.md"] = ""
    since_ms: Annotated[int, "Unix time; 0: not known"] = 0
    effect: Annotated[str, "What it means for users, as whole sentences"] = ""
    command: Annotated[str, "A command that shows more, or helps"] = ""


@dataclass(frozen=True, slots=True)
class Headline:
    """The state of the cluster in one line, and all of its problems."""

    level: Level
    text: str
    concerns: Annotated[tuple[Concern, ...], "The worst comes first"] = ()
    state: Annotated[str, "The end of the text: who leads, and how many are connected"] = ""


@dataclass(frozen=True, slots=True)
class Event:
    """Something that happened on a node. `node` and `at_ms` name it: no two events of a node have the same time."""

    node: int
    at_ms: Annotated[int, "Unix time, by the cluster's clock"]
    node_name: Annotated[str, "The node that reports it"]
    kind: str
    level: Level
    subject: Annotated[str, "The node, datacenter, agent or backend that it is about"]
    text: str


@dataclass(frozen=True, slots=True)
class Episode:
    """An uninterrupted period in which a problem was present."""

    from_ms: Annotated[int, "Unix time"]
    to_ms: Annotated[int, "Unix time; 0: it lasts"]


@dataclass(frozen=True, slots=True)
class Incident:
    """A problem from its beginning to its end, or something that happened at a moment."""

    kind: str
    level: Level
    subject: Annotated[str, "The node, datacenter, agent or backend that it is about"]
    text: str
    from_ms: Annotated[int, "Unix time; 0: not known"]
    to_ms: Annotated[int, "Unix time; 0: it lasts"]
    times: Annotated[int, "How often it began. A problem that comes back within 10 minutes is the same one"] = 1
    episodes: Annotated[tuple[Episode, ...], "If it began more than once: when it was present, oldest first"] = ()


def moment(event: Event) -> Incident:
    """The event as an incident that ends when it begins. The text names the node that it is about."""
    is_named = event.subject != event.node_name or event.subject in event.text
    text = event.text if is_named else f"{event.subject}: {event.text}"
    return Incident(event.kind, event.level, event.subject, text, event.at_ms, event.at_ms)


class Series(NamedTuple):
    """Figures over a time: `values[node][figure]` has one for each step, NaN where it is not known."""

    first_ms: int
    step_ms: int
    count: int  # type: ignore[assignment]  # hides tuple.count
    values: Mapping[int, Mapping[str, Sequence[float]]]


class Figure(NamedTuple):
    name: str
    is_peak: bool = False
    """Over a longer time, the greatest value is shown, not the mean."""


FIGURES: Final = (
    Figure("entries_per_second"),
    Figure("flows_per_second"),
    Figure("keys_per_second"),
    Figure("commit_ms"),
    Figure("commit_p99_ms", is_peak=True),
    Figure("flows"),
    Figure("keys"),
    Figure("processor"),
    Figure("memory_bytes"),
    Figure("disk_free_bytes"),
    Figure("disk_bytes"),
    Figure("log_bytes"),
    Figure("sync_ms"),
    Figure("lag_entries", is_peak=True),
    Figure("link_lag_ms", is_peak=True),
    Figure("uptime_ms"),
)
"""Nodes send each other the values in this order. So new figures are added at the end, and none is removed."""
FIGURE_NAMES: Final = tuple(figure.name for figure in FIGURES)


def event_to_json(event: Event) -> dict[str, Any]:
    """The event as in the REST API."""
    return values_of(event) | {"node": format_id(event.node)}


def worst_first(concerns: Iterable[Concern]) -> tuple[Concern, ...]:
    """Sorts problems by level, the worst first. Problems of one level keep their order."""
    return tuple(sorted(concerns, key=lambda each: -each.level.rank))


def figures_view(values: Iterable[float]) -> dict[str, float | None]:
    """The values by name; None: not known. An older node sends fewer of them. A newer node may send more, which are
    ignored."""
    told = dict(zip(FIGURE_NAMES, values, strict=False))
    return {name: None if math.isnan(value := told.get(name, math.nan)) else value for name in FIGURE_NAMES}


def figures_message(node: int, values: Mapping[str, float | None]) -> pb.NodeFigures:
    known = (values[name] for name in FIGURE_NAMES)
    return pb.NodeFigures(node=node, figures=[math.nan if value is None else value for value in known])


BUSIEST: Final = "busiest-backend"
"""The kind of the event that another backend has the most flows now."""
GROWN: Final = "backend-grown"
OF_FLOWS: Final = frozenset({BUSIEST, GROWN})
"""Kinds of events and concerns that only callers see who may read all flows."""


Rate = Annotated[float | None, "Of both directions together; null: not known yet"]


@dataclass(frozen=True, slots=True)
class Client:
    address: str
    flows: int
    bytes_per_second: Rate


@dataclass(frozen=True, slots=True)
class Carrier:
    """A backend, or a service, which is an address that clients connect to."""

    name: str
    address: Annotated[str, "The address with its port; empty for a backend that has only a name"]
    flows: int
    share: Annotated[float, "The share of all flows that it carries"]
    bytes_per_second: Rate
    states: Mapping[str, int]
    clients: Annotated[tuple[Client, ...], "The busiest clients"]


@dataclass(frozen=True, slots=True)
class TrafficView:
    flows: Annotated[int, "Flows in the table"]
    is_exact: Annotated[bool, "false: the figures are estimated from a sample of a large table"]
    bytes_per_second: Rate
    count: Annotated[int, "The number of backends or services; there may be more"]
    carriers: Annotated[tuple[Carrier, ...], "The ones with the most flows come first"]


@dataclass(frozen=True, slots=True)
class Maker:
    name: Annotated[str, "A client; for a client, the backend to which it connects"]
    share: Annotated[float, "The share of the growth that it makes"]


@dataclass(frozen=True, slots=True)
class Change:
    """A backend, service or client whose flows differ much from those of the hour before."""

    kind: Annotated[str, "`backend`, `service` or `client`"]
    name: str
    flows: int
    usual: Annotated[int, "The median of the hour before"]
    curve: Annotated[tuple[int, ...], "Its flows in each minute, oldest first"]
    makers: Annotated[tuple[Maker, ...], "Those who make most of its growth"]
    unanswered: Annotated[float, "The share of its flows that are TCP connections without an answer"]


@dataclass(frozen=True, slots=True)
class ChangesView:
    minutes: Annotated[int, "The length of the curves. Up to 10 minutes, nothing is compared yet"]
    changes: Annotated[tuple[Change, ...], "The largest comes first"]
