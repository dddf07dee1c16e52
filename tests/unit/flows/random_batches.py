"""Generates batches of random records from a seed."""

import struct

import numpy as np

KEY_WIDTHS = {1: [2, 1, 1, 4, 4, 2, 2], 2: [2, 1, 1, 8, 8, 8, 8, 2, 2]}
COMMON_VALUE_WIDTHS = [8, 8, 4, 2, 1, 1, 8, 8, 8, 8]
ADDRESS_VALUE_WIDTHS = {1: [4, 2, 4, 4, 2, 2], 2: [8, 8, 2, 8, 8, 8, 8, 2, 2]}


def field_widths(kind: int) -> list[int]:
    return [*KEY_WIDTHS[kind], *COMMON_VALUE_WIDTHS, *ADDRESS_VALUE_WIDTHS[kind]]


def random_batch(kind: int, count: int, spans: list[int], seed: int) -> bytes:
    """Generates a batch of random records that need not be valid flows. `spans` gives the number of low-order bytes
    that vary in each field."""
    rng = np.random.default_rng(seed)
    rows = np.zeros((count, sum(field_widths(kind))), np.uint8)
    offset = 0
    for width, span in zip(field_widths(kind), spans, strict=False):
        rows[:, offset : offset + width] = rng.integers(0, 256, width)
        varying_bytes = min(span, width)
        rows[:, offset + width - varying_bytes : offset + width] = rng.integers(0, 256, (count, varying_bytes))
        offset += width
    return struct.pack(">4sBBHI", b"RFB1", 1, kind, 0, count) + rows.tobytes()
