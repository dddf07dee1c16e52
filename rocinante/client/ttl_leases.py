"""Grants the lease of a key that is written with a `ttl`."""

from contextlib import suppress

from rocinante.client.connection import Connection
from rocinante.client.key_types import KV_GRANT_LEASE
from rocinante.client.retry import Timeout
from rocinante.errors import FailedPrecondition
from rocinante.formats.ttl_leases import create_ttl_lease_id
from rocinante.pb.etcd import rpc_pb2


def grant_ttl_lease(connection: Connection, ttl_s: int, deadline: Timeout) -> int:
    """Returns the ID of a new lease. Raises a RocinanteError."""
    lease_id = create_ttl_lease_id()
    with suppress(FailedPrecondition):  # a retry after a lost response finds that the lease exists
        connection.read(KV_GRANT_LEASE, rpc_pb2.LeaseGrantRequest(ID=lease_id, TTL=ttl_s), deadline)
    return lease_id
