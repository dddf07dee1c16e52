"""Tests losses of data that the position of a balancer's stream does not reveal."""

from collections.abc import Iterator
from contextlib import nullcontext
from unittest import mock

import pytest

from rocinante.client.affinity.arguments import parse_backend
from rocinante.client.affinity.reconciler import AssignmentReconciler
from rocinante.client.affinity.requests import AffinityRequests
from rocinante.errors import Unavailable
from rocinante.flows import FlowRecord
from tests.integration.client.affinity_helpers import A, B, C
from tests.sim.affinity.fleet import Balancer, Fleet, client_flow
from tests.sim.affinity.situations import known, running_fleet, start, stored
from tests.sim.failover.plan import Disk

pytestmark = [pytest.mark.slow, pytest.mark.extended]
_KINDS = {"mirror": {"mirror": True}, "no mirror": {"mirror": False}, "agent": {"is_agent": True}}


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with running_fleet(1) as fleet:
        yield fleet


@pytest.fixture(params=_KINDS)
def balancer(fleet: Fleet, request: pytest.FixtureRequest) -> Balancer:
    balancer = start(fleet, **_KINDS[request.param])
    balancer.assign(0, A)
    fleet.run(2)
    return balancer


def stop_stream_and_save(fleet: Fleet, balancer: Balancer, disk: Disk = Disk.OLDER_COPY) -> None:
    balancer.network.blocks_streams = True
    balancer.network.close()
    fleet.sites[0].save(disk)


def restart(fleet: Fleet, disk: Disk = Disk.OLDER_COPY, log_index: int = 0) -> None:
    fleet.crash_site(fleet.sites[0])
    fleet.run(6)
    fleet.restart_site(fleet.sites[0], disk, log_index)


def resume_stream(fleet: Fleet, balancer: Balancer) -> None:
    balancer.network.blocks_streams = False
    fleet.run(8)


@pytest.mark.parametrize("writes_first", [False, True], ids=["stream first", "write first"])
@pytest.mark.parametrize("decision", ["claim", "move", "release", "new session"])
def test_affinity_repeats_decision_that_its_stream_never_saw(
    fleet: Fleet, balancer: Balancer, decision: str, writes_first: bool
) -> None:
    stop_stream_and_save(fleet, balancer)
    if decision in ("release", "new session"):
        balancer.release(0)
    if decision == "move":
        balancer.reassign(0, A, B)
    elif decision != "release":
        balancer.assign(1 if decision == "claim" else 0, B)
    expected = {"claim": [A, B], "release": [None, None]}.get(decision, [B, None])
    assert [stored(fleet, 0), stored(fleet, 1)] == expected
    restart(fleet, log_index=fleet.sites[0].log_index if writes_first else 0)
    if writes_first:
        balancer.assign(2, C)
        fleet.run(2)
        assert stored(fleet, 2) == C
    assert [stored(fleet, 0), stored(fleet, 1)] == [A, None]
    resume_stream(fleet, balancer)
    assert [stored(fleet, 0), stored(fleet, 1)] == known(balancer, 2) == expected
    assert not balancer.conflicts


def test_affinity_writes_back_new_session_if_stream_saw_only_the_release(fleet: Fleet, balancer: Balancer) -> None:
    balancer.network.response_delay_s = 0.2
    table = balancer.affinity._table
    flow = client_flow(0)
    backend = parse_backend(B)
    # As if two threads had called, so that the claim is queued before the stream reports the release.
    table.release(flow.key())
    balancer.process.call(lambda: table.get_write_future(table.assign_backend(flow.key(), flow, backend, None)))
    fleet.run(0.15)
    assert stored(fleet, 0) is None
    stop_stream_and_save(fleet, balancer)
    fleet.run(2)
    assert stored(fleet, 0) == B
    restart(fleet)
    resume_stream(fleet, balancer)
    assert [stored(fleet, 0)] == known(balancer, 1) == [B]


@pytest.mark.parametrize("reads_first", [False, True], ids=["stream first", "read first"])
@pytest.mark.parametrize("disk", [Disk.EMPTY, Disk.BACKUP, Disk.OLDER_COPY])
def test_affinity_writes_back_move_that_it_has_only_read(fleet: Fleet, disk: Disk, reads_first: bool) -> None:
    balancer = start(fleet, ttl=60, mirror=False)
    balancer.assign(0, A)
    fleet.run(40)
    stop_stream_and_save(fleet, balancer, disk)
    fleet.sites[0].put_flows([FlowRecord(client_flow(0), backend=B)])
    # The response to the write that follows the read would also reveal the loss.
    with mock.patch.object(AffinityRequests, "hold", side_effect=Unavailable("the cluster has stopped")):
        assert known(balancer, 1) == [A]  # the record is read before its renewal
        fleet.run(1)
        assert (known(balancer, 1), balancer.affinity.stats.renewals) == ([B], 0)
        log_index = fleet.sites[0].log_index
        fleet.crash_site(fleet.sites[0])
    fleet.run(6)
    fleet.restart_site(fleet.sites[0], disk, log_index if reads_first else 0)
    if reads_first:
        fleet.run(5)
    resume_stream(fleet, balancer)
    assert [stored(fleet, 0)] == known(balancer, 1) == [B]


