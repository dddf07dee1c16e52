"""Validation of the arguments of an affinity and its methods. All functions raise InvalidArgument."""

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache
from typing import Final

from rocinante.client import constants
from rocinante.client.affinity.assignment import AffinityConflict
from rocinante.client.affinity.stored import intern_backend
from rocinante.client.flow_messages import FlowSelection, pack_flow_key, selection_to_pb
from rocinante.errors import InvalidArgument
from rocinante.flows import Backend, FlowError, FlowTuple
from rocinante.flows.key import ADDRESS_BYTES, BACKEND_NAME_HINT
from rocinante.flows.record import U16_MAX, coerce_backend

BackendLike = Backend | str | tuple[str, int]
ConflictCallback = Callable[[AffinityConflict], object]


def parse_flow(flow: FlowTuple | str) -> tuple[FlowTuple, bytes]:
    """Returns the address and port tuple and the binary key of a flow."""
    if isinstance(flow, str):
        try:
            flow = FlowTuple.from_text(flow)
        except FlowError as error:
            raise InvalidArgument(f"flow.{error.field}".rstrip("."), error.problem) from None
    if not isinstance(flow, FlowTuple):
        raise InvalidArgument("flow", f"must be a FlowTuple or its string form, not {type(flow).__name__}")
    return flow, pack_flow_key(flow)


def parse_backend(value: object, field: str = "choose") -> Backend:
    """Parses and validates a backend. The client does so because one invalid backend would fail the whole batch,
    including the claims of other callers."""
    return _parse_backend_text(value, field) if type(value) is str else _parse_backend(value, field)


def _parse_backend(value: object, field: str) -> Backend:
    try:
        backend = coerce_backend(value)
    except FlowError as error:
        hint = "all load balancers must agree on the address, so resolve a host name first"
        raise InvalidArgument(field, error.problem.replace(BACKEND_NAME_HINT, hint)) from None
    if backend is None or len(backend.address) not in ADDRESS_BYTES or not 0 <= backend.port <= U16_MAX:
        raise InvalidArgument(field, f"is {value!r}, must be an IP address and a port, such as '10.0.0.5:8443'")
    return intern_backend(*backend)


_parse_backend_text: Final = lru_cache(maxsize=4096)(_parse_backend)


def check_name(name: str) -> None:
    limit = constants.AFFINITY_NAME_BYTES_MAX
    if not (isinstance(name, str) and name.isprintable() and len(name.encode()) <= limit):
        raise InvalidArgument("name", f"is {name!r:.80}, must be printable text of at most {limit} bytes")


def resolve_selection(
    selection: FlowSelection | None, destination: BackendLike | None, *, mirror: bool
) -> FlowSelection:
    """Returns the filter of the affinity's stream."""
    selection_to_pb(selection)
    selection = selection or FlowSelection()
    if not isinstance(mirror, bool):
        raise InvalidArgument("mirror", f"is {mirror!r}, must be True or False")
    if not mirror and (selection.backend or selection.tcp_state != () or selection.origin):
        raise InvalidArgument("mirror", "is False, so flows can be selected only by address, port, protocol and zone")
    if destination is None:
        return selection
    service = parse_backend(destination, "destination")
    if selection.address or (selection.port and service.port):
        raise InvalidArgument("destination", "cannot be combined with another address or port")
    return replace(selection, address=service.host, port=service.port or selection.port)
