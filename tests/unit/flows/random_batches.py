"""Generates batches of random records from a seed."""

from __future__ import annotations

import struct

import numpy as np

COLUMNS = {1: [2, 1, 1, 4, 4, 2, 2], 2: [2, 1, 1, 8, 8, 8, 8, 2, 2]}
COMMON = [8, 8, 4, 2, 1, 1, 8, 8, 8, 8]
REST = {1: [4, 2, 4, 4, 2, 2], 2: [8, 8, 2, 8, 8, 8, 8, 2, 2]}


def widths_of(kind: int) -> list[int]:
    return [*COLUMNS[kind], *COMMON, *REST[kind]]


def batch_of(kind: int, count: int, spans: list[int], seed: int) -> bytes:
    """Generates a batch of random records that need not be valid flows. `spans` gives the number of low-order bytes
    that vary in each field."""
    random = np.random.default_rng(seed)
    rows = np.zeros((count, sum(widths_of(kind))), np.uint8)
    at = 0
    for width, span in zip(widths_of(kind), spans, strict=False):
        rows[:, at : at + width] = random.integers(0, 256, width)
        differing = min(span, width)
        rows[:, at + width - differing : at + width] = random.integers(0, 256, (count, differing))
        at += width
    return struct.pack(">4sBBHI", b"RFB1", 1, kind, 0, count) + rows.tobytes()
