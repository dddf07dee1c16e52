"""Tests the rules by which connections keep sessions alive."""

import json
import math

import pytest

from rocinante.agents import constants
from rocinante.agents.session_holds import RequestLog, Scan, SessionHolds
from rocinante.flows import Backend

A, B = Backend("10.0.0.5", 8000), Backend("10.0.0.6", 8000)
TTL_S = 80.0
STEP_S = 10.0
STEPS_PER_TTL = 8


class Proxy:
    """Scans every `STEP_S`, and records when each session was last requested or renewed."""

    def __init__(self, *older_connections: int, is_failed=False) -> None:
        self.now_s = 0.0
        self.holds = SessionHolds("web", self.now_s)
        self.sent_s = dict.fromkeys(older_connections, -1000.0)
        """The open connections to A."""
        self.used_s: dict[bytes, float] = {}
        self.stored: list[bytes] = []
        self.step(is_failed=is_failed)

    def step(self, *sessions: bytes, sends=(), first_visits=(), backend=A, is_failed=False, renews_all=False):
        """Advances to the next scan. The requests arrive, and the connections in `sends` open or send, halfway."""
        self.now_s += STEP_S
        self.sent_s |= dict.fromkeys(sends, self.now_s - STEP_S / 2)
        self.used_s |= dict.fromkeys(sessions, self.now_s - STEP_S / 2)
        idle_ms = {cookie: int(1000 * (self.now_s - sent_s)) for cookie, sent_s in self.sent_s.items()}
        scan = Scan({} if is_failed else {A: idle_ms, B: {}}, self.now_s, self.now_s, is_failed, [A, B] * is_failed)
        requests = RequestLog(dict.fromkeys(sessions, backend), dict.fromkeys(first_visits, backend))
        renewals = self.holds.record_scan(scan, requests, TTL_S, renews_all=renews_all)
        for _, flow_ids in renewals.sessions:
            self.used_s |= {key: self.now_s for key in flow_ids if self.is_alive(key) or key in self.stored}
        self.stored += [key for _, flow_ids in renewals.first_visits for key in flow_ids]
        return renewals

    def wait(self, ttls: float, *sessions: bytes, **options) -> None:
        for _ in range(int(ttls * STEPS_PER_TTL)):
            self.step(*sessions, **options)

    def is_alive(self, session: bytes) -> bool:
        return self.now_s <= self.used_s.get(session, -math.inf) + TTL_S


def open_pooled_connection(proxy: Proxy, ttls: float) -> None:
    """Opens connection 1, and keeps it busy with the requests of another session."""
    proxy.wait(ttls, b"busy", sends=[1])


def test_session_lives_until_one_ttl_after_its_connection() -> None:
    proxy = Proxy()
    proxy.step(b"user", sends=[1])
    proxy.wait(5)
    del proxy.sent_s[1]
    proxy.wait(1.25)
    assert proxy.is_alive(b"user")
    proxy.wait(0.25)
    assert not proxy.is_alive(b"user")
    assert not proxy.holds.needs_scan([A, B])


def test_ttl_starts_when_connection_has_ended() -> None:
    proxy = Proxy()
    proxy.step(b"user", sends=[1])
    proxy.wait(1)
    del proxy.sent_s[1]
    proxy.step()
    proxy.step()
    assert proxy.used_s[b"user"] == proxy.now_s


def test_session_is_held_after_its_later_requests() -> None:
    proxy = Proxy()
    proxy.step(b"user", sends=[1])
    proxy.wait(1, b"user")
    proxy.wait(3)
    assert proxy.is_alive(b"user")


def test_connection_holds_session_that_is_learned_after_it_opened() -> None:
    proxy = Proxy()
    proxy.step(b"busy", sends=[1])
    proxy.step(b"user")
    proxy.wait(3)
    assert proxy.is_alive(b"user")


def test_connection_holds_request_that_proxy_delayed() -> None:
    proxy = Proxy()
    proxy.step(b"user")
    proxy.wait(0.25, b"busy")
    proxy.step(b"busy", sends=[1])
    proxy.wait(3)
    assert proxy.is_alive(b"user")


def test_connection_does_not_hold_sessions_of_other_backend_or_time() -> None:
    proxy = Proxy()
    proxy.step(b"earlier")
    proxy.wait(0.5, b"busy")
    proxy.step(b"elsewhere", backend=B, sends=[1])
    proxy.wait(0.5, b"busy")
    proxy.step(b"later")
    proxy.wait(2)
    assert [proxy.is_alive(key) for key in (b"earlier", b"elsewhere", b"later")] == [False] * 3


