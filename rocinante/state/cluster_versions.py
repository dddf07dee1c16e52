"""Cluster versions: numbered sets of the limits and features that affect the result of a command. They must be
identical on all nodes, even during a rolling upgrade.

The active version is part of the replicated state and applies to all commands. A log entry (`EntryKind.RULES`) switches
to a newer version. `server/node/consensus/cluster_version.py` decides when the leader proposes it. To add a command or
change its behavior, add a version here. A released version never changes, because stored logs are replayed with it.

A version has a flag only for a rule that changes the result of an existing command. An optional field needs none
below `OLDEST_SERVED_VERSION`, because no release proposed it before the version that introduced it."""

import struct
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.state.command import CommandKind

_VERSION_LAYOUT: Final = struct.Struct(">I")
COMMAND_MIN_VERSIONS: Final[dict[int, int]] = {
    CommandKind.KV_PUT: 1,
    CommandKind.KV_DELETE: 1,
    CommandKind.KV_TXN: 1,
    CommandKind.KV_COMPACT: 1,
    CommandKind.FLOW_PUT: 1,
    CommandKind.FLOW_DELETE: 1,
    CommandKind.FLOW_EXPIRE: 1,
    CommandKind.FLOW_DELETE_WHERE: 1,
    CommandKind.CLOCK: 1,
    CommandKind.SESSION_OPEN: 1,
    CommandKind.SESSION_CLOSE: 1,
    CommandKind.LINK_INCARNATION: 2,
    CommandKind.LINK_IMPORT: 2,
    CommandKind.LINK_SWEEP: 2,
    CommandKind.LINK_SET: 2,
    CommandKind.LINK_TAKE: 2,
    CommandKind.LINK_KEYS: 2,
    CommandKind.LINK_TIME: 2,
    CommandKind.STICK_PUT: 2,
    CommandKind.STICK_CLEAR: 2,
    CommandKind.STICK_EXPIRE: 2,
    CommandKind.LEASE_GRANT: 2,
    CommandKind.LEASE_REVOKE: 2,
    CommandKind.LEASE_KEEP: 2,
    CommandKind.LEASE_EXPIRE: 2,
    CommandKind.AUTH: 2,
    CommandKind.AS_OF: 2,
    CommandKind.UPTIME: 3,
    CommandKind.KV_REFUSED: 3,
    CommandKind.FLOW_END: 5,
    CommandKind.FLOW_UPDATE: 5,
    CommandKind.ETCD_ALARM: 5,
    CommandKind.LINK_EPOCH: 5,
    CommandKind.LINK_REWIND: 5,
    CommandKind.LINK_RECOVER: 5,
    CommandKind.CLOCK_SET: 5,
    CommandKind.CLOCK_FENCE: 5,
    CommandKind.LINK_EXPIRE_KEYS: 6,
    CommandKind.LINK_DROP: 6,
    CommandKind.FLOW_END_WHERE: 6,
    CommandKind.FLOW_RELEASE: 7,
    CommandKind.FLOW_PUT_IF: 8,
    CommandKind.FLOW_RELEASE_ANY: 9,
}
"""The first cluster version in which each command may be proposed and applied."""


