"""The cluster's flows whose last record is from another gateway. A take-over installs them in this kernel. PURE.

A flow is removed from this table when the watch reports this gateway's own record of it. So this gateway must not end
the flows in this table. The table also has flows that were cut off (flows/extensions.py), which are never installed.

Records that are not committed yet (*early* ones) are used only for unknown flows. Such a flow counts as another
gateway's until its first committed record arrives. If none arrives in time, the write has failed. The flow is then
removed, because no change of the cluster would remove it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import takewhile
from typing import Final

from rocinante.flows import iter_pairs, validate_batch
from rocinante.flows.extensions import cut_ms_of
from rocinante.flows.value import WIDE_BYTES, times_ms
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX

_FORGOTTEN: Final = ""
"""The origin of flows that this gateway wrote and whose entry has left the kernel, although the connection may
continue."""


class Others:
    """The flows of other gateways. The table of this kernel's flows (dirty_flows.py) sets the functions."""

    def __init__(self) -> None:
        self.is_own: Callable[[bytes, bytes], bool] = lambda _key, _value: False
        """Returns whether this gateway wrote a record."""
        self.replaced: Callable[[bytes, bytes, bytes], None] = lambda _key, _theirs, _own: None
        """Called when such a record replaces another gateway's."""
        self.outlives: Callable[[bytes, bytes], bool] = lambda _key, _end: False
        """Returns whether this kernel's flow began after an end, so that the end is of an earlier connection."""
        self.is_here: Callable[[bytes], bool] = lambda _key: False
        """Returns whether this kernel has a flow, or had it until a moment ago."""
        self._records: dict[str, dict[bytes, bytes]] = {}
        """Datacenter that wrote the records → key → record."""
        self._before: dict[str, dict[bytes, bytes]] = {}
        """The old table while the whole table is sent again. It is used until the new one is complete."""
        self._cut: dict[bytes, tuple[str, bytes]] = {}
        """Flows that were cut off: key → (origin, record)."""
        self._untold: set[bytes] = set()
        """While the whole table is sent again: flows that were cut off and have not arrived yet."""
        self._outlived: dict[bytes, bytes] = {}
        """Records of flows that were cut off before a later connection got their tuple. A link keeps such a record
        beside the later one, so it can arrive again."""
        self._early: dict[bytes, tuple[bytes, float]] = {}
        """Flows that are not committed yet: key → (record, the time until which it must be committed); the oldest
        first."""
        self.home = ""
        """This gateway's datacenter, as the watch names it with this gateway's records; "": not known."""
        self.complete = False
        """Whether the whole table has arrived at least once."""

    def __len__(self) -> int:
        return sum(map(len, self._table.values()))

    @property
    def _table(self) -> dict[str, dict[bytes, bytes]]:
        return self._before or self._records

    def get(self, key: bytes) -> bytes | None:
        """Returns the newest record of a flow, also while the whole table is sent again."""
        if (value := self.committed(key)) is None and self._early and (early := self._early.get(key)) is not None:
            return early[0]
        return value

    def committed(self, key: bytes) -> bytes | None:
        """Returns the newest committed record of a flow."""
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
        """Returns the newest record of a flow, or None if the flow was cut off."""
        value = self.get(key)
        return None if value is None or cut_ms_of(value) is not None else value

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields key and newest record of each flow that was not cut off."""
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
        """Whether only other datacenters have a record of the flow. A link may deliver a record at any later time."""
        return bool(self.home) and key not in self._table.get(self.home, ())

    def cut(self) -> list[bytes]:
        """Returns the flows that were cut off."""
        return list(self._cut)

    def reset(self) -> None:
        """Begins a new copy of the whole table."""
        self._before = self._before or self._records
        self._records = {}
        self._untold = set(self._cut)

    def synced(self) -> None:
        """Reports that the whole table has arrived."""
        self._before = {}
        for key in self._untold:
            if self._cut.get(key, (_FORGOTTEN,))[0] != _FORGOTTEN:
                del self._cut[key]
        self._untold.clear()
        for key in [key for key in self._cut if self.living(key) is not None]:
            self._outlived[key] = self._cut.pop(key)[1]
        self.complete = True

    def put(self, origin: str, batch: bytes, now_ms: int) -> list[bytes]:
        """Applies a batch from the cluster. Returns the keys of flows whose last record is another gateway's."""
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
                if theirs:  # a batch may have a flow twice
                    theirs.pop(key, None)
                if (before := records.pop(key, None)) is not None:
                    self.replaced(key, before, value)
                if len(self._records) > 1 and self._drop_older(key, updated_ms):
                    theirs[key] = None
                continue
            records.pop(key, None)
            # a deadline before the update time is an end, whatever this host's clock says
            if deadline_ms > updated_ms:
                if deadline_ms <= now_ms:  # it has expired, as its entries do by themselves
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
        """Adds the unknown flows of a batch that is not committed yet, and must be by `until_s`. Returns their keys."""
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
        """Removes the flows that were not committed in time, and returns them."""
        lost = list(takewhile(lambda key: self._early[key][1] <= now_s, self._early))
        for key in lost:
            del self._early[key]
        return lost

    def _drop_older(self, key: bytes, updated_ms: int) -> bool:
        """Removes records of the flow by other datacenters that are older than this gateway's. Returns whether there
        is a later one, because a gateway of another datacenter wrote at the same time."""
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
        """Removes a cut-off flow if a later connection has the same tuple. `value`: a record that has arrived."""
        cut = self._cut.get(key)
        if cut is not None and cut[1] != value and _updated_ms(cut[1]) <= _updated_ms(value):
            self._outlived[key] = self._cut.pop(key)[1]

    def keep(self, key: bytes, value: bytes) -> None:
        """Keeps a record of this gateway whose entry has left the kernel. The connection may continue at another
        gateway, or was cut off."""
        if cut_ms_of(value) is not None:
            self._cut[key] = _FORGOTTEN, value
        else:
            self._records.setdefault(_FORGOTTEN, {})[key] = value

    def expired(self, key: bytes, soon_ms: int) -> None:
        """Handles an entry that has expired in this kernel. If its record ends by `soon_ms`, no packet has arrived at
        another gateway either, and the flow is removed."""
        value = self.get(key)
        if value is not None and times_ms(value)[0] <= soon_ms:
            self.forget(key)

    def forget(self, key: bytes) -> None:
        """Removes a flow, so that it is never installed."""
        for records in self._table.values():
            records.pop(key, None)
        self._early.pop(key, None)

    def drop(self, origin: str, keys: Iterable[bytes]) -> None:
        """Removes flows that were deleted or have ended."""
        tables = [self._records[name] for name in (origin, _FORGOTTEN) if name in self._records]
        for key in keys:
            for records in tables:
                records.pop(key, None)
            if self._cut and self._cut.get(key, ("",))[0] == origin:
                del self._cut[key]
            self._outlived.pop(key, None)


def _updated_ms(value: bytes) -> int:
    return times_ms(value)[1]
