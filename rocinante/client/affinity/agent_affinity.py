"""The interface between the affinity agent and its affinities. It is not part of the public API."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from rocinante.client import constants
from rocinante.client.affinity.affinity import FlowAffinity
from rocinante.client.affinity.reporter import AffinityReporter
from rocinante.client.affinity.state_store import AffinityStateStore
from rocinante.client.affinity.states import Pending, Released
from rocinante.client.affinity.view import AffinityMirror
from rocinante.client.affinity.workers import AffinityWorkers
from rocinante.client.flow_messages import FlowSelection
from rocinante.client.key_types import Ttl
from rocinante.flows import Backend, FlowTuple
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv

if TYPE_CHECKING:
    from rocinante.client import Client


class AgentAffinity(FlowAffinity):
    """An affinity for the sessions at one service address, which can keep its state across restarts.

    Operators see `program` and the result of `get_problem` in its reports. `get_problem` runs in a background
    thread."""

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
        state_store: AffinityStateStore | None = None,
        env: RuntimeEnv = SYSTEM_ENV,
    ) -> None:
        self._program = program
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
            name=name,
            env=env,
        )

    def get_by_key(self, key: bytes) -> Backend | None:
        """Like `get`, for a valid binary key. Saves building and validating a tuple."""
        assignment = self._get_assignment(key)
        now_s = self._now_s()
        if assignment is None or (backend := assignment.backend) is None or now_s >= assignment.check_s:
            return self.get(key.hex())
        assignment.last_used_s = now_s
        self._hits += 1
        return backend

    def peek(self, flow: FlowTuple) -> Backend | None:
        """Returns a flow's backend without keeping the flow alive. Never blocks."""
        key = flow.key()
        if (held := self._get_assignment(key)) is not None and isinstance(state := held.state, Pending | Released):
            return state.backend  # the mirror and the saved records lack this decision
        stored = self._table.find_saved(key) or self._table.find_in_mirror(key)
        return None if stored is None else stored.backend

    def flush(self, timeout_s: float) -> None:
        """Sends the pending writes and renewals, for up to `timeout_s`. The affinity keeps serving. With a state
        store, `close` then no longer waits for the cluster, because the next process resumes what is left."""
        if (started := self._mirror_and_workers) is not None:
            _, workers = started
            workers.flush(timeout_s)
            self._is_flushed = True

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
        reporter.describe_program(self._program, self._get_problem)
        return reporter
