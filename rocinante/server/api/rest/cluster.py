"""REST routes for cluster status, membership, client sessions, links to other datacenters, monitoring data, and
administrative operations on a node or on leadership.

Read-only routes need no consensus and respond in every state, including `not_ready`. Only the leader accepts a
membership change; any other node responds with 503 and the leader's endpoint. The response is sent once the change is
committed. Every write is a DELETE, or a POST with a JSON body, so that a cross-site page cannot send it."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import chain
from typing import Any, Final

from rocinante import limits
from rocinante.errors import InvalidArgument, NotFound
from rocinante.formats.agents import agent_to_json
from rocinante.formats.dataclass_convert import values_of
from rocinante.formats.health import FIGURE_NAMES, Event, Incident, event_to_json
from rocinante.formats.links import LinkAction, conflict_to_json, link_to_json
from rocinante.formats.snapshot_file import HEADER_BYTES, SavedSnapshot, encode_header
from rocinante.identity import format_id, parse_id
from rocinante.server.api.handlers import cluster
from rocinante.server.api.handlers.context import parse_session
from rocinante.server.api.rest import bounds
from rocinante.server.api.rest.context import Ask
from rocinante.server.api.rest.http import BYTES_TYPE, Chunks, JsonObject, Reply, head_reply, json_reply
from rocinante.server.api.rest.openapi.builders import LEADER, LOG_LINE, STATUS, member_to_json, peer_to_json
from rocinante.server.api.rest.routing import (
    BINARY,
    EMPTY,
    SESSION_ID,
    STRING,
    TIMEOUT,
    Body,
    Routes,
    answer,
    in_path,
    integer,
    several,
    text,
)
from rocinante.server.auth.permissions import ADMIN, INSPECT, KNOWN, READ_ALL_KEYS, READ_FLOWS, WRITER
from rocinante.server.interfaces import Member, NodePort

routes, admin, sessions, of_links, traffic = map(Routes, ("status", "admin", "sessions", "links", "flows"))
LAST: Final = integer("last", 1, bounds.REST_LOG_LINES_MAX, bounds.REST_LOG_LINES_DEFAULT, "Number of log entries to return")
INDEX: Final = integer("index", 0, 2**63 - 1, 0, "The log index to wait for, as returned by a write")
ELSEWHERE: Final = text(
    "datacenter", "Wait until the leader of this datacenter, instead of the local node, has applied the index. Fails immediately with 503 while the link is down"
)
TIMEOUT_MS: Final = integer(
    "timeout_ms",
    1,
    int(limits.REQUEST_TIMEOUT_S_MAX * 1000),
    int(limits.REQUEST_TIMEOUT_S * 1000),
    "Maximum time to wait, in milliseconds",
)
APPLIED: Final = answer("The applied index, which is at least the requested one", "Applied")


@routes("GET /v1/leader", KNOWN, gives=answer("The leader; its fields are null if no leader is known", "Leader"))
def leader(ask: Ask) -> JsonObject:
    """Returns the current leader of the cluster."""
    found = ask.node.status()
    return LEADER(found) | {"term": found.term}


@routes("GET /v1/role", KNOWN, gives=answer("The role and term of this node", "Role"))
def role(ask: Ask) -> JsonObject:
    """Returns the Raft role of this node."""
    found = ask.node.status()
    return {"role": found.role, "term": found.term, "not_ready_reason": found.not_ready_reason}


@routes("GET /v1/peers", KNOWN, gives=answer("The peers of this node", "Peers"))
def peers(ask: Ask) -> JsonObject:
    """Lists the other members and the state of this node's connections to them."""
    return {"peers": [peer_to_json(peer) for peer in ask.node.status().peers]}


@routes("GET /v1/agents", KNOWN, gives=answer("All known agents", "Agents"))
def agents(ask: Ask) -> JsonObject:
    """Lists the agents of the cluster, based on their latest reports to this node."""
    return {"agents": [agent_to_json(view) for view in ask.node.agents.views()]}


