"""Tests of gateway groups that share a cluster: each group sees only its own flows, mapped to its kernel's conntrack
zone."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from types import SimpleNamespace
from typing import cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.agents.conntrack.cluster_view import GroupView, OutsideGroups, zoned
from rocinante.agents.conntrack.convert import batch_of, kind_of, record_of
from rocinante.agents.conntrack.entry import Entry
from rocinante.agents.errors import AgentError
from rocinante.agents.writer import ClientCluster
from rocinante.cli.agent import conntrack_run
from rocinante.cli.agent.conntrack_run import scope_of
from rocinante.cli.common import Settings
from rocinante.client import AgentView, Client, EventKind, FlowSelection
from rocinante.errors import EXIT_USAGE, InvalidArgument, PermissionDenied
from rocinante.flows import BatchKind, FlowError, decode_batch, iter_pairs, validate_batch
from rocinante.flows.extensions import Extra, pack_extras
from rocinante.flows.key import zone_of
from rocinante.net.tokens import Tokens
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.auth.permissions import parse_right
from rocinante.server.auth.policy import Listed, hash_of
from rocinante.server.auth.policy_store import AccessKeyring
from tests.integration.agents.sniffer_process import WAIT_S, Served
from tests.support.conntrack_entries import NOW, V6, entries, entry
from tests.support.local_node import LocalNode

HELPED = pack_extras({Extra.HELPER: b"ftp"})
KINDS = [entry(), entry(**V6), entry()._replace(extras=HELPED)]


def batch(given: Entry, now_ms: int = NOW) -> bytes:
    key, value = record_of(given, now_ms, 0)
    return batch_of(kind_of(key, value), [(key, value)])


@given(st.lists(entries(), min_size=1, max_size=5), st.integers(0, 0xFFFF))
def test_a_batch_gets_another_zone_and_nothing_else(given: list[Entry], zone: int) -> None:
    kinds: dict[BatchKind, list[tuple[bytes, bytes]]] = {}
    for number, each in enumerate(given):
        key, value = record_of(each._replace(extras=HELPED if number % 3 else b""), NOW, 0)
        kinds.setdefault(kind_of(key, value), []).append((key, value))
    for kind, records in kinds.items():
        made = zoned(batch_of(kind, records), zone)
        info = validate_batch(made, records_max=5, bytes_max=len(made))
        assert list(iter_pairs(made, info)) == [(zone.to_bytes(2) + key[2:], value) for key, value in records]


def test_a_batch_that_no_gateway_writes_is_refused() -> None:
    in_columns = batch(entry())[:5] + b"\4" + batch(entry())[6:]
    with pytest.raises(FlowError, match="4 is not a batch kind"):
        zoned(in_columns, 7)


class Seen:
    """Collects the flow changes that an agent receives from its watch."""

    def __init__(self, cluster: ClientCluster) -> None:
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
def views(served: Served) -> Iterator[dict[str, ClientCluster]]:
    made: dict[str, Callable[[Client, float], ClientCluster]] = {
        "a": partial(GroupView, group_zone=zone_of("site-a"), kernel_zone=0),
        "b": partial(GroupView, group_zone=zone_of("site-b"), kernel_zone=5),
        "": OutsideGroups,
    }
    with ExitStack() as stack:
        yield {
            name: stack.enter_context(closing(make(Client(served.endpoint, discover=False), WAIT_S)))
            for name, make in made.items()
        }


@pytest.mark.parametrize("one", KINDS, ids=["IPv4", "IPv6", "with extensions"])
def test_groups_are_kept_apart(served: Served, views: dict[str, ClientCluster], one: Entry) -> None:
    now_ms = 2 * NOW
    flow = f"{decode_batch(batch(one))[0].original}"
    with ExitStack() as stack:
        seen = {name: stack.enter_context(closing(Seen(view))) for name, view in views.items()}
        views["a"].submit(batch(one, now_ms)).result(WAIT_S)
        views["b"].submit(batch(one._replace(zone=5, mark=9), now_ms)).result(WAIT_S)
        views[""].submit(batch(one._replace(zone=7), now_ms)).result(WAIT_S)
        assert sorted(record.original.zone for record in served.flows()) == [7, zone_of("site-a"), zone_of("site-b")]
        key = record_of(one, NOW, 0)[0]
        marks = []
        for name, zone in (("a", 0), ("b", 5)):
            found = views[name].look_up([zone.to_bytes(2) + key[2:]]).result(WAIT_S)
            (known,) = found.entries()
            assert known is not None
            assert known.record.original.zone == zone
            marks.append(known.record.mark)
        assert marks == [0, 9]
        served.client.flows.delete([record for record in served.flows() if record.original.zone == zone_of("site-a")])
        assert seen["a"].ended.wait(WAIT_S)
        views["b"].submit(batch(entry("192.0.2.99:1 > 203.0.113.9:1", zone=5), now_ms)).result(WAIT_S)
        served.client.flows.delete([record for record in served.flows() if record.original.zone])
        assert seen["b"].ended.wait(WAIT_S)
        assert seen[""].ended.wait(WAIT_S)
    last = "tcp 192.0.2.99:1 > 203.0.113.9:1 zone 5"
    assert (seen["a"].texts, seen["b"].texts, seen[""].texts) == ({flow}, {f"{flow} zone 5", last}, {f"{flow} zone 7"})


def test_the_right_for_the_groups_zone_is_enough() -> None:
    token, group_zone = "a-token-of-twenty-letters", zone_of("site-a")
    rights = (parse_right(f"flows: write zone {group_zone}"),)
    listed = Listed("gateways", (hash_of(token),), (), rights)
    with LocalNode() as node, ExitStack() as stack:
        keyring = AccessKeyring(Tokens("", (), anonymous=False), [listed])
        server = GrpcServer(node, host="127.0.0.1", port=0, keyring=keyring)
        server.start()
        stack.callback(server.stop, 0.5)
        server.set_serving(True)
        client = Client(f"127.0.0.1:{server.port}", discover=False, token=token)
        view = stack.enter_context(closing(GroupView(client, WAIT_S, group_zone, 0)))
        seen = stack.enter_context(closing(Seen(view)))
        view.submit(batch(entry(), 2 * NOW)).result(WAIT_S)
        assert len(view.look_up([record_of(entry(), NOW, 0)[0]]).result(WAIT_S)) == 1
        client.flows.delete([entry_.record for entry_ in client.flows.list(FlowSelection(zone=group_zone))])
        assert seen.ended.wait(WAIT_S)
        with pytest.raises(PermissionDenied):
            next(client.flows.list(FlowSelection(zone=zone_of("site-b"))), None)


def test_two_names_that_stand_for_one_zone_are_noticed(served: Served) -> None:
    by_zone: dict[int, str] = {}
    for name in map(str, range(100_000)):
        if (other := by_zone.setdefault(zone_of(name), name)) != name:
            break
    chosen = cast(Settings, SimpleNamespace(open=lambda: Client(served.endpoint, discover=False)))
    for place in (f"group {other}, /run/control", "group site-a", ""):
        view = AgentView("conntrack", "gateway1", place, instance=len(place) + 1)
        served.client.cluster.tell_agent(view, ends=False, timeout_s=WAIT_S)
    look = conntrack_run._look_for_others
    look(chosen, other)
    look(chosen, "site-b")
    with pytest.raises(
        AgentError, match=f'--group {name}: its flows would be mixed with those of group "{other}"'
    ) as told:
        look(chosen, name)
    assert told.value.status == EXIT_USAGE


def test_a_group_carries_one_zone_of_the_kernel() -> None:
    scope = scope_of([], {"zone": 5}, [], [], "site-a")
    assert [scope.chooses(record_of(entry(zone=zone), NOW, 0)[0]) for zone in (0, 5)] == [False, True]
    scope = scope_of([], {"zone": None}, [], [], "site-a")
    assert [scope.chooses(record_of(entry(zone=zone), NOW, 0)[0]) for zone in (0, 5)] == [True, False]
    with pytest.raises(InvalidArgument, match="group"):
        scope_of([], {}, [], [], "two words")
