"""REST routes for cluster status, membership, client sessions, links to other datacenters, monitoring data, and
administrative operations on a node or on leadership.

Read-only routes need no consensus and respond in every state, including `not_ready`. Only the leader accepts
a membership change; any other node responds with 503 and the leader's endpoint. The response is sent once the change is
committed. Every write is a DELETE, or a POST with a JSON body, so that a cross-site page cannot send it."""

import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import chain
from typing import Any, Final

from rocinante import limits
from rocinante.errors import InvalidArgument, NotFound
from rocinante.formats.agents import agent_to_json, latest_agent_reports
from rocinante.formats.balancers import LISTED_BALANCERS_MAX, group_balancers, select_balancers
from rocinante.formats.datacenter_links import LinkAction, conflict_to_json, link_to_json
from rocinante.formats.dataclass_convert import dataclass_to_dict
from rocinante.formats.events import ClusterEvent, Incident, event_to_json
from rocinante.formats.health import NODE_METRIC_NAMES
from rocinante.formats.snapshot_file import HEADER_BYTES, SavedSnapshot, encode_header
from rocinante.formats.traffic import TrafficSummary
from rocinante.identity import format_id
from rocinante.server.api.handlers import agent_reports, cluster
from rocinante.server.api.handlers.context import parse_session_id
from rocinante.server.api.rest import constants
from rocinante.server.api.rest.context import RestContext
from rocinante.server.api.rest.http import (
    BYTES_TYPE,
    JsonObject,
    RestResponse,
    StreamingBody,
    head_response,
    json_response,
)
from rocinante.server.api.rest.openapi.builders import (
    LEADER_JSON,
    LOG_LINE_JSON,
    STATUS_JSON,
    member_to_json,
    peer_to_json,
)
from rocinante.server.api.rest.routing import (
    BINARY,
    EMPTY_BODY,
    SESSION_ID,
    STRING,
    TIMEOUT,
    JsonBody,
    RouteGroup,
    int_param,
    list_param,
    path_param,
    response_spec,
    text_param,
)
from rocinante.server.auth.permissions import (
    ADMIN,
    ADMIN_READ_ONLY,
    ANY_PERMISSION,
    ANY_WRITE_PERMISSION,
    READ_ALL_KEYS,
    READ_FLOWS,
)
from rocinante.server.interfaces import NodeInterface

routes, admin_routes, session_routes, link_routes, traffic_routes = map(
    RouteGroup, ("status", "admin", "sessions", "links", "flows")
)
LAST_ENTRIES: Final = int_param(
    "last", 1, constants.REST_LOG_LINES_MAX, constants.REST_LOG_LINES_DEFAULT, "Number of log entries to return"
)
INDEX: Final = int_param("index", 0, 2**63 - 1, 0, "The log index to wait for, as returned by a write")
WAIT_DATACENTER: Final = text_param(
    "datacenter",
    "Wait until the leader of this datacenter, instead of the local node, has applied the index. "
    "Fails immediately with 503 while the link is down",
)
TIMEOUT_MS: Final = int_param(
    "timeout_ms",
    1,
    int(limits.REQUEST_TIMEOUT_S_MAX * 1000),
    int(limits.REQUEST_TIMEOUT_S * 1000),
    "Maximum time to wait, in milliseconds",
)
APPLIED_RESPONSE: Final = response_spec("The applied index, which is at least the requested one", "Applied")


@routes(
    "GET /v1/leader",
    ANY_PERMISSION,
    responses=response_spec("The leader; its fields are null if no leader is known", "Leader"),
)
def leader(ctx: RestContext) -> JsonObject:
    """Returns the current leader of the cluster."""
    node_status = ctx.node.status()
    return LEADER_JSON(node_status) | {"term": node_status.term}


@routes("GET /v1/role", ANY_PERMISSION, responses=response_spec("The role and term of this node", "Role"))
def role(ctx: RestContext) -> JsonObject:
    """Returns the Raft role of this node."""
    node_status = ctx.node.status()
    return {"role": node_status.role, "term": node_status.term, "not_ready_reason": node_status.not_ready_reason}


@routes("GET /v1/peers", ANY_PERMISSION, responses=response_spec("The peers of this node", "Peers"))
def peers(ctx: RestContext) -> JsonObject:
    """Lists the other members and the state of this node's connections to them."""
    return {"peers": [peer_to_json(peer) for peer in ctx.node.status().peers]}


