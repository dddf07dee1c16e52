"""Write barriers (the `until` argument): wait until a write is committed, applied on one member or on all members, or
applied in another datacenter.

"all" means every configured member, voter or learner, whether it is running or not. An unresponsive member counts as
missing the write, and the caller gets an error. The member list is fetched from the leader, or from the node that
responds instead, when the wait starts.

After a successful wait, the member's table contains everything up to the index, so a later stale read on that member
sees the write. A member that crashes and restarts has to catch up again. Another datacenter has the write once its
leader has committed and applied it, so a linearizable read there sees it. If the link to that datacenter is down, the
wait fails early: each node is tried once, and the last response decides.

If a member and a datacenter have the same name, the name refers to the member."""

from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Final

from rocinante.client.blocking_primitives import run_in_background, wait_for_result
from rocinante.client.cluster_types import Member
from rocinante.client.connection import Connection
from rocinante.client.methods import MEMBERS, ClientMethod
from rocinante.client.retry import AttemptFailed, AttemptParams, Deadline, RetryAction, RetryingCall
from rocinante.errors import InvalidArgument, NotApplied, NotFound, RocinanteError
from rocinante.identity import format_id
from rocinante.pb.v1 import cluster_pb2, flow_pb2

FLOW_WAIT_APPLIED: Final = ClientMethod(
    "/rocinante.v1.Flow/WaitApplied", flow_pb2.WaitAppliedRequest, flow_pb2.WaitAppliedResponse
)
COMMITTED: Final = "committed"
ALL: Final = "all"
APPLIED: Final = "applied:"
_RESPONSE_MARGIN_S: Final = 0.2
_PROBE_TIMEOUT_S: Final = 0.25


def validate_until_argument(until: str) -> str:
    """Validates and returns `until`. Raises InvalidArgument unless it is `committed`, `all`, or `applied:` followed by
    a datacenter or by a member's name, ID or endpoint."""
    if until in (COMMITTED, ALL) or (until.startswith(APPLIED) and len(until) > len(APPLIED)):
        return until
    raise InvalidArgument(
        "until",
        f'{until!r} is not "committed", "all", "applied:<member name, ID or endpoint>" or "applied:<datacenter>"',
    )


def check_barrier_target(connection: Connection, until: str, deadline: Deadline) -> None:
    """Checks before a write that `until` is valid and that its member or datacenter exists. Raises InvalidArgument.

    If no node responds, the check passes, and the wait after the write reports the problem."""
    validate_until_argument(until)
    name = until.removeprefix(APPLIED)
    if until in (COMMITTED, ALL) or name in connection.datacenters:
        return
    try:
        response = connection.read(MEMBERS, cluster_pb2.MembersRequest(), deadline)
        if _select_barrier_members([Member.from_pb(member) for member in response.members], until):
            return
        _check_datacenter_exists(connection, name, min(deadline.remaining_s() / 4, _PROBE_TIMEOUT_S))
    except NotFound:
        member_names = ", ".join(member.name for member in response.members)
        raise InvalidArgument(
            "until", f"{name!r:.80} is neither a member ({member_names}) nor a configured datacenter"
        ) from None
    except RocinanteError:
        return
    connection.datacenters.add(name)


def _check_datacenter_exists(connection: Connection, name: str, timeout_s: float) -> None:
    """Raises NotFound if no datacenter with this name is configured."""
    # Waits for log index 1, which every datacenter has. Any result other than NotFound shows that the datacenter
    # exists.
    try:
        connection.read(FLOW_WAIT_APPLIED, _build_wait_request(1, max(0.001, timeout_s), name), max(0.001, timeout_s))
    except NotFound:
        raise
    except RocinanteError:
        return  # the link is down or slow


