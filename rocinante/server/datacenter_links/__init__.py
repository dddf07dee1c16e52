"""Replication links between datacenters.

The leader of a cluster pulls flows and keys from the other datacenters, and every node can report the status of the
links. `state/datacenter_links/apply.py` applies the pulled changes, and `state/replicated_keys` resolves conflicting
writes to a key."""

from rocinante.server.datacenter_links.dialer import LinkDialer
from rocinante.server.datacenter_links.manager import LinkManager

__all__ = ["LinkDialer", "LinkManager"]
