"""Lists only the proxy's connections to the backends, and not those of other programs such as a metrics scraper.

The proxy is whoever calls the agent. A connection belongs to another program if no caller has its user. The same holds
if no caller has its cgroup, while theirs still listen: a restarted proxy has a new cgroup, and may not have called yet.

**In doubt, a connection counts, and the report names its user.** That applies to all of them while no caller is known,
or one is `UNKNOWN_OWNER`. It also applies to those that are older than the agent's knowledge of its callers."""

import pwd
import socket
from collections.abc import Callable, Collection, Container, Mapping
from contextlib import suppress
from functools import cache, lru_cache
from typing import Any, Final

from rocinante.agents.socket_table import (
    Connections,
    ConnectionsByOwner,
    KernelSocketTable,
    Owner,
    find_peer_owner,
    list_cookies,
    list_listening_owners,
)
from rocinante.flows import Backend

UNKNOWN_OWNER: Final = -1, 0
"""A caller that cannot be identified, or that may call on behalf of another program."""
_FORMER_CGROUP: Final = -1
_OWNERS_CHARACTERS_MAX: Final = 32
_SAVED_COOKIES_MAX: Final = 1000


class ProxySocketTable(KernelSocketTable):
    """The event loop adds to `callers`, and the scans run in other threads."""

    def __init__(self) -> None:
        self.callers: set[Owner | None] = set()
        """None is a caller that had already closed its connection."""
        self._inherited: set[int] = set()
        """The connections that are older than `callers`."""
        self._doubts: dict[tuple[Backend, int], dict[int, int]] = {}
        """The user of each connection that counts in doubt, by backend and protocol."""

    def restore(self, saved: Mapping[str, Any] | None, instance: int) -> None:
        """Continues from the previous process's `export`, if any. Blocks."""
        if saved is None:
            for protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP):
                with suppress(OSError):  # the scans then fail too
                    self._inherited |= list_cookies(protocol)
        elif saved["instance"] == instance:
            self.callers.update((user, cgroup) for user, cgroup in saved["callers"])
            self._inherited = set(saved["inherited"])
        else:  # a reboot reuses the IDs of cgroups and sockets
            self.callers.update((user, _FORMER_CGROUP) for user, _ in saved["callers"])

    def export(self, instance: int) -> dict[str, Any] | None:
        """Returns the state for JSON, or None if the next process must doubt all connections that it finds."""
        callers = sorted(filter(None, self.callers))
        if not callers or UNKNOWN_OWNER in callers or sum(map(len, self._doubts.values())) > _SAVED_COOKIES_MAX:
            return None
        inherited = sorted(cookie for doubts in self._doubts.values() for cookie in doubts)
        return {"instance": instance, "callers": callers, "inherited": inherited}

    def describe_owners(self, backend: Backend) -> str:
        """Returns the users whose connections to a backend counted in doubt in the last scan."""
        doubts = (self._doubts.get((backend, protocol), {}) for protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP))
        users = set[int]().union(*(item.values() for item in doubts))
        return ", ".join(map(_find_user_name, sorted(users)))[:_OWNERS_CHARACTERS_MAX]

    def _select_connections(
        self, found: Mapping[Backend, ConnectionsByOwner], protocol: int
    ) -> Mapping[Backend, Connections]:
        callers = set(filter(None, self.callers.copy()))
        list_listening = cache(lambda: {cgroup for _, cgroup in list_listening_owners()})
        selected: dict[Backend, dict[int, int]] = {}
        doubts = {key: users for key, users in self._doubts.items() if key[0] not in found or key[1] != protocol}
        for backend, by_owner in found.items():
            selected[backend] = {}
            for owner, connections in by_owner.items():
                counted = connections
                if is_other_program(owner, callers, list_listening):
                    counted = {cookie: connections[cookie] for cookie in connections.keys() & self._inherited}
                selected[backend] |= counted
                if counted and callers.isdisjoint((owner, (owner[0], 0))):
                    doubts.setdefault((backend, protocol), {}).update(dict.fromkeys(counted, owner[0]))
                    _find_user_name(owner[0])  # fills the cache, because a directory service can block
        self._doubts = doubts
        return selected


def is_other_program(owner: Owner, callers: Collection[Owner], list_listening: Callable[[], Container[int]]) -> bool:
    """Returns whether the owner of a socket is known not to be the proxy."""
    if not callers or UNKNOWN_OWNER in callers or owner in callers:
        return False
    cgroups = [cgroup for user, cgroup in callers if user == owner[0]]
    return not cgroups or (0 not in cgroups and max(cgroups) in list_listening())


def identify_caller(connection: socket.socket) -> Owner | None:
    """Returns the member of `callers` for an accepted connection from this network namespace."""
    try:
        return find_peer_owner(connection)
    except OSError:
        return UNKNOWN_OWNER


@lru_cache(maxsize=256)
def _find_user_name(user: int) -> str:
    with suppress(KeyError):
        return pwd.getpwuid(user).pw_name.encode("ascii", "replace").decode()
    return f"UID {user}"
