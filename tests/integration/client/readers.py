"""Opens each kind of long-lived reader: mirrors, affinities, rate limits and the agents' watches."""

from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple

from rocinante.agents.conntrack.cluster_view import UngroupedGatewayConnection
from rocinante.agents.flow_watcher import ClusterFlowWatcher
from rocinante.agents.haproxy.cluster import ClientStickTableCluster
from rocinante.agents.writer import ClientFlowCluster
from rocinante.client import EventKind
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable
from tests.integration.client.servers import WAIT_TIMEOUT_S
from tests.support.polling import wait_until

FLOW = "tcp 192.0.2.1:0 > 198.51.100.7:443"
OLD, NEW = "10.0.0.5:80", "10.0.0.6:80"
TABLE = StickTable("web", KeyType.INT, 4, 0, (Column(TYPES[0]),))


class Reader(NamedTuple):
    get_problem: Callable[[], object]
    has_change: Callable[[], bool]


def open_flow_mirror(client, _stack, **options):
    mirror = client.flows.mirror(**options)
    return Reader(lambda: mirror.problem, lambda: mirror.get(FLOW).backend == NEW)


def open_key_mirror(client, _stack):
    mirror = client.kv.mirror("pool")
    return Reader(lambda: mirror.problem, lambda: "pool" in mirror)


def open_affinity(client, _stack, *, mirror):
    affinity = client.flows.affinity(mirror=mirror, ttl="1h")
    wait_until(lambda: affinity.ready and affinity.get_or_assign(FLOW, lambda: OLD) == OLD)
    return Reader(lambda: affinity.problem, lambda: affinity.get(FLOW) == NEW)


def open_rate_limits(client, _stack):
    client.limits.wait()
    reader = client.limits.exchange.reader
    index = reader.watch.index
    return Reader(lambda: client.limits.problem, lambda: reader.watch.index > index and reader.age_s < 2)


def open_flow_agent_watch(client, stack, *, cluster_class):
    watcher = stack.enter_context(closing(ClusterFlowWatcher(cluster_class(client, WAIT_TIMEOUT_S).watch)))
    watcher.start()
    wait_until(lambda: EventKind.SYNCED in [change.kind for change in watcher.read_changes(100)])
    return Reader(lambda: watcher.problem, lambda: {c.kind for c in watcher.read_changes(100)} == {EventKind.PUT})


def open_haproxy_watch(client, stack):
    cluster = stack.enter_context(closing(ClientStickTableCluster(client, WAIT_TIMEOUT_S)))
    kinds = []
    cluster.start_watch(lambda change: kinds.append(change.kind))
    wait_until(lambda: EventKind.SYNCED in kinds)
    return Reader(lambda: cluster.watch_problem, lambda: kinds == [EventKind.RESET, EventKind.SYNCED, EventKind.PUT])


READERS = {
    "flow mirror": (open_flow_mirror, {}),
    "shared mirror": (open_flow_mirror, {"shared": True}),
    "key mirror": (open_key_mirror, {}),
    "affinity": (open_affinity, {"mirror": True}),
    "affinity without a mirror": (open_affinity, {"mirror": False}),
    "rate limits": (open_rate_limits, {}),
    "conntrack": (open_flow_agent_watch, {"cluster_class": UngroupedGatewayConnection}),
    "IPVS": (open_flow_agent_watch, {"cluster_class": ClientFlowCluster}),
    "HAProxy": (open_haproxy_watch, {}),
}
