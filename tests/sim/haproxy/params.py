"""Generates the parameters of a load balancer scenario from its seed: sites, load balancers, tables, servers and
clients."""

from dataclasses import dataclass
from random import Random
from typing import Final

from rocinante.stick_tables import TYPES, Column, KeyType, StickTable

from .model.versions import LATER, V2_6, V3_1, V3_3, HaproxyVersion

HOUR_MS: Final = 3_600_000
VERSIONS: Final = (V2_6, V2_6, V3_1, V3_3, LATER)
SUM_TABLE: Final = "everywhere"
APP_TABLE: Final = "app"
WEB_TABLE: Final = "web"
MARKS_TABLE: Final = "marks"
_TYPES_BY_NAME: Final = {each.name: each for each in TYPES.values()}


def build_table(name: str, expire_ms: int, *columns: str, period_ms: int = 10_000) -> StickTable:
    """Builds an IPv4 stick table definition from column names. The columns are sorted by data type number."""
    types = sorted((_TYPES_BY_NAME[column] for column in columns), key=lambda each: each.number)
    table_columns = tuple(Column(each, 1, period_ms if each.name.endswith("_rate") else 0) for each in types)
    return StickTable(name, KeyType.IPV4, 4, expire_ms, table_columns)


@dataclass(frozen=True, slots=True)
class ScenarioParams:
    """The parameters of one run.

    All load balancers share the table `app`, which sticks clients to servers, and the table `marks`, which holds bans.
    Each one counts requests in its own `web` table, and `everywhere` holds the sums."""

    sites: int
    balancers: tuple[int, ...]
    """The site index of each load balancer."""
    versions: tuple[HaproxyVersion, ...]
    shares_agent: bool
    """Whether all HAProxy instances of a site share one agent instead of having one each."""
    servers: tuple[str, ...]
    clients: int
    request_interval_s: float
    """Approximate interval between two requests of a client."""
    response_time_max_s: float
    """Maximum response time of a server."""
    delay_s: float
    cluster_delay_s: float
    sums: bool
    rounds: int
    sections: tuple[str, ...]
    """Names of the `peers` sections. Two sections may refer to the same agent."""
    share_identity: bool
    """Whether all HAProxy instances have the same name and the same PID after each start, like containers of one
    image."""
    expire_ms: int
    """Expiry time of the entries in `app`."""
    local_resync_step_s: float
    """Latency of each step of the local resync after a reload."""
    has_backup_agent: bool
    """Whether each HAProxy also connects to the agent of another host, if its site has one."""
    waits_for_agents: bool
    """Whether HAProxy starts only after its agent is ready, as with the packaged systemd units. Otherwise it may start
    without its agent, as in containers."""

    @property
    def tables(self) -> dict[StickTable, str]:
        definitions = [
            build_table(MARKS_TABLE, HOUR_MS, "gpt0"),
            build_table(APP_TABLE, self.expire_ms, "server_id", "server_key"),
        ]
        if self.sums:
            definitions.append(build_table(WEB_TABLE, HOUR_MS, "conn_cur", "http_req_cnt", "http_req_rate"))
            definitions.append(build_table(SUM_TABLE, HOUR_MS, "gpc0", "http_req_cnt", "http_req_rate"))
        return {each: self.sections[number % len(self.sections)] for number, each in enumerate(definitions)}


def generate_params(random: Random, extra_rng: Random) -> ScenarioParams:
    """Generates random scenario parameters. New parameters use `extra_rng`, so that recorded seeds keep their
    scenarios."""
    sites = random.choice((1, 1, 2))
    count = random.choice((2, 2, 3, 3, 4, 5))
    versions = [random.choice(VERSIONS)] * count
    if random.random() < 0.3:
        versions = [random.choice(VERSIONS) for _ in range(count)]
    sums, shares_agent, variant = random.random() < 0.25, random.random() < 0.2, random.random()
    return ScenarioParams(
        sites,
        tuple(number % sites for number in range(count)),
        tuple(versions),
        shares_agent,
        servers=tuple(f"s{number}" for number in range(1, random.randint(3, 5))),
        clients=random.randint(2, 6),
        request_interval_s=random.choice((1.0, 4.0, 4.0, 8.0)),
        response_time_max_s=random.choice((0.01, 0.1, 1.0)),
        delay_s=random.choice((0.0001, 0.0001, 0.005)),
        cluster_delay_s=random.choice((0.002, 0.01, 0.05)),
        sums=sums,
        rounds=random.choice((1, 1, 2, 3)),
        sections=("cluster", "others") if variant < 0.2 else ("cluster",),
        share_identity=0.2 <= variant < 0.3 and not sums,
        expire_ms=40_000 if 0.3 <= variant < 0.4 else HOUR_MS,
        local_resync_step_s=random.choice((0.0001, 0.0001, 0.7)),
        waits_for_agents=random.random() < 0.2,
        has_backup_agent=extra_rng.random() < 0.3 and not shares_agent and not 0.2 <= variant < 0.3,
    )
