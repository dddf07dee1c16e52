"""Tests of etcdserverpb.Watch over a real socket. tests/differential/etcd compares the delivered events with those of a
real etcd."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import grpc
import pytest

from rocinante import limits
from rocinante.errors import StorageError
from rocinante.pb.etcd import kv_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc import bounds
from rocinante.server.api.grpc.etcd.watch import COMPACTED
from rocinante.server.api.grpc.etcd.watcher import Interest
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.node import bounds as node_bounds
from rocinante.state.events import KvChanges
from tests.integration.grpc.raw_client import WAIT_S, Wire, failure
from tests.integration.grpc.transports import either_transport
from tests.integration.grpc.watch_client import Create, WatchClient, compact, put
from tests.support.local_node import LocalNode

PUT_TYPE, DELETE_TYPE = kv_pb2.Event.PUT, kv_pb2.Event.DELETE


@pytest.fixture(params=["wake on every change", "skip unmatched changes", "park idle streams"])
def watching(wire: Wire, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[WatchClient]:
    """A watch client, parametrized by how the server wakes the stream.

    The test node applies entries on its own thread. A real node usually applies them on the event loop thread, where an
    idle stream skips the changes that it does not match."""
    if request.param == "skip unmatched changes":
        monkeypatch.setattr("rocinante.server.api.grpc.etcd.watch.get_ident", lambda: 0)
    if request.param == "park idle streams":
        monkeypatch.setattr(bounds, "WATCH_PARKING_STREAMS_MIN", 1)
    client = WatchClient(wire)
    yield client
    client.end()


def test_from_now_on_one_key(wire: Wire, watching: WatchClient, node: LocalNode) -> None:
    put(wire, b"k", b"old")
    created = watching.create(key=b"k")
    assert created.created
    assert (created.watch_id, created.header.revision, created.header.member_id) == (0, 2, node.member.id)
    put(wire, b"other")
    put(wire, b"k", b"new")
    answer = watching.next()
    assert [(event.type, event.kv.value, event.kv.version) for event in answer.events] == [(PUT_TYPE, b"new", 2)]
    assert not answer.events[0].HasField("prev_kv")
    assert answer.header.revision == 4


def test_history_then_live_without_a_gap_or_a_repeat(wire: Wire, watching: WatchClient) -> None:
    for number in range(10):
        put(wire, b"k%d" % number)
    watching.create(key=b"k", range_end=b"l", start_revision=5)
    for number in range(10):
        put(wire, b"k%d" % number)
    assert [revision for _, revision, _ in watching.events(17)] == list(range(5, 22))


def test_parked_streams_get_their_own_events_and_read_no_others(
    wire: Wire, node: LocalNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "WATCH_PARKING_STREAMS_MIN", 2)
    of_key, of_prefix = WatchClient(wire), WatchClient(wire)
    of_key.create(key=b"k")
    of_prefix.create(key=b"p/", range_end=b"p0")
    for key in (b"k", b"p/1"):  # each stream handles one event while both are open, and is then parked
        put(wire, key)
    assert (of_key.events(1)[0][1], of_prefix.events(1)[0][1]) == (2, 3)
    sort, read = Interest.sort, []
    monkeypatch.setattr(Interest, "sort", lambda self, changes: read.extend(changes) or sort(self, changes))
    for _ in range(50):
        put(wire, b"other")
    for key in (b"p/2", b"k"):
        put(wire, key)
    assert (of_prefix.events(1)[0][1], of_key.events(1)[0][1]) == (54, 55)
    assert len(read) < 50, "without parking, each stream reads all 52 changes"
    for client in (of_key, of_prefix):
        client.end()
    assert node.wait_until(lambda: node.watchers == 0, WAIT_S)


def test_a_change_that_cannot_be_read_at_first_still_comes(
    wire: Wire, watching: WatchClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading the previous value from disk fails once. That must not kill the thread that applies entries."""
    wants_any, failures = Interest.wants_any, [StorageError("disk read failed")]

    def fails_once(interest: Interest, changes: tuple[KvChanges, ...]) -> bool:
        if failures:
            raise failures.pop()
        return wants_any(interest, changes)

    monkeypatch.setattr(Interest, "wants_any", fails_once)
    watching.create(key=b"k")
    for number in range(3):
        put(wire, b"k", b"%d" % number)
        put(wire, b"other")
    assert [revision for _, revision, _ in watching.events(3)] == [2, 4, 6]


