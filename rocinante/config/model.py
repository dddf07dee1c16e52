"""Dataclasses for the cluster configuration, which also define all of its options.

Each option is a field declared as `option(YAML_KEY, DEFAULT, MINIMUM, MAXIMUM, UNIT)`. `load.py` reads these
declarations, and a test compares them with `packaging/rocinante.example.yaml`. An instance returned by `load_config` is
valid and needs no further checks."""

from enum import StrEnum
from pathlib import Path
from typing import Any, Final

from rocinante import limits
from rocinante.config.parsers import option
from rocinante.identity import cluster_id, format_endpoint, server_id
from rocinante.net.secret import SecretTlsFiles
from rocinante.net.tls import TlsFiles
from rocinante.net.tokens import TokenSet
from rocinante.records import FrozenRecord

_TEN_YEARS_S: Final = 315_360_000
NO_FILE: Final = Path()
"""The value of a file option that is not set."""


class LeaderRotationMode(StrEnum):
    """How the Raft leader periodically gives up leadership, if at all."""

    OFF = "off"
    DELAY_HEARTBEATS = "delay_heartbeats"
    """The leader pauses its messages for longer than the maximum election timeout, so that the followers elect a new
    one."""
    TRANSFER = "transfer"
    """The leader transfers leadership without interrupting service."""


class StorageEngine(StrEnum):
    LEVELDB = "leveldb"
    MEMORY = "memory"
    """Stores nothing on disk. A restarted node loses all state, including its vote. For tests and disposable
    clusters."""


class GrpcTransport(StrEnum):
    LEAN = "lean"
    """Rocinante's built-in gRPC server."""
    GRPCIO = "grpcio"
    """The grpcio server, which uses several times as much CPU. A fallback for clusters where the built-in server
    fails."""


class AuditTarget(StrEnum):
    """The destination of audit records."""

    OFF = "off"
    LOG = "log"


class LogLevel(StrEnum):
    DEBUG = "debug"
    INFO = "info"
    WARNING = "warning"
    ERROR = "error"


class TimerOptions(FrozenRecord):
    """Raft timing options.

    A follower starts an election after one to two times `election_ms` without a message from the leader (Raft paper,
    sections 5.2 and 5.6)."""

    tick_ms: int = option("tickMs", 20, 1, 1_000, "ms")
    heartbeat_ms: int = option("heartbeatMs", 100, 5, 60_000, "ms")
    election_ms: int = option("electionMs", 1_000, 50, 600_000, "ms")
    request_timeout_ms: int = option(
        "requestTimeoutMs", int(limits.REQUEST_TIMEOUT_S * 1_000), 100, int(limits.REQUEST_TIMEOUT_S_MAX * 1_000), "ms"
    )
    """Time that a request waits for its commit or read index if the client sets no deadline."""


class LeaderRotationOptions(FrozenRecord):
    """Options for rotating the leader at random intervals between `min_seconds` and `max_seconds`."""

    mode: LeaderRotationMode = option("mode", LeaderRotationMode.OFF)
    min_seconds: int = option("minSeconds", 60, 1, 604_800, "s")
    max_seconds: int = option("maxSeconds", 600, 1, 604_800, "s")


class StorageOptions(FrozenRecord):
    """Options for the location and retention of the Raft log and snapshots."""

    engine: StorageEngine = option("engine", StorageEngine.LEVELDB)
    data_dir: Path = option("dataDir", Path("/var/lib/rocinante"))
    """The base directory, with one subdirectory per node (server/node/persistence/data_directory.py)."""
    compact_entries: int = option("compactEntries", 20_000, 100, 10_000_000, "entries")
    """Number of entries since the last snapshot after which a new one is taken and the log is compacted."""
    compact_bytes: int = option("compactBytes", 256 * limits.MIB, limits.MIB, 64 * 1024 * limits.MIB, "bytes")
    """Bytes of entries since the last snapshot after which a new one is taken and the log is compacted."""
    keep_entries: int = option("keepEntries", 5_000, 0, 10_000_000, "entries")
    """Number of log entries retained before a snapshot, so that a slow follower can catch up without the snapshot."""
    keep_revisions: int = option("keepRevisions", 100_000, 0, 1_000_000_000, "revisions")
    """Number of key revisions to retain. The leader periodically compacts older ones. With 0, only clients trigger
    compaction."""
    cache_bytes: int = option("cacheBytes", 384 * limits.MIB, limits.MIB, 1024 * 1024 * limits.MIB, "bytes")
    """Cache size for keys that are stored on disk. While all keys fit into a third of it, they are all cached. Beyond
    that, half holds their locations, a sixth holds recent changes, and a third is a read cache."""
    disk_reserve_bytes: int = option("diskReserveBytes", 512 * limits.MIB, 0, 1024 * 1024 * limits.MIB, "bytes")
    """Minimum free space on the data directory's file system. Below it, the node raises an alarm and gives up
    leadership. If no other node can take over, writes are rejected, but reads continue."""


