"""Anti-entropy for links: compares the replica of an origin with its source in the background and repairs any
difference.

The subscriber requests a checkpoint. The source freezes its flows and marks that position in the stream, and the
subscriber freezes its replica once it has applied the stream up to the mark. Both compute a digest
(`state/links/digest.py`) while the stream continues. If the digests differ, a full sync follows."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

from rocinante.server.interfaces import NodePort
from rocinante.server.links.progress import PullFigures
from rocinante.state.links.digest import BUCKETS, FlowDigest

logger = logging.getLogger(__name__)

_FLOWS_PER_INTERVAL: Final = 2_000_000
"""Replica size above which the verification interval grows proportionally, to keep the CPU share constant."""
_RECHECK_S: Final = 2.0
"""Delay between finding a mismatch and verifying the repaired replica."""


class Verifier:
    """Verifies the replica of one link against its source by comparing digests. Used on the event loop."""

    def __init__(self, node: NodePort, origin: str, figures: PullFigures, monotonic: Callable[[], float]) -> None:
        self._node, self._origin, self._figures, self._monotonic = node, origin, figures, monotonic
        self._last_s = monotonic()
        self._rechecks = False
        self._is_requested = False
        self._digest: FlowDigest | None = None
        self._task: asyncio.Task[None] | None = None
        self._of_source: Sequence[int] = ()

    def request(self, interval_s: float) -> bool:
        """Returns whether the puller should request a verification checkpoint now."""
        waited_s = self._monotonic() - self._last_s
        if self._is_requested or not interval_s or waited_s < (_RECHECK_S if self._rechecks else interval_s):
            return False
        flows = self._node.state.flows_rows(self._origin)
        self._is_requested = self._rechecks or waited_s >= interval_s * flows / _FLOWS_PER_INTERVAL
        return self._is_requested

    def begin(self, after_ms: int) -> None:
        """Freezes the replica and starts computing its digest. The stream must have been applied exactly up to the
        checkpoint."""
        self.cancel()
        imported = self._node.state.imports.get(self._origin)
        if imported is None or imported.sweeping or imported.incomplete:
            self._last_s = self._monotonic()
            return
        self._is_requested = True
        self._digest = self._node.state.flows_digest(self._origin, after_ms)
        self._task = asyncio.create_task(self._digest.compute(asyncio.sleep), name=f"link-digest-{self._origin}")

    def has_found_difference(self, of_source: Sequence[int]) -> bool:
        """Compares the local and source digests once both are complete, and returns whether they differ.
        `source_digest` is the digest in the current message, or empty if it has none."""
        if len(of_source) == BUCKETS:
            self._of_source = of_source
        if self._digest is None or self._task is None or not (self._task.done() and self._of_source):
            return False
        self._task.result()
        different, figures = self._digest.differences(self._of_source), self._figures
        self.cancel()
        if different:
            text = "replica of %s differs from its source in %d of %d digest buckets; starting a full sync"
            logger.warning(text, self._origin, different, BUCKETS)
        elif figures.diverged:
            logger.info("replica of %s has been repaired", self._origin)
        self._last_s, self._rechecks = self._monotonic(), bool(different) and not figures.diverged
        figures.verifications += 1
        figures.mismatches += bool(different)
        figures.diverged = bool(different)
        return figures.diverged

    def cancel(self) -> None:
        """Cancels the verification in progress, if any."""
        if self._task is not None:
            self._task.cancel()
        if self._digest is not None:
            self._digest.close()
        self._task, self._digest, self._of_source, self._is_requested = None, None, (), False