def test_a_long_history_comes_in_pages(wire: Wire, watching: WatchClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "WATCH_PAGE_EVENTS_MAX", 7)
    for number in range(50):
        put(wire, b"k%d" % number)
    watching.create(key=b"k", range_end=b"l", start_revision=1)
    assert [revision for _, revision, _ in watching.events(50)] == list(range(2, 52))


@pytest.mark.parametrize("fragment", [True, False])
def test_a_large_revision_is_split_only_for_who_asks_for_fragments(
    wire: Wire, watching: WatchClient, monkeypatch: pytest.MonkeyPatch, fragment: bool
) -> None:
    monkeypatch.setattr(bounds, "WATCH_RESPONSE_BYTES_MAX", 1000)
    watching.create(key=b"k", range_end=b"l", fragment=fragment)
    operations = [pb.RequestOp(request_put=pb.PutRequest(key=b"k%d" % n, value=bytes(400))) for n in range(5)]
    wire.call("/etcdserverpb.KV/Txn", pb.TxnRequest(success=operations), pb.TxnResponse)
    answers = [watching.next() for _ in range(3 if fragment else 1)]
    assert [len(answer.events) for answer in answers] == ([2, 2, 1] if fragment else [5])
    assert [answer.fragment for answer in answers] == ([True, True, False] if fragment else [False])
    assert {answer.header.revision for answer in answers} == {2}


def test_a_watch_of_a_long_key_is_refused_and_the_stream_lives(watching: WatchClient) -> None:
    refused = watching.create(key=bytes(limits.KEY_BYTES_MAX + 1))
    assert (refused.created, refused.canceled, refused.watch_id) == (True, True, -1)
    assert refused.cancel_reason == "key: must be at most 1024 bytes long"
    assert watching.create(key=b"k").created


def test_a_stream_has_any_number_of_watches(wire: Wire, watching: WatchClient) -> None:
    """The Go client puts all watches on one stream. Each watch gets only the events of its own keys."""
    names = [b"%04d" % number for number in range(1_100)]
    creates = [Create(key=name) for name in names]
    creates += [Create(key=b"00", range_end=b"01"), Create(key=b"0002", range_end=b"0004"), Create(range_end=b"\0")]
    for create in creates:
        watching.ask(pb.WatchRequest(create_request=create))
    assert {watching.next().watch_id for _ in creates} == set(range(len(creates)))
    told: set[tuple[int, bytes]] = set()
    for name in (names[2], names[1_099], names[99]):
        put(wire, name)
    while len(told) < 9:
        answer = watching.next()
        told |= {(answer.watch_id, event.kv.key) for event in answer.events}
    prefix, part, all_keys = range(1_100, 1_103)
    assert told == {
        *((number, names[number]) for number in (2, 99, 1_099)),
        *((all_keys, names[number]) for number in (2, 99, 1_099)),
        *((prefix, names[number]) for number in (2, 99)),
        (part, names[2]),
    }
    for number in (2, prefix, part, all_keys):
        watching.cancel(number)
        assert watching.next().canceled
    put(wire, names[2])
    put(wire, names[0])
    assert watching.events(1)[0][2] == names[0]


def test_a_compacted_start_is_canceled_with_the_revision(wire: Wire, watching: WatchClient) -> None:
    for _ in range(5):
        put(wire, b"k")
    compact(wire, 5)
    created = watching.create(key=b"k", start_revision=2)
    assert created.created
    assert not created.canceled
    canceled = watching.next()
    assert (canceled.canceled, canceled.compact_revision, canceled.watch_id) == (True, 5, created.watch_id)
    assert watching.create(key=b"k", start_revision=5).created
    assert [revision for _, revision, _ in watching.events(2)] == [5, 6]


