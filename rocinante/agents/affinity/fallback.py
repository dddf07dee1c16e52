"""Keeps drains from overlooking the users of a proxy that serves without its agent.

The generated files have a fallback for an issued cookie, and say so in the query of their requests. nginx also names a
TCP listener of its own there, which shows later whether it still runs."""

import math
import socket
from collections.abc import Callable, Collection
from contextlib import suppress
from ipaddress import ip_address

from rocinante.agents.affinity import constants
from rocinante.agents.socket_table import Owner, list_listening_owners
from rocinante.backends.pool import BackendPool
from rocinante.backends.settings import Protocol
from rocinante.identity import split_endpoint


class ProxyFallback:
    """What one service knows of its proxy's fallback. `save` stores `listener` for the next process."""

    def __init__(
        self, pool: BackendPool, listener: bytes | None = None, save: Callable[[bytes], None] = lambda _: None
    ) -> None:
        self._pool = pool
        self._listener = listener
        """None if the proxy has no fallback, and empty if it names no listener."""
        self._save = save
        self._ran_s = self._unseen_until_s = -math.inf

    @property
    def exists(self) -> bool:
        return self._listener is not None

    @property
    def routes_cookies(self) -> bool:
        return self.exists and self._pool.config.is_issued

    def record_request(self, listener: bytes) -> None:
        if self._listener is None and self._pool.config.is_issued:
            # Users may have logged in during a handover. A new host must not prolong the drains that have begun.
            for backend in self._pool.records.keys() - self._pool.states.keys():
                self._pool.await_session(backend, self._ran_s + self._pool.config.ttl_s)
        if listener != self._listener and self._listener != b"":
            self._listener = listener if self._listener is None else b""  # several proxies share the agent
            self._save(self._listener)

    def advance(self, now_s: float) -> None:
        """Makes drains wait for one TTL after a start or a stall, in which users may have logged in. A short stall
        affects no backend that was already drained, or a busy host would never finish a drain."""
        if self._listener is None:
            self._ran_s = now_s
            return
        pool = self._pool
        stall_s, self._ran_s = now_s - self._ran_s, now_s
        if stall_s < constants.FALLBACK_WAIT_MS / 1000:
            return
        until_s = now_s + pool.config.ttl_s
        if is_long := stall_s >= pool.config.ttl_s / 4:
            self._unseen_until_s = until_s
        for backend in pool.records.keys() - (() if is_long else pool.states):
            pool.await_session(backend, until_s)

    def may_have_served(self, now_s: float) -> bool:
        """Returns whether a session may have expired although its user is active."""
        return now_s < self._unseen_until_s

    def may_be_serving(self, callers: Collection[Owner | None]) -> bool:
        """Returns whether the proxy has a fallback, and is not known to have gone. May block briefly."""
        if self._listener is None:
            return False
        with suppress(OSError, ValueError):
            if self._listener:
                return not _is_refused(self._listener.decode())
            owners = set(filter(None, callers))
            users, cgroups = {user for user, _ in owners}, {cgroup for _, cgroup in owners}
            if max(cgroups) > 0 and 0 not in cgroups and self._pool.config.protocol is not Protocol.UDP:
                return any(user in users - {0} or cgroup in cgroups for user, cgroup in list_listening_owners())
        return True


def _is_refused(listener: str) -> bool:
    host, port = split_endpoint(listener)
    if ip_address(host).is_loopback:
        try:
            socket.create_connection((host, port), constants.FALLBACK_WAIT_MS / 1000).close()
        except ConnectionRefusedError:
            return True
    return False
