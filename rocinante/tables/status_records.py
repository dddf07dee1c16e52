"""Protects the status records of backends (`flows/session.py`) from what happens to the flows around them.

A full table is an incident, and a drain must work during one. Such a table therefore still accepts status records, from
two *reserves* of `STATUS_RESERVE_RECORDS` each: one for the operators' intents, and one for everything that balancers
and nodes write by themselves. A writer thus cannot grow the table without limit, and reports cannot crowd out a state.
A reserve counts the records of all origins, including those that were written while the table had room."""

from collections.abc import Iterable, Sequence
from functools import cached_property

import numpy as np

from rocinante.flows import FlowFilter
from rocinante.flows.batch import Mask, RawArray, view_key_fields
from rocinante.flows.session import StatusKind, mask_status_keys
from rocinante.tables import constants
from rocinante.tables.flow_commands import RowRange
from rocinante.tables.flow_rows import FlowRowStore, ParsedFlowBatch, find_matching_rows, iter_batch_keys


class StatusReserve:
    """Admits the status records of one write. It is valid until the tables change."""

    def __init__(self, stores: Sequence[FlowRowStore], target: FlowRowStore | None) -> None:
        """`target` is the one of the `stores` to which the records would be written, if it exists yet."""
        self._stores = stores
        self._target = target

    @cached_property
    def _free_records(self) -> dict[bool, int]:
        """The room for intents (True) and for other records (False). It is negative if a reserve is exceeded."""
        free = dict.fromkeys((True, False), constants.STATUS_RESERVE_RECORDS)
        for store in self._stores:
            is_intent = _mask_intents(store.keys[store.find_status_rows(with_superseded=True)])
            for kind in free:
                free[kind] -= int(np.count_nonzero(is_intent == kind))
        return free

    def admit(self, keys: RawArray) -> Mask:
        """Returns a mask of the keys that are those of status records and fit, and deducts the new ones."""
        is_admitted = mask_status_keys(keys)
        if not is_admitted.any():
            return is_admitted
        is_new = np.ones(len(keys), np.bool_) if self._target is None else self._target.find(keys) < 0
        is_intent = _mask_intents(keys)
        for kind, free in self._free_records.items():
            is_of_kind = is_admitted & (is_intent == kind)
            new = np.flatnonzero(is_of_kind & is_new)
            is_admitted[is_of_kind if free < 0 else new[free:]] = False
            self._free_records[kind] -= len(new[: max(0, free)])
        return is_admitted

    def admit_batches(self, batches: Iterable[ParsedFlowBatch]) -> bool:
        """Returns whether the batches consist of status records, all of which fit."""
        return all(self.admit(keys).all() for batch in batches for keys in iter_batch_keys(batch))


def _mask_intents(status_keys: RawArray) -> Mask:
    is_intent: Mask = view_key_fields(status_keys)["b_port"] == StatusKind.INTENT
    return is_intent


def count_status_records(stores: Iterable[FlowRowStore], *, distinct: bool = False) -> int:
    """Counts the status records in the stores. With `distinct`, a key that several of them have counts once."""
    keys = [store.keys[rows] for store in stores if (rows := store.find_status_rows()).size]
    if distinct and len(keys) > 1:
        return len({key for array in keys for key in array.tolist()})
    return sum(map(len, keys))


def split_at_status_rows(store: FlowRowStore, rows: RowRange, flow_filter: FlowFilter) -> list[RowRange]:
    """Returns the fewest parts of `rows` that contain every match of a filter, except for the status records."""
    matches = find_matching_rows(store, rows.first, rows.stop, flow_filter, 0)
    is_status = mask_status_keys(store.keys[matches])
    if not is_status.any():
        return [rows]
    targets = matches[~is_status]
    runs = np.split(targets, np.unique(np.searchsorted(targets, matches[is_status])))
    return [rows._replace(first=int(run[0]), stop=int(run[-1]) + 1) for run in runs if run.size]
