"""Assigns the buckets into which a gateway hashes client addresses to backends. Performs no I/O.

The assignment is weighted rendezvous hashing. It depends only on the backends and their weights, so gateways agree
without the cluster, and a change moves only buckets to or from the backend that changed. Gateways of different releases
must agree too, so neither the constants nor the result may ever change."""

import math
import struct
from collections.abc import Mapping, Sequence
from hashlib import shake_128
from operator import itemgetter
from typing import Final

from rocinante.flows import Backend

BUCKETS: Final = 4_096
HASH_SEED: Final = 0x526F6369
"""The seed of the kernel's hash of a client address. Without one, each rule would get a random seed."""
_DRAWS: Final = struct.Struct(f">{BUCKETS}I")
_DRAW_RANGE: Final = 1 << 32


def assign_buckets(weights: Mapping[Backend, int]) -> list[Backend]:
    """Returns the backend of each bucket. `weights` must not be empty."""
    by_weight: dict[int, list[Backend]] = {}
    for backend in sorted(weights, key=str):
        by_weight.setdefault(weights[backend], []).append(backend)
    winners = [_find_winners(backends, weight) for weight, backends in by_weight.items()]
    return [max(row, key=itemgetter(0))[1] for row in zip(*winners, strict=True)]


def _find_winners(backends: Sequence[Backend], weight: int) -> list[tuple[float, Backend]]:
    """Returns the best score and its backend for each bucket. Among equal weights, that is the greatest draw."""
    draws = [_DRAWS.unpack(shake_128(item.address + item.port.to_bytes(2)).digest(_DRAWS.size)) for item in backends]
    return [
        (math.log((best + 0.5) / _DRAW_RANGE) / weight, backends[row.index(best)])
        for row in zip(*draws, strict=True)
        for best in [max(row)]
    ]
