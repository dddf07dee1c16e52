"""Fixed fragments of error and alarm messages, which clients and tools match against.

Released clients and agents, the web UI and the Ansible roles base decisions on these strings, so they are part of the
protocol and must not change. The rest of each message is for humans and may be reworded. Only this module matches them:
other code tests an error's `reason` or a field. `tests/compatibility/test_error_fragments.py` pins the values.

The errors that the state machine raises while it applies a well-formed command must not change either. Client sessions
store them, so their full text is part of the replicated state and of its digest. Errors about malformed input may be
reworded, because a node rejects such input before it proposes a command."""

import re
from enum import StrEnum
from typing import Final

from rocinante.coded_text import CodedText, get_code

# Prefixes of error messages

NOT_READY: Final = "not ready"
NO_LEADER: Final = "no leader"
"""If an error starts with `NOT_READY` or `NO_LEADER`, the request was not executed, even if the response names no
leader."""
ETCD_TIMED_OUT: Final = "etcdserver: request timed out"
"""The outcome of a write without a session is unknown, although the status is UNAVAILABLE."""
NO_SUCH_PATH: Final = "there is nothing at "
"""Error prefix for an unknown REST route, followed by the path. Distinguishes it from a missing key or flow."""
FLOW_QUOTA: Final = "the flow table is full"
"""Prefix of the RESOURCE_EXHAUSTED error for new flows. An affinity then sends only writes of existing flows."""
STICK_QUOTA: Final = ("table:", "batch:")
"""Prefixes of RESOURCE_EXHAUSTED errors caused by stick table limits rather than load. The HAProxy agent does not
retry."""

# Substrings of error messages

MESSAGE_TOO_LARGE: Final = "larger than max"
"""gRPC's wording for a message above the size limit. A client does not retry."""
ASKS_FOR_PAGES: Final = "page through"
"""The response would be too large. A client retries only with a smaller page."""
CACERT_OPTION: Final = "--cacert"
"""UNAUTHENTICATED because TLS is required. The CLI then omits its hint about tokens."""
ACCESS_EXPIRED: Final = "expired"
"""UNAUTHENTICATED because a known token has expired. The login page shows only such messages verbatim."""
ALREADY_VOTER: Final = "is a voter already"
"""A promotion has failed because the member votes already."""

# Parts of `not_ready_reason` in a node's status

STARTING: Final = "starting"
"""Prefix of the reason while a node is starting."""
GRPC_DISABLED: Final = "gRPC is switched off"
REMOVED: Final = "removed from the cluster"

# Prefixes of events

ALARM_OVER: Final = "over: "
"""Marks the end of an alarm. Events are stored on disk and exchanged between nodes."""


class Alarm(StrEnum):
    """The kinds of a node's alarms. The values are the prefixes of their messages."""

    DISK_STALLED = "the disk has stalled"
    STALLED = "the node has stalled"
    NOT_SERVING = "the node cannot serve requests"
    DISK_FULL = "the disk is nearly full"
    LOG_CONFLICT = "the committed log conflicts"
    NO_SNAPSHOT = "no snapshot can be written"
    ETCD_ALARM = "a client has activated etcd's alarm"
    KEYS_FULL = "no room for more keys"
    FLOWS_FULL = "no room for more flows"
    STICKS_FULL = "no room for more stick tables' entries"
    KEYS_NEARLY_FULL = "little room for more keys"
    FLOWS_NEARLY_FULL = "little room for more flows"
    STICKS_NEARLY_FULL = "little room for more stick tables' entries"
    CONNECTIONS_FULL = "no room for more connections"
    CLOCK_OFF = "the clock of this host is"
    TIME_AHEAD = "the cluster's time is ahead"
    TIME_BEHIND = "the cluster's time is behind"
    CATCHING_UP = "started without data"
    CONFIGURATION_REFUSED = "the configuration on the disk"
    ACCESS_REFUSED = "the access files on the disk"
    AUDIT_REFUSED = "the audit log on the disk"
    CERTIFICATE_REFUSED = "new certificates are not taken"
    CERTIFICATE_UNTRUSTED = "other nodes do not believe this one"
    CERTIFICATE_EXPIRED = "the certificate has ended"
    AUTHORITY_EXPIRED = "the authority has ended"
    CERTIFICATE_EXPIRING = "the certificate ends in"
    AUTHORITY_EXPIRING = "the authority ends in"

    @property
    def code(self) -> str:
        return self.name.lower().replace("_", "-")

    def describe(self, rest: str) -> CodedText:
        """Returns the message of this alarm, in which `rest` follows the prefix."""
        return CodedText(self.code, f"{self}{rest}")

    @classmethod
    def of(cls, message: str) -> Alarm | None:
        """Returns the alarm whose code a message has, or None."""
        return cls.__members__.get(get_code(message).upper().replace("-", "_"))


NODE_STARTING: Final = CodedText("starting", f"{STARTING}: replaying the log")
NODE_STOPPING: Final = CodedText("stopping", "the node is stopping")
NODE_DISABLED: Final = CodedText("disabled", GRPC_DISABLED)
NODE_REMOVED: Final = CodedText("removed", f"the node was {REMOVED}")
"""These four are the values of `not_ready_reason` that are not alarms."""


def infer_reason(code: str, message: str) -> str:
    """Returns the value of the `errors.Reason` for an error of which only the code and message are known, or "".

    The errors that client sessions store have no reason, nor do the rejections that a leader sends to its followers.
    A new error passes `reason` to its exception instead of adding a pattern here."""
    patterns = _REASON_PATTERNS.get(code, {})
    return next((reason for reason, pattern in patterns.items() if re.search(pattern, message)), "")


_REASON_PATTERNS: Final = {
    "UNAVAILABLE": {
        "NOT_READY": f"^{NOT_READY}",
        "NO_LEADER": f"^(there is currently )?{NO_LEADER}",
        "WRITE_TIMED_OUT": f"^{ETCD_TIMED_OUT}",
    },
    "RESOURCE_EXHAUSTED": {
        "FLOW_QUOTA": f"^{FLOW_QUOTA}",
        "KEY_QUOTA": "^etcdserver: mvcc: database space exceeded",
        # The fixed limits of the flow tables have the same prefix.
        "STICK_QUOTA": f"^({'|'.join(STICK_QUOTA)})(?!.* flows)",
        "DISK_FULL": f"^{Alarm.DISK_FULL}",
        "MESSAGE_TOO_LARGE": MESSAGE_TOO_LARGE,
        "RESPONSE_TOO_LARGE": ASKS_FOR_PAGES,
    },
    "UNAUTHENTICATED": {"TLS_REQUIRED": CACERT_OPTION, "ACCESS_EXPIRED": f"^access for .* {ACCESS_EXPIRED}"},
    "NOT_FOUND": {"UNKNOWN_ROUTE": f"^{NO_SUCH_PATH}"},
    "FAILED_PRECONDITION": {
        "ALREADY_VOTER": f"{ALREADY_VOTER}$",
        "TLS_REQUIRED": "^this port speaks TLS",
    },
}
