"""The catalog of alert kinds: the severity of each, the suggested action, the impact on users, and a command that helps
to diagnose or fix it.

The impact and the command are added when the health summary is built, so alerts reported by nodes of an older version
get the same texts."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final, NamedTuple

from rocinante import protocol_texts
from rocinante.formats.health import GROWN, Concern, Level
from rocinante.identity import endpoint
from rocinante.protocol_texts import Alarm
from rocinante.server.interfaces import NodeStatus

SILENT: Final = "member-silent"
STARTING: Final = "starting"
NO_LEADER: Final = "no-leader"
BAD, WARN, UNKNOWN = Level.BAD, Level.WARN, Level.UNKNOWN


class Problem(NamedTuple):
    """The severity and the message templates of one kind of alert.

    In the templates, `{subject}` is the affected node, datacenter or agent (shell-quoted in `command`), `{own}` is the
    local datacenter, and `{cluster}` is the `rocinante` command with this node's endpoint."""

    level: Level
    advice: str
    runbook: str
    effect: str
    command: str = ""
    alarm: str = ""
    """Prefix of the node alarm that raises this alert."""
    end: str = ""
    """Text of the event that is recorded when the alert is resolved. If empty, the alert's own text is used with the
    prefix "over: "."""


_SERVED: Final = "Service remains available."
_OTHER_NODES: Final = f"{_SERVED} Clients of {{subject}} use the other nodes."
_FAILING: Final = "Requests to {subject} fail; its clients must use other nodes."
_OF_THERE: Final = f"{_SERVED} If {{subject}} fails now, its newest connections will be dropped."
_OF_HERE: Final = f"{_SERVED} If {{own}} fails now, its newest connections will be dropped."
_OF_AGENT: Final = f"{_SERVED} If that host fails now, its newest connections will be dropped."
_LATER: Final = f"{_SERVED} Once the limit is reached, new {{what}} will be rejected."
_NO_CHANGE: Final = f"{_SERVED} The latest changes to the files have not taken effect."
_REFUSED: Final = "Nodes and clients refuse to connect to {subject}."
_REFUSED_LATER: Final = f"{_SERVED} After it expires, nodes and clients will reject {{subject}}."
_KEYS: Final = "delete keys, compact, or raise limits.keyBytes", "rocinantekeysnearlyfull"
_FLOWS: Final = (
    "raise flows.max or flows.maxBytes, shorten flows.timeouts, or delete flows",
    "rocinanteflowsnearlyfull",
)
_STICKS: Final = "clear an unused stick table, or shorten the expiry time of entries", "alarms"
_FILES: Final = "fix the file named in the alarm and reload; the previous settings still apply", "alarms"
_RENEW: Final = "renew the certificate; nodes load the new files automatically", "alarms"
_SET_TIME: Final = (
    "if the nodes' clocks are correct (chronyc tracking), run rocinante time set",
    "rocinanteclockoff",
)
_LOG: Final = "journalctl -u rocinante@{subject} -n 50"
_TOP: Final = "{cluster} top"
_LINKS: Final = "{cluster} link list"
_AGENTS: Final = "systemctl status 'rocinante-*'"

