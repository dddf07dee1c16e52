"""The status of a link to another datacenter, as reported by nodes and displayed by clients."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any, NamedTuple

from rocinante.formats.dataclass_convert import dataclass_to_dict
from rocinante.formats.key_json import bytes_to_json


class LinkState(StrEnum):
    LIVE = "live"
    """Changes are replicated as they happen."""
    SYNCING = "syncing"
    """A full sync is in progress. The old replica stays in use until it completes."""
    PAUSED = "paused"
    """An operator has paused the link, or removed the datacenter from the configuration."""
    DOWN = "down"
    """Replication is interrupted or, with `out_of_capacity`, incomplete. `problem` gives the reason."""
    REFUSED = "refused"
    """The remote datacenter responds, but rejects this cluster or is incompatible with it. `problem` gives the
    reason."""
    STARTING = "starting"
    """No connection has been attempted yet, or this node has not heard from its leader."""

    @classmethod
    def _missing_(cls, _value: object) -> LinkState:
        """Maps a state that only newer releases know to `STARTING`."""
        return cls.STARTING


class LinkAction(StrEnum):
    PAUSE = "pause"
    """Stops pulling from the datacenter until `RESUME`."""
    RESUME = "resume"
    RESYNC = "resync"
    """Requests a full sync."""
    TAKEOVER = "takeover"
    """Takes ownership of the datacenter's flows."""
    FORGET = "forget"
    """Deletes the local replica of the datacenter's flows."""


@dataclass(frozen=True, slots=True)
class LinkView:
    """The status of replication between the local datacenter and one remote datacenter.

    Fields that start with `out_` describe outbound replication of the local flows. The others describe the remote
    datacenter and inbound replication from it. The annotations also serve as field descriptions in the OpenAPI
    document."""

    datacenter: Annotated[str, "Name of the remote datacenter"]
    via: Annotated[str, "The datacenter from which its flows are pulled: the remote datacenter itself, or a hub"]
    state: Annotated[LinkState, "State of inbound replication from the remote datacenter"] = LinkState.STARTING
    problem: Annotated[str, "Human-readable description of the current error; empty if there is none"] = ""
    endpoint: Annotated[str, "IP:PORT of the node from which its flows are currently pulled"] = ""
    lag_ms: Annotated[int, "Replication lag of the local replica, including time spent in buffers and in transit"] = 0
    lag_records: Annotated[int, "Approximate number of records that have not been replicated yet"] = 0
    flows: Annotated[int, "Number of flows in the local replica"] = 0
    records_total: Annotated[
        int, "Records received. This counter and the next three restart when a local leader starts replicating"
    ] = 0
    bytes_total: Annotated[int, "Bytes received"] = 0
    full_syncs_total: Annotated[int, "Number of full syncs"] = 0
    refused_total: Annotated[int, "Number of changes that were rejected as malformed"] = 0
    records_per_second: Annotated[float, "The recent inbound rate"] = 0.0
    bytes_per_second: Annotated[float, "The recent inbound rate"] = 0.0
    since_ms: Annotated[int, "How long the link has been in this state"] = 0
    out_state: Annotated[LinkState, "State of outbound replication to the remote datacenter"] = LinkState.STARTING
    out_lag_ms: Annotated[int, "How far its replica of the local flows lags behind"] = 0
    out_lag_records: Annotated[int, "Approximate number of local log entries that it has not processed yet"] = 0
    version: Annotated[str, "Software version of the remote datacenter; empty if not known yet"] = ""
    arrived: Annotated[
        bool,
        "Whether its flows have been received since the local datacenter started, or no longer need to be waited for",
    ] = False
    keys_apart: Annotated[
        str,
        "Key prefixes that are not replicated because only one of the two datacenters lists them in `links.keys`",
    ] = ""
    conflicts_total: Annotated[
        int, "Number of conflicts between concurrent writes to a key in that datacenter and in another one"
    ] = 0
    clock_skew_ms: Annotated[
        int, "How far the remote clock is ahead of this cluster's clock; negative if it is behind"
    ] = 0
    verifications_total: Annotated[int, "Number of digest comparisons between the local replica and its source"] = 0
    mismatches_total: Annotated[int, "Number of digest comparisons that found a difference"] = 0
    diverged: Annotated[
        bool, "Whether the last digest comparison found a difference that has not been repaired yet"
    ] = False
    out_ahead: Annotated[
        bool,
        "Whether the remote replica of the local flows has changes that this datacenter has lost and not yet recovered",
    ] = False
    duplicated: Annotated[bool, "Whether two running clusters claim to be the remote datacenter"] = False
    out_of_capacity: Annotated[
        bool, "Whether the link is `down` because this datacenter or the hub lacks space, although the source responds"
    ] = False
    partly_live: Annotated[
        bool, "Whether the link is out of capacity, but has the current sessions of all but the skipped services"
    ] = False
    skipped_services: Annotated[
        tuple[str, ...],
        "The services whose sessions a partly live link may have skipped; long names are abbreviated",
    ] = ()

    def __post_init__(self) -> None:
        object.__setattr__(self, "skipped_services", tuple(self.skipped_services))  # JSON has a list