class ClusterVersion(NamedTuple):
    """The limits and feature flags that determine how commands are applied in one cluster version."""

    number: int
    value_bytes_max: int
    """Maximum size of a key's value."""
    expires_by_uptime: bool = False
    """Whether leases and client sessions expire by the cluster uptime (`leases.py`) instead of the cluster time."""
    future_stamped_clears: bool = False
    """Whether clearing stick entries assigns a future stamp, and a STICK_PUT command reports which clears its writer
    had seen (`stick_tables/rows.py`)."""
    incremental_stamps: bool = False
    """Whether the tombstones of a revision with more than `LINK_BULK_KEYS` changes are stored and purged as a group,
    and stamped incrementally (`replicated_keys/prefix_versions.py`)."""
    backdates_lease_expiry: bool = False
    """Whether the deletion of an expired lease's replicated keys is dated at the time they were written, so that a
    later write in another datacenter wins. This does not apply to a lease with more than `LINK_BULK_KEYS` keys."""
    causal_links: bool = False
    """Whether flow writes are causally ordered (`flow_causal_order.py`), link positions have epochs
    (`tables/replication_history.py`), and a flow table at capacity skips only the new flows of a link."""
    log_epochs: bool = False
    """Whether the log has epochs, with which a watch position identifies a history (`log_epochs.py`)."""
    neutral_renewals: bool = False
    """Whether a renewal or takeover keeps a flow's timestamp (`tables/record_copies.py`), and an update derives its
    deadline from the stored record (`flow_lifetimes.py`)."""
    replicates_leases: bool = False
    """Whether the stamp of a replicated key names its lease, so that the key expires even if its writer is lost."""
    spares_new_stick_entries: bool = False
    """Whether stick entries survive an earlier clear in another datacenter (`stick_tables/new_entries.py`)."""
    bounded_shared_imports: bool = False
    """Whether a link skips the keys and stick entries that do not fit, and can repair keys after a digest mismatch."""
    monotonic_tombstones: bool = False
    """Whether another deletion of a flow keeps the timestamp of its tombstone, if that is later."""
    expiry_notes: bool = False
    """Whether the cluster records and imports which deletions result from an expiry (`tables/expiries.py`)."""
    deletion_runs: bool = False
    """Whether consecutive small flow deletions are applied as one (`flow_deletion_runs.py`)."""
    protected_status: bool = False
    """Whether status records are exempt from the flow quota and from deletions that do not name their zone."""
    revokes_unused_leases: bool = False
    """Whether the lease of a write with a `ttl` is revoked once it has no key (`unused_leases.py`)."""
    universal_tombstones: bool = False
    """Whether a cluster without links keeps the tombstones of deleted flows too."""
    neutral_recovery_tables: bool = False
    """Whether a shortened deadline in a replica that is being recovered leaves no tombstone. The merge removes the
    record from that table, after which the tombstone would count as the end of a live flow."""
    implied_stick_clears: bool = False
    """Whether a stick entry that follows a clear counts as that clear's arrival (`stick_tables/new_entries.py`)."""
    relayed_clocks: bool = False
    """Whether timestamps also follow the fastest clock that any linked datacenter has reached."""
    lossless_time_steps: bool = False
    """Whether a forward correction of the cluster time moves every deadline, so that no flow expires early."""
    guess_notes: bool = False
    """Whether a backdated write survives the releases that precede its decision (`flow_guesses.py`)."""
    unhidden_releases: bool = False
    """Whether a release prevents a delayed write even after a later session of the flow has expired."""

    def supports(self, kind: CommandKind) -> bool:
        return self.number >= COMMAND_MIN_VERSIONS[kind]


FIRST_CLUSTER_VERSION: Final = ClusterVersion(1, value_bytes_max=512 * limits.KIB)
_VERSION_2: Final = FIRST_CLUSTER_VERSION._replace(number=2, value_bytes_max=limits.VALUE_BYTES_MAX)
_VERSION_3: Final = _VERSION_2._replace(
    number=3, expires_by_uptime=True, future_stamped_clears=True, incremental_stamps=True
)
_VERSION_4: Final = _VERSION_3._replace(number=4, backdates_lease_expiry=True)
_VERSION_5: Final = _VERSION_4._replace(number=5, causal_links=True)
_VERSION_6: Final = _VERSION_5._replace(
    number=6,
    neutral_renewals=True,
    log_epochs=True,
    replicates_leases=True,
    spares_new_stick_entries=True,
    bounded_shared_imports=True,
    monotonic_tombstones=True,
)
_VERSION_7: Final = _VERSION_6._replace(number=7, expiry_notes=True, deletion_runs=True)
_VERSION_8: Final = _VERSION_7._replace(number=8, protected_status=True)
_VERSION_9: Final = _VERSION_8._replace(
    number=9,
    revokes_unused_leases=True,
    universal_tombstones=True,
    neutral_recovery_tables=True,
    implied_stick_clears=True,
    relayed_clocks=True,
    lossless_time_steps=True,
    guess_notes=True,
    unhidden_releases=True,
)
_ALL_VERSIONS: Final = (
    FIRST_CLUSTER_VERSION,
    _VERSION_2,
    _VERSION_3,
    _VERSION_4,
    _VERSION_5,
    _VERSION_6,
    _VERSION_7,
    _VERSION_8,
    _VERSION_9,
)
LATEST_CLUSTER_VERSION: Final = _ALL_VERSIONS[-1]
OLDEST_SERVED_VERSION: Final = _VERSION_8
"""The latest version of the previous release. Older ones are only replayed, so code that proposes commands may assume
every feature of this one."""


def get_cluster_version(number: int) -> ClusterVersion:
    """Returns the cluster version with this number. Raises ValueError if this release does not support it, because a
    node that continued with another version would diverge from the cluster."""
    if not 1 <= number <= len(_ALL_VERSIONS):
        raise ValueError(
            f"cluster version {number} is not supported (this release supports 1 to {len(_ALL_VERSIONS)}): "
            "install a newer release"
        )
    return _ALL_VERSIONS[number - 1]


def encode_cluster_version(number: int) -> bytes:
    """Encodes a cluster version number as the data of a RULES log entry."""
    return _VERSION_LAYOUT.pack(number)


def decode_cluster_version(data: bytes) -> int:
    """Decodes the cluster version number from a RULES log entry. Raises ValueError."""
    if len(data) != _VERSION_LAYOUT.size:
        raise ValueError(f"the encoded cluster version has {len(data)} bytes, expected {_VERSION_LAYOUT.size}")
    number: int = _VERSION_LAYOUT.unpack(data)[0]
    return number
