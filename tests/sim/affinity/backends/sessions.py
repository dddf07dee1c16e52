"""What the oracles remember of a user's session."""

import math
from dataclasses import dataclass, field

from tests.sim.affinity.backends.connectivity import Source
from tests.sim.affinity.backends.host import ProxyHost
from tests.sim.affinity.backends.servers import Server


@dataclass(slots=True)
class Session:
    name: str
    backends: list[Server] = field(default_factory=list)
    """The backends that it may be stored with. After a move, those are both until every host must know of it."""
    changed_s: float = -math.inf
    uses: list[tuple[Source, float]] = field(default_factory=list)
    """Where and when it was recently used, by a request or by an open connection."""
    last_host: ProxyHost | None = None
    """The last host that had to know it. Its user returns there, so that the oracle can check most requests."""
    requested_s: dict[ProxyHost, float] = field(default_factory=dict)
    """The time of its last request at each host."""
    uncounted: dict[Server, str] = field(default_factory=dict)
    """The backends whose drain does not wait for it, each with the documented limit that applies."""
    is_first_visit: bool = False
    """Whether its issued cookie has not returned yet, so that it need not be stored."""
    is_lost: bool = False
    """Whether a documented limit has sent its user to another backend."""
