"""The parameters of a failover scenario. They depend only on the seed, so a seed describes the same scenario in every
product version."""

from dataclasses import dataclass
from enum import StrEnum
from random import Random
from typing import Final

FLOWS_MAX: Final = 60
"""`flows.max` of every site. It is below the minimum that the YAML allows, so that a full table is cheap to check."""
KEY_BYTES_MAX: Final = 250_000
"""`limits.keyBytes` of every site."""
SKEW_S_MAX: Final = 600
"""The largest difference between the clocks of two sites."""


class Disk(StrEnum):
    """The data with which the lost site returns."""

    UNCHANGED = "unchanged"
    OLDER_COPY = "older copy"
    BACKUP = "backup"
    EMPTY = "empty"


@dataclass(frozen=True, slots=True)
class Plan:
    """The parameters of one scenario."""

    sites: tuple[str, ...]
    hub: str
    """The site through which the others replicate; "" for a mesh."""
    lost: str
    disk: Disk
    clock_offsets_s: dict[str, int]
    fill_percent: int
    """The number of connections that the load balancers keep open, as a percentage of `FLOWS_MAX`."""
    cut_before_loss: tuple[str, ...]
    """Sites that are partitioned from the lost site before it fails, in this order, so that their replicas differ."""
    outage_s: int
    takeover: str
    """The site that runs `link takeover`; "" for none."""
    isolated_writes: bool
    """Whether the returned site gets traffic before it reaches all other sites."""
    reconnects: tuple[tuple[int, str], ...]
    """(Delay in seconds, site), in the order in which the returned site reaches the others."""


def generate_plan(random: Random) -> Plan:
    """Generates random parameters for a failover scenario."""
    sites = tuple(f"dc{number + 1}" for number in range(random.choice((2, 2, 3, 3, 3, 4))))
    lost = random.choice(sites)
    survivors = [name for name in sites if name != lost]
    skew_s = random.choice((0, 0, 20, 180, SKEW_S_MAX))
    return Plan(
        sites=sites,
        hub=random.choice(sites) if len(sites) > 2 and random.random() < 0.3 else "",
        lost=lost,
        disk=random.choice(list(Disk)),
        clock_offsets_s={name: random.choice((0, skew_s, random.randint(0, skew_s))) for name in sites},
        fill_percent=random.choice((0, 10, 20, 30, 40, 50, 70, 70, 85, 95, 100)),
        cut_before_loss=tuple(random.sample(survivors, random.randint(0, len(survivors)))),
        outage_s=random.choice((1, 4, 8)),
        takeover=random.choice(survivors) if random.random() < 0.4 else "",
        isolated_writes=random.random() < 0.5,
        reconnects=tuple((random.choice((0, 0, 2, 6)), name) for name in random.sample(survivors, len(survivors))),
    )


@dataclass(frozen=True, slots=True)
class SharedDataPlan:
    """What a scenario does to keys and stick tables besides writing single items. Each part is optional, to keep the
    average scenario cheap."""

    has_leases: bool
    clears_table: bool
    full_site: str
    """The site whose key store is full from before the loss until after the return; "" for none."""


def generate_shared_data_plan(random: Random, plan: Plan) -> SharedDataPlan:
    return SharedDataPlan(
        has_leases=random.random() < 0.3,
        clears_table=random.random() < 0.4,
        full_site=random.choice(plan.sites) if random.random() < 0.25 else "",
    )
