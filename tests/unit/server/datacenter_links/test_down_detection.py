"""Tests of the consecutive failure count that determines when a link is reported as down."""

from rocinante.server.datacenter_links.import_stream import PullStreamResult
from rocinante.server.datacenter_links.subscriber import StreamFailureCounter

DISCONNECTED = PullStreamResult("Stream removed", disconnected=True)


def test_disconnect_after_receiving_data_resets_failure_count() -> None:
    counter = StreamFailureCounter()
    assert [counter.record(DISCONNECTED, active_s) for active_s in (60.0, 0.5, 60.0)] == [1, 1, 1]
    assert [counter.record(PullStreamResult("unreachable"), -1.0) for _ in range(3)] == [2, 3, 4]
    assert counter.record(PullStreamResult("out of capacity"), 60.0) == 1, (
        "a long period of received data resets the count"
    )


def test_repeated_disconnects_count_as_failures() -> None:
    counter = StreamFailureCounter()
    counts = [counter.record(DISCONNECTED, 0.1) for _ in range(12)]
    assert counts[:8] == [1] * 8
    assert counts[-1] > 3


def test_connection_without_data_counts_as_failure() -> None:
    counter = StreamFailureCounter()
    assert [counter.record(DISCONNECTED, -1.0) for _ in range(2)] == [1, 2]
