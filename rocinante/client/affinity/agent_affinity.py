"""The interface between the affinity agent and its affinities. It is not part of the public API."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from ipaddress import ip_address

from rocinante.client import constants
from rocinante.client.affinity.affinity import BackendChooser, FlowAffinity
from rocinante.client.affinity.events import On
from rocinante.client.affinity.holder import HolderSessions
from rocinante.client.affinity.reporter import AffinityReporter
from rocinante.client.affinity.state_store import AffinityStateStore
from rocinante.client.affinity.states import Confirmed, Pending, Released
from rocinante.client.affinity.stored import StoredAssignment, parse_lookup
from rocinante.client.affinity.view import AffinityMirror
from rocinante.client.affinity.workers import AffinityWorkers
from rocinante.client.aio.bridge import await_future, run_in_greenlet
from rocinante.client.flow_lookup import FlowLookupResult
from rocinante.client.flow_messages import FLOW_GET, FlowSelection, pack_flow_key
from rocinante.client.key_types import Ttl
from rocinante.flows import Backend, FlowTuple
from rocinante.flows.session import is_status_key
from rocinante.pb.v1.flow_pb2 import GetFlowsRequest
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
lazy from rocinante.client import Client


class AgentAffinity(FlowAffinity):
    """An affinity for the sessions at one service address, which can keep its state across restarts.

    Without a mirror, the saved records are those that this host has used. They can be outdated, so each is checked
    with the cluster at its first use, and trusted only if the cluster does not respond.

    Operators see `program` and the result of `get_problem` in its reports. `get_problem` runs in a background
    thread."""

    _counts_sessions = True

    def __init__(
        self,
        client: Client,
        *,
        name: str,
        ttl: Ttl,
        timeout_s: float,
        address: str,
        program: str,
        get_problem: Callable[[], str],
        status_instance: int = 0,
        mirror: bool = True,
        state_store: AffinityStateStore | None = None,
        env: RuntimeEnv = SYSTEM_ENV,
    ) -> None:
        self._program = program
        self._service_address = ip_address(address).packed
        self._status_instance = status_instance
        self._get_problem = get_problem
        self._state_store = state_store
        self._is_flushed = False
        super().__init__(
            client.flows,
            client.flows._connection,
            FlowSelection(address=address),
            ttl=ttl,
            timeout_s=timeout_s,
            on_conflict=None,
            flows_max=constants.AFFINITY_FLOWS_MAX,
            bytes_max=constants.MIRROR_BYTES_MAX,
            mirror=mirror,
            name=name,
            env=env,
        )

    def wait(self, timeout_s: float | None = None) -> bool:
        """Raises no error for a rejected token, because the agent serves anyway, and reports that in its status."""
        self._ensure_started()
        return self._table.wait_until_ready(timeout_s or 0.0)

    def get(self, flow: FlowTuple | str) -> Backend | None:
        """Does not validate a tuple again, because the agent builds all of them with `flows/session.py`."""
        return self.get_by_key(flow.key() if isinstance(flow, FlowTuple) else pack_flow_key(flow))

    def get_by_key(self, key: bytes) -> Backend | None:
        """Like `get`, for a valid binary key. Saves building and validating a tuple."""
        assignment = self._get_assignment(key)
        now_s = self._now_s()
        if assignment is None or (backend := assignment.backend) is None or now_s >= assignment.check_s:
            if assignment is None and self._mirror_and_workers and self._table.find_in_mirror(key) is None:
                return None
            assignment = self._touch_flow(key)
            if assignment is None or (backend := assignment.backend) is None or assignment.is_rechecked:
                return None
        assignment.last_used_s = now_s
        self._hits += 1
        return backend

    def get_stored_lifetime_s(self, key: bytes, backend: Backend) -> float | None:
        """Returns the remaining lifetime of a flow's record, or None unless the cluster has confirmed it with this
        backend. The flow must be in use."""
        held = self._get_assignment(key)
        if held is None or held.notice is not None or not isinstance(state := held.state, Confirmed):
            return None
        return held.expires_s - self._now_s() if state.backend == backend else None

    def peek(self, flow: FlowTuple) -> Backend | None:
        """Returns a flow's mirrored or saved backend without keeping the flow alive. Never blocks."""
        key = flow.key()
        if (held := self._get_assignment(key)) is not None and isinstance(state := held.state, Pending | Released):
            return state.backend  # the mirror and the saved records lack this decision
        stored = self._table.find_saved(key) or self._table.find_in_mirror(key)
        return None if stored is None else stored.backend

    def recall(self, flow: FlowTuple | str) -> Backend | None:
        """Like `get`, but also finds a saved flow. Waits up to `timeout_s` for the cluster to confirm it."""
        return self._find_backend(pack_flow_key(flow))

    async def claim(self, flow: FlowTuple, choice: Backend) -> Backend:
        """Like `get_or_assign`, for a valid backend. A new flow needs no greenlet and no validation."""
        key = flow.key()
        if (backend := self.get_by_key(key)) is not None:
            return backend
        table = self._table
        if table.is_ready and key not in table.assignments and table.find_saved(key) is None:
            assignment = table.assign_backend(key, flow, choice, None)
            future = table.get_write_future(assignment)
            if future is not None and not await await_future(future, self._timeout_s):
                table.enter_degraded_mode()
            backend = assignment.backend or self._reconciler.finish_call(assignment)
        if backend is not None:
            return backend
        return await run_in_greenlet(self.get_or_assign, flow, lambda: choice)

    def claim_certain(self, flow: FlowTuple, backend: Backend, mirror_age_s_max: float) -> bool:
        """Claims a flow in the background, if a live mirror shows that it is new. Every process must choose this
        backend for the flow, also after a crash that loses the claim. Never blocks."""
        is_live = self.is_mirroring and not self._table.is_degraded and self.age_s <= mirror_age_s_max
        return is_live and self._table.claim_certain(flow.key(), flow.reversed, backend)

    def read(self, flows: Sequence[FlowTuple]) -> list[StoredAssignment | None]:
        """Reads flows from the cluster without keeping them alive. Raises RocinanteError."""
        request = GetFlowsRequest(packed_keys=b"".join(flow.key() for flow in flows), await_links=True)
        response = self._connection.read(FLOW_GET, request, self._timeout_s)
        return parse_lookup(FlowLookupResult(response.packed, response.index, 0))

    def adopt(self, stored: StoredAssignment) -> Backend | None:
        """Starts to use a flow that `read` has returned, and returns its backend. The record is confirmed like a saved
        one, because the stream may have reported a change before the table held the flow."""
        with self._table.lock:
            if stored.key in self._table.assignments or self._table.is_closed:
                return stored.backend
            self._table.insert_record(On.RECALL, stored, 0, self._now_s())
        return self._find_backend(stored.key)

    def keep_alive(self, keys: Iterable[bytes], backend: Backend) -> list[bytes]:
        """Marks the flows that have this backend as in use. Returns the keys that only the cluster knows about. Never
        blocks."""
        table = self._table
        has_all_flows = table.is_ready and table.has_mirror
        unknown = []
        for key in keys:
            if (held := self._get_assignment(key)) is not None:
                current = held.state.backend
            else:
                stored = table.find_in_mirror(key)
                current = None if stored is None else stored.backend
            is_found = table.touch_flow(key) is not None if current == backend else held is not None
            if not (is_found or has_all_flows):
                unknown.append(key)
        return unknown

    def keep_saved_alive(self, keys: Iterable[bytes], backend: Backend) -> None:
        """Marks the saved flows that have this backend as in use, like a lookup to which the cluster has not responded.
        Never blocks."""
        table = self._table
        for key in keys:
            with table.lock:
                saved = None if key in table.assignments or table.is_closed else table.find_saved(key)
                if saved is not None and saved.backend == backend:
                    table.fall_back(table.insert_record(On.RECALL, saved, 0, self._now_s()), self._now_s())

    def keep_records_alive(self, records: Iterable[StoredAssignment]) -> None:
        """Like `adopt`, but leaves the confirmation to the background. Never blocks."""
        with self._table.lock:
            for stored in records:
                if not (stored.key in self._table.assignments or self._table.is_closed):
                    self._table.insert_record(On.RECALL, stored, 0, self._now_s())

    def list_pending_backends(self) -> set[Backend]:
        """Returns the backends of the sessions whose writes the cluster has not confirmed."""
        sessions = (item for item in self._table.list_pending() if not is_status_key(item.key, with_listings=True))
        # A backend is much slower to hash than its fields.
        return set({backend[:]: backend for item in sessions if (backend := item.state.backend)}.values())

    @property
    def session_counts(self) -> Mapping[Backend, int] | None:
        """The number of each backend's sessions in the mirror, or None without a loaded one. The mapping follows the
        mirror until that reloads, and must not be iterated."""
        started = self._mirror_and_workers
        return None if started is None else started[0].session_counts

    @property
    def cluster_time_ms(self) -> int:
        """An estimate of the time by which flows expire."""
        return self._table.cluster_time.to_cluster_ms(self._now_s())

    def flush(self, timeout_s: float) -> None:
        """Sends the pending writes and renewals and completes the save of the mirror, for up to `timeout_s`. The
        affinity keeps serving. With a state store, `close` then no longer waits for the cluster, because the next
        process resumes what is left."""
        if (started := self._mirror_and_workers) is not None:
            mirror, workers = started
            deadline_s = self._now_s() + timeout_s
            workers.flush(timeout_s)
            mirror.wait_until_saved(max(0.0, deadline_s - self._now_s()))
            self._is_flushed = True

    def report_exit(self, timeout_s: float) -> None:
        """Tells the cluster that this balancer is about to close. `close` alone hardly waits for that."""
        self._finish_reports(timeout_s)

    def _assign_backend(self, flow: FlowTuple | str, choose: BackendChooser) -> Backend:
        saved = None if self.is_mirroring else self.recall(flow)
        return saved or super()._assign_backend(flow, choose)

    def _create_holder(self) -> HolderSessions:
        """Shares the client's session, because one for each service of a fleet could exceed the cluster's limit.

        This process does not hold the records that a previous one has saved. It follows all releases until those
        records have expired, so that it does not fall back on a released one during an outage."""
        store = self._state_store
        has_saved_records = store is not None and any(True for _ in store.iter_records())
        delay_s = self._table.lifetimes.full_s if has_saved_records else 0.0
        return HolderSessions(self._connection, has_own_session=False, starts_s=self._now_s() + delay_s)

    def _flush_before_exit(self, workers: AffinityWorkers) -> None:
        if self._state_store is None or not self._is_flushed:
            super()._flush_before_exit(workers)

    def _stop(self, mirror: AffinityMirror, workers: AffinityWorkers) -> None:
        if self._state_store is None:
            super()._stop(mirror, workers)
            return
        self._table.close()
        mirror.end_without_waiting()
        workers.stop(0.0)
        self._finish_reports(constants.AFFINITY_QUICK_CLOSE_TIMEOUT_S)

    def _start_reporter(self) -> AffinityReporter:
        reporter = super()._start_reporter()
        reporter.describe_program(self._program, self._status_instance, self._get_problem)
        return reporter
