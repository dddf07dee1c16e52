"""Caches the flows whose latest record was written by another gateway, like the external cache of conntrackd. A
takeover installs them in the kernel. Performs no I/O.

A flow leaves the cache when the watch delivers this gateway's own record of it, so this gateway must not end the flows
in the cache. The cache also holds flows that were cut (flows/extensions.py), which are never installed.

Uncommitted records are used only for unknown flows. Such a flow counts as remote until its first committed record
arrives. If none arrives in time, the write has failed and the flow is removed, because no watch event would ever remove
it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import takewhile
from typing import Final

from rocinante.flows import iter_pairs, validate_batch
from rocinante.flows.extensions import cut_ms_of
from rocinante.flows.value import WIDE_BYTES, times_ms
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX

_FORGOTTEN: Final = ""
"""Pseudo origin of flows that this gateway wrote and whose entry was removed from the kernel while the connection may
still be alive."""


class Others:
    """The latest records of flows written by other gateways. `DirtyFlows` sets the callbacks."""

    def __init__(self) -> None:
        self.is_own: Callable[[bytes, bytes], bool] = lambda _key, _value: False
        """Callback that returns whether this gateway wrote a record."""
        self.replaced: Callable[[bytes, bytes, bytes], None] = lambda _key, _theirs, _own: None
        """Callback for when this gateway's record overwrites another gateway's."""
        self.outlives: Callable[[bytes, bytes], bool] = lambda _key, _end: False
        """Callback that returns whether an end record belongs to an earlier connection than the local flow."""
        self.is_here: Callable[[bytes], bool] = lambda _key: False
        """Callback that returns whether a flow is in the local kernel or was only just removed from it."""
        self._records: dict[str, dict[bytes, bytes]] = {}
        """Records by origin datacenter and flow key."""
        self._before: dict[str, dict[bytes, bytes]] = {}
        """The previous records, which stay in use until a full sync completes."""
        self._cut: dict[bytes, tuple[str, bytes]] = {}
        """Origin and record of each flow that was cut, by key."""
        self._untold: set[bytes] = set()
        """Keys of cut flows that the current full sync has not delivered yet."""
        self._outlived: dict[bytes, bytes] = {}
        """Cut records whose tuple a later connection has reused. A link keeps such a record alongside the later one, so
        it can be delivered again."""
        self._early: dict[bytes, tuple[bytes, float]] = {}
        """Record and commit deadline of each uncommitted flow, by key, oldest first."""
        self.home = ""
        """This gateway's datacenter, learned from the origin of its own records, or "" if unknown."""
        self.complete = False
        """Whether at least one full sync has completed."""

    def __len__(self) -> int:
        return sum(map(len, self._table.values()))

    @property
    def _table(self) -> dict[str, dict[bytes, bytes]]:
        return self._before or self._records

    def get(self, key: bytes) -> bytes | None:
        """Returns the latest committed record of a flow, or else its uncommitted record. Also works during a full
        sync."""
        if (value := self.committed(key)) is None and self._early and (early := self._early.get(key)) is not None:
            return early[0]
        return value

    def committed(self, key: bytes) -> bytes | None:
        """Returns the latest committed record of a flow, or None."""
        newest: bytes | None = None
        tables = [*self._before.values(), *self._records.values()] if self._before else self._records.values()
        for records in tables:
            value = records.get(key)
            if value is not None and (newest is None or _updated_ms(value) > _updated_ms(newest)):
                newest = value
        if self._cut and (cut := self._cut.get(key)) is not None:
            return cut[1] if newest is None or _updated_ms(cut[1]) >= _updated_ms(newest) else newest
        return newest

    def living(self, key: bytes) -> bytes | None:
        """Returns the latest record of a flow, or None if the flow is unknown or was cut."""
        value = self.get(key)
        return None if value is None or cut_ms_of(value) is not None else value

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields the key and latest record of each flow that was not cut."""
        tables = list(self._table.values())
        early = [(key, value) for key, (value, _) in self._early.items() if self.committed(key) is None]
        if len(tables) == 1 and not self._cut:
            yield from list(tables[0].items())
        else:
            for key in dict.fromkeys(key for records in tables for key in records):
                if (value := self.get(key)) is not None and (key not in self._cut or value is not self._cut[key][1]):
                    yield key, value
        yield from early

    def is_from_afar(self, key: bytes) -> bool:
        """Returns whether only other datacenters have a record of the flow. A link may deliver such a record with any
        delay."""
        return bool(self.home) and key not in self._table.get(self.home, ())

    def cut(self) -> list[bytes]:
        """Returns the keys of the flows that were cut."""
        return list(self._cut)

    def reset(self) -> None:
        """Starts a full sync, and keeps the previous records in use until it completes."""
        self._before = self._before or self._records
        self._records = {}
        self._untold = set(self._cut)

    def synced(self) -> None:
        """Completes a full sync and discards the previous records."""
        self._before = {}
        for key in self._untold:
            if self._cut.get(key, (_FORGOTTEN,))[0] != _FORGOTTEN:
                del self._cut[key]
        self._untold.clear()
        for key in [key for key in self._cut if self.living(key) is not None]:
            self._outlived[key] = self._cut.pop(key)[1]
        self.complete = True

    def put(self, origin: str, batch: bytes, now_ms: int) -> list[bytes]:
        """Applies a committed batch from the watch. Returns the keys of the flows whose latest record is from another
        gateway."""
        records = self._records.setdefault(origin, {})
        forgotten = self._records.get(_FORGOTTEN, {})
        info = validate_batch(batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX)
        theirs: dict[bytes, None] = {}
        is_own = self.is_own
        for key, value in iter_pairs(batch, info):
            deadline_ms, updated_ms = times_ms(value)
            if forgotten:
                forgotten.pop(key, None)
            if self._early:
                self._early.pop(key, None)
            if self._cut:
                self._replace_cut(key, value)
            if is_own(key, value):
                self.home = origin
                if theirs:  # a flow can occur twice in a batch
                    theirs.pop(key, None)
                if (before := records.pop(key, None)) is not None:
                    self.replaced(key, before, value)
                if len(self._records) > 1 and self._drop_older(key, updated_ms):
                    theirs[key] = None
                continue
            records.pop(key, None)
            # A deadline that is not after the update time marks an end, regardless of the local clock.
            if deadline_ms > updated_ms:
                if deadline_ms <= now_ms:  # already expired; local entries time out by themselves
                    continue
                if len(value) > WIDE_BYTES and cut_ms_of(value) is not None:
                    if self._outlived.get(key) == value:
                        continue
                    self._cut[key] = origin, value
                    self._untold.discard(key)
                else:
                    records[key] = value
            elif self.outlives(key, value):
                continue
            theirs[key] = None
        return list(theirs)

    def put_early(self, batch: bytes, now_ms: int, until_s: float) -> list[bytes]:
        """Adds the unknown flows of an uncommitted batch, which must be committed by `deadline_s`, and returns their
        keys."""
        info = validate_batch(batch, records_max=FLOW_BATCH_RECORDS_MAX, bytes_max=FLOW_BATCH_BYTES_MAX)
        new = []
        for key, value in iter_pairs(batch, info):
            deadline_ms, updated_ms = times_ms(value)
            if deadline_ms <= max(updated_ms, now_ms) or cut_ms_of(value) is not None:
                continue
            if not self.is_here(key) and self.get(key) is None:
                self._early[key] = value, until_s
                new.append(key)
        return new

    def take_lost(self, now_s: float) -> list[bytes]:
        """Removes the uncommitted flows whose commit deadline has passed, and returns their keys."""
        lost = list(takewhile(lambda key: self._early[key][1] <= now_s, self._early))
        for key in lost:
            del self._early[key]
        return lost

    def _drop_older(self, key: bytes, updated_ms: int) -> bool:
        """Removes other datacenters' records of a flow that are older than this gateway's. Returns whether a newer one
        exists, which happens when a gateway in another datacenter wrote concurrently."""
        has_later = False
        for records in self._records.values():
            if (value := records.get(key)) is None:
                continue
            if _updated_ms(value) > updated_ms:
                has_later = True
            else:
                del records[key]
        return has_later

    def _replace_cut(self, key: bytes, value: bytes) -> None:
        """Retires the cut record of a flow if the received record `value` belongs to a later connection with the same
        tuple."""
        cut = self._cut.get(key)
        if cut is not None and cut[1] != value and _updated_ms(cut[1]) <= _updated_ms(value):
            self._outlived[key] = self._cut.pop(key)[1]

    def keep(self, key: bytes, value: bytes) -> None:
        """Retains this gateway's record of a flow whose entry was removed from the kernel, because the connection may
        continue on another gateway or was cut."""
        if cut_ms_of(value) is not None:
            self._cut[key] = _FORGOTTEN, value
        else:
            self._records.setdefault(_FORGOTTEN, {})[key] = value

    def expired(self, key: bytes, soon_ms: int) -> None:
        """Handles the expiry of a local entry. Removes the flow if its record also expires by `horizon_ms`, which means
        that no other gateway has seen packets either."""
        value = self.get(key)
        if value is not None and times_ms(value)[0] <= soon_ms:
            self.forget(key)

    def forget(self, key: bytes) -> None:
        """Removes a flow from the cache so that it is never installed."""
        for records in self._table.values():
            records.pop(key, None)
        self._early.pop(key, None)

    def drop(self, origin: str, keys: Iterable[bytes]) -> None:
        """Removes flows that were deleted from the cluster or have expired."""
        tables = [self._records[name] for name in (origin, _FORGOTTEN) if name in self._records]
        for key in keys:
            for records in tables:
                records.pop(key, None)
            if self._cut and self._cut.get(key, ("",))[0] == origin:
                del self._cut[key]
            self._outlived.pop(key, None)


def _updated_ms(value: bytes) -> int:
    return times_ms(value)[1]
