"""Produces error messages that explain why a cluster is unreachable."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from rocinante.errors import RocinanteError, Unavailable

if TYPE_CHECKING:
    from rocinante.client import Client, Status

_START: Final = "start a local cluster with `rocinante dev`, or an installed node with `systemctl start rocinante@NAME`"


def check_absence(reasons: Mapping[str, Any], *, waits: bool) -> None:
    """Raises Unavailable if every node refuses the connection, fails DNS resolution or does not speak gRPC.

    If `waits` is true, nodes may still be starting, so only a protocol mismatch is fatal."""
    from rocinante.client.channel import NotGrpc
    from rocinante.client.endpoints import parse_endpoints
    from rocinante.client.transport import why_not_connected

    is_final: Any = NotGrpc if waits else (ConnectionRefusedError, NotGrpc, socket.gaierror)
    if not all(isinstance(reason, is_final) for reason in reasons.values()):
        return  # a retry may succeed
    problems = [f"{endpoint}: {why_not_connected(why, has_certificate=False)}" for endpoint, why in reasons.items()]
    if all(isinstance(reason, ConnectionRefusedError) for reason in reasons.values()):
        first, *_ = own = parse_endpoints(None)
        if "ROCINANTE_CLUSTER" not in os.environ and reasons.keys() == set(own):
            problems = [f"no local cluster is running (connection refused on {first} and the following ports)"]
        if all(endpoint.startswith(("127.", "[::1]", "localhost")) for endpoint in reasons):
            problems.append(_START)
    raise Unavailable("; ".join(problems))


def first_answer(client: Client, endpoints: Sequence[str]) -> tuple[str, Status]:
    """Returns the endpoint and the status of the first node in `endpoints` that responds.

    Raises Unavailable if none responds."""
    from rocinante.limits import CLIENT_TRY_TIMEOUT_S

    failures: list[str] = []
    timeout_s = CLIENT_TRY_TIMEOUT_S if len(endpoints) > 1 else None
    for endpoint in endpoints:
        try:
            return endpoint, client.cluster.status(endpoint, timeout_s=timeout_s)
        except Unavailable as error:
            failures.append(error.message)
    raise Unavailable("; ".join(failures))


def explained(client: Client, endpoints: Sequence[str], error: Unavailable, *, writes: bool) -> Unavailable:
    """Returns a clearer error if the cluster has no leader, otherwise `error` itself. If `is_write` is true, the
    message adds that nothing was written."""
    try:
        _, seen = first_answer(client, endpoints)
    except RocinanteError:
        return error
    if seen.leader:
        return error
    down = sum(not peer.connected for peer in seen.peers)
    text = f"the cluster has no leader ({down} of {len(seen.peers) + 1} nodes are down)"
    return Unavailable(f"not written: {text}" if writes else text)
