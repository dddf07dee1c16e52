"""Anti-entropy for datacenter replication: compares the replica of a datacenter's flows with its source in the
background and repairs any difference.

The subscriber requests a checkpoint. The source freezes its flows and marks that position in the stream, and the
subscriber freezes its replica once it has applied the stream up to the mark. Both compute a digest
(`state/datacenter_links/digest.py`) while the stream continues. If the digests differ, a full sync follows.

On a direct link, each round also compares a slice of the keys and stick entries
(`state/datacenter_links/shared_digest.py`)."""

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from rocinante.pb.v1 import link_pb2 as pb
from rocinante.server.datacenter_links.progress import InboundLinkMetrics
from rocinante.server.interfaces import NodeInterface
from rocinante.server.shared_digest import compute_shared_digest
from rocinante.state.datacenter_links.digest import BUCKETS, FlowDigest
from rocinante.state.datacenter_links.shared_digest import (
    SHARED_BUCKETS,
    BucketDifferences,
    find_differences,
    get_next_slice,
)

logger = logging.getLogger(__name__)

_FLOWS_PER_INTERVAL: Final = 2_000_000
"""Replica size above which the verification interval grows proportionally, to keep the CPU share constant."""
_RECHECK_DELAY_S: Final = 2.0
"""Delay between finding a mismatch and verifying the repaired replica."""
SETTLE_S: Final = 10.0
"""Time within which a write reaches every datacenter whose links are reported as current. It includes the time to
detect a silent link, and to notify the followers."""


class SharedDataComparison:
    """Compares the keys and stick entries of two datacenters by slice, and separates lasting differences from writes
    in transit."""

    def __init__(self) -> None:
        self.slice = pb.LinkSlice()
        """The slice to compare next. It is repeated while there are suspects."""
        self.is_diverged = False
        self._suspects: BucketDifferences = set()
        self._suspected_s = 0.0

    def compare(self, local: pb.LinkSharedDigest, source: pb.LinkSharedDigest, started_s: float, now_s: float) -> int:
        """Returns the number of buckets that need a repair. Both digests were computed between the given times."""
        differences = find_differences(local, source) if local.scope == source.scope else set()
        if self._suspects:
            self._suspects &= differences
        else:
            self._suspects = differences
            self._suspected_s = now_s
        if not self._suspects:
            self.slice = get_next_slice(source.slice)
            self.is_diverged = False
            return 0
        self.slice = source.slice
        if started_s - self._suspected_s < SETTLE_S:
            return 0
        self._suspected_s = now_s
        self.is_diverged = True
        return len(self._suspects)


class ReplicaVerifier:
    """Verifies the replica of one link against its source by comparing digests. Used on the event loop."""

    def __init__(
        self,
        node: NodeInterface,
        origin: str,
        metrics: InboundLinkMetrics,
        monotonic: Callable[[], float],
        *,
        is_direct: bool,
    ) -> None:
        self._node = node
        self._origin = origin
        self._metrics = metrics
        self._monotonic = monotonic
        self._last_check_s = monotonic()
        self._needs_recheck = False
        self._is_requested = False
        self._digest: FlowDigest | None = None
        self._task: asyncio.Task[None] | None = None
        self._source_digest: pb.LinkDigest | None = None
        self._requested_s = 0.0
        self._is_direct = is_direct
        self._shared = SharedDataComparison()
        self._shared_task: asyncio.Task[pb.LinkSharedDigest | None] | None = None

    @property
    def shared_slice(self) -> pb.LinkSlice | None:
        """The keys and stick entries to verify next. Those of a hub are verified by the link for its own flows."""
        return self._shared.slice if self._is_direct else None

    @property
    def is_repairing_shared_data(self) -> bool:
        return self._shared.is_diverged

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
        rows = self._node.state.count_flow_rows(self._origin) + self._node.state.count_stick_entries()
        self._requested_s = self._monotonic()
        self._is_requested = self._needs_recheck or elapsed_s >= interval_s * rows / _FLOWS_PER_INTERVAL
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

    def detect_mismatch(self, source_digest: pb.LinkDigest) -> bool:
        """Compares the local and source digests once both are complete, and returns whether they differ.
        `source_digest` is the digest in the current message, or empty if it has none."""
        if self._digest is None or self._task is None:
            return False
        if len(source_digest.buckets) == BUCKETS and self._source_digest is None:
            self._source_digest = source_digest
            shared = source_digest.shared
            if len(shared.contents) == len(shared.versions) == SHARED_BUCKETS:
                self._shared_task = asyncio.create_task(compute_shared_digest(self._node, shared.slice))
        if self._source_digest is None or not self._task.done() or (self._shared_task and not self._shared_task.done()):
            return False
        self._task.result()
        differing_buckets = self._digest.count_differing_buckets(self._source_digest.buckets)
        bucket_count = BUCKETS
        if self._shared_task is not None and (local := self._shared_task.result()) is not None:
            differing_buckets += self._shared.compare(
                local, self._source_digest.shared, self._requested_s, self._monotonic()
            )
            bucket_count += SHARED_BUCKETS
        self.cancel()
        metrics = self._metrics
        is_diverged = bool(differing_buckets) or self.is_repairing_shared_data
        if differing_buckets:
            text = "replica of %s differs from its source in %d of %d digest buckets; starting a full sync"
            logger.warning(text, self._origin, differing_buckets, bucket_count)
        elif metrics.diverged and not is_diverged:
            logger.info("replica of %s has been repaired", self._origin)
        self._last_check_s = self._monotonic()
        self._needs_recheck = bool(differing_buckets) and not metrics.diverged
        metrics.verifications += 1
        metrics.mismatches += bool(differing_buckets)
        metrics.diverged = is_diverged
        return bool(differing_buckets)

    def cancel(self) -> None:
        """Cancels the verification in progress, if any."""
        for task in (self._task, self._shared_task):
            if task is not None:
                task.cancel()
        if self._digest is not None:
            self._digest.close()
        self._task = None
        self._shared_task = None
        self._digest = None
        self._source_digest = None
        self._is_requested = False
