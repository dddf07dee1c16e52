"""Tests of gateway groups that share a cluster: each group sees only its own flows, mapped to its kernel's conntrack
zone."""

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from types import SimpleNamespace
from typing import cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.agents.conntrack.cluster_view import GatewayGroupConnection, UngroupedGatewayConnection, rewrite_zone
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.record_codec import encode_records, entry_to_record, get_batch_kind
from rocinante.agents.errors import AgentError
from rocinante.agents.writer import ClientFlowCluster
from rocinante.cli.agent.conntrack_run import build_replication_scope
from rocinante.cli.agent.groups import check_zone_collision
from rocinante.cli.common import CliSettings
from rocinante.client import AgentView, Client, EventKind, FlowSelection
from rocinante.errors import EXIT_USAGE, InvalidArgument, PermissionDenied
from rocinante.flows import BatchKind, FlowError, decode_batch, iter_pairs, validate_batch
from rocinante.flows.extensions import ExtensionKind, pack_extensions
from rocinante.flows.key import zone_for_group
from rocinante.net.tokens import TokenSet
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.auth.permissions import parse_permission
from rocinante.server.auth.policy import AccessFileEntry, hash_token
from rocinante.server.auth.policy_store import PolicyStore
from tests.integration.agents.sniffer_process import WAIT_S, FlowServer
from tests.support.conntrack_entries import IPV6_ADDRESSES, NOW, entries, entry
from tests.support.local_node import LocalNode

HELPER_EXTRAS = pack_extensions({ExtensionKind.HELPER: b"ftp"})
SAMPLE_ENTRIES = [entry(), entry(**IPV6_ADDRESSES), entry()._replace(extras=HELPER_EXTRAS)]


def make_batch(source: ConntrackEntry, now_ms: int = NOW) -> bytes:
    key, value = entry_to_record(source, now_ms, 0)
    return encode_records(get_batch_kind(key, value), [(key, value)])


@pytest.mark.slow
@given(st.lists(entries(), min_size=1, max_size=5), st.integers(0, 0xFFFF))
def test_rewrite_zone_changes_only_zone(sources: list[ConntrackEntry], zone: int) -> None:
    records_by_kind: dict[BatchKind, list[tuple[bytes, bytes]]] = {}
    for number, source in enumerate(sources):
        key, value = entry_to_record(source._replace(extras=HELPER_EXTRAS if number % 3 else b""), NOW, 0)
        records_by_kind.setdefault(get_batch_kind(key, value), []).append((key, value))
    for kind, records in records_by_kind.items():
        rewritten = rewrite_zone(encode_records(kind, records), zone)
        info = validate_batch(rewritten, records_max=5, bytes_max=len(rewritten))
        assert list(iter_pairs(rewritten, info)) == [(zone.to_bytes(2) + key[2:], value) for key, value in records]


def test_rewrite_zone_rejects_unsupported_batch_kind() -> None:
    columnar_batch = make_batch(entry())[:5] + b"\4" + make_batch(entry())[6:]
    with pytest.raises(FlowError, match="4 is not a batch kind"):
        rewrite_zone(columnar_batch, 7)


class WatchCollector:
    """Collects the flow changes that an agent receives from its watch."""

    def __init__(self, cluster: ClientFlowCluster) -> None:
        self.texts: set[str] = set()
        self.ended = threading.Event()
        self._watch = cluster.watch()
        self._thread = threading.Thread(target=self._read)
        self._thread.start()

    def _read(self) -> None:
        for change in self._watch:
            if change.batch:
                self.texts |= {f"{record.original}" for record in decode_batch(change.batch)}
            if change.kind in (EventKind.DELETE, EventKind.EXPIRE):
                self.ended.set()

    def close(self) -> None:
        self._watch.close()
        self._thread.join()


@pytest.fixture
def views(flow_server: FlowServer) -> Iterator[dict[str, ClientFlowCluster]]:
    factories: dict[str, Callable[[Client, float], ClientFlowCluster]] = {
        "a": partial(GatewayGroupConnection, group_zone=zone_for_group("site-a"), kernel_zone=0),
        "b": partial(GatewayGroupConnection, group_zone=zone_for_group("site-b"), kernel_zone=5),
        "": UngroupedGatewayConnection,
    }
    with ExitStack() as stack:
        yield {
            name: stack.enter_context(closing(factory(Client(flow_server.endpoint, discover=False), WAIT_S)))
            for name, factory in factories.items()
        }