@routes("GET /v1/agents", ANY_PERMISSION, responses=response_spec("All known agents", "Agents"))
def agents(ctx: RestContext) -> JsonObject:
    """Lists the agents of the cluster, such as conntrack agents, based on their latest status reports to this node."""
    views = latest_agent_reports((*agent_reports.list_agents(ctx), *agent_reports.list_balancers(ctx)))
    return {"agents": [agent_to_json(view) for view in views]}


BALANCER_SEARCH: Final = text_param(
    "search", "List the balancers whose name, host or process ID contains this text, instead of those with a problem"
)


@routes(
    "GET /v1/agents/summary",
    ANY_PERMISSION,
    BALANCER_SEARCH,
    responses=response_spec("The agents and the groups of balancers", "AgentSummary"),
)
def agent_summary(ctx: RestContext) -> JsonObject:
    """Lists the agents with the balancers grouped by name, so that the response stays small for any fleet."""
    balancers = agent_reports.list_balancers(ctx)
    selected = select_balancers(balancers, ctx[BALANCER_SEARCH])
    return {
        "agents": [agent_to_json(view) for view in agent_reports.list_agents(ctx)],
        "groups": [dataclass_to_dict(group) for group in group_balancers(balancers)],
        "balancers": [agent_to_json(view) for view in selected[:LISTED_BALANCERS_MAX]],
        "matches": len(selected),
    }


@routes("GET /v1/size", ANY_PERMISSION, responses=response_spec("Member counts and state sizes", "Size"))
def size(ctx: RestContext) -> JsonObject:
    """Returns the size of the cluster and of this node's state."""
    members, _ = ctx.node.members()
    node_status = ctx.node.status()
    voters = sum(not member.learner for member in members)
    return {
        "size": len(members),
        "voters": voters,
        "learners": len(members) - voters,
        "quorum": voters // 2 + 1,
        "connected": 1 + sum(peer.connected for peer in node_status.peers),
        "log_entries": max(0, node_status.last_index - node_status.first_index + 1),
        "log_bytes": node_status.log_bytes,
        "keys": node_status.keys,
        "flows": node_status.flows,
    }


@routes("GET /v1/log", READ_ALL_KEYS, LAST_ENTRIES, responses=response_spec("The log entries", "Log"))
def log(ctx: RestContext) -> JsonObject:
    """Returns the most recent entries of this node's Raft log."""
    return _read_log_tail(ctx, committed=False)


@routes("GET /v1/committed", READ_ALL_KEYS, LAST_ENTRIES, responses=response_spec("The log entries", "Log"))
def committed(ctx: RestContext) -> JsonObject:
    """Returns the most recent committed log entries."""
    return _read_log_tail(ctx, committed=True)


def _read_log_tail(ctx: RestContext, *, committed: bool) -> JsonObject:
    last, node_status = ctx[LAST_ENTRIES], ctx.node.status()
    return {
        "entries": [LOG_LINE_JSON(line) for line in ctx.node.log(last, committed=committed)],
        "first_index": node_status.first_index,
        "last_index": node_status.last_index,
        "commit": node_status.commit,
    }


@routes(
    "GET /v1/applied",
    ANY_PERMISSION,
    INDEX,
    WAIT_DATACENTER,
    TIMEOUT_MS,
    responses=APPLIED_RESPONSE,
    errors=(404, 429, 503),
)
def applied(ctx: RestContext) -> JsonObject:
    """Waits until this node, or another datacenter, has applied the log up to an index."""
    index = ctx[INDEX]
    datacenter = ctx[WAIT_DATACENTER]
    timeout_s = ctx[TIMEOUT_MS] / 1000
    return {
        "index": ctx.run_synchronously(cluster.wait_applied(ctx, index, datacenter=datacenter, timeout_s=timeout_s))
    }


# --- members


MEMBER: Final = path_param("member", "The member's name, IP:PORT or ID")
NEW_MEMBER_BODY: Final = JsonBody("NewMember", {"address": "192.0.2.14", "port": 7400, "name": "node4", "rest": 7401})
MEMBERS_RESPONSE: Final = response_spec("The updated member list", "Members")
REMAINING_MEMBERS_RESPONSE: Final = response_spec("The remaining members", "Members")


