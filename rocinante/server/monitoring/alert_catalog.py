"""All kinds of problems: how bad each is, what to do, what it means for users, and a command that shows more or helps.

The effect and the command are added where a headline is made, so they are the same for problems that nodes of an older
version report.
"""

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
    """In the texts `{subject}` is the node, datacenter or agent with the problem, quoted for a shell in `command`.
    `{own}` is this datacenter, `{cluster}` is `rocinante` with the endpoint of this node."""

    level: Level
    advice: str
    runbook: str
    effect: str
    command: str = ""
    alarm: str = ""
    """How the alarm of the node begins that raises this problem."""
    end: str = ""
    """The text of the event that it is over; "": "over: …"."""


_SERVED: Final = "Users are served."
_OTHER_NODES: Final = f"{_SERVED} Clients of {{subject}} use the other nodes."
_FAILING: Final = "Requests to {subject} fail; its clients have to use other nodes."
_OF_THERE: Final = f"{_SERVED} If {{subject}} fails now, its newest connections break."
_OF_HERE: Final = f"{_SERVED} If {{own}} fails now, its newest connections break."
_OF_AGENT: Final = f"{_SERVED} If that host fails now, its newest connections break."
_LATER: Final = f"{_SERVED} When nothing is left, new {{what}} are refused."
_NO_CHANGE: Final = f"{_SERVED} The last changes of the files have no effect yet."
_REFUSED: Final = "Nodes and clients refuse to connect to {subject}."
_REFUSED_LATER: Final = f"{_SERVED} After that, nodes and clients refuse to connect to {{subject}}."
_KEYS: Final = "delete keys, compact, or raise limits.keyBytes", "rocinantekeysnearlyfull"
_FLOWS: Final = (
    "raise flows.max or flows.maxBytes, shorten flows.timeouts, or delete flows",
    "rocinanteflowsnearlyfull",
)
_STICKS: Final = "clear a table that nobody needs, or let entries end sooner", "alarms"
_FILES: Final = "correct the file that it names and reload again; the node goes on with what it had", "alarms"
_RENEW: Final = "renew it: nodes take new files by themselves", "alarms"
_SET_TIME: Final = (
    "if the clocks of the nodes are right (chronyc tracking), run rocinante time set",
    "rocinanteclockoff",
)
_LOG: Final = "journalctl -u rocinante@{subject} -n 50"
_TOP: Final = "{cluster} top"
_LINKS: Final = "{cluster} link list"
_AGENTS: Final = "systemctl status 'rocinante-*'"

