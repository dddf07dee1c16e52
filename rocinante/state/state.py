"""Defines `ReplicatedState`, the container for all replicated data. `applier.py` modifies it, and `machine.py`
synchronizes access to it."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial

from rocinante.state.auth_store import Accounts
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.leases import Leases
from rocinante.state.replicated_keys.keys import LinkedKeys
from rocinante.state.sessions import Sessions
from rocinante.state.sticks.tables import StickTables
from rocinante.state.versions import FIRST, Rules
from rocinante.tables.duplicates import Duplicates
from rocinante.tables.flow_rows import FlowRows
from rocinante.tables.flows import FlowTables
from rocinante.tables.mmap_array import Entry

Alarms = frozenset[tuple[int, int]]
"""The active etcd alarms, as (member ID, `etcdserverpb.AlarmType`) pairs."""


@dataclass(slots=True)
class State:
    """All data that Raft replicates: keys, leases, flows, stick tables, sessions, users and alarms."""

    index: int = 0
    term: int = 0
    now_ms: int = 0
    time_corrections: int = 0
    uptime_ms: int = 0
    """Total time for which the cluster has had a leader (`leases.py`). It is initialized to `now_ms` on the upgrade to
    cluster version 3, and unused before."""
    rules: Rules = FIRST
    store: KvStore = field(default_factory=KvStore)
    entry: Entry = field(default_factory=Entry)
    tables: FlowTables = field(init=False)
    sessions: Sessions = field(default_factory=Sessions)
    keys: LinkedKeys = field(init=False)
    leases: Leases = field(init=False)
    sticks: StickTables = field(init=False)
    accounts: Accounts = field(default_factory=Accounts)
    alarms: Alarms = frozenset()

    def __post_init__(self) -> None:
        self.leases = Leases(self.store)
        self.keys = LinkedKeys(self.store)
        self.tables = FlowTables(partial(FlowRows, entry=self.entry), self.entry)
        self.tables.duplicates, links = Duplicates(), self.tables.links
        self.sticks = StickTables(self.entry, lambda: self.rules, lambda: links.ahead_ms)

    @property
    def idle_ms(self) -> int:
        """The current time on the clock that measures session idleness: the uptime, or the cluster time before cluster
        version 3."""
        return self.uptime_ms if self.rules.by_uptime else self.now_ms

    def forget_changes(self) -> None:
        """Clears the tombstones and the log indexes at which rows last changed. Used when a new cluster starts from
        this state, because no datacenter can request changes since an earlier index from it."""
        self.tables.traces.clear()
        for rows in (*self.tables.all_rows(), *self.sticks.all_rows()):
            rows.changed[: rows.used] = 0