@pytest.mark.parametrize("sample", SAMPLE_ENTRIES, ids=["IPv4", "IPv6", "with extensions"])
def test_gateway_groups_see_only_their_own_flows(
    flow_server: FlowServer, views: dict[str, ClientFlowCluster], sample: ConntrackEntry
) -> None:
    now_ms = 2 * NOW
    flow = f"{decode_batch(make_batch(sample))[0].original}"
    with ExitStack() as stack:
        collectors = {name: stack.enter_context(closing(WatchCollector(view))) for name, view in views.items()}
        views["a"].submit(make_batch(sample, now_ms)).result(WAIT_S)
        views["b"].submit(make_batch(sample._replace(zone=5, mark=9), now_ms)).result(WAIT_S)
        views[""].submit(make_batch(sample._replace(zone=7), now_ms)).result(WAIT_S)
        assert sorted(record.original.zone for record in flow_server.flows()) == [
            7,
            zone_for_group("site-a"),
            zone_for_group("site-b"),
        ]
        key = entry_to_record(sample, NOW, 0)[0]
        marks = []
        for name, zone in (("a", 0), ("b", 5)):
            result = views[name].look_up([zone.to_bytes(2) + key[2:]]).result(WAIT_S)
            (flow_entry,) = result.entries()
            assert flow_entry is not None
            assert flow_entry.record.original.zone == zone
            marks.append(flow_entry.record.mark)
        assert marks == [0, 9]
        flow_server.client.flows.delete(
            [record for record in flow_server.flows() if record.original.zone == zone_for_group("site-a")]
        )
        assert collectors["a"].ended.wait(WAIT_S)
        views["b"].submit(make_batch(entry("192.0.2.99:1 > 203.0.113.9:1", zone=5), now_ms)).result(WAIT_S)
        flow_server.client.flows.delete([record for record in flow_server.flows() if record.original.zone])
        assert collectors["b"].ended.wait(WAIT_S)
        assert collectors[""].ended.wait(WAIT_S)
    last = "tcp 192.0.2.99:1 > 203.0.113.9:1 zone 5"
    assert (collectors["a"].texts, collectors["b"].texts, collectors[""].texts) == (
        {flow},
        {f"{flow} zone 5", last},
        {f"{flow} zone 7"},
    )


def test_gateway_group_needs_permission_only_for_its_zone() -> None:
    token, group_zone = "a-token-of-twenty-letters", zone_for_group("site-a")
    permissions = (parse_permission(f"flows: write zone {group_zone}"),)
    caller = AccessFileEntry("gateways", (hash_token(token),), (), permissions)
    with LocalNode() as node, ExitStack() as stack:
        policy_store = PolicyStore(TokenSet("", (), anonymous=False), [caller])
        server = GrpcServer(node, host="127.0.0.1", port=0, policy_store=policy_store)
        server.start()
        stack.callback(server.stop, 0.5)
        server.set_serving(True)
        client = Client(f"127.0.0.1:{server.port}", discover=False, token=token)
        view = stack.enter_context(closing(GatewayGroupConnection(client, WAIT_S, group_zone, 0)))
        collector = stack.enter_context(closing(WatchCollector(view)))
        view.submit(make_batch(entry(), 2 * NOW)).result(WAIT_S)
        assert len(view.look_up([entry_to_record(entry(), NOW, 0)[0]]).result(WAIT_S)) == 1
        client.flows.delete([flow_entry.record for flow_entry in client.flows.list(FlowSelection(zone=group_zone))])
        assert collector.ended.wait(WAIT_S)
        with pytest.raises(PermissionDenied):
            next(client.flows.list(FlowSelection(zone=zone_for_group("site-b"))), None)


def test_group_zone_collision_is_detected(flow_server: FlowServer) -> None:
    by_zone: dict[int, str] = {}
    for name in map(str, range(100_000)):
        if (other := by_zone.setdefault(zone_for_group(name), name)) != name:
            break
    settings = cast(CliSettings, SimpleNamespace(create_client=lambda: Client(flow_server.endpoint, discover=False)))
    for location in (f"group {other}, /run/control", "group site-a", ""):
        view = AgentView("conntrack", "gateway1", location, instance=len(location) + 1)
        flow_server.client.cluster.report_agent(view, ends=False, timeout_s=WAIT_S)
    check_zone_collision(settings, "conntrack", other)
    check_zone_collision(settings, "conntrack", "site-b")
    with pytest.raises(AgentError, match='group "site-a" of the conntrack agent'):
        check_zone_collision(settings, "ipvs", "site-a")
    with pytest.raises(
        AgentError, match=f'--group {name}: its flows would be mixed with those of group "{other}"'
    ) as raised:
        check_zone_collision(settings, "conntrack", name)
    assert raised.value.status == EXIT_USAGE


def test_gateway_group_replicates_only_one_conntrack_zone() -> None:
    scope = build_replication_scope([], {"zone": 5}, [], [], "site-a")
    assert [scope.matches_filters(entry_to_record(entry(zone=zone), NOW, 0)[0]) for zone in (0, 5)] == [False, True]
    scope = build_replication_scope([], {"zone": None}, [], [], "site-a")
    assert [scope.matches_filters(entry_to_record(entry(zone=zone), NOW, 0)[0]) for zone in (0, 5)] == [True, False]
    with pytest.raises(InvalidArgument, match="group"):
        build_replication_scope([], {}, [], [], "two words")
