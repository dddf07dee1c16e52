"""Tests that an affinity without a mirror learns of the release of every flow that it uses, and of no others."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from rocinante.client import FlowAffinity, constants
from rocinante.client.affinity import holder
from rocinante.client.affinity.agent_affinity import AgentAffinity
from rocinante.client.affinity.requests import AffinityRequests
from rocinante.client.affinity.view import AffinityMirror
from rocinante.client.flows import FlowTableClient
from rocinante.errors import Unavailable
from rocinante.flows import FlowRecord
from rocinante.runtime_env import RuntimeEnv
from tests.integration.client.affinity_helpers import A, B, C
from tests.sim.affinity.fleet import Balancer, Fleet, client_flow
from tests.sim.affinity.situations import known, running_fleet, start, stored
from tests.sim.failover.plan import Disk

pytestmark = pytest.mark.slow
PROMPT_S = 0.3
"""Covers the simulated delays, and is shorter than the interval of heartbeats and of the affinity's ticks."""
KINDS = {"library": {"mirror": False}, "agent": {"mirror": False, "is_agent": True}}
Deletions = dict[AffinityMirror, list[bytes]]


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with running_fleet(1) as fleet:
        yield fleet


@pytest.fixture
def deletions(monkeypatch: pytest.MonkeyPatch) -> Deletions:
    """The deleted keys that each stream has reported."""
    received: Deletions = defaultdict(list)
    report_change = AffinityMirror._report_change

    def record(mirror: AffinityMirror, change: Any) -> None:
        received[mirror] += change.keys
        report_change(mirror, change)

    monkeypatch.setattr(AffinityMirror, "_report_change", record)
    return received


def count_deletions(deletions: Deletions, balancer: Balancer) -> int:
    assert balancer.affinity._mirror_and_workers is not None
    return len(deletions[balancer.affinity._mirror_and_workers[0]])


def start_agent(fleet: Fleet, **options: Any) -> tuple[Balancer, AgentAffinity]:
    balancer = start(fleet, **KINDS["agent"], **options)
    assert isinstance(balancer.affinity, AgentAffinity)
    return balancer, balancer.affinity


def adopt(balancer: Balancer, client: int) -> str:
    affinity = balancer.affinity
    assert isinstance(affinity, AgentAffinity)
    (record,) = balancer.process.call(lambda: affinity.read([client_flow(client)]))
    assert record is not None
    return str(balancer.process.call(lambda: affinity.adopt(record)))


def expire_session(balancer: Balancer) -> None:
    sessions = balancer.affinity._holder
    assert sessions is not None
    session = sessions._sessions.ids[-1]
    balancer.process.call(lambda: balancer.affinity._connection.try_close_session(session))


def assert_learns_of_release(fleet: Fleet, balancer: Balancer, client: int = 0) -> None:
    assert balancer.affinity.get(client_flow(client)) is not None
    fleet.sites[0].delete_flows([client_flow(client).key()])
    fleet.run(PROMPT_S)
    assert balancer.affinity.get(client_flow(client)) is None


@pytest.mark.parametrize("options", KINDS.values(), ids=KINDS)
def test_balancer_receives_only_the_releases_of_its_flows(
    fleet: Fleet, deletions: Deletions, options: dict[str, Any]
) -> None:
    owner, user, idle = start(fleet, mirror=False), start(fleet, **options), start(fleet, **options)
    for client in range(10):
        owner.assign(client, A)
    assert user.assign(0, B) == A
    fleet.run(1)
    for client in reversed(range(10)):
        owner.release(client)
    fleet.run(PROMPT_S)
    assert known(user, 1) == [None]
    assert [count_deletions(deletions, balancer) for balancer in (owner, user, idle)] == [0, 1, 0]
    fleet.run(2)
    assert owner.affinity.stats.flows == 0


