"""Tests owners, deadlines and changes of several backends, on state machines with a manual clock and manual links."""

import asyncio
import threading
from types import SimpleNamespace

import pytest

from rocinante.backends.deadlines import DEADLINE_RETRY_MS
from rocinante.backends.records import BackendIntent, decode_intent, encode_intent
from rocinante.errors import FailedPrecondition, InvalidArgument, NotFound, Reason, RocinanteError, Unavailable
from rocinante.flows import FlowFilter
from rocinante.formats.backends import BackendChange
from rocinante.limits import FLOW_APPLICATION_DATA_BYTES_MAX
from rocinante.net.resolver import HostResolver
from rocinante.server.api.handlers import backend_targets
from rocinante.server.api.handlers.backend_intents import decide_intent
from rocinante.server.api.handlers.backends import change_states
from rocinante.server.monitoring.backend_feed import StatusFeed
from rocinante.server.node.maintenance.drain_deadlines import DeadlineEnforcer
from rocinante.state.command import CommandKind
from rocinante.state.flow_preconditions import encode_precondition
from tests.unit.server.backend_sites import DISABLED, DRAINING, ENABLED, STEP_MS, A, B, Clock, Site, synchronize

A_OTHER_PORT, A_IPV6 = "10.0.0.1:81", "[2001:db8::1]:80"
ADDRESSES = A, A_OTHER_PORT, A_IPV6, B
HOSTS = {"app1": ("10.0.0.1", "2001:db8::1", "10.0.0.9"), "other": ("10.0.0.8", "2001:db8::8")}
MINUTE_MS = 60_000


class OwnedSite(Site):
    """A site with four backends, whose leader applies deadlines when a test says so."""

    def __init__(self, datacenter: str, clock: Clock) -> None:
        super().__init__(datacenter, clock)
        self.is_catching_up = False
        self.counts: tuple[int | None, int | None] = 3, 2
        self.unconfirmed: tuple[str, ...] = ()
        self.proposed: list[tuple[CommandKind, bytes]] = []
        self._enforcer = DeadlineEnforcer(self.node, self, lambda *command: self.proposed.append(command))

    @property
    def node(self) -> SimpleNamespace:
        node = super().node
        node.links = self
        node.status = lambda: self
        return node

    @property
    def feed(self) -> StatusFeed:
        return StatusFeed(self.cluster.machine, lambda: self.clock.now_ms)

    def timeout_s(self) -> float:
        return 60.0

    def check_caught_up(self) -> None:
        if self.is_catching_up:
            raise Unavailable("catching up")

    def find_backend(self, service: str, address: str) -> dict[str, SimpleNamespace]:
        return super().find_backend(service, address) if address in ADDRESSES else {}

    def list_services(self, service: str, *, counts_sessions: bool = False) -> list[SimpleNamespace]:
        sessions, connections = self.counts
        backends = [
            SimpleNamespace(
                address=name,
                is_usable=self.get_state(name) is ENABLED,
                sessions=sessions,
                connections=connections,
                waiting_for=[],
            )
            for name in ADDRESSES
        ]
        return [SimpleNamespace(name="web", backends=backends, unconfirmed=self.unconfirmed)]

    def explain_stranding(self, service: str, *addresses: str) -> str:
        return "" if any(self.get_state(name) is ENABLED for name in ADDRESSES if name not in addresses) else service

    def get_intent(self, address: str = A) -> BackendIntent | None:
        return decode_intent(self.read_data(address))

    def list_closed(self) -> set[str]:
        return {address for address in ADDRESSES if self.get_state(address) is not ENABLED}

    def change(self, state, *backends, **options):
        self.clock.now_ms += STEP_MS
        return asyncio.run(change_states(self, backends=backends or [A], state=state, **options))

    def plan_deadlines(self, after_ms: int = 0) -> None:
        self.clock.now_ms += after_ms
        self._enforcer.disable_overdue()

    def apply_deadlines(self, after_ms: int = 0) -> None:
        self.plan_deadlines(after_ms)
        while self.proposed:
            self.cluster.do(*self.proposed.pop(0))


@pytest.fixture
def site(monkeypatch) -> OwnedSite:
    def look_up(host: str) -> tuple[str, ...]:
        if host not in HOSTS:
            raise OSError("no such name")
        return HOSTS[host]

    monkeypatch.setattr(backend_targets, "RESOLVER", HostResolver(look_up))
    return OwnedSite("dc1", Clock())


@pytest.fixture
def sites(site: OwnedSite) -> tuple[OwnedSite, OwnedSite]:
    pair = site, OwnedSite("dc2", site.clock)
    synchronize(pair)
    return pair


def refuse(site: OwnedSite, reason: Reason, *arguments, **options) -> str:
    with pytest.raises(RocinanteError) as caught:
        site.change(*arguments, **options)
    assert caught.value.reason == reason
    return caught.value.message


