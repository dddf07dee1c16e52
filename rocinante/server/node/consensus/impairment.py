"""Derives from a node's alarms whether it should be the leader (see `raft/handover.py`)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from rocinante.error_fragments import Alarm
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import Impairment
from rocinante.server.monitoring.alert_catalog import ALERT_DEFINITIONS
from rocinante.server.monitoring.health_reports import decode_report

_IMPAIRMENTS: Final = {
    Alarm.DISK_FULL: Impairment.NO_WRITES,
    Alarm.CERTIFICATE_EXPIRED: Impairment.NO_CLIENTS,
    Alarm.AUTHORITY_EXPIRED: Impairment.NO_CLIENTS,
    Alarm.CERTIFICATE_UNTRUSTED: Impairment.NO_CLIENTS,
}
"""Only problems of one host belong here. A full table is the same on every node, and overload or too many connections
would follow the leadership from node to node."""
_REPORTING_CLUSTER_VERSION: Final = 6
"""Nodes that support this cluster version report their impairment."""


def classify_alarms(alarms: Iterable[str]) -> Impairment:
    """Returns the most severe impairment that the alarm messages imply."""
    levels = (level for alarm in alarms for prefix, level in _IMPAIRMENTS.items() if alarm.startswith(prefix))
    return max(levels, default=Impairment.HEALTHY)


def read_peer_impairment(info: pb.NodeInfo) -> Impairment:
    """Returns a peer's impairment. For an older release, it is derived from the alerts in the peer's health report."""
    if info.rules >= _REPORTING_CLUSTER_VERSION:
        return Impairment(min(info.impairment, max(Impairment)))  # a later release may know more levels
    report = decode_report(info.report)
    alerts = report.alerts if report else ()
    return classify_alarms(ALERT_DEFINITIONS[alert.kind].alarm for alert in alerts if alert.kind in ALERT_DEFINITIONS)


def describe_impairment(impairment: Impairment) -> str:
    """Returns the predicate of a sentence about an impaired node."""
    return "is low on disk space" if impairment >= Impairment.NO_WRITES else "has an invalid certificate"
