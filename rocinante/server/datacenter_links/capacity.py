"""Decides when a link requests the keys and stick entries again that it has skipped for lack of capacity."""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from rocinante.backoff import Backoff
from rocinante.config import ClusterConfig
from rocinante.errors import OutOfRange
from rocinante.pb.etcd import rpc_pb2
from rocinante.server.datacenter_links.admin import propose_command
from rocinante.server.interfaces import NodeInterface
from rocinante.state.command import CommandKind
from rocinante.state.constants import LINK_CAPACITY_PERCENT
from rocinante.tables.datacenter_links import LinkImportState

_RETRY_DELAY_S_MIN: Final = 30.0
_RETRY_DELAY_S_MAX: Final = 600.0
_COMPACTION_DELAY_S: Final = 5.0
"""Minimum age of the revisions that are compacted to free space, so that connected watchers have received them."""


def get_free_key_bytes(node: NodeInterface, config: ClusterConfig) -> int:
    """Returns how many more bytes of keys the links may import."""
    return max(0, config.limits.key_bytes * LINK_CAPACITY_PERCENT // 100 - node.state.key_bytes)


def describe_skipped_data(link: LinkImportState) -> str:
    if link.skipped_key_bytes:
        skipped = "key writes are skipped above 90 % of limits.keyBytes"
    else:
        skipped = "new stick entries are skipped above 90 % of the stick table limits"
    return f"out of capacity: {skipped}; deletions and other data are still replicated"


class SkippedDataRecovery:
    """The timers of one link, from its first skipped key or stick entry until it is complete again."""

    def __init__(self, node: NodeInterface, monotonic: Callable[[], float]) -> None:
        self._node = node
        self._monotonic = monotonic
        self._backoff = Backoff(_RETRY_DELAY_S_MIN, _RETRY_DELAY_S_MAX)
        self._retry_at_s = math.inf
        self._aging_revision = 0
        self._compact_at_s = 0.0

    def should_resync(self, link: LinkImportState, config: ClusterConfig) -> bool:
        """Returns whether to start a full sync: at once if the skipped data fits, and otherwise with a backoff, because
        the source may have deleted it or a part may fit."""
        self._retry_at_s = min(self._retry_at_s, self._monotonic() + self._backoff.interval_s)
        if self._monotonic() >= self._retry_at_s:
            self._backoff.increase()
            self._retry_at_s = math.inf
            return True
        return (
            0 < link.skipped_key_bytes <= get_free_key_bytes(self._node, config)
            or 0 < link.skipped_sticks <= self._node.state.count_importable_stick_entries()
        )

    async def compact_keys(self, link: LinkImportState, config: ClusterConfig) -> None:
        """Compacts the history of a full key store, unless automatic compaction is disabled. Deleted keys use space
        until then, and the regular compaction waits for further revisions, which a full store does not get."""
        if not link.skipped_key_bytes or self._monotonic() < self._compact_at_s:
            return
        revision = self._aging_revision
        self._aging_revision = self._node.state.revision
        self._compact_at_s = self._monotonic() + _COMPACTION_DELAY_S
        if config.storage.keep_revisions and revision > max(0, self._node.state.compacted_revision):
            request = rpc_pb2.CompactionRequest(revision=revision)
            with suppress(OutOfRange):  # another link has just compacted it
                await propose_command(self._node, CommandKind.KV_COMPACT, request.SerializeToString())
        if self._node.state.compaction_awaits_snapshot:
            self._node.snapshot()