def test_dry_run_has_result_of_change_and_writes_nothing(site) -> None:
    for state, options in (DRAINING, {}), (DRAINING, {}), (DISABLED, {}), (ENABLED, {}), (DRAINING, {"owner": "ann"}):
        before = site.read_data(A)
        predicted = site.change(state, dry_run=True, **options)
        assert site.read_data(A) == before
        assert predicted == site.change(state, **options)
    refuse(site, Reason.BACKEND_HAS_OTHER_OWNER, ENABLED, owner="bob", dry_run=True)
    refuse(site, Reason.LAST_USABLE_BACKEND, DRAINING, *ADDRESSES, dry_run=True)


# --- owners


@pytest.mark.parametrize("requested", [ENABLED, DRAINING, DISABLED])
@pytest.mark.parametrize("stored", [DRAINING, DISABLED])
@pytest.mark.parametrize("other", ["", "bob"])
def test_owner_cannot_change_state_of_another(site, other, stored, requested) -> None:
    site.change(stored, owner=other, reason="disk failure")
    before = site.get_intent()
    assert "(disk failure)" in refuse(site, Reason.BACKEND_HAS_OTHER_OWNER, requested, owner="ann", force=True)
    assert site.get_intent() == before


def test_owner_changes_own_state_and_leaves_enabled_backend_to_anybody(site) -> None:
    for state, owner in (DRAINING, "ann"), (DISABLED, "ann"), (ENABLED, "ann"), (DRAINING, "bob"):
        assert site.change(state, owner=owner).changed
        assert site.get_state() is state


@pytest.mark.parametrize("state", [ENABLED, DRAINING, DISABLED])
def test_plain_change_overrides_owner_and_deadline(site, state) -> None:
    site.change(DRAINING, owner="ann", deadline_after_ms=MINUTE_MS)
    assert site.change(state).changed
    site.apply_deadlines(2 * MINUTE_MS)
    assert site.get_state() is state
    assert state is ENABLED or site.get_intent().owner == ""


@pytest.mark.parametrize("state", [ENABLED, DRAINING])
def test_owner_loses_to_change_that_is_earlier_in_the_log(site, state) -> None:
    if state is ENABLED:
        site.change(DRAINING, owner="ann")
    site.before_proposal.append(lambda: site.request(DISABLED, reason="disk failure"))
    refuse(site, Reason.BACKEND_HAS_OTHER_OWNER, state, owner="ann")
    assert site.get_state() is DISABLED


def test_owner_decides_again_after_harmless_concurrent_change(site) -> None:
    site.before_proposal.append(lambda: site.request(ENABLED))
    assert site.change(DRAINING, owner="ann").changed
    assert site.get_intent().owner == "ann"


def test_owner_respects_state_of_linked_datacenter(sites) -> None:
    sites[1].change(DISABLED)
    synchronize(sites)
    refuse(sites[0], Reason.BACKEND_HAS_OTHER_OWNER, DRAINING, owner="ann")


def test_owner_that_changes_nothing_does_not_override_partitioned_datacenter(sites) -> None:
    sites[1].change(DISABLED)
    assert not sites[0].change(ENABLED, owner="ann").changed
    synchronize(sites)
    assert [site.get_state() for site in sites] == [DISABLED, DISABLED]


def test_owner_that_enables_deletes_intent_of_linked_datacenter(sites) -> None:
    sites[1].change(DRAINING, owner="ann")
    synchronize(sites)
    sites[0].change(ENABLED, owner="ann")
    synchronize(sites)
    assert [site.get_state() for site in sites] == [ENABLED, ENABLED]
    assert not sites[1].cluster.machine.list_flows(FlowFilter(origin="dc2"), 9, b"", 0).flows
    assert sites[1].read_data(A), "the marker stays"


def test_undo_of_refused_drain_keeps_change_that_is_earlier_in_the_log(site) -> None:
    async def drain_others() -> None:
        await change_states(site, backends=ADDRESSES[1:], state=DRAINING)
        site.before_proposal.append(lambda: site.request(DISABLED, force=True))

    site.before_proposal.append(drain_others)
    refuse(site, Reason.LAST_USABLE_BACKEND, DRAINING, owner="ann")
    assert site.get_state() is DISABLED


def test_longest_intent_fits_into_a_record_after_its_deadline() -> None:
    address = f"[{':'.join(['abcd'] * 8)}]:65535"
    now_ms = Clock.now_ms
    request = BackendIntent("s" * 63, address, DRAINING, "𝄞" * 200, "é" * 64, now_ms, "o" * 64, now_ms + 1)
    intent = decide_intent(None, request)
    assert intent._replace(changed_by="") == request._replace(changed_by="")
    expired = intent._replace(state=DISABLED, cut_sessions=2**32 - 1, cut_connections=2**32 - 1)
    assert len(encode_intent(expired).application_data) <= FLOW_APPLICATION_DATA_BYTES_MAX
    assert decide_intent(None, request._replace(owner="", deadline_ms=0)).changed_by == "é" * 32