def test_release_in_a_linked_datacenter_reaches_only_the_holders(deletions: Deletions) -> None:
    with running_fleet(2) as fleet:
        owner, user = start(fleet, 0, mirror=False), start(fleet, 1, mirror=False)
        for client in range(5):
            owner.assign(client, A)
        fleet.run(2)
        assert user.assign(0, B) == A
        fleet.run(1)
        for client in range(5):
            owner.release(client)
        fleet.run(2)
        assert known(user, 1) == [None]
        assert count_deletions(deletions, user) == 1


def test_release_directly_after_the_first_claim_is_reported(fleet: Fleet) -> None:
    balancer = start(fleet, mirror=False)
    for client in range(3):  # the delays to the next heartbeat differ
        balancer.assign(client, A)
        assert_learns_of_release(fleet, balancer, client)
        expire_session(balancer)


def test_stream_does_not_advance_without_a_new_session(fleet: Fleet) -> None:
    balancer = start(fleet, mirror=False)
    assert balancer.affinity._holder is not None
    balancer.affinity._holder.on_changed = lambda: None  # as if the stream were being opened just then
    balancer.assign(0, A)
    fleet.sites[0].delete_flows([client_flow(0).key()])
    fleet.run(2)
    assert known(balancer, 1) == [None]


@pytest.mark.parametrize("sessions_max", [16, 1])
def test_flows_of_earlier_sessions_stay_held(fleet: Fleet, sessions_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holder, "FLOW_HOLDER_SESSIONS_MAX", sessions_max)
    balancer = start(fleet, mirror=False)
    balancer.assign(0, A)
    expire_session(balancer)
    balancer.assign(1, A)
    fleet.run(2)
    assert_learns_of_release(fleet, balancer, 0)
    assert_learns_of_release(fleet, balancer, 1)


@pytest.mark.parametrize("releaser", ["affinity", "client"])
@pytest.mark.parametrize("options", KINDS.values(), ids=KINDS)
def test_release_by_another_user_of_the_client_is_reported(
    fleet: Fleet, options: dict[str, Any], releaser: str
) -> None:
    balancer = start(fleet, **options)
    connection = balancer.affinity._connection
    scheduler = fleet.scheduler
    env = RuntimeEnv(lambda: scheduler.now, scheduler.wall_ms, scheduler.random)
    settings = {"ttl": 600, "timeout_s": 1, "on_conflict": None, "flows_max": 9, "bytes_max": 1, "mirror": False}
    other = balancer.process.call(lambda: FlowAffinity(None, connection, None, env=env, **settings))  # type: ignore[arg-type]
    balancer.assign(0, A)
    fleet.run(1)
    if releaser == "affinity":
        balancer.process.call(lambda: other.release(client_flow(0)))
    else:
        balancer.process.call(lambda: FlowTableClient(connection).delete([client_flow(0)]))
    fleet.run(PROMPT_S)
    assert known(balancer, 1) == [None]


def test_closed_affinity_closes_its_session(fleet: Fleet) -> None:
    balancer = start(fleet, mirror=False)
    balancer.assign(0, A)
    balancer.process.call(balancer.affinity.close)
    assert balancer.network.requests["OpenSession"] == balancer.network.requests["CloseSession"] == 1


def test_adopted_session_is_held_with_one_write(fleet: Fleet) -> None:
    agent, affinity = start_agent(fleet)
    fleet.sites[0].put_flows([FlowRecord(client_flow(0), backend=A, deadline_ms=2**63)])  # it needs no renewal
    with mock.patch.object(AffinityRequests, "hold", autospec=True, side_effect=AffinityRequests.hold) as hold:
        assert adopt(agent, 0) == A
        fleet.run(3)
    assert hold.call_count == 1
    assert affinity._table.assignments[client_flow(0).key()].notice is None
    assert_learns_of_release(fleet, agent)