@pytest.mark.parametrize("disk", [Disk.BACKUP, Disk.OLDER_COPY])
@pytest.mark.parametrize("kind", _KINDS)
def test_move_survives_rollback_while_stream_is_down_beyond_ttl(fleet: Fleet, kind: str, disk: Disk) -> None:
    balancer = start(fleet, ttl=20, **_KINDS[kind])
    fleet.sites[0].put_flows([FlowRecord(client_flow(0), backend=A)])
    fleet.run(1)
    fleet.sites[0].save(disk)
    assert balancer.assign(0, C) == A
    balancer.reassign(0, A, B)
    fleet.run(4)
    balancer.network.blocks_streams = True
    balancer.network.close()
    restart(fleet, disk, fleet.sites[0].log_index)
    for _ in range(12):
        assert known(balancer, 1) == [B]
        fleet.run(4)
    resume_stream(fleet, balancer)
    assert [stored(fleet, 0)] == known(balancer, 1) == [B]
    assert not balancer.conflicts


def test_affinity_writes_nothing_back_after_restart_with_intact_disk(fleet: Fleet, balancer: Balancer) -> None:
    stop_stream_and_save(fleet, balancer)
    balancer.assign(1, B)
    restart(fleet, Disk.UNCHANGED)
    fleet.sites[0].delete_flows([client_flow(0).key()])
    resume_stream(fleet, balancer)
    assert (known(balancer, 2), balancer.affinity.stats.write_backs) == ([None, B], 0)


def test_claims_need_no_history_check_while_stream_is_connected(fleet: Fleet, balancer: Balancer) -> None:
    balancer.network.requests.clear()
    for client in range(20):
        balancer.assign(client, A)
        fleet.run(0.1)
    assert balancer.network.requests["WaitApplied"] == 0


@pytest.mark.parametrize("disk", [Disk.EMPTY, Disk.BACKUP, Disk.OLDER_COPY])
@pytest.mark.parametrize("first", ["stream", "read", "fallback"])
@pytest.mark.parametrize("source", ["stream", "responses", "no mirror"])
def test_restarted_agent_writes_back_saved_sessions(fleet: Fleet, disk: Disk, first: str, source: str) -> None:
    agent = start(fleet, is_agent=True, mirror=source != "no mirror")
    agent.assign(0, A)
    fleet.run(2)
    writer = start(fleet) if source == "stream" else agent
    writer.network.blocks_streams = True
    writer.network.close()
    fleet.sites[0].save(disk)
    writer.reassign(0, A, B)
    for client in (1, 2):
        writer.assign(client, B)
    fleet.run(1)
    for each in fleet.balancers:
        each.stop()
    restart(fleet, disk)
    agent.network.blocks_streams = first != "stream"
    agent.set_cut(first == "fallback")
    agent.start()
    assert [agent.assign(client, C) for client in range(2)] == [B, B]
    agent.set_cut(False)
    fleet.run(4)
    resume_stream(fleet, agent)
    assert [stored(fleet, client) for client in range(3)] == known(agent, 3) == [B] * 3

    agent.stop()
    fleet.sites[0].delete_flows([client_flow(0).key()])
    agent.start()
    assert agent.assign(0, C) == C, "the next process must not repair the same loss again"


@pytest.mark.parametrize("disk", [Disk.EMPTY, Disk.BACKUP])
@pytest.mark.parametrize("first", ["stream", "read", "fallback"])
@pytest.mark.parametrize("source", ["stream", "responses", "no mirror"])
def test_restarted_agent_finishes_interrupted_write_backs(fleet: Fleet, disk: Disk, first: str, source: str) -> None:
    agent = start(fleet, is_agent=True, mirror=source != "no mirror")
    writer = start(fleet) if source == "stream" else agent
    writer.assign(0, A)
    fleet.run(2)
    fleet.sites[0].save(disk)
    writer.reassign(0, A, B)
    for client in (1, 2, 3):
        writer.assign(client, B)
    fleet.run(1)
    if writer is not agent:
        writer.stop()
    with mock.patch.object(agent.affinity._table, "_pop_live_writes", list):  # the write-backs stay queued
        restart(fleet, disk)
        fleet.run(8)
        assert agent.affinity.stats.pending == 4
        agent.stop()
    assert start(fleet, mirror=False).assign(3, C) == C
    agent.network.blocks_streams = first != "stream"
    agent.set_cut(first == "fallback")
    agent.start()
    assert [agent.assign(client, C) for client in range(2)] == [B, B]
    agent.set_cut(False)
    fleet.run(4)
    resume_stream(fleet, agent)
    assert [stored(fleet, client) for client in range(4)] == known(agent, 4) == [B, B, B, C]

    fleet.run(2)
    agent.stop()
    fleet.sites[0].delete_flows([client_flow(2).key()])
    agent.start()
    assert agent.assign(2, C) == C, "the next process must not repeat a finished write-back"


@pytest.mark.parametrize("is_response_lost", [False, True], ids=["response", "no response"])
def test_affinity_repeats_release_of_move_that_was_in_flight(
    fleet: Fleet, balancer: Balancer, is_response_lost: bool
) -> None:
    balancer.network.blocks_streams = True
    balancer.set_cut(True)
    balancer.reassign(0, A, B)
    fleet.run(1.5)
    with (
        mock.patch.object(balancer.affinity._table, "_pop_live_writes", list),  # the release stays queued
        mock.patch.object(AssignmentReconciler, "on_written") if is_response_lost else nullcontext(),
    ):
        balancer.release(0)
        balancer.set_cut(False)
        fleet.run(2)
        assert stored(fleet, 0) == B
        fleet.sites[0].save(Disk.OLDER_COPY)
    balancer.assign(1, A)  # wakes the write loop
    fleet.run(2)
    assert stored(fleet, 0) is None
    restart(fleet)
    resume_stream(fleet, balancer)
    assert stored(fleet, 0) is None, "the released flow is back"
