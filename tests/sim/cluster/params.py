"""Generates the parameters of a run from its seed: cluster size, limits (including tiny ones), options and delays."""

from dataclasses import dataclass, replace
from random import Random
from typing import Any, Final, NamedTuple

from rocinante.config import (
    ClusterConfig,
    DatacenterConfig,
    DatacenterLinkOptions,
    IngressLimits,
    NodeConfig,
    StorageOptions,
    TimerOptions,
)
from rocinante.raft.options import LeaderRotationPolicy
from tests.sim.cluster.replicated_key_clients import REPLICATED_KEYS, REPLICATED_PREFIX

CLUSTER_SIZES: Final = (1, 2, 3, 3, 3, 3, 4, 5, 5, 6, 7)
FAULT_PHASES_S: Final = (0.5, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 12.0, 25.0)
"""Durations of the fault phase in virtual seconds. Most are short and dense, because a run finds more bugs near its
start."""
WARMUP_S_MAX: Final = 2.0
"""Maximum time before the first fault."""
LINKED_FAULT_PHASES_S: Final = (3.0, 6.0, 12.0, 20.0)
INGRESS_PROPOSALS_MIN: Final = 16
"""Smallest limit on queued proposals that a configuration allows."""
CLOCK_OFFSETS_MS: Final = (0, 0, 3_600_000, -3_600_000)
"""Possible clock offsets of a datacenter."""
LINKED_ROTATION_OPTIONS: Final = {"rotation_min_ticks": 100, "rotation_max_ticks": 600}
"""Slower leader rotation, because a full sync in tiny chunks needs stable leaders for several seconds."""


@dataclass(slots=True)
class HostLatencies:
    """Disk and apply latencies in seconds, and related probabilities, shared by all hosts of a run."""

    disk_max: float
    apply_max: float
    apply_queue_probability: float
    """Fraction of entries that are queued for the `apply` thread even if they are small."""
    disk_min: float = 0.0005


@dataclass(slots=True)
class ClusterParams:
    """The randomly generated parameters of one simulated cluster."""

    bound_overrides: dict[str, int]
    """Overrides of the product's bounds, by constant name."""
    raft_options: dict[str, Any]
    """Options of the Raft core, by field name."""
    latencies: HostLatencies
    config: ClusterConfig
    warmup_s: float
    fault_phase_s: float
    key_count: int
    key_clients: int
    flow_clients: int
    watchers: int
    stick_clients: int = 0
    lease_clients: int = 0
    uses_host_names: bool = False
    """Whether the nodes have host names and get a new address at each start."""
    empty_disks: bool = False
    """Whether a majority can start with empty disks, and nodes can start late."""
    hung_disks: bool = False
    """Whether disks can also stall for several election timeouts."""
    takes_backups: bool = False
    wrong_clock: bool = False
    """Whether one host restarts with a wrong clock."""


def generate_params(random: Random) -> ClusterParams:
    choice = random.choice
    return ClusterParams(
        bound_overrides=_generate_bounds(random),
        raft_options=_generate_raft_options(random),
        latencies=HostLatencies(
            disk_max=choice((0.001, 0.003, 0.03)),
            apply_max=choice((0.0005, 0.01)),
            apply_queue_probability=choice((0.0, 0.2, 1.0)),
        ),
        config=_generate_config(random),
        warmup_s=random.uniform(0.0, WARMUP_S_MAX),
        fault_phase_s=choice(FAULT_PHASES_S),
        key_count=choice((1, 2, 4)),
        key_clients=random.randint(1, 4),
        flow_clients=choice((0, 0, 1, 2)),
        watchers=choice((0, 1, 2)),
    )


