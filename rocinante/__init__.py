"""Rocinante: a Raft-replicated store for TCP/UDP flow state, shared by load balancers, firewalls and datacenters."""

from rocinante.version import __version__

__all__ = ["__version__"]
