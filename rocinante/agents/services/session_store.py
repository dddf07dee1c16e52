"""Gives the event loop access to the affinity of one service, and replaces the affinity when its settings change.

Calls that can wait for the cluster run in greenlets, which suspend only their own request, for up to `wait_s` each."""

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from rocinante.agents.services import constants
from rocinante.agents.services.saved_state import ServiceState
from rocinante.backends.records import parse_backend_address
from rocinante.client import Client
from rocinante.client.affinity.agent_affinity import AgentAffinity
from rocinante.client.affinity.stored import StoredAssignment
from rocinante.client.aio.bridge import run_in_greenlet
from rocinante.client.backends.session_counts import fetch_session_counts
from rocinante.errors import RocinanteError, Unavailable
from rocinante.flows import Backend, FlowError, FlowTuple, service_address
from rocinante.flows.key import unpack_key
from rocinante.flows.session import is_status_key
from rocinante.formats.backends import SessionCounts

AFFINITY_COUNTERS: Final = ("claims", "reassignments", "releases", "renewals", "fallbacks", "conflicts")


class AffinitySettings(NamedTuple):
    """The settings that an affinity cannot change."""

    client: Client
    ttl_s: float
    has_mirror: bool
    status_instance: int
    program: str = ""


class SessionStore:
    """The stored sessions and listings of one service. `get_problem` returns a problem for the affinity's reports."""

    def __init__(
        self, name: str, settings: AffinitySettings, state: ServiceState, wait_s: float, get_problem: Callable[[], str]
    ) -> None:
        self._name = name
        self._state = state
        self._wait_s = wait_s
        self._get_problem = get_problem
        self._settings = settings
        self.affinity = self._open_affinity(settings, state if state.is_enabled else None)
        self._successor: AgentAffinity | None = None
        self._newest_settings = settings
        self._handover_deadline_s = math.inf
        self._retired_counts = Counter[str]()
        self._next_read_s = 0.0
        self._next_pruning_s = 0.0
        self._pruning: asyncio.Task[None] | None = None
        self._startup_ended = asyncio.Event()

    @property
    def client(self) -> Client:
        return self._settings.client

    @property
    def ttl_s(self) -> float:
        return self._settings.ttl_s

    def count_operations(self) -> Counter[str]:
        stats = self.affinity.stats
        return self._retired_counts + Counter({name: getattr(stats, name) for name in AFFINITY_COUNTERS})

    async def find_known(self, flow: FlowTuple) -> Backend | None:
        """Returns the backend of a session that is in use, mirrored or saved on this host, or None."""
        if (backend := self.affinity.get(flow)) is not None:
            return backend
        if self.affinity.is_mirroring:
            return self.affinity.peek(flow)
        return await run_in_greenlet(self.affinity.recall, flow)

    async def find(self, flow: FlowTuple) -> Backend | None:
        """Returns a session's backend, or None. Raises Unavailable if only the cluster could tell."""
        if not self.affinity.is_mirroring:
            return await self.find_known(flow) or await self._fetch_session(flow)
        if (backend := self.affinity.get(flow)) is not None:
            return backend
        try:
            (stored,) = await self._read([flow])
        except Unavailable:
            if self.affinity.peek(flow) is None:
                await self._startup_ended.wait()  # the session may have begun while the agent was down
            if (saved := self.affinity.peek(flow)) is None:
                raise
            return saved
        return None if stored is None else stored.backend

    async def _fetch_session(self, flow: FlowTuple) -> Backend | None:
        """Reads a session for a service without a mirror, and keeps it in memory. Raises Unavailable."""
        try:
            (stored,) = await self._read([flow])
        except Unavailable:
            if not self.is_loading:
                raise
            await self._startup_ended.wait()
            (stored,) = await self._read([flow])
        return None if stored is None else await run_in_greenlet(self.affinity.adopt, stored)

    async def find_without_use(self, flow: FlowTuple) -> Backend | None:
        """Returns the backend of a flow without keeping it alive. Raises Unavailable."""
        if self.affinity.is_mirroring and (backend := self.affinity.peek(flow)) is not None:
            return backend
        (stored,) = await self._read([flow])
        return None if stored is None else stored.backend

    @property
    def is_stale(self) -> bool:
        """Whether the cluster counts as unreachable."""
        return self.affinity.age_s > constants.MIRROR_AGE_S_MAX + self._wait_s

    async def _read(self, flows: Sequence[FlowTuple]) -> list[StoredAssignment | None]:
        """Reads flows from the cluster. Raises Unavailable, without waiting during an outage."""
        if (self.is_stale and not self.is_loading) or time.monotonic() < self._next_read_s:
            raise Unavailable("the cluster is unreachable")
        try:
            return await run_in_greenlet(self.affinity.read, flows)
        except RocinanteError as error:
            if self.affinity.is_mirroring:  # otherwise one slow read would misroute the sessions of other hosts
                self._next_read_s = time.monotonic() + constants.READ_PAUSE_S
            raise Unavailable(f"cannot read from the cluster: {error.message}") from None

    async def claim(self, flow: FlowTuple, choice: Backend) -> Backend:
        return await self.affinity.claim(flow, choice)

    def claim_certain(self, flow: FlowTuple, backend: Backend) -> bool:
        return self.affinity.claim_certain(flow, backend, constants.MIRROR_AGE_S_MAX)

    async def replace(self, flow: FlowTuple, old: Backend, new: Backend) -> Backend:
        return await run_in_greenlet(self.affinity.reassign, flow, old, lambda: new)

    async def release(self, flow: FlowTuple) -> None:
        await run_in_greenlet(self.affinity.release, flow)

    async def keep_alive(self, backend: Backend, flow_ids: Iterable[bytes]) -> bool:
        """Marks the sessions that are still on a backend as used. Returns False if some could not be read, in which
        case their saved records count."""
        is_complete = True
        remaining = iter(flow_ids)
        while batch := list(islice(remaining, constants.RENEWAL_BATCH)):
            if unknown := self.affinity.keep_alive(batch, backend):
                try:
                    records = await self._read(list(map(unpack_key, unknown)))
                except Unavailable:
                    is_complete = False
                    self.affinity.keep_saved_alive(unknown, backend)
                else:
                    self.affinity.keep_records_alive(item for item in records if item and item.backend == backend)
            await asyncio.sleep(0)
        return is_complete

    async def list_sessions(self, backends: Collection[Backend], limit: int) -> dict[Backend, list[bytes]]:
        """Returns the flow IDs of up to `limit` sessions per backend. Without the cluster, these are the saved ones,
        which include all that this host has served. Raises RocinanteError if there is neither."""
        await self._startup_ended.wait()
        if not (self._state.is_enabled and self.is_stale):
            try:
                return {backend: await self._list_stored_sessions(backend, limit) for backend in backends}
            except RocinanteError:
                if not self._state.is_enabled:
                    raise
        return await asyncio.to_thread(self._list_saved_sessions, backends, limit)

    def _list_saved_sessions(self, backends: Collection[Backend], limit: int) -> dict[Backend, list[bytes]]:
        sessions: dict[Backend, list[bytes]] = {backend: [] for backend in backends}
        for record in self._state.iter_records():
            keys = sessions.get(record.backend)
            if keys is not None and len(keys) < limit and not is_status_key(record.key, with_listings=True):
                keys.append(record.key)
        return sessions

    async def _list_stored_sessions(self, backend: Backend, limit: int) -> list[bytes]:
        flows = self.client.flows.list(
            address=service_address(self._name), backend=str(backend), page=constants.RENEWAL_BATCH, stale=True
        )
        flow_ids = (bytes.fromhex(entry.id) for entry in islice(flows, limit))
        return await run_in_greenlet(lambda: [key for key in flow_ids if not is_status_key(key, with_listings=True)])

    async def list_backends(self) -> list[Backend]:
        """Returns the backends that any host reports for the service. Raises RocinanteError."""
        await self._startup_ended.wait()
        services = await run_in_greenlet(
            lambda: self.client.backends.list(self._name, sessions=False, stale=True, timeout_s=constants.STATES_WAIT_S)
        )
        backends = []
        for status in (item for service in services for item in service.backends):
            with suppress(FlowError):  # a HAProxy server can have a name instead
                backends.append(parse_backend_address(status.address))
        return backends

    async def fetch_session_counts(self) -> SessionCounts:
        """Queries a node for the number of each backend's sessions. Raises RocinanteError."""
        return await run_in_greenlet(fetch_session_counts, self.client._connection, self._name, constants.COUNT_WAIT_S)

    # --- lifecycle

    @property
    def is_loading(self) -> bool:
        return not self._startup_ended.is_set()

    async def load(self, timeout_s: float) -> bool:
        """Waits for the stored sessions, and returns whether they have arrived."""
        self._startup_ended.clear()
        try:
            return await run_in_greenlet(self.affinity.wait, timeout_s)
        finally:
            self._next_read_s = 0.0
            self._startup_ended.set()

    def prune_saved_records(self) -> None:
        """Starts to remove the expired records, if that is due and no mirror does it. They stay during an outage, when
        nothing can be renewed. A scan in progress ends when the database closes."""
        if self._pruning is not None:
            if not self._pruning.done():
                return
            self._pruning.result()
        now_s = time.monotonic()
        if now_s >= self._next_pruning_s and not (self.affinity.is_mirroring or self.is_stale):
            self._next_pruning_s = now_s + min(self._settings.ttl_s, constants.PRUNE_INTERVAL_S_MAX)
            # The affinity has heard from the cluster since this time, so an outage did not cause the expiry.
            before_ms = self.affinity.cluster_time_ms - round(1000 * (constants.MIRROR_AGE_S_MAX + self._wait_s))
            self._pruning = asyncio.create_task(asyncio.to_thread(self._state.remove_expired_records, before_ms))

    def uses_client(self, client: Client) -> bool:
        return client in (self._settings.client, self._newest_settings.client)

    def needs_handover(self, settings: AffinitySettings) -> bool:
        return self._successor is not None or settings != self._newest_settings

    async def hand_over(self, settings: AffinitySettings) -> None:
        """Advances the replacement of an affinity with outdated settings. It serves until its successor is ready, so a
        reload during an outage loses no session."""
        now_s = time.monotonic()
        if settings != self._newest_settings:
            obsolete = self._successor
            self._successor = self._open_affinity(settings, None)
            self._newest_settings = settings
            self._handover_deadline_s = math.inf
            if obsolete is not None:
                await asyncio.to_thread(obsolete.close)
        elif self._successor is not None and self._successor.ready:
            self._handover_deadline_s = min(self._handover_deadline_s, now_s + constants.HANDOVER_WAIT_S)
            await self.flush()
            if not self.affinity.stats.pending or now_s >= self._handover_deadline_s:
                await self._switch_to(self._successor)

    async def _switch_to(self, successor: AgentAffinity) -> None:
        """Only one affinity at a time may use the saved state. If there is one, the successor has merely shown that the
        new settings work, and another affinity resumes the unconfirmed writes as after a restart."""
        self._retired_counts = self.count_operations()
        self._settings = self._newest_settings
        self._successor = None
        if self._state.is_enabled:
            obsolete = successor
            self.affinity.close()
            self.affinity = self._open_affinity(self._settings, self._state)
            await self.load(constants.STARTUP_WAIT_S)
        else:
            obsolete = self.affinity
            self.affinity = successor
        await asyncio.to_thread(obsolete.close)

    async def flush(self) -> None:
        await run_in_greenlet(self.affinity.flush, constants.STOP_FLUSH_S)

    async def close(self) -> None:
        for affinity in filter(None, (self.affinity, self._successor)):
            await asyncio.to_thread(affinity.close)

    def _open_affinity(self, settings: AffinitySettings, state: ServiceState | None) -> AgentAffinity:
        return AgentAffinity(
            settings.client,
            name=self._name,
            ttl=settings.ttl_s,
            timeout_s=self._wait_s,
            address=service_address(self._name),
            program=settings.program,
            get_problem=self._get_problem,
            status_instance=settings.status_instance,
            mirror=settings.has_mirror,
            state_store=state,
        )
