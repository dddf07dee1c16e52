"""Encodes the status records of a service. They are flows, so links replicate them and balancers can mirror them.

| Kind    | One per              | Holds                                                 | Read by                     |
| ------- | -------------------- | ----------------------------------------------------- | --------------------------- |
| intent  | drained or disabled  | the operator's decision. It never expires             | nodes and balancers         |
| report  | balancer             | all its backends, and the intents that it has applied | nodes                       |
| verdict | datacenter           | the result of the votes (`verdicts.py`)       | balancers                   |
| votes   | balancer that checks | its failures, and its responses to the others         | balancers without a verdict |

Votes are an extract of the report, so that little is sent to every balancer. Both are split into parts that fit into a
record, each of which is valid alone.

An *enable marker* takes the place of an intent when a backend is enabled. A deletion would not do, because it has no
effect on an intent that a partitioned datacenter has not sent yet. Its state is empty."""

import zlib
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante.backends.evacuation.window import SIGHTING_BYTES
from rocinante.backends.readiness import NOT_REPORTED, Readiness, decode_readiness, encode_readiness
from rocinante.backends.votes import (
    REPORT_SILENT_MS,
    SKIPPED_REPETITIONS_MAX,
    BackendEntry,
    Vote,
)
from rocinante.flows import Backend, FlowError, FlowRecord, parse_endpoint
from rocinante.flows.key import PROTOCOL_TCP, unmap_address
from rocinante.flows.session import StatusKind, status_flow
from rocinante.flows.timeouts import NO_DEADLINE
from rocinante.formats.backends import BackendState
from rocinante.limits import FLOW_APPLICATION_DATA_BYTES_MAX, FORGET_AFTER_S_MAX, REPORT_INTERVAL_MS
from rocinante.pb.v1 import backend_pb2 as pb

AFFINITY_AGENT: Final = "affinity agent"
CONNTRACK_AGENT: Final = "conntrack agent"
HAPROXY_AGENT: Final = "HAProxy agent"
IPVS_AGENT: Final = "IPVS agent"
PYTHON_BALANCER: Final = "Python balancer"
ENABLE_MARKER_LIFETIME_MS: Final = 90 * 86_400_000
"""The longest partition after which an enabling still overrides an earlier change in another datacenter."""
RESTART_MS: Final = 20_000
"""The time for which an agent remains an observer after a clean exit."""
OBSERVER_LIFETIME_MS: Final = 900_000
"""The same after a crash."""
ABSENCE_MS_MAX: Final = 1000 * FORGET_AFTER_S_MAX
"""The time for which drains wait for an agent or datacenter that may have users, but does not report."""
CUT_COUNT_MAX: Final = 2**32 - 1
"""The largest count that a deadline stores, for which a drain's record leaves room."""
_ENTRY_OVERHEAD_BYTES: Final = 3
_PART_SKEW_MS_MAX: Final = 1_000
"""The parts of one write can have different times, because links may raise the time of each record."""
_DECODED_PARTS_MAX: Final = 2048
_DECODED_ENTRIES_MAX: Final = 8192
_VOTE_MAX: Final = 255
"""Keeps the sum of all votes, which a verdict contains, within its field."""


class BackendIntent(NamedTuple):
    service: str
    address: str
    state: BackendState
    reason: str = ""
    changed_by: str = ""
    changed_ms: int = 0
    owner: str = ""
    deadline_ms: int = 0
    """The time at which a drain becomes `disabled`, or did. 0 is no deadline."""
    cut_sessions: int | None = None
    """What was left at the deadline. None before it, or if that is unknown."""
    cut_connections: int | None = None


class BalancerIdentity(NamedTuple):
    """The fields by which a report names its process."""

    instance: int
    """The same for all processes of an agent, for as long as its proxy's connections can exist."""
    started_ms: int = 0
    host_marks: tuple[int, ...] = ()
    """Hashes of which at least one is the same after a reboot, and none on a clone."""
    listeners: int = 0
    """Distinguishes the agents of one host."""


