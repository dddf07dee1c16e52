"""Sample sessions, listings and status records."""

from rocinante.flows import Backend, FlowRecord, FlowTuple, session_flow
from rocinante.flows.session import StatusKind, listing_flow, status_flow

BACKEND = Backend(bytes((10, 0, 0, 5)), 80)
CONNECTIONS = [
    FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:1000", "192.0.2.2:2"), updated_ms=1),
    FlowRecord(FlowTuple.from_text("tcp", "[2001:db8::1]:1000", "[2001:db8::2]:2"), updated_ms=1),
]
LISTING = FlowRecord(listing_flow("web", BACKEND), backend=BACKEND, updated_ms=1)


def make_session(number: int, **fields: object) -> FlowRecord:
    return FlowRecord(session_flow("web", f"user{number}"), backend=BACKEND, updated_ms=1, **fields)


def make_sessions(service: str, count: int, first: int = 0, **fields: object) -> list[FlowRecord]:
    flows = (session_flow(service, f"user{number}") for number in range(first, first + count))
    return [FlowRecord(flow, backend=BACKEND, updated_ms=1, **fields) for flow in flows]


def make_listing(number: int, service: str = "web") -> FlowRecord:
    backend = Backend(bytes((10, 0, 1, number)), 80)
    return FlowRecord(listing_flow(service, backend), backend=backend, updated_ms=1)


def make_status(number: int, kind: int = StatusKind.REPORT, data: bytes = b"report", **fields: object) -> FlowRecord:
    """Returns a status record. `kind` may be one of a later release."""
    flow = status_flow("web", StatusKind.REPORT, str(number))._replace(source_port=int(kind))
    return FlowRecord(flow, updated_ms=1, application_data=data, **fields)


STATUS_RECORDS = [
    *(make_status(0, kind) for kind in StatusKind),
    make_status(0, 256),
    make_status(0, 65_535),
    make_status(1, data=b""),
]
"""One of each kind, two of future kinds, and one that has a fixed width."""
VISIBLE_RECORDS = [*CONNECTIONS, LISTING, make_session(0), make_session(1, application_data=b"cart")]


def get_keys(records: list[FlowRecord]) -> set[bytes]:
    return {record.key for record in records}
