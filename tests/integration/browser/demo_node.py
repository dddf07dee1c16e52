"""An in-process node with simulated peers, and sample keys, flows and stick tables for the web UI tests."""

import math
import random
import threading
import time
from dataclasses import replace
from pathlib import Path

from rocinante.flows import Backend, FlowFlag, FlowRecord, FlowTuple, TcpState, encode_batch
from rocinante.formats.agents import AgentView
from rocinante.formats.health import NODE_METRIC_NAMES, Alert, HealthLevel
from rocinante.identity import server_id
from rocinante.pb.etcd import rpc_pb2
from rocinante.ratelimit import REJECTIONS_TABLE, RejectionTracker, compute_key_digest, get_window_id
from rocinante.server.api.handlers.stick_tables import build_put_body
from rocinante.server.interfaces import ClusterMember, NodeStatus, ObservedPeerStatus
from rocinante.server.monitoring.health_reports import HealthReport, encode_report
from rocinante.state.command import CommandKind
from rocinante.stick_tables import TYPES, Column, KeyType, Rate, StickTable, Value, encode_data, table_bytes
from rocinante.stick_tables.batch import StickEntry, encode_entries
from rocinante.tables.flow_commands import encode_put
from rocinante.version import __version__
from tests.support.local_node import LocalNode

CHECK_INTERVAL_S = 0.2
PEER_METRICS = {
    "processor": 0.127,
    "memory_bytes": 190 << 20,
    "disk_free_bytes": 61 << 30,
    "disk_bytes": 100 << 30,
    "uptime_ms": 7_200_000,
}
WWW_DIR = Path(__file__).resolve().parents[3] / "www"
XSS_PAYLOAD = '<img src=x onerror="window.pwned=1">\'"&amp;/../..?#%00'
FLOW_COUNT = 180


class DemoNode(LocalNode):
    """An in-process node, `node1`, whose simulated peers are controlled by the test.

    Attributes:
        unreachable_peers: Names of peers that no node can reach.
        partitioned_peers: Names of peers that only this node cannot reach.
        peer_alerts: The alerts that each peer reports, by name.
        legacy_peers: Names of peers that run a version without health reports.
    """

    def __init__(self, *, peers: int = 2) -> None:
        super().__init__()
        self.unreachable_peers: set[str] = set()
        self.partitioned_peers: set[str] = set()
        self.peer_alerts: dict[str, tuple[Alert, ...]] = {}
        self.legacy_peers: set[str] = set()
        self.storage = "leveldb"
        self.created_ms = self.now_ms()
        for number in range(2, peers + 2):
            port = 35000 + number
            member = ClusterMember(server_id("127.0.0.1", port), f"node{number}", "127.0.0.1", port, 8000 + number)
            self.add_member(member, voter=True).result(30)
        self.put("config/balancer", b'{"algorithm": "least-connections"}')
        self._stopped = threading.Event()
        self._pending_minutes = 0
        self._check_thread = threading.Thread(target=self._run_check_loop, name="demo-look")
        self._check_thread.start()

    def close(self) -> None:
        self._stopped.set()
        self._check_thread.join()
        super().close()

    def _run_check_loop(self) -> None:
        """Runs the health checks periodically, like a real node but at a shorter interval."""
        while not self._stopped.wait(CHECK_INTERVAL_S):
            self.monitor.run_checks()
            while self._pending_minutes:
                self.monitor._anomalies._next_check_s = 0.0
                self.monitor.run_checks()
                self._pending_minutes -= 1

    def advance_minutes(self, minutes: int) -> None:
        """Runs as many anomaly checks as a node would in `minutes` minutes, and waits for them to finish."""
        self._pending_minutes = minutes
        while self._pending_minutes:
            time.sleep(0.01)

    def status(self) -> NodeStatus:
        status = super().status()
        return replace(
            status, storage=self.storage, log_bytes=48_213_004, peers=tuple(map(self._simulate_peer, status.peers))
        )

    def _simulate_peer(self, peer: ObservedPeerStatus) -> ObservedPeerStatus:
        index = self.state_machine.position.index
        if peer.member.name in self.unreachable_peers | self.partitioned_peers:
            return replace(
                peer,
                connected=False,
                heard_ms=41_000,
                role="follower",
                term=self.term,
                commit=index // 2,
                lag=index // 2,
            )
        role = "leader" if peer.member.id == self.leader else "follower"
        connected_view = replace(
            peer, role=role, term=self.term, commit=index, applied=index - 1, lag=1, heard_ms=120, version=__version__
        )
        if peer.member.name in self.legacy_peers:
            return replace(connected_view, version="0.10.0")
        alerts = (
            *self.peer_alerts.get(peer.member.name, ()),
            *(
                Alert("member-silent", HealthLevel.BAD, name, f"{name} is not responding")
                for name in self.unreachable_peers
            ),
        )
        metrics = [PEER_METRICS.get(name, math.nan) for name in NODE_METRIC_NAMES]
        return replace(connected_view, report=encode_report(HealthReport(alerts, tuple(metrics))))

    def put(self, key: str | bytes, value: bytes) -> None:
        raw = key.encode() if isinstance(key, str) else key
        body = rpc_pb2.PutRequest(key=raw, value=value).SerializeToString()
        self.propose(CommandKind.KV_PUT, body).result(30)

    def get(self, key: str) -> bytes | None:
        items = self.state.kv_range(rpc_pb2.RangeRequest(key=key.encode())).kvs
        return items[0].value if items else None

    def delete(self, key: str) -> None:
        self.propose(CommandKind.KV_DELETE, rpc_pb2.DeleteRangeRequest(key=key.encode()).SerializeToString()).result(30)

    def delete_flows(self, records: list[FlowRecord]) -> None:
        keys = b"".join(bytes([len(record.key)]) + record.key for record in records)
        self.propose(CommandKind.FLOW_DELETE, b"\x03dc1" + len(records).to_bytes(4, "big") + keys).result(30)

    def put_flows(self, records: list[FlowRecord], origin: str = "dc1") -> None:
        for future in [
            self.propose(CommandKind.FLOW_PUT, encode_put(origin, batch)) for batch in encode_batch(records)
        ]:
            future.result(30)