class BalancerReport(NamedTuple):
    """What one balancer says about one service."""

    instance: int
    check_timeout_ms: int
    """0 for a balancer that is not an observer."""
    entries: Mapping[str, BackendEntry]
    service: str = ""
    kind: str = ""
    host: str = ""
    pid: int = 0
    intents_digest: int = 0
    has_failover: bool = False
    check_group: int = 0
    """Equal for observers with the same backends and check, which can rely on each other. 0 is no group."""
    skipped_repetitions: int = 0
    """Number of intervals by which the next repetition is postponed."""
    counts_connections: bool = False
    """Whether its entries have `connections`. It then has none to a backend without an entry."""
    problem: str = ""
    """Why its connections are unknown, although it should count them."""
    started_ms: int = 0
    stopped_ms: int = 0
    """Set if the agent has stopped, but its proxy may still serve users. Both times are by the host's clock."""
    cookie_scopes: tuple[int, ...] = ()
    """A hash of each Path and Domain with which it has seen the learned cookie set."""
    return_addresses: tuple[str, ...] = ()
    """The source addresses that a gateway gives its balanced flows. A prefix follows its first address."""
    next_report_ms: int = 0
    """The age at which the report is outdated, because one of its holds has ended. 0 if none ends soon."""
    forget_after_ms: int = 0
    """The silence after which the leader deletes the report. With 0, it expires after `ABSENCE_MS_MAX`."""
    host_marks: tuple[int, ...] = ()
    listeners: int = 0
    """These two are from `BalancerIdentity`."""
    service_count: int = 0
    """The number of services of its process, or 0 if that is not known."""
    used_return_addresses: tuple[str, ...] = ()
    """The return addresses of other gateways that its flows have. They stay known after their owner has retired."""
    readiness: Readiness = NOT_REPORTED
    ttl_ms: int = 0
    """The idle time after which its connections delay no drain, or 0 if they always do."""
    knows_return_prefixes: bool = False
    """Whether it is a gateway that would continue the flows of every address of a prefix."""

    @property
    def silent_after_ms(self) -> int:
        """The age at which the report no longer counts."""
        silent_ms = REPORT_SILENT_MS + min(self.skipped_repetitions, SKIPPED_REPETITIONS_MAX) * REPORT_INTERVAL_MS
        return min(silent_ms, self.absent_after_ms, self.next_report_ms or silent_ms)

    @property
    def absent_after_ms(self) -> int:
        """The age at which its balancer is no longer an observer, and no longer lists its backends."""
        return RESTART_MS if self.stopped_ms else OBSERVER_LIFETIME_MS


_HEADER_FIELDS: Final = tuple(name for name in BalancerReport._fields if name != "entries")


def parse_backend_address(text: str, field: str = "backend") -> Backend:
    """Parses IP:PORT. Raises FlowError, whose message omits the text in case it is a misplaced session key."""
    error = FlowError(field, "must be an IP address and a port, such as 10.0.0.5:8000")
    try:
        address, port = parse_endpoint(text, field, PROTOCOL_TCP)
    except FlowError:
        raise error from None
    if not port or not any(address):
        raise error
    return Backend(unmap_address(address), port)


def parse_address_keys[T](by_address: Mapping[str, T]) -> dict[Backend, T]:
    """Parses the keys of a mapping, and omits the malformed ones, which a record can contain."""
    return {backend: value for text, value in by_address.items() if (backend := _try_parse_address(text))}


@lru_cache(maxsize=_DECODED_ENTRIES_MAX)
def _try_parse_address(text: str) -> Backend | None:
    try:
        return parse_backend_address(text)
    except FlowError:
        return None


def encode_intent(intent: BackendIntent) -> FlowRecord:
    """Returns the record of an intent, or for an enabled backend its marker."""
    flow = status_flow(intent.service, StatusKind.INTENT, intent.address)
    message = pb.BackendIntent(**intent._asdict())
    deadline_ms = NO_DEADLINE
    if intent.state == BackendState.ENABLED:
        message.state = ""
        deadline_ms = intent.changed_ms + ENABLE_MARKER_LIFETIME_MS
    return FlowRecord(flow, deadline_ms=deadline_ms, application_data=message.SerializeToString())


def decode_intent(data: bytes) -> BackendIntent | None:
    """Returns None, which means enabled, for a marker, malformed data, or a state of a later release."""
    intent = _decode_change(data)
    return None if intent is None or intent.state is BackendState.ENABLED else intent


def decode_enable_marker(data: bytes) -> BackendIntent | None:
    """Returns who enabled a backend, when and why, or None if the data is not a marker."""
    intent = _decode_change(data)
    return intent if intent is not None and intent.state is BackendState.ENABLED else None


def _decode_change(data: bytes) -> BackendIntent | None:
    try:
        message = pb.BackendIntent.FromString(data)
        address = str(parse_backend_address(message.address))
        state = BackendState(message.state or BackendState.ENABLED)
    except DecodeError, FlowError, ValueError:
        return None
    return BackendIntent(
        message.service,
        address,
        state,
        message.reason,
        message.changed_by,
        message.changed_ms,
        message.owner,
        message.deadline_ms,
        message.cut_sessions if message.HasField("cut_sessions") else None,
        message.cut_connections if message.HasField("cut_connections") else None,
    )


def digest_intents(intents: Iterable[BackendIntent]) -> int:
    """Returns the checksum by which a balancer confirms the states that it applies."""
    return zlib.crc32(" ".join(sorted(f"{intent.address}={intent.state}" for intent in intents)).encode())


def encode_confirmation(intents_digest: int, *, is_confirmed: bool) -> int:
    """Returns a report's `intents_digest`. An unconfirmed one matches no states, whereas the previous digest would
    confirm a return to the previous states."""
    return intents_digest if is_confirmed else intents_digest ^ 1


