"""Applies the plan of one service through HAProxy's agent checks, and tracks what that HAProxy has received.
Performs no I/O, and reads no clock.

| The backend is                        | Response   | With `weight` in `agent-send` |
| ------------------------------------- | ---------- | ----------------------------- |
| in service                            | `up`       | `up`                          |
| in service again                      | `ready up` | `100% up`                     |
| not a target, but keeps its sessions  | `drain up` | `0% up`                       |
| disabled                              | maint      | `down`                        |

`down` replaces `up` while the backend's sessions move. `ready` lifts `disabled` in haproxy.cfg, and `100%` undoes a
weight from the admin socket, so they only end a state that an agent has set. They are repeated, because a response can
be lost. `drain` lifts `disabled` too, which only the weights avoid."""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from rocinante.agents.haproxy import constants
from rocinante.backends.settings import RemoteProxy
from rocinante.backends.view import ServiceView
from rocinante.formats.backends import BackendPlan, BackendState

_STICK_SERVERS_MAX: Final = 4
"""Maximum number of names of one backend in a report. With more, its sessions count as unknown."""
_QUIET_S_MIN: Final = 1.0
_MISSED_CHECKS_MAX: Final = 3


class HaproxyServer(NamedTuple):
    """A `server` line in one HAProxy."""

    peer: str
    address: str
    stick_server: str
    is_local: bool = True
    """Whether that HAProxy is in the agent's network namespace."""
    uses_weight: bool = False
    is_guest: bool = False
    """Whether the backend belongs to another datacenter."""

    @property
    def table(self) -> str:
        return self.stick_server.rpartition("/")[0]

    @property
    def is_generated(self) -> bool:
        return self.table.startswith(constants.GENERATED_PREFIX)


@dataclass(slots=True)
class _Checks:
    """The checks of one server."""

    last_s: float
    may_have_state: bool | None = None
    """Whether HAProxy may have a state from this agent or its predecessor. None until a new server's first response."""
    is_seen: bool = False
    interval_s: float = 0.0
    """The longest time between two checks."""
    last_interval_s: float = math.inf
    sent_state: BackendState | None = None
    restored_s: float = math.inf
    """The time of the first response that ended a state."""

    def is_recent(self, now_s: float) -> bool:
        return now_s - self.last_s < max(constants.AGENT_CHECK_STALE_S, _MISSED_CHECKS_MAX * self.interval_s)


