"""The catalog of alert kinds: the severity of each, the suggested action, the impact on users, and a command that helps
to diagnose or fix it.

The impact and the command are added when the health summary is built, so alerts reported by nodes of another release
get the same texts."""

import shlex
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final, NamedTuple

from rocinante import error_fragments
from rocinante.error_fragments import Alarm
from rocinante.formats.health import (
    BACKEND_DOWN,
    BACKEND_GROWN,
    DRAINS_BLOCKED,
    FAILOVER_UNSAFE,
    LAST_BACKEND_DEADLINE,
    SERVICE_SILENT,
    Alert,
    HealthLevel,
)
from rocinante.identity import format_endpoint
from rocinante.server.interfaces import NodeStatus, PeerRejection
from rocinante.server.monitoring import constants

MEMBER_SILENT: Final = "member-silent"
STARTING: Final = "starting"
NO_LEADER: Final = "no-leader"
BAD = HealthLevel.BAD
WARN = HealthLevel.WARN
UNKNOWN = HealthLevel.UNKNOWN
RESOLVE_DELAY_MS: Final = dict.fromkeys(
    ("link-down", "link-behind", "link-out-down", "link-out-behind", "link-clock-skew", BACKEND_DOWN),
    constants.LINK_RESOLVE_DELAY_MS,
)
"""How long an alert must be absent before it is resolved, by kind. Other kinds are resolved immediately."""


class AlertDefinition(NamedTuple):
    """The severity and the message templates of one kind of alert.

    In the templates, `{subject}` is the affected node, datacenter or agent (shell-quoted in `command`), `{own}` is the
    local datacenter, and `{cluster}` is the `rocinante` command with this node's endpoint."""

    level: HealthLevel
    advice: str
    runbook: str
    effect: str
    command: str = ""
    alarm: Alarm | None = None
    """The node alarm that raises this alert."""
    resolved_text: str = ""
    """Text of the event that is recorded when the alert is resolved. If empty, the alert's own text is used with the
    prefix "over: "."""


_IMPACT_CLIENTS_FAIL_OVER: Final = "Clients of {subject} use the other nodes."
_IMPACT_REQUESTS_FAIL: Final = "Requests to {subject} fail; its clients must use other nodes."
_IMPACT_ONLY_NODE: Final = "Requests fail, because {subject} is the only node."
_IMPACT_INBOUND_LAG: Final = "If {subject} fails now, its newest connections will be dropped."
_IMPACT_OUTBOUND_LAG: Final = "If {own} fails now, its newest connections will be dropped."
_IMPACT_AGENT_LAG: Final = "If that host fails now, its newest connections will be dropped."
_IMPACT_LOCAL_CHOICES: Final = "A balancer may send known clients to other backends."
_IMPACT_NEARLY_FULL: Final = "Once the limit is reached, new {what} will be rejected."
_IMPACT_RELOAD_FAILED: Final = "The latest changes to the files have not taken effect."
_IMPACT_TLS_REJECTED: Final = "Nodes and clients refuse to connect to {subject}."
_IMPACT_TLS_EXPIRING: Final = "After it expires, nodes and clients will reject {subject}."
_REMEDY_KEY_QUOTA: Final = "delete keys, compact, or raise limits.keyBytes", "rocinantekeysnearlyfull"
_REMEDY_FLOW_QUOTA: Final = (
    "raise flows.max or flows.maxBytes, shorten flows.timeouts, or delete flows",
    "rocinanteflowsnearlyfull",
)
_REMEDY_STICK_QUOTA: Final = "clear an unused stick table, or shorten the expiry time of entries", "alarms"
_REMEDY_COPY_FILE: Final = ("copy the current file to every node, and reload them", "nodes-with-different-files")
_REMEDY_FIX_FILE: Final = "fix the file named in the alarm and reload; the previous settings still apply", "alarms"
_REMEDY_RENEW: Final = "renew the certificate; nodes load the new files automatically", "alarms"
_REMEDY_SET_TIME: Final = (
    "if the nodes' clocks are correct (chronyc tracking), run rocinante time set",
    "rocinanteclockoff",
)
_LOG_COMMAND: Final = "journalctl -u rocinante@{subject} -n 50"
_TOP_COMMAND: Final = "{cluster} top"
_LINK_LIST_COMMAND: Final = "{cluster} link list"
_AGENT_LIST_COMMAND: Final = "{cluster} agent list"
_AGENT_STATUS_COMMAND: Final = "systemctl status 'rocinante-*'"

