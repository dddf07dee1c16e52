"""The IDs of the etcd leases that implement the `ttl` of a write.

No client renews such a lease, so a linked datacenter can expire its key without contact with the writer. It
recognizes the lease by its ID, which no node generates for any other lease."""

import secrets
from typing import Final

_PREFIX: Final = 0x7FF
_RANDOM_BITS: Final = 52


def create_ttl_lease_id() -> int:
    return _PREFIX << _RANDOM_BITS | secrets.randbits(_RANDOM_BITS)


def is_ttl_lease(lease_id: int) -> bool:
    return lease_id >> _RANDOM_BITS == _PREFIX
