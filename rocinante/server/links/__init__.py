"""Links to other datacenters. The leader of a cluster pulls their flows and keys, and every node can report the state
of the links. `state/links/commands.py` applies what was pulled, and `state/linked_keys` decides which write of a key stays."""

from rocinante.server.links.dialer import Dialer
from rocinante.server.links.manager import Links

__all__ = ["Dialer", "Links"]