ALERT_DEFINITIONS: Final = {
    MEMBER_SILENT: AlertDefinition(
        WARN, "check the node's process, its host and the network path to it", "rocinantenodedown",
        _IMPACT_CLIENTS_FAIL_OVER, "systemctl status rocinante@{subject}",
        resolved_text="{subject} is responding again"),
    NO_LEADER: AlertDefinition(
        BAD, "start the nodes that are down; a majority must be running and connected", "rocinantenoleader",
        "Only reads that may be stale are served.", "{cluster} status",
        resolved_text="{subject} has a leader again"),
    "not-ready": AlertDefinition(
        WARN, "wait for the node to become ready; if it does not, check its log", "rocinantenotready",
        _IMPACT_CLIENTS_FAIL_OVER, _LOG_COMMAND, resolved_text="{subject} is ready again"),
    STARTING: AlertDefinition(
        WARN, "wait for the node to catch up with the leader", "rocinantenotready",
        _IMPACT_CLIENTS_FAIL_OVER, _LOG_COMMAND),
    "untold": AlertDefinition(
        UNKNOWN, "check the node's own web UI, its log and its disk", "",
        "It is unknown whether {subject} is serving requests.", _LOG_COMMAND),
    "disk-slow": AlertDefinition(
        WARN, "check for a failing or busy disk; if the node is the leader, transfer leadership",
        "rocinantediskslow", "If {subject} is the leader, all writes are slow.", _TOP_COMMAND),
    "processor-short": AlertDefinition(
        WARN, "check the host for other busy processes and for swapping", "rocinantedriverlate",
        "Requests to {subject} are slow.", _TOP_COMMAND),
    "behind": AlertDefinition(
        WARN, "check the node's disk and CPU; after a restart, wait for it to catch up", "rocinantefollowerbehind",
        "Reads from {subject} are delayed or stale.", _TOP_COMMAND),
    BACKEND_DOWN: AlertDefinition(
        WARN, "restart the application, or disable the backend", "rocinantebackenddown",
        "Its sessions move to other backends.", "{cluster} backend list",
        resolved_text="backend {subject} is no longer reported down"),
    DRAINS_BLOCKED: AlertDefinition(
        WARN, "start the agent, repair its datacenter's link, or run `rocinante backend forget` for a retired host",
        "rocinantedrainsblocked",
        "No backend of {subject} becomes safe to stop.", "{cluster} backend list",
        resolved_text="drains of {subject} no longer wait for an absent balancer"),
    FAILOVER_UNSAFE: AlertDefinition(
        WARN, "repair the balancer or path that the failover status names", "rocinantefailoveratrisk",
        "Connections of {subject} would break if a host or datacenter failed.", "{cluster} failover status",
        resolved_text="a failover of {subject} is no longer unsafe"),
    SERVICE_SILENT: AlertDefinition(
        WARN, "start its balancers; if the service is retired, run `rocinante backend forget HOST` for each host",
        "a-service-without-balancers",
        "The clients of {subject} may not be served.", "{cluster} failover status",
        resolved_text="the balancers of {subject} are no longer listed as silent"),
    LAST_BACKEND_DEADLINE: AlertDefinition(
        WARN, "enable this backend, or repair another one", "rocinantelastbackenddeadline",
        "All requests will fail after the deadline.", "{cluster} backend list",
        resolved_text="backend {subject} is no longer the last one with a pending deadline"),
    BACKEND_GROWN: AlertDefinition(
        WARN, "block or rate-limit the clients that open these connections", "rocinantebackendgrown",
        "{subject} may become overloaded and respond slowly.", "{cluster} flow list --backend {subject}"),

    "link-down": AlertDefinition(
        BAD, "check whether {subject} is running; if it is, repair the link", "rocinantelinkdown",
        "If {subject} is lost, its flows are served here and no action is needed. "
        "If it is running, its new connections would not survive a failover.",
        _LINK_LIST_COMMAND, resolved_text="replication from {subject} has resumed"),
    "link-behind": AlertDefinition(
        WARN, "wait if a full sync is running; otherwise one of the datacenters is overloaded", "rocinantelinkbehind",
        _IMPACT_INBOUND_LAG, _LINK_LIST_COMMAND, resolved_text="replication from {subject} has caught up"),
    "link-unknown": AlertDefinition(
        UNKNOWN, "wait for a leader to be elected", "rocinantelinkdown",
        "It is unknown whether connections would survive the loss of {subject}.", _LINK_LIST_COMMAND),
    "link-paused": AlertDefinition(
        WARN, "run rocinante link resume {subject} when replication should continue", "rocinantelinkdown",
        _IMPACT_INBOUND_LAG, "{cluster} link resume {subject}"),
    "link-out-down": AlertDefinition(
        WARN, "check the link status on a node of {subject}", "rocinantelinkdown",
        _IMPACT_OUTBOUND_LAG, _LINK_LIST_COMMAND, resolved_text="replication to {subject} has resumed"),
    "link-out-behind": AlertDefinition(
        WARN, "wait for the pending changes to be replicated", "rocinantelinkbehind",
        _IMPACT_OUTBOUND_LAG, _LINK_LIST_COMMAND, resolved_text="replication to {subject} has caught up"),
    "link-out-paused": AlertDefinition(
        WARN, "resume the link in {subject}", "rocinantelinkdown",
        _IMPACT_OUTBOUND_LAG, _LINK_LIST_COMMAND, resolved_text="replication to {subject} is no longer paused"),
    "link-out-ahead": AlertDefinition(
        WARN, "wait for the recovery to finish; it requires a connection to {subject}", "rocinantelinkdown",
        "Until the recovery finishes, some flows of {own} are missing or stale "
        "in this cluster.",
        _LINK_LIST_COMMAND,
        resolved_text="{subject} no longer has a newer replica of the local flows"),
    "link-clock-skew": AlertDefinition(
        WARN, "check NTP on the nodes of both datacenters (chronyc tracking)", "rocinantelinkclockskew",
        "Flows may expire early or late, and the earlier of two concurrent writes may win.",
        "chronyc tracking", resolved_text="the clock skew to {subject} is back within the limit"),
    "link-diverged": AlertDefinition(
        WARN, "wait; the replica is repaired automatically by a full sync", "rocinantelinkdiverged",
        "If {subject} fails now, some of its connections may be dropped.", _LINK_LIST_COMMAND,
        resolved_text="the local replica of {subject} has been repaired"),
    "link-duplicated": AlertDefinition(
        BAD, "stop the copy of {subject}, or give it another cluster name", "rocinantelinkduplicated",
        "If this datacenter replicates from the copy, its writes and deletions reach production.",
        _LINK_LIST_COMMAND, resolved_text="only one cluster claims to be {subject} again"),

    "agent-silent": AlertDefinition(
        BAD, "check the agent's process and its host", "agents",
        _IMPACT_AGENT_LAG, _AGENT_STATUS_COMMAND, resolved_text="agent {subject} is reporting again"),
    "agent-not-ready": AlertDefinition(
        WARN, "check the agent's log on its host", "agents",
        "That host may be unable to serve clients, or to keep connections through a failover.",
        _AGENT_STATUS_COMMAND,
        resolved_text="agent {subject} is ready again"),
    "agent-behind": AlertDefinition(
        WARN, "check the health and load of the cluster first", "agents",
        _IMPACT_AGENT_LAG, _TOP_COMMAND),
    "agent-coverage": AlertDefinition(
        WARN, "do not take this gateway down yet; the other gateways do not have all of its flows", "agents",
        "If that host fails now, its unreplicated connections will be dropped.",
        _AGENT_STATUS_COMMAND),
    "balancer-silent": AlertDefinition(
        WARN, "check the balancer's process, and its network path to the nodes", "balancers",
        _IMPACT_LOCAL_CHOICES, _AGENT_LIST_COMMAND, resolved_text="no balancer is listed as silent any more"),
    "balancer-not-ready": AlertDefinition(
        WARN, "check the cluster's health and load, then the balancer's log", "balancers",
        _IMPACT_LOCAL_CHOICES, _AGENT_LIST_COMMAND, resolved_text="no balancer reports a lasting problem any more"),
    "balancer-conflicts": AlertDefinition(
        WARN, "look for an outage, a partition or slow claims shortly before", "rocinantebalancersdisagree",
        "Some clients were sent to different backends, and may have lost their sessions.", _AGENT_LIST_COMMAND,
        resolved_text="no balancer reports recent conflicts any more"),

    "disk-stalled": AlertDefinition(
        BAD, "check that directory's device; the node recovers when the sync completes", "rocinantediskstalled",
        _IMPACT_REQUESTS_FAIL, "dmesg | tail; iostat -x 1 3", Alarm.DISK_STALLED,
        resolved_text="the disk of {subject} has recovered"),
    "stalled": AlertDefinition(
        BAD, "check the node's CPU, memory and disk; restart it if it does not recover", "rocinantenodestalled",
        _IMPACT_REQUESTS_FAIL, _LOG_COMMAND, Alarm.STALLED, resolved_text="{subject} is making progress again"),
    "not-serving": AlertDefinition(
        BAD, "check the other alarms, the node's lag and its connection to the leader", "rocinantenodestalled",
        _IMPACT_REQUESTS_FAIL, _TOP_COMMAND, Alarm.NOT_SERVING, resolved_text="{subject} is serving requests again"),
    "disk-full": AlertDefinition(
        BAD, "free up disk space on that host, but do not delete anything in a data directory", "a-full-disk",
        "{subject} exits when its disk is full.", "df -h",
        Alarm.DISK_FULL),
    "log-conflict": AlertDefinition(
        BAD, "stop {subject}, move its data directory aside and keep it, then restart the node", "a-conflicting-log",
        "The cluster may have lost acknowledged writes. Clients of {subject} use the other nodes.",
        "systemctl stop rocinante@{subject}", Alarm.LOG_CONFLICT),
    "no-snapshot": AlertDefinition(
        BAD, "free up the resource named in the alarm: disk space, inodes or file descriptors", "alarms",
        "The log will grow until the disk of {subject} is full.", "df -h; df -i",
        Alarm.NO_SNAPSHOT),
    "keys-full": AlertDefinition(
        BAD, *_REMEDY_KEY_QUOTA, "Keys can still be read and deleted.", _TOP_COMMAND,
        Alarm.KEYS_FULL),
    "etcd-alarm": AlertDefinition(
        BAD, "fix the cause, then run etcdctl alarm disarm", "alarms", "Keys can still be read.",
        "etcdctl alarm list", Alarm.ETCD_ALARM),
    "flows-full": AlertDefinition(
        BAD, *_REMEDY_FLOW_QUOTA,
        "New connections will be dropped if a gateway or load balancer fails.",
        "{cluster} flow top", Alarm.FLOWS_FULL),
    "sticks-full": AlertDefinition(
        BAD, *_REMEDY_STICK_QUOTA,
        "New clients may be sent to a different server if a load balancer fails.",
        "{cluster} stick list", Alarm.STICKS_FULL),
    "keys-nearly-full": AlertDefinition(
        WARN, *_REMEDY_KEY_QUOTA, _IMPACT_NEARLY_FULL.format(what="keys"), _TOP_COMMAND,
        Alarm.KEYS_NEARLY_FULL),
    "flows-nearly-full": AlertDefinition(
        WARN, *_REMEDY_FLOW_QUOTA, _IMPACT_NEARLY_FULL.format(what="flows"), "{cluster} flow top",
        Alarm.FLOWS_NEARLY_FULL),
    "sticks-nearly-full": AlertDefinition(
        WARN, *_REMEDY_STICK_QUOTA, _IMPACT_NEARLY_FULL.format(what="entries"), "{cluster} stick list",
        Alarm.STICKS_NEARLY_FULL),
    "connections-full": AlertDefinition(
        WARN, "raise the node's open file limit, or find the client that is opening too many connections",
        "rocinantefewfiledescriptors", "{subject} refuses new clients.",
        "ss -tn state established", Alarm.CONNECTIONS_FULL),
    "clock-off": AlertDefinition(
        WARN, "fix NTP on that host (chronyc tracking)", "rocinanteclockoff",
        "Timestamps from {subject} are incorrect.", "chronyc tracking",
        Alarm.CLOCK_OFF),
    "time-ahead": AlertDefinition(
        BAD, *_REMEDY_SET_TIME, "Flows with a deadline set by their writer expire too early, or immediately.",
        "{cluster} time set",
        Alarm.TIME_AHEAD),
    "time-behind": AlertDefinition(
        WARN, *_REMEDY_SET_TIME, "Flows with a deadline set by their writer expire too late.",
        "{cluster} time set",
        Alarm.TIME_BEHIND),
    "catching-up": AlertDefinition(
        WARN, "wait; if this persists, start the other nodes, because this node must contact them first", "a-lost-node",
        "{subject} cannot vote yet.", "{cluster} status --watch",
        Alarm.CATCHING_UP),
    "configuration-refused": AlertDefinition(
        WARN, *_REMEDY_FIX_FILE, _IMPACT_RELOAD_FAILED, _LOG_COMMAND, Alarm.CONFIGURATION_REFUSED),
    "access-refused": AlertDefinition(
        WARN, *_REMEDY_FIX_FILE, _IMPACT_RELOAD_FAILED, _LOG_COMMAND, Alarm.ACCESS_REFUSED),
    "controllers-outdated": AlertDefinition(
        WARN, "list every member in `controllers` on {subject}, and reload it", "nodes-with-different-files",
        "If {subject} loses its data, it can start a second, empty cluster.", "{cluster} members"),
    "yaml-differs": AlertDefinition(
        WARN, *_REMEDY_COPY_FILE, "The cluster's behavior depends on which node is the leader or gets a request."),
    "secret-differs": AlertDefinition(
        WARN, *_REMEDY_COPY_FILE, "Only the tokens that a majority of the voters has are accepted."),
    "access-differs": AlertDefinition(
        WARN, *_REMEDY_COPY_FILE, "A caller has only the permissions that its node and a majority of the voters list."),
    "audit-refused": AlertDefinition(WARN, *_REMEDY_FIX_FILE, _IMPACT_RELOAD_FAILED, _LOG_COMMAND, Alarm.AUDIT_REFUSED),
    "certificate-refused": AlertDefinition(
        WARN, "replace the file named in the alarm; the node checks it every ten seconds", "alarms",
        _IMPACT_RELOAD_FAILED, _LOG_COMMAND, Alarm.CERTIFICATE_REFUSED),
    "certificate-disbelieved": AlertDefinition(
        BAD, "install a certificate for this node's address, signed by the CA that the other nodes trust", "alarms",
        _IMPACT_TLS_REJECTED, _LOG_COMMAND, Alarm.CERTIFICATE_UNTRUSTED),
    "certificate-ended": AlertDefinition(BAD, *_REMEDY_RENEW, _IMPACT_TLS_REJECTED, "", Alarm.CERTIFICATE_EXPIRED),
    "authority-ended": AlertDefinition(BAD, *_REMEDY_RENEW, _IMPACT_TLS_REJECTED, "", Alarm.AUTHORITY_EXPIRED),
    "certificate-ends": AlertDefinition(WARN, *_REMEDY_RENEW, _IMPACT_TLS_EXPIRING, "", Alarm.CERTIFICATE_EXPIRING),
    "authority-ends": AlertDefinition(WARN, *_REMEDY_RENEW, _IMPACT_TLS_EXPIRING, "", Alarm.AUTHORITY_EXPIRING),
    "alarm": AlertDefinition(
        WARN, "check the node's log", "alarms",
        "The impact on users is unknown.", _LOG_COMMAND),
}  # fmt: skip
"""Alert definitions by kind. The kind `alarm` covers every node alarm that has no kind of its own."""
_KINDS_BY_ALARM: Final[dict[Alarm | None, str]] = {
    definition.alarm: kind for kind, definition in ALERT_DEFINITIONS.items() if definition.alarm
}
_IMPACT_QUORUM_AT_RISK: Final = "If one more node fails, the cluster will lose quorum."
_WRITES_REJECTED: Final = "Writes are rejected."
_KINDS_THAT_STOP_A_VOTER: Final = ("disk-full", "disk-stalled", "stalled", "not-ready", "catching-up", "log-conflict")
_WRITES_REJECTED_BY_KIND: Final = {
    "keys-full": "keys",
    "etcd-alarm": "keys",
    "flows-full": "new flows",
    "sticks-full": "new stick table entries",
}