@routes("GET /v1/size", KNOWN, gives=answer("Member counts and state sizes", "Size"))
def size(ask: Ask) -> JsonObject:
    """Returns the size of the cluster and of this node's state."""
    members, _ = ask.node.members()
    found = ask.node.status()
    voters = sum(not member.learner for member in members)
    return {
        "size": len(members),
        "voters": voters,
        "learners": len(members) - voters,
        "quorum": voters // 2 + 1,
        "connected": 1 + sum(peer.connected for peer in found.peers),
        "log_entries": max(0, found.last_index - found.first_index + 1),
        "log_bytes": found.log_bytes,
        "keys": found.keys,
        "flows": found.flows,
    }


@routes("GET /v1/log", READ_ALL_KEYS, LAST, gives=answer("The log entries", "Log"))
def log(ask: Ask) -> JsonObject:
    """Returns the most recent entries of this node's Raft log."""
    return _log(ask, committed=False)


@routes("GET /v1/committed", READ_ALL_KEYS, LAST, gives=answer("The log entries", "Log"))
def committed(ask: Ask) -> JsonObject:
    """Returns the most recent committed log entries."""
    return _log(ask, committed=True)


def _log(ask: Ask, *, committed: bool) -> JsonObject:
    last, found = ask[LAST], ask.node.status()
    return {
        "entries": [LOG_LINE(line) for line in ask.node.log(last, committed=committed)],
        "first_index": found.first_index,
        "last_index": found.last_index,
        "commit": found.commit,
    }


@routes("GET /v1/applied", KNOWN, INDEX, ELSEWHERE, TIMEOUT_MS, gives=APPLIED, errors=(404, 429, 503))
def applied(ask: Ask) -> JsonObject:
    """Waits until this node, or another datacenter, has applied the log up to an index."""
    index, datacenter, timeout_s = ask[INDEX], ask[ELSEWHERE], ask[TIMEOUT_MS] / 1000
    return {"index": ask.run(cluster.wait_applied(ask, index, datacenter=datacenter, timeout_s=timeout_s))}


# --- members


MEMBER: Final = in_path("member", "The member's name, IP:PORT or ID")
NEW: Final = Body("NewMember", {"address": "192.0.2.14", "port": 35001, "name": "node4", "rest": 8001})
MEMBERS: Final = answer("The updated member list", "Members")
OTHERS: Final = answer("The remaining members", "Members")


@routes("GET /v1/members", KNOWN, gives=answer("The member list", "Members"))
def members(ask: Ask) -> Reply:
    """Lists the members of the cluster."""
    return _members(ask)


def _members(ask: Ask, index: int = 0, status: int = 200) -> Reply:
    found, changing = ask.node.members()
    leader = ask.node.status().leader
    answered = {"members": [member_to_json(member, leader) for member in found], "changing": changing}
    return json_reply(answered, status, index=index)


@admin("POST /v1/members", ADMIN, TIMEOUT, body=NEW, gives=answer("The member list, including the new member", "Members", status=201))
def add_member(ask: Ask) -> Reply:
    """Adds a member, as a learner unless `voter` is set. Must be sent to the leader."""
    new: dict[str, Any] = {"name": "", "rest": 0, "voter": False} | ask.fields
    ask.about = f"{new['name']} {new['address']}:{new['port']}".strip()
    return _members(ask, ask.run(cluster.add_member(ask, **new)), 201)


@admin("POST /v1/members/{member}/promote", ADMIN, MEMBER, TIMEOUT, body=EMPTY, gives=MEMBERS, errors=(404,))
def promote_member(ask: Ask) -> Reply:
    """Promotes a learner that has caught up to voter."""
    return _change(ask, ask.node.promote_member)


@admin("DELETE /v1/members/{member}", ADMIN, MEMBER, TIMEOUT, gives=OTHERS, errors=(404,))
def remove_member(ask: Ask) -> Reply:
    """Removes a member. Its data must not be reused in this cluster."""
    return _change(ask, ask.node.remove_member)


