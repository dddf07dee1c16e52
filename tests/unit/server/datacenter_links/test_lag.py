"""Tests of the reported replication lag, which grows while the source is unresponsive but not while it is idle."""

import time

import pytest

from rocinante.formats.datacenter_links import LinkState
from rocinante.pb.v1.link_pb2 import PullResponse
from rocinante.server.datacenter_links.progress import (
    LIVENESS_TIMEOUT_S,
    InboundLinkMetrics,
    source_watermark_ms,
    stored_replica_age_ms,
)
from rocinante.tables.datacenter_links import LinkImportState, LinkPosition


@pytest.mark.parametrize(
    ("waits_since_ms", "silent_s", "lag_ms"),
    [
        (0, 0.4, 0),
        (0, 30.0, 30_000),
        (9_800, 0.1, 300),
        (9_800, 30.0, 30_200),
    ],
)
def test_lag_grows_for_unresponsive_source_but_not_for_idle_source(
    waits_since_ms: int, silent_s: float, lag_ms: int
) -> None:
    """The source has reported a current time of 10 s and the time of its oldest pending write."""
    metrics = InboundLinkMetrics()
    metrics.source_ms, metrics.oldest_pending_ms, metrics.last_message_s = 10_000, waits_since_ms, 100.0
    assert metrics.lag_ms(100.0 + silent_s) == pytest.approx(lag_ms, abs=1)


def test_live_link_goes_down_after_liveness_timeout() -> None:
    metrics = InboundLinkMetrics()
    metrics.set_state(LinkState.LIVE)
    metrics.last_message_s = time.monotonic()
    metrics.check_liveness()
    assert metrics.state is LinkState.LIVE
    metrics.last_message_s -= LIVENESS_TIMEOUT_S + 1
    metrics.check_liveness()
    assert (metrics.state, metrics.problem) == (LinkState.DOWN, "no data received for 5 s")


def test_new_leader_measures_lag_from_last_import() -> None:
    """A link can be paused before it has received any data, in which case its lag is zero."""
    assert stored_replica_age_ms(LinkImportState(local_ms=7_000), 10_000) == 3_000
    assert stored_replica_age_ms(LinkImportState(paused=True), 10_000) == stored_replica_age_ms(None, 10_000) == 0


def test_replica_age_is_computed_from_stored_state_during_sync() -> None:
    import_state = LinkImportState(link_position=LinkPosition(5, 9, 3), source_ms=4_000, local_ms=9_990)
    assert stored_replica_age_ms(import_state, 10_000) == 6_000
    assert stored_replica_age_ms(import_state._replace(link_position=LinkPosition(5, 9)), 10_000) == 10


@pytest.mark.parametrize(("since_ms", "as_of"), [(0, 90_000), (30_000, 29_500), (90_400, 89_900), (91_000, 90_000)])
def test_expiry_watermark_stops_at_oldest_pending_write(since_ms: int, as_of: int) -> None:
    """A link that lags by a minute has not yet delivered the update that renewed a flow with a TTL of 30 s."""
    assert source_watermark_ms(PullResponse(now_ms=90_000, since_ms=since_ms)) == as_of
