"""The scopes in which a service sets its cookie, which the agents share. `agents/affinity/logouts.py` has the rules."""

from typing import NamedTuple

from rocinante.backends.verdicts import COOKIE_SCOPES_MAX


class CookieChanges(NamedTuple):
    """What a response does to the cookies of one name. A scope is a hash of a cookie's Path and Domain."""

    value: bytes
    """The last value that the client keeps, or b""."""
    set_scopes: frozenset[int]
    deleted_scopes: frozenset[int]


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