class IngressLimits(FrozenRecord):
    """Limits for a node's queue of pending Raft proposals and for the size of the stored keys.

    When a limit is reached, clients get RESOURCE_EXHAUSTED (HTTP 429)."""

    ingress_proposals: int = option("ingressProposals", 8_192, 16, 1_000_000, "proposals")
    ingress_bytes: int = option("ingressBytes", 64 * limits.MIB, 4 * limits.MIB, 16 * 1024 * limits.MIB, "bytes")
    key_bytes: int = option("keyBytes", 2 * 1024 * limits.MIB, limits.MIB, 256 * 1024 * limits.MIB, "bytes")
    """Quota for keys, values and their retained history in memory. The default is etcd's. An alarm is raised at 90 %.
    Above the quota, puts are rejected, but deletes and compactions are allowed."""


def _flow_timeout_option(key: str, default: int) -> Any:
    return option(key, default, 1, _TEN_YEARS_S, "s")


class FlowTimeouts(FrozenRecord):
    """Flow timeouts in seconds, applied to records that are written without a deadline.

    The names (apart from spelling) and defaults are those of conntrack. See
    Documentation/networking/nf_conntrack-sysctl.rst in Linux, and net/netfilter/nf_conntrack_proto_*.c for timeouts
    without a sysctl."""

    tcp_none: int = _flow_timeout_option("tcpNone", 600)
    """For writers that do not track TCP states. conntrack has no such flows, so the default is its generic timeout."""
    tcp_syn_sent: int = _flow_timeout_option("tcpSynSent", 120)
    """TCP, after the first SYN and before any reply."""
    tcp_syn_recv: int = _flow_timeout_option("tcpSynRecv", 60)
    """TCP, after the SYN-ACK and before the ACK that completes the handshake."""
    tcp_established: int = _flow_timeout_option("tcpEstablished", 432_000)
    """TCP, after the handshake. The default is five days."""
    tcp_fin_wait: int = _flow_timeout_option("tcpFinWait", 120)
    """TCP, after the first FIN."""
    tcp_close_wait: int = _flow_timeout_option("tcpCloseWait", 60)
    """TCP, after the first FIN was acknowledged."""
    tcp_last_ack: int = _flow_timeout_option("tcpLastAck", 30)
    """TCP, after both sides have sent a FIN."""
    tcp_time_wait: int = _flow_timeout_option("tcpTimeWait", 120)
    """TCP, after the second FIN was acknowledged."""
    tcp_close: int = _flow_timeout_option("tcpClose", 10)
    """TCP, after a reset."""
    tcp_syn_sent2: int = _flow_timeout_option("tcpSynSent2", 120)
    """TCP, after both sides have sent a SYN (simultaneous open)."""
    udp: int = _flow_timeout_option("udp", 30)
    """Timeout of a UDP or UDP-Lite flow that has seen no reply."""
    udp_stream: int = _flow_timeout_option("udpStream", 120)
    """Timeout of a UDP flow that has seen replies."""
    gre: int = _flow_timeout_option("gre", 30)
    gre_stream: int = _flow_timeout_option("greStream", 180)
    sctp: int = _flow_timeout_option("sctp", 210)
    """The timeout of an established SCTP association. Records do not track SCTP states."""
    dccp: int = _flow_timeout_option("dccp", 43_200)
    """The timeout of an established DCCP connection. Records do not track DCCP states."""
    icmp: int = _flow_timeout_option("icmp", 30)
    """ICMP, such as an echo request and its replies."""
    icmpv6: int = _flow_timeout_option("icmpv6", 30)
    """ICMPv6, such as an echo request and its replies."""
    generic: int = _flow_timeout_option("generic", 600)
    """Timeout for all other protocols."""