def _change(ask: Ask, change: Callable[[int], Future[int]]) -> Reply:
    """Applies a membership change to the member named in the request path."""
    text, (there, _) = ask[MEMBER], ask.node.members()
    found = find_member(there, text)
    if found is None:
        raise NotFound(f"{text[:100]!r} is not a member; the members are {', '.join(member.name for member in there)}")
    return _members(ask, ask.run(ask.act(partial(change, found.id))))


def find_member(members: tuple[Member, ...], text: str) -> Member | None:
    """Returns the member with the given name, IP:PORT or ID, or None."""
    for member in members:
        if text in {member.name, member.endpoint}:
            return member
    try:
        identifier = parse_id(text)
    except ValueError:
        return None
    return next((member for member in members if member.id == identifier), None)


# --- client sessions, which make a retried write apply only once


SESSION: Final = in_path("session", "The session ID returned by POST /v1/sessions", SESSION_ID)


@sessions("POST /v1/sessions", WRITER, TIMEOUT, body=EMPTY, gives=answer("The ID of the new session", "Session", status=201))
def open_session(ask: Ask) -> Reply:
    """Opens a client session."""
    opened = ask.run(cluster.open_session(ask))
    told = {"session": format_id(opened.number), "idle_ms_max": limits.SESSION_IDLE_MS_MAX}
    return json_reply(told, 201, index=opened.index)


@sessions("DELETE /v1/sessions/{session}", WRITER, SESSION, TIMEOUT, gives=answer("The session was closed", "SessionClosed"))
def close_session(ask: Ask) -> Reply:
    """Closes a client session."""
    number = parse_session(ask[SESSION], "session")
    return json_reply({"session": format_id(number)}, index=ask.run(cluster.close_session(ask, number)).index)


# --- links to other datacenters


DATACENTER: Final = in_path("datacenter", "The name of the remote datacenter")
ACTION: Final = in_path("action", "The action to perform on the link", {"type": "string", "enum": list(LinkAction)})
DONE: Final = answer("The result of the action", "LinkDone")


@of_links("GET /v1/links", KNOWN, gives=answer("All links", "Links"))
def links(ask: Ask) -> JsonObject:
    """Lists the links to other datacenters."""
    return {"datacenter": ask.datacenter, "links": [link_to_json(view) for view in ask.node.monitor.links()]}


@of_links("GET /v1/links/conflicts", READ_ALL_KEYS, gives=answer("The recent key conflicts", "KeyConflicts"))
def key_conflicts(ask: Ask) -> JsonObject:
    """Lists conflicts in which several datacenters wrote the same key concurrently.

    Returns the last 1,000 conflicts, newest first."""
    found = ask.node.links.conflicts()
    return {"total": found.total, "conflicts": [conflict_to_json(one) for one in found.conflicts]}


@of_links(
    "POST /v1/links/{datacenter}/{action}", ADMIN, DATACENTER, ACTION, TIMEOUT, body=EMPTY, gives=DONE, errors=(404,)
)
def control_link(ask: Ask) -> Reply:
    """Pauses or resumes a link, or resyncs, takes over or deletes the replica of the remote datacenter's flows.

    `resync` starts a full sync, `takeover` transfers ownership of the flows to this datacenter, and `forget` deletes
    the replica. `takeover` does not pause the link."""
    text = ask[ACTION]
    if text not in set(LinkAction):
        raise InvalidArgument("action", f"must be one of {', '.join(LinkAction)}, not {text[:40]!r}")
    done = ask.run(ask.act(partial(ask.node.links.control, ask[DATACENTER], LinkAction(text))))
    return json_reply(done._asdict(), index=done.index)


# --- cluster health, events, 24-hour metric history and traffic


DAY_S: Final = 86_400
SPAN: Final = integer("seconds", 60, DAY_S, 3_600, "Length of the time range, in seconds before now")
POINTS: Final = integer("points", 10, 720, 300, "Maximum number of data points per metric")
FIGURES: Final = several("figure", STRING | {"enum": [*FIGURE_NAMES]}, "The metrics to return; default: all")
SINCE: Final = integer("seconds", 1, 400 * DAY_S, DAY_S, "Length of the time range, in seconds before now")
LIMIT: Final = integer("limit", 1, 5_000, 1_000, "Maximum number of events; the newest are returned")
_DIGITS: Final = 7
"""Significant digits of a metric value in a response. Charts do not show more."""
HISTORY: Final = answer("One value per time step; null if the value is unknown", "History")