def _generate_bounds(random: Random) -> dict[str, int]:
    choice = random.choice
    return {
        "SNAPSHOT_CHUNK_BYTES": choice((256, 4096, 1 << 20)),
        "ENTRY_COMMANDS_MAX": choice((1, 2, 4096)),
        "WAL_QUEUE_LENGTH_MAX": choice((1, 3, 1024)),
        "GROUP_COMMIT_ENTRIES": choice((1, 2, 100)),
        "APPLY_INLINE_BYTES": choice((0, 100, 16 * 1024)),
        "APPLY_INLINE_VALUES_BYTES": 1000,
        "SESSIONS_MAX": choice((5, 20, 10_000)),
        "SESSION_WINDOW_MAX": choice((2, 4096)),
        "SESSION_IDLE_MS_MAX": choice((4_000, 20_000, 3_600_000)),
        "SNAPSHOTS_RETAINED": choice((1, 2)),
        "FORWARDS_TRACKED_MAX": choice((1, 1024)),
        "READ_ROUNDS_MAX": choice((1, 4096)),
        "LOG_EXTENT_BYTES": 2048,
        "CLOCK_INTERVAL_MS": choice((2_000, 60_000)),
        "WATCH_HISTORY_ENTRIES_MAX": choice((1, 4096)),
        "WATCH_PAGE_EVENTS_MAX": choice((1, 1000)),
        "WATCH_DRAIN_ENTRIES_MAX": choice((1, 256)),
        "KV_SYNC_DELETE_KEYS_MAX": 0,  # every range deletion is executed after its response
    }


def _generate_raft_options(random: Random) -> dict[str, Any]:
    choice = random.choice
    options = {
        "max_inflight_appends": choice((1, 2, 256)),
        "max_append_bytes": choice((1, 200, 1 << 20)),
        "max_committed_bytes": choice((1, 200, 1 << 22)),
        "max_uncommitted_bytes": choice((500, 2_000, 1 << 26)),
        "max_applying_bytes": choice((1, 1 << 26)),
        "max_pending_reads": choice((1, 1 << 16)),
        "lazy_commit": random.random() < 0.7,
        "frugal_reads": random.random() < 0.7,
        "rotation": choice((LeaderRotationPolicy.OFF, LeaderRotationPolicy.OFF, *LeaderRotationPolicy)),
        "max_late_bytes": choice((1, 200, 1 << 16)),
        "rotation_min_ticks": 30,
        "rotation_max_ticks": 150,
    }
    # Reuse a generated value, because consuming another random number would change the run of every seed.
    return options | {"spare_heartbeats": options["frugal_reads"]}


def _generate_config(random: Random) -> ClusterConfig:
    choice = random.choice
    size, compact = choice(CLUSTER_SIZES), choice((3, 5, 20, 100, 20_000))
    return ClusterConfig(
        name="simulated",
        controllers=tuple(
            NodeConfig(f"node{number}", "127.0.0.1", 35000 + number, 8000 + number) for number in range(1, size + 1)
        ),
        timers=TimerOptions(tick_ms=choice((25, 50, 100)), heartbeat_ms=100, election_ms=500, request_timeout_ms=3000),
        storage=StorageOptions(
            compact_entries=compact, keep_entries=choice((0, 3, compact)), keep_revisions=choice((5, 50, 100_000))
        ),
        limits=IngressLimits(ingress_proposals=choice((2, 4096))),
    )


# --- several datacenters


class SharedLinkParams(NamedTuple):
    """The parameters that the datacenters of one run share."""

    names: tuple[str, ...]
    via: dict[str, str]
    """Datacenter → the hub from which it replicates all other datacenters, or "" if it replicates each one directly."""
    clock_offsets_ms: dict[str, int]
    """Clock offset of each datacenter."""
    flows_move: bool
    """Whether several datacenters write the same flows and take them over from each other."""
    fault_phase_s: float
    key_prefixes: tuple[str, ...]
    """Prefixes of the replicated keys."""


