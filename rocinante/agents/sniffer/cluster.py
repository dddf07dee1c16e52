"""The sniffer's connection to the cluster. It writes partial updates, which leave the fields set by load balancers
unchanged."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import suppress
from typing import Final

from rocinante.agents.writer import CLOSE_S, ClientCluster
from rocinante.client import Client, PutFlowsResult
from rocinante.errors import FailedPrecondition, RocinanteError
from rocinante.flows import FlowRecord

log = logging.getLogger(__name__)

FIELDS: Final = (
    "original", "tcp_state", "flags.seen_reply", "flags.assured", "deadline_ms",
    "packets_original", "bytes_original", "packets_reply", "bytes_reply",
)  # fmt: skip
"""Flow record fields that the sniffer derives from captured packets."""
_RETRY_S: Final = 60.0


class SnifferCluster(ClientCluster):
    """Cluster connection that writes the sniffer's flows as partial updates. While any node runs 0.4.0, it falls back
    to full records and retries partial updates every minute."""

    def __init__(self, client: Client, timeout_s: float) -> None:
        super().__init__(client, timeout_s)
        self._updates = client.flows.writer(timeout_s=timeout_s, linger_s=0, when_unavailable="fail", fields=FIELDS)
        self._retry_at = 0.0

    def submit(self, flows: Iterable[FlowRecord] | bytes, /) -> Future[PutFlowsResult]:
        if time.monotonic() < self._retry_at:
            return super().submit(flows)
        records = flows if isinstance(flows, bytes) else list(flows)
        result: Future[PutFlowsResult] = Future()

        def finish(done: Future[PutFlowsResult]) -> None:
            if (error := done.exception()) is None:
                result.set_result(done.result())
            else:
                result.set_exception(error)

        def fall_back(done: Future[PutFlowsResult]) -> None:
            if not isinstance(error := done.exception(), FailedPrecondition):
                return finish(done)
            if not self._retry_at:
                log.warning("falling back to full records, which can overwrite a load balancer's concurrent write: %s", error)
            self._retry_at = time.monotonic() + _RETRY_S
            try:
                return self._writer.submit(records).add_done_callback(finish)
            except RocinanteError as failure:
                return result.set_exception(failure)

        self._updates.submit(records).add_done_callback(fall_back)
        return result

    def close(self) -> None:
        with suppress(RocinanteError):  # the futures returned by `submit` report any failed writes
            self._updates.close(timeout_s=CLOSE_S)
        super().close()