def create_alert(kind: str, subject: str, text: str, **overrides: Any) -> Alert:
    """Creates an alert of the given kind. `overrides` replace the defaults from the catalog."""
    definition = ALERT_DEFINITIONS[kind]
    defaults: dict[str, Any] = {
        "level": definition.level,
        "advice": definition.advice.format(subject=subject),
        "runbook": definition.runbook,
    }
    return Alert(kind=kind, subject=subject, text=text, **(defaults | overrides))


def alert_from_alarm(node: str, alarm: str, directory: str = "") -> Alert:
    """Creates an alert from a node alarm. `node` is the name of the node that raised it, and `directory` is
    a path on its data disk."""
    kind = _KINDS_BY_ALARM.get(Alarm.of(alarm), "alarm")
    command = f"df -h {shlex.quote(directory)}" if directory and kind == "disk-full" else ""
    return create_alert(kind, node, f"{node}: {alarm}", command=command)


def format_resolved_text(alert: Alert) -> str:
    """Returns the text of the event that records the resolution of an alert."""
    definition = ALERT_DEFINITIONS.get(alert.kind)
    return (
        definition.resolved_text.format(subject=alert.subject)
        if definition and definition.resolved_text
        else error_fragments.ALARM_OVER + alert.text
    )


def annotate_alerts(alerts: Sequence[Alert], status: NodeStatus) -> tuple[Alert, ...]:
    """Returns all alerts of a cluster with their impact on users and a suggested command filled in. Each impact begins
    with the same sentence on whether writes are accepted."""
    admission = _describe_write_admission(alerts, status)
    cli_prefix = f"rocinante -c {format_endpoint(status.address, status.port)}"
    return tuple(_annotate_alert(alert, status, cli_prefix, admission) for alert in alerts)


