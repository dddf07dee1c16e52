"""Recognizes the responses that end a learned session. Performs no I/O, and reads no clock.

Ending a session by mistake logs its user out, while keeping one only delays a drain. When in doubt, it stays.

A client keeps one cookie of a name for each *scope*, which is its Path and Domain. Some applications delete the cookie
of a former scope in every response, and a request does not show the scope of its cookie. A deletion is therefore a
logout only if it covers every scope in which an agent has seen the service set the cookie. For example, after logins
with `Domain=example.com`, a deletion without a Domain ends no session."""

from typing import Final

from rocinante.backends.settings import ServiceConfig

_MCP_HEADER: Final = b"mcp-session-id"


def ends_by_delete(config: ServiceConfig) -> bool:
    """Returns whether a DELETE request ends a service's session. In any protocol but MCP, it deletes a resource."""
    return config.is_learned and not config.cookie and config.header == _MCP_HEADER


def is_accepted_delete(config: ServiceConfig, status: int | None) -> bool:
    """Returns whether the response to a DELETE request ends its session. A server refuses that with 405."""
    return status is not None and 200 <= status < 300 and ends_by_delete(config)
