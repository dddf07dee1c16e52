"""How large an access file may be, how long browsers stay logged in, and how much the audit log may hold back."""

from __future__ import annotations

from typing import Final

CALLERS_MAX: Final = 1_000
RIGHTS_PER_CALLER_MAX: Final = 100
TOKENS_PER_CALLER_MAX: Final = 8
"""A caller has one token, two while it is being changed, and room for some more."""
SHOWN_CHARACTERS_MAX: Final = 100
"""Characters of a key or of a datacenter's name that an error message shows."""
SESSION_S: Final = 3_600.0
"""A browser that sends no request for this long is logged out."""
SESSION_RENEWED_AFTER_S: Final = 300.0
SESSIONS_ENDED_MAX: Final = 100_000
"""Sessions that were logged out. Each is remembered until its cookie has expired."""
AUDIT_LINES_MAX: Final = 100_000
"""Lines that wait for the disk. More are dropped, and counted."""
AUDIT_CHARACTERS_MAX: Final = 1_000
"""Characters of the key or member that a line of the audit log shows."""
AUDIT_CLOSE_S: Final = 5.0