@routes("GET /v1/members", ANY_PERMISSION, responses=response_spec("The member list", "Members"))
def members(ctx: RestContext) -> RestResponse:
    """Lists the members of the cluster."""
    return _build_members_response(ctx)


def _build_members_response(ctx: RestContext, index: int = 0, status: int = 200) -> RestResponse:
    current_members, changing = ctx.node.members()
    leader = ctx.node.status().leader
    payload = {"members": [member_to_json(member, leader) for member in current_members], "changing": changing}
    return json_response(payload, status, index=index)


@admin_routes(
    "POST /v1/members",
    ADMIN,
    TIMEOUT,
    body=NEW_MEMBER_BODY,
    responses=response_spec("The member list, including the new member", "Members", status=201),
)
def add_member(ctx: RestContext) -> RestResponse:
    """Adds a member, as a learner unless `voter` is set. Must be sent to the leader."""
    fields: dict[str, Any] = {"name": "", "rest": 0, "voter": False} | ctx.fields
    ctx.audit_subject = f"{fields['name']} {fields['address']}:{fields['port']}".strip()
    return _build_members_response(ctx, ctx.run_synchronously(cluster.add_member(ctx, **fields)), 201)


@admin_routes(
    "POST /v1/members/{member}/promote",
    ADMIN,
    MEMBER,
    TIMEOUT,
    body=EMPTY_BODY,
    responses=MEMBERS_RESPONSE,
    errors=(404,),
)
def promote_member(ctx: RestContext) -> RestResponse:
    """Promotes a learner that has caught up to voter."""
    return _change_member(ctx, ctx.node.promote_member)


@admin_routes(
    "DELETE /v1/members/{member}", ADMIN, MEMBER, TIMEOUT, responses=REMAINING_MEMBERS_RESPONSE, errors=(404,)
)
def remove_member(ctx: RestContext) -> RestResponse:
    """Removes a member."""
    return _change_member(ctx, ctx.node.remove_member)


def _change_member(ctx: RestContext, change: Callable[[int], Future[int]]) -> RestResponse:
    """Applies a membership change to the member named in the request path."""
    member_ref = ctx[MEMBER]
    target = ctx.run_synchronously(cluster.find_member(ctx, member_ref))
    if target is None:
        raise NotFound(
            f"{member_ref[:100]!r} is not a member; the members are "
            f"{', '.join(member.name for member in ctx.node.members()[0])}"
        )
    return _build_members_response(ctx, ctx.run_synchronously(ctx.run_node_mutation(partial(change, target.id))))


# --- client sessions, which make a retried write apply only once


SESSION: Final = path_param("session", "The session ID returned by POST /v1/sessions", SESSION_ID)


@session_routes(
    "POST /v1/sessions",
    ANY_WRITE_PERMISSION,
    TIMEOUT,
    body=EMPTY_BODY,
    responses=response_spec("The ID of the new session", "Session", status=201),
)
def open_session(ctx: RestContext) -> RestResponse:
    """Opens a client session, which ensures that a retried write is applied only once."""
    session = ctx.run_synchronously(cluster.open_session(ctx))
    payload = {"session": format_id(session.number), "idle_ms_max": limits.SESSION_IDLE_MS_MAX}
    return json_response(payload, 201, index=session.index)


@session_routes(
    "DELETE /v1/sessions/{session}",
    ANY_WRITE_PERMISSION,
    SESSION,
    TIMEOUT,
    responses=response_spec("The session was closed", "SessionClosed"),
)
def close_session(ctx: RestContext) -> RestResponse:
    """Closes a client session."""
    session_id = parse_session_id(ctx[SESSION], "session")
    return json_response(
        {"session": format_id(session_id)}, index=ctx.run_synchronously(cluster.close_session(ctx, session_id)).index
    )


# --- links to other datacenters


DATACENTER: Final = path_param("datacenter", "The name of the remote datacenter")
ACTION: Final = path_param("action", "The action to perform on the link", {"type": "string", "enum": list(LinkAction)})
LINK_ACTION_RESPONSE: Final = response_spec("The result of the action", "LinkDone")


