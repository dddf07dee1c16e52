"""Tests for how long drains wait for the users whom HAProxy may have served without the agent."""

import pytest

from rocinante.agents.haproxy.unseen_sessions import UnseenSessions


@pytest.mark.parametrize("is_new_host", [False, True])
def test_drains_wait_for_one_ttl_after_a_start_or_a_gap(is_new_host):
    sessions = UnseenSessions(is_new_host=is_new_host)
    for now_s in range(40):
        sessions.record_replication(now_s, 30, ["drained"])
        assert sessions.may_exist("enabled", now_s) == (now_s < 30)
        assert sessions.may_exist("drained", now_s) == (now_s < 30 and not is_new_host)
    sessions.record_replication(50, 30, ["drained"])
    assert sessions.may_exist("drained", 79)
