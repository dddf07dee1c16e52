"""Detects flows that have already expired, according to the cluster time, when `rocinante flow put` writes them."""

import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cached_property
from typing import Final

from rocinante.errors import RocinanteError
from rocinante.formats.duration import format_duration
lazy from rocinante.client import Client
lazy from rocinante.flows import FlowRecord

_SKEW_MS_MAX: Final = 2_000
"""If the cluster time is ahead of the local clock by more than this, clock skew is reported as the cause of the
expiry."""


def _now_ms() -> int:
    return int(time.time() * 1000)


class ExpiredFlowCounter:
    """Counts flow records that are already expired when they are written. Fetches the cluster time once, and only if a
    record has an expiry deadline."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.expired = 0
        self.expired_by_skew = 0
        """Number of expired records whose deadline is still in the future according to the local clock."""

    @cached_property
    def _skew_ms(self) -> int:
        """How far the cluster time is ahead of the local clock, or 0 if no node responds."""
        with suppress(RocinanteError):  # the write itself reports an unreachable cluster
            return self._client.cluster.status().now_ms - _now_ms()
        return 0

    def add(self, records: Iterable[FlowRecord]) -> None:
        now_ms = _now_ms()
        for record in records:
            if record.deadline_ms and record.deadline_ms <= now_ms + self._skew_ms:
                self.expired += 1
                self.expired_by_skew += record.deadline_ms > now_ms and self._skew_ms > _SKEW_MS_MAX

    def describe_clock_skew(self) -> str:
        flows = "1 flow" if self.expired_by_skew == 1 else f"{self.expired_by_skew:,} flows"
        return (
            f"{flows} had already expired on arrival: the cluster time is {format_duration(self._skew_ms)} ahead of "
            "the local clock; see `rocinante status`"
        )
