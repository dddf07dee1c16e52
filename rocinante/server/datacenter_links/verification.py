"""Anti-entropy for datacenter replication: compares the replica of a datacenter's flows with its source in the
background and repairs any difference.

The subscriber requests a checkpoint. The source freezes its flows and marks that position in the stream, and the
subscriber freezes its replica once it has applied the stream up to the mark. Both compute a digest
(`state/datacenter_links/digest.py`) while the stream continues. If the digests differ, a full sync follows."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

from rocinante.server.datacenter_links.progress import InboundLinkMetrics
from rocinante.server.interfaces import NodeInterface
from rocinante.state.datacenter_links.digest import BUCKETS, FlowDigest

logger = logging.getLogger(__name__)

_FLOWS_PER_INTERVAL: Final = 2_000_000
"""Replica size above which the verification interval grows proportionally, to keep the CPU share constant."""
_RECHECK_DELAY_S: Final = 2.0
"""Delay between finding a mismatch and verifying the repaired replica."""


class ReplicaVerifier:
    """Verifies the replica of one link against its source by comparing digests. Used on the event loop."""

    def __init__(
        self, node: NodeInterface, origin: str, metrics: InboundLinkMetrics, monotonic: Callable[[], float]
    ) -> None:
        self._node, self._origin, self._metrics, self._monotonic = node, origin, metrics, monotonic
        self._last_check_s = monotonic()
        self._needs_recheck = False
        self._is_requested = False
        self._digest: FlowDigest | None = None
        self._task: asyncio.Task[None] | None = None
        self._source_digest: Sequence[int] = ()

    def should_request_checkpoint(self, interval_s: float) -> bool:
        """Returns whether to ask the source datacenter now for a checkpoint at which both sides compute a digest of the
        flows."""
        elapsed_s = self._monotonic() - self._last_check_s
        if (
            self._is_requested
            or not interval_s
            or elapsed_s < (_RECHECK_DELAY_S if self._needs_recheck else interval_s)
        ):
            return False
        flows = self._node.state.count_flow_rows(self._origin)
        self._is_requested = self._needs_recheck or elapsed_s >= interval_s * flows / _FLOWS_PER_INTERVAL
        return self._is_requested

    def start_digest(self, after_ms: int) -> None:
        """Freezes the replica and starts computing its digest. The stream must have been applied exactly up to the
        checkpoint."""
        self.cancel()
        import_state = self._node.state.imports.get(self._origin)
        if import_state is None or import_state.sweeping or import_state.incomplete:
            self._last_check_s = self._monotonic()
            return
        self._is_requested = True
        self._digest = self._node.state.flows_digest(self._origin, after_ms)
        self._task = asyncio.create_task(self._digest.compute(asyncio.sleep), name=f"link-digest-{self._origin}")

    def detect_mismatch(self, source_digest: Sequence[int]) -> bool:
        """Compares the local and source digests once both are complete, and returns whether they differ.
        `source_digest` is the digest in the current message, or empty if it has none."""
        if len(source_digest) == BUCKETS:
            self._source_digest = source_digest
        if self._digest is None or self._task is None or not (self._task.done() and self._source_digest):
            return False
        self._task.result()
        differing_buckets, metrics = self._digest.count_differing_buckets(self._source_digest), self._metrics
        self.cancel()
        if differing_buckets:
            text = "replica of %s differs from its source in %d of %d digest buckets; starting a full sync"
            logger.warning(text, self._origin, differing_buckets, BUCKETS)
        elif metrics.diverged:
            logger.info("replica of %s has been repaired", self._origin)
        self._last_check_s, self._needs_recheck = self._monotonic(), bool(differing_buckets) and not metrics.diverged
        metrics.verifications += 1
        metrics.mismatches += bool(differing_buckets)
        metrics.diverged = bool(differing_buckets)
        return metrics.diverged

    def cancel(self) -> None:
        """Cancels the verification in progress, if any."""
        if self._task is not None:
            self._task.cancel()
        if self._digest is not None:
            self._digest.close()
        self._task, self._digest, self._source_digest, self._is_requested = None, None, (), False
