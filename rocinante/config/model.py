"""The cluster configuration as plain data, and the list of all options.

Every option is a dataclass field, declared by `option(KEY IN THE YAML, DEFAULT, MINIMUM, MAXIMUM, UNIT)`. `load.py`
reads them from there, and a test compares them with `packaging/rocinante.example.yaml`. An instance that
`load_config` returned is valid and needs no further check.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

from rocinante import limits
from rocinante.config.parsers import option
from rocinante.identity import cluster_id, endpoint, server_id
from rocinante.net.tls import TlsFiles

_TEN_YEARS_S: Final = 315_360_000
NO_FILE: Final = Path()
"""The value of a file option that is not set."""


class RotationMode(StrEnum):
    OFF = "off"
    DELAY_HEARTBEATS = "delay_heartbeats"
    """The leader sends nothing for longer than the longest election timeout, so that the others elect a new one."""
    TRANSFER = "transfer"
    """The leader hands leadership over, without a gap in service."""


class StorageEngine(StrEnum):
    LEVELDB = "leveldb"
    MEMORY = "memory"
    """Nothing is kept on disk. A node that restarts has lost everything, its vote too. For tests and throw-away
    clusters."""


class GrpcTransport(StrEnum):
    LEAN = "lean"
    """Rocinante's own gRPC server."""
    GRPCIO = "grpcio"
    """The server of gRPC's own library, which costs several times the processor time. For clusters where the own one
    fails."""


class AuditTarget(StrEnum):
    OFF = "off"
    LOG = "log"


class LogLevel(StrEnum):
    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


@dataclass(frozen=True, slots=True)
class Timers:
    """The timers of Raft. A follower campaigns after `election_ms` to twice that without a message from a leader (raft
    paper, sections 5.2 and 5.6)."""

    tick_ms: int = option("tickMs", 20, 1, 1_000, "ms")
    heartbeat_ms: int = option("heartbeatMs", 100, 5, 60_000, "ms")
    election_ms: int = option("electionMs", 1_000, 50, 600_000, "ms")
    request_timeout_ms: int = option(
        "requestTimeoutMs", int(limits.REQUEST_TIMEOUT_S * 1_000), 100, int(limits.REQUEST_TIMEOUT_S_MAX * 1_000), "ms"
    )
    """How long a request waits for its commit or read point when the client sets no deadline."""


@dataclass(frozen=True, slots=True)
class Rotation:
    """Leader rotation at random intervals between the two limits."""

    mode: RotationMode = option("mode", RotationMode.OFF)
    min_seconds: int = option("minSeconds", 60, 1, 604_800, "s")
    max_seconds: int = option("maxSeconds", 600, 1, 604_800, "s")


@dataclass(frozen=True, slots=True)
class StorageOptions:
    """Where the log and the snapshots are kept, and how much of them."""

    engine: StorageEngine = option("engine", StorageEngine.LEVELDB)
    data_dir: Path = option("dataDir", Path("/var/lib/rocinante"))
    """The base directory, in which each node has one of its own (server/node/persistence/data_directory.py)."""
    compact_entries: int = option("compactEntries", 20_000, 100, 10_000_000, "entries")
    """A snapshot is taken, and the log compacted behind it, after this many entries since the last one …"""
    compact_bytes: int = option("compactBytes", 256 * limits.MIB, limits.MIB, 64 * 1024 * limits.MIB, "bytes")
    """… or this many bytes of them."""
    keep_entries: int = option("keepEntries", 5_000, 0, 10_000_000, "entries")
    """Entries that are kept behind a snapshot, so that a slow follower does not need all of it."""
    keep_revisions: int = option("keepRevisions", 100_000, 0, 1_000_000_000, "revisions")
    """Revisions of the keys that are kept. The leader compacts older ones regularly; 0: only a client's request
    compacts."""
    cache_bytes: int = option("cacheBytes", 384 * limits.MIB, limits.MIB, 1024 * 1024 * limits.MIB, "bytes")
    """Memory for keys that are on the disk: a third of it for all of them while they fit; after that, half of it to
    know where they are, a sixth for the latest changes, and a third for what was read."""
    disk_reserve_bytes: int = option("diskReserveBytes", 512 * limits.MIB, 0, 1024 * 1024 * limits.MIB, "bytes")
    """With less free space than this on the data directory's file system, an alarm is raised and writes are refused;
    reads go on."""


