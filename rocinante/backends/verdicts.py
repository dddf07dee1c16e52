"""The verdict that a datacenter's leader publishes for a service: the result of the votes, and who checks.

Observers with the same backends and the same check form a *check group*. In each datacenter, a few members of a large
group, its *checkers*, check in every round. The others take turns, so a backend gets about five checks per round from a
group of any size. An observer that the verdict does not mention checks in every round."""

import heapq
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante.backends.votes import RESPONSE_WAIT_MS, SKIPPED_REPETITIONS_MAX, BackendVerdict
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.flows.session import StatusKind, status_flow
from rocinante.limits import FLOW_APPLICATION_DATA_BYTES_MAX
from rocinante.pb.v1 import backend_pb2 as pb

CHECKERS_PER_GROUP: Final = 4
COOKIE_SCOPES_MAX: Final = 8
"""A list of this many scopes may be incomplete."""
_MEMBERS_PER_REPETITION: Final = 32
_HEADER_BYTES_MAX: Final = 32


class CheckGroup(NamedTuple):
    checkers: frozenset[int]
    spacing: int
    """Each other member checks once in this many rounds."""

    @property
    def skipped_repetitions(self) -> int:
        """How many repetitions of its report each other member may skip while no backend is draining. They are the
        main load of a large idle fleet, and only a drain depends on the silence of one such member."""
        return min(max(0, self.spacing // _MEMBERS_PER_REPETITION - 1), SKIPPED_REPETITIONS_MAX)


class ServiceVerdict(NamedTuple):
    backends: Mapping[str, BackendVerdict] = frozendict()
    """The backends for which an observer reports a failure, by IP:PORT."""
    groups: Mapping[int, CheckGroup] = frozendict()
    response_wait_ms: int = RESPONSE_WAIT_MS
    sole_observer: int = 0
    """The service's only observer in all datacenters, counting silent ones, or 0 if it has several."""
    self_drained: frozenset[str] = frozenset()
    """The backends whose health endpoint requests a drain, according to any live observer that checks regularly."""
    cookie_scopes: frozenset[int] = frozenset()
    """Those of all reports, so that an agent recognizes the logout of a user who logged in at another host."""
    flapping: frozenset[str] = frozenset()
    """The backends that most observers have seen fail repeatedly, for the balancers that run no checks."""
    idle_sessions: Mapping[str, int] = frozendict()
    """The sum of `BackendEntry.idle_sessions` for each backend that has any."""
    is_partitioned: bool = False
    """Whether all observers of some other datacenter are silent, or have not responded to an agreed failure."""
    backends_digest: int = 0
    """The `digest_backends` of all backends that have a listing or are in a report, or 0 if it is unknown."""


def digest_backends(addresses: Iterable[str]) -> int:
    return zlib.crc32(" ".join(sorted(set(addresses))).encode()) or 1


def choose_checkers(members: Mapping[int, Collection[int]]) -> dict[int, CheckGroup]:
    """Returns the groups that are large enough to share their checks, given a datacenter's live observers by group.

    The lowest instances are chosen, and the spacing is a power of two, so that few joins change the verdict."""
    return {
        group: CheckGroup(frozenset(heapq.nsmallest(CHECKERS_PER_GROUP, instances)), 1 << (others - 1).bit_length())
        for group, instances in members.items()
        if group and (others := len(instances) - CHECKERS_PER_GROUP) > 1
    }


def verdict_flow(service: str, datacenter: str, part: int) -> FlowTuple:
    return status_flow(service, StatusKind.VERDICT, f"{datacenter}/{part}")


def encode_verdict(service: str, datacenter: str, verdict: ServiceVerdict) -> list[FlowRecord]:
    """Returns the records of a verdict, which must be written together. Readers ignore any leftover parts."""
    parts = list(_split_verdict(verdict))
    parts[0].parts = len(parts)
    parts[0].response_wait_ms = verdict.response_wait_ms
    parts[0].sole_observer = verdict.sole_observer
    parts[0].is_partitioned = verdict.is_partitioned
    parts[0].backends_digest = verdict.backends_digest
    return [
        FlowRecord(verdict_flow(service, datacenter, number), application_data=part.SerializeToString())
        for number, part in enumerate(parts)
    ]


def _split_verdict(verdict: ServiceVerdict) -> Iterator[pb.ServiceVerdict]:
    items = [
        pb.ServiceVerdict(backends=[pb.ServiceVerdict.Backend(address=address, **backend._asdict())])
        for address, backend in sorted(verdict.backends.items())
    ] + [
        pb.ServiceVerdict(groups=[pb.ServiceVerdict.CheckGroup(id=key, checkers=sorted(checkers), spacing=spacing)])
        for key, (checkers, spacing) in sorted(verdict.groups.items())
    ]
    items += [pb.ServiceVerdict(self_drained=[address]) for address in sorted(verdict.self_drained)]
    items += [pb.ServiceVerdict(flapping=[address]) for address in sorted(verdict.flapping)]
    items += [
        pb.ServiceVerdict(idle_sessions=[pb.ServiceVerdict.IdleSessions(address=address, sessions=count)])
        for address, count in sorted(verdict.idle_sessions.items())
    ]
    items.append(pb.ServiceVerdict(cookie_scopes=sorted(verdict.cookie_scopes)))
    part = pb.ServiceVerdict()
    for item in items:
        if _HEADER_BYTES_MAX + part.ByteSize() + item.ByteSize() > FLOW_APPLICATION_DATA_BYTES_MAX:
            yield part
            part = pb.ServiceVerdict()
        part.MergeFrom(item)
    yield part


def decode_verdict(service: str, datacenter: str, find_data: Callable[[bytes], bytes | None]) -> ServiceVerdict | None:
    """Returns a datacenter's verdict, or None if it is missing, incomplete or malformed. `find_data` returns the
    application data of the record with a key."""
    message = pb.ServiceVerdict()
    number = 0
    while number < max(1, message.parts):
        if (data := find_data(verdict_flow(service, datacenter, number).key())) is None:
            return None
        try:
            message.MergeFromString(data)
        except DecodeError:
            return None
        number += 1
    if not message.parts:
        return None
    return ServiceVerdict(
        backends={
            item.address: BackendVerdict(item.is_down, item.holds_sessions, item.revision, item.is_watched)
            for item in message.backends
        },
        groups={item.id: CheckGroup(frozenset(item.checkers), max(1, item.spacing)) for item in message.groups},
        response_wait_ms=message.response_wait_ms,
        sole_observer=message.sole_observer,
        self_drained=frozenset(message.self_drained),
        cookie_scopes=frozenset(message.cookie_scopes),
        flapping=frozenset(message.flapping),
        idle_sessions={item.address: item.sessions for item in message.idle_sessions},
        is_partitioned=message.is_partitioned,
        backends_digest=message.backends_digest,
    )