def test_progress_on_request_says_how_far_everything_is_told(wire: Wire, watching: WatchClient) -> None:
    watching.create(key=b"k")
    last = [put(wire, b"other") for _ in range(3)][-1]
    put(wire, b"k")
    assert watching.events(1) == [(PUT_TYPE, last + 1, b"k")]
    watching.ask_progress()
    progress = watching.next()
    assert (progress.watch_id, progress.header.revision, len(progress.events)) == (-1, last + 1, 0)


def test_no_progress_is_told_before_every_watch_has_begun(wire: Wire, watching: WatchClient) -> None:
    watching.create(key=b"k")
    watching.create(key=b"future", start_revision=4)
    watching.ask_progress()
    put(wire, b"k")
    assert watching.events(1) == [(PUT_TYPE, 2, b"k")]
    for _ in range(2):
        put(wire, b"other")
    progress = watching.next()
    assert (progress.watch_id, progress.header.revision) == (-1, 4)


QUIET = [("compaction", 3, True), ("many revisions", 10, False)]


@pytest.mark.parametrize(("others", "compacted"), [case[1:] for case in QUIET], ids=[case[0] for case in QUIET])
def test_a_watch_without_events_is_told_how_far_it_is_before_it_could_not_go_on(
    wire: Wire, watching: WatchClient, monkeypatch: pytest.MonkeyPatch, others: int, compacted: bool
) -> None:
    monkeypatch.setattr("rocinante.server.api.grpc.bounds.WATCH_SILENT_REVISIONS_MAX", 10)
    watching.create(key=b"k", progress_notify=True)
    last = [put(wire, b"other") for _ in range(others)][-1]
    if compacted:
        compact(wire, last)
    progress = watching.next()
    assert (progress.watch_id, progress.header.revision, len(progress.events)) == (0, last, 0)


def test_progress_notify_comes_when_nothing_else_does(
    wire: Wire, watching: WatchClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bounds, "WATCH_PROGRESS_INTERVAL_S", 0.05)
    put(wire, b"k")
    watching.create(key=b"k", progress_notify=True)
    for _ in range(2):
        progress = watching.next()
        assert (progress.watch_id, progress.header.revision, len(progress.events)) == (0, 2, 0)


@pytest.mark.parametrize("inline", [0, limits.MIB], ids=["encoded on a worker", "encoded on the event loop"])
@pytest.mark.parametrize("live", [True, False], ids=["live", "history"])
def test_no_answer_says_that_more_is_told_than_was(
    wire: Wire, watching: WatchClient, monkeypatch: pytest.MonkeyPatch, live: bool, inline: int
) -> None:
    """Some clients resume after the header's revision, so it must not be ahead of the events."""
    monkeypatch.setattr(bounds, "WATCH_RESPONSE_BYTES_MAX", 1000)
    monkeypatch.setattr("rocinante.server.api.grpc.etcd.watch._INLINE_BYTES_MAX", inline)
    monkeypatch.setattr("rocinante.server.api.grpc.etcd.watch._PAGE_BYTES_MAX", 2000)
    watching.create(key=b"k") if live else None
    for _ in range(20):
        last = put(wire, b"k", bytes(400))
        put(wire, b"other")
    told = 1 if live else watching.create(key=b"k", start_revision=2).header.revision
    assert told == 1
    while told < last:
        answer = watching.next()
        revisions = [event.kv.mod_revision for event in answer.events]
        assert revisions == list(range(revisions[0], revisions[-1] + 1, 2)), "expected every second revision, because the others belong to another key"
        assert told < revisions[0] <= told + 2
        assert revisions[-1] <= answer.header.revision <= revisions[-1] + 1
        told = answer.header.revision


