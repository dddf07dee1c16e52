"""Caches the flows whose latest record was written by another gateway, like the external cache of conntrackd. A
takeover installs them in the kernel. Performs no I/O. Compiled with Cython.

A flow leaves the cache when the watch delivers this gateway's own record of it, so this gateway must not end the flows
in the cache. The cache also holds flows that were cut (flows/extensions.py), which are never installed.

Uncommitted records are used only for unknown flows. Such a flow counts as remote until its first committed record
arrives. If none arrives in time, the write has failed and the flow is removed, because no watch event would ever remove
it."""

from collections.abc import Callable, Container, Iterable, Iterator
from itertools import chain, filterfalse, islice, takewhile
from typing import Final

from rocinante.agents.conntrack.record_codec import strip_backend
from rocinante.agents.conntrack.record_conversion import make_end_record
from rocinante.flows import iter_pairs, validate_batch
from rocinante.flows.extensions import read_cut_time_ms
from rocinante.flows.layout import STATE_OFFSET, WIDE_BYTES
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import times_ms
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX

_RETAINED_ORIGIN: Final = ""
"""Pseudo origin of flows that this gateway wrote and whose entry was removed from the kernel while the connection may
still be alive."""


class RemoteFlows:
    """The latest records of flows written by other gateways. `LocalFlows` sets the callbacks."""

    def __init__(self) -> None:
        self.is_own_record: Callable[[bytes, bytes], bool] = lambda _key, _value: False
        """Callback that returns whether this gateway wrote a record."""
        self.on_overwritten: Callable[[bytes, bytes, bytes], None] = lambda _key, _remote_value, _own_value: None
        """Callback for when this gateway's record overwrites another gateway's."""
        self.is_stale_end: Callable[[bytes, bytes], bool] = lambda _key, _end_record: False
        """Callback that returns whether an end record belongs to an earlier connection than the local flow."""
        self.get_confirmed_ms: Callable[[bytes], int] = lambda _key: -1
        """Callback that returns the time of this gateway's latest record of a flow that the watch has delivered."""
        self.is_local: Callable[[bytes], bool] = lambda _key: False
        """Callback that returns whether a flow is in the local kernel or was only just removed from it."""
        self._records: dict[str, dict[bytes, bytes]] = {}
        """Records by origin datacenter and flow key."""
        self._previous_records: dict[str, dict[bytes, bytes]] = {}
        """The previous records, which stay in use until a full sync completes."""
        self._cut_records: dict[bytes, tuple[str, bytes]] = {}
        """Origin and record of each flow that was cut, by key."""
        self._unconfirmed_cuts: set[bytes] = set()
        """Keys of cut flows that the current full sync has not delivered yet."""
        self._superseded_cuts: dict[bytes, bytes] = {}
        """Cut records whose tuple a later connection has reused. A link keeps such a record alongside the later one, so
        it can be delivered again."""
        self._uncommitted: dict[bytes, tuple[bytes, float]] = {}
        """Record and commit deadline of each uncommitted flow, by key, oldest first."""
        self.local_datacenter = ""
        """This gateway's datacenter, learned from the origin of its own records, or "" if unknown."""
        self._newest_own_ms = -1
        self._is_in_full_sync = False
        self.is_synced = False
        """Whether at least one full sync has completed."""

    @property
    def is_complete(self) -> bool:
        """Whether a flow without a record here has none in the cluster, as far as the watch has delivered it."""
        return self.is_synced and not self._is_in_full_sync

    def __len__(self) -> int:
        return sum(map(len, self._active_records.values()))

    @property
    def _active_records(self) -> dict[str, dict[bytes, bytes]]:
        return self._previous_records or self._records

    def get(self, key: bytes) -> bytes | None:
        """Returns the latest committed record of a flow, or else a record received before its Raft commit. Also works
        while all flows are being reloaded from the cluster."""
        if (
            (value := self.get_committed(key)) is None
            and self._uncommitted
            and (uncommitted := self._uncommitted.get(key)) is not None
        ):
            return uncommitted[0]
        return value

    def get_committed(self, key: bytes) -> bytes | None:
        """Returns the latest committed record of a flow, or None."""
        newest: bytes | None = None
        tables = (
            [*self._previous_records.values(), *self._records.values()]
            if self._previous_records
            else self._records.values()
        )
        for records in tables:
            value = records.get(key)
            if value is not None and (newest is None or _get_updated_ms(value) > _get_updated_ms(newest)):
                newest = value
        if self._cut_records and (cut := self._cut_records.get(key)) is not None:
            return cut[1] if newest is None or _get_updated_ms(cut[1]) >= _get_updated_ms(newest) else newest
        return newest

    def get_live(self, key: bytes) -> bytes | None:
        """Returns the latest record of a flow, or None if the flow is unknown or was cut (forcibly terminated)."""
        value = self.get(key)
        return None if value is None or read_cut_time_ms(value) is not None else value

    def items(self, excluded: Container[bytes] = ()) -> Iterator[tuple[bytes, bytes]]:
        """Yields the key and latest record of each flow that was not cut (forcibly terminated). It may omit the keys in
        `excluded`."""
        is_excluded = excluded.__contains__
        tables = list(self._active_records.values())
        uncommitted = [(key, value) for key, (value, _) in self._uncommitted.items() if self.get_committed(key) is None]
        if len(tables) == 1 and not self._cut_records:
            yield from [(key, tables[0][key]) for key in filterfalse(is_excluded, tables[0])]
        else:
            for key in dict.fromkeys(filterfalse(is_excluded, chain(*tables))):
                if (value := self.get(key)) is not None and (
                    key not in self._cut_records or value is not self._cut_records[key][1]
                ):
                    yield key, value
        yield from uncommitted

    def sample(self, spacing: int) -> dict[bytes, bytes]:
        """Returns the latest record of one in `spacing` flows, unless it was cut."""
        keys = (key for records in self._active_records.values() for key in islice(records, 0, None, spacing))
        return {key: value for key in keys if (value := self.get_live(key)) is not None}

    def is_from_other_datacenter(self, key: bytes) -> bool:
        """Returns whether only other datacenters have a record of the flow. A replication link may deliver such a
        record with any delay."""
        return bool(self.local_datacenter) and key not in self._active_records.get(self.local_datacenter, ())

    def has_cut_record(self, key: bytes) -> bool:
        return key in self._cut_records

    def get_cut_keys(self) -> list[bytes]:
        """Returns the keys of the flows that were cut (forcibly terminated)."""
        return list(self._cut_records)

    def start_full_sync(self) -> None:
        """Starts a full sync, and keeps the previous records in use until it completes."""
        self._previous_records = self._previous_records or self._records
        self._is_in_full_sync = True
        self._records = {}
        self._unconfirmed_cuts = set(self._cut_records)

    def finish_full_sync(self) -> list[bytes]:
        """Completes a full sync and discards the previous records. Returns the keys of those that it has not resent."""
        removed = [
            key
            for origin, records in self._previous_records.items()
            for key in filterfalse(self._records.get(origin, {}).__contains__, records)
        ]
        self._previous_records = {}
        for key in self._unconfirmed_cuts:
            if self._cut_records.get(key, (_RETAINED_ORIGIN,))[0] != _RETAINED_ORIGIN:
                del self._cut_records[key]
        self._unconfirmed_cuts.clear()
        for key in [key for key in self._cut_records if self.get_live(key) is not None]:
            self._superseded_cuts[key] = self._cut_records.pop(key)[1]
        self.is_synced = True
        self._is_in_full_sync = False
        return removed

    def apply_batch(self, origin: str, batch: bytes, now_ms: int) -> list[bytes]:
        """Applies a committed batch from the watch. Returns the keys of the flows whose latest record is from another
        gateway."""
        records = self._records.setdefault(origin, {})
        retained = self._records.get(_RETAINED_ORIGIN, {})
        info = validate_batch(batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX)
        remote_keys: dict[bytes, None] = {}
        is_own_record = self.is_own_record
        for key, stored in iter_pairs(batch, info):
            value = strip_backend(stored)
            deadline_ms, updated_ms = times_ms(value)
            if retained:
                retained.pop(key, None)
            if self._uncommitted:
                self._uncommitted.pop(key, None)
            if self._cut_records:
                self._supersede_cut_record(key, value)
            if is_own_record(key, value):
                # Another datacenter's takeover or renewal copies a record with its timestamp, after the original.
                if updated_ms > self._newest_own_ms:
                    self._newest_own_ms = updated_ms
                    self.local_datacenter = origin
                if remote_keys:  # a flow can occur twice in a batch
                    remote_keys.pop(key, None)
                if (previous := records.pop(key, None)) is not None:
                    self.on_overwritten(key, previous, value)
                if len(self._records) > 1 and self._drop_older_records(key, updated_ms):
                    remote_keys[key] = None
                continue
            records.pop(key, None)
            if updated_ms < deadline_ms <= now_ms and value[STATE_OFFSET] in CLOSED_STATES:  # no end record may follow
                value, deadline_ms = make_end_record(value, updated_ms), updated_ms
            # A deadline that is not after the update time marks an end, regardless of the local clock.
            if deadline_ms > updated_ms:
                if deadline_ms <= now_ms:  # already expired; local entries time out by themselves
                    continue
                if len(value) > WIDE_BYTES and read_cut_time_ms(value) is not None:
                    if self._superseded_cuts.get(key) == value:
                        continue
                    self._cut_records[key] = origin, value
                    self._unconfirmed_cuts.discard(key)
                elif self._is_in_full_sync and updated_ms < self.get_confirmed_ms(key):
                    continue  # this gateway's record has replaced it, and a full sync has no order
                else:
                    records[key] = value
            else:
                if len(self._records) > 1:  # the cluster deletes them only when this record expires
                    self._drop_older_records(key, updated_ms)
                if self.is_stale_end(key, value):
                    continue
            remote_keys[key] = None
        return list(remote_keys)

    def apply_uncommitted_batch(self, batch: bytes, now_ms: int, deadline_s: float) -> list[bytes]:
        """Adds the unknown flows of a batch that was received before its Raft commit, and returns their keys. The batch
        must be committed by `deadline_s`."""
        info = validate_batch(batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX)
        added_keys = []
        for key, value in iter_pairs(batch, info):
            deadline_ms, updated_ms = times_ms(value)
            if deadline_ms <= max(updated_ms, now_ms) or read_cut_time_ms(value) is not None:
                continue
            if not self.is_local(key) and self.get(key) is None:
                self._uncommitted[key] = strip_backend(value), deadline_s
                added_keys.append(key)
        return added_keys

    def take_timed_out_flows(self, now_s: float) -> list[bytes]:
        """Removes the flows that were received before their Raft commit and were not committed in time, and returns
        their keys."""
        timed_out = list(takewhile(lambda key: self._uncommitted[key][1] <= now_s, self._uncommitted))
        for key in timed_out:
            del self._uncommitted[key]
        return timed_out

    def _drop_older_records(self, key: bytes, updated_ms: int) -> bool:
        """Removes other datacenters' records of a flow that are not newer than `updated_ms`. Returns whether a newer
        one exists, which happens when a gateway in another datacenter wrote concurrently."""
        has_later = False
        for records in self._records.values():
            if (value := records.get(key)) is None:
                continue
            if _get_updated_ms(value) > updated_ms:
                has_later = True
            else:
                del records[key]
        return has_later

    def _supersede_cut_record(self, key: bytes, value: bytes) -> None:
        """Retires the record that forcibly terminated a flow, if the received record `value` belongs to a later
        connection with the same tuple."""
        cut = self._cut_records.get(key)
        if cut is not None and cut[1] != value and _get_updated_ms(cut[1]) <= _get_updated_ms(value):
            self._superseded_cuts[key] = self._cut_records.pop(key)[1]

    def retain_local_record(self, key: bytes, value: bytes) -> None:
        """Retains this gateway's record of a flow whose entry was removed from the kernel, because the connection may
        continue on another gateway or was forcibly terminated."""
        if read_cut_time_ms(value) is not None:
            self._cut_records[key] = _RETAINED_ORIGIN, value
        else:
            self._records.setdefault(_RETAINED_ORIGIN, {})[key] = value

    def handle_local_expiry(self, key: bytes, horizon_ms: int) -> None:
        """Handles the expiry of a local entry. Removes the flow if its record also expires by `horizon_ms`, which means
        that no other gateway has seen packets either."""
        value = self.get(key)
        if value is not None and times_ms(value)[0] <= horizon_ms:
            self.remove(key)

    def remove(self, key: bytes) -> None:
        """Removes a flow from the cache so that it is never installed."""
        for records in self._active_records.values():
            records.pop(key, None)
        self._uncommitted.pop(key, None)

    def apply_deletes(self, origin: str, keys: Iterable[bytes]) -> None:
        """Removes flows that were deleted from the cluster or have expired."""
        tables = [self._records[name] for name in (origin, _RETAINED_ORIGIN) if name in self._records]
        for key in keys:
            for records in tables:
                records.pop(key, None)
            if self._cut_records and self._cut_records.get(key, ("",))[0] == origin:
                del self._cut_records[key]
            self._superseded_cuts.pop(key, None)


def _get_updated_ms(value: bytes) -> int:
    return times_ms(value)[1]