@link_routes("GET /v1/links", ANY_PERMISSION, responses=response_spec("All links", "Links"))
def links(ctx: RestContext) -> JsonObject:
    """Lists the replication links to other datacenters and their status."""
    return {"datacenter": ctx.datacenter, "links": [link_to_json(view) for view in ctx.node.monitor.links()]}


@link_routes(
    "GET /v1/links/conflicts", READ_ALL_KEYS, responses=response_spec("The recent key conflicts", "KeyConflicts")
)
def key_conflicts(ctx: RestContext) -> JsonObject:
    """Lists conflicts in which several datacenters wrote the same key concurrently.

    Returns the last 1,000 conflicts, newest first."""
    report = ctx.node.links.conflicts()
    return {"total": report.total, "conflicts": [conflict_to_json(conflict) for conflict in report.conflicts]}


@link_routes(
    "POST /v1/links/{datacenter}/{action}",
    ADMIN,
    DATACENTER,
    ACTION,
    TIMEOUT,
    body=EMPTY_BODY,
    responses=LINK_ACTION_RESPONSE,
    errors=(404,),
)
def control_link(ctx: RestContext) -> RestResponse:
    """Pauses or resumes replication from a remote datacenter, or resyncs, takes over or deletes the local replica of
    its flows.

    `resync` starts a full sync, `takeover` adopts the flows of a lost datacenter, and `forget` deletes
    the replica. `takeover` does not pause the link."""
    action = ctx[ACTION]
    if action not in set(LinkAction):
        raise InvalidArgument("action", f"must be one of {', '.join(LinkAction)}, not {action[:40]!r}")
    result = ctx.run_synchronously(
        ctx.run_node_mutation(partial(ctx.node.links.control_link, ctx[DATACENTER], LinkAction(action)))
    )
    return json_response({"index": result.index, "flows": result.flows, "left": result.remaining}, index=result.index)


# --- cluster health, events, 24-hour metric history and traffic


DAY_S: Final = 86_400
HISTORY_SECONDS: Final = int_param("seconds", 60, DAY_S, 3_600, "Length of the time range, in seconds before now")
HISTORY_POINTS: Final = int_param("points", 10, 720, 300, "Maximum number of data points per metric")
HISTORY_METRICS: Final = list_param(
    "figure", STRING | {"enum": [*NODE_METRIC_NAMES]}, "The metrics to return; default: all"
)
EVENTS_SECONDS: Final = int_param("seconds", 1, 400 * DAY_S, DAY_S, "Length of the time range, in seconds before now")
EVENTS_LIMIT: Final = int_param("limit", 1, 5_000, 0, "Return only this many of the newest events; default: all")
_SIGNIFICANT_DIGITS: Final = 7
"""Significant digits of a metric value in a response. Charts do not show more."""
HISTORY_RESPONSE: Final = response_spec("One value per time step; null if the value is unknown", "History")


@routes("GET /v1/status", ANY_PERMISSION, responses=response_spec("The node status and cluster health", "Status"))
def status(ctx: RestContext) -> JsonObject:
    """Returns the cluster health, this node's status and metrics, and the latest reports from its peers."""
    return build_status_payload(ctx.node, hidden_kinds=cluster.get_hidden_kinds(ctx.principal))


def build_status_payload(node: NodeInterface, *, hidden_kinds: frozenset[str]) -> JsonObject:
    node_metrics = {
        format_id(node_id): {name: None if value is None else _round_metric(value) for name, value in values.items()}
        for node_id, values in node.monitor.node_metrics().items()
    }
    return STATUS_JSON(node.status()) | {
        "headline": dataclass_to_dict(node.monitor.health_summary(hidden_kinds=hidden_kinds)),
        "figures": node_metrics,
        "now_ms": node.now_ms(),
    }


@routes(
    "GET /v1/history/events",
    ANY_PERMISSION,
    EVENTS_SECONDS,
    EVENTS_LIMIT,
    responses=response_spec("The events and incidents", "Events"),
)
def history_events(ctx: RestContext) -> JsonObject:
    """Lists the events of all nodes, also grouped into incidents: one per problem, with its start and end."""
    now_ms = ctx.node.now_ms()

    def build_events_payload(events: Sequence[ClusterEvent], incidents: Sequence[Incident]) -> JsonObject:
        payload = {"events": [*map(event_to_json, events)], "incidents": [*map(dataclass_to_dict, incidents)]}
        return payload | {"now_ms": now_ms}

    return ctx.run_synchronously(
        cluster.list_events(ctx, now_ms - 1000 * ctx[EVENTS_SECONDS], ctx[EVENTS_LIMIT], build_events_payload)
    )


