"""Tests the requests of a balancer's follower and publisher, without a cluster."""

from contextlib import closing
from queue import Queue
from unittest import mock

import pytest

from rocinante.backends.records import (
    ABSENCE_MS_MAX,
    OBSERVER_LIFETIME_MS,
    PYTHON_BALANCER,
    RESTART_MS,
    BalancerIdentity,
    decode_report,
)
from rocinante.backends.votes import BackendEntry, Vote
from rocinante.client.backends import publisher
from rocinante.client.backends.follower import StatusFollower
from rocinante.client.mirror.flow_mirror import LocalFlowMirror
from rocinante.errors import PermissionDenied
from rocinante.flows.session import StatusKind
from tests.support.polling import TIMEOUT_S


def test_lost_votes_are_written_again(monkeypatch):
    writes = Queue()
    flows = mock.Mock(put=lambda records, **_: writes.put({record.original.source_port for record in records}))
    monkeypatch.setattr(publisher, "FlowTableClient", lambda _: flows)
    monkeypatch.setattr(publisher, "seconds_until_report", lambda *_: 3600)
    writer = publisher.StatusPublisher(
        mock.Mock(**{"caller.closed": False}), "web", PYTHON_BALANCER, BalancerIdentity(1)
    )
    try:
        for digest, disruptions, has_votes in [(0, 0, True), (1, 0, False), (2, 1, True)]:
            writer.publish({}, digest, disruptions=disruptions, check_timeout_s=1)
            assert writes.get(timeout=TIMEOUT_S) == {StatusKind.REPORT}
            if has_votes:
                assert writes.get(timeout=TIMEOUT_S) == {StatusKind.VOTES}
    finally:
        writer.close(TIMEOUT_S)


def test_report_is_repeated_soon_once_it_skips_no_more_repetitions(monkeypatch):
    writes = Queue()
    monkeypatch.setattr(publisher, "FlowTableClient", lambda _: mock.Mock(put=lambda records, **_: writes.put(records)))
    monkeypatch.setattr(publisher, "seconds_until_report", lambda _, skipped: 3600 * skipped)
    writer = publisher.StatusPublisher(
        mock.Mock(**{"caller.closed": False}), "web", PYTHON_BALANCER, BalancerIdentity(1)
    )
    try:
        for skipped, count in [(7, 1), (0, 3)]:
            writer.publish({}, 0, disruptions=0, skipped_repetitions=skipped)
            for _ in range(count):
                assert decode_report(writes.get(timeout=TIMEOUT_S)[0].application_data).skipped_repetitions == skipped
    finally:
        writer.close(TIMEOUT_S)


def test_idle_times_wait_for_the_next_report(monkeypatch):
    flows = mock.Mock()
    monkeypatch.setattr(publisher, "FlowTableClient", lambda _: flows)
    monkeypatch.setattr(publisher, "_LOOPS", mock.Mock())
    monkeypatch.setattr(publisher, "seconds_until_report", lambda *_: 3600)
    monkeypatch.setattr(publisher.constants, "BACKEND_REPORT_PAUSE_S", 0)
    writer = publisher.StatusPublisher(mock.Mock(**{"caller.closed": False}), "web", "agent", BalancerIdentity(1))
    entries = {"drained": BackendEntry(connections=1), "unknown": BackendEntry(connections=1), "used": BackendEntry()}
    for digest, idle_s in (0, 0.5), (0, 5.5), (1, 10.5):
        writer.publish(entries, digest, disruptions=0, idle_times={"drained": idle_s, "used": idle_s})
        publisher._publish_all([writer])
    reports = [decode_report(call.args[0][0].application_data) for call in flows.put.call_args_list]
    assert [[item.idle_s for item in report.entries.values()] for report in reports] == [
        [0, None, None],
        [10, None, None],
    ]


def test_agent_that_stops_keeps_its_objections_and_leaves_its_check_group(monkeypatch):
    flows = mock.Mock()
    monkeypatch.setattr(publisher, "FlowTableClient", lambda _: flows)
    writer = publisher.StatusPublisher(mock.Mock(**{"caller.closed": False}), "web", "agent", BalancerIdentity(1))
    entries = {"a": BackendEntry(Vote.PASSING), "b": BackendEntry(Vote.DEAD)}
    writer.publish(entries, 0, disruptions=0, check_timeout_s=1, check_group=7)
    writer.close(TIMEOUT_S)
    report, votes = (decode_report(call.args[0][0].application_data) for call in flows.put.call_args_list[-2:])
    assert {address: entry.vote for address, entry in votes.entries.items()} == {"a": Vote.PASSING}
    assert (report.check_timeout_ms, report.check_group) == (1000, 0)


@pytest.mark.parametrize(("is_serving", "last_report_ms"), [(False, RESTART_MS), (True, ABSENCE_MS_MAX)])
def test_report_outlives_its_agent_while_the_proxy_may_have_users(monkeypatch, is_serving, last_report_ms):
    lifetimes_ms = Queue()
    flows = mock.Mock(put=lambda _, ttl, **__: lifetimes_ms.put(1000 * ttl))
    monkeypatch.setattr(publisher, "FlowTableClient", lambda _: flows)
    monkeypatch.setattr(publisher, "seconds_until_report", lambda *_: 3600)
    writer = publisher.StatusPublisher(mock.Mock(**{"caller.closed": False}), "web", "agent", BalancerIdentity(1))
    writer.publish({}, 0, disruptions=0, check_timeout_s=1)
    running = [lifetimes_ms.get(timeout=TIMEOUT_S) for _ in range(2)]
    writer.close(TIMEOUT_S, is_serving=is_serving)
    assert running == [ABSENCE_MS_MAX, OBSERVER_LIFETIME_MS]
    assert list(lifetimes_ms.queue) == [last_report_ms, RESTART_MS]


def open_stream(*, wants_votes):
    """Returns the request of a follower's watch."""
    connection = mock.MagicMock()
    with mock.patch.object(LocalFlowMirror, "_start_threads"):
        follower = StatusFollower(connection, "web", 1, list)
    with closing(follower):
        follower._mirror.request_votes(wants_votes)
        follower._mirror._open_stream("127.0.0.1:1")
    return connection.transport.open_stream.call_args.args[1]


def test_wiped_datacenter_serves_no_states_before_its_links_have_caught_up():
    assert open_stream(wants_votes=False).await_links


def test_votes_are_watched_only_on_request():
    assert StatusKind.VOTES not in open_stream(wants_votes=False).filter.port
    assert StatusKind.VOTES in open_stream(wants_votes=True).filter.port


def test_reports_share_a_write_and_a_refused_one_fails_alone(monkeypatch):
    writes = []

    def put(records, **_):
        writes.append(services := [decode_report(record.application_data).service for record in records])
        if "secret" in services:
            raise PermissionDenied("no")

    monkeypatch.setattr(publisher, "FlowTableClient", lambda _: mock.Mock(put=put))
    monkeypatch.setattr(publisher, "_LOOPS", mock.Mock())
    connection = mock.Mock(**{"caller.closed": False})
    writers = [publisher.StatusPublisher(connection, name, "agent", BalancerIdentity(1)) for name in ("web", "secret")]
    for writer in writers:
        writer.publish({}, 0, disruptions=0)
    publisher._publish_all(writers)
    assert writes == [["web", "secret"], ["web"], ["secret"]]
    assert [writer.problem for writer in writers] == ["", "no"]
