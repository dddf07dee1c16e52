"""Tests of the outbound status that a node reports for the datacenters that subscribe to its flows."""

import time

from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.server.datacenter_links.subscriber_registry import LogIndexTimeline, SubscriberRegistry

VIEW = LinkView("dc2", "dc2")


def outbound_status(
    registry: SubscriberRegistry, timeline: LogIndexTimeline, now_ms: int
) -> tuple[LinkState, int, int]:
    view = registry.add_outbound_status(VIEW, timeline, 14, now_ms)
    return view.out_state, view.out_lag_ms, view.out_lag_records


def test_lag_grows_while_subscriber_is_unresponsive() -> None:
    registry, timeline = SubscriberRegistry(), LogIndexTimeline()
    timeline.record_sample(14, 1000)
    assert registry.add_outbound_status(VIEW, timeline, 14, 1500) == VIEW
    subscriber = registry.add("dc2")
    subscriber.record_sent(14)
    subscriber.record_applied(14)
    assert outbound_status(registry, timeline, 1500) == (LinkState.LIVE, 0, 0)
    subscriber.record_applied(10)
    assert outbound_status(registry, timeline, 1600) == (LinkState.LIVE, 600, 4)
    subscriber.last_ack_s = time.monotonic() - 6
    assert outbound_status(registry, timeline, 1600)[0] is LinkState.DOWN, "an unresponsive subscriber is not live"
    subscriber.record_applied(10)
    subscriber.close()
    assert outbound_status(registry, timeline, 1700) == (LinkState.LIVE, 700, 4), "the subscriber may still reconnect"
    subscriber.last_ack_s = subscriber.disconnected_at_s = time.monotonic() - 60
    state, lag_ms, _ = outbound_status(registry, timeline, 1700)
    assert state is LinkState.DOWN
    assert lag_ms >= 60_000


def test_reconnected_subscriber_keeps_last_confirmed_lag() -> None:
    registry, timeline = SubscriberRegistry(), LogIndexTimeline()
    subscriber = registry.add("dc2")
    subscriber.record_sent(10)
    subscriber.record_applied(10)
    subscriber.close()
    subscriber.last_ack_s = time.monotonic() - 85
    timeline.record_sample(14, 1000)
    reconnected = registry.add("dc2")
    for sent in (0, 10):  # a full sync comes first
        reconnected.record_sent(sent)
        state, lag_ms, records = outbound_status(registry, timeline, 1500)
        assert (state, lag_ms // 1000, records) == (LinkState.SYNCING, 85, 4)
        reconnected.record_applied(14)  # an index from a log that has been lost
    reconnected.record_sent(14)
    reconnected.record_applied(14)
    assert outbound_status(registry, timeline, 1500) == (LinkState.LIVE, 0, 0)


def test_removed_subscriber_is_not_reported_as_down() -> None:
    registry = SubscriberRegistry()
    subscriber = registry.add("dc2")
    subscriber.record_applied(7)
    subscriber.close()
    assert registry.disconnected_datacenters == ("dc2",)
    registry.forget_subscriber("dc2")
    view = LinkView("dc2", "dc2")
    assert registry.add_outbound_status(view, LogIndexTimeline(), 9, 1_000_000) == view, (
        "the outbound state must be unknown"
    )
