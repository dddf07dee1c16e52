"""The `/livez` and `/readyz` health checks, for load balancers, supervisors other than systemd, and operators. The HTTP
status is the result, and the body has human-readable details.

By default, HAProxy sends its checks with the OPTIONS method and to the path `/`. Such checks get the same response.

Probes need no token and skip the `Host` check. The text of a problem may quote paths and file contents, so a caller
that may not read `/v1/status` learns only the kind of problem."""

from dataclasses import replace
from typing import Final, NamedTuple

from rocinante.coded_text import get_code
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.context import RestContext
from rocinante.server.api.rest.http import RestResponse, text_response
from rocinante.server.api.rest.routing import STRING, OpenApiSpec, RouteGroup, flag_param, response_spec
from rocinante.server.api.rest.security import is_host_allowed
from rocinante.server.auth.permissions import ANY_PERMISSION, PUBLIC
from rocinante.server.interfaces import LinkState, LinkView, NodeStatus

routes = RouteGroup("health")
VERBOSE: Final = flag_param("verbose", "Include details for checks that pass")
LINKS: Final = flag_param(
    "links", "Report not ready until the flows of all other datacenters have been received, except over paused links"
)
CAUGHT_UP: Final = flag_param(
    "caught_up",
    "Report not ready until this node is a voter and has caught up with the leader, "
    "so that another node can be restarted",
)
CHECK_LINES_CONTENT: Final[OpenApiSpec] = {
    "text/plain": {"schema": STRING, "example": "[+]node ok\n[+]leader ok\nready\n"}
}
READY_RESPONSES: Final = response_spec("The node is ready", content=CHECK_LINES_CONTENT) | response_spec(
    "The node is not ready; one line per check", status=503, content=CHECK_LINES_CONTENT
)
LIVE_RESPONSES: Final = response_spec("The process is making progress", content=CHECK_LINES_CONTENT) | response_spec(
    "The process has stalled", status=503, content=CHECK_LINES_CONTENT
)
_BROKEN_LINK_STATES: Final = frozenset({LinkState.DOWN, LinkState.REFUSED})


class ReadinessCheck(NamedTuple):
    """The result of one readiness check. A failure makes the node not ready only if the check is `critical`."""

    name: str
    ok: bool
    reason: str
    detail: str = ""
    critical: bool = True


@routes("GET /livez", PUBLIC, VERBOSE, responses=LIVE_RESPONSES, checks_host=False)
def livez(ctx: RestContext) -> RestResponse:
    """Liveness check: reports whether the process is making progress.

    It fails only on a persistent local stall, such as of the disk or the event loop, and never on loss of quorum."""
    status = read_probe_status(ctx)
    if status.local_stall:
        return text_response(f"[-]process failed: {status.local_stall}\nnot live\n", 503)
    detail = f"[+]process ok: {status.name}, up {status.uptime_ms / 1000:.0f} s\n" if ctx[VERBOSE] else ""
    return text_response(f"{detail}ok\n")


@routes("GET /readyz", PUBLIC, VERBOSE, LINKS, CAUGHT_UP, responses=READY_RESPONSES, checks_host=False)
def readyz(ctx: RestContext) -> RestResponse:
    """Readiness check: reports whether the node knows a leader and its reads and writes are making progress.

    Alarms other than a stall are listed but do not affect readiness. With `links`, the node is ready only after the
    flows of all other datacenters have been received since this datacenter started; a recovering datacenter waits for
    this before it announces its routes. An unreachable datacenter delays readiness only for a limited time. With
    `caught_up`, a rolling restart can wait for this node before it continues with the next one."""
    verbose = ctx[VERBOSE]
    checks = _run_node_checks(read_probe_status(ctx))
    if ctx[LINKS]:
        shows_text = _may_read_status(ctx)
        for link in ctx.node.links.link_statuses():
            checks.append(_check_datacenter_link(link if shows_text else replace(link, problem="")))
    if ctx[CAUGHT_UP]:
        checks.append(_check_caught_up(ctx))
    ready = all(check.ok for check in checks if check.critical)
    lines = [_format_readiness_check(check, verbose) for check in checks]
    return text_response("\n".join([*lines, "ready" if ready else "not ready"]) + "\n", 200 if ready else 503)


@routes("OPTIONS /livez", PUBLIC, VERBOSE, responses=LIVE_RESPONSES, checks_host=False)
def options_livez(ctx: RestContext) -> RestResponse:
    """Runs the liveness check (`/livez`) for clients that probe with OPTIONS."""
    return _add_allow_header(livez(ctx))


