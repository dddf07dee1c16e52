"""The calls for replication links to other datacenters: `client.links`, `client.link_conflicts` and
`client.control_link`."""

from collections.abc import Callable
from typing import Final

from rocinante.client.connection import Connection
from rocinante.client.methods import (
    ClientMethod,
)
from rocinante.errors import InvalidArgument, OutcomeUnknown, Unavailable
from rocinante.formats.datacenter_links import KeyConflict, KeyConflicts, LinkAction, LinkActionResult, LinkView
from rocinante.formats.dataclass_convert import message_to_dataclass
from rocinante.pb.v1 import link_pb2

LIST_LINKS: Final = ClientMethod("/rocinante.v1.Link/List", link_pb2.ListLinksRequest, link_pb2.ListLinksResponse)
CONTROL_LINK: Final = ClientMethod(
    "/rocinante.v1.Link/Control", link_pb2.ControlLinkRequest, link_pb2.ControlLinkResponse
)
LIST_CONFLICTS: Final = ClientMethod(
    "/rocinante.v1.Link/Conflicts", link_pb2.KeyConflictsRequest, link_pb2.KeyConflictsResponse
)
_ProgressCallback = Callable[[LinkActionResult], object]
_NON_RETRIED_ACTIONS: Final = frozenset({LinkAction.TAKEOVER, LinkAction.FORGET})
"""Actions that are not retried after a lost response. A retry would be harmless, but would report that no flows were
affected."""


def list_datacenter_links(
    connection: Connection, timeout_s: float | None, *, include_removed: bool
) -> tuple[LinkView, ...]:
    response = connection.read(LIST_LINKS, link_pb2.ListLinksRequest(include_removed=include_removed), timeout_s)
    return tuple(message_to_dataclass(LinkView, message) for message in response.links)


def list_link_conflicts(connection: Connection, timeout_s: float | None) -> KeyConflicts:
    response = connection.read(LIST_CONFLICTS, link_pb2.KeyConflictsRequest(), timeout_s)
    return KeyConflicts(
        tuple(message_to_dataclass(KeyConflict, message) for message in response.conflicts), response.total
    )


def control_link(
    connection: Connection,
    datacenter: str,
    action: LinkAction | str,
    timeout_s: float | None,
    on_step: _ProgressCallback | None,
) -> LinkActionResult:
    """Sends an administrative command for the replication link to a datacenter. A command that processes flows in steps
    is repeated until no flows remain or the optional timeout expires. `on_step` receives the running totals.

    Raises InvalidArgument, or OutcomeUnknown with the numbers of processed and remaining flows."""
    try:
        link_action = LinkAction(action)
    except ValueError:
        raise InvalidArgument("action", f"{action!r} is not one of {', '.join(LinkAction)}") from None
    request = link_pb2.ControlLinkRequest(datacenter=datacenter, action=link_action.name)
    call = connection.call_non_idempotent if link_action in _NON_RETRIED_ACTIONS else connection.read
    deadline = None if timeout_s is None else connection.caller.deadline(timeout_s)
    done = LinkActionResult(0, 0)
    while True:
        try:
            response = call(CONTROL_LINK, request, deadline)
        except (OutcomeUnknown, Unavailable) as error:
            if not done.remaining:
                raise
            progress = f"processed {done.flows} flows, about {done.remaining} remain: repeat the command to continue"
            raise OutcomeUnknown(f"{progress} ({error.message})") from None
        done = LinkActionResult(response.index, done.flows + response.flows, response.left)
        if on_step is not None:
            on_step(done)
        if not done.remaining:
            return done
