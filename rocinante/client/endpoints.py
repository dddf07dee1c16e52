"""Endpoint parsing and node selection for the client. It prefers the leader, then the other nodes, and tries recently
failed nodes last.

The selector is thread-safe. It handles endpoints as strings and knows nothing about connections. An endpoint is
`HOST:PORT`, with an IPv6 address in brackets, or a base URL for REST. The seeds (the endpoints that the user
configured) are never dropped, because they may be the only ones that the client can reach."""

import os
import random
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Final

from rocinante.client import constants
from rocinante.errors import InvalidArgument
from rocinante.identity import split_endpoint

_CLUSTER_ENV_VAR: Final = "ROCINANTE_CLUSTER"
_DEFAULT_CLUSTER: Final = "127.0.0.1:35001,127.0.0.1:35002,127.0.0.1:35003"
"""The nodes of `rocinante dev` and of the example configuration. All three are listed because any of them may be
down."""
_DEFAULT_ENDPOINTS: Final = tuple(_DEFAULT_CLUSTER.split(","))


def parse_endpoint(text: str) -> str:
    """Validates `HOST:PORT` or `[IPv6]:PORT` and returns it without surrounding whitespace. Raises InvalidArgument for
    the field `cluster`."""
    endpoint = text.strip()
    try:
        split_endpoint(endpoint)
    except ValueError as error:
        raise InvalidArgument("cluster", str(error)) from None
    return endpoint


def parse_endpoints(endpoints: str | Iterable[str] | None) -> tuple[str, ...]:
    """Parses a list or a comma-separated string into a non-empty tuple of unique endpoints. None selects
    ROCINANTE_CLUSTER or, if that is not set, the three default local nodes."""
    if endpoints is None:
        endpoints = os.environ.get(_CLUSTER_ENV_VAR)
        if not endpoints:
            return _DEFAULT_ENDPOINTS
    texts = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints)
    parsed = tuple(dict.fromkeys(parse_endpoint(text) for text in texts if text.strip()))
    if not parsed:
        raise InvalidArgument("cluster", "no endpoint specified, expected HOST:PORT[,HOST:PORT]")
    if len(parsed) > constants.CLIENT_ENDPOINTS_MAX:
        raise InvalidArgument(
            "cluster", f"{len(parsed)} endpoints specified, the maximum is {constants.CLIENT_ENDPOINTS_MAX}"
        )
    return parsed


class _EndpointHealth:
    """The number of consecutive failures of an endpoint, and the time until which other endpoints are preferred to
    it."""

    def __init__(self) -> None:
        self.failures = 0
        self.cooldown_until_s = 0.0
        self.is_certain = False
        """Whether any of the failures had the full connect timeout."""


