"""Linked clusters of real nodes, one per datacenter, connected by a network that tests can partition.

    with Datacenters(tmp_path, nodes=1) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        datacenters.clients("dc1").flows.put(records)
        datacenters.partition("dc1", "dc2")
        …
        datacenters.heal()

`datacenters["dc1"]` is a `tests.support.cluster.Cluster`. Each cluster reaches the others through forwarders, so a
client that uses the member addresses reported by a cluster bypasses them. One node per datacenter starts faster than
three, so use three only if the test kills a leader."""

import itertools
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final, Self

from rocinante.client import Client, FlowSelection
from rocinante.flows import FlowRecord
from tests.support.cluster import ADDRESS, START_TIMEOUT_S, Cluster, ClusterFailure
from tests.support.forwarder import Forwarder, Network

TIMERS: Final = {"tickMs": 10, "heartbeatMs": 50, "electionMs": 1000}
"""Timers that detect failures quickly, but do not treat a node that is briefly starved of CPU as dead."""
LINK_TIMEOUT_S: Final = 60.0
POLL_S: Final = 0.05

Link = dict[str, Any]
"""One link in the response to `GET /v1/links`."""


def list_origin_flows(client: Client, origin: str, *, stale: bool = False) -> dict[str, FlowRecord]:
    """Returns all flows of `origin` in the client's cluster, by flow ID."""
    return {entry.id: entry.record for entry in client.flows.list(FlowSelection(origin=origin), stale=stale)}


class Datacenters:
    """A set of linked test clusters with a controllable network between them.

    `links` is the `links` section of each configuration. `options` are keys in the `cluster` section of all
    datacenters, and `own` overrides such keys per datacenter, for example `{"dc2": {"links": {"via": "dc1"}}}`."""

    def __init__(
        self,
        directory: Path,
        names: tuple[str, ...] = ("dc1", "dc2"),
        nodes: int | Mapping[str, int] = 3,
        *,
        timers: Mapping[str, int] = TIMERS,
        links: Mapping[str, object] | None = None,
        own: Mapping[str, Mapping[str, object]] | None = None,
        environment: Mapping[str, str] | None = None,
        **options: object,
    ) -> None:
        shared = {"timers": dict(timers), **({"links": dict(links)} if links else {}), **options}
        self._clusters: Final = {
            name: Cluster(
                directory / name,
                nodes if isinstance(nodes, int) else nodes[name],
                environment=environment,
                datacenter=name,
                **{**shared, **(own or {}).get(name, {})},
            )
            for name in names
        }
        self._clients: dict[str, Client] = {}
        self._network = Network()
        self._forwarders: dict[tuple[str, str], list[Forwarder]] = {}
        """Maps (source, target) to one forwarder per node of the target datacenter."""
        for source, target in itertools.permutations(names, 2):
            target_nodes = self._clusters[target].nodes.values()
            self._forwarders[source, target] = [self._network.forward(node.grpc) for node in target_nodes]
        for name, cluster in self._clusters.items():
            cluster.options["datacenters"] = [self._datacenter_config(name, other) for other in names if other != name]
            cluster.write_config(cluster.config)

    def _datacenter_config(self, source: str, target: str) -> dict[str, object]:
        ports = [forwarder.port for forwarder in self._forwarders[source, target]]
        return {"name": target, "controllers": [{"address": ADDRESS, "port": port} for port in ports]}

    def __getitem__(self, name: str) -> Cluster:
        return self._clusters[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._clusters)

    def start(self) -> None:
        """Starts all nodes of all datacenters concurrently and waits until each cluster has a leader."""
        for cluster in self._clusters.values():
            cluster.start(wait=False)
        for cluster in self._clusters.values():
            for number in cluster.nodes:
                cluster.wait_ready(number)
            cluster.wait_leader(START_TIMEOUT_S)

    def clients(self, name: str) -> Client:
        """Returns the cached client for a datacenter."""
        if name not in self._clients:
            self._clients[name] = Client(self._clusters[name].endpoints())
        return self._clients[name]

    # --- network faults

    def partition(self, first: str, second: str) -> None:
        """Breaks the connections between two datacenters in both directions and refuses new ones."""
        self._network.cut(self._forwarders_between(first, second))

    def partition_one_way(self, source: str, target: str) -> None:
        """Blocks connections from `source` to `target`, but not in the opposite direction."""
        self._network.cut(self._forwarders[source, target])

    def stall(self, first: str, second: str) -> None:
        """Holds back all traffic between two datacenters. The connections stay open, so neither side gets an error."""
        self._network.stall(self._forwarders_between(first, second))

    def delay(self, ms: float) -> None:
        """Sets the one-way latency between all datacenters."""
        self._network.delay(self._forwarders_between(), ms / 1000)

    def throttle(self, bytes_per_s: float) -> None:
        """Limits the bandwidth in each direction between all datacenters."""
        self._network.throttle(self._forwarders_between(), bytes_per_s)

    def corrupt(self, reader: str, source: str, old: bytes, new: bytes) -> None:
        """Replaces the next occurrence of `old` on the connections from `reader` to `source` with `new`."""
        assert len(old) == len(new), "the replacement must have the same length, or it breaks the framing"
        self._network.corrupt(self._forwarders[reader, source], old, new)

    def forwarded_bytes(self, reader: str, source: str) -> int:
        """Returns the TCP payload, in both directions, of all connections from `reader` to `source` so far."""
        return sum(forwarder.forwarded_bytes for forwarder in self._forwarders[reader, source])

    def heal(self, *names: str) -> None:
        """Restores partitioned or stalled connections between two datacenters (default: all). Data that was held back
        is delivered."""
        self._network.open(self._forwarders_between(*names))

    def _forwarders_between(self, *names: str) -> list[Forwarder]:
        """Returns the forwarders for both directions between two datacenters (default: all forwarders)."""
        groups = [self._forwarders[direction] for direction in ((names, names[::-1]) if names else self._forwarders)]  # type: ignore[index]
        return [forwarder for direction in groups for forwarder in direction]

    # --- link status

    def links(self, name: str, number: int = 1) -> dict[str, Link]:
        """Returns the links that a node reports, by datacenter. The result is empty if the node does not respond."""
        response: Any = self._clusters[name].nodes[number].get("/v1/links")
        return {} if response is None else {link["datacenter"]: link for link in response["links"]}

    def wait_links(self, state: str = "live", *, timeout_s: float = LINK_TIMEOUT_S) -> None:
        """Waits until every running node reports all links in `state` and no outgoing direction as down. Raises
        `ClusterFailure` on timeout."""
        deadline = time.monotonic() + timeout_s
        while mismatches := list(self._describe_mismatched_links(state)):
            if time.monotonic() > deadline:
                raise ClusterFailure(f"not all links are {state} within {timeout_s} s:\n  " + "\n  ".join(mismatches))
            time.sleep(POLL_S)

    def _describe_mismatched_links(self, state: str) -> Iterator[str]:
        for name, cluster in self._clusters.items():
            for number in cluster.running():
                links = self.links(name, number)
                for other in self._clusters:
                    link = links.get(other, {"state": "no response", "outState": ""})
                    if other != name and (link["state"] != state or link["outState"] == "down"):
                        yield f"{name}/node{number}, link to {other}: {link}"

    # --- cleanup

    def close(self) -> None:
        """Kills all nodes by PID and stops the forwarders."""
        for client in self._clients.values():
            client.close()
        for cluster in self._clusters.values():
            cluster.close()
        self._network.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: Any) -> None:
        self.close()
        for cluster in self._clusters.values():
            cluster.__exit__(*error)  # prints the cluster's logs on error