def make_flows(count: int, seed: int = 1) -> list[FlowRecord]:
    rng = random.Random(seed)
    now_ms = int(time.time() * 1000)
    flows = []
    for number in range(count):
        is_tcp = rng.random() < 0.8
        flow = FlowRecord(
            FlowTuple.from_text(
                "tcp" if is_tcp else "udp",
                f"10.{number % 4}.{number // 250}.{number % 250 + 1}:{32768 + number}",
                f"198.51.100.{rng.randint(1, 20)}:{rng.choice((443, 80, 53, 5432))}",
            ),
            tcp_state=TcpState(rng.choice((1, 3, 3, 3, 3, 4, 7))) if is_tcp else TcpState.NONE,
            flags=FlowFlag.SEEN_REPLY | FlowFlag.ASSURED,
            deadline_ms=now_ms + rng.randint(1_800_000, 7_200_000),
            updated_ms=now_ms - rng.randint(0, 5000),
            backend=Backend(bytes((10, 9, 0, rng.randint(1, 6))), 8443),
            packets_original=rng.randint(1, 40_000),
            bytes_original=rng.randint(60, 90_000_000),
            packets_reply=rng.randint(1, 60_000),
            bytes_reply=rng.randint(60, 900_000_000),
        )
        if number % 30 == 7:
            flow.original = FlowTuple.from_text("tcp", f"[2001:db8::{number:x}]:40000", "[2001:db8:ffff::1]:443")
        if number % 45 == 9:
            flow.backend_name = f"{XSS_PAYLOAD[:60]} {number}"
        flows.append(flow)
    return flows


def make_flood(count: int = 3_000) -> list[FlowRecord]:
    """Creates a flood of connections from three clients to one backend. Half of the connections are unreplied."""
    flow = make_flows(1)[0]
    return [
        replace(
            flow,
            original=FlowTuple.from_text("tcp", f"192.0.2.{66 + number % 3}:{2000 + number}", "198.51.100.7:443"),
            tcp_state=TcpState.SYN_SENT if number % 2 else TcpState.ESTABLISHED,
            backend=Backend(b"\x0a\x09\x00\x03", 8443),
        )
        for number in range(count)
    ]


