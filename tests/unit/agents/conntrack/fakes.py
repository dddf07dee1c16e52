"""A fake gateway and a fake kernel for the unit tests of the conntrack agent."""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Callable, Sequence
from typing import cast

from rocinante.agents.conntrack.ctnetlink import Installer
from rocinante.agents.conntrack.entry import Entry
from rocinante.agents.conntrack.installer import Installing
from rocinante.agents.conntrack.local_flows import Table
from rocinante.agents.conntrack.remote_flows import Others
from rocinante.agents.conntrack.scope import Scope
from rocinante.flows import FlowRecord, decode_batch, encode_batch
from tests.support.conntrack_entries import NOW


class Gateway:
    """A gateway's `LocalFlows` and `RemoteFlows`, connected as in the agent."""

    def __init__(self, scope: Scope | None = None) -> None:
        self.others = Others()
        self.table = Table(scope or Scope(), self.others)
        self.table.now_ms = NOW

    def written(self) -> list[FlowRecord]:
        """Writes the pending flows and returns their records. As with a real cluster, this gateway also receives
        them."""
        records = []
        for _, batch in self.table.take(100):
            records += decode_batch(batch)
            self.others.put("dc1", batch, self.table.now_ms)
        return records

    def tells(self, other: Gateway, connection: Entry) -> None:
        """Adds a connection to this gateway and delivers the resulting record to `other`."""
        self.table.seen(connection)
        other.hears(*self.written())

    def installs(self) -> bytes:
        """Marks the only remote flow as installed and returns its key."""
        ((key, value),) = self.others.items()
        self.table.installed(key, value)
        return key

    def survey(self, *entries: Entry) -> int:
        """Simulates a table scan that finds `entries`, and returns the result of `finish_scan`."""
        self.table.begin_survey()
        for each in entries:
            self.table.found(each)
        return self.table.end_survey()

    def hears(self, *records: FlowRecord, origin: str = "dc1") -> None:
        for batch in encode_batch(records):
            self.others.put(origin, batch, self.table.now_ms)


class Kernel:
    """A fake `CtnetlinkClient` that records its calls by method name. New entries conflict with `existing` entries."""

    def __init__(self, *there: Entry) -> None:
        self.there = there
        self.told: list[tuple[str, int]] = []
        self.failed: Counter[int] = Counter()

    def __getattr__(self, name: str) -> Callable[[Sequence[Entry]], dict[int, int]]:
        def take(entries: Sequence[Entry]) -> dict[int, int]:
            self.told += [(name, entry.source[-1]) for entry in entries]
            return dict.fromkeys(range(len(entries)), errno.EEXIST) if name == "create" and self.there else {}

        return take

    def find(self, _: Entry) -> list[Entry]:
        return list(self.there)


def taken_over(gateway: Gateway, kernel: Kernel) -> list[tuple[str, int]]:
    work = Installing(gateway.table, gateway.others, Scope(), cast(Installer, kernel), cast(Installer, kernel))
    work.loosen()
    work.begin()
    while work.is_busy:
        work.go_on()
    return kernel.told