PROBLEMS: Final = {
    SILENT: Problem(
        WARN, "look at its process, its host, and the way to it", "rocinantenodedown",
        _SERVED, "systemctl status rocinante@{subject}", end="{subject} answers again"),
    NO_LEADER: Problem(
        BAD, "a majority of the nodes must run and reach each other: start what is down", "rocinantenoleader",
        "Clients cannot write, and read only what may be old.", "{cluster} status",
        end="{subject} knows a leader again"),
    "not-ready": Problem(
        WARN, "wait; if it stays so, look at its log", "rocinantenotready",
        _OTHER_NODES, _LOG, end="{subject} takes part in the cluster again"),
    STARTING: Problem(WARN, "wait: it is catching up with the leader", "rocinantenotready", _OTHER_NODES, _LOG),
    "untold": Problem(
        UNKNOWN, "look at its own page, its log and its disk", "",
        "Whether users are served by {subject} is not known.", _LOG),
    "disk-slow": Problem(
        WARN, "look for another user of that disk, or a failing one; if the node leads, hand leadership over",
        "rocinantediskslow", f"{_SERVED} If {{subject}} leads, all writes are slow.", _TOP),
    "processor-short": Problem(
        WARN, "look for other programs on that host, and whether it swaps", "rocinantedriverlate",
        f"{_SERVED} Requests to {{subject}} are slow.", _TOP),
    "behind": Problem(
        WARN, "look at its disk and its processor; after a restart, wait", "rocinantefollowerbehind",
        f"{_SERVED} Reads from {{subject}} wait, or are old.", _TOP),
    GROWN: Problem(
        WARN, "cut off or limit the clients that make them", "rocinantebackendgrown",
        "{subject} may become slow for its users.", "{cluster} flow list --backend {subject}"),

    "link-down": Problem(
        BAD, "look at the network between the datacenters, and whether that one runs", "rocinantelinkdown",
        _OF_THERE, _LINKS, end="flows of {subject} come again"),
    "link-behind": Problem(
        WARN, "wait while its whole table comes; else one of the two datacenters is overloaded", "rocinantelinkbehind",
        _OF_THERE, _LINKS),
    "link-unknown": Problem(
        UNKNOWN, "wait for a leader", "rocinantelinkdown",
        "Whether connections survive the loss of {subject} is not known.", _LINKS),
    "link-paused": Problem(
        WARN, "rocinante link resume {subject}, when it is time", "rocinantelinkdown",
        _OF_THERE, "{cluster} link resume {subject}"),
    "link-out-down": Problem(
        WARN, "ask a node of {subject} why", "rocinantelinkdown",
        _OF_HERE, _LINKS, end="{subject} gets our flows again"),
    "link-out-behind": Problem(
        WARN, "wait while the changes are transferred", "rocinantelinkbehind",
        _OF_HERE, _LINKS),
    "link-out-paused": Problem(
        WARN, "resume the link in {subject}", "rocinantelinkdown",
        _OF_HERE, _LINKS, end="the link from here is no longer paused in {subject}"),
    "link-out-ahead": Problem(
        WARN, "wait; the recovery needs a connection to {subject}", "rocinantelinkdown",
        f"{_SERVED} Some flows of {{own}} are missing or outdated here until then.", _LINKS,
        end="{subject} no longer has a newer copy of our flows"),
    "link-clock-skew": Problem(
        WARN, "check NTP on the nodes of both datacenters (chronyc tracking)", "rocinantelinkclockskew",
        f"{_SERVED} Flows can expire early or late, and the earlier of two concurrent writes can win.",
        "chronyc tracking", end="the clock skew to {subject} is within the limit again"),
    "link-diverged": Problem(
        WARN, "wait: the node repairs it by copying the table again", "rocinantelinkdiverged",
        f"{_SERVED} If {{subject}} fails now, some of its connections may break.", _LINKS,
        end="the copy of the flows of {subject} is repaired"),

    "agent-silent": Problem(
        BAD, "look at its process and its host", "agents",
        _OF_AGENT, _AGENTS, end="the agent {subject} reports again"),
    "agent-not-ready": Problem(
        WARN, "its log on that host says more", "agents",
        "That host's state is not synchronized, so its connections may break in a failover.", _AGENTS,
        end="the agent {subject} is ready again"),
    "agent-behind": Problem(
        WARN, "look at the cluster first", "agents",
        _OF_AGENT, _TOP),
    "agent-coverage": Problem(
        WARN, "the others do not have all of its flows yet: do not take it down now", "agents",
        f"{_SERVED} If that host fails now, its other connections break.", _AGENTS),

    "disk-stalled": Problem(
        BAD, "check the device of that directory; the node recovers when the sync completes", "rocinantediskstalled",
        _FAILING, "dmesg | tail; iostat -x 1 3", Alarm.DISK_STALLED, end="the disk of {subject} works again"),
    "stalled": Problem(
        BAD, "check its CPU, memory and disk; restart the node if it does not recover", "rocinantenodestalled",
        _FAILING, _LOG, Alarm.STALLED, end="{subject} makes progress again"),
    "not-serving": Problem(
        BAD, "check the other alarms, the node's lag and its network to the leader", "rocinantenodestalled",
        _FAILING, _TOP, Alarm.NOT_SERVING, end="{subject} serves requests again"),
    "disk-full": Problem(
        BAD, "make room on this host's disk, but delete nothing in a data directory", "a-full-disk",
        "Clients cannot write through {subject}; if it leads, through no node.", "df -h",
        Alarm.DISK_FULL),
    "log-conflict": Problem(
        BAD, "stop {subject}, move its data directory away and keep it, then start the node again", "a-conflicting-log",
        "Acknowledged writes may be missing in the cluster. Clients of {subject} use the other nodes.",
        "systemctl stop rocinante@{subject}", Alarm.LOG_CONFLICT),
    "no-snapshot": Problem(
        BAD, "give the node what the alarm names: room, inodes or file descriptors", "alarms",
        f"{_SERVED} The log grows until the disk of {{subject}} is full.", "df -h; df -i",
        Alarm.NO_SNAPSHOT),
    "keys-full": Problem(
        BAD, *_KEYS, "Clients cannot write new keys.", _TOP,
        Alarm.KEYS_FULL),
    "etcd-alarm": Problem(
        BAD, "run etcdctl alarm disarm when its cause is gone", "alarms", "Clients cannot write keys.",
        "etcdctl alarm list", Alarm.ETCD_ALARM),
    "flows-full": Problem(
        BAD, *_FLOWS, "Users are served, but their new connections break when a gateway or load balancer fails.",
        "{cluster} flow top", Alarm.FLOWS_FULL),
    "sticks-full": Problem(
        BAD, *_STICKS, "Users are served, but new ones may reach another server after a load balancer fails.",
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
        WARN, "raise the node's limit of open files, or find the client that opens so many connections",
        "rocinantefewfiledescriptors", "New clients of {subject} have to use the other nodes.",
        "ss -tn state established", Alarm.CONNECTIONS_FULL),
    "clock-off": Problem(
        WARN, "repair NTP on that host (chronyc tracking)", "rocinanteclockoff",
        f"{_SERVED} Times of {{subject}} are wrong.", "chronyc tracking",
        Alarm.CLOCK_OFF),
    "time-ahead": Problem(
        BAD, *_SET_TIME, "Flows with their writer's deadline expire too early, or on arrival.", "{cluster} time set",
        Alarm.TIME_AHEAD),
    "time-behind": Problem(
        WARN, *_SET_TIME, f"{_SERVED} Flows with their writer's deadline expire too late.", "{cluster} time set",
        Alarm.TIME_BEHIND),
    "catching-up": Problem(
        WARN, "wait; if it stays so, start the other nodes: it needs to hear from them", "a-lost-node",
        f"{_SERVED} {{subject}} does not vote yet.", "{cluster} status --watch",
        Alarm.CATCHING_UP),
    "configuration-refused": Problem(WARN, *_FILES, _NO_CHANGE, _LOG, Alarm.CONFIGURATION_REFUSED),
    "access-refused": Problem(WARN, *_FILES, _NO_CHANGE, _LOG, Alarm.ACCESS_REFUSED),
    "audit-refused": Problem(WARN, *_FILES, _NO_CHANGE, _LOG, Alarm.AUDIT_REFUSED),
    "certificate-refused": Problem(
        WARN, "replace the file that it names; the node looks every ten seconds", "alarms",
        _NO_CHANGE, _LOG, Alarm.CERTIFICATE_REFUSED),
    "certificate-disbelieved": Problem(
        BAD, "give this node a certificate for its address, of the authority that the others have", "alarms",
        _REFUSED, _LOG, Alarm.CERTIFICATE_UNTRUSTED),
    "certificate-ended": Problem(BAD, *_RENEW, _REFUSED, "", Alarm.CERTIFICATE_EXPIRED),
    "authority-ended": Problem(BAD, *_RENEW, _REFUSED, "", Alarm.AUTHORITY_EXPIRED),
    "certificate-ends": Problem(WARN, *_RENEW, _REFUSED_LATER, "", Alarm.CERTIFICATE_EXPIRING),
    "authority-ends": Problem(WARN, *_RENEW, _REFUSED_LATER, "", Alarm.AUTHORITY_EXPIRING),
    "alarm": Problem(
        WARN, "look at the log of that node", "alarms",
        "Whether users notice it is not known.", _LOG),
}  # fmt: skip
"""By the kind of a problem. `alarm` is any other alarm of a node."""
_ONE_LEFT: Final = f"{_SERVED} If one more node fails, nothing can be written."


