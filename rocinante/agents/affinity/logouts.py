"""Recognizes the responses that end a learned session. Performs no I/O, and reads no clock.

Ending a session by mistake logs its user out, while keeping one only delays a drain. When in doubt, it stays.

A client keeps one cookie of a name for each *scope*, which is its Path and Domain. Some applications delete the cookie
of a former scope in every response, and a request does not show the scope of its cookie. A deletion is therefore a
logout only if it covers every scope in which an agent has seen the service set the cookie. For example, after logins
with `Domain=example.com`, a deletion without a Domain ends no session."""

from __future__ import annotations

from typing import Final

from rocinante.agents.affinity.config import ServiceConfig
from rocinante.agents.affinity.cookies import CookieChanges
from rocinante.formats.backend_verdicts import COOKIE_SCOPES_MAX

_MCP_HEADER: Final = b"mcp-session-id"


class CookieScopes:
    """The scopes of one service's cookie."""

    def __init__(self, name: bytes) -> None:
        self._name = name
        self.own: tuple[int, ...] = ()
        """Those that this process has seen."""
        self.shared: frozenset[int] = frozenset()
        """Those that any agent reports."""

    def set_name(self, name: bytes) -> None:
        """Forgets the scopes if a reload has chosen another cookie."""
        if name != self._name:
            self._name = name
            self.own = ()

    def record(self, changes: CookieChanges) -> bool:
        """Notes the scopes in which a response sets the cookie, and returns whether `own` has changed."""
        previous = self.own
        self.own = tuple(sorted(changes.set_scopes.union(previous))[:COOKIE_SCOPES_MAX])
        return self.own != previous

    def is_logout(self, changes: CookieChanges) -> bool:
        """Returns whether a response leaves the client without the cookie. One that also sets it renews a login, whose
        requests in progress still carry the old key."""
        known = self.shared.union(self.own, changes.set_scopes)
        return 0 < len(known) < COOKIE_SCOPES_MAX and known <= changes.deleted_scopes


def ends_by_delete(config: ServiceConfig) -> bool:
    """Returns whether a DELETE request ends a service's session. In any protocol but MCP, it deletes a resource."""
    return config.is_learned and not config.cookie and config.header == _MCP_HEADER


def is_accepted_delete(config: ServiceConfig, status: int | None) -> bool:
    """Returns whether the response to a DELETE request ends its session. A server refuses that with 405."""
    return status is not None and 200 <= status < 300 and ends_by_delete(config)