class EndpointSelector:
    """Tracks the endpoints of one cluster and their health, and selects the node for each attempt. `clock` returns
    monotonic seconds."""

    def __init__(self, seeds: Sequence[str], *, discover: bool, clock: Callable[[], float], rng: random.Random) -> None:
        self._lock = threading.Lock()
        self._seeds = tuple(seeds)
        self._discovered: tuple[str, ...] = ()
        self.members: tuple[str, ...] = ()
        """The last member list that a node has reported."""
        self._fallbacks: tuple[str, ...] = ()
        self._health: dict[str, _EndpointHealth] = {}
        self._leader = ""
        self._discover = discover
        self._discovery_due_s = 0.0
        self._has_tried_discovery = False
        self._clock = clock
        self._rng = rng
        self.first_contact = rng.choice(self._seeds) if len(self._seeds) > 1 else ""
        """The seed that all threads try first, until a node has responded or failed. Empty if there is no choice."""
        self._connect_errors: dict[str, BaseException] = {}
        """The last connection error of each endpoint."""
        self.on_seeds_unreachable: Callable[[Mapping[str, BaseException]], None] | None = None
        """Callback that receives the connection errors after each failure, once connecting has failed for every seed.
        It may raise an exception to abort the call."""

    @property
    def seeds(self) -> tuple[str, ...]:
        """The endpoints that the client was configured with, as opposed to discovered ones."""
        return self._seeds

    @property
    def default_endpoints_hint(self) -> str:
        """A suffix for error messages that explains the choice of nodes if the user configured none, otherwise ""."""
        return (
            f"; {_CLUSTER_ENV_VAR} is not set, so the default local nodes were tried"
            if self._seeds is _DEFAULT_ENDPOINTS
            else ""
        )

    @property
    def endpoints(self) -> tuple[str, ...]:
        """All known node endpoints, with the configured ones first."""
        with self._lock:
            return self._known_endpoints()

    @property
    def leader(self) -> str:
        """The endpoint of the last known leader, or "" if the leader is unknown."""
        return self._leader

    def pick_endpoint(self, tried: Collection[str] = ()) -> str | None:
        """Returns the best endpoint that is not in `tried`, or None if all have been tried."""
        leader = self._leader
        if leader and leader not in tried and leader not in self._health:
            return leader
        with self._lock:
            candidates = [endpoint for endpoint in self._known_endpoints() if endpoint not in tried]
            if not candidates:
                return None
            healthy = list(filter(self._is_healthy, candidates))
            if self._leader in healthy:
                return self._leader
            if self.first_contact in healthy:
                return self.first_contact
            if healthy:
                # A node whose cooldown has merely run out may still be down, which costs a connect timeout.
                return self._rng.choice([endpoint for endpoint in healthy if endpoint not in self._health] or healthy)
            return min(candidates, key=lambda e: self._health[e].cooldown_until_s)

    def pick_follower(self, tried: Collection[str] = ()) -> str | None:
        """Returns a random healthy member other than the leader, or else the result of `pick_endpoint`."""
        with self._lock:
            followers = [
                endpoint for endpoint in self.list_followers() if endpoint not in tried and self._is_healthy(endpoint)
            ]
            if followers:
                return self._rng.choice(followers)
        return self.pick_endpoint(tried)

    def list_followers(self) -> list[str]:
        """Returns the members other than the leader, or the seeds while no member is known."""
        # A seed may be another name for the leader.
        members = self._discovered if self._discover and self._discovered else self._seeds
        return [endpoint for endpoint in members if endpoint != self._leader]

    def list_failed_last(self) -> list[str]:
        """Returns all known endpoints, ending with those whose last attempt has failed."""
        return sorted(self.endpoints, key=lambda endpoint: endpoint in self._health)

    def is_down(self, endpoint: str) -> bool:
        """Returns whether a node is in its cooldown after a failure that was certain."""
        health = self._health.get(endpoint)
        return health is not None and health.is_certain and self._clock() < health.cooldown_until_s

    def _is_healthy(self, endpoint: str) -> bool:
        return endpoint not in self._health or self._health[endpoint].cooldown_until_s <= self._clock()

    def record_success(self, endpoint: str) -> None:
        """Records that a node responded, which ends its cooldown."""
        self.on_seeds_unreachable = None
        self.first_contact = ""
        if endpoint in self._health:
            with self._lock:
                self._health.pop(endpoint, None)

    def record_failure(
        self, endpoint: str, connect_error: BaseException | None = None, *, is_certain: bool = True
    ) -> None:
        """Records that a node did not respond: it is tried last during a cooldown, and a discovery is scheduled.
        `connect_error` is the cause if no connection could be established.

        A failure within the short timeout of a first connection is not certain, because a garbage collection in this
        process can cause it. Requests then prefer other nodes, but new streams still try this one."""
        with self._lock:
            self.first_contact = ""
            health = self._health.setdefault(endpoint, _EndpointHealth())
            health.failures += 1
            health.is_certain |= is_certain
            cooldown_s = min(
                constants.CLIENT_NODE_COOLDOWN_S_MAX,
                constants.CLIENT_NODE_COOLDOWN_S * 2.0 ** min(health.failures - 1, 10),
            )
            health.cooldown_until_s = self._clock() + cooldown_s
            if self._leader == endpoint:
                self._leader = ""
            self._discovery_due_s = min(self._discovery_due_s, self._clock() + constants.CLIENT_NODE_COOLDOWN_S)
            if connect_error is not None:
                self._connect_errors[endpoint] = connect_error
            if self._fallbacks and self._health.keys() >= set(self._known_endpoints()):
                self._discovered = tuple(dict.fromkeys((*self._fallbacks, *self._discovered)))
                self._fallbacks = ()
        if (on_seeds_unreachable := self.on_seeds_unreachable) is not None and self._connect_errors.keys() >= set(
            self._seeds
        ):
            on_seeds_unreachable(self._connect_errors)

    def set_fallback_endpoints(self, endpoints: Iterable[str]) -> None:
        """Sets the members that an earlier client has discovered. They are used if all known nodes fail before one of
        them has reported the members."""
        if self._discover:
            self._fallbacks = tuple(endpoints)

    def record_leader(self, endpoint: str) -> None:
        """Records the leader that a node reported. If discovery is disabled, the endpoint is used only if the user
        configured it."""
        if endpoint == self._leader:
            return
        with self._lock:
            is_known = endpoint in self._known_endpoints()
            if not is_known and self._discover and endpoint and len(self._discovered) < constants.CLIENT_ENDPOINTS_MAX:
                self._discovered = (*self._discovered, endpoint)
                is_known = True
            self._leader = endpoint if is_known else ""

    @property
    def awaits_first_discovery(self) -> bool:
        """Whether discovery is enabled and no attempt at it has ended yet."""
        return self._discover and not self._has_tried_discovery

    def end_discovery(self) -> None:
        """Records that a discovery has succeeded or failed."""
        self._has_tried_discovery = True

    def is_discovery_due(self, within_s: float = 0.0) -> bool:
        return self._discover and self._clock() + within_s >= self._discovery_due_s

    def claim_discovery(self, within_s: float = 0.0) -> bool:
        """Returns whether the member list should be refreshed now, or within `within_s`. Only one caller per interval
        gets True."""
        if not self.is_discovery_due(within_s):
            return False
        with self._lock:
            if not self.is_discovery_due(within_s):
                return False
            self._discovery_due_s = self._clock() + constants.CLIENT_DISCOVERY_INTERVAL_S
            return True

    def set_discovered_endpoints(self, endpoints: Iterable[str]) -> None:
        """Replaces the discovered endpoints with the member list that a node reported."""
        with self._lock:
            self._discovered = self.members = tuple(dict.fromkeys(endpoints))[: constants.CLIENT_ENDPOINTS_MAX]
            self._fallbacks = ()
            known = set(self._known_endpoints())
            self._health = {e: health for e, health in self._health.items() if e in known}
            if self._leader not in known:
                self._leader = ""

    def _known_endpoints(self) -> tuple[str, ...]:
        return (*self._seeds, *(e for e in self._discovered if e not in self._seeds))