@routes("GET /v1/status", KNOWN, gives=answer("The node status and cluster health", "Status"))
def status(ask: Ask) -> JsonObject:
    """Returns the cluster health, this node's status and metrics, and the latest reports from its peers."""
    return whole_status(ask.node, with_flows=cluster.may_read_all_flows(ask))


def whole_status(node: NodePort, *, with_flows: bool) -> JsonObject:
    figures = {
        format_id(identifier): {name: None if value is None else _plain(value) for name, value in values.items()}
        for identifier, values in node.monitor.figures().items()
    }
    return STATUS(node.status()) | {
        "headline": values_of(node.monitor.headline(with_flows=with_flows)),
        "figures": figures,
        "now_ms": node.now_ms(),
    }


@routes("GET /v1/history/events", KNOWN, SINCE, LIMIT, gives=answer("The events and incidents", "Events"))
def history_events(ask: Ask) -> JsonObject:
    """Lists the events of all nodes, also grouped into incidents: one per problem, with its start and end."""
    now_ms = ask.node.now_ms()

    def told(events: Sequence[Event], incidents: Sequence[Incident]) -> JsonObject:
        found = {"events": [*map(event_to_json, events)], "incidents": [*map(values_of, incidents)]}
        return found | {"now_ms": now_ms}

    return ask.run(cluster.events(ask, now_ms - 1000 * ask[SINCE], ask[LIMIT], told))


@routes("GET /v1/history", KNOWN, SPAN, POINTS, FIGURES, gives=HISTORY)
def history(ask: Ask) -> JsonObject:
    """Returns the metric history of all nodes."""
    node = ask.node
    found = node.monitor.history(1000 * ask[SPAN], ask[FIGURES] or list(FIGURE_NAMES), ask[POINTS])
    known = {member.id: member.name for member in node.members()[0]}
    series = [
        {
            "id": format_id(identifier),
            "name": known.get(identifier, format_id(identifier)),
            "figures": {name: [_plain(value) for value in column] for name, column in values.items()},
        }
        for identifier, values in sorted(found.values.items(), key=lambda item: known.get(item[0], "~"))
    ]
    steps = {"first_ms": found.first_ms, "step_ms": found.step_ms, "count": found.count}
    return steps | {"nodes": series, "now_ms": node.now_ms()}


@traffic("GET /v1/backends", READ_FLOWS, gives=answer("The top 100 backends, by number of flows", "Backends"))
def backends(ask: Ask) -> JsonObject:
    """Returns the flow count and traffic of each backend."""
    ask.by.check_zone(None)
    monitor = ask.node.monitor
    view = monitor.traffic("backend")
    since_ms = monitor.busiest_since(view.carriers[0].name) if view.carriers else 0
    return values_of(view) | {"first_since_ms": since_ms, "now_ms": ask.node.now_ms()}


@traffic("GET /v1/services", READ_FLOWS, gives=answer("The top 100 services, by number of flows", "Services"))
def services(ask: Ask) -> JsonObject:
    """Returns the flow count and traffic of each service (the address and port that clients connect to)."""
    ask.by.check_zone(None)
    return values_of(ask.node.monitor.traffic("service")) | {"now_ms": ask.node.now_ms()}


@traffic("GET /v1/history/changes", READ_FLOWS, gives=answer("The changes, largest first", "Changes"))
def changes(ask: Ask) -> JsonObject:
    """Lists the backends, services and clients whose flows changed most compared with the previous hour."""
    ask.by.check_zone(None)
    return values_of(ask.node.monitor.changes()) | {"now_ms": ask.node.now_ms()}


def _plain(value: float) -> float | None:
    return None if math.isnan(value) else float(f"{value:.{_DIGITS}g}")


