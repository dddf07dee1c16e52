"""Defines `ReplicatedState`, the container for all replicated data. `applier.py` modifies it, and `machine.py`
synchronizes access to it."""

from dataclasses import dataclass, field
from functools import partial

from rocinante.state.auth_store import AuthStore
from rocinante.state.cluster_versions import FIRST_CLUSTER_VERSION, ClusterVersion
from rocinante.state.kv.mvcc import KvStore
from rocinante.state.leases import LeaseTable
from rocinante.state.log_epochs import LogEpochs
from rocinante.state.replicated_keys.keys import ReplicatedKeys
from rocinante.state.sessions import SessionTable
from rocinante.state.stick_tables.store import StickTables
from rocinante.tables.duplicate_flows import DuplicateFlowCounter
from rocinante.tables.flow_rows import FlowRowStore
from rocinante.tables.flows import FlowTables
from rocinante.tables.mmap_array import CurrentLogEntry

Alarms = frozenset[tuple[int, int]]
"""The active etcd alarms, as (member ID, `etcdserverpb.AlarmType`) pairs."""


@dataclass(slots=True)
class ReplicatedState:
    """All data that Raft replicates: keys, leases, flows, stick tables, sessions, users and alarms."""

    index: int = 0
    term: int = 0
    now_ms: int = 0
    time_corrections: int = 0
    uptime_ms: int = 0
    """Total time for which the cluster has had a leader (`leases.py`). It is initialized to `now_ms` on the upgrade to
    cluster version 3, and unused before."""
    cluster_version: ClusterVersion = FIRST_CLUSTER_VERSION
    log_epochs: LogEpochs = field(default_factory=LogEpochs)
    store: KvStore = field(default_factory=KvStore)
    entry: CurrentLogEntry = field(default_factory=CurrentLogEntry)
    tables: FlowTables = field(init=False)
    sessions: SessionTable = field(default_factory=SessionTable)
    replicated_keys: ReplicatedKeys = field(init=False)
    leases: LeaseTable = field(init=False)
    sticks: StickTables = field(init=False)
    auth_store: AuthStore = field(default_factory=AuthStore)
    alarms: Alarms = frozenset()

    def __post_init__(self) -> None:
        self.leases = LeaseTable(self.store)
        self.replicated_keys = ReplicatedKeys(self.store, self.leases, self.entry)
        self.tables = FlowTables(partial(FlowRowStore, entry=self.entry), self.entry)
        self.tables.duplicates, links = DuplicateFlowCounter(), self.tables.links
        self.sticks = StickTables(
            self.entry,
            lambda: self.cluster_version,
            lambda: links.max_skew_ms,
            lambda: links.tracks_changes or bool(links.imports),
        )

    @property
    def session_clock_ms(self) -> int:
        """The current time on the clock that measures session idleness: the uptime, or the cluster time before cluster
        version 3."""
        return self.uptime_ms if self.cluster_version.expires_by_uptime else self.now_ms

    def reset_change_tracking(self) -> None:
        """Clears the tombstones and the log indexes at which rows last changed. Used when a new cluster starts from
        this state, because no datacenter can request changes since an earlier index from it."""
        self.tables.tombstones.clear()
        for rows in (*self.tables.get_all_stores(), *self.sticks.all_row_stores()):
            rows.change_indexes[: rows.used] = 0