@routes("GET /v1/history", ANY_PERMISSION, HISTORY_SECONDS, HISTORY_POINTS, HISTORY_METRICS, responses=HISTORY_RESPONSE)
def history(ctx: RestContext) -> JsonObject:
    """Returns the metric history of all nodes."""
    node = ctx.node
    metric_history = node.monitor.metric_history(
        1000 * ctx[HISTORY_SECONDS], ctx[HISTORY_METRICS] or list(NODE_METRIC_NAMES), ctx[HISTORY_POINTS]
    )
    member_names = {member.id: member.name for member in node.members()[0]}
    series = [
        {
            "id": format_id(node_id),
            "name": member_names.get(node_id, format_id(node_id)),
            "figures": {name: [_round_metric(value) for value in column] for name, column in values.items()},
        }
        for node_id, values in sorted(metric_history.values.items(), key=lambda item: member_names.get(item[0], "~"))
    ]
    time_axis = {"first_ms": metric_history.first_ms, "step_ms": metric_history.step_ms, "count": metric_history.count}
    return time_axis | {"nodes": series, "now_ms": node.now_ms()}


@traffic_routes(
    "GET /v1/backends",
    READ_FLOWS,
    responses=response_spec("The top 100 backends, by number of flows", "Backends"),
    errors=(503,),
)
def backends(ctx: RestContext) -> JsonObject:
    """Returns the flow count and traffic of each backend."""
    view = _read_top_talkers(ctx, "backend")
    since_ms = ctx.node.monitor.busiest_backend_since(view.carriers[0].name) if view.carriers else 0
    return dataclass_to_dict(view) | {"first_since_ms": since_ms, "now_ms": ctx.node.now_ms()}


@traffic_routes(
    "GET /v1/services",
    READ_FLOWS,
    responses=response_spec("The top 100 services, by number of flows", "Services"),
    errors=(503,),
)
def services(ctx: RestContext) -> JsonObject:
    """Returns the flow count and traffic of each service (the address and port that clients connect to)."""
    return dataclass_to_dict(_read_top_talkers(ctx, "service")) | {"now_ms": ctx.node.now_ms()}


def _read_top_talkers(ctx: RestContext, by: str) -> TrafficSummary:
    """Raises Unavailable on a node that has left the cluster, where the flows expire for lack of updates."""
    ctx.principal.check_zone(None)
    ctx.run_synchronously(ctx.read(linearizable=False))
    return ctx.node.monitor.top_talkers(by)


@traffic_routes("GET /v1/history/changes", READ_FLOWS, responses=response_spec("The changes, largest first", "Changes"))
def changes(ctx: RestContext) -> JsonObject:
    """Lists the backends, services and clients whose flows changed most compared with the previous hour."""
    ctx.principal.check_zone(None)
    return dataclass_to_dict(ctx.node.monitor.traffic_anomalies()) | {"now_ms": ctx.node.now_ms()}


def _round_metric(value: float) -> float | None:
    return None if math.isnan(value) else float(f"{value:.{_SIGNIFICANT_DIGITS}g}")


GRPC_SWITCH_BODY: Final = JsonBody("GrpcSwitch", {"enabled": False})
SET_TIME_BODY: Final = JsonBody("SetTimeRequest", {})
TRANSFER_BODY: Final = JsonBody("TransferRequest", {"to": "node2"})


@admin_routes(
    "POST /v1/admin/grpc",
    ADMIN,
    body=GRPC_SWITCH_BODY,
    responses=response_spec("The change was accepted and is in progress", "GrpcSwitch", status=202),
)
def set_grpc(ctx: RestContext) -> JsonObject:
    """Enables or disables this node's gRPC interface. While it is disabled, the node is not ready."""
    enabled = ctx.fields["enabled"]
    ctx.audit_subject = f"enabled: {enabled}"
    ctx.node.set_grpc_enabled(enabled)
    return {"enabled": enabled}