def concern(kind: str, subject: str, text: str, **other: Any) -> Concern:
    """A problem of this kind. `other` has what differs from the usual."""
    known = PROBLEMS[kind]
    usual = {"level": known.level, "advice": known.advice.format(subject=subject), "runbook": known.runbook}
    return Concern(kind=kind, subject=subject, text=text, **(usual | other))


def alarm_concern(node: str, alarm: str, directory: str = "") -> Concern:
    """Makes a concern of an alarm's text. `node` is the name of the node that raises it, `directory` a place on its
    disk."""
    known = (kind for kind, each in PROBLEMS.items() if each.alarm and alarm.startswith(each.alarm))
    kind = next(known, "alarm")
    command = f"df -h {shlex.quote(directory)}" if directory and kind == "disk-full" else ""
    return concern(kind, node, f"{node}: {alarm}", command=command)


def end_of(concern: Concern) -> str:
    """The text of the event that a problem is over."""
    known = PROBLEMS.get(concern.kind)
    return (
        known.end.format(subject=concern.subject) if known and known.end else protocol_texts.ALARM_OVER + concern.text
    )


def explained(concerns: Iterable[Concern], status: NodeStatus) -> tuple[Concern, ...]:
    """Adds to each problem what it means for users, and a command."""
    cluster = f"rocinante -c {endpoint(status.address, status.port)}"
    return tuple(_explained(each, status, cluster) for each in concerns)


def _explained(concern: Concern, status: NodeStatus, cluster: str) -> Concern:
    known = PROBLEMS.get(concern.kind, PROBLEMS["alarm"])
    if concern.kind == NO_LEADER and concern.subject != status.cluster:
        known = known._replace(effect=_OTHER_NODES, command=_LOG)  # other nodes know a leader
    elif concern.kind == SILENT and concern.level is Level.BAD:
        known = known._replace(effect=_ONE_LEFT) if status.leader else PROBLEMS[NO_LEADER]
    effect = known.effect.format(subject=concern.subject, own=status.datacenter)
    command = known.command.format(subject=shlex.quote(concern.subject), cluster=cluster)
    return replace(concern, effect=concern.effect or effect, command=concern.command or command)