def generate_linked_params(random: Random) -> tuple[SharedLinkParams, dict[str, ClusterParams]]:
    """Returns the shared parameters and those of each cluster. The first cluster's bounds and Raft options apply to
    all."""
    choice = random.choice
    names = ("dc1", "dc2", "dc3")[: choice((2, 2, 3))]
    via = dict.fromkeys(names, "")
    topology = choice(("mesh", "hub", "ring")) if len(names) > 2 else "mesh"
    if topology == "hub":
        via |= {"dc2": "dc1", "dc3": "dc1"}
    elif topology == "ring":
        via = {"dc1": "dc2", "dc2": "dc3", "dc3": "dc1"}
    shared_params = SharedLinkParams(
        names,
        via,
        {name: choice(CLOCK_OFFSETS_MS) for name in names},
        flows_move=random.random() < 0.4,
        fault_phase_s=choice(LINKED_FAULT_PHASES_S),
        key_prefixes=choice(
            ((), (REPLICATED_PREFIX,), (REPLICATED_PREFIX,), tuple(key.decode() for key in REPLICATED_KEYS))
        ),
    )
    node_configs = {name: _make_node_configs(name, choice((1, 1, 2, 3, 3))) for name in names}
    hold_s = choice((1, 5, 120))
    clusters: dict[str, ClusterParams] = {}
    bound_overrides = {
        **_generate_bounds(random),
        "FLOW_BATCH_ROWS": choice((1, 3, 16_384)),
        "EXPIRE_ROWS": choice((2, 16_384)),
        "KV_CHUNK_KEYS": choice((1, 2, 4096)),
        "KV_WRITE_BATCH_BYTES": 64,
        "LINK_TOMBSTONES_MAX": choice((3, 100_000)),
        "WATCH_HISTORY_ENTRIES_MAX": choice((20, 4096)),  # with fewer, a full sync never completes under writes
    }
    for name in names:
        params = generate_params(random)
        others = tuple(
            DatacenterConfig(other, tuple(node_config.endpoint for node_config in node_configs[other]))
            for other in names
            if other != name
        )
        params.config = replace(
            params.config,
            controllers=node_configs[name],
            datacenter=name,
            datacenters=others,
            links=DatacenterLinkOptions(hold_seconds=hold_s, via=via[name], keys=shared_params.key_prefixes),
            limits=IngressLimits(ingress_proposals=choice((INGRESS_PROPOSALS_MIN, 4096))),
        )
        params.bound_overrides, params.fault_phase_s = bound_overrides, shared_params.fault_phase_s
        params.raft_options |= LINKED_ROTATION_OPTIONS
        params.key_clients, params.key_count, params.flow_clients, params.watchers = 1, 1, choice((1, 2)), 0
        clusters[name] = params
    return shared_params, clusters


def rename_in_params(shared_params: SharedLinkParams, old: str, new: str) -> SharedLinkParams:
    """Returns the shared parameters with one datacenter renamed."""

    def map_name(original: str) -> str:
        return new if original == old else original

    return shared_params._replace(
        names=tuple(map(map_name, shared_params.names)),
        via={map_name(original): map_name(via) for original, via in shared_params.via.items()},
        clock_offsets_ms={
            map_name(original): clock_ms for original, clock_ms in shared_params.clock_offsets_ms.items()
        },
    )


def rename_in_config(config: ClusterConfig, old: str, new: str) -> ClusterConfig:
    """Returns a cluster's configuration with one datacenter renamed."""
    return replace(
        config,
        datacenter=new if config.datacenter == old else config.datacenter,
        datacenters=tuple(
            replace(datacenter, name=new) if datacenter.name == old else datacenter for datacenter in config.datacenters
        ),
        links=replace(config.links, via=new) if config.links.via == old else config.links,
    )


def _make_node_configs(datacenter: str, size: int) -> tuple[NodeConfig, ...]:
    subnet = datacenter.removeprefix("dc")
    return tuple(
        NodeConfig(f"{datacenter}-{number}", f"10.{subnet}.0.{number}", 35001, 8001) for number in range(1, size + 1)
    )