PROBLEMS: Final = {
    SILENT: Problem(
        WARN, "check the node's process, its host and the network path to it", "rocinantenodedown",
        _SERVED, "systemctl status rocinante@{subject}", end="{subject} is responding again"),
    NO_LEADER: Problem(
        BAD, "start the nodes that are down; a majority must be running and connected", "rocinantenoleader",
        "Writes are unavailable, and only reads that may be stale are served.", "{cluster} status",
        end="{subject} has a leader again"),
    "not-ready": Problem(
        WARN, "wait for the node to become ready; if it does not, check its log", "rocinantenotready",
        _OTHER_NODES, _LOG, end="{subject} is ready again"),
    STARTING: Problem(
        WARN, "wait for the node to catch up with the leader", "rocinantenotready",
        _OTHER_NODES, _LOG),
    "untold": Problem(
        UNKNOWN, "check the node's own web UI, its log and its disk", "",
        "It is unknown whether {subject} is serving requests.", _LOG),
    "disk-slow": Problem(
        WARN, "check for a failing or busy disk; if the node is the leader, transfer leadership",
        "rocinantediskslow", f"{_SERVED} If {{subject}} is the leader, all writes are slow.", _TOP),
    "processor-short": Problem(
        WARN, "check the host for other busy processes and for swapping", "rocinantedriverlate",
        f"{_SERVED} Requests to {{subject}} are slow.", _TOP),
    "behind": Problem(
        WARN, "check the node's disk and CPU; after a restart, wait for it to catch up", "rocinantefollowerbehind",
        f"{_SERVED} Reads from {{subject}} are delayed or stale.", _TOP),
    GROWN: Problem(
        WARN, "block or rate-limit the clients that open these connections", "rocinantebackendgrown",
        "{subject} may become overloaded and respond slowly.", "{cluster} flow list --backend {subject}"),

    "link-down": Problem(
        BAD, "check the network between the datacenters, and that the remote cluster is running", "rocinantelinkdown",
        _OF_THERE, _LINKS, end="replication from {subject} has resumed"),
    "link-behind": Problem(
        WARN, "wait if a full sync is running; otherwise one of the datacenters is overloaded", "rocinantelinkbehind",
        _OF_THERE, _LINKS),
    "link-unknown": Problem(
        UNKNOWN, "wait for a leader to be elected", "rocinantelinkdown",
        "It is unknown whether connections would survive the loss of {subject}.", _LINKS),
    "link-paused": Problem(
        WARN, "run rocinante link resume {subject} when replication should continue", "rocinantelinkdown",
        _OF_THERE, "{cluster} link resume {subject}"),
    "link-out-down": Problem(
        WARN, "check the link status on a node of {subject}", "rocinantelinkdown",
        _OF_HERE, _LINKS, end="replication to {subject} has resumed"),
    "link-out-behind": Problem(
        WARN, "wait for the pending changes to be replicated", "rocinantelinkbehind",
        _OF_HERE, _LINKS),
    "link-out-paused": Problem(
        WARN, "resume the link in {subject}", "rocinantelinkdown",
        _OF_HERE, _LINKS, end="replication to {subject} is no longer paused"),
    "link-out-ahead": Problem(
        WARN, "wait for the recovery to finish; it requires a connection to {subject}", "rocinantelinkdown",
        f"{_SERVED} Until the recovery finishes, some flows of {{own}} are missing or stale in this cluster.",
        _LINKS,
        end="{subject} no longer has a newer replica of the local flows"),
    "link-clock-skew": Problem(
        WARN, "check NTP on the nodes of both datacenters (chronyc tracking)", "rocinantelinkclockskew",
        f"{_SERVED} Flows may expire early or late, and the earlier of two concurrent writes may win.",
        "chronyc tracking", end="the clock skew to {subject} is back within the limit"),
    "link-diverged": Problem(
        WARN, "wait; the replica is repaired automatically by a full sync", "rocinantelinkdiverged",
        f"{_SERVED} If {{subject}} fails now, some of its connections may be dropped.", _LINKS,
        end="the local replica of {subject} has been repaired"),

    "agent-silent": Problem(
        BAD, "check the agent's process and its host", "agents",
        _OF_AGENT, _AGENTS, end="agent {subject} is reporting again"),
    "agent-not-ready": Problem(
        WARN, "check the agent's log on its host", "agents",
        "The state of that host is not synchronized, so its connections may be dropped in a failover.",
        _AGENTS,
        end="agent {subject} is ready again"),
    "agent-behind": Problem(
        WARN, "check the health and load of the cluster first", "agents",
        _OF_AGENT, _TOP),
    "agent-coverage": Problem(
        WARN, "do not take this gateway down yet; the other gateways do not have all of its flows", "agents",
        f"{_SERVED} If that host fails now, its unreplicated connections will be dropped.",
        _AGENTS),

    "disk-stalled": Problem(
        BAD, "check that directory's device; the node recovers when the sync completes", "rocinantediskstalled",
        _FAILING, "dmesg | tail; iostat -x 1 3", Alarm.DISK_STALLED,
        end="the disk of {subject} has recovered"),
    "stalled": Problem(
        BAD, "check the node's CPU, memory and disk; restart it if it does not recover", "rocinantenodestalled",
        _FAILING, _LOG, Alarm.STALLED, end="{subject} is making progress again"),
    "not-serving": Problem(
        BAD, "check the other alarms, the node's lag and its connection to the leader", "rocinantenodestalled",
        _FAILING, _TOP, Alarm.NOT_SERVING, end="{subject} is serving requests again"),
    "disk-full": Problem(
        BAD, "free up disk space on that host, but do not delete anything in a data directory", "a-full-disk",
        "Writes through {subject} fail. If it is the leader, all writes fail.", "df -h",
        Alarm.DISK_FULL),
    "log-conflict": Problem(
        BAD, "stop {subject}, move its data directory aside and keep it, then restart the node", "a-conflicting-log",
        "The cluster may have lost acknowledged writes. Clients of {subject} use the other nodes.",
        "systemctl stop rocinante@{subject}", Alarm.LOG_CONFLICT),
    "no-snapshot": Problem(
        BAD, "free up the resource named in the alarm: disk space, inodes or file descriptors", "alarms",
        f"{_SERVED} The log will grow until the disk of {{subject}} is full.", "df -h; df -i",
        Alarm.NO_SNAPSHOT),
    "keys-full": Problem(
        BAD, *_KEYS, "Clients cannot write new keys.", _TOP,
        Alarm.KEYS_FULL),
    "etcd-alarm": Problem(
        BAD, "fix the cause, then run etcdctl alarm disarm", "alarms", "Clients cannot write keys.",
        "etcdctl alarm list", Alarm.ETCD_ALARM),
    "flows-full": Problem(
        BAD, *_FLOWS,
        "Service remains available, but new connections will be dropped if a gateway or load balancer fails.",
        "{cluster} flow top", Alarm.FLOWS_FULL),
    "sticks-full": Problem(
        BAD, *_STICKS,
        "Service remains available, but new clients may be sent to a different server if a load balancer fails.",
        "{cluster} stick list", Alarm.STICKS_FULL),
    "keys-nearly-full": Problem(
        WARN, *_KEYS, _LATER.format(what="keys"), _TOP,
        Alarm.KEYS_NEARLY_FULL),
    "flows-nearly-full": Problem(
        WARN, *_FLOWS, _LATER.format(what="flows"), "{cluster} flow top",
        Alarm.FLOWS_NEARLY_FULL),
    "sticks-nearly-full": Problem(
        WARN, *_STICKS, _LATER.format(what="entries"), "{cluster} stick list",
        Alarm.STICKS_NEARLY_FULL),
    "connections-full": Problem(
        WARN, "raise the node's open file limit, or find the client that is opening too many connections",
        "rocinantefewfiledescriptors", "New clients of {subject} must use the other nodes.",
        "ss -tn state established", Alarm.CONNECTIONS_FULL),
    "clock-off": Problem(
        WARN, "fix NTP on that host (chronyc tracking)", "rocinanteclockoff",
        f"{_SERVED} Timestamps from {{subject}} are incorrect.", "chronyc tracking",
        Alarm.CLOCK_OFF),
    "time-ahead": Problem(
        BAD, *_SET_TIME, "Flows with a deadline set by their writer expire too early, or immediately.",
        "{cluster} time set",
        Alarm.TIME_AHEAD),
    "time-behind": Problem(
        WARN, *_SET_TIME, f"{_SERVED} Flows with a deadline set by their writer expire too late.",
        "{cluster} time set",
        Alarm.TIME_BEHIND),
    "catching-up": Problem(
        WARN, "wait; if this persists, start the other nodes, because this node must contact them first", "a-lost-node",
        f"{_SERVED} {{subject}} cannot vote yet.", "{cluster} status --watch",
        Alarm.CATCHING_UP),
    "configuration-refused": Problem(
        WARN, *_FILES, _NO_CHANGE, _LOG, Alarm.CONFIGURATION_REFUSED),
    "access-refused": Problem(
        WARN, *_FILES, _NO_CHANGE, _LOG, Alarm.ACCESS_REFUSED),
    "audit-refused": Problem(WARN, *_FILES, _NO_CHANGE, _LOG, Alarm.AUDIT_REFUSED),
    "certificate-refused": Problem(
        WARN, "replace the file named in the alarm; the node checks it every ten seconds", "alarms",
        _NO_CHANGE, _LOG, Alarm.CERTIFICATE_REFUSED),
    "certificate-disbelieved": Problem(
        BAD, "install a certificate for this node's address, signed by the CA that the other nodes trust", "alarms",
        _REFUSED, _LOG, Alarm.CERTIFICATE_UNTRUSTED),
    "certificate-ended": Problem(BAD, *_RENEW, _REFUSED, "", Alarm.CERTIFICATE_EXPIRED),
    "authority-ended": Problem(BAD, *_RENEW, _REFUSED, "", Alarm.AUTHORITY_EXPIRED),
    "certificate-ends": Problem(WARN, *_RENEW, _REFUSED_LATER, "", Alarm.CERTIFICATE_EXPIRING),
    "authority-ends": Problem(WARN, *_RENEW, _REFUSED_LATER, "", Alarm.AUTHORITY_EXPIRING),
    "alarm": Problem(
        WARN, "check the node's log", "alarms",
        "The impact on users is unknown.", _LOG),
}  # fmt: skip
"""Alert definitions by kind. The kind `alarm` covers every node alarm that has no kind of its own."""
_ONE_LEFT: Final = f"{_SERVED} If one more node fails, the cluster will lose quorum and writes will fail."