class FlowOptions(FrozenRecord):
    """Limits and timeouts of the flow table.

    The limits apply to the flows of all origins combined. An alarm is raised at 90 %. Above a limit, batches with new
    flows are rejected, but updates, deletes and expiry continue."""

    max_records: int = option("max", 10_000_000, 1_000, limits.FLOW_RECORDS_MAX, "records")
    max_bytes: int = option("maxBytes", 4 * 1024 * limits.MIB, limits.MIB, 1024 * 1024 * limits.MIB, "bytes")
    """Size limit of all flow records, counted as described in docs/internals/flow-format.md."""
    timeouts: FlowTimeouts | None = option("timeouts", FlowTimeouts())
    """With None (`off`), a record without a deadline is kept until it is deleted."""
    zones: tuple[tuple[int, FlowTimeouts], ...] = option("zones", ())
    """Per-zone timeout overrides. Timeouts that a zone does not set are inherited from `timeouts`."""


class LogOptions(FrozenRecord):
    level: LogLevel = option("level", LogLevel.INFO)


class GrpcOptions(FrozenRecord):
    transport: GrpcTransport = option("transport", GrpcTransport.LEAN)


class RestOptions(FrozenRecord):
    allowed_hosts: tuple[str, ...] = option("allowedHosts", ())
    """Names allowed in the Host header in addition to this host's own addresses and names. The check prevents DNS
    rebinding (CVE-2018-1098)."""
    threads: int = option("threads", limits.REST_THREADS, 1, 256, "threads")


class AuthOptions(FrozenRecord):
    secret_file: Path = option("secretFile", NO_FILE)
    """Path of the cluster secret (net/secret.py) on each host. `load_config` sets it if the default file exists."""
    token_file: Path = option("tokenFile", NO_FILE)
    """Path of an access token file (net/tokens.py) on each host, whose tokens replace those of the secret."""
    access_file: Path = option("accessFile", NO_FILE)
    """Path of the file with the callers' permissions on each host. The tokens in `token_file` have all permissions."""
    audit: AuditTarget = option("audit", AuditTarget.OFF)
    """Whether the node's log records the caller of each change."""
    audit_file: Path = option("auditFile", NO_FILE)
    """Path of the audit log file on each host."""

    @property
    def node_token_file(self) -> Path | None:
        """The file with the tokens that have all permissions, if there is one."""
        return next((file for file in (self.token_file, self.secret_file) if file != NO_FILE), None)

    @property
    def is_configured(self) -> bool:
        """Whether a file determines who has access. Otherwise, all callers are admitted."""
        return self.node_token_file is not None or self.access_file != NO_FILE


class TlsOptions(FrozenRecord):
    """Options for TLS on all ports and all connections to other nodes. The three files replace the certificates from
    the secret."""

    authority: Path = option("authority", NO_FILE)
    certificate: Path = option("certificate", NO_FILE)
    key: Path = option("key", NO_FILE)
    names: tuple[str, ...] = option("names", (), wildcards=True)
    """Additional host names and IP addresses for the certificates from the secret."""
    plain: bool = option("plain", False)
    """Also accept plaintext, and use it with nodes that have no TLS yet. Intended for migrating a cluster to or from
    TLS."""

    @property
    def files(self) -> TlsFiles | None:
        return None if self.certificate == NO_FILE else TlsFiles(self.authority, self.certificate, self.key)


class DatacenterLinkOptions(FrozenRecord):
    """Options for this cluster's replication links to remote datacenters."""

    hold_seconds: int = option("holdSeconds", 120, 0, 604_800, "s")
    """Time for which the expiry clock of a remote datacenter's flows is paused after contact is lost. None of its flows
    expire during that time."""
    bytes_per_second: int = option("bytesPerSecond", 0, 0, 1024 * 1024 * limits.MIB, "bytes")
    """Maximum receive rate of each link. 0 means unlimited."""
    verify_seconds: int = option("verifySeconds", 60, 0, 86_400, "s")
    """Interval at which each replica's digest is compared with that of its origin. 0 disables the check."""
    via: str = option("via", "")
    """The datacenter that relays the flows of all others. If empty, flows come directly from each datacenter."""
    keys: tuple[str, ...] = option("keys", (), prefixes=True)
    """Prefixes of the keys that are replicated with all datacenters that list the same prefix. "" matches all keys. The
    prefixes are sorted and do not overlap."""


