"""Copies of a flow record in several origins (cluster version 6 and later).

A flow's `updated_ms` dates the last decision about it, such as a claim or move. A renewal decides nothing, so it keeps
that timestamp, and loses to every later decision or deletion. Only an origin's own datacenter may write its table, so a
datacenter that renews another's record writes a *copy* to its own: the same value with another deadline.

Reads select the newest record as before, and then the longest-lived of its copies: one that has not expired, with the
latest deadline. A reader that lacks this rule returns the same content with an earlier deadline. An expiry ends only
older records, so the other copies survive it. A deletion gets a later timestamp, and ends them all."""

from typing import Final

import numpy as np

from rocinante.flows.batch import Mask
from rocinante.flows.layout import U64_MAX
from rocinante.tables.layout import OVERFLOW
from rocinante.tables.mmap_array import I64
from rocinante.tables.rows import RowStore

DEADLINE_BYTES: Final = 8


def are_copies(first: bytes, second: bytes) -> bool:
    """Returns whether two flow values differ at most in their deadlines."""
    return first[DEADLINE_BYTES:] == second[DEADLINE_BYTES:]


def read_deadline_ms(value: bytes) -> int:
    """Returns the deadline of a flow value, or the maximum time if it has none."""
    return int.from_bytes(value[:DEADLINE_BYTES]) or U64_MAX


def mask_row_copies(store: RowStore, rows: I64, other: RowStore, other_rows: I64) -> Mask:
    """Returns a mask of the pairs of rows whose values differ at most in their deadlines."""
    layout = np.dtype([("deadline", f"V{DEADLINE_BYTES}"), ("rest", f"V{store.slot_bytes - DEADLINE_BYTES}")])
    is_copy: Mask = store.slots[rows].view(layout)["rest"] == other.slots[other_rows].view(layout)["rest"]
    is_variable = (store.states[rows] == OVERFLOW) | (other.states[other_rows] == OVERFLOW)
    for position in np.flatnonzero(is_copy & is_variable).tolist():
        is_copy[position] = are_copies(store.get_value(int(rows[position])), other.get_value(int(other_rows[position])))
    return is_copy


def mask_outlived_rows(store: RowStore, rows: I64, other: RowStore, other_rows: I64) -> Mask:
    """Returns a mask of the `rows` for which `other_rows` has a copy with a later deadline."""
    is_outlived: Mask = other.get_deadlines(other_rows) > store.get_deadlines(rows)
    return is_outlived & mask_row_copies(store, rows, other, other_rows)