def concern(kind: str, subject: str, text: str, **other: Any) -> Concern:
    """Creates an alert of the given kind. `overrides` replace the defaults from the catalog."""
    known = PROBLEMS[kind]
    usual = {"level": known.level, "advice": known.advice.format(subject=subject), "runbook": known.runbook}
    return Concern(kind=kind, subject=subject, text=text, **(usual | other))


def alarm_concern(node: str, alarm: str, directory: str = "") -> Concern:
    """Creates an alert from the text of a node alarm. `node` is the name of the node that raised it, and `directory` is
    a path on its data disk."""
    known = (kind for kind, each in PROBLEMS.items() if each.alarm and alarm.startswith(each.alarm))
    kind = next(known, "alarm")
    command = f"df -h {shlex.quote(directory)}" if directory and kind == "disk-full" else ""
    return concern(kind, node, f"{node}: {alarm}", command=command)


def end_of(concern: Concern) -> str:
    """Returns the text of the event that records the resolution of an alert."""
    known = PROBLEMS.get(concern.kind)
    return (
        known.end.format(subject=concern.subject) if known and known.end else protocol_texts.ALARM_OVER + concern.text
    )


def explained(concerns: Iterable[Concern], status: NodeStatus) -> tuple[Concern, ...]:
    """Returns the alerts with their impact on users and a suggested command filled in."""
    cluster = f"rocinante -c {endpoint(status.address, status.port)}"
    return tuple(_explained(each, status, cluster) for each in concerns)


def _explained(concern: Concern, status: NodeStatus, cluster: str) -> Concern:
    known = PROBLEMS.get(concern.kind, PROBLEMS["alarm"])
    if concern.kind == NO_LEADER and concern.subject != status.cluster:
        known = known._replace(effect=_OTHER_NODES, command=_LOG)  # other nodes have a leader
    elif concern.kind == SILENT and concern.level is Level.BAD:
        known = known._replace(effect=_ONE_LEFT) if status.leader else PROBLEMS[NO_LEADER]
    effect = known.effect.format(subject=concern.subject, own=status.datacenter)
    command = known.command.format(subject=shlex.quote(concern.subject), cluster=cluster)
    return replace(concern, effect=concern.effect or effect, command=concern.command or command)
