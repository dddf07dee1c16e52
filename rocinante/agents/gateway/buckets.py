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


def rank_backends(weights: Mapping[Backend, int], bucket: int) -> list[Backend]:
    """Returns the backend of a bucket, followed by those that would have it without their predecessors."""

    def compute_score(backend: Backend) -> float:
        return _score(int.from_bytes(_draw(backend, 4 * (bucket + 1))[-4:]), weights[backend])

    return sorted(sorted(weights, key=str), key=compute_score, reverse=True)


def _draw(backend: Backend, size: int) -> bytes:
    return shake_128(backend.address + backend.port.to_bytes(2)).digest(size)


def _score(draw: int, weight: int) -> float:
    return math.log((draw + 0.5) / _DRAW_RANGE) / weight


def _find_winners(backends: Sequence[Backend], weight: int) -> list[tuple[float, Backend]]:
    """Returns the best score and its backend for each bucket. Among equal weights, that is the greatest draw."""
    draws = [_DRAWS.unpack(_draw(item, _DRAWS.size)) for item in backends]
    return [
        (_score(best, weight), backends[row.index(best)]) for row in zip(*draws, strict=True) for best in [max(row)]
    ]
