"""Counts flow records by service, for the reserves of a full table (`session_reserve.py`).

The *label* of a session is the stored name of its service. All listings have the label `LISTINGS`. The label of any
other flow is empty."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

import numpy as np

from rocinante.flows.batch import RawArray
from rocinante.flows.layout import KEY_V6_BYTES
from rocinante.flows.session import LISTING_PORT, SESSION_KEY_PREFIX, SESSION_PORT
from rocinante.tables import constants
from rocinante.tables.flow_rows import FlowRowStore, contains_keys
from rocinante.tables.layout import FREE, SUPERSEDED

LISTINGS: Final = b"*"
"""It is not a valid name of a service."""
_KEY_FIELDS: Final = np.dtype(
    {"names": ["prefix", "name", "port"], "formats": [">u4", "S16", ">u2"], "offsets": [0, 4, KEY_V6_BYTES - 2]}
)


def label_keys(keys: RawArray) -> RawArray:
    """Returns the label of each key. All keys must have the same width."""
    labels: RawArray = np.zeros(len(keys), _KEY_FIELDS["name"])
    if keys.dtype.itemsize == KEY_V6_BYTES:
        fields = keys.view(_KEY_FIELDS)
        has_service = fields["prefix"] == int.from_bytes(SESSION_KEY_PREFIX)
        np.copyto(labels, fields["name"], where=has_service & (fields["port"] == SESSION_PORT))
        labels[has_service & (fields["port"] == LISTING_PORT)] = LISTINGS
    return labels


def count_new_by_label(stores: Sequence[FlowRowStore], key_arrays: Iterable[RawArray]) -> Counter[bytes]:
    """Returns how many keys of each label no store has. Every label that occurs has an item, and that of the empty
    label is always 0."""
    counts = Counter[bytes]()
    for keys in key_arrays:
        labels = label_keys(keys)
        has_label = labels != b""
        if not has_label.all():
            counts[b""] = 0
        if has_label.any():
            counts.update(dict.fromkeys(labels[has_label].tolist(), 0))
            counts.update(labels[has_label][~contains_keys(stores, keys[has_label])].tolist())
    return counts


def estimate_service_sizes(stores: Iterable[FlowRowStore]) -> Counter[bytes]:
    """Returns the number of records for each label but the empty one. A large store is sampled."""
    sizes = Counter[bytes]()
    for store in stores:
        if store.key_bytes == KEY_V6_BYTES:
            stride = (store.used // constants.SERVICE_SAMPLE_ROWS) | 1  # odd, because writers may alternate
            rows = np.arange(0, store.used, stride)
            rows = rows[(store.states[rows] != FREE) & (store.states[rows] != SUPERSEDED)]
            sample = Counter(label_keys(store.keys[rows]).tolist())
            sizes.update({label: count * stride for label, count in sample.items() if label})
    return sizes
