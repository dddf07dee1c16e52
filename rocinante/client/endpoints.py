"""Endpoint parsing and node selection for the client. It prefers the leader, then the other nodes, and tries recently
failed nodes last.

The selector is thread-safe. It handles endpoints as strings and knows nothing about connections. An endpoint is
`HOST:PORT`, with an IPv6 address in brackets, or a base URL for REST. The seeds (the endpoints that the user
configured) are never dropped, because they may be the only ones that the client can reach."""

from __future__ import annotations

import os
import random
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from rocinante.client import bounds
from rocinante.errors import InvalidArgument

_VARIABLE: Final = "ROCINANTE_CLUSTER"
_THIS_HOSTS: Final = "127.0.0.1:35001,127.0.0.1:35002,127.0.0.1:35003"
"""The nodes of `rocinante dev` and of the example configuration. All three are listed because any of them may be
down."""
_OWN_HOST: Final = tuple(_THIS_HOSTS.split(","))


def parse_endpoint(text: str) -> str:
    """Validates `HOST:PORT` or `[IPv6]:PORT` and returns it without surrounding whitespace. Raises InvalidArgument for
    the field `cluster`."""
    endpoint = text.strip()
    host, separator, port = endpoint.rpartition(":")
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if not separator or not bare or "/" in endpoint or (":" in bare and bare == host):
        raise InvalidArgument("cluster", f"{text!r} is not HOST:PORT (an IPv6 address goes in brackets: [::1]:35001)")
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65536):
        raise InvalidArgument("cluster", f"{text!r}: the port must be a number from 1 to 65535")
    return endpoint


def parse_endpoints(endpoints: str | Iterable[str] | None) -> tuple[str, ...]:
    """Parses a list or a comma-separated string into a non-empty tuple of unique endpoints. None selects
    ROCINANTE_CLUSTER or, if that is not set, the three default local nodes."""
    if endpoints is None:
        endpoints = os.environ.get(_VARIABLE)
        if not endpoints:
            return _OWN_HOST
    texts = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
    found = tuple(dict.fromkeys(parse_endpoint(text) for text in texts if text.strip()))
    if not found:
        raise InvalidArgument("cluster", "no endpoint specified, expected HOST:PORT[,HOST:PORT]")
    if len(found) > bounds.CLIENT_ENDPOINTS_MAX:
        raise InvalidArgument("cluster", f"{len(found)} endpoints specified, the maximum is {bounds.CLIENT_ENDPOINTS_MAX}")
    return found


@dataclass(slots=True)
class _Health:
    """The consecutive failures of an endpoint and the end of its cooldown."""
    failures: int = 0
    rest_until_s: float = 0.0


class Router:
    """Tracks the endpoints of one cluster and their health, and selects the node for each attempt. `clock` returns
    monotonic seconds."""

    def __init__(self, seeds: Sequence[str], *, discover: bool, clock: Callable[[], float], rng: random.Random) -> None:
        self._lock = threading.Lock()
        self._seeds = tuple(seeds)
        self._found: tuple[str, ...] = ()
        self._health: dict[str, _Health] = {}
        self._leader = ""
        self._discover = discover
        self._discovery_due_s = 0.0
        self._clock = clock
        self._rng = rng
        self._absent: dict[str, BaseException] = {}
        """The last connection error of each endpoint."""
        self.at_absence: Callable[[Mapping[str, BaseException]], None] | None = None
        """Callback that receives the connection errors after each failure, once connecting has failed for every seed.
        It may raise an exception to abort the call."""

    @property
    def seeds(self) -> tuple[str, ...]:
        return self._seeds

    @property
    def why_these(self) -> str:
        """A suffix for error messages that explains the choice of nodes if the user configured none, otherwise ""."""
        return f"; {_VARIABLE} is not set, so the default local nodes were tried" if self._seeds is _OWN_HOST else ""

    @property
    def endpoints(self) -> tuple[str, ...]:
        """All known endpoints, with the seeds first."""
        with self._lock:
            return self._known()

    @property
    def leader(self) -> str:
        """The endpoint of the last known leader, or "" if the leader is unknown."""
        return self._leader

    def pick(self, tried: Collection[str] = ()) -> str | None:
        """Returns the best endpoint that is not in `tried`, or None if all have been tried."""
        leader = self._leader
        if leader and leader not in tried and leader not in self._health:
            return leader
        with self._lock:
            candidates = [endpoint for endpoint in self._known() if endpoint not in tried]
            if not candidates:
                return None
            now = self._clock()
            awake = [e for e in candidates if e not in self._health or self._health[e].rest_until_s <= now]
            if self._leader in awake:
                return self._leader
            if awake:
                return self._rng.choice(awake)
            return min(candidates, key=lambda e: self._health[e].rest_until_s)

    def worked(self, endpoint: str) -> None:
        """Records that a node responded, which ends its cooldown."""
        self.at_absence = None
        if endpoint in self._health:
            with self._lock:
                self._health.pop(endpoint, None)

    def failed(self, endpoint: str, absent: BaseException | None = None) -> None:
        """Records that a node did not respond: it is tried last during a cooldown, and a discovery is scheduled.
        `connect_error` is the cause if no connection could be established."""
        with self._lock:
            health = self._health.setdefault(endpoint, _Health())
            health.failures += 1
            rest_s = min(bounds.CLIENT_NODE_REST_S_MAX, bounds.CLIENT_NODE_REST_S * 2.0 ** min(health.failures - 1, 10))
            health.rest_until_s = self._clock() + rest_s
            if self._leader == endpoint:
                self._leader = ""
            self._discovery_due_s = min(self._discovery_due_s, self._clock() + bounds.CLIENT_NODE_REST_S)
            if absent is not None:
                self._absent[endpoint] = absent
        if (at_absence := self.at_absence) is not None and self._absent.keys() >= set(self._seeds):
            at_absence(self._absent)

    def saw_leader(self, endpoint: str) -> None:
        """Records the leader that a node reported. If discovery is disabled, the endpoint is used only if the user
        configured it."""
        if endpoint == self._leader:
            return
        with self._lock:
            known = endpoint in self._known()
            if not known and self._discover and endpoint and len(self._found) < bounds.CLIENT_ENDPOINTS_MAX:
                self._found = (*self._found, endpoint)
                known = True
            self._leader = endpoint if known else ""

    def discovery_due(self) -> bool:
        """Returns whether the member list should be refreshed now. Only one caller per interval gets True."""
        if not self._discover or self._clock() < self._discovery_due_s:
            return False
        with self._lock:
            if self._clock() < self._discovery_due_s:
                return False
            self._discovery_due_s = self._clock() + bounds.CLIENT_DISCOVERY_INTERVAL_S
            return True

    def discovered(self, endpoints: Iterable[str]) -> None:
        """Replaces the discovered endpoints with the member list that a node reported."""
        with self._lock:
            self._found = tuple(dict.fromkeys(endpoints))[: bounds.CLIENT_ENDPOINTS_MAX]
            known = set(self._known())
            self._health = {e: health for e, health in self._health.items() if e in known}
            if self._leader not in known:
                self._leader = ""

    def _known(self) -> tuple[str, ...]:
        return (*self._seeds, *(e for e in self._found if e not in self._seeds))
