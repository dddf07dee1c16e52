"""Connects a service's `BackendPool` to the cluster: applies the operator's states and the verdict, publishes this
host's report, and lets a request wait for the other observers."""

import asyncio
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Protocol

from rocinante.agents.services import constants
from rocinante.agents.services.cookie_scopes import CookieScopes
from rocinante.agents.services.leases import ClockReading, LeaseLedger
from rocinante.backends.connection_report import ConnectionReport
from rocinante.backends.pool import BackendPool, Decision
from rocinante.backends.readiness import Readiness, describe_proxy
from rocinante.backends.records import (
    AFFINITY_AGENT,
    BalancerIdentity,
    encode_confirmation,
    parse_address_keys,
)
from rocinante.backends.report import build_entries, compute_check_group, find_report_due_s
from rocinante.backends.settings import TCP_CHECK
from rocinante.backends.verdicts import CheckGroup
from rocinante.backends.view import ServiceView
from rocinante.client import Client
from rocinante.client.backends.follower import StatusFollower
from rocinante.client.backends.publisher import StatusPublisher
from rocinante.flows import Backend
from rocinante.formats.backends import BackendState


class KernelRules(Protocol):
    """The rules of a kernel balancer, which follow the pool with a delay. A proxy needs none, because it asks."""

    kind: str
    return_addresses: tuple[str, ...]
    used_return_addresses: tuple[str, ...]
    readiness: Readiness
    flow_counts: Mapping[Backend, tuple[int, int]]
    """Each backend's `BackendEntry.flows` and `carried_flows`."""
    idle_times: Mapping[Backend, float]
    """Each backend's `BackendEntry.idle_s`, if it is known."""

    def follow(self, pool: BackendPool, now_s: float, *, has_loaded_states: bool) -> None:
        """Notes that the pool may have changed."""

    @property
    def is_in_effect(self) -> bool:
        """Whether the kernel follows the pool's states, and has every backend that should get new flows."""

    def select_targeted(self, backends: Iterable[Backend]) -> set[Backend]:
        """Returns the backends to which the kernel may be sending new flows."""