def extract_votes(report: BalancerReport) -> BalancerReport:
    """Returns the part of a report that other balancers need."""
    votes = {
        address: BackendEntry(
            entry.vote,
            entry.is_guest,
            holds_sessions=entry.holds_sessions,
            is_occasional=entry.is_occasional,
            is_late=entry.is_late,
            drains_itself=entry.drains_itself,
        )
        for address, entry in report.entries.items()
        if entry.vote > Vote.UP or entry.announces_self_drain
    }
    # Silence only withdraws votes, so an empty record need not change with the interval of the reports.
    skipped = report.skipped_repetitions if votes else 0
    return BalancerReport(report.instance, report.check_timeout_ms, votes, skipped_repetitions=skipped)


def encode_report(service: str, kind: StatusKind, report: BalancerReport, parts_min: int) -> list[FlowRecord]:
    """Returns the records of a report. Empty parts up to `parts_min` overwrite those of a longer predecessor."""
    parts = list(_split_report(report))
    parts += [*_split_report(_replace_sightings(report._replace(entries={}), b""))] * (parts_min - len(parts))
    return [
        FlowRecord(status_flow(service, kind, f"{report.instance:x}/{number}"), application_data=data)
        for number, data in enumerate(parts)
    ]


def _split_report(report: BalancerReport) -> Iterator[bytes]:
    readiness = encode_readiness(_replace_sightings(report, b"").readiness)
    fields: dict[str, Any] = report._asdict() | {"entries": None, "readiness": readiness}
    message = pb.BalancerReport(**fields)
    header_bytes = size = message.ByteSize()
    for address, entry in report.entries.items():
        item = pb.BalancerReport.Entry(address=address, **entry._asdict())
        item_bytes = item.ByteSize() + _ENTRY_OVERHEAD_BYTES
        if size + item_bytes > FLOW_APPLICATION_DATA_BYTES_MAX:
            yield message.SerializeToString()
            del message.entries[:]
            size = header_bytes
        message.entries.append(item)
        size += item_bytes
    yield message.SerializeToString()
    del message.entries[:]
    sightings = report.readiness.window.sightings or b""
    step = (FLOW_APPLICATION_DATA_BYTES_MAX - header_bytes - _ENTRY_OVERHEAD_BYTES) // SIGHTING_BYTES * SIGHTING_BYTES
    for start in range(0, len(sightings), step):
        message.readiness.window.sightings = sightings[start : start + step]
        yield message.SerializeToString()


def _replace_sightings(report: BalancerReport, sightings: bytes) -> BalancerReport:
    if (window := report.readiness.window).sightings is None:
        return report
    return report._replace(readiness=report.readiness._replace(window=window._replace(sightings=sightings)))


def join_sightings(report: BalancerReport, parts: Iterable[BalancerReport]) -> BalancerReport:
    """Completes a report with the sightings in all of its parts. Those of another window are left over."""
    windows = (part.readiness.window for part in parts)
    time_ms = report.readiness.window.time_ms
    return _replace_sightings(report, b"".join(item.sightings or b"" for item in windows if item.time_ms == time_ms))


@lru_cache(maxsize=_DECODED_PARTS_MAX)  # most records are unchanged repetitions
def decode_report(data: bytes) -> BalancerReport | None:
    """Decodes one part of a report. Returns None for malformed data."""
    try:
        message = pb.BalancerReport.FromString(data)
    except DecodeError:
        return None
    if not message.instance:
        return None
    header = {name: getattr(message, name) for name in _HEADER_FIELDS}
    repeated = ("cookie_scopes", "return_addresses", "used_return_addresses", "host_marks")
    header |= {name: tuple(header[name]) for name in repeated} | {"readiness": decode_readiness(message.readiness)}
    for name in _HEADER_FIELDS:
        message.ClearField(name)
    return BalancerReport(entries=_decode_entries(message.SerializeToString()), **header)


@lru_cache(maxsize=_DECODED_PARTS_MAX)  # the balancers of a fleet list the same backends
def _decode_entries(data: bytes) -> Mapping[str, BackendEntry]:
    return dict(_decode_entry(item.SerializeToString()) for item in pb.BalancerReport.FromString(data).entries)


@lru_cache(maxsize=_DECODED_ENTRIES_MAX)  # one failure makes each observer's part unique
def _decode_entry(data: bytes) -> tuple[str, BackendEntry]:
    item = pb.BalancerReport.Entry.FromString(data)
    fields = {name: getattr(item, name) for name in BackendEntry._fields}
    fields |= {"vote": min(item.vote, _VOTE_MAX), "stick_servers": tuple(item.stick_servers)}
    fields |= {name: None for name in ("connections", "idle_s") if not item.HasField(name)}
    return item.address, BackendEntry(**fields)


def merge_report_parts(parts: Iterable[tuple[int, BalancerReport]]) -> dict[int, tuple[int, BalancerReport]]:
    """Combines (update time, part) pairs to one pair per balancer. A part that is much older than the newest one was
    left behind by a previous process."""
    merged: dict[int, tuple[int, BalancerReport]] = {}
    for updated_ms, part in sorted(parts, key=lambda pair: -pair[0]):
        newest_ms, report = merged.setdefault(part.instance, (updated_ms, part))
        if report is not part and newest_ms - updated_ms <= _PART_SKEW_MS_MAX and part.entries:
            merged[part.instance] = newest_ms, report._replace(entries={**part.entries, **report.entries})
    return merged