@routes("OPTIONS /readyz", PUBLIC, VERBOSE, LINKS, CAUGHT_UP, responses=READY_RESPONSES, checks_host=False)
def options_readyz(ctx: RestContext) -> RestResponse:
    """Runs the readiness check (`/readyz`) for clients that probe with OPTIONS."""
    return _add_allow_header(readyz(ctx))


@routes("OPTIONS /", PUBLIC, VERBOSE, LINKS, CAUGHT_UP, responses=READY_RESPONSES, checks_host=False)
def options_server(ctx: RestContext) -> RestResponse:
    """Runs the readiness check for HAProxy's default probe, `OPTIONS /`."""
    return _add_allow_header(readyz(ctx))


def read_probe_status(ctx: RestContext) -> NodeStatus:
    """Returns the node's status, with each alarm reduced to its kind unless the caller may read the status."""
    status = ctx.node.status()
    if not (status.alarms or status.stall or status.local_stall or status.tls_outage) or _may_read_status(ctx):
        return status
    reason = status.not_ready_reason
    return replace(
        status,
        alarms=tuple(map(_get_alarm_kind, status.alarms)),
        stall=_get_alarm_kind(status.stall),
        local_stall=_get_alarm_kind(status.local_stall),
        tls_outage=_get_alarm_kind(status.tls_outage),
        not_ready_reason=_get_alarm_kind(reason) if reason in status.alarms else reason,
    )


def _may_read_status(ctx: RestContext) -> bool:
    return ANY_PERMISSION in ctx.principal.satisfied and is_host_allowed(ctx.header("host"), ctx.server.allowed_hosts)


def _get_alarm_kind(alarm: str) -> str:
    return alarm and (get_code(alarm) or "alarm")


def _add_allow_header(response: RestResponse) -> RestResponse:
    response.headers["Allow"] = "GET, HEAD, OPTIONS"
    return response


def _format_readiness_check(check: ReadinessCheck, verbose: bool) -> str:
    if check.ok:
        return f"[+]{check.name} ok" + (f": {check.detail}" if verbose and check.detail else "")
    return f"[{'-' if check.critical else '!'}]{check.name} {'failed' if check.critical else 'alarm'}: {check.reason}"


def _check_datacenter_link(link: LinkView) -> ReadinessCheck:
    name, detail = f"link from {link.datacenter}", f"{link.state}, {link.lag_ms / 1000:.1f} s behind"
    if not link.arrived:
        reason = f"not all of its flows have been received since this datacenter started: {link.problem or detail}"
        return ReadinessCheck(name, False, reason)
    if link.state in _BROKEN_LINK_STATES:
        reason = (
            f"{link.state} for {link.since_ms / 1000:.0f} s: {link.problem or detail}. Readiness does not wait for it"
        )
        return ReadinessCheck(name, False, reason, critical=False)
    return ReadinessCheck(name, True, "", detail)


def _check_caught_up(ctx: RestContext) -> ReadinessCheck:
    status, members = ctx.node.status(), ctx.node.members()[0]
    leader = next((peer for peer in status.peers if peer.member.id == status.leader), None)
    reason = ""
    if status.recovering:
        reason = "the node started without data and does not vote yet"
    elif not any(member.id == status.id and not member.learner for member in members):
        reason = "the node is not a voter"
    elif status.leader != status.id:
        if leader is None or not leader.version:
            reason = "the leader has not reported its commit index yet"
        elif (lag := leader.commit - status.applied) > constants.CAUGHT_UP_LAG_ENTRIES_MAX:
            reason = f"{lag} entries behind the leader"
    return ReadinessCheck("caught up", not reason, reason)


def _run_node_checks(status: NodeStatus) -> list[ReadinessCheck]:
    leader = status.leader_member()
    alarms = [alarm for alarm in status.alarms if alarm not in (status.stall, status.tls_outage)]
    connected = 1 + sum(peer.connected for peer in status.peers)
    is_up = status.role != "not_ready" and not status.not_ready_reason
    return [
        ReadinessCheck(
            "node",
            is_up and not (status.stall or status.tls_outage) and not (leader and status.awaits_first_read),
            status.unavailable_reason,
            f"{status.role} in term {status.term}",
        ),
        ReadinessCheck("grpc", status.grpc_enabled, "disabled"),
        ReadinessCheck(
            "leader", leader is not None, "no leader is known", f"{leader.name} at {leader.endpoint}" if leader else ""
        ),
        ReadinessCheck(
            "peers",
            connected == 1 + len(status.peers),
            f"{connected} of {1 + len(status.peers)} nodes are connected",
            f"{connected} of {1 + len(status.peers)} nodes are connected",
            critical=False,
        ),
        ReadinessCheck("storage", not alarms, ", ".join(alarms), status.storage, critical=False),
    ]
