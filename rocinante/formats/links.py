"""The status of a link to another datacenter, as nodes report it and clients show it."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any, NamedTuple

from rocinante.formats.dataclass_convert import values_of
from rocinante.formats.key_json import bytes_to_json


class LinkState(StrEnum):
    LIVE = "live"
    SYNCING = "syncing"
    """Its whole table is being transferred; until that is done, the old copy is used."""
    PAUSED = "paused"
    DOWN = "down"
    REFUSED = "refused"
    """The other side answers but refuses this cluster, or it cannot be linked: `problem` says why."""
    STARTING = "starting"
    """No attempt was made yet, or this node has not heard from its leader."""

    @classmethod
    def _missing_(cls, _word: object) -> LinkState:
        """A state that only newer nodes know."""
        return cls.STARTING


class LinkAction(StrEnum):
    PAUSE = "pause"
    RESUME = "resume"
    RESYNC = "resync"
    TAKEOVER = "takeover"
    FORGET = "forget"


@dataclass(frozen=True, slots=True)
class LinkView:
    """One other datacenter as this one sees it. The fields before `out_state` are about its flows here, the others
    about this datacenter's flows there. The texts describe the fields in the OpenAPI document, too."""

    datacenter: Annotated[str, "The other datacenter"]
    via: Annotated[str, "The datacenter from which its flows come: itself, or a hub"]
    state: LinkState = LinkState.STARTING
    problem: Annotated[str, "For people; empty: there is none"] = ""
    endpoint: Annotated[str, "IP:PORT of the node that its flows come from now"] = ""
    lag_ms: Annotated[int, "The age of the copy here, including the time in buffers and on the line"] = 0
    lag_records: Annotated[int, "About so many of its records are not here yet"] = 0
    flows: Annotated[int, "Its flows that are here"] = 0
    records_total: Annotated[int, "This counter and the next three begin when a leader here starts to pull"] = 0
    bytes_total: int = 0
    full_syncs_total: Annotated[int, "How often its whole table was transferred"] = 0
    refused_total: Annotated[int, "Changes that were refused because they were malformed"] = 0
    records_per_second: float = 0.0
    bytes_per_second: float = 0.0
    since_ms: Annotated[int, "How long it has been in this state"] = 0
    out_state: Annotated[LinkState, "The state of this datacenter's flows there"] = LinkState.STARTING
    out_lag_ms: int = 0
    out_lag_records: int = 0
    version: Annotated[str, "The version of its software; empty: not known yet"] = ""
    arrived: Annotated[bool, "Its flows have arrived since this datacenter started, or need not be waited for"] = False
    keys_apart: Annotated[
        str,
        "Key prefixes that only one of the two datacenters has in `links.keys`, so that their keys are not exchanged",
    ] = ""
    conflicts_total: Annotated[int, "Concurrent writes of a key there and elsewhere: neither had seen the other"] = 0
    clock_skew_ms: Annotated[int, "How far its clock is ahead of this cluster's; negative: behind"] = 0
    verifications_total: Annotated[int, "Comparisons of the copy here with its source, by digest"] = 0
    mismatches_total: Annotated[int, "Comparisons that found a difference"] = 0
    diverged: Annotated[bool, "The last comparison found a difference, which is not repaired yet"] = False
    out_ahead: Annotated[
        bool, "Its copy of our flows has changes that this datacenter lost and has not recovered yet"
    ] = False


@dataclass(frozen=True, slots=True)
class KeyWrite:
    """One of the two writes of a conflict."""

    datacenter: str
    written_ms: int
    """Its stamp: unix time, if the clocks were right."""
    value: bytes
    """The beginning of a long value; empty where the key was deleted."""
    size: int
    """Size of the whole value."""
    deleted: bool


@dataclass(frozen=True, slots=True)
class KeyConflict:
    """Concurrent writes of a key in two datacenters: neither had seen the other."""

    key: bytes
    seen_ms: int
    """When this cluster found it (unix time)."""
    won: KeyWrite
    lost: KeyWrite


class KeyConflicts(NamedTuple):
    conflicts: tuple[KeyConflict, ...]
    """The newest first."""
    total: int
    """All conflicts, including those that are no longer in the list."""


class LinkDone(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index
    flows: int
    """Flows that were taken over or dropped."""
    left: int = 0
    """Roughly how many are left; another call continues."""


def link_to_json(view: LinkView) -> dict[str, Any]:
    """A link as in the REST API."""
    values = values_of(view).items()
    return {camel_case(name): round(value, 1) if isinstance(value, float) else value for name, value in values}


def link_from_json(item: dict[str, Any]) -> LinkView:
    """Decodes a link. Fields that an older node does not send get their defaults."""
    values = {name: item[camel_case(name)] for name in LinkView.__slots__ if camel_case(name) in item}
    return LinkView(**values | {name: LinkState(values[name]) for name in ("state", "out_state")})


def conflict_to_json(conflict: KeyConflict) -> dict[str, Any]:
    """A conflict as in the REST API."""
    fixed = {**bytes_to_json("key", conflict.key), "seen_ms": conflict.seen_ms}
    return {**fixed, "won": _write_to_json(conflict.won), "lost": _write_to_json(conflict.lost)}


def _write_to_json(write: KeyWrite) -> dict[str, Any]:
    fixed = {"datacenter": write.datacenter, "written_ms": write.written_ms, "deleted": write.deleted}
    return {**fixed, **bytes_to_json("value", write.value), "size": write.size}


def camel_case(name: str) -> str:
    first, *more = name.split("_")
    return first + "".join(map(str.title, more))