@dataclass(frozen=True, slots=True)
class KeyWrite:
    """One of the two conflicting writes to a key."""

    datacenter: str
    written_ms: int
    """Timestamp of the write, which is Unix time if the clocks were correct."""
    value: bytes
    """The value, truncated if it is long. Empty if the write deleted the key."""
    size: int
    """Size of the complete value."""
    deleted: bool


@dataclass(frozen=True, slots=True)
class KeyConflict:
    """A conflict between concurrent writes to a key in two datacenters, neither of which had seen the other's write."""

    key: bytes
    seen_ms: int
    """When this cluster detected the conflict (Unix ms)."""
    won: KeyWrite
    lost: KeyWrite


class KeyConflicts(NamedTuple):
    conflicts: tuple[KeyConflict, ...]
    """The recent conflicts, newest first."""
    total: int
    """Total number of conflicts, including those that are no longer in the list."""


class LinkActionResult(NamedTuple):
    """The progress of an administrative action, such as a flow takeover, on a replication link between datacenters."""

    index: int  # type: ignore[assignment]  # hides tuple.index
    """The log index of the change."""
    flows: int
    """Number of flows that were taken over or deleted."""
    remaining: int = 0
    """Approximate number of remaining flows. Repeat the call to process them."""


def describe_wrong_datacenter(expected: str, actual: str) -> str:
    """Returns the error for a link to `expected` whose address leads to the datacenter `actual`."""
    return f"datacenters: the address listed for {expected!r:.80} belongs to {actual!r:.80}: correct it and reload"


def describe_outdated_datacenter(name: str) -> str:
    """Returns the error for a link whose other end, the datacenter `name`, lacks a part of the link protocol."""
    return f"the release or cluster version of {name!r:.80} is too old for this link: upgrade that datacenter"


def link_to_json(view: LinkView) -> dict[str, Any]:
    """Converts a link status to its REST API representation."""
    values = dataclass_to_dict(view).items()
    return {to_camel_case(name): round(value, 1) if isinstance(value, float) else value for name, value in values}


def link_from_json(item: dict[str, Any]) -> LinkView:
    """Parses a link status from its REST API representation. Fields that an older node does not send get their
    defaults."""
    values = {name: item[to_camel_case(name)] for name in LinkView.__slots__ if to_camel_case(name) in item}
    values |= {name: LinkState(values[name]) for name in ("state", "out_state")}
    return LinkView(**values)


def conflict_to_json(conflict: KeyConflict) -> dict[str, Any]:
    """Converts a key conflict to its REST API representation."""
    fields = {**bytes_to_json("key", conflict.key), "seen_ms": conflict.seen_ms}
    return {**fields, "won": _key_write_to_json(conflict.won), "lost": _key_write_to_json(conflict.lost)}


def _key_write_to_json(write: KeyWrite) -> dict[str, Any]:
    fields = {"datacenter": write.datacenter, "written_ms": write.written_ms, "deleted": write.deleted}
    return {**fields, **bytes_to_json("value", write.value), "size": write.size}


def to_camel_case(name: str) -> str:
    first, *rest = name.split("_")
    return first + "".join(map(str.title, rest))