STICK_COUNT = 120
WEB_TABLE = StickTable(
    "mypeers/web",
    KeyType.IPV4,
    4,
    1_800_000,
    (Column(TYPES[4]), Column(TYPES[10], period_ms=600_000), Column(TYPES[16], period_ms=60_000), Column(TYPES[19])),
)
USERS_TABLE = StickTable(XSS_PAYLOAD[:40], KeyType.STRING, 65, 0, (Column(TYPES[0]), Column(TYPES[23], items=3)))


def put_sticks(node: DemoNode, source: str = "", count: int = STICK_COUNT) -> None:
    """Writes `count` stick table entries for addresses starting at 192.0.2.0, spread over four servers."""
    rng = random.Random(3)
    entries = []
    for number in range(count):
        rates = {"http_req_rate": Rate(0, number + 1, 0), "bytes_out_rate": Rate(0, rng.randint(1, 1 << 30), 0)}
        values: dict[str, Value] = {"conn_cnt": number, "server_key": f"app{number % 4}", **rates}
        entries.append(StickEntry(bytes((192, 0, 2, number)), encode_data(WEB_TABLE, values)))
    _put_stick_entries(node, WEB_TABLE, source, entries)


def put_rejections(node: DemoNode, front_end: str, *keys: str, name: str = "shop.user", units: int = 20) -> None:
    """Records rate limit rejections by `front_end`: `units` for the first key, and one fewer for each subsequent
    key. They last for an hour instead of seconds, and those of one node share a window, so that they add up."""
    now_ms, tracker = node.created_ms, RejectionTracker(front_end.encode().ljust(8)[:8], front_end)
    for number, key in enumerate(keys):
        digest = compute_key_digest(name.encode(), key.encode())
        tracker.record_rejection(get_window_id(60, now_ms), digest, name, key, 100, units - number)
    entries = [StickEntry(key, data) for key, data in zip(*tracker.collect_entries(now_ms, 2.0), strict=True)]
    _put_stick_entries(node, REJECTIONS_TABLE._replace(expire_ms=3_600_000), "", entries)


def put_string_keys(node: DemoNode, keys: list[bytes]) -> None:
    """Writes entries to a stick table that has string keys and no columns."""
    table = StickTable("texts", KeyType.STRING, 65, 0, ())
    _put_stick_entries(node, table, "", [StickEntry(key, b"") for key in keys])


def _put_stick_entries(node: DemoNode, table: StickTable, source: str, entries: list[StickEntry]) -> None:
    body = build_put_body(node, table_bytes(table), source, "", encode_entries(entries))
    node.propose(CommandKind.STICK_PUT, body).result(30)


def populate_node(node: DemoNode) -> None:
    node.put_flows(make_flows(FLOW_COUNT))
    put_sticks(node)
    _put_stick_entries(
        node,
        USERS_TABLE,
        "lb1",
        [StickEntry(XSS_PAYLOAD.encode(), encode_data(USERS_TABLE, {"server_id": 3, "gpc": (1, 0, 2)}))],
    )
    for number in range(60):
        node.put(f"services/web/{number:03}/weight", str(number).encode())
    node.put("services/api/limits", b"rate: 200\nburst: 50\n")
    node.put("motd", b"Don Quijote cabalga de nuevo\n")
    node.put(XSS_PAYLOAD, XSS_PAYLOAD.encode())
    node.put(b"\xff\xfe binary", bytes(range(256)))


def report_agents(node: DemoNode) -> None:
    views = (
        AgentView("conntrack", "gateway1", about="active, 81,234 flows, 12 remote", coverage=1.0, lag_ms=12),
        AgentView("conntrack", "gateway2", about="standby, 12 flows, 81,234 remote", coverage=0.957, waiting=12_345),
        AgentView("haproxy", "lb1", about="lb1: 120 entries in 2 tables", lag_ms=8),
        AgentView("haproxy", XSS_PAYLOAD, XSS_PAYLOAD, ready=False, problem=XSS_PAYLOAD, lag_ms=64_000),
    )
    for instance, view in enumerate(views, 1):
        node.agents.record_report(replace(view, instance=instance))
