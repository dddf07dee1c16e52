"""Tests of etcdserverpb.Watch over a real socket. tests/differential/etcd compares the delivered events with those of a
real etcd."""

from collections.abc import Callable, Iterator

import grpc
import pytest

from rocinante import limits
from rocinante.errors import StorageError
from rocinante.pb.etcd import kv_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.etcd.watch import COMPACTED
from rocinante.server.api.grpc.etcd.watcher import WatcherIndex
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.node import constants as node_constants
from rocinante.state.events import KvRevisionChanges
from tests.integration.grpc.raw_client import WAIT_S, RawGrpcClient, parse_rpc_error
from tests.integration.grpc.transports import either_transport
from tests.integration.grpc.watch_client import Create, WatchClient, compact, put
from tests.support.local_node import LocalNode

PUT_TYPE = kv_pb2.Event.PUT


@pytest.fixture(params=["wake on every change", "skip unmatched changes", "park idle streams"])
def watch_client(
    grpc_client: RawGrpcClient, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[WatchClient]:
    """A watch client, parametrized by how the server wakes the stream.

    The test node applies entries on its own thread. A real node usually applies them on the event loop thread, where an
    idle stream skips the changes that it does not match."""
    if request.param == "skip unmatched changes":
        monkeypatch.setattr("rocinante.server.api.grpc.etcd.watch.get_ident", lambda: 0)
    if request.param == "park idle streams":
        monkeypatch.setattr(constants, "WATCH_PARKING_STREAMS_MIN", 1)
    client = WatchClient(grpc_client)
    yield client
    client.end()


def test_single_key_watch_starts_at_current_revision(
    grpc_client: RawGrpcClient, watch_client: WatchClient, node: LocalNode
) -> None:
    put(grpc_client, b"k", b"old")
    created = watch_client.create(key=b"k")
    assert created.created
    assert (created.watch_id, created.header.revision, created.header.member_id) == (0, 2, node.member.id)
    put(grpc_client, b"other")
    put(grpc_client, b"k", b"new")
    response = watch_client.next()
    assert [(event.type, event.kv.value, event.kv.version) for event in response.events] == [(PUT_TYPE, b"new", 2)]
    assert not response.events[0].HasField("prev_kv")
    assert response.header.revision == 4


def test_history_and_live_events_are_contiguous(grpc_client: RawGrpcClient, watch_client: WatchClient) -> None:
    for number in range(10):
        put(grpc_client, b"k%d" % number)
    watch_client.create(key=b"k", range_end=b"l", start_revision=5)
    for number in range(10):
        put(grpc_client, b"k%d" % number)
    assert [revision for _, revision, _ in watch_client.events(17)] == list(range(5, 22))


def test_idle_watch_streams_do_not_scan_unrelated_changes(
    grpc_client: RawGrpcClient, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "WATCH_PARKING_STREAMS_MIN", 2)
    key_watch, prefix_watch = WatchClient(grpc_client), WatchClient(grpc_client)
    key_watch.create(key=b"k")
    prefix_watch.create(key=b"p/", range_end=b"p0")
    for key in (b"k", b"p/1"):  # each stream handles one event while both are open, and is then parked
        put(grpc_client, key)
    assert (key_watch.events(1)[0][1], prefix_watch.events(1)[0][1]) == (2, 3)
    group_by_watch, scanned_changes = WatcherIndex.group_by_watch, []
    monkeypatch.setattr(
        WatcherIndex,
        "group_by_watch",
        lambda self, changes: scanned_changes.extend(changes) or group_by_watch(self, changes),
    )
    for _ in range(50):
        put(grpc_client, b"other")
    for key in (b"p/2", b"k"):
        put(grpc_client, key)
    assert (prefix_watch.events(1)[0][1], key_watch.events(1)[0][1]) == (54, 55)
    assert len(scanned_changes) < 50, "without parking, each stream reads all 52 changes"
    for client in (key_watch, prefix_watch):
        client.end()
    assert node.wait_until(lambda: node.watchers == 0, WAIT_S)


def test_event_is_delivered_after_transient_read_error(
    grpc_client: RawGrpcClient, watch_client: WatchClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading the previous value from disk fails once. That must not kill the thread that applies entries."""
    matches_any, failures = WatcherIndex.matches_any, [StorageError("disk read failed")]

    def fails_once(index: WatcherIndex, changes: tuple[KvRevisionChanges, ...]) -> bool:
        if failures:
            raise failures.pop()
        return matches_any(index, changes)

    monkeypatch.setattr(WatcherIndex, "matches_any", fails_once)
    watch_client.create(key=b"k")
    for number in range(3):
        put(grpc_client, b"k", b"%d" % number)
        put(grpc_client, b"other")
    assert [revision for _, revision, _ in watch_client.events(3)] == [2, 4, 6]


def test_long_history_is_paginated(
    grpc_client: RawGrpcClient, watch_client: WatchClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "WATCH_PAGE_EVENTS_MAX", 7)
    for number in range(50):
        put(grpc_client, b"k%d" % number)
    watch_client.create(key=b"k", range_end=b"l", start_revision=1)
    assert [revision for _, revision, _ in watch_client.events(50)] == list(range(2, 52))


@pytest.mark.parametrize("fragment", [True, False])
def test_large_revision_is_fragmented_only_on_request(
    grpc_client: RawGrpcClient, watch_client: WatchClient, monkeypatch: pytest.MonkeyPatch, fragment: bool
) -> None:
    monkeypatch.setattr(constants, "WATCH_RESPONSE_BYTES_MAX", 1000)
    watch_client.create(key=b"k", range_end=b"l", fragment=fragment)
    operations = [pb.RequestOp(request_put=pb.PutRequest(key=b"k%d" % n, value=bytes(400))) for n in range(5)]
    grpc_client.call("/etcdserverpb.KV/Txn", pb.TxnRequest(success=operations), pb.TxnResponse)
    responses = [watch_client.next() for _ in range(3 if fragment else 1)]
    assert [len(response.events) for response in responses] == ([2, 2, 1] if fragment else [5])
    assert [response.fragment for response in responses] == ([True, True, False] if fragment else [False])
    assert {response.header.revision for response in responses} == {2}


def test_oversized_key_is_rejected_without_closing_stream(watch_client: WatchClient) -> None:
    rejected = watch_client.create(key=bytes(limits.KEY_BYTES_MAX + 1))
    assert (rejected.created, rejected.canceled, rejected.watch_id) == (True, True, -1)
    assert rejected.cancel_reason == "key: must be at most 1024 bytes long"
    assert watch_client.create(key=b"k").created


@pytest.mark.slow
def test_one_stream_multiplexes_many_watches(grpc_client: RawGrpcClient, watch_client: WatchClient) -> None:
    """The Go client puts all watches on one stream. Each watch gets only the events of its own keys."""
    names = [b"%04d" % number for number in range(1_100)]
    creates = [Create(key=name) for name in names]
    creates += [Create(key=b"00", range_end=b"01"), Create(key=b"0002", range_end=b"0004"), Create(range_end=b"\0")]
    for create in creates:
        watch_client.send_request(pb.WatchRequest(create_request=create))
    assert {watch_client.next().watch_id for _ in creates} == set(range(len(creates)))
    received: set[tuple[int, bytes]] = set()
    for name in (names[2], names[1_099], names[99]):
        put(grpc_client, name)
    while len(received) < 9:
        response = watch_client.next()
        received |= {(response.watch_id, event.kv.key) for event in response.events}
    prefix, subrange, all_keys = range(1_100, 1_103)
    assert received == {
        *((number, names[number]) for number in (2, 99, 1_099)),
        *((all_keys, names[number]) for number in (2, 99, 1_099)),
        *((prefix, names[number]) for number in (2, 99)),
        (subrange, names[2]),
    }
    for number in (2, prefix, subrange, all_keys):
        watch_client.cancel(number)
        assert watch_client.next().canceled
    put(grpc_client, names[2])
    put(grpc_client, names[0])
    assert watch_client.events(1)[0][2] == names[0]


def test_watch_from_compacted_revision_is_canceled(grpc_client: RawGrpcClient, watch_client: WatchClient) -> None:
    for _ in range(5):
        put(grpc_client, b"k")
    compact(grpc_client, 5)
    created = watch_client.create(key=b"k", start_revision=2)
    assert created.created
    assert not created.canceled
    canceled = watch_client.next()
    assert (canceled.canceled, canceled.compact_revision, canceled.watch_id) == (True, 5, created.watch_id)
    assert watch_client.create(key=b"k", start_revision=5).created
    assert [revision for _, revision, _ in watch_client.events(2)] == [5, 6]


def test_progress_request_returns_delivered_revision(grpc_client: RawGrpcClient, watch_client: WatchClient) -> None:
    watch_client.create(key=b"k")
    last = [put(grpc_client, b"other") for _ in range(3)][-1]
    put(grpc_client, b"k")
    assert watch_client.events(1) == [(PUT_TYPE, last + 1, b"k")]
    watch_client.request_progress()
    progress = watch_client.next()
    assert (progress.watch_id, progress.header.revision, len(progress.events)) == (-1, last + 1, 0)


def test_progress_response_waits_for_watch_with_future_start_revision(
    grpc_client: RawGrpcClient, watch_client: WatchClient
) -> None:
    watch_client.create(key=b"k")
    watch_client.create(key=b"future", start_revision=4)
    watch_client.request_progress()
    put(grpc_client, b"k")
    assert watch_client.events(1) == [(PUT_TYPE, 2, b"k")]
    for _ in range(2):
        put(grpc_client, b"other")
    progress = watch_client.next()
    assert (progress.watch_id, progress.header.revision) == (-1, 4)


IDLE_CASES = [("compaction", 3, True), ("many revisions", 10, False)]


@pytest.mark.parametrize(
    ("other_puts", "compacted"), [case[1:] for case in IDLE_CASES], ids=[case[0] for case in IDLE_CASES]
)
def test_idle_watch_gets_progress_before_history_expires(
    grpc_client: RawGrpcClient,
    watch_client: WatchClient,
    monkeypatch: pytest.MonkeyPatch,
    other_puts: int,
    compacted: bool,
) -> None:
    monkeypatch.setattr("rocinante.server.api.grpc.constants.WATCH_IDLE_REVISIONS_MAX", 10)
    watch_client.create(key=b"k", progress_notify=True)
    last = [put(grpc_client, b"other") for _ in range(other_puts)][-1]
    if compacted:
        compact(grpc_client, last)
    progress = watch_client.next()
    assert (progress.watch_id, progress.header.revision, len(progress.events)) == (0, last, 0)


def test_progress_notify_is_periodic_when_idle(
    grpc_client: RawGrpcClient, watch_client: WatchClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constants, "WATCH_PROGRESS_INTERVAL_S", 0.05)
    put(grpc_client, b"k")
    watch_client.create(key=b"k", progress_notify=True)
    for _ in range(2):
        progress = watch_client.next()
        assert (progress.watch_id, progress.header.revision, len(progress.events)) == (0, 2, 0)


@pytest.mark.parametrize("inline", [0, limits.MIB], ids=["encoded on a worker", "encoded on the event loop"])
@pytest.mark.parametrize("live", [True, False], ids=["live", "history"])
def test_header_revision_never_skips_undelivered_events(
    grpc_client: RawGrpcClient, watch_client: WatchClient, monkeypatch: pytest.MonkeyPatch, live: bool, inline: int
) -> None:
    """Some clients resume after the header's revision, so it must not be ahead of the events."""
    monkeypatch.setattr(constants, "WATCH_RESPONSE_BYTES_MAX", 1000)
    monkeypatch.setattr("rocinante.server.api.grpc.etcd.watch._INLINE_BYTES_MAX", inline)
    monkeypatch.setattr("rocinante.server.api.grpc.etcd.watch._PAGE_BYTES_MAX", 2000)
    watch_client.create(key=b"k") if live else None
    for _ in range(20):
        last = put(grpc_client, b"k", bytes(400))
        put(grpc_client, b"other")
    reported_revision = 1 if live else watch_client.create(key=b"k", start_revision=2).header.revision
    assert reported_revision == 1
    while reported_revision < last:
        response = watch_client.next()
        revisions = [event.kv.mod_revision for event in response.events]
        assert revisions == list(range(revisions[0], revisions[-1] + 1, 2)), (
            "expected every second revision, because the others belong to another key"
        )
        assert reported_revision < revisions[0] <= reported_revision + 2
        assert revisions[-1] <= response.header.revision <= revisions[-1] + 1
        reported_revision = response.header.revision


@pytest.fixture
def slow_watcher(node: LocalNode, serve: Callable[..., GrpcServer]) -> Iterator[tuple[RawGrpcClient, WatchClient]]:
    """A client and a watch stream that is not being read. The flow control window fills up, then the node's bounded
    queue, and the node keeps running."""
    node.watch_events_max = 20
    grpc_client = RawGrpcClient(f"127.0.0.1:{serve(node).port}")
    watch_client = WatchClient(grpc_client)
    yield grpc_client, watch_client
    watch_client.end()
    grpc_client.close()


@pytest.mark.slow
def test_slow_watcher_catches_up_from_history(slow_watcher: tuple[RawGrpcClient, WatchClient]) -> None:
    grpc_client, watch_client = slow_watcher
    for _ in range(2):
        watch_client.create(key=b"k", range_end=b"l")
    value = bytes(200 * limits.KIB)
    written = [put(grpc_client, b"k", value) for _ in range(60)]
    received: dict[int, list[int]] = {0: [], 1: []}
    while any(len(revisions) < len(written) for revisions in received.values()):
        response = watch_client.next()
        assert not response.canceled
        received[response.watch_id].extend(event.kv.mod_revision for event in response.events)
    assert received == {0: written, 1: written}
    last_revision = put(grpc_client, b"k")
    assert [revision for _, revision, _ in watch_client.events(2)] == [last_revision] * 2


def test_slow_watcher_is_canceled_after_compaction(slow_watcher: tuple[RawGrpcClient, WatchClient]) -> None:
    grpc_client, watch_client = slow_watcher
    watch_client.create(key=b"k")
    value = bytes(200 * limits.KIB)
    written = [put(grpc_client, b"k", value) for _ in range(60)]
    compact(grpc_client, written[-1])
    received: list[int] = []
    while not (response := watch_client.next()).canceled:
        received.extend(event.kv.mod_revision for event in response.events)
    assert received == written[: len(received)]
    assert len(received) < len(written)
    assert (response.compact_revision, response.cancel_reason) == (written[-1], COMPACTED)


def test_unparsable_request_closes_stream(grpc_client: RawGrpcClient, node: LocalNode) -> None:
    responses = grpc_client.duplex("/etcdserverpb.Watch/Watch", iter([b"\xff\xff"]), pb.WatchResponse)  # type: ignore[list-item]
    with pytest.raises(grpc.RpcError) as caught:
        next(responses)
    text = "etcdserverpb.WatchRequest: cannot be parsed as a protobuf message of this type"
    assert parse_rpc_error(caught.value)[:2] == ("INVALID_ARGUMENT", text)


def test_half_closed_stream_still_receives_events(
    grpc_client: RawGrpcClient, watch_client: WatchClient, node: LocalNode
) -> None:
    watch_client.create(key=b"k")
    watch_client.half_close()
    for _ in range(2):
        revision = put(grpc_client, b"k")
        assert watch_client.events(1) == [(PUT_TYPE, revision, b"k")]
    assert node.watchers == 1 + (constants.WATCH_PARKING_STREAMS_MIN == 1)  # parking uses a node watch of its own


def test_half_closed_stream_without_watches_ends(
    grpc_client: RawGrpcClient, watch_client: WatchClient, node: LocalNode
) -> None:
    for _ in range(2):
        put(grpc_client, b"k")
    compact(grpc_client, 3)
    watch_client.create(key=b"k", start_revision=2)
    watch_client.half_close()
    assert watch_client.next().compact_revision == 3
    with pytest.raises(StopIteration):
        watch_client.next()
    assert node.watchers == 0


@either_transport
def test_client_disconnect_releases_watchers(node: LocalNode, server: GrpcServer) -> None:
    grpc_client = RawGrpcClient(f"127.0.0.1:{server.port}")
    watch_client = WatchClient(grpc_client)
    watch_client.create(key=b"k")
    watch_client.end()
    grpc_client.close()
    assert node.wait_until(lambda: node.watchers == 0, WAIT_S)


def test_watch_is_rejected_at_watcher_limit(
    grpc_client: RawGrpcClient, watch_client: WatchClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_constants, "WATCHERS_MAX", 0)
    rejected = watch_client.create(key=b"k")
    assert (rejected.canceled, rejected.cancel_reason) == (True, "too many watchers: the limit is 0")
