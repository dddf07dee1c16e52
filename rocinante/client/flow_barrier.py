"""Waits until a write has arrived at its destination: committed, applied on one member or on all, or in another
datacenter.

"All" means every member of the configuration, voters and learners, running or not. A member that does not answer does
not have the flow, and the caller asked to be told. The members are those that the leader, or the node that answers in
its place, has when the wait begins.

When a wait returns, the member's own table has everything up to the index, so a later stale read there sees the write.
A member that dies and comes back has to catch up again. Another datacenter has the write when its leader has committed
and applied it, so a linearizable read there sees it. While the link to it is down the wait ends early: each node is
asked once, and the last answer counts.

If a member and a datacenter have the same name, it means the member.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Final

from rocinante.client.connection import Connection
from rocinante.client.flow_messages import FLOW_WAIT_APPLIED
from rocinante.client.methods import MEMBERS
from rocinante.client.retry import Attempts, Deadline, Failed, Next, Try
from rocinante.client.sync import beside, result_of
from rocinante.client.types import Member
from rocinante.errors import InvalidArgument, NotApplied, NotFound, RocinanteError, Unavailable
from rocinante.identity import format_id
from rocinante.pb.v1 import cluster_pb2, flow_pb2

COMMITTED: Final = "committed"
ALL: Final = "all"
APPLIED: Final = "applied:"
_MARGIN_S: Final = 0.2
_LOOK_S: Final = 0.25


def check_until(until: str) -> str:
    """Returns `until`. Raises InvalidArgument unless it is `committed`, `all`, or `applied:` with a name (a member's
    name, id or endpoint, or a datacenter)."""
    if until in (COMMITTED, ALL) or (until.startswith(APPLIED) and len(until) > len(APPLIED)):
        return until
    raise InvalidArgument(
        "until",
        f'{until!r} is not "committed", "all", "applied:<name, id or endpoint of a member>" or "applied:<datacenter>"',
    )


def check_place(connection: Connection, until: str, deadline: Deadline) -> None:
    """Checks before a write that `until` is valid and its member or datacenter exists. Raises InvalidArgument. If no
    node can answer now, the write goes on, and the wait after it reports the problem."""
    check_until(until)
    name = until.removeprefix(APPLIED)
    if until in (COMMITTED, ALL) or name in connection.datacenters:
        return
    try:
        answer = connection.read(MEMBERS, cluster_pb2.MembersRequest(), deadline)
        if _chosen([Member.from_pb(member) for member in answer.members], until):
            return
        _look_for(connection, name, min(deadline.remaining_s() / 4, _LOOK_S))
    except NotFound:
        there = ", ".join(member.name for member in answer.members)
        raise InvalidArgument(
            "until", f"{name!r:.80} is neither a member ({there}) nor a datacenter in the configuration"
        ) from None
    except RocinanteError:
        return
    connection.datacenters.add(name)


def _look_for(connection: Connection, name: str, timeout_s: float) -> None:
    """Checks that there is a datacenter of this name. Raises NotFound."""
    # Asks for the first entry, which every datacenter has. Any answer but NotFound means that the datacenter exists.
    try:
        connection.read(FLOW_WAIT_APPLIED, _request(1, max(0.001, timeout_s), name), max(0.001, timeout_s))
    except NotFound:
        raise
    except RocinanteError:
        return  # the link is down, or slow


def wait_applied(connection: Connection, index: int, until: str, deadline: Deadline) -> None:
    """Waits until `index` is applied where `until` says. Raises NotApplied when the time is up, the member or
    datacenter no longer exists, no node could name the members, or the link to the datacenter is down."""
    if until == COMMITTED or not index:
        return
    name = until.removeprefix(APPLIED)
    if name in connection.datacenters:
        _wait_there(connection, index, name, "", deadline)
        return
    try:
        answer = connection.read(MEMBERS, cluster_pb2.MembersRequest(), deadline)
    except RocinanteError as error:
        raise NotApplied(index, {"the members": error.message}) from None
    members = [Member.from_pb(member) for member in answer.members]
    if not (meant := _chosen(members, until)):
        _wait_there(connection, index, name, ", ".join(member.name for member in members), deadline)
        return
    first, *others = (partial(_why_not, connection, index, connection.endpoint_of(each), deadline) for each in meant)
    asked = [beside(other) for other in others]
    reasons = [first(), *map(result_of, asked)]
    if missing := {member.name: reason for member, reason in zip(meant, reasons, strict=True) if reason}:
        raise NotApplied(index, missing)


def _wait_there(connection: Connection, index: int, datacenter: str, members: str, deadline: Deadline) -> None:
    """Waits until the datacenter of this name has applied the index. Raises NotApplied."""

    def ask(attempt: Try) -> None:
        request = _request(index, attempt.timeout_s, datacenter)
        try:
            answer = connection.transport.call(FLOW_WAIT_APPLIED, request, attempt)
        except Failed as failed:
            if failed.then is not Next.ELSEWHERE or failed.unknown or failed.node_down:
                raise
            # The node has answered. Its link may be down for this node alone, so others are asked, unless the time is
            # up.
            then = Next.ELSEWHERE_OR_STOP if deadline.remaining_s() > _MARGIN_S else Next.STOP
            raise Failed(failed.error, then) from None
        if answer.datacenter != datacenter:
            older = Unavailable("the node that was asked has an older version, without links between datacenters")
            raise Failed(older, Next.ELSEWHERE_OR_STOP)

    try:
        Attempts(connection.caller, deadline, patience=inf).run(ask)
    except NotFound:
        connection.datacenters.discard(datacenter)
        is_none = f"is neither a member ({members}) nor a datacenter in the configuration"
        raise NotApplied(index, {datacenter: is_none if members else "is no datacenter in the configuration"}) from None
    except RocinanteError as error:
        raise NotApplied(index, {datacenter: error.message}) from None


def _chosen(members: Sequence[Member], until: str) -> Sequence[Member]:
    """The members that `until` means; none where it names a datacenter."""
    if until == ALL:
        return members
    name = until.removeprefix(APPLIED)
    return [member for member in members if name in (member.name, format_id(member.id), member.endpoint)][:1]


def _request(index: int, remaining_s: float, datacenter: str = "") -> flow_pb2.WaitAppliedRequest:
    """The node's own timeout is a little shorter than the caller's, so that its answer arrives."""
    wait_ms = max(1, int(1000 * max(remaining_s / 2, remaining_s - _MARGIN_S)))
    return flow_pb2.WaitAppliedRequest(index=index, timeout_ms=wait_ms, datacenter=datacenter)


def _why_not(connection: Connection, index: int, endpoint: str, deadline: Deadline) -> str:
    """Waits for one member; the reason why it is not known to have the write, or ""."""
    if not endpoint:
        return "has no REST port"

    def ask(attempt: Try) -> None:
        connection.transport.call(FLOW_WAIT_APPLIED, _request(index, attempt.timeout_s), attempt)

    call = Attempts(connection.caller, deadline, patience=inf, endpoint=endpoint)
    try:
        call.run(ask)
    except RocinanteError as error:
        return (call.last or error).message
    return ""
