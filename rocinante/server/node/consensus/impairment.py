"""Derives from a node's alarms whether it should be the leader (see `raft/handover.py`)."""

from collections.abc import Iterable
from typing import Final

from rocinante.error_fragments import Alarm
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import Impairment

_IMPAIRMENTS: Final = {
    Alarm.DISK_FULL: Impairment.NO_WRITES,
    Alarm.CERTIFICATE_EXPIRED: Impairment.NO_CLIENTS,
    Alarm.AUTHORITY_EXPIRED: Impairment.NO_CLIENTS,
    Alarm.CERTIFICATE_UNTRUSTED: Impairment.NO_CLIENTS,
}
"""Only problems of one host belong here. A full table is the same on every node, and overload or too many connections
would follow the leadership from node to node."""


def classify_alarms(alarms: Iterable[str]) -> Impairment:
    """Returns the most severe impairment that the alarm messages imply."""
    levels = (_IMPAIRMENTS[kind] for kind in map(Alarm.of, alarms) if kind in _IMPAIRMENTS)
    return max(levels, default=Impairment.HEALTHY)


def read_peer_impairment(info: pb.NodeInfo) -> Impairment:
    """Returns the impairment that a peer reports. A later release may know more levels."""
    return Impairment(min(info.impairment, max(Impairment)))


def describe_impairment(impairment: Impairment) -> str:
    """Returns the predicate of a sentence about an impaired node."""
    return "is low on disk space" if impairment >= Impairment.NO_WRITES else "has an invalid certificate"
