"""Selects the node from which `snapshot save` and `snapshot backup` download the cluster's state.

A node that is partitioned or catching up responds too, but with stale data. Only a linearizable read on the node
proves that it has applied every acknowledged write."""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from rocinante.cli.constants import BACKUP_LEADER_POLL_S
from rocinante.cli.diagnostics import find_responding_node
from rocinante.errors import Unavailable
from rocinante.limits import CLIENT_ATTEMPT_TIMEOUT_S
lazy from rocinante.cli.common import CliSettings
lazy from rocinante.client import Client
lazy from rocinante.client.methods import ClientMethod
lazy from rocinante.pb.etcd.rpc_pb2 import MemberListRequest, MemberListResponse

if TYPE_CHECKING:
    from rocinante.client import Status


class BackupSource(NamedTuple):
    """A node that has served a linearizable read, and its status afterward."""

    endpoint: str
    status: Status

    def check_snapshot_index(self, index: int) -> None:
        """Raises Unavailable if the node's snapshot is older than that read, as after a restart."""
        if index < self.status.applied:
            raise Unavailable(
                f"{self.status.name} had applied log index {self.status.applied}, but sent a snapshot at index "
                f"{index}: repeat the backup"
            )


def select_backup_source(client: Client, cli_settings: CliSettings) -> BackupSource:
    """Returns a node that has all acknowledged writes. It prefers a follower, because a download slows a node down.
    Raises Unavailable if there is none within the timeout."""
    endpoints, deadline = cli_settings.resolve_endpoints(), time.monotonic() + cli_settings.effective_timeout_s
    while True:
        _, first = find_responding_node(client, endpoints)
        failures = []
        members = _fetch_member_statuses(client, endpoints, first)
        for endpoint, status in sorted(members, key=lambda member: member[1].role == "leader"):
            if not status.leader:
                failures.append(f"{status.name} has no leader")
                continue
            try:
                _read_linearizably(client, endpoint)
                return BackupSource(endpoint, client.cluster.status(endpoint, timeout_s=CLIENT_ATTEMPT_TIMEOUT_S))
            except Unavailable as error:
                failures.append(error.message)
        if time.monotonic() >= deadline:
            raise Unavailable(
                f"no backup was taken, because no node of {first.cluster}/{first.datacenter} can confirm that it has "
                f"all acknowledged writes: {'; '.join(failures)}"
            )
        time.sleep(BACKUP_LEADER_POLL_S)


def _fetch_member_statuses(client: Client, endpoints: Sequence[str], first: Status) -> Iterator[tuple[str, Status]]:
    """Yields the endpoint and status of each node that responds, among `endpoints` and the peers of `first`."""
    for endpoint in dict.fromkeys([*endpoints, *(peer.endpoint for peer in first.peers)]):
        with suppress(Unavailable):
            status = client.cluster.status(endpoint, timeout_s=CLIENT_ATTEMPT_TIMEOUT_S)
            # Outside the cluster's network, a peer's address may belong to another cluster.
            if endpoint in endpoints or status.cluster_id == first.cluster_id:
                yield endpoint, status


def _read_linearizably(client: Client, endpoint: str) -> None:
    """Waits until the node has applied all acknowledged writes. This read needs no permission. Raises Unavailable."""
    method = ClientMethod("/etcdserverpb.Cluster/MemberList", MemberListRequest, MemberListResponse)
    client._connection.query_node(method, MemberListRequest(linearizable=True), endpoint, CLIENT_ATTEMPT_TIMEOUT_S)
