"""`/livez` and `/readyz`, for load balancers, systemd-less supervisors and people. The answer has readable lines, and
the HTTP status is the result.

HAProxy checks with OPTIONS if its configuration names no method, and at `/` if it names no path. It gets the same
answer.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from rocinante.server.api.rest import bounds
from rocinante.server.api.rest.context import Ask
from rocinante.server.api.rest.http import Reply, text_reply
from rocinante.server.api.rest.routing import STRING, Routes, Spec, answer, flag
from rocinante.server.auth.permissions import EVERYBODY
from rocinante.server.interfaces import LinkState, LinkView, NodeStatus

routes = Routes("health")
VERBOSE: Final = flag("verbose", "Say more")
LINKS: Final = flag("links", "Not ready before the flows of all other datacenters have come, but for paused links")
CAUGHT_UP: Final = flag(
    "caught_up", "Not ready before this node votes and has what the leader has, so that another node may be restarted"
)
LINES: Final[Spec] = {"text/plain": {"schema": STRING, "example": "[+]node ok\n[+]leader ok\nready\n"}}
READY: Final = answer("Ready", content=LINES) | answer("Not ready; a line a check", status=503, content=LINES)
LIVE: Final = answer("It does", content=LINES) | answer("It has stalled", status=503, content=LINES)
_BROKEN: Final = frozenset({LinkState.DOWN, LinkState.REFUSED})


class Check(NamedTuple):
    name: str
    ok: bool
    why: str
    detail: str = ""
    critical: bool = True


@routes("GET /livez", EVERYBODY, VERBOSE, gives=LIVE, needs_name=False)
def livez(ask: Ask) -> Reply:
    """The process makes progress.

    It fails only for a lasting local stall, such as of the disk or the event loop, and never for a lost quorum.
    """
    status = ask.node.status()
    if status.local_stall:
        return text_reply(f"[-]process failed: {status.local_stall}\nnot live\n", 503)
    detail = f"[+]process ok: {status.name}, up {status.uptime_ms / 1000:.0f} s\n" if ask[VERBOSE] else ""
    return text_reply(f"{detail}ok\n")


@routes("GET /readyz", EVERYBODY, VERBOSE, LINKS, CAUGHT_UP, gives=READY, needs_name=False)
def readyz(ask: Ask) -> Reply:
    """The node knows a leader, and its reads and writes make progress.

    Alarms other than a stall are shown, but do not make the node unready. With `links`, the node is ready only after
    the flows of all other datacenters have come since this datacenter started. A datacenter that comes back waits for
    that before it announces its routes. A dead datacenter delays it for a while only. With `caught_up`, a rolling
    restart can wait for this node before it goes on to the next one.
    """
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
    """The process makes progress."""
    return _with_methods(livez(ask))


@routes("OPTIONS /readyz", EVERYBODY, VERBOSE, LINKS, CAUGHT_UP, gives=READY, needs_name=False)
def options_readyz(ask: Ask) -> Reply:
    """The node knows a leader, and its reads and writes make progress."""
    return _with_methods(readyz(ask))


@routes("OPTIONS /", EVERYBODY, VERBOSE, LINKS, CAUGHT_UP, gives=READY, needs_name=False)
def options_server(ask: Ask) -> Reply:
    """The node knows a leader, and its reads and writes make progress."""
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
        why = f"its flows have not all come since this datacenter came up: {link.problem or how}"
        return Check(name, False, why)
    if link.state in _BROKEN:
        why = f"{link.state} for {link.since_ms / 1000:.0f} s: {link.problem or how}. It is not waited for"
        return Check(name, False, why, critical=False)
    return Check(name, True, "", how)


def _check_caught_up(ask: Ask) -> Check:
    status, members = ask.node.status(), ask.node.members()[0]
    leader = next((peer for peer in status.peers if peer.member.id == status.leader), None)
    why = ""
    if status.recovering:
        why = "it started without data and gives no vote yet"
    elif not any(member.id == status.id and not member.learner for member in members):
        why = "it is no voter"
    elif status.leader != status.id:
        if leader is None or not leader.version:
            why = "the leader has not reported yet how far it is"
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
        Check("grpc", status.grpc_enabled, "switched off"),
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
