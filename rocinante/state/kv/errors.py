"""Factories for etcd's errors. Messages and codes match etcdserver/api/v3rpc/rpctypes/error.go so that etcd clients
recognize them. Each call creates a new exception."""

from functools import partial
from typing import Final

from rocinante.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    OutOfRange,
    ResourceExhausted,
    RocinanteError,
)
from rocinante.state import constants

empty_key: Final = partial(InvalidArgument, "", "etcdserver: key is not provided")
key_not_found: Final = partial(InvalidArgument, "", "etcdserver: key not found")
"""etcd also returns this error for a transaction operation that contains no request."""
value_provided: Final = partial(InvalidArgument, "", "etcdserver: value is provided")
lease_provided: Final = partial(InvalidArgument, "", "etcdserver: lease is provided")
lease_not_found: Final = partial(NotFound, "etcdserver: requested lease not found")
lease_exists: Final = partial(FailedPrecondition, "etcdserver: lease already exists")
lease_ttl_too_large: Final = partial(OutOfRange, "etcdserver: too large lease TTL")
too_many_operations: Final = partial(InvalidArgument, "", "etcdserver: too many operations in txn request")
duplicate_key: Final = partial(InvalidArgument, "", "etcdserver: duplicate key given in txn request")
invalid_sort_option: Final = partial(InvalidArgument, "", "etcdserver: invalid sort option")
compacted: Final = partial(OutOfRange, "etcdserver: mvcc: required revision has been compacted")
future_revision: Final = partial(OutOfRange, "etcdserver: mvcc: required revision is a future revision")
response_too_large: Final = partial(
    ResourceExhausted,
    f"the answer would have more than {constants.RANGE_RESPONSE_BYTES_MAX} bytes: page through it with limit",
)


def is_response_too_large(error: RocinanteError) -> bool:
    """Returns whether `error` was created by `response_too_large`. That error has no class of its own, because command
    results are serialized by type (`command.py`)."""
    return error.message == response_too_large().message