def test_unmatched_connection_holds_latest_cohort() -> None:
    proxy = Proxy()
    proxy.step(b"user")
    proxy.wait(0.5)
    proxy.step(sends=[1])
    proxy.wait(3)
    assert proxy.is_alive(b"user")


def test_health_check_does_not_extend_earlier_session() -> None:
    proxy = Proxy()
    proxy.step(b"user")
    proxy.wait(0.5)
    for cookie in range(4):
        proxy.step(sends=[cookie])
        del proxy.sent_s[cookie]
    assert not proxy.is_alive(b"user")


def test_download_on_old_pooled_connection_holds_its_session() -> None:
    proxy = Proxy()
    open_pooled_connection(proxy, 3)
    proxy.step(b"user", sends=[1])
    proxy.wait(3)
    assert proxy.is_alive(b"user")


def test_websocket_on_pooled_connection_holds_its_session() -> None:
    proxy = Proxy()
    open_pooled_connection(proxy, 0.75)
    proxy.step(b"user", sends=[1])
    proxy.wait(5, b"busy", sends=[1])
    assert proxy.is_alive(b"user")


def test_permanent_websocket_does_not_hold_sessions_after_one_ttl() -> None:
    proxy = Proxy()
    open_pooled_connection(proxy, 1.5)
    proxy.step(b"later", sends=[1])
    proxy.wait(2, b"busy", sends=[1])
    assert not proxy.is_alive(b"later")


def test_connection_that_sends_without_request_is_not_pooled() -> None:
    proxy = Proxy()
    proxy.step(b"user", sends=[1])
    proxy.wait(0.5, sends=[1])
    proxy.step(b"later", sends=[1])
    proxy.wait(2, sends=[1])
    assert proxy.is_alive(b"user")
    assert not proxy.is_alive(b"later")


def test_connection_that_one_scan_omits_keeps_its_sessions() -> None:
    proxy = Proxy()
    proxy.step(b"user", sends=[1])
    proxy.wait(2, b"busy")
    sent_s = proxy.sent_s.pop(1)
    proxy.step(b"busy")
    proxy.sent_s[1] = sent_s
    proxy.wait(3, b"busy")
    assert proxy.is_alive(b"user")


def test_sessions_are_held_while_scans_fail() -> None:
    proxy = Proxy()
    proxy.step(b"user", sends=[1])
    proxy.wait(3, is_failed=True)
    assert proxy.is_alive(b"user")


def test_connection_that_opens_while_scans_fail_holds_its_session() -> None:
    proxy = Proxy()
    proxy.step(b"user", sends=[1], is_failed=True)
    proxy.wait(3, b"other", is_failed=True)
    proxy.wait(3, b"other")
    assert proxy.is_alive(b"user")


def test_sessions_expire_if_scans_never_work() -> None:
    proxy = Proxy()
    proxy.step(b"user", is_failed=True)
    proxy.wait(constants.UNSCANNED_HOLD_S_MAX / TTL_S + 2, is_failed=True)
    assert not proxy.is_alive(b"user")


def start_without_socket_table(*cookies: int) -> Proxy:
    """Returns the proxy of an agent whose scans have failed since its start, with one stored session."""
    proxy = Proxy(*cookies, is_failed=True)
    assert proxy.step(is_failed=True).unknown == [A, B]
    proxy.used_s[b"user"] = proxy.now_s
    proxy.holds.add_older_sessions(A, [b"user"])
    proxy.holds.add_older_sessions(B, [])
    assert proxy.step(is_failed=True).unknown == []
    proxy.wait(3, is_failed=True)
    assert proxy.is_alive(b"user")
    return proxy


@pytest.mark.parametrize("cookies", [(), (1,)])
def test_stored_sessions_are_held_until_the_first_scan_decides(cookies) -> None:
    proxy = start_without_socket_table(*cookies)
    proxy.wait(3)
    assert proxy.is_alive(b"user") == bool(cookies)


def test_stored_sessions_expire_if_scans_never_work() -> None:
    proxy = start_without_socket_table(1)
    proxy.wait(constants.UNSCANNED_HOLD_S_MAX / TTL_S, is_failed=True)
    assert not proxy.is_alive(b"user")


def test_later_failed_scan_holds_no_stored_session() -> None:
    assert Proxy().step(is_failed=True).unknown == []


def test_renewals_are_rare_unless_all_are_requested() -> None:
    proxy = Proxy()
    proxy.step(b"user", sends=[1])
    assert sum(len(proxy.step().sessions) for _ in range(STEPS_PER_TTL)) == 4
    assert all(proxy.step(renews_all=True).sessions for _ in range(2))


