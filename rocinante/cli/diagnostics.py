"""Produces error messages that explain why a cluster is unreachable."""

import os
import socket
from collections.abc import Mapping, Sequence
from typing import Any, Final

from rocinante.errors import Reason, RocinanteError, Unavailable
lazy from rocinante.client import Client, Status
lazy from rocinante.client.channel import NonGrpcServerError
lazy from rocinante.client.endpoints import parse_endpoints
lazy from rocinante.client.transport import describe_connect_error
lazy from rocinante.limits import CLIENT_ATTEMPT_TIMEOUT_S

_START_HINT: Final = (
    "start a local cluster with `rocinante dev`, or an installed node with `systemctl start rocinante@NAME`"
)


def raise_if_unreachable(reasons: Mapping[str, Any], *, waits: bool) -> None:
    """Raises Unavailable if every node refuses the connection, fails DNS resolution or does not speak gRPC.

    If `waits` is true, nodes may still be starting, so only a protocol mismatch is fatal."""
    fatal_errors: Any = NonGrpcServerError if waits else (ConnectionRefusedError, NonGrpcServerError, socket.gaierror)
    if not all(isinstance(reason, fatal_errors) for reason in reasons.values()):
        return  # a retry may succeed
    problems = [
        f"{endpoint}: {describe_connect_error(reason, has_certificate=False)}" for endpoint, reason in reasons.items()
    ]
    if all(isinstance(reason, ConnectionRefusedError) for reason in reasons.values()):
        first, *_ = default_endpoints = parse_endpoints(None)
        if "ROCINANTE_CLUSTER" not in os.environ and reasons.keys() == set(default_endpoints):
            problems = [f"no local cluster is running (connection refused on {first} and the following ports)"]
        if all(endpoint.startswith(("127.", "[::1]", "localhost")) for endpoint in reasons):
            problems.append(_START_HINT)
    raise Unavailable("; ".join(problems))


def find_responding_node(client: Client, endpoints: Sequence[str]) -> tuple[str, Status]:
    """Returns the endpoint and the status of the first node in `endpoints` that responds.

    Raises Unavailable if none responds."""
    failures: list[str] = []
    reason = ""
    timeout_s = CLIENT_ATTEMPT_TIMEOUT_S if len(endpoints) > 1 else None
    for endpoint in endpoints:
        try:
            return endpoint, client.cluster.status(endpoint, timeout_s=timeout_s)
        except Unavailable as error:
            failures.append(error.message)
            reason = error.reason or reason
    raise Unavailable("; ".join(failures), reason=reason)


def explain_unavailable(client: Client, endpoints: Sequence[str], error: Unavailable, *, is_write: bool) -> Unavailable:
    """Returns a clearer error if the cluster has no leader, otherwise `error` itself. If `is_write` is true, the
    message adds that nothing was written."""
    try:
        _, status = find_responding_node(client, endpoints)
    except RocinanteError:
        return error
    if status.leader:
        return error
    connected = f"{1 + sum(peer.connected for peer in status.peers)} of {1 + len(status.peers)} nodes connected"
    text = f"the cluster has no leader ({connected}); run `rocinante status` for the cause"
    return Unavailable(f"not written: {text}" if is_write else text, reason=Reason.NO_LEADER)
