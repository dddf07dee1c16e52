"""Several clusters of real nodes that are each other's datacenters, with a network between them that a test can cut.

    with Datacenters(tmp_path, nodes=1) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        datacenters.clients("dc1").flows.put(records)
        datacenters.cut("dc1", "dc2")
        …
        datacenters.mend()

Each is a `tests.support.cluster.Cluster`, found as `datacenters["dc1"]`. Each is configured with the addresses of
forwarders for the others, so a client that uses the addresses which a cluster gives for its own members bypasses the
forwarders. One node a datacenter starts quicker than three: take three only where a leader dies.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final, Self

from rocinante.client import Client, FlowSelection
from rocinante.flows import FlowRecord
from tests.support.cluster import ADDRESS, START_S, Cluster, ClusterFailure
from tests.support.forwarder import Forwarder, Network

TIMERS: Final = {"tickMs": 10, "heartbeatMs": 50, "electionMs": 1000}
"""Quick to notice what happens, and not so quick that a node which gets no processor for a while is taken for dead."""
LINKED_S: Final = 60.0
POLL_S: Final = 0.05

Link = dict[str, Any]
"""A link in the answer to `GET /v1/links`."""


def table_of(client: Client, origin: str, *, stale: bool = False) -> dict[str, FlowRecord]:
    """All flows of an origin that a cluster has, by their ids."""
    return {entry.id: entry.record for entry in client.flows.list(FlowSelection(origin=origin), stale=stale)}


class Datacenters:
    """See the module. `links` is the section of that name in the YAML of each; `own` has further keys of the `cluster`
    section for single ones (`{"dc2": {"links": {"via": "dc1"}}}`), `options` those of all."""

    def __init__(
        self,
        directory: Path,
        names: tuple[str, ...] = ("dc1", "dc2"),
        nodes: int = 3,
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
                nodes,
                environment=environment,
                datacenter=name,
                **{**shared, **(own or {}).get(name, {})},
            )
            for name in names
        }
        self._clients: dict[str, Client] = {}
        self._network = Network()
        self._ways: dict[tuple[str, str], list[Forwarder]] = {}
        """(asker, asked) → one forwarder for each node of the asked datacenter."""
        for asker, asked in itertools.permutations(names, 2):
            nodes_there = self._clusters[asked].nodes.values()
            self._ways[asker, asked] = [self._network.forward(node.grpc) for node in nodes_there]
        for name, cluster in self._clusters.items():
            cluster.options["datacenters"] = [self._seen_from(name, other) for other in names if other != name]
            cluster.write_config(cluster.config)

    def _seen_from(self, asker: str, asked: str) -> dict[str, object]:
        ports = [way.port for way in self._ways[asker, asked]]
        return {"name": asked, "controllers": [{"address": ADDRESS, "port": port} for port in ports]}

    def __getitem__(self, name: str) -> Cluster:
        return self._clusters[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._clusters)

    def start(self) -> None:
        """All nodes of all of them, at the same time; returns when each cluster has a leader."""
        for cluster in self._clusters.values():
            cluster.start(wait=False)
        for cluster in self._clusters.values():
            for number in cluster.nodes:
                cluster.wait_ready(number)
            cluster.wait_leader(START_S)

    def clients(self, name: str) -> Client:
        """A client of that datacenter, the same one each time."""
        if name not in self._clients:
            self._clients[name] = Client(self._clusters[name].endpoints())
        return self._clients[name]

    # --- the network between them

    def cut(self, one: str, other: str) -> None:
        """Connections between the two break, both ways, and new ones are refused."""
        self._network.cut(self._between(one, other))

    def cut_way(self, asker: str, asked: str) -> None:
        """`asker` cannot connect to `asked` any more; the other way round it can."""
        self._network.cut(self._ways[asker, asked])

    def silence(self, one: str, other: str) -> None:
        """Holds back everything between the two. The connections stay open, so neither side is told."""
        self._network.silence(self._between(one, other))

    def delay(self, ms: float) -> None:
        """Each way between any two takes that long."""
        self._network.delay(self._between(), ms / 1000)

    def throttle(self, bytes_per_s: float) -> None:
        """Each way between any two passes so many bytes a second."""
        self._network.throttle(self._between(), bytes_per_s)

    def corrupt(self, reader: str, source: str, old: bytes, new: bytes) -> None:
        """Replaces the next occurrence of `old` on the connections from `reader` to `source` with `new`."""
        assert len(old) == len(new), "another length would break the framing"
        self._network.corrupt(self._ways[reader, source], old, new)

    def forwarded_bytes(self, reader: str, source: str) -> int:
        """Returns the TCP payload, in both directions, of all connections from `reader` to `source` so far."""
        return sum(way.forwarded_bytes for way in self._ways[reader, source])

    def mend(self, *names: str) -> None:
        """Mends the cut or silent connections between two datacenters, or all of them. Bytes that were held back
        arrive."""
        self._network.open(self._between(*names))

    def _between(self, *names: str) -> list[Forwarder]:
        """The forwarders of both directions between two datacenters; without names, all of them."""
        chosen = [self._ways[way] for way in ((names, names[::-1]) if names else self._ways)]  # type: ignore[index]
        return [forwarder for way in chosen for forwarder in way]

    # --- the state of links

    def links(self, name: str, number: int = 1) -> dict[str, Link]:
        """Datacenter → its link, as this node shows it; empty when the node does not answer."""
        answer: Any = self._clusters[name].nodes[number].get("/v1/links")
        return {} if answer is None else {link["datacenter"]: link for link in answer["links"]}

    def wait_links(self, state: str = "live", *, timeout_s: float = LINKED_S) -> None:
        """Waits until every running node shows all links in this state, and none as down in the other direction; raises
        ClusterFailure."""
        deadline = time.monotonic() + timeout_s
        while wrong := list(self._other_than(state)):
            if time.monotonic() > deadline:
                raise ClusterFailure(f"not all links are {state} within {timeout_s} s:\n  " + "\n  ".join(wrong))
            time.sleep(POLL_S)

    def _other_than(self, state: str) -> Iterator[str]:
        for name, cluster in self._clusters.items():
            for number in cluster.running():
                found = self.links(name, number)
                for other in self._clusters:
                    link = found.get(other, {"state": "not answered", "outState": ""})
                    if other != name and (link["state"] != state or link["outState"] == "down"):
                        yield f"{name}/node{number}, of {other}: {link}"

    # --- the end

    def close(self) -> None:
        """Kills all nodes, by their pids, and ends the forwarders."""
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
            cluster.__exit__(*error)  # which shows its logs
