"""Limits of access control: the size of the access file, the lifetime of browser sessions, and the audit log's
queue."""

from typing import Final

CALLERS_MAX: Final = 1_000
PERMISSIONS_PER_CALLER_MAX: Final = 100
TOKENS_PER_CALLER_MAX: Final = 8
"""Maximum number of tokens per caller. A caller normally has one, or two during a rotation."""
QUOTED_CHARACTERS_MAX: Final = 100
"""Maximum number of characters of a key or datacenter name that an error message quotes."""
SESSION_TIMEOUT_S: Final = 3_600.0
"""Idle timeout of a browser session."""
SESSION_RENEW_AFTER_S: Final = 300.0
REVOKED_SESSIONS_MAX: Final = 10_000
"""Maximum number of browser sessions that one node logs out within `SESSION_TIMEOUT_S`."""
LOGOUT_LIFETIME_MS: Final = 2 * 1000 * int(SESSION_TIMEOUT_S)
"""Covers a cookie that a lagging node has renewed after the logout."""
AUDIT_LINES_MAX: Final = 100_000
"""Maximum number of audit records waiting to be written. Further records are dropped and counted."""
AUDIT_BACKLOG_LINES: Final = 20_000
"""Number of waiting audit records from which flow writes no longer share rounds, which slows them down."""
AUDIT_LOG_RECORD_LINES: Final = 128
"""Maximum number of audit records in one write to the node's log. They must fit into half of its queue."""
AUDIT_CHARACTERS_MAX: Final = 1_000
"""Maximum number of characters of the changed key or member in an audit record."""
AUDIT_CLOSE_TIMEOUT_S: Final = 5.0
