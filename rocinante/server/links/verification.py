"""Compares the copy of an origin with its source in the background, and repairs a difference (anti-entropy).

The reader requests a checkpoint. The source freezes its flows and marks that position in the stream; the reader freezes
its copy when it has applied the stream up to the mark. Both compute a digest (`state/links/digest.py`) while the stream
continues. If the digests differ, the whole table is transferred again.
"""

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
"""The interval grows in proportion for a larger copy, so that the share of the CPU stays the same."""
_RECHECK_S: Final = 2.0
"""The time from a difference until the repaired copy is compared."""


class Verifier:
    """Verifies one link. Used on the event loop."""

    def __init__(self, node: NodePort, origin: str, figures: PullFigures, monotonic: Callable[[], float]) -> None:
        self._node, self._origin, self._figures, self._monotonic = node, origin, figures, monotonic
        self._last_s = monotonic()
        self._rechecks = False
        self._is_requested = False
        self._digest: FlowDigest | None = None
        self._task: asyncio.Task[None] | None = None
        self._of_source: Sequence[int] = ()

    def request(self, interval_s: float) -> bool:
        """Returns whether to request a checkpoint now."""
        waited_s = self._monotonic() - self._last_s
        if self._is_requested or not interval_s or waited_s < (_RECHECK_S if self._rechecks else interval_s):
            return False
        flows = self._node.state.flows_rows(self._origin)
        self._is_requested = self._rechecks or waited_s >= interval_s * flows / _FLOWS_PER_INTERVAL
        return self._is_requested

    def begin(self, after_ms: int) -> None:
        """Freezes the copy. The stream must be applied exactly up to the checkpoint."""
        self.cancel()
        imported = self._node.state.imports.get(self._origin)
        if imported is None or imported.sweeping or imported.incomplete:
            self._last_s = self._monotonic()
            return
        self._is_requested = True
        self._digest = self._node.state.flows_digest(self._origin, after_ms)
        self._task = asyncio.create_task(self._digest.compute(asyncio.sleep), name=f"link-digest-{self._origin}")

    def has_found_difference(self, of_source: Sequence[int]) -> bool:
        """Compares the digests once both are complete. `of_source` is the one in a message, if it has one."""
        if len(of_source) == BUCKETS:
            self._of_source = of_source
        if self._digest is None or self._task is None or not (self._task.done() and self._of_source):
            return False
        self._task.result()
        different, figures = self._digest.differences(self._of_source), self._figures
        self.cancel()
        if different:
            text = "the copy of %s differs from its source in %d of %d groups of flows; copying the whole table again"
            logger.warning(text, self._origin, different, BUCKETS)
        elif figures.diverged:
            logger.info("the copy of %s is repaired", self._origin)
        self._last_s, self._rechecks = self._monotonic(), bool(different) and not figures.diverged
        figures.verifications += 1
        figures.mismatches += bool(different)
        figures.diverged = bool(different)
        return figures.diverged

    def cancel(self) -> None:
        """Abandons the present comparison."""
        if self._task is not None:
            self._task.cancel()
        if self._digest is not None:
            self._digest.close()
        self._task, self._digest, self._of_source, self._is_requested = None, None, (), False
