"""What a balancer reports about its ability to take over from the others, and to be replaced by them."""

import zlib
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from rocinante.backends.evacuation.window import TrafficWindow
from rocinante.formats.failover import BalancerState
from rocinante.pb.v1 import backend_pb2 as pb

_REASON_BYTES_MAX: Final = 200
_LAGGING_LINKS_MAX: Final = 3
_BLOCKED_SUCCESSORS_MAX: Final = 16
"""These limits leave space for an entry in each part of a report."""
_HASH_BYTES: Final = 4
_ROUTED_INDEX: Final = 6


class LeftOut(NamedTuple):
    """The numbers of a service's connections that a gateway does not replicate, by cause."""

    masqueraded: int = 0
    """It carries them, and translates their source to an address of its own that is not a virtual one."""
    local: int = 0
    """It carries them, and their backend is on its own host."""
    filtered: int = 0
    """It carries them, and its filters exclude them."""
    uninstalled: int = 0
    """Other gateways share them, and its filters exclude them."""


class PathFault(NamedTuple):
    """Why other gateways could not continue a gateway's flows, which keep its return address."""

    successors: tuple[int, ...] = ()
    """The hashes of their return addresses."""
    reason: str = ""
    """The cause and the remedy for one of them."""


class PathResults(NamedTuple):
    """The results of a gateway's probes, by service. A path that has neither a fault nor passed is untested."""

    faults: Mapping[str, PathFault] = frozendict()
    passed: Mapping[str, tuple[int, ...]] = frozendict()
    """`Readiness.passed_successors` for each service."""


def hash_return_address(address: str) -> int:
    return zlib.crc32(address.encode())


class Readiness(NamedTuple):
    """The defaults describe a balancer that has reported none of this."""

    state: BalancerState = BalancerState.UNKNOWN
    reason: str = ""
    is_replicated: bool = False
    """Whether the cluster has its connections or sessions, apart from the newest."""
    takeover_group: int = 0
    """Equal for the balancers of one kind that can continue each other's connections or sessions."""
    has_bgp_session: bool = False
    lagging_links: tuple[str, ...] = ()
    """The datacenters whose flows do not reach a gateway's cluster in time."""
    sessions: int | None = None
    """The sessions that a proxy serves."""
    listen_hosts: int = 0
    """A hash of a gateway's or director's listen addresses without their ports, because those are what is routed."""
    has_vrrp_daemon: bool = False
    is_local: bool = False
    """Whether only a balancer in its datacenter can replace it."""
    sync_delay_ms: int = 0
    """The age that a gateway's new flows must reach before it shares them."""
    left_out: LeftOut = LeftOut()
    is_evacuated: bool = False
    move_id: str = ""
    move_phase: str = ""
    """The evacuation, return or drill that it follows."""
    window: TrafficWindow = TrafficWindow()
    has_stale_probes: bool = False
    """Whether its `path_fault` may be older than the move."""
    path_fault: PathFault = PathFault()
    passed_successors: tuple[int, ...] = ()
    """The hashes of the other return addresses whose gateways have shown that they could continue this one's flows."""
    has_passed_forward_probe: bool = False
    """Whether a gateway has forwarded its own test packets in each address family of the service."""


NOT_REPORTED: Final = Readiness()


def describe_proxy(problem: str = "") -> Readiness:
    """Returns the readiness of a balancer that stores sessions. `problem` is why it does not share them."""
    return Readiness(BalancerState.DEGRADED if problem else BalancerState.ACTIVE, problem, is_replicated=not problem)


def encode_readiness(readiness: Readiness) -> pb.BalancerReport.Readiness | None:
    if readiness == NOT_REPORTED:
        return None
    reason = readiness.reason.encode(errors="replace")
    bounded = readiness._replace(
        reason=reason[:_REASON_BYTES_MAX].decode(errors="ignore") + "..." * (len(reason) > _REASON_BYTES_MAX),
        lagging_links=readiness.lagging_links[:_LAGGING_LINKS_MAX],
    )
    left_out = readiness.left_out._asdict() if any(readiness.left_out) else None
    fields: dict[str, Any] = bounded._asdict() | {"left_out": left_out}
    fields["window"] = readiness.window._asdict() if readiness.window.time_ms else None
    fault = fields.pop("path_fault")
    fields["blocked_successors"] = fault.successors[:_BLOCKED_SUCCESSORS_MAX]
    # Both reasons and the passed successors share one limit. A successor that is omitted reads as untested.
    free_bytes = max(_REASON_BYTES_MAX - len(reason), 0)
    fields["path_fault"] = fault.reason[:free_bytes]
    free_bytes -= len(fields["path_fault"])
    fields["passed_successors"] = readiness.passed_successors[: free_bytes // _HASH_BYTES]
    return pb.BalancerReport.Readiness(**fields)


def decode_readiness(message: pb.BalancerReport.Readiness) -> Readiness:
    if not message.state:
        return NOT_REPORTED
    return Readiness(
        BalancerState(message.state),
        message.reason,
        message.is_replicated,
        message.takeover_group,
        message.has_bgp_session,
        tuple(message.lagging_links),
        message.sessions if message.HasField("sessions") else None,
        message.listen_hosts,
        message.has_vrrp_daemon,
        message.is_local,
        message.sync_delay_ms,
        LeftOut._make(getattr(message.left_out, name) for name in LeftOut._fields),
        has_stale_probes=message.has_stale_probes,
        path_fault=PathFault(tuple(message.blocked_successors), message.path_fault),
        passed_successors=tuple(message.passed_successors),
        has_passed_forward_probe=message.has_passed_forward_probe,
        is_evacuated=message.is_evacuated,
        move_id=message.move_id,
        move_phase=message.move_phase,
        window=_decode_window(message),
    )


def _decode_window(message: pb.BalancerReport.Readiness) -> TrafficWindow:
    if message.window_number and len(message.traffic) > _ROUTED_INDEX:  # a rolling upgrade evacuates agents of 0.11
        requests, responses, *_ = message.traffic
        return TrafficWindow(
            message.window_number, message.sampling, requests, responses, message.traffic[_ROUTED_INDEX]
        )
    if not message.HasField("window"):
        return TrafficWindow()
    window = TrafficWindow._make(getattr(message.window, name) for name in TrafficWindow._fields)
    return window if message.window.HasField("sightings") else window._replace(sightings=None)