@admin_routes(
    "POST /v1/admin/stop",
    ADMIN,
    body=EMPTY_BODY,
    responses=response_spec("The node is stopping", "Stopping", status=202),
)
def stop(ctx: RestContext) -> JsonObject:
    """Stops this node gracefully."""
    ctx.node.stop()
    return {"stopping": True}


@admin_routes(
    "POST /v1/admin/transfer",
    ADMIN,
    TIMEOUT,
    body=TRANSFER_BODY,
    responses=response_spec("The new leader", "Transferred"),
)
def transfer(ctx: RestContext) -> JsonObject:
    """Transfers leadership to another member."""
    target_ref = ctx.fields.get("to", "")
    ctx.audit_subject = f"to: {target_ref or 'the best'}"
    target = ctx.run_synchronously(cluster.find_member(ctx, target_ref)) if target_ref else None
    members, _ = ctx.node.members()
    if target_ref and target is None:
        raise InvalidArgument(
            "to", f"{target_ref[:100]!r} is not a member; the members are {', '.join(m.name for m in members)}"
        )
    leader = ctx.run_synchronously(cluster.transfer_leader(ctx, target.id if target else 0))
    name, endpoint = next(((member.name, member.endpoint) for member in members if member.id == leader), ("", ""))
    return {"leader": format_id(leader), "leader_name": name, "leader_endpoint": endpoint}


@admin_routes(
    "POST /v1/admin/time",
    ADMIN,
    TIMEOUT,
    body=SET_TIME_BODY,
    responses=response_spec("The cluster time before and after the change", "TimeChange"),
)
def set_time(ctx: RestContext) -> JsonObject:
    """Sets the cluster time to this node's clock."""
    previous_ms, now_ms = ctx.run_synchronously(cluster.set_time(ctx, ctx.fields.get("expected_ms", 0)))
    ctx.audit_subject = f"from {previous_ms} ms to {now_ms} ms"
    return {"previous_ms": previous_ms, "now_ms": now_ms}


@admin_routes(
    "POST /v1/admin/finalize",
    ADMIN,
    TIMEOUT,
    body=EMPTY_BODY,
    responses=response_spec("The cluster version after the upgrade", "FinalizedUpgrade"),
)
def finalize_upgrade(ctx: RestContext) -> JsonObject:
    """Finalizes a held upgrade, after which the nodes cannot be rolled back. Send it to the leader."""
    ctx.timeout_s()  # rejects an invalid timeout even if nothing is left to do
    return {"cluster_version": ctx.run_synchronously(cluster.finalize_upgrade(ctx))}


@admin_routes(
    "POST /v1/admin/snapshot",
    ADMIN,
    TIMEOUT,
    body=EMPTY_BODY,
    responses=response_spec("The metadata of the new snapshot", "Snapshot"),
)
def snapshot(ctx: RestContext) -> RestResponse:
    """Takes a snapshot and compacts the log up to it."""
    info = ctx.run_synchronously(ctx.run_node_mutation(ctx.node.snapshot))
    return json_response(info._asdict() | {"digest": info.digest.hex()}, index=info.index)


@admin_routes(
    "GET /v1/snapshot", ADMIN_READ_ONLY, responses=response_spec("The snapshot file", content=BINARY), errors=(429, 503)
)
def save_snapshot(ctx: RestContext) -> RestResponse:
    """Takes a snapshot and sends it as a file that `rocinante snapshot` can verify and restore.

    The file has every write that was acknowledged before the request. A node that cannot confirm this with the leader
    responds with 503.

    The response has a `Content-Length`, so a client can detect truncation (curl exits with status 18). The download
    counts against the limit for event streams, not the limit for regular requests."""
    if ctx.method == "HEAD":
        return head_response(BYTES_TYPE)
    ctx.run_synchronously(ctx.read(linearizable=True))
    release_download = ctx.server.open_download()
    try:
        info, chunks = ctx.node.save()
    except BaseException:
        release_download()
        raise
    status = ctx.node.status()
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

    def close_download() -> None:
        if release := getattr(chunks, "close", None):
            release()
        release_download()

    body = StreamingBody(chain((header,), chunks), close_download)
    return RestResponse(body, content_type=BYTES_TYPE, headers=headers, index=info.index)