def _describe_write_admission(alerts: Sequence[Alert], status: NodeStatus) -> str:
    """Returns a sentence on whether writes are accepted. No single alert decides that: with one of three nodes down, a
    full disk on another one rejects all writes."""

    def find_subjects(*kinds: str) -> set[str]:
        return {alert.subject for alert in alerts if alert.kind in kinds}

    if status.cluster in find_subjects(NO_LEADER):
        return _WRITES_REJECTED
    leader = status.leader_member()
    if leader is None or status.role == "not_ready":
        return f"{status.name} rejects writes."
    voters = {status.name} | {peer.member.name for peer in status.peers if not peer.member.learner}
    impaired = voters & find_subjects(*_KINDS_THAT_STOP_A_VOTER)
    unusable = impaired | {peer.member.name for peer in status.peers if not peer.connected}
    # A follower that is cut off from other followers still has a leader that reaches them.
    has_majority = 2 * len(voters - unusable) > len(voters) or (leader.id != status.id and not impaired)
    if leader.name in unusable or not has_majority:
        return _WRITES_REJECTED
    if leader.name in find_subjects("untold", STARTING):
        return "It is unknown whether writes are accepted."
    if rejected := [what for kind, what in _WRITES_REJECTED_BY_KIND.items() if find_subjects(kind)]:
        return f"Writes are accepted, except for {' and '.join(dict.fromkeys(rejected))}."
    return "Writes are accepted."


