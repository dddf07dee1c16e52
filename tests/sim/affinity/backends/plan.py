"""The topology of one run, and the settings of its service."""

from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import Final

SERVICE: Final = "web"
PORT: Final = 8000
KEY_NAME: Final = "sid"
CHECK_INTERVAL_S: Final = 1.0
CHECK_TIMEOUT_S: Final = 1.0
_TOPOLOGIES: Final = {(1,): 3, (2,): 6, (3,): 4, (7,): 1, (1, 1): 7, (2, 1): 2, (2, 2): 1, (2, 0): 1}
"""The weight of each distribution of agents over datacenters. The large ones cost more CPU time."""


class SessionKind(StrEnum):
    ISSUED = "issued cookies"
    LEARNED = "learned IDs"
    KNOWN = "known keys"


@dataclass(frozen=True, slots=True)
class Plan:
    agents: tuple[int, ...] = (2,)
    """The number of agents in each datacenter."""
    first_site_nodes: int = 1
    backends: int = 4
    """The number of backends in each list."""
    has_separate_lists: bool = False
    """Whether each datacenter lists only its own backends."""
    kind: SessionKind = SessionKind.ISSUED
    ttl_s: int = 10
    has_mirror: bool = True
    has_state_directory: bool = True
    has_failover: bool = False
    uses_dns: bool = False
    uses_http_check: bool = False
    move_after_s: int = 0
    drains_removed: bool = False
    pool_idle_s: float = 2.0
    """The time for which a proxy keeps an idle connection to a backend."""
    uses_leases: bool = False
    """Whether the proxies request leases, which only issued cookies get."""

    @classmethod
    def draw(cls, rng: Random) -> Plan:
        (agents,) = rng.choices(list(_TOPOLOGIES), list(_TOPOLOGIES.values()))
        has_separate_lists = len(agents) > 1 and all(agents) and rng.random() < 0.6
        return cls(
            agents=agents,
            first_site_nodes=3 if agents == (2,) and rng.random() < 0.3 else 1,
            backends=3 if has_separate_lists else rng.choice((3, 4, 5)),
            has_separate_lists=has_separate_lists,
            kind=rng.choice(list(SessionKind)),
            ttl_s=rng.choice((10, 14)),
            has_mirror=rng.random() < 0.7,
            has_state_directory=rng.random() < 0.7,
            has_failover=has_separate_lists and rng.random() < 0.3,
            uses_dns=rng.random() < 0.35,
            uses_http_check=rng.random() < 0.5,
            move_after_s=rng.choice((0, 0, 0, 0, 20)),
            drains_removed=rng.random() < 0.3,
            pool_idle_s=rng.choice((0.0, 2.0, 6.0)),
        )

    def format_settings(self) -> str:
        """Returns services.yaml up to the first backend."""
        check = f"interval: {CHECK_INTERVAL_S:g}s, timeout: {CHECK_TIMEOUT_S:g}s"
        check += ", path: /health, drainStatus: 404" if self.uses_http_check else ""
        settings = {
            "header" if self.kind is SessionKind.KNOWN else "cookie": KEY_NAME,
            "issued": self.kind is SessionKind.ISSUED,
            "learned": self.kind is SessionKind.LEARNED,
            "ttl": f"{self.ttl_s}s",
            "mirror": self.has_mirror,
            "failover": self.has_failover,
            "check": f"{{{check}}}",
            **({"moveAfter": f"{self.move_after_s}s"} if self.move_after_s else {}),
            **({"removal": "drain"} if self.drains_removed else {}),
        }
        lines = "".join(f"    {name}: {value}\n" for name, value in settings.items())
        return f"services:\n  {SERVICE}:\n{lines}    backends:\n"