class NodeConfig(FrozenRecord):
    """The configuration of one node: an entry of the `controllers` list."""

    name: str
    address: str
    """An IP address or a host name, in canonical form (identity.py)."""
    port: int
    """The gRPC port for clients and peers."""
    rest: int
    """The HTTP port for the REST API, metrics and the web UI."""
    wwwroot: Path | None = None
    """The directory with the web UI's files. None selects the packaged files, which are also used, with a warning, if
    the configured directory does not exist."""
    listen: tuple[str, ...] = ()
    """The IP addresses to listen on. If empty, the node listens on `address`."""

    @property
    def id(self) -> int:
        """The server ID. It is derived from the address and port, so renaming a node does not create a new member."""
        return server_id(self.address, self.port)

    @property
    def endpoint(self) -> str:
        """The gRPC endpoint as `ADDRESS:PORT`, with an IPv6 address in brackets."""
        return format_endpoint(self.address, self.port)

    @property
    def rest_endpoint(self) -> str:
        return format_endpoint(self.address, self.rest)


class DatacenterConfig(FrozenRecord):
    """The configuration of a remote datacenter, which is a separate cluster."""

    name: str
    endpoints: tuple[str, ...]
    """The gRPC endpoints of its nodes, as `ADDRESS:PORT`."""
    token_file: Path | None = None
    """The file with this cluster's token for it. Without one, the nodes present their own token."""


class ClusterConfig(FrozenRecord):
    """The complete cluster configuration, parsed from the `artifact` section of the YAML file."""

    name: str
    controllers: tuple[NodeConfig, ...]
    datacenter: str = "dc1"
    cleanup_on_failure: bool = False
    """Whether to remove a node's incomplete data directory if its first start fails."""
    datacenters: tuple[DatacenterConfig, ...] = ()
    """The remote datacenters. The cluster has a link to each one."""
    timers: TimerOptions = TimerOptions()
    rotation: LeaderRotationOptions = LeaderRotationOptions()
    storage: StorageOptions = StorageOptions()
    limits: IngressLimits = IngressLimits()
    flows: FlowOptions = FlowOptions()
    log: LogOptions = LogOptions()
    grpc: GrpcOptions = GrpcOptions()
    rest: RestOptions = RestOptions()
    auth: AuthOptions = AuthOptions()
    tls: TlsOptions = TlsOptions()
    links: DatacenterLinkOptions = DatacenterLinkOptions()

    @property
    def has_peers(self) -> bool:
        """Whether a node exchanges data with other nodes, in this datacenter or in a linked one."""
        return len(self.controllers) > 1 or bool(self.datacenters)

    @property
    def allowed_hosts(self) -> tuple[str, ...]:
        return *self.rest.allowed_hosts, *self.tls.names

    @property
    def tls_files(self) -> TlsFiles | None:
        """The source of a node's certificates, or None without TLS.

        A certificate from the secret is valid for all nodes. Each node could issue any certificate anyway, and needs
        one before it knows which node it is."""
        if self.tls.files is not None or self.auth.secret_file == NO_FILE:
            return self.tls.files
        own_names = (name for node in self.controllers for name in (node.name.lower(), node.address, *node.listen))
        names = dict.fromkeys((*own_names, *self.allowed_hosts, "localhost", "127.0.0.1", "::1"))
        return SecretTlsFiles.from_secret(self.auth.secret_file, tuple(names))

    def is_being_secured(self, tokens: TokenSet) -> bool:
        """Returns whether the secret provides TLS and the nodes' `tokens`, but still admits anonymous callers. The
        nodes then accept plaintext too."""
        uses_secret = self.auth.node_token_file == self.auth.secret_file and self.tls.files is None
        return uses_secret and tokens.anonymous

    @property
    def requires_client_certificates(self) -> bool:
        """Whether every gRPC client needs a certificate, because grpcio cannot request one from other nodes only."""
        return self.grpc.transport is GrpcTransport.GRPCIO and self.tls.files is not None and self.has_peers

    def cluster_id(self, lineage: str = "") -> int:
        """Returns the cluster ID, derived from the cluster and datacenter names. `lineage` is an identifier that
        distinguishes clusters restored from a backup under the same name (identity.py)."""
        return cluster_id(self.name, self.datacenter, lineage)

    def data_directory(self, node: NodeConfig) -> Path:
        """Returns the data directory that a node uses if it has no data yet
        (server/node/persistence/data_directory.py)."""
        return self.storage.data_dir / f"{self.name}-{node.name}"

    def find_node(self, name: str) -> NodeConfig | None:
        return next((controller for controller in self.controllers if controller.name == name), None)