@pytest.mark.parametrize("body", [b"", b"\0\0\0\0\1", encode_precondition({b"short": b""}), encode_precondition({})])
def test_malformed_conditional_write_is_rejected(site, body) -> None:
    with pytest.raises(InvalidArgument):
        site.cluster.do(CommandKind.FLOW_PUT_IF, body)


# --- deadlines


@pytest.mark.parametrize("counts", [(3, 2), (0, 0), (None, None)])
def test_deadline_disables_backend_with_what_was_left(site, counts) -> None:
    site.counts = counts
    site.change(DRAINING, owner="ann", reason="release", deadline_after_ms=MINUTE_MS)
    drain = site.get_intent()
    site.apply_deadlines(MINUTE_MS - 1)
    assert site.get_intent() == drain
    site.apply_deadlines(1)
    assert site.get_intent() == drain._replace(state=DISABLED, cut_sessions=counts[0], cut_connections=counts[1])
    site.plan_deadlines(MINUTE_MS)
    assert not site.proposed
    assert site.change(ENABLED, owner="ann").backends == (BackendChange("web", A, ENABLED, DISABLED, True),)


def test_deadline_reports_unknown_cut_while_a_balancer_has_not_confirmed(site) -> None:
    site.unconfirmed = ("datacenter dc2: its link is down",)
    site.change(DRAINING, deadline_after_ms=MINUTE_MS)
    drain = site.get_intent()
    site.apply_deadlines(MINUTE_MS)
    assert site.get_intent() == drain._replace(state=DISABLED, cut_sessions=None, cut_connections=None)


def test_lost_deadline_write_is_repeated_after_a_pause(site) -> None:
    site.change(DRAINING, deadline_after_ms=MINUTE_MS)
    site.plan_deadlines(MINUTE_MS)
    site.plan_deadlines(DEADLINE_RETRY_MS - 1)
    assert len(site.proposed) == 1
    site.plan_deadlines(1)
    assert len(site.proposed) == 2


@pytest.mark.parametrize("state", [ENABLED, DRAINING])
def test_deadline_does_not_override_concurrent_change(site, state) -> None:
    site.change(DRAINING, deadline_after_ms=MINUTE_MS)
    site.plan_deadlines(MINUTE_MS)
    site.change(state)
    assert site.proposed
    site.apply_deadlines()
    assert site.get_state() is state


def test_repeated_drain_keeps_deadline_and_its_result(site) -> None:
    options = {"owner": "ann", "deadline_after_ms": MINUTE_MS}
    deadline_ms = site.change(DRAINING, **options).backends[0].deadline_ms
    assert site.change(DRAINING, **options).backends == (
        BackendChange("web", A, DRAINING, DRAINING, False, deadline_ms),
    )
    assert site.change(DRAINING, reason="new", **options).changed
    site.apply_deadlines(deadline_ms - site.clock.now_ms)
    assert site.change(DRAINING, reason="new", **options).backends == (
        BackendChange("web", A, DISABLED, DISABLED, False, deadline_ms),
    )
    assert site.get_intent().cut_sessions == 3


def test_other_duration_counts_from_now(site) -> None:
    site.change(DRAINING, deadline_after_ms=MINUTE_MS)
    assert site.change(DRAINING, deadline_after_ms=2 * MINUTE_MS).changed
    assert site.get_intent().deadline_ms == site.clock.now_ms + 2 * MINUTE_MS


def test_deadline_applies_without_the_datacenter_that_set_it(sites) -> None:
    sites[0].change(DRAINING, deadline_after_ms=MINUTE_MS)
    synchronize(sites)
    sites[1].apply_deadlines(MINUTE_MS)
    assert sites[1].get_state() is DISABLED
    synchronize(sites, is_live=True)
    assert sites[0].get_state() is DISABLED


def test_datacenters_that_both_apply_deadline_agree(sites) -> None:
    sites[1].counts = 4, 4
    sites[1].change(DRAINING, deadline_after_ms=MINUTE_MS)
    synchronize(sites)
    for site in sites:
        site.apply_deadlines(MINUTE_MS)
    synchronize(sites, is_live=True)
    assert sites[0].get_state() is DISABLED
    assert sites[0].get_intent() == sites[1].get_intent()