def wait_applied(connection: Connection, index: int, until: str, deadline: Deadline) -> None:
    """Waits until the log entry `index` is applied on the members or in the datacenter that `until` specifies.

    Raises NotApplied if the deadline expires, the member or datacenter no longer exists, no node can provide the member
    list, or the link to the datacenter is down."""
    if until == COMMITTED or not index:
        return
    name = until.removeprefix(APPLIED)
    if name in connection.datacenters:
        _wait_for_datacenter(connection, index, name, "", deadline)
        return
    try:
        response = connection.read(MEMBERS, cluster_pb2.MembersRequest(), deadline)
    except RocinanteError as error:
        raise NotApplied(index, {"member list": error.message}) from None
    members = [Member.from_pb(member) for member in response.members]
    if not (targets := _select_barrier_members(members, until)):
        _wait_for_datacenter(connection, index, name, ", ".join(member.name for member in members), deadline)
        return
    first, *others = (
        partial(_wait_for_member, connection, index, connection.endpoint_of(member), deadline) for member in targets
    )
    futures = [run_in_background(other) for other in others]
    reasons = [first(), *map(wait_for_result, futures)]
    if missing := {member.name: reason for member, reason in zip(targets, reasons, strict=True) if reason}:
        raise NotApplied(index, missing)


def _wait_for_datacenter(connection: Connection, index: int, datacenter: str, members: str, deadline: Deadline) -> None:
    """Waits until another datacenter has applied the log entry `index`. Raises NotApplied."""

    def send_attempt(attempt: AttemptParams) -> None:
        request = _build_wait_request(index, attempt.timeout_s, datacenter)
        try:
            connection.transport.call(FLOW_WAIT_APPLIED, request, attempt)
        except AttemptFailed as failed:
            if failed.action is not RetryAction.TRY_OTHER_NODE or failed.outcome_unknown or failed.node_down:
                raise
            # The node responded. The link may be down only on this node, so try the others unless the deadline is near.
            action = RetryAction.TRY_EACH_NODE_ONCE if deadline.remaining_s() > _RESPONSE_MARGIN_S else RetryAction.STOP
            raise AttemptFailed(failed.error, action) from None

    try:
        RetryingCall(connection.caller, deadline, timeout_factor=inf).run(send_attempt)
    except NotFound:
        connection.datacenters.discard(datacenter)
        not_found_reason = f"is neither a member ({members}) nor a configured datacenter"
        raise NotApplied(
            index, {datacenter: not_found_reason if members else "is not a configured datacenter"}
        ) from None
    except RocinanteError as error:
        raise NotApplied(index, {datacenter: error.message}) from None


def _select_barrier_members(members: Sequence[Member], until: str) -> Sequence[Member]:
    """Returns the members that `until` refers to. The result is empty if it names a datacenter."""
    if until == ALL:
        return members
    name = until.removeprefix(APPLIED)
    return [member for member in members if name in (member.name, format_id(member.id), member.endpoint)][:1]


def _build_wait_request(index: int, remaining_s: float, datacenter: str = "") -> flow_pb2.WaitAppliedRequest:
    """Builds a WaitApplied request. Its server-side timeout is slightly shorter than the caller's, so that the response
    arrives in time."""
    wait_ms = max(1, int(1000 * max(remaining_s / 2, remaining_s - _RESPONSE_MARGIN_S)))
    return flow_pb2.WaitAppliedRequest(index=index, timeout_ms=wait_ms, datacenter=datacenter)


def _wait_for_member(connection: Connection, index: int, endpoint: str, deadline: Deadline) -> str:
    """Waits until one member has applied the log entry `index`. Returns "" on success, otherwise the reason for the
    failure."""
    if not endpoint:
        return "has no REST port"

    def send_attempt(attempt: AttemptParams) -> None:
        connection.transport.call(FLOW_WAIT_APPLIED, _build_wait_request(index, attempt.timeout_s), attempt)

    call = RetryingCall(connection.caller, deadline, timeout_factor=inf, endpoint=endpoint)
    try:
        call.run(send_attempt)
    except RocinanteError as error:
        return (call.last_error or error).message
    return ""