@dataclass(frozen=True, slots=True)
class IngressLimits:
    """Limits of the buffer in front of the driver, and of the state. When one is reached the client gets
    RESOURCE_EXHAUSTED (HTTP 429)."""

    ingress_proposals: int = option("ingressProposals", 8_192, 16, 1_000_000, "proposals")
    ingress_bytes: int = option("ingressBytes", 64 * limits.MIB, 4 * limits.MIB, 16 * 1024 * limits.MIB, "bytes")
    key_bytes: int = option("keyBytes", 2 * 1024 * limits.MIB, limits.MIB, 256 * 1024 * limits.MIB, "bytes")
    """Keys and values with their kept history, in memory; the default is etcd's. At 90 % an alarm is raised. Beyond it
    puts are refused; deletes and compactions are not."""


def _seconds(key: str, default: int) -> Any:
    return option(key, default, 1, _TEN_YEARS_S, "s")


@dataclass(frozen=True, slots=True)
class FlowTimeouts:
    """In seconds. The names (but for their spelling) and the defaults are conntrack's: Linux's
    Documentation/networking/nf_conntrack-sysctl.rst, and net/netfilter/nf_conntrack_proto_*.c for those without a
    sysctl. A record that is written without a deadline gets one from these."""

    tcp_none: int = _seconds("tcpNone", 600)
    """For writers that do not track the states of TCP. conntrack has no such flow; this is its generic timeout."""
    tcp_syn_sent: int = _seconds("tcpSynSent", 120)
    tcp_syn_recv: int = _seconds("tcpSynRecv", 60)
    tcp_established: int = _seconds("tcpEstablished", 432_000)
    tcp_fin_wait: int = _seconds("tcpFinWait", 120)
    tcp_close_wait: int = _seconds("tcpCloseWait", 60)
    tcp_last_ack: int = _seconds("tcpLastAck", 30)
    tcp_time_wait: int = _seconds("tcpTimeWait", 120)
    tcp_close: int = _seconds("tcpClose", 10)
    tcp_syn_sent2: int = _seconds("tcpSynSent2", 120)
    udp: int = _seconds("udp", 30)
    """A flow without an answer; for UDP-Lite too."""
    udp_stream: int = _seconds("udpStream", 120)
    """A flow with answers."""
    gre: int = _seconds("gre", 30)
    gre_stream: int = _seconds("greStream", 180)
    sctp: int = _seconds("sctp", 210)
    """An established association: records have no states of SCTP."""
    dccp: int = _seconds("dccp", 43_200)
    """As sctp."""
    icmp: int = _seconds("icmp", 30)
    icmpv6: int = _seconds("icmpv6", 30)
    generic: int = _seconds("generic", 600)
    """Any other protocol."""


@dataclass(frozen=True, slots=True)
class FlowOptions:
    """The limits are for the flows of all origins together. At nine tenths an alarm is raised. Beyond the limit,
    batches with new flows are refused; updates, deletes and expiry go on."""

    max_records: int = option("max", 10_000_000, 1_000, limits.FLOW_RECORDS_MAX, "records")
    max_bytes: int = option("maxBytes", 4 * 1024 * limits.MIB, limits.MIB, 1024 * 1024 * limits.MIB, "bytes")
    """Counted as in docs/internals/flow-format.md."""
    timeouts: FlowTimeouts | None = option("timeouts", FlowTimeouts())
    """None (`off`): a record without a deadline stays until it is deleted."""
    zones: tuple[tuple[int, FlowTimeouts], ...] = option("zones", ())
    """Timeouts for single zones. A timeout that a zone does not set is as in `timeouts`."""


@dataclass(frozen=True, slots=True)
class LogOptions:
    level: LogLevel = option("level", LogLevel.INFO)


@dataclass(frozen=True, slots=True)
class GrpcOptions:
    transport: GrpcTransport = option("transport", GrpcTransport.LEAN)


@dataclass(frozen=True, slots=True)
class RestOptions:
    allowed_hosts: tuple[str, ...] = option("allowedHosts", ())
    """Names that a request's Host header may have beside the addresses and names of this host (against DNS rebinding,
    CVE-2018-1098)."""
    threads: int = option("threads", limits.REST_THREADS, 1, 256, "threads")


@dataclass(frozen=True, slots=True)
class AuthOptions:
    token_file: Path = option("tokenFile", NO_FILE)
    """The file with the access tokens (net/tokens.py) on each host; without one, every caller is let in."""
    access_file: Path = option("accessFile", NO_FILE)
    """The file with the callers' rights (access/) on each host. The tokens of `token_file` may do everything."""
    audit: AuditTarget = option("audit", AuditTarget.OFF)
    """Whether the node's log names the caller of each change."""
    audit_file: Path = option("auditFile", NO_FILE)
    """A file on each host that gets the audit's lines."""