@pytest.mark.parametrize("owner", ["", "ann"])
@pytest.mark.parametrize("drainer", [0, 1])
@pytest.mark.parametrize("enabler", [0, 1])
def test_enabling_during_partition_wins_over_later_deadline(sites, enabler, drainer, owner) -> None:
    sites[drainer].change(DRAINING, owner=owner, deadline_after_ms=MINUTE_MS)
    synchronize(sites)
    sites[enabler].change(ENABLED, owner=owner)
    sites[1 - enabler].apply_deadlines(MINUTE_MS)
    assert sites[1 - enabler].get_state() is DISABLED
    synchronize(sites, is_live=True)
    assert [site.get_state() for site in sites] == [ENABLED, ENABLED]


def test_deadline_waits_while_datacenter_catches_up(site) -> None:
    site.change(DRAINING, deadline_after_ms=MINUTE_MS)
    site.is_catching_up = True
    site.apply_deadlines(MINUTE_MS)
    assert site.get_state() is DRAINING
    site.is_catching_up = False
    site.apply_deadlines()
    assert site.get_state() is DISABLED


# --- several backends


@pytest.mark.parametrize(
    ("targets", "selected"),
    [
        ([A, B, A], {A, B}),
        (["App1.:80"], {A, A_IPV6}),
        (["app1"], {A, A_OTHER_PORT, A_IPV6}),
        (["10.0.0.1"], {A, A_OTHER_PORT}),
        (["::ffff:10.0.0.1"], {A, A_OTHER_PORT}),
        (["2001:DB8:0::1"], {A_IPV6}),
        (["[2001:db8::1]", "[::ffff:10.0.0.2]:80"], {A_IPV6, B}),
    ],
)
def test_targets_select_backends(site, targets, selected) -> None:
    result = site.change(DRAINING, *targets)
    assert sorted(change.address for change in result.backends) == sorted(selected)
    assert site.list_closed() == selected


@pytest.mark.parametrize(
    "target", ["", ":80", "app1:0", "app1:65536", "app1:http", "10.1", "0.0.0.0", "a b", "[::]:1", 7]
)
def test_malformed_target_is_rejected(site, target) -> None:
    with pytest.raises(InvalidArgument, match=r"^backends: "):
        site.change(DRAINING, A, target)


@pytest.mark.parametrize(
    "options",
    [{"owner": "é"}, {"owner": "a" * 65}, {"owner": "a\n"}, {"deadline_after_ms": -1}, {"deadline_after_ms": 2**63}],
)
def test_invalid_option_is_rejected(site, options) -> None:
    with pytest.raises(InvalidArgument, match=f"^{next(iter(options))}: "):
        site.change(DRAINING, **options)


def test_deadline_of_another_state_is_rejected(site) -> None:
    with pytest.raises(InvalidArgument, match="only to the state draining"):
        site.change(DISABLED, deadline_after_ms=1)


def test_one_refused_backend_keeps_all_unchanged(site) -> None:
    assert "other:80 (10.0.0.8, 2001:db8::8)" in refuse(site, Reason.UNKNOWN_BACKEND, DRAINING, A, "other:80")
    assert "typo: no such name" in refuse(site, Reason.UNRESOLVED_HOST, DRAINING, A, "typo")
    refuse(site, Reason.UNKNOWN_BACKEND, DRAINING, A, "other", service="web", force=True)
    site.before_proposal.append(lambda: site.request(DISABLED, B))
    refuse(site, Reason.BACKEND_HAS_OTHER_OWNER, DRAINING, A, B, owner="ann")
    assert site.list_closed() == {B}


def test_guard_considers_backends_together(site) -> None:
    index = site.cluster.machine.position.index
    assert "are the last usable backends of web" in refuse(site, Reason.LAST_USABLE_BACKEND, DRAINING, "app1", B)
    assert site.cluster.machine.position.index == index
    site.before_proposal.append(lambda: site.request(DRAINING, B))
    with pytest.raises(FailedPrecondition):
        site.change(DRAINING, "app1")
    assert site.list_closed() == {B}


def test_slow_lookup_times_out(site, monkeypatch) -> None:
    released = threading.Event()
    monkeypatch.setattr(backend_targets, "RESOLVER", HostResolver(lambda _host: released.wait() and ()))
    monkeypatch.setattr(OwnedSite, "timeout_s", lambda _self: 0.02)
    try:
        with pytest.raises(NotFound, match="timed out"):
            site.change(DRAINING, "app1")
    finally:
        released.set()


def test_result_says_whether_anything_changed(site) -> None:
    requests = [(ENABLED, ""), (DRAINING, ""), (DRAINING, ""), (DRAINING, "why"), (DISABLED, "why"), (ENABLED, "")]
    results = [site.change(state, reason=reason).changed for state, reason in requests]
    assert results == [False, True, False, True, True, True]
    site.change(DRAINING)
    assert [change.changed for change in site.change(DRAINING, A, B).backends] == [False, True]