class SharedStatus:
    """Runs on the event loop. `check` is called with the backends on which another observer has a new result, or
    that have been enabled, and `on_states` after the operator's states have changed."""

    def __init__(
        self,
        pool: BackendPool,
        connections: ConnectionReport,
        leases: LeaseLedger,
        identity: BalancerIdentity,
        check: Callable[[Sequence[Backend]], None],
        on_states: Callable[[], None],
        rules: KernelRules | None = None,
    ) -> None:
        self._rules = rules
        self.readiness = describe_proxy("the agent is starting")
        """That of a proxy."""
        self.has_cookie_fallback = False
        """Whether the proxy routes all requests by itself while the agent exits."""
        self._pool = pool
        self._connections = connections
        self._leases = leases
        self._identity = identity
        self._instance = identity.instance
        self.service_count = 0
        """The number of the agent's services, once all have started."""
        self.revision = 0
        """Increases when the pool may have changed, and for a proxy at least once a second."""
        self._check = check
        self._on_states = on_states
        self._client: Client | None = None
        self._workers: tuple[StatusFollower, StatusPublisher] | None = None
        self._view = ServiceView()
        self._confirmed_digest: int | None = None
        self._steady_state: object = None
        """What `_describe_steady_state` returned when the report was last published."""
        self.cookie_scopes = CookieScopes(pool.config.cookie)
        self._changed = asyncio.Event()

    def connect(self, client: Client) -> None:
        """Starts following the cluster, or switches to another client."""
        if client is not self._client:
            self.close(withdraws=False)
            loop = asyncio.get_running_loop()

            def notify_loop() -> None:
                with suppress(RuntimeError):  # the loop has been closed
                    loop.call_soon_threadsafe(self._apply_view)

            name = self._pool.config.name
            follower = StatusFollower(client._connection, name, self._instance, notify_loop)
            kind = self._rules.kind if self._rules else AFFINITY_AGENT
            publisher = StatusPublisher(client._connection, name, kind, self._identity)
            self._client = client
            self._workers = follower, publisher
            self._pool.record_disconnection()
            follower.start()

    def close(self, *, withdraws: bool = True, is_serving: bool = False) -> None:
        """Stops the threads. With `withdraws`, blocks briefly."""
        workers = self._workers
        self._workers = self._client = None
        if workers is not None:
            workers[0].close()
            delays_requests = is_serving and self._rules is None and not self.has_cookie_fallback
            wait_s = constants.WITHDRAW_WAIT_S if delays_requests else constants.IDLE_WITHDRAW_WAIT_S
            workers[1].close(wait_s, withdraws=withdraws, is_serving=is_serving)

    @property
    def denial(self) -> str:
        """The permission for which the states cannot be read or confirmed, or ""."""
        return (workers[0].denial or workers[1].denial) if (workers := self._workers) else ""

    @property
    def view(self) -> ServiceView:
        return self._view

    @property
    def idle_sessions(self) -> Mapping[Backend, int]:
        return parse_address_keys(self._view.verdict.idle_sessions)

    async def wait_loaded(self, timeout_s: float) -> None:
        await self._wait_until(lambda: self._view.is_loaded, time.monotonic() + timeout_s)

    async def _wait_until(self, condition: Callable[[], bool], deadline_s: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(deadline_s - time.monotonic()):
                while not condition():
                    await self._changed.wait()

    def _apply_view(self) -> None:
        if self._workers is None or not (view := self._workers[0].view).is_loaded:
            return
        previous = self._view
        self._view = view
        self.cookie_scopes.shared = view.verdict.cookie_scopes
        if view.states != previous.states or not previous.is_loaded:
            self._pool.apply_states(parse_address_keys(view.states))
            self._on_states()
            if self._find_group_to_rely_on(compute_check_group(self._pool)) is None:
                self._check(self._pool.list_unverified())
        self._check(self._pool.follow_verdict(view, self._instance))
        self.publish()

    def refresh(self) -> None:
        """Publishes the effects of time, checks and listings on the pool, unless there can be none."""
        if self._steady_state is None or self._describe_steady_state() != self._steady_state:
            self.publish()

    def _describe_steady_state(self) -> object:
        """Returns None unless this is a kernel balancer with a steady pool. A proxy's leases end with time."""
        pool = self._pool
        if self._rules is None or not pool.is_steady:
            return None
        members = [(backend, record.config) for backend, record in pool.records.items()]
        return pool.config, members, pool.ca_digest, self.service_count, self._workers

    def publish(self) -> None:
        """Updates this host's report from the pool, and wakes the requests that wait. Only a change is written."""
        self._steady_state = self._describe_steady_state()
        self.revision += 1
        self._changed.set()
        self._changed.clear()
        self.cookie_scopes.set_name(self._pool.config.cookie)
        if self._rules is not None:
            self._rules.follow(self._pool, time.monotonic(), has_loaded_states=self._view.is_loaded)
        if self._workers is None or not self._view.is_loaded:
            return
        config = self._pool.config
        group_id = compute_check_group(self._pool)
        group = self._find_group_to_rely_on(group_id)
        now_s = time.monotonic()
        entries = build_entries(self._pool, now_s, is_occasional=group is not None)
        backends = self._connections.list_active_backends()
        leased = self._leases.select_leased(backends, ClockReading(time.time(), now_s))
        if self._rules is not None:
            leased |= self._rules.select_targeted(backends)
        self._connections.add_counts(entries, now_s, leased)
        for backend, (flows, carried) in self._rules.flow_counts.items() if self._rules else ():
            if entry := entries.get(str(backend)):
                entries[str(backend)] = entry._replace(flows=flows, carried_flows=carried)
        is_verifying = group is None and bool(self._pool.list_unverified())
        is_in_effect = self._rules is None or self._rules.is_in_effect
        is_confirmed = self._pool.states.keys().isdisjoint(leased) and is_in_effect and not is_verifying
        digest = encode_confirmation(self._view.intents_digest, is_confirmed=is_confirmed)
        if is_confirmed and group is not None and digest != self._confirmed_digest and self._connections.lacks_a_count:
            return  # a large group confirms and counts in one write, after the state has reached all members
        self._confirmed_digest = digest
        has_drain = BackendState.DRAINING in self._view.states.values()
        has_drain |= any(entry.is_draining for entry in entries.values())
        self._workers[1].publish(
            entries,
            digest,
            disruptions=self._view.disruptions,
            check_timeout_s=(config.check or TCP_CHECK).timeout_s,
            check_group=group_id,
            skipped_repetitions=0 if group is None or has_drain else group.skipped_repetitions,
            has_failover=self._pool.uses_standbys,
            cookie_scopes=self.cookie_scopes.own,
            return_addresses=self._rules.return_addresses if self._rules else (),
            used_return_addresses=self._rules.used_return_addresses if self._rules else (),
            forget_after_s=config.forget_after_s,
            service_count=self.service_count if is_in_effect else 0,  # older rules may have other services
            due_s=find_report_due_s(self._pool, now_s),
            counts_connections=self._connections.is_required,
            problem=self._connections.problem,
            readiness=(self._rules or self).readiness,
            idle_times={str(key): value for key, value in self._rules.idle_times.items()} if self._rules else None,
            ttl_s=config.ttl_s if self._rules else 0.0,
        )

    def is_turn_to_check(self, round_number: int) -> bool:
        """Returns whether this host checks all its backends in a round."""
        if not self._view.verdict.groups:
            return True
        group = self._find_group_to_rely_on(compute_check_group(self._pool))
        return group is None or (round_number + self._instance) % group.spacing == 0

    def _find_group_to_rely_on(self, group_id: int) -> CheckGroup | None:
        """Returns this host's group if others are its checkers. Without the cluster, it cannot rely on them."""
        group = self._view.verdict.groups.get(group_id) if self._pool.is_connected else None
        return None if group is None or self._instance in group.checkers else group

    async def decide(self, backend: Backend) -> Decision:
        """Returns the pool's decision, after waiting for the other observers while they may still respond."""

        def decide_now() -> Decision:
            return self._pool.decide(backend, time.monotonic(), reaches_observers=self._reaches_observers)

        if decide_now() is Decision.UNDECIDED and (failure := self._pool.records[backend].failure):
            wait_s = self._view.verdict.response_wait_ms / 1000 + constants.VERDICT_MARGIN_S
            await self._wait_until(lambda: decide_now() is not Decision.UNDECIDED, failure.dead_since_s + wait_s)
        return decide_now()

    @property
    def _reaches_observers(self) -> bool:
        return self._workers is not None and self._pool.is_connected and not self._workers[1].problem