@dataclass(frozen=True, slots=True)
class TlsOptions:
    """With the three files, all ports and all connections to other nodes use TLS (net/tls.py)."""

    authority: Path = option("authority", NO_FILE)
    certificate: Path = option("certificate", NO_FILE)
    key: Path = option("key", NO_FILE)
    plain: bool = option("plain", False)
    """Accept plain text beside TLS, and speak it with nodes that have no TLS yet: while a cluster changes over."""

    @property
    def files(self) -> TlsFiles | None:
        return None if self.certificate == NO_FILE else TlsFiles(self.authority, self.certificate, self.key)


@dataclass(frozen=True, slots=True)
class LinkOptions:
    """This cluster's side of the links to `ClusterConfig.datacenters`."""

    hold_seconds: int = option("holdSeconds", 120, 0, 604_800, "s")
    """How long the clock of another datacenter's flows stands still while nothing is heard from it. None of its flows
    end meanwhile."""
    bytes_per_second: int = option("bytesPerSecond", 0, 0, 1024 * 1024 * limits.MIB, "bytes")
    """The most that each link may receive; 0: no limit."""
    verify_seconds: int = option("verifySeconds", 60, 0, 86_400, "s")
    """The interval at which each copy is compared with its source by digest; 0: never."""
    via: str = option("via", "")
    """The datacenter through which the flows of all others come; "": directly from each."""
    keys: tuple[str, ...] = option("keys", (), prefixes=True)
    """Prefixes of the keys that are exchanged with all datacenters that name the same prefix; "": all keys. Sorted, and
    none within another."""


@dataclass(frozen=True, slots=True)
class Controller:
    """One node of the cluster."""

    name: str
    address: str
    """An IP address or a host name, in its one spelling (identity.py)."""
    port: int
    """gRPC, for clients and peers."""
    rest: int
    """HTTP: REST, metrics and the page."""
    wwwroot: Path | None = None
    """The directory with the files of the web page. None: the packaged files, also when the configured directory does
    not exist (with a warning)."""
    listen: tuple[str, ...] = ()
    """The IP addresses on which the node listens; empty: on its own."""

    @property
    def id(self) -> int:
        """The server id. It follows from the address and the port, so that a new name makes no new member."""
        return server_id(self.address, self.port)

    @property
    def endpoint(self) -> str:
        """`ADDRESS:PORT` of gRPC; an IPv6 address in brackets."""
        return endpoint(self.address, self.port)

    @property
    def rest_endpoint(self) -> str:
        return endpoint(self.address, self.rest)


@dataclass(frozen=True, slots=True)
class Datacenter:
    """Another datacenter, which is a cluster of its own."""

    name: str
    endpoints: tuple[str, ...]
    """`ADDRESS:PORT` of its controllers' gRPC ports."""


@dataclass(frozen=True, slots=True)
class ClusterConfig:
    """The section `artifact`."""

    name: str
    controllers: tuple[Controller, ...]
    datacenter: str = "dc1"
    cleanup_on_failure: bool = False
    """Remove a node's incomplete data directory when its first start fails."""
    datacenters: tuple[Datacenter, ...] = ()
    """The other datacenters, with a link to each."""
    timers: Timers = Timers()
    rotation: Rotation = Rotation()
    storage: StorageOptions = StorageOptions()
    limits: IngressLimits = IngressLimits()
    flows: FlowOptions = FlowOptions()
    log: LogOptions = LogOptions()
    grpc: GrpcOptions = GrpcOptions()
    rest: RestOptions = RestOptions()
    auth: AuthOptions = AuthOptions()
    tls: TlsOptions = TlsOptions()
    links: LinkOptions = LinkOptions()

    def cluster_id(self, lineage: str = "") -> int:
        """The id of this cluster; `lineage` tells clusters apart that were restored under its name (identity.py)."""
        return cluster_id(self.name, self.datacenter, lineage)

    def data_directory(self, controller: Controller) -> Path:
        """The directory in which this controller begins if it has no data yet (server/node/persistence/data_directory.py)."""
        return self.storage.data_dir / f"{self.name}-{controller.name}"

    def controller(self, name: str) -> Controller | None:
        return next((controller for controller in self.controllers if controller.name == name), None)