SWITCH: Final = Body("GrpcSwitch", {"enabled": False})
TIME: Final = Body("SetTimeRequest", {})
TO: Final = Body("TransferRequest", {"to": "node2"})


@admin("POST /v1/admin/grpc", ADMIN, body=SWITCH, gives=answer("The change was accepted and is in progress", "GrpcSwitch", status=202))
def set_grpc(ask: Ask) -> JsonObject:
    """Enables or disables this node's gRPC interface. While it is disabled, the node is not ready."""
    enabled = ask.fields["enabled"]
    ask.about = f"enabled: {enabled}"
    ask.node.set_grpc(enabled)
    return {"enabled": enabled}


@admin("POST /v1/admin/stop", ADMIN, body=EMPTY, gives=answer("The node is stopping", "Stopping", status=202))
def stop(ask: Ask) -> JsonObject:
    """Stops this node gracefully."""
    ask.node.stop()
    return {"stopping": True}


@admin("POST /v1/admin/transfer", ADMIN, TIMEOUT, body=TO, gives=answer("The new leader", "Transferred"))
def transfer(ask: Ask) -> JsonObject:
    """Transfers leadership to another member."""
    to, (members, _) = ask.fields.get("to", ""), ask.node.members()
    ask.about = f"to: {to or 'the best'}"
    target = find_member(members, to) if to else None
    if to and target is None:
        raise InvalidArgument("to", f"{to[:100]!r} is not a member; the members are {', '.join(m.name for m in members)}")
    leader = ask.run(ask.act(lambda: ask.node.transfer_leader(target.id if target else 0)))
    name, endpoint = next(((member.name, member.endpoint) for member in members if member.id == leader), ("", ""))
    return {"leader": format_id(leader), "leader_name": name, "leader_endpoint": endpoint}


@admin("POST /v1/admin/time", ADMIN, TIMEOUT, body=TIME, gives=answer("The cluster time before and after the change", "TimeChange"))
def set_time(ask: Ask) -> JsonObject:
    """Sets the cluster time to this node's clock."""
    previous_ms, now_ms = ask.run(cluster.set_time(ask, ask.fields.get("expected_ms", 0)))
    ask.about = f"from {previous_ms} ms to {now_ms} ms"
    return {"previous_ms": previous_ms, "now_ms": now_ms}


@admin("POST /v1/admin/snapshot", ADMIN, TIMEOUT, body=EMPTY, gives=answer("The metadata of the new snapshot", "Snapshot"))
def snapshot(ask: Ask) -> Reply:
    """Takes a snapshot and compacts the log up to it."""
    info = ask.run(ask.act(ask.node.snapshot))
    return json_reply(info._asdict() | {"digest": info.digest.hex()}, index=info.index)


@admin("GET /v1/snapshot", INSPECT, gives=answer("The snapshot file", content=BINARY), errors=(429, 503))
def save_snapshot(ask: Ask) -> Reply:
    """Takes a snapshot and sends it as a file that `rocinante snapshot` can verify and restore.

    The response has a `Content-Length`, so a client can detect truncation (curl exits with status 18). The download
    counts against the limit for event streams, not the limit for regular requests."""
    if ask.method == "HEAD":
        return head_reply(BYTES_TYPE)
    give_back = ask.context.open_download()
    try:
        info, chunks = ask.node.save()
    except BaseException:
        give_back()
        raise
    status = ask.node.status()
    header = encode_header(
        SavedSnapshot(
            status.cluster,
            status.datacenter,
            info.index,
            info.term,
            info.size_bytes,
            info.digest.hex(),
            status.lineage,
            time.time_ns() // 1_000_000,
        )
    )
    headers = {
        "Content-Length": str(HEADER_BYTES + info.size_bytes),
        "Content-Disposition": f'attachment; filename="{status.cluster}-{info.index}.snap"',
    }

    def close() -> None:
        if release := getattr(chunks, "close", None):
            release()
        give_back()

    body = Chunks(chain((header,), chunks), close)
    return Reply(body, content_type=BYTES_TYPE, headers=headers, index=info.index)
