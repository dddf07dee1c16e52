# The configuration of one Rocinante cluster: the same file on every host.
#
# Only name, controllers, and each node's address, port and rest are required. All other options are shown with their
# defaults. `rocinante config check FILE` reports every error with its line number.

artifact:
  # Whether to remove a node's incomplete data directory if its first start fails. true or false.
  cleanupOnFailure: false

  cluster:
    # The cluster's name: letters, digits, '.', '_', '-'; at most 63. Nodes reject peers with a different cluster name.
    name: example

    # The datacenter of these nodes. Each datacenter is one Raft cluster. Same format as `name`.
    datacenter: dc1

    # The nodes: 1 to 64, preferably an odd number. All are voters. A node's ID is derived from its address and port, so
    # both are permanent.
    controllers:
      - # Defaults to node1, node2, ... by position. Same format as `cluster.name`; must be unique.
        name: node1
        # The IP address (v4 or v6) or host name at which peers and clients reach the node. A name is resolved for each
        # connection, so its address may change.
        address: 127.0.0.1
        # The gRPC port for clients and peers. 1 to 65535. Choose one outside the ephemeral port range (sysctl
        # net.ipv4.ip_local_port_range), or list it in net.ipv4.ip_local_reserved_ports.
        port: 35001
        # The HTTP port for REST, metrics and the web UI. 1 to 65535.
        rest: 8001
        # The absolute path of the web UI's files. If it is unset or does not exist, the packaged web UI is served.
        # wwwroot: /usr/share/rocinante/www
        # The IP addresses on which the node listens: one, or a list of at most 8. 0.0.0.0 means all IPv4 addresses,
        # "::" all IPv4 and IPv6 addresses. Defaults to the node's own address.
        # listen: 0.0.0.0
      - {address: 127.0.0.1, port: 35002, rest: 8002}
      - {address: 127.0.0.1, port: 35003, rest: 8003}

    timers:
      # Raft's unit of time. 1 to 1000 ms.
      tickMs: 20
      # The leader's heartbeat interval, which doubles while it is idle. 5 to 60000 ms, at least one tick.
      heartbeatMs: 100
      # The election timeout, randomized between this value and twice this value. 50 to 600000 ms, at least five
      # heartbeats. Increase it for high network latency or slow disks. A follower retries a read request after half of
      # it (at least 0.5 s) and a forwarded write after all of it (at least 1 s). It is also the peer connect timeout
      # (at least 2 s).
      electionMs: 1000
      # The request timeout if the client sets no deadline. 100 to 60000 ms.
      requestTimeoutMs: 5000

    # Leader rotation, at random intervals between minSeconds and maxSeconds.
    rotation:
      # off; delay_heartbeats (the leader withholds heartbeats until another is elected); transfer (it transfers
      # leadership without an interruption).
      mode: off
      # The shortest interval between rotations. 1 to 604800 s; with rotation on, at least twice electionMs.
      minSeconds: 60
      # The longest interval between rotations. 1 to 604800 s.
      maxSeconds: 600

    # `storage: memory` is short for {engine: memory}.
    storage:
      # leveldb persists all data. memory persists nothing, so a node loses its state on restart.
      engine: leveldb
      # An absolute path. Each node has its own subdirectory: <cluster name>-<node name>, or <node name> if that exists.
      # It is identified by the node's address and port, and is renamed with the node. The systemd unit always uses
      # /var/lib/rocinante.
      dataDir: /var/lib/rocinante
      # A snapshot is taken and the log compacted when this many entries (100 to 10000000) were applied since the last
      # one.
      compactEntries: 20000
      # A snapshot is also taken when this many bytes of entries (1 MiB to 64 GiB) were applied since the last one.
      compactBytes: 268435456
      # Entries retained after a snapshot for slow followers. 0 to 10000000.
      keepEntries: 5000
      # The leader periodically compacts key revisions older than this. 0 to 1000000000 revisions; 0: compact only on
      # request.
      keepRevisions: 100000
      # The memory cache for the keys on disk. It holds all keys while they fit in a third of it; otherwise their
      # locations, the latest changes and recently read keys. 1 MiB to 1024 GiB.
      cacheBytes: 402653184
      # Below this much free disk space (0 to 1024 GiB, in bytes; 0: disabled), or below 1,000 free inodes, the node
      # raises an alarm. Writes are rejected unless a majority of the voters is running and has more space.
      diskReserveBytes: 536870912

    # Limits on a node's pending requests. Requests beyond them are rejected (RESOURCE_EXHAUSTED, HTTP 429), never
    # queued.
    limits:
      # The number of pending writes. 16 to 1000000 requests.
      ingressProposals: 8192
      # The total size of pending writes. 4 MiB to 16 GiB.
      ingressBytes: 67108864
      # The size in memory of keys and values, including retained history. An alarm is raised at 90 %. At the limit puts
      # are rejected, but deletes and compactions are not. 1 MiB to 256 GiB.
      keyBytes: 2147483648

    # The flow table. An alarm is raised at 90 % of a limit. At the limit, batches with new flows are rejected; updates,
    # deletes and expiry continue.
    flows:
      # Flow records of all origins. 1000 to 32000000 records.
      max: 10000000
      # The size of all flow records in memory, as calculated in docs/internals/flow-format.md. 1 MiB to 1024 GiB.
      maxBytes: 4294967296
      # Idle timeouts in seconds (1 to 315360000). They set the deadline of a record that is written without one. The
      # defaults are conntrack's. With `timeouts: off`, such a record is kept until it is deleted.
      timeouts:
        # TCP, by state. tcpNone applies if the writer does not track states.
        tcpNone: 600
        tcpSynSent: 120
        tcpSynRecv: 60
        tcpEstablished: 432000
        tcpFinWait: 120
        tcpCloseWait: 60
        tcpLastAck: 30
        tcpTimeWait: 120
        tcpClose: 10
        tcpSynSent2: 120
        # UDP and UDP-Lite, before a reply was seen (the SEEN_REPLY flag).
        udp: 30
        # UDP and UDP-Lite, after a reply was seen.
        udpStream: 120
        # GRE, before a reply was seen.
        gre: 30
        # GRE, after a reply was seen.
        greStream: 180
        # SCTP, in any state.
        sctp: 210
        dccp: 43200
        icmp: 30
        icmpv6: 30
        # All other protocols.
        generic: 600
      # Timeout overrides per zone (VRF, tenant), by number (0 to 65535, at most 1024 zones). Unset timeouts are
      # inherited from above. For example: {7: {tcpEstablished: 3600, udpStream: 300}}
      zones: {}

    log:
      # debug, info, warning or error.
      level: info

    grpc:
      # The gRPC transport: lean, or grpcio (the official library). grpcio uses several times the CPU, and with it etcd
      # clients see errors while a node starts or stops.
      transport: lean

    rest:
      # Host names (without port) accepted in addition to the host's own addresses and names, such as that of a reverse
      # proxy. Others are rejected to prevent DNS rebinding. At most 64.
      allowedHosts: []
      # Workers for REST requests. 1 to 256.
      threads: 32

    auth:
      # The cluster secret on each host, from `rocinante secret create`. It provides the node token and the TLS
      # certificates, and its content is reread on reload. A node that listens beyond loopback needs it, tokenFile or
      # accessFile. Empty: the path of this file with the suffix .secret, if that exists.
      secretFile: ""
      # A file on each host with the access tokens that its node accepts, one per line. The node presents the first one
      # to its peers. The value `anonymous` admits clients without a token. The file must not be accessible to users
      # other than its owner and group. It is reread on reload; see docs/access.md for token rotation. Empty: the
      # tokens of the secret.
      tokenFile: ""
      # A file on each host that lists callers, identified by token or certificate, and their permissions. Other clients
      # are then admitted only with the node's tokens, which have all permissions. It is reread on reload. Empty:
      # access.yaml in the directory of the secret, if both exist.
      accessFile: ""
      # log (write the audit log to the node's log, and thus the journal) or off. The audit log has one JSON line per
      # change, with the caller and the permission used, but never a value or a token.
      audit: off
      # A separate file for the audit log, which logrotate may rotate. Empty: none.
      auditFile: ""

    tls:
      # The PEM file of the CA that verifies peers and clients. Together with certificate and key, it enables TLS on
      # every port. The files are on each host, and are reloaded when they change. Empty: each node issues its own
      # certificate from the secret, or uses plaintext if there is none.
      authority: ""
      # The PEM file of this node's certificate.
      certificate: ""
      # The PEM file of this node's private key.
      key: ""
      # More host names and IP addresses for the certificates from the secret, such as a load balancer's. They always
      # cover the nodes' names and addresses, localhost and rest.allowedHosts. *.DOMAIN is a wildcard. The other names
      # are also allowed in the Host header.
      names: []
      # Whether plaintext is also accepted and used, while a cluster migrates to TLS. true or false.
      plain: false

    # The remote datacenters, each a separate cluster. This cluster has a link to each, over which it replicates that
    # datacenter's flows and stores them under its name. For replication in both directions, each side lists the other.
    # At most 63, each with a distinct name (same format as `datacenter`) and 1 to 64 controllers with only an address
    # and a gRPC port. If it has another secret, tokenFile names a file with the token that it has issued to this
    # datacenter. For example:
    # {name: dc2, controllers: [{address: 10.1.2.11, port: 7400}, {address: 10.1.2.12, port: 7400}]}
    datacenters: []

    # This cluster's side of the links.
    links:
      # When a datacenter is unreachable, the expiry of its flows is suspended for this long. 0 to 604800 s.
      holdSeconds: 120
      # The inbound bandwidth limit per link, in bytes per second. 0 to 1024 GiB; 0: unlimited.
      bytesPerSecond: 0
      # How often the replica of each datacenter's flows is compared with its source by digest. 0 to 86400 s; 0: never.
      verifySeconds: 60
      # Keys with these prefixes are replicated between all datacenters that list the same prefix; the last write wins.
      # "" matches all keys. Up to 32 prefixes.
      keys: []
      # A hub from `datacenters` that also relays the flows of all others. Empty: replicate directly from each
      # datacenter.
      via: ""
