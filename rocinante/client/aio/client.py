"""The asyncio client, with the same methods, arguments and types as `rocinante.client`.

Methods that return an iterator in the synchronous client return an asynchronous iterator here. Opening and closing a
mirror must be awaited; its lookups are local and need no `await`."""

from collections.abc import Iterable
from functools import cached_property
from typing import Unpack

from rocinante import client as sync_client
from rocinante.client import admin, cluster
from rocinante.client.aio.bridge import (
    AsyncClientIterator,
    AsyncContextWrapper,
    AsyncWrapper,
    wrap_blocking,
    wrap_factory,
    wrap_property,
)
from rocinante.client.aio.kv import AsyncKv, KvWithAsyncMirror
from rocinante.client.connection import Options
lazy from rocinante.client.aio.backends import AsyncBackends
lazy from rocinante.client.aio.flows import AsyncFlows, FlowsWithAsyncMirror
lazy from rocinante.client.aio.rate_limits import AsyncLimits
lazy from rocinante.client.aio.stick_tables import AsyncSticks


class AsyncClusterClient(AsyncWrapper):
    """Asynchronous cluster status and membership API (`client.cluster`)."""

    status = wrap_blocking(cluster.ClusterClient.status)
    members = wrap_blocking(cluster.ClusterClient.members)
    leader = wrap_blocking(cluster.ClusterClient.leader)
    add = wrap_blocking(cluster.ClusterClient.add)
    promote = wrap_blocking(cluster.ClusterClient.promote)
    remove = wrap_blocking(cluster.ClusterClient.remove)
    transfer = wrap_blocking(cluster.ClusterClient.transfer)
    set_time = wrap_blocking(cluster.ClusterClient.set_time)
    finalize_upgrade = wrap_blocking(cluster.ClusterClient.finalize_upgrade)
    agents = wrap_blocking(cluster.ClusterClient.agents)
    events = wrap_blocking(cluster.ClusterClient.events)
    incidents = wrap_blocking(cluster.ClusterClient.incidents)
    report_agent = wrap_blocking(cluster.ClusterClient.report_agent)


class AsyncBackupStream(AsyncClientIterator[bytes]):
    """Asynchronous iterator over the chunks of a backup. The snapshot's index and digest are available in `backup`
    after the first chunk."""

    def __init__(self, backup: admin.BackupStream) -> None:
        super().__init__(iter(backup))
        self.backup = backup


class AsyncAdmin(AsyncWrapper):
    """Asynchronous node administration API (`client.admin`)."""

    set_grpc = wrap_blocking(admin.AdminClient.set_grpc)
    stop = wrap_blocking(admin.AdminClient.stop)
    snapshot = wrap_blocking(admin.AdminClient.snapshot)
    log = wrap_blocking(admin.AdminClient.log)
    digest = wrap_blocking(admin.AdminClient.digest)
    save = wrap_factory(AsyncBackupStream, admin.AdminClient.save)


class Client(AsyncContextWrapper):
    """Asynchronous version of `rocinante.client.Client`, with the same arguments. Use it from a single event loop."""

    _wrapped: sync_client.Client
    links = wrap_blocking(sync_client.Client.links)
    link_conflicts = wrap_blocking(sync_client.Client.link_conflicts)
    control_link = wrap_blocking(sync_client.Client.control_link)
    close = wrap_blocking(sync_client.Client.close)
    endpoints = wrap_property(sync_client.Client.endpoints)
    leader = wrap_property(sync_client.Client.leader)

    def __init__(self, endpoints: str | Iterable[str] | None = None, **options: Unpack[Options]) -> None:
        client = sync_client.Client(endpoints, **options)
        super().__init__(client)
        self.kv = AsyncKv(KvWithAsyncMirror(client._connection))
        self.cluster = AsyncClusterClient(client.cluster)
        self.admin = AsyncAdmin(client.admin)

    @cached_property
    def flows(self) -> AsyncFlows:
        return AsyncFlows(FlowsWithAsyncMirror(self._wrapped._connection))

    @cached_property
    def backends(self) -> AsyncBackends:
        return AsyncBackends(self._wrapped.backends)

    @cached_property
    def sticks(self) -> AsyncSticks:
        return AsyncSticks(self._wrapped.sticks)

    @cached_property
    def limits(self) -> AsyncLimits:
        """The API for rate limits that are enforced across all processes."""
        return AsyncLimits(self._wrapped.limits)
