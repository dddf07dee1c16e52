# The configuration of one Rocinante cluster: the same file on every host.
#
# Only name, controllers, and each controller's address, port and rest are required. Everything else is shown with its
# default. `rocinante config check FILE` lists every mistake with its line.

artifact:
  # Remove a node's half-made data directory when its very first start fails. true or false.
  cleanupOnFailure: false

  cluster:
    # Letters, digits, '.', '_', '-'; at most 63. Nodes of clusters with other names refuse each other.
    name: example

    # One Raft cluster per datacenter; this names the one that these controllers are. As `name`.
    datacenter: dc1

    # The nodes: 1 to 64, best an odd number. All of them vote. A node's id follows from its address and port: they are
    # for life.
    controllers:
      - # Defaults to node1, node2, ... by position. As `cluster.name`; each one once.
        name: node1
        # The IP address (v4 or v6) or host name by which the other nodes and clients reach it. A name is looked up for each
        # connection, so its address may change.
        address: 127.0.0.1
        # gRPC, for clients and the other nodes. 1 to 65535. Best outside the range from which the kernel takes ports for
        # outgoing connections (sysctl net.ipv4.ip_local_port_range), or listed in net.ipv4.ip_local_reserved_ports.
        port: 35001
        # HTTP: REST, metrics, the page. 1 to 65535.
        rest: 8001
        # The files of the page: an absolute path. Without it, or where it does not exist, the packaged page is served.
        # wwwroot: /usr/share/rocinante/www
        # The IP addresses on which the node listens: one, or a list of at most 8. 0.0.0.0 means all IPv4 addresses, "::" all
        # of both kinds. Without it the node listens on its own address.
        # listen: 0.0.0.0
      - {address: 127.0.0.1, port: 35002, rest: 8002}
      - {address: 127.0.0.1, port: 35003, rest: 8003}

    timers:
      # Raft's unit of time. 1 to 1000 ms.
      tickMs: 20
      # How often a leader says that it is there, or half as often while it has nothing else to tell. 5 to 60000 ms, at
      # least a tick.
      heartbeatMs: 100
      # A follower that hears nothing for this long, to twice as long, calls an election. 50 to 600000 ms, at least five
      # heartbeats. Raise it with the delay between the hosts, and for slow disks.
      electionMs: 1000
      # How long a request waits for its answer when the client sets no deadline. 100 to 60000 ms.
      requestTimeoutMs: 5000

    # Leader rotation, at random intervals between the two bounds.
    rotation:
      # off; delay_heartbeats (the leader falls silent until another is elected); transfer (it hands over, without a gap).
      mode: off
      # 1 to 604800 s; with rotation on, at least twice electionMs.
      minSeconds: 60
      # 1 to 604800 s.
      maxSeconds: 600

    # `storage: memory` is short for {engine: memory}.
    storage:
      # leveldb keeps all on the disk; memory keeps nothing, a node that restarts has forgotten everything.
      engine: leveldb
      # Absolute path. Each node has a directory of its own in it: <cluster name>-<controller name>, or <controller name> where
      # that is there. It is found by the node's address and port, and moves along when the controller gets another name.
      # The systemd unit uses /var/lib/rocinante, whatever stands here.
      dataDir: /var/lib/rocinante
      # A snapshot is taken and the log compacted when this many entries (100 to 10000000) ...
      compactEntries: 20000
      # ... or this many bytes of them (1 MiB to 64 GiB) were applied since the last one.
      compactBytes: 268435456
      # Entries kept behind a snapshot for followers that are slow. 0 to 10000000.
      keepEntries: 5000
      # Older revisions of the keys are compacted by the leader now and then. 0 to 1000000000 revisions; 0: only when
      # somebody asks for it.
      keepRevisions: 100000
      # Memory for keys, which are on the disk: all of them while they take a third of it, else where they are, the latest
      # changes and what was read. 1 MiB to 1024 GiB.
      cacheBytes: 402653184
      # Below this much free room (0 to 1024 GiB in bytes; 0: never) on the file system an alarm is raised and writes are
      # refused. Below 1,000 free inodes, too.
      diskReserveBytes: 536870912

    # What may wait in front of a node. More is refused (RESOURCE_EXHAUSTED, HTTP 429), never queued.
    limits:
      # 16 to 1000000 requests.
      ingressProposals: 8192
      # 4 MiB to 16 GiB.
      ingressBytes: 67108864
      # Keys and values with their kept history, in memory: an alarm at 90 %, then puts are refused (deletes and
      # compactions are not). 1 MiB to 256 GiB.
      keyBytes: 2147483648

    # The flow table. At 90 % of a bound an alarm is raised; beyond it batches with new flows are refused, updates of its
    # flows, deletes and expiry are not.
    flows:
      # Flow records of all origins. 1000 to 32000000 records.
      max: 10000000
      # What they take in memory, as docs/internals/flow-format.md counts it. 1 MiB to 1024 GiB.
      maxBytes: 4294967296
      # How long a flow lives without news, in seconds (1 to 315360000): a record that states no deadline gets one by these on
      # its way in. The defaults are conntrack's. `timeouts: off`: such a record stays until it is deleted.
      timeouts:
        # TCP, by state; tcpNone: the writer does not follow the states.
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
        # UDP and UDP-Lite: before, and after an answer was seen (the flag SEEN_REPLY). The same for GRE.
        udp: 30
        udpStream: 120
        gre: 30
        greStream: 180
        sctp: 210
        dccp: 43200
        icmp: 30
        icmpv6: 30
        # All other protocols.
        generic: 600
      # Zones (VRFs, tenants) with time-outs of their own, by number (0 to 65535, at most 1024 of them): what one does not
      # say is as above. For example: {7: {tcpEstablished: 3600, udpStream: 300}}
      zones: {}

    log:
      # debug, info, warning or error.
      level: info

    grpc:
      # What carries gRPC: lean; or grpcio, gRPC's own library, which costs several times the CPU time.
      # With it, clients of etcd see errors while a node starts or stops.
      transport: lean

    rest:
      # Host names (without port) that requests may use beside the addresses and names of the host itself: the name of a
      # reverse proxy, for instance. Others are refused, against DNS rebinding. At most 64.
      allowedHosts: []
      # Workers for REST requests. 1 to 256.
      threads: 32

    auth:
      # A file on each host with the access tokens that its node accepts, one a line; the first one is what it presents to
      # the other nodes. The word `anonymous` lets in who has none. Others than owner and group may not read it. It is read
      # again by a reload; docs/access.md says how tokens are changed. Empty: everybody who reaches a port is let in.
      tokenFile: ""
      # A file on each host that says who may do what: callers with a token or a certificate, and their rights. Others are then
      # let in only by tokenFile, whose tokens may do everything. It is read again by a reload. Empty: there is none.
      accessFile: ""
      # Who changed what, by which right, one line of JSON each: log (the node's own, so the journal) or off. And a file of its
      # own for them, which logrotate may move away; empty: none. No line has a value or a token.
      audit: off
      auditFile: ""

    tls:
      # PEM files on each host: by which authority other nodes and clients are believed, and what this node shows. With them
      # every port speaks TLS. They are read again when they change. `rocinante certificate` makes some. Empty: plain text.
      authority: ""
      certificate: ""
      key: ""
      # Plain text is taken and spoken, too: while a cluster changes over. true or false.
      plain: false

    # The other datacenters, each of them a cluster of its own. To each there is a link: this cluster fetches its flows, and
    # keeps them under its name. For both ways each names the other. At most 63 of them, each with a name (as `datacenter`,
    # and another) and 1 to 64 controllers, of which only the address and the gRPC port are said. For example:
    # {name: dc2, controllers: [{address: 10.1.2.11, port: 35001}, {address: 10.1.2.12, port: 35001}]}
    datacenters: []

    # This cluster's side of the links.
    links:
      # When nothing is heard of a datacenter none of its flows ends for this long; then their time goes on. 0 to 604800 s.
      holdSeconds: 120
      # What each link may take in. 0 to 1024 GiB a second, in bytes; 0: no bound.
      bytesPerSecond: 0
      # How often the copy of each datacenter's flows is compared with its source by digest. 0 to 86400 s; 0: never.
      verifySeconds: 60
      # Keys that begin so travel between all datacenters that name the same prefix here; the later write of a key wins.
      # "" means all keys. Up to 32.
      keys: []
      # One of `datacenters`, a hub: the flows of all the others come from there too. Empty: each datacenter's from itself.
      via: ""
