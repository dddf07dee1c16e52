"""Detects flows that `rocinante flow put` writes after their deadline, by the cluster's clock."""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Final

from rocinante.cli.output import duration
from rocinante.errors import RocinanteError

if TYPE_CHECKING:
    from rocinante.client import Client
    from rocinante.flows import FlowRecord

_SKEW_MS_MAX: Final = 2_000
"""A larger difference between the cluster's clock and this host's is reported as the cause."""


def _now_ms() -> int:
    return int(time.time() * 1000)


class ExpiryCheck:
    """Counts expired records. It reads the cluster's time once, and only if a record has a deadline."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.expired = 0
        self.by_skew = 0
        """Expired records whose deadline is still ahead by this host's clock."""

    @cached_property
    def _skew_ms(self) -> int:
        """How far the cluster's clock is ahead of this host's; 0 if the node does not report its time."""
        with suppress(RocinanteError):  # the write reports an unreachable cluster
            if cluster_ms := self._client.cluster.status().now_ms:
                return cluster_ms - _now_ms()
        return 0

    def add(self, records: Iterable[FlowRecord]) -> None:
        now_ms = _now_ms()
        for record in records:
            if record.deadline_ms and record.deadline_ms <= now_ms + self._skew_ms:
                self.expired += 1
                self.by_skew += record.deadline_ms > now_ms and self._skew_ms > _SKEW_MS_MAX

    def skew_problem(self) -> str:
        flows = "1 flow" if self.by_skew == 1 else f"{self.by_skew:,} flows"
        return (
            f"{flows} had already expired on arrival: the cluster's clock is {duration(self._skew_ms)} ahead of this"
            " host's; see `rocinante status`"
        )
