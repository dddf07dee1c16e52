"""The sniffer's connection to the cluster. It writes partial updates, which leave the fields set by load balancers
unchanged."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

from rocinante.agents.writer import CLOSE_TIMEOUT_S, ClientFlowCluster
from rocinante.client import Client, PutFlowsResult
from rocinante.errors import FailedPrecondition, RocinanteError
from rocinante.flows import FlowRecord

log = logging.getLogger(__name__)

CAPTURED_FIELDS: Final = (
    "original", "tcp_state", "flags.seen_reply", "flags.assured", "deadline_ms",
    "packets_original", "bytes_original", "packets_reply", "bytes_reply",
)  # fmt: skip
"""Flow record fields that the sniffer derives from captured packets."""
_PARTIAL_UPDATE_RETRY_S: Final = 60.0


class SnifferCluster(ClientFlowCluster):
    """Cluster connection that writes the sniffer's flows as partial updates. While any node runs 0.4.0, it falls back
    to full records and retries partial updates every minute."""

    def __init__(self, client: Client, timeout_s: float) -> None:
        super().__init__(client, timeout_s)
        self._update_writer = client.flows.writer(
            timeout_s=timeout_s, linger_s=0, when_unavailable="fail", fields=CAPTURED_FIELDS
        )
        self._retry_updates_at = 0.0

    def submit(self, flows: Iterable[FlowRecord] | bytes, /) -> Future[PutFlowsResult]:
        if time.monotonic() < self._retry_updates_at:
            return super().submit(flows)
        records = flows if isinstance(flows, bytes) else list(flows)
        result: Future[PutFlowsResult] = Future()

        def forward_result(future: Future[PutFlowsResult]) -> None:
            if (error := future.exception()) is None:
                result.set_result(future.result())
            else:
                result.set_exception(error)

        def fall_back_to_full_records(future: Future[PutFlowsResult]) -> None:
            if not isinstance(error := future.exception(), FailedPrecondition):
                return forward_result(future)
            if not self._retry_updates_at:
                log.warning(
                    "falling back to full records, which can overwrite a load balancer's concurrent write: %s", error
                )
            self._retry_updates_at = time.monotonic() + _PARTIAL_UPDATE_RETRY_S
            try:
                return self._writer.submit(records).add_done_callback(forward_result)
            except RocinanteError as failure:
                return result.set_exception(failure)

        self._update_writer.submit(records).add_done_callback(fall_back_to_full_records)
        return result

    def close(self) -> None:
        with suppress(RocinanteError):  # the futures returned by `submit` report any failed writes
            self._update_writer.close(timeout_s=CLOSE_TIMEOUT_S)
        super().close()
