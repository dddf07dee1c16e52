"""The `/livez` and `/readyz` health checks, for load balancers, supervisors other than systemd, and operators. The HTTP
status is the result, and the body has human-readable details.

By default, HAProxy sends its checks with the OPTIONS method and to the path `/`. Such checks get the same response."""

from __future__ import annotations

from typing import Final, NamedTuple

from rocinante.server.api.rest import bounds
from rocinante.server.api.rest.context import Ask
from rocinante.server.api.rest.http import Reply, text_reply
from rocinante.server.api.rest.routing import STRING, Routes, Spec, answer, flag
from rocinante.server.auth.permissions import EVERYBODY
from rocinante.server.interfaces import LinkState, LinkView, NodeStatus

routes = Routes("health")
VERBOSE: Final = flag("verbose", "Include details for checks that pass")
LINKS: Final = flag("links", "Report not ready until the flows of all other datacenters have been received, except over paused links")
CAUGHT_UP: Final = flag(
    "caught_up", "Report not ready until this node is a voter and has caught up with the leader, so that another node can be restarted"
)
LINES: Final[Spec] = {"text/plain": {"schema": STRING, "example": "[+]node ok\n[+]leader ok\nready\n"}}
READY: Final = answer("The node is ready", content=LINES) | answer("The node is not ready; one line per check", status=503, content=LINES)
LIVE: Final = answer("The process is making progress", content=LINES) | answer("The process has stalled", status=503, content=LINES)
_BROKEN: Final = frozenset({LinkState.DOWN, LinkState.REFUSED})


class Check(NamedTuple):
    """The result of one readiness check. A failure makes the node not ready only if the check is `critical`."""
    name: str
    ok: bool
    why: str
    detail: str = ""
    critical: bool = True


@routes("GET /livez", EVERYBODY, VERBOSE, gives=LIVE, needs_name=False)
def livez(ask: Ask) -> Reply:
    """Liveness check: reports whether the process is making progress.

    It fails only on a persistent local stall, such as of the disk or the event loop, and never on loss of quorum."""
    status = ask.node.status()
    if status.local_stall:
        return text_reply(f"[-]process failed: {status.local_stall}\nnot live\n", 503)
    detail = f"[+]process ok: {status.name}, up {status.uptime_ms / 1000:.0f} s\n" if ask[VERBOSE] else ""
    return text_reply(f"{detail}ok\n")


@routes("GET /readyz", EVERYBODY, VERBOSE, LINKS, CAUGHT_UP, gives=READY, needs_name=False)
def readyz(ask: Ask) -> Reply:
    """Readiness check: reports whether the node knows a leader and its reads and writes are making progress.

    Alarms other than a stall are listed but do not affect readiness. With `links`, the node is ready only after the
    flows of all other datacenters have been received since this datacenter started; a recovering datacenter waits for
    this before it announces its routes. An unreachable datacenter delays readiness only for a limited time. With
    `caught_up`, a rolling restart can wait for this node before it continues with the next one."""
    verbose, checks = ask[VERBOSE], _checks(ask.node.status())
    if ask[LINKS]:
        checks += map(_check_link, ask.node.links.views())
    if ask[CAUGHT_UP]:
        checks.append(_check_caught_up(ask))
    ready = all(check.ok for check in checks if check.critical)
    lines = [_line(check, verbose) for check in checks]
    return text_reply("\n".join([*lines, "ready" if ready else "not ready"]) + "\n", 200 if ready else 503)


@routes("OPTIONS /livez", EVERYBODY, VERBOSE, gives=LIVE, needs_name=False)
def options_livez(ask: Ask) -> Reply:
    """Runs the liveness check (`/livez`) for clients that probe with OPTIONS."""
    return _with_methods(livez(ask))


@routes("OPTIONS /readyz", EVERYBODY, VERBOSE, LINKS, CAUGHT_UP, gives=READY, needs_name=False)
def options_readyz(ask: Ask) -> Reply:
    """Runs the readiness check (`/readyz`) for clients that probe with OPTIONS."""
    return _with_methods(readyz(ask))


@routes("OPTIONS /", EVERYBODY, VERBOSE, LINKS, CAUGHT_UP, gives=READY, needs_name=False)
def options_server(ask: Ask) -> Reply:
    """Runs the readiness check for HAProxy's default probe, `OPTIONS /`."""
    return _with_methods(readyz(ask))


def _with_methods(reply: Reply) -> Reply:
    reply.headers["Allow"] = "GET, HEAD, OPTIONS"
    return reply


def _line(check: Check, verbose: bool) -> str:
    if check.ok:
        return f"[+]{check.name} ok" + (f": {check.detail}" if verbose and check.detail else "")
    return f"[{'-' if check.critical else '!'}]{check.name} {'failed' if check.critical else 'alarm'}: {check.why}"


def _check_link(link: LinkView) -> Check:
    name, how = f"link from {link.datacenter}", f"{link.state}, {link.lag_ms / 1000:.1f} s behind"
    if not link.arrived:
        why = f"not all of its flows have been received since this datacenter started: {link.problem or how}"
        return Check(name, False, why)
    if link.state in _BROKEN:
        why = f"{link.state} for {link.since_ms / 1000:.0f} s: {link.problem or how}. Readiness does not wait for it"
        return Check(name, False, why, critical=False)
    return Check(name, True, "", how)


def _check_caught_up(ask: Ask) -> Check:
    status, members = ask.node.status(), ask.node.members()[0]
    leader = next((peer for peer in status.peers if peer.member.id == status.leader), None)
    why = ""
    if status.recovering:
        why = "the node started without data and does not vote yet"
    elif not any(member.id == status.id and not member.learner for member in members):
        why = "the node is not a voter"
    elif status.leader != status.id:
        if leader is None or not leader.version:
            why = "the leader has not reported its commit index yet"
        elif (lag := leader.commit - status.applied) > bounds.CAUGHT_UP_LAG_ENTRIES_MAX:
            why = f"{lag} entries behind the leader"
    return Check("caught up", not why, why)


def _checks(status: NodeStatus) -> list[Check]:
    leader, alarms = status.leader_member(), [alarm for alarm in status.alarms if alarm != status.stall]
    connected = 1 + sum(peer.connected for peer in status.peers)
    is_up = status.role != "not_ready" and not status.not_ready_reason
    return [
        Check(
            "node",
            is_up and not status.stall and not (leader and status.awaits_first_read),
            status.unavailable_reason,
            f"{status.role} in term {status.term}",
        ),
        Check("grpc", status.grpc_enabled, "disabled"),
        Check(
            "leader", leader is not None, "no leader is known", f"{leader.name} at {leader.endpoint}" if leader else ""
        ),
        Check(
            "peers",
            connected == 1 + len(status.peers),
            f"{connected} of {1 + len(status.peers)} nodes are connected",
            f"{connected} of {1 + len(status.peers)} nodes are connected",
            critical=False,
        ),
        Check("storage", not alarms, ", ".join(alarms), status.storage, critical=False),
    ]