def _annotate_alert(alert: Alert, status: NodeStatus, cli_prefix: str, admission: str) -> Alert:
    definition = ALERT_DEFINITIONS.get(alert.kind, ALERT_DEFINITIONS["alarm"])
    if alert.kind == NO_LEADER and alert.subject != status.cluster:
        # Other nodes have a leader.
        definition = definition._replace(effect=_IMPACT_CLIENTS_FAIL_OVER, command=_LOG_COMMAND)
    elif alert.kind == MEMBER_SILENT and alert.level is HealthLevel.BAD:
        definition = (
            definition._replace(effect=_IMPACT_QUORUM_AT_RISK) if status.leader else ALERT_DEFINITIONS[NO_LEADER]
        )
    if alert.kind == MEMBER_SILENT and alert.cause in PeerRejection:
        definition = definition._replace(command=_LOG_COMMAND)
    if not status.peers and definition.effect in (_IMPACT_CLIENTS_FAIL_OVER, _IMPACT_REQUESTS_FAIL):
        definition = definition._replace(effect=_IMPACT_ONLY_NODE)
    effect = definition.effect.format(subject=alert.subject, own=status.datacenter)
    command = definition.command.format(subject=shlex.quote(alert.subject), cluster=cli_prefix)
    return replace(alert, effect=f"{admission} {alert.effect or effect}", command=alert.command or command)