def test_first_visit_is_stored_only_if_its_connection_lasts() -> None:
    proxy = Proxy()
    proxy.step(first_visits=[b"brief"], sends=[1])
    del proxy.sent_s[1]
    proxy.wait(1)
    proxy.step(first_visits=[b"stream"], sends=[2])
    proxy.wait(3)
    assert proxy.stored == [b"stream"]
    assert proxy.is_alive(b"stream")


def test_connection_older_than_agent_holds_all_stored_sessions() -> None:
    proxy = Proxy(1)
    assert proxy.holds.needs_scan([A, B])
    assert proxy.step().unknown == [A]
    proxy.used_s[b"user"] = proxy.now_s
    proxy.holds.add_older_sessions(A, [b"user"])
    assert proxy.step().unknown == []
    proxy.wait(3)
    assert proxy.is_alive(b"user")
    del proxy.sent_s[1]
    proxy.wait(2)
    assert not proxy.is_alive(b"user")


def test_brief_connection_at_start_holds_no_stored_sessions() -> None:
    holds = SessionHolds("web", 0.0)
    for now_s, connections in ((1.0, {1: 0}), (2.0, {})):
        assert holds.record_scan(Scan({A: connections}, now_s, now_s), RequestLog({}, {}), TTL_S).unknown == []


def meet_guest(holds: SessionHolds, met_s: float) -> list[Backend]:
    """Records a first request for B and two scans that find a connection. Returns the backends to be listed."""
    holds.record_scan(Scan({A: {}}, met_s - 1, met_s - 1), RequestLog({}, {}), TTL_S)
    assert holds.record_scan(Scan({B: {1: 0}}, met_s, met_s), RequestLog({b"user": B}, {}), TTL_S).unknown == []
    return holds.record_scan(Scan({B: {1: 0}}, met_s + 1, met_s + 1), RequestLog({}, {}), TTL_S).unknown


def test_first_connection_to_new_guest_holds_only_its_cohort() -> None:
    assert meet_guest(SessionHolds("web", 0.0), 2 * TTL_S) == []


def test_connection_to_guest_may_be_older_than_young_agent() -> None:
    assert meet_guest(SessionHolds("web", 0.0), 1.5 * TTL_S) == [B]


def test_restored_state_keeps_age_of_agent() -> None:
    holds = SessionHolds("web", 2 * TTL_S)
    holds.restore(SessionHolds("web", 0.0).to_document())
    assert meet_guest(holds, 2 * TTL_S + 2) == []


def test_restored_state_holds_same_sessions() -> None:
    proxy = Proxy()
    proxy.step(b"user", sends=[1])
    proxy.wait(0.5, b"busy")
    proxy.step(b"later")
    document = json.loads(json.dumps(proxy.holds.to_document()))
    proxy.holds = SessionHolds("web", proxy.now_s)
    proxy.holds.restore(document)
    assert [proxy.step().unknown for _ in range(3 * STEPS_PER_TTL)] == [[]] * 3 * STEPS_PER_TTL
    assert proxy.is_alive(b"user")
    assert not proxy.is_alive(b"later")


def open_streams(proxy: Proxy, count: int, *others: bytes) -> list[bytes]:
    sessions = [b"%d" % cookie for cookie in range(count)]
    for cookie, session in enumerate(sessions):
        proxy.step(session, *others, sends=[cookie])
    return sessions


def test_merged_cohorts_keep_their_sessions() -> None:
    proxy = Proxy()
    sessions = open_streams(proxy, 3 * constants.COHORTS_MAX)
    assert len(proxy.step(renews_all=True).sessions) <= constants.COHORTS_MAX
    proxy.wait(2)
    assert all(map(proxy.is_alive, sessions))


def test_repeated_sessions_are_merged_before_any_is_dropped(monkeypatch) -> None:
    monkeypatch.setattr(constants, "HELD_SESSIONS_MAX", 150)
    proxy = Proxy()
    sessions = open_streams(proxy, 40, *(b"poller %d" % number for number in range(10)))
    proxy.wait(2)
    assert all(map(proxy.is_alive, sessions))


def test_oldest_sessions_are_dropped_above_limit(monkeypatch, caplog) -> None:
    monkeypatch.setattr(constants, "HELD_SESSIONS_MAX", 20)
    proxy = Proxy()
    sessions = open_streams(proxy, 50)
    proxy.wait(2)
    assert list(filter(proxy.is_alive, sessions)) == sessions[-20:]
    assert caplog.text.count("hold too many sessions") == 1
