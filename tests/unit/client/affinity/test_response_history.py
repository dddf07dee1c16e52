"""Tests the detection of lost responses, with the tokens that a node issues."""

from unittest import mock

import pytest

from rocinante.client.affinity.response_history import EPOCHS_MAX, ResponseHistory
from rocinante.errors import Unavailable
from rocinante.state.log_epochs import HistoryToken, LogEpochs

ORIGINAL = LogEpochs().after_entry(1, 1, b"first", 0)
FORKED = ORIGINAL.after_entry(256, 2, b"second", 0)


def is_lost(token: bytes) -> bool:
    return not FORKED.contains(HistoryToken.decode(token), 1000)


def create_history(*tokens: bytes) -> ResponseHistory:
    history = ResponseHistory()
    assert not history.detect_loss(ORIGINAL.get_token(1), is_lost)
    for token in tokens:
        history.add(token)
    return history


def test_lost_response_is_reported_once_despite_later_responses() -> None:
    history = create_history(ORIGINAL.get_token(256), ORIGINAL.get_token(255), FORKED.get_token(300))
    history.on_stream_opened()
    assert history.detect_loss(ORIGINAL.get_token(10), is_lost)
    assert not history.detect_loss(FORKED.get_token(300), is_lost)


@pytest.mark.parametrize("stream_index", [260, 400])
def test_lost_response_is_detected_if_it_arrives_after_reconnect(stream_index: int) -> None:
    assert create_history(ORIGINAL.get_token(300)).detect_loss(FORKED.get_token(stream_index), is_lost)


def test_lagging_stream_queries_once_per_epoch() -> None:
    history = create_history(b"", ORIGINAL.get_token(3))
    query = mock.Mock(wraps=is_lost)
    for index in range(2, 500):
        history.add(FORKED.get_token(index + 300))
        assert not history.detect_loss(FORKED.get_token(index), query)
    assert query.call_count == 1


def test_failed_query_discards_no_token() -> None:
    history = create_history(ORIGINAL.get_token(300), FORKED.get_token(300))
    history.on_stream_opened()
    with pytest.raises(Unavailable):
        history.detect_loss(ORIGINAL.get_token(10), mock.Mock(side_effect=[True, Unavailable("down")]))
    assert history.detect_loss(ORIGINAL.get_token(10), is_lost)


def test_response_follows_loss_until_stream_has_reloaded() -> None:
    history = create_history(ORIGINAL.get_token(300))
    assert history.follows_loss(FORKED.get_token(400), is_lost)
    assert history.detect_loss(FORKED.get_token(400), is_lost)
    assert history.follows_loss(FORKED.get_token(400), is_lost)
    history.on_progress(FORKED.get_token(400), is_reload=True)
    assert not history.follows_loss(FORKED.get_token(400), is_lost)


@pytest.mark.parametrize(("stream_index", "follows_loss"), [(255, False), (256, True)])
def test_responses_are_checked_against_stream_once_per_epoch(stream_index: int, follows_loss: bool) -> None:
    history = create_history()
    history.on_progress(ORIGINAL.get_token(stream_index))
    query = mock.Mock(wraps=is_lost)
    assert not history.follows_loss(ORIGINAL.get_token(300), query)
    for index in range(300, 310):
        assert history.follows_loss(FORKED.get_token(index), query) == follows_loss
        history.add(FORKED.get_token(index))
    assert query.call_count == 1


def test_number_of_tokens_is_bounded() -> None:
    history = create_history(*(ORIGINAL.after_entry(term, term, b"", 0).get_token(term) for term in range(2, 200)))
    query = mock.Mock(return_value=False)
    history.detect_loss(FORKED.get_token(300), query)
    assert query.call_count == EPOCHS_MAX
