"""Disables the drained backends whose deadline has passed. Runs on the leader's `backend-checks` thread."""

import logging
from collections.abc import Callable

from rocinante.backends.deadlines import DeadlinePlanner, DeadlineWrite
from rocinante.errors import RocinanteError
from rocinante.flows.batch import encode_single_batch
from rocinante.server.interfaces import NodeInterface
from rocinante.server.monitoring.backends import BackendDirectory
from rocinante.server.monitoring.constants import SESSION_HISTORY_ROWS_MAX
from rocinante.state.command import CommandKind
from rocinante.state.flow_preconditions import INCLUDE_EXPIRED, encode_precondition
from rocinante.tables.explicit_deadlines import ALL_EXPLICIT
from rocinante.tables.flow_commands import encode_deadline_sources, encode_put

logger = logging.getLogger(__name__)


class DeadlineEnforcer:
    """Proposes the writes that `DeadlinePlanner` asks for."""

    def __init__(
        self, node: NodeInterface, directory: BackendDirectory, propose: Callable[[CommandKind, bytes], object]
    ) -> None:
        self._node = node
        self._directory = directory
        self._propose = propose
        self._planner = DeadlinePlanner()

    def disable_overdue(self) -> None:
        node = self._node
        try:
            node.links.check_caught_up()  # the backend may have been enabled while this datacenter was down
        except RocinanteError:
            return
        with self._directory.feed.open_index() as index:
            overdue = self._planner.take_overdue(index, node.now_ms())
        for service, keys in overdue.items():
            try:
                self._disable(service, keys)
            except RocinanteError as error:
                logger.warning("cannot disable the backends of %s whose deadline has passed: %s", service, error)

    def _disable(self, service: str, keys: list[bytes]) -> None:
        node = self._node
        is_affordable = node.state.count_flow_rows() <= SESSION_HISTORY_ROWS_MAX
        services = self._directory.list_services(service, counts_sessions=is_affordable)
        # A balancer that has not confirmed the drain may have users whom this datacenter cannot count.
        statuses = [backend for item in services if not item.unconfirmed for backend in item.backends]
        for flow in node.state.get_flows(keys, INCLUDE_EXPIRED):
            if write := self._planner.plan(flow, statuses, node.now_ms()):
                self._propose(CommandKind.FLOW_PUT_IF, _encode_write(write, node.status().datacenter))


def _encode_write(write: DeadlineWrite, origin: str) -> bytes:
    precondition = encode_precondition({write.record.key: write.expected_data})
    batch = encode_single_batch([write.record])
    return precondition + encode_deadline_sources(ALL_EXPLICIT) + encode_put(origin, batch)