@pytest.mark.parametrize("is_moved_first", [False, True])
def test_release_before_the_hold_is_not_written_back(fleet: Fleet, is_moved_first: bool) -> None:
    agent, _ = start_agent(fleet)
    agent.assign(1, A)
    fleet.sites[0].put_flows([FlowRecord(client_flow(0), backend=A)])
    with mock.patch.object(AffinityRequests, "hold", side_effect=Unavailable("the disk is full")):
        assert adopt(agent, 0) == A
        if is_moved_first:
            fleet.sites[0].put_flows([FlowRecord(client_flow(0), backend=B)])
        fleet.sites[0].delete_flows([client_flow(0).key()])
        fleet.run(3)
    assert known(agent, 1) == [None]
    assert stored(fleet, 0) is None


def test_flow_is_polled_until_it_is_held(fleet: Fleet) -> None:
    balancer = start(fleet, mirror=False, ttl=12)
    balancer.assign(0, A)
    affinity = balancer.affinity
    assignment = affinity._table.assignments[client_flow(0).key()]
    fleet.run(1)
    with mock.patch.object(AffinityRequests, "hold", side_effect=Unavailable("the disk is full")) as hold:
        fleet.sites[0].put_flows([FlowRecord(client_flow(0), backend=A)])  # only the next renewal notices it
        while not hold.called:
            known(balancer, 1)
            fleet.run(0.1)
        assert affinity._table._urgent_assignments == {assignment.key: assignment}
    fleet.run(2)
    assert assignment.notice is None


def test_new_session_that_a_read_finds_after_a_release_is_held(fleet: Fleet) -> None:
    balancer, other = start(fleet, mirror=False), start(fleet, mirror=False)
    balancer.assign(0, A)
    balancer.set_cut(True)
    other.release(0)
    other.assign(0, B)
    balancer.set_cut(False)
    fleet.run(5)
    assert known(balancer, 1) == [B]
    assert_learns_of_release(fleet, balancer)


def test_release_during_a_reconnect_is_reported(fleet: Fleet) -> None:
    balancer = start(fleet, mirror=False)
    balancer.assign(0, A)
    balancer.set_cut(True)
    fleet.sites[0].delete_flows([client_flow(0).key()])
    balancer.set_cut(False)
    fleet.run(5)
    assert known(balancer, 1) == [None]


def test_flows_stay_held_after_a_restart_of_the_node(fleet: Fleet) -> None:
    balancer = start(fleet, mirror=False)
    balancer.assign(0, A)
    fleet.run(2)
    fleet.crash_site(fleet.sites[0])
    fleet.restart_site(fleet.sites[0], Disk.UNCHANGED)
    fleet.run(8)
    assert_learns_of_release(fleet, balancer)


def test_balancer_receives_all_releases_while_it_repairs_a_loss(fleet: Fleet, deletions: Deletions) -> None:
    balancer, other = start(fleet, mirror=False), start(fleet, mirror=False)
    balancer.assign(0, A)
    fleet.run(2)
    fleet.crash_site(fleet.sites[0])
    fleet.restart_site(fleet.sites[0], Disk.EMPTY)
    for client, delay_s in ((1, 8), (2, constants.AFFINITY_REPAIR_S)):
        fleet.run(delay_s)
        other.assign(client, C)
        other.release(client)
        fleet.run(1)
        assert count_deletions(deletions, balancer) == 1
    assert_learns_of_release(fleet, balancer)


def test_restarted_agent_receives_all_releases_until_its_saved_records_expire(
    fleet: Fleet, deletions: Deletions
) -> None:
    agent, _ = start_agent(fleet, ttl=12)
    other = start(fleet, mirror=False)
    agent.assign(0, A)
    agent.stop()
    assert agent.start()
    other.release(0)
    fleet.run(PROMPT_S)
    assert agent.state_store is not None
    assert agent.state_store.find_record(client_flow(0).key()) is None
    fleet.run(20)
    other.assign(1, B)
    other.release(1)
    fleet.run(1)
    assert count_deletions(deletions, agent) == 1