class CheckedServers:
    """The servers of one service about which HAProxy asks. `saved` is the result of the previous process's `export`.
    `make_plan` gets the servers that HAProxy still has."""

    def __init__(
        self,
        saved: Iterable[tuple[HaproxyServer, bool]],
        now_s: float,
        make_plan: Callable[[ServiceView, Collection[HaproxyServer]], BackendPlan],
    ) -> None:
        self._make_plan = make_plan
        self._now_s = now_s
        self._checks = {server: _Checks(now_s, may_have_state) for server, may_have_state in saved}
        self._has_seen_round = False
        self._planned: tuple[ServiceView, BackendPlan] | None = None
        self.needs_saving = False
        self.has_unsaved_drain = False
        """Whether the state must be saved before the response is sent, or the next process would not end the drain."""

    def __iter__(self) -> Iterator[HaproxyServer]:
        return iter(self._checks)

    def __len__(self) -> int:
        return len(self._checks)

    def __contains__(self, server: HaproxyServer) -> bool:
        return server in self._checks

    def export(self) -> list[tuple[HaproxyServer, bool]]:
        self.needs_saving = False
        self.has_unsaved_drain = False
        return [(key, item.may_have_state) for key, item in self._checks.items() if item.may_have_state is not None]

    def respond(self, server: HaproxyServer, view: ServiceView, now_s: float, wall_ms: int = 0) -> bytes:
        """Returns the response to a check, which is empty until the states are loaded. `wall_ms` is the Unix time."""
        checks = self._record_check(server, now_s)
        if not view.is_loaded:
            return b""
        if checks.may_have_state is None:  # a needless `100%` does little harm, but `ready` needs evidence
            is_recent = wall_ms - view.enabled_ms.get(server.address, -math.inf) < constants.AGENT_CHECK_MARKER_MS
            checks.may_have_state = server.uses_weight or is_recent
            self.needs_saving = True
        plan = self.get_plan(view)
        checks.sent_state = state = plan.out_of_service.get(server.address, BackendState.ENABLED)
        if state is BackendState.DISABLED:
            if server.uses_weight:
                return b"down\n"
            self._record_state(checks)
            return b"maint\n"
        is_ending = server.address in plan.ending
        health = b"down\n" if is_ending else b"up\n"
        if state is BackendState.DRAINING or not (is_ending or server.address in plan.targets):
            self._record_state(checks)
            return (b"0% " if server.uses_weight else b"drain ") + health
        if not checks.may_have_state:
            return health
        checks.restored_s = min(checks.restored_s, now_s)
        if now_s - checks.restored_s >= constants.AGENT_CHECK_REPEAT_S:
            checks.may_have_state = False
            self.needs_saving = True
        return (b"100% " if server.uses_weight else b"ready ") + health

    def _record_state(self, checks: _Checks) -> None:
        self.has_unsaved_drain |= not checks.may_have_state
        checks.may_have_state = True
        checks.restored_s = math.inf

    def _record_check(self, server: HaproxyServer, now_s: float) -> _Checks:
        checks = self._checks.get(server)
        if checks is None or not checks.is_recent(now_s):
            self.expire_plan(now_s)
        if checks is None:
            checks = self._checks[server] = _Checks(now_s)
        if checks.is_seen:
            checks.last_interval_s = now_s - checks.last_s
            checks.interval_s = max(checks.interval_s, checks.last_interval_s)
            self._has_seen_round = True
        checks.is_seen = True
        checks.last_s = now_s
        return checks

    def get_plan(self, view: ServiceView) -> BackendPlan:
        if self._planned is None or self._planned[0] is not view:
            recent = [server for server, checks in self._checks.items() if checks.is_recent(self._now_s)]
            self._planned = view, self._make_plan(view, recent)
        return self._planned[1]

    def expire_plan(self, now_s: float) -> None:
        """Call it when the results of checks or the time may have changed the plan."""
        self._planned, self._now_s = None, now_s

    @property
    def last_check_s(self) -> float:
        return max((checks.last_s for checks in self._checks.values()), default=-math.inf)

    @property
    def quiet_s(self) -> float:
        """The time without any check that shows that HAProxy no longer has the service."""
        interval_s = max((item.last_interval_s for item in self._checks.values()), default=math.inf)
        return constants.AGENT_CHECK_STALE_S if interval_s == math.inf else max(2 * interval_s, _QUIET_S_MIN)

    @property
    def remote_peer(self) -> str:
        """A HAProxy outside the agent's network namespace, or ""."""
        return min((server.peer for server in self._checks if not server.is_local), default="")

    def forget_idle(self, now_s: float) -> None:
        """Forgets the servers that HAProxy no longer checks."""
        oldest_s = now_s - constants.AGENT_CHECK_IDLE_S
        # The servers of a generated backend have one interval. After a stall of the agent, each is checked once before
        # any is checked twice, so the last check but one shows that the others were due.
        due_s: dict[tuple[str, str], float] = defaultdict(lambda: -math.inf)
        for server, checks in self._checks.items():
            if server.is_generated:
                previous_s = checks.last_s - checks.last_interval_s - constants.GENERATED_SERVER_IDLE_S
                due_s[server.peer, server.table] = max(due_s[server.peer, server.table], previous_s)
        for server, checks in list(self._checks.items()):
            if checks.last_s <= max(oldest_s, due_s[server.peer, server.table]):
                del self._checks[server]
                self.needs_saving = True
                self._planned = None

    def list_stick_servers(self, empty_tables: Container[str] = ()) -> dict[str, tuple[str, ...]]:
        """Returns HAProxy's names for each backend, as in `BackendEntry`. Omits those in tables that are known to be
        empty, because the nodes would take a table that they lack for one that is not shared."""
        names: dict[str, set[str]] = defaultdict(set)
        for server in self._checks:
            names[server.address] |= set() if server.table in empty_tables else {server.stick_server}
        return {
            key: tuple(sorted(items)) if len(items) <= _STICK_SERVERS_MAX else ("",) for key, items in names.items()
        }

    def has_sent_all(self, view: ServiceView) -> bool:
        """Returns whether HAProxy has received the current state of each server."""
        return view.is_loaded and not self._find_unsent(self.get_plan(view).out_of_service)

    def _find_unsent(self, states: Mapping[str, BackendState]) -> Container[str]:
        return {
            server.address
            for server, checks in self._checks.items()
            if checks.sent_state is not states.get(server.address, BackendState.ENABLED)
        }

    def select_countable(self, view: ServiceView, now_s: float) -> dict[str, BackendState]:
        """Returns the backends that certainly get no new sessions. A HAProxy that has stopped checking a server may
        have been reloaded, which ends a drain."""
        states = self.get_plan(view).out_of_service
        unsent = self._find_unsent(states)
        stale = {server.address for server, checks in self._checks.items() if not checks.is_recent(now_s)}
        return {address: state for address, state in states.items() if address not in unsent and address not in stale}

    def find_problem(self, now_s: float, remote_proxy: RemoteProxy = RemoteProxy.WAIT) -> str:
        """Returns why HAProxy's connections are unknown for all backends, or ""."""
        if self.remote_peer and remote_proxy is RemoteProxy.WAIT:
            return f"HAProxy at {self.remote_peer} is outside the agent's network namespace: see `--remote-proxy warn`"
        if not any(checks.is_recent(now_s) for checks in self._checks.values()):
            return "HAProxy has stopped sending agent checks"
        return "" if self._has_seen_round else "it has not yet seen HAProxy check every server"