@pytest.fixture
def slow(node: LocalNode, serve: Callable[..., GrpcServer]) -> Iterator[tuple[Wire, WatchClient]]:
    """A client and a watch stream that is not being read. The flow control window fills up, then the node's bounded
    queue, and the node keeps running."""
    node.watch_events_max = 20
    wire = Wire(f"127.0.0.1:{serve(node).port}")
    watching = WatchClient(wire)
    yield wire, watching
    watching.end()
    wire.close()


def test_a_slow_watcher_goes_on_from_the_history(slow: tuple[Wire, WatchClient]) -> None:
    wire, watching = slow
    for _ in range(2):
        watching.create(key=b"k", range_end=b"l")
    value = bytes(200 * limits.KIB)
    written = [put(wire, b"k", value) for _ in range(60)]
    seen: dict[int, list[int]] = {0: [], 1: []}
    while any(len(found) < len(written) for found in seen.values()):
        answer = watching.next()
        assert not answer.canceled
        seen[answer.watch_id].extend(event.kv.mod_revision for event in answer.events)
    assert seen == {0: written, 1: written}
    again = put(wire, b"k")
    assert [revision for _, revision, _ in watching.events(2)] == [again] * 2


def test_a_slow_watcher_whose_place_was_compacted_is_canceled(slow: tuple[Wire, WatchClient]) -> None:
    wire, watching = slow
    watching.create(key=b"k")
    value = bytes(200 * limits.KIB)
    written = [put(wire, b"k", value) for _ in range(60)]
    compact(wire, written[-1])
    seen: list[int] = []
    while not (answer := watching.next()).canceled:
        seen.extend(event.kv.mod_revision for event in answer.events)
    assert seen == written[: len(seen)]
    assert len(seen) < len(written)
    assert (answer.compact_revision, answer.cancel_reason) == (written[-1], COMPACTED)


def test_bytes_that_are_no_request_end_the_stream(wire: Wire, node: LocalNode) -> None:
    answers = wire.duplex("/etcdserverpb.Watch/Watch", iter([b"\xff\xff"]), pb.WatchResponse)  # type: ignore[list-item]
    with pytest.raises(grpc.RpcError) as caught:
        next(answers)
    text = "etcdserverpb.WatchRequest: cannot be parsed as a protobuf message of this type"
    assert failure(caught.value)[:2] == ("INVALID_ARGUMENT", text)


def test_a_client_that_has_nothing_more_to_ask_is_told_all_the_same(
    wire: Wire, watching: WatchClient, node: LocalNode
) -> None:
    watching.create(key=b"k")
    watching.done()
    for _ in range(2):
        revision = put(wire, b"k")
        assert watching.events(1) == [(PUT_TYPE, revision, b"k")]
    assert node.watchers == 1 + (bounds.WATCH_PARKING_STREAMS_MIN == 1)  # parking uses a node watch of its own


def test_the_stream_ends_when_there_is_no_watch_and_none_can_come(
    wire: Wire, watching: WatchClient, node: LocalNode
) -> None:
    for _ in range(2):
        put(wire, b"k")
    compact(wire, 3)
    watching.create(key=b"k", start_revision=2)
    watching.done()
    assert watching.next().compact_revision == 3
    with pytest.raises(StopIteration):
        watching.next()
    assert node.watchers == 0


@either_transport
def test_a_client_that_goes_away_leaves_nothing_behind(node: LocalNode, server: GrpcServer) -> None:
    wire = Wire(f"127.0.0.1:{server.port}")
    watching = WatchClient(wire)
    watching.create(key=b"k")
    watching.end()
    wire.close()
    assert node.wait_until(lambda: node.watchers == 0, WAIT_S)


def test_no_room_for_another_watch(wire: Wire, watching: WatchClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_bounds, "WATCHERS_MAX", 0)
    refused = watching.create(key=b"k")
    assert (refused.canceled, refused.cancel_reason) == (True, "too many watchers: the limit is 0")
