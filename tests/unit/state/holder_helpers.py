"""Client sessions and their masks, for tests of the holders of flows."""

import numpy as np

from rocinante.tables.holders import compute_signatures

FIRST, SECOND = 0x0001_0002_0003_0004, 0x0005_0006_0007_0008


def sign(*sessions):
    return int(np.bitwise_or.reduce(compute_signatures(np.array(sessions, np.uint64))))
