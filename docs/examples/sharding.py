"""Divides the flows of one service between the clusters in CLUSTER_A and CLUSTER_B."""

import hashlib
import os
from contextlib import ExitStack

from rocinante.client import Client
from rocinante.flows import FlowTuple

CLUSTERS = {"a": os.environ.get("CLUSTER_A"), "b": os.environ.get("CLUSTER_B")}  # name → endpoints


def cluster_of(flow):
    """Rendezvous hashing. Python's hash() would differ between processes."""
    return max(CLUSTERS, key=lambda name: hashlib.sha256(name.encode() + flow.source).digest())


with ExitStack() as stack:
    clients = {name: stack.enter_context(Client(endpoints)) for name, endpoints in CLUSTERS.items()}
    affinities = {name: stack.enter_context(client.flows.affinity()) for name, client in clients.items()}
    for number in range(1, 21):
        flow = FlowTuple.from_text(f"tcp 192.0.2.{number}:0 > 198.51.100.7:443")
        affinities[cluster_of(flow)].get_or_assign(flow, choose=lambda: "10.0.0.5:8443")
