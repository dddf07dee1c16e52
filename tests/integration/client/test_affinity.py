"""Tests of `client.flows.affinity()` as a load balancer uses it, with threads and with asyncio."""

import asyncio
import copy
import itertools
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest

from rocinante.client import AffinityConflict, Client, FlowAffinity, aio
from rocinante.client.blocking_primitives import wait_for_result
from rocinante.client.mirror.flow_mirror import StreamingFlowMirror
from rocinante.errors import Closed, FailedPrecondition, InvalidArgument, ResourceExhausted
from rocinante.flows import Backend, FlowRecord, FlowTuple
from rocinante.server.interfaces import ProposalOutcome
from rocinante.state.command import CommandKind
from tests.integration.client.affinity_helpers import A, B, C, make_flow, stored_backend
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.support.polling import wait_until

SHORT_S = 0.2
BOTH_MODES = pytest.mark.parametrize("mirror", [True, False], ids=["mirror", "no mirror"])


def must_not_choose() -> str:
    raise AssertionError("`choose` must not be called for a known flow")


def open_affinity(client: Client, **options: Any) -> FlowAffinity:
    """Returns an affinity with a timeout long enough not to fall back on a loaded host."""
    return client.flows.affinity(timeout_s=WAIT_TIMEOUT_S, **options)


def wait_for_mirror(client: Client, affinity: FlowAffinity) -> None:
    """Waits until the affinity has seen all earlier writes."""
    marker = FlowTuple.from_text("udp", f"192.0.2.2:{next(_markers)}", "198.51.100.7:443")
    client.flows.put(FlowRecord(marker, backend=A, deadline_ms=2**64 - 1))
    wait_until(lambda: affinity.get(marker) is not None)


_markers = itertools.count(1)


@contextmanager
def stale_mirrors() -> Iterator[None]:
    """Delays updates to all mirrors for the duration of the context."""
    resumed, apply_response = threading.Event(), StreamingFlowMirror._apply_response

    def delayed_apply(mirror: StreamingFlowMirror, response: Any) -> None:
        resumed.wait(WAIT_TIMEOUT_S)
        apply_response(mirror, response)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(StreamingFlowMirror, "_apply_response", delayed_apply)
        try:
            yield
        finally:
            resumed.set()


@contextmanager
def rejecting_updates(cluster: InProcessCluster, error: Exception) -> Iterator[None]:
    """Makes the node reject conditional writes, while unconditional writes and reads still work."""
    propose = cluster.node.propose

    def reject(kind: CommandKind, body: bytes, **options: Any) -> Future[ProposalOutcome]:
        if kind is CommandKind.FLOW_UPDATE:
            raise error
        return propose(kind, body, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster.node, "propose", reject)
        yield


@pytest.mark.parametrize(
    ("flow_arg", "backend"),
    [
        (make_flow(), A),
        (str(make_flow()), "10.0.0.1:0"),
        ("udp [2001:db8::1]:5 > [2001:db8::2]:53", "[2001:db8::9]:53"),
        (make_flow(), "[2001:db8::9]:53"),
        ("tcp [2001:db8::1]:0 > 198.51.100.7:443", A),
    ],
)
@BOTH_MODES
def test_affinity_assigns_reassigns_and_releases(
    client: Client, flow_arg: FlowTuple | str, backend: str, mirror: bool
) -> None:
    with open_affinity(client, mirror=mirror) as affinity:
        assert affinity.get(flow_arg) is None
        assert affinity.get_or_assign(flow_arg, choose=lambda: backend) == backend
        assert client.flows.get(flow_arg).backend == affinity.get_or_assign(flow_arg, choose=must_not_choose) == backend
        assert affinity.reassign(flow_arg, failed=backend, choose=lambda: B) == B == client.flows.get(flow_arg).backend
        affinity.release(flow_arg)
        assert (affinity.get(flow_arg), client.flows.get(flow_arg)) == (None, None)
        stats = affinity.stats
    assert (stats.hits, stats.claims, stats.reassignments, stats.releases) == (1, 1, 1, 1)
    assert (stats.conflicts, stats.fallbacks, stats.errors) == (0, 0, 0)
    assert stats.metrics()["flow_affinity_claims_total"] == 1
    with pytest.raises(Closed):
        affinity.get(flow_arg)


def test_async_affinity_batches_and_deduplicates_concurrent_assignments(single_node: InProcessCluster) -> None:
    choices = itertools.count(1)

    async def main() -> None:
        async with (
            aio.Client(single_node.endpoints) as client,
            client.flows.affinity(timeout_s=WAIT_TIMEOUT_S) as affinity,
        ):
            await affinity.get_or_assign(make_flow(999), choose=lambda: A)
            index = single_node.node.status().applied
            single_node.node.be_slow()
            calls = [
                affinity.get_or_assign(make_flow(n % 200), lambda: f"10.0.0.1:{next(choices)}") for n in range(600)
            ]
            gathered = asyncio.gather(*calls)
            await asyncio.sleep(0)
            single_node.node.be_normal()
            backends = await gathered
            assert backends == [f"10.0.0.1:{1 + n % 200}" for n in range(600)]
            assert affinity.stats.claims == 201
            assert single_node.node.status().applied - index < 10
            assert (
                await affinity.reassign(make_flow(), failed=backends[0], choose=lambda: B)
                == B
                == affinity.get(make_flow())
            )
            await affinity.release(make_flow())
            assert await client.flows.get(make_flow()) is None

    asyncio.run(main())


def test_affinity_serves_known_flow_without_cluster(client: Client, single_node: InProcessCluster) -> None:
    client.flows.put(FlowRecord(make_flow(), backend=B))
    with open_affinity(client) as affinity:
        wait_for_mirror(client, affinity)
        single_node.stop_server(0)
        assert affinity.get_or_assign(make_flow().turned(), choose=must_not_choose) == B


@pytest.mark.slow
@pytest.mark.parametrize("outage", ["at startup", "down", "hanging"])
def test_affinity_assigns_locally_during_outage_and_reconciles_later(
    client: Client, single_node: InProcessCluster, outage: str
) -> None:
    conflicts: list[AffinityConflict] = []
    client.flows.put(FlowRecord(make_flow(1), backend=B))
    if outage == "at startup":
        single_node.stop_server(0)
    # The selection keeps the competing record out of the mirror, as if it had been written during the outage.
    with client.flows.affinity(protocol="udp", timeout_s=SHORT_S, on_conflict=conflicts.append) as affinity:
        if outage != "at startup":
            wait_for_mirror(client, affinity)
            single_node.stop_server(0) if outage == "down" else single_node.node.be_slow()
        with mock.patch("rocinante.client.affinity.affinity.wait_for_result", wraps=wait_for_result) as wait:
            assert [affinity.get_or_assign(make_flow(n), choose=lambda: A) for n in range(500)] == [A] * 500
        assert wait.call_count <= 1, "only the first new flow waits for the timeout"
        assert affinity.get_or_assign(make_flow(1), choose=must_not_choose) == A
        assert (affinity.stats.fallbacks, affinity.stats.pending) == (500, 500)
        single_node.node.be_normal() if outage == "hanging" else single_node.start_server(0)
        wait_until(lambda: affinity.stats.pending == 0 and bool(conflicts))
        assert [(c.flow, c.local, c.winner) for c in conflicts] == [(make_flow(1), A, B)]
        assert affinity.get(make_flow(1)) == B
        assert client.flows.count(protocol="tcp", backend=A).flows == 499

        def waits_for_claims(numbers: Iterator[int] = itertools.count(500)) -> bool:  # noqa: B008
            fallbacks = affinity.stats.fallbacks
            affinity.get_or_assign(make_flow(next(numbers)), choose=lambda: A)
            return affinity.stats.fallbacks == fallbacks

        wait_until(waits_for_claims)


@pytest.mark.parametrize("error", [FailedPrecondition("a node is older"), ResourceExhausted("larger than max")])
def test_affinity_assigns_locally_when_cluster_rejects_writes(
    client: Client, single_node: InProcessCluster, error: Exception
) -> None:
    conflicts: list[AffinityConflict] = []
    with open_affinity(client, on_conflict=conflicts.append) as affinity:
        with rejecting_updates(single_node, error):
            assert [affinity.get_or_assign(make_flow(n), choose=lambda: A) for n in range(2)] == [A, A]
            assert isinstance(affinity.problem, type(error))
            client.flows.put(FlowRecord(make_flow(1), backend=B))  # a load balancer that does not claim
            wait_until(lambda: bool(conflicts))
            assert affinity.get(make_flow(1)) == B
        wait_until(lambda: stored_backend(client) == A and affinity.problem is None)
        assert (stored_backend(client, 1), len(conflicts)) == (B, 1)


@pytest.mark.slow
def test_affinity_renews_only_flows_in_use(client: Client) -> None:
    client.flows.put(FlowRecord(make_flow(3), backend=B, deadline_ms=2**64 - 1))
    with open_affinity(client, ttl=3) as affinity:
        wait_for_mirror(client, affinity)
        client.flows.put(FlowRecord(make_flow(2), backend=B, mark=7), ttl=3)
        wait_until(lambda: affinity.get(make_flow(2)) == B)
        for number in (0, 1):
            affinity.get_or_assign(make_flow(number), choose=lambda: A)
        deadline_ms = client.flows.get(make_flow(1)).record.deadline_ms

        def use_flows() -> bool:
            assert [affinity.get(make_flow(n)) for n in (0, 2, 3)] == [A, B, B]
            return time.time() * 1000 > deadline_ms + 500 and stored_backend(client, 1) is None

        wait_until(use_flows)
        own, adopted, forever = (entry.record for entry in client.flows.get([make_flow(0), make_flow(2), make_flow(3)]))
        assert (own.backend, adopted.mark, forever.deadline_ms) == (A, 7, 2**64 - 1)
        assert affinity.stats.renewals >= 2


@pytest.mark.slow
@pytest.mark.parametrize("selection", [{}, {"port": 1}], ids=["mirrored", "not mirrored"])
def test_affinity_rewrites_flow_missing_from_cluster(client: Client, selection: dict[str, Any]) -> None:
    with open_affinity(client, ttl=2, **selection) as affinity:
        affinity.get_or_assign(make_flow(), choose=lambda: A)
        client.flows.put(FlowRecord(make_flow(), backend=A, deadline_ms=1))
        wait_until(
            lambda: affinity.get_or_assign(make_flow(), choose=must_not_choose) == A and stored_backend(client) == A
        )


@pytest.mark.slow
def test_affinity_rewrites_flow_that_expired_during_outage(client: Client, single_node: InProcessCluster) -> None:
    with open_affinity(client, ttl=1) as affinity:
        affinity.get_or_assign(make_flow(), choose=lambda: A)
        with rejecting_updates(single_node, FailedPrecondition("not now")):
            wait_until(
                lambda: (
                    affinity.get_or_assign(make_flow(), choose=must_not_choose) == A and stored_backend(client) is None
                )
            )
        wait_until(
            lambda: affinity.get_or_assign(make_flow(), choose=must_not_choose) == A and stored_backend(client) == A
        )


def test_affinity_concurrent_reassignments_agree(client: Client) -> None:
    with open_affinity(client) as first, open_affinity(client) as second:
        client.flows.put(FlowRecord(make_flow(), backend=A, mark=7))
        wait_for_mirror(client, first)
        wait_for_mirror(client, second)
        with stale_mirrors():
            assert first.reassign(make_flow(), failed=A, choose=iter([A, B]).__next__) == B
            assert second.get(make_flow()) == A
            assert second.reassign(make_flow(), failed=A, choose=lambda: C) == B
            assert second.reassign(make_flow(), failed=A, choose=must_not_choose) == B
            assert (first.get(make_flow()), second.get(make_flow())) == (B, B)
        assert client.flows.get(make_flow()).record.mark == 7


@BOTH_MODES
def test_affinity_reports_reassignment_by_another_balancer(client: Client, mirror: bool) -> None:
    conflicts: list[AffinityConflict] = []

    def record_and_raise(conflict: AffinityConflict) -> None:
        conflicts.append(conflict)
        raise RuntimeError("bug in the application's callback")

    with open_affinity(client) as first, open_affinity(client, on_conflict=record_and_raise, mirror=mirror) as second:
        second.get_or_assign(make_flow(), choose=lambda: A)
        first.reassign(make_flow(), failed=A, choose=lambda: B)
        wait_until(lambda: len(conflicts) == 1)
        first.reassign(make_flow(), failed=B, choose=lambda: C)
        wait_until(lambda: len(conflicts) == 2)
        assert [(c.local, c.winner) for c in conflicts] == [(A, B), (B, C)]
        assert (second.get(make_flow()), first.stats.conflicts) == (C, 0)
        assert ({c.reason for c in conflicts}, second.stats.moves, second.stats.conflicts) == ({"moved"}, 2, 0)


def test_affinity_keeps_local_changes_while_its_mirror_lags(client: Client) -> None:
    with open_affinity(client) as affinity:
        client.flows.put([FlowRecord(make_flow(n), backend=A) for n in range(3)])
        wait_for_mirror(client, affinity)
        with stale_mirrors():
            client.flows.renew([make_flow(n) for n in range(3)], "1h")
            affinity.release(make_flow(0))
            affinity.reassign(make_flow(1), failed=A, choose=lambda: B)
            affinity.release(make_flow(2))
            affinity.get_or_assign(make_flow(2), choose=lambda: C)
            assert [affinity.get(make_flow(n)) for n in range(3)] == [None, B, C]
        wait_for_mirror(client, affinity)
        assert (
            [affinity.get(make_flow(n)) for n in range(3)]
            == [stored_backend(client, n) for n in range(3)]
            == [None, B, C]
        )
        assert affinity.stats.conflicts == 0


@pytest.mark.slow
def test_affinity_late_renewal_keeps_newer_changes(client: Client) -> None:
    with open_affinity(client) as first, open_affinity(client, ttl=3) as second:
        wait_for_mirror(client, second)
        for number in (0, 1):
            second.get_or_assign(make_flow(number), choose=lambda: A)
        with stale_mirrors():
            first.release(make_flow(0))
            first.reassign(make_flow(1), failed=A, choose=lambda: B)
            # wait until a renewal has detected both changes
            wait_until(lambda: second.get(make_flow(0)) == A and second.get(make_flow(1)) == B)
        wait_until(lambda: second.get(make_flow(0)) is None)
        assert (stored_backend(client, 0), stored_backend(client, 1)) == (None, B)


def test_affinity_preserves_change_order_during_outage(client: Client, single_node: InProcessCluster) -> None:
    client.flows.put([FlowRecord(make_flow(n), backend=A) for n in range(4)])
    with client.flows.affinity(timeout_s=SHORT_S) as affinity:
        wait_for_mirror(client, affinity)
        single_node.node.be_slow()
        affinity.get_or_assign(make_flow(9), choose=lambda: A)
        affinity.release(make_flow(9))
        affinity.release(make_flow(0))
        affinity.reassign(make_flow(1), failed=A, choose=lambda: B)
        affinity.reassign(make_flow(1), failed=B, choose=lambda: C)
        affinity.release(make_flow(2))
        affinity.get_or_assign(make_flow(2), choose=lambda: B)
        expected = [None, C, B, A, None]
        assert [affinity.get(make_flow(n)) for n in (0, 1, 2, 3, 9)] == expected
        single_node.node.be_normal()
        wait_until(lambda: affinity.stats.pending == 0)
        wait_for_mirror(client, affinity)
        assert [stored_backend(client, n) for n in (0, 1, 2, 3, 9)] == expected
        assert [affinity.get(make_flow(n)) for n in (0, 1, 2, 3, 9)] == expected


def test_affinity_delayed_release_keeps_new_assignment(client: Client, single_node: InProcessCluster) -> None:
    client.flows.put(FlowRecord(make_flow(), backend=A))
    with client.flows.affinity(timeout_s=SHORT_S) as affinity:
        wait_for_mirror(client, affinity)
        single_node.node.be_refusing(FailedPrecondition("not now"))
        with pytest.MonkeyPatch.context() as patch:
            affinity.release(make_flow())
            released_s, propose = time.monotonic(), single_node.node.propose

            def reject_deletes(kind: CommandKind, body: bytes, **options: Any) -> Future[ProposalOutcome]:
                if kind not in (CommandKind.FLOW_PUT, CommandKind.SESSION_OPEN):
                    raise FailedPrecondition("not now")
                return propose(kind, body, **options)

            patch.setattr(single_node.node, "propose", reject_deletes)
            single_node.node.be_normal()
            client.flows.put(FlowRecord(make_flow(), backend=B))
            wait_until(lambda: time.monotonic() - released_s > SHORT_S and affinity.stats.pending == 0)
        wait_until(lambda: affinity.get(make_flow()) == B)
        assert stored_backend(client) == B


def test_affinity_fills_in_missing_backend(client: Client) -> None:
    client.flows.put(FlowRecord(make_flow(), tcp_state="ESTABLISHED"))
    with open_affinity(client) as affinity:
        assert affinity.get_or_assign(make_flow(), choose=lambda: A) == A
    record = client.flows.get(make_flow()).record
    assert (record.backend, record.tcp_state) == (A, "ESTABLISHED")


def test_affinity_memory_is_bounded(client: Client, single_node: InProcessCluster) -> None:
    with open_affinity(client, flows_max=10) as affinity:
        for number in range(50):
            affinity.get_or_assign(make_flow(number), choose=lambda: A)
        wait_for_mirror(client, affinity)
        assert [affinity.get_or_assign(make_flow(n), choose=must_not_choose) for n in range(50)] == [A] * 50
        with rejecting_updates(single_node, FailedPrecondition("a node is older")):
            for number in range(50, 500):
                affinity.get_or_assign(make_flow(number), choose=lambda: B)
                affinity.release(make_flow(number + 1000))
            stats = affinity.stats
        assert stats.flows == 10
        assert stats.pending <= 20, "the queue and one batch in flight"
        assert stats.evictions > 900


def test_affinity_works_when_mirror_exceeds_memory_limit(client: Client) -> None:
    client.flows.put(FlowRecord(make_flow(), backend=B))
    affinity = open_affinity(client, bytes_max=1)
    wait_until(lambda: isinstance(affinity.problem, ResourceExhausted))
    assert [affinity.get_or_assign(make_flow(n), choose=lambda: A) for n in range(2)] == [B, A]
    assert (affinity.wait(WAIT_TIMEOUT_S), affinity.is_mirroring) == (True, False)
    client.flows.put(FlowRecord(make_flow(), backend=C))
    wait_until(lambda: affinity.get(make_flow()) == C)
    client.close()
    with pytest.raises(Closed):
        affinity.get(make_flow())


@pytest.mark.parametrize(
    ("call", "field"),
    [
        (lambda affinity: affinity.get("tcp nowhere"), "flow"),
        (lambda affinity: affinity.get_or_assign(None, lambda: A), "flow"),
        (lambda affinity: affinity.get_or_assign(FlowTuple(0, 6, b"123", 1, b"4567", 2), lambda: A), "flow"),
        (lambda affinity: affinity.get_or_assign(make_flow(), lambda: "web1.example.com:80"), "choose"),
        (lambda affinity: affinity.get_or_assign(make_flow(), lambda: None), "choose"),
        (lambda affinity: affinity.get_or_assign(make_flow(), lambda: ("10.0.0.1", 80_000)), "choose"),
        (lambda affinity: affinity.reassign(make_flow(), None, lambda: A), "failed"),
    ],
)
def test_affinity_rejects_bad_input(client: Client, call: Callable[[FlowAffinity], object], field: str) -> None:
    with open_affinity(client) as affinity:
        with pytest.raises(InvalidArgument, match=f"^{field}"):
            call(affinity)
        assert affinity.get_or_assign(make_flow(), choose=lambda: B) == B == stored_backend(client)


@pytest.mark.parametrize(
    "options",
    [
        {"ttl": "soon"},
        {"ttl": 0.1},
        {"timeout_s": 0},
        {"flows_max": 0},
        {"bytes_max": 0},
        {"on_conflict": 1},
        {"on_conflict": asyncio.sleep},
        {"name": "a\nb"},
        {"mirror": "no"},
        {"mirror": False, "backend": A},
        {"destination": "web:80"},
        {"destination": A, "port": 1},
    ],
)
def test_affinity_rejects_bad_options(client: Client, options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument, match=next(iter(options))):
        client.flows.affinity(**options)


@BOTH_MODES
def test_async_affinity_runs_coroutine_callback_in_its_loop(
    client: Client, single_node: InProcessCluster, mirror: bool
) -> None:
    async def main() -> None:
        conflicts = asyncio.Queue[AffinityConflict]()
        async with (
            asyncio.timeout(WAIT_TIMEOUT_S),
            aio.Client(single_node.endpoints) as other,
            other.flows.affinity(
                timeout_s=WAIT_TIMEOUT_S, on_conflict=conflicts.put, mirror=mirror, name="web"
            ) as affinity,
        ):
            assert await affinity.wait(WAIT_TIMEOUT_S)
            assert (affinity.ready, affinity.is_mirroring, affinity.name) == (True, mirror, "web")
            assert affinity.age_s < WAIT_TIMEOUT_S
            await affinity.get_or_assign(make_flow(), lambda: A)
            client.flows.put(FlowRecord(make_flow(), backend=B))
            assert (await conflicts.get()).winner == affinity.get(make_flow()) == B

    asyncio.run(main())


@pytest.mark.parametrize("choice", [("10.0.0.1", 80), Backend("10.0.0.1", 80)])
def test_affinity_accepts_host_and_port_and_returns_backend_that_works_in_sets(client: Client, choice: Any) -> None:
    with open_affinity(client) as affinity:
        backend = affinity.get_or_assign(make_flow(), lambda: choice)
    assert backend in {A, B}
    assert backend not in {B, C}
    assert {backend: 1}[A] == {Backend(*choice): 1}[backend] == 1


@BOTH_MODES
def test_affinity_reassigns_off_address_without_port(client: Client, mirror: bool) -> None:
    client.flows.put([FlowRecord(make_flow(0), backend=A), FlowRecord(make_flow(1), backend=C)])
    choose = itertools.cycle(["10.0.0.1:81", B]).__next__
    with open_affinity(client, mirror=mirror) as affinity:
        assert affinity.wait(WAIT_TIMEOUT_S)
        assert [affinity.reassign(make_flow(n), "10.0.0.1", choose) for n in range(3)] == [B, C, B]
    assert [stored_backend(client, n) for n in range(3)] == [B, C, B]


def test_affinity_mirrors_both_address_families_of_its_destination(client: Client) -> None:
    ends = ("192.0.2.1:0 > 198.51.100.7:443", "[2001:db8::1]:0 > 198.51.100.7:443", "192.0.2.1:0 > 198.51.100.8:443")
    client.flows.put([FlowRecord(f"tcp {text}", backend=A) for text in ends])
    with open_affinity(client, destination="198.51.100.7:443") as affinity:
        assert affinity.wait(WAIT_TIMEOUT_S)
        assert [affinity.get(f"tcp {text}") for text in ends] == [A, A, None]


def test_affinity_forked_during_outage_keeps_backends_of_parent(client: Client, single_node: InProcessCluster) -> None:
    client.flows.put([FlowRecord(make_flow(n), backend=B) for n in range(2)])
    with client.flows.affinity(timeout_s=SHORT_S) as parent:
        wait_until(lambda: parent.get(make_flow(0)) == B)
        single_node.stop_server(0)
        with copy.copy(parent) as child:
            child.after_fork()
            assert [child.get_or_assign(make_flow(n), lambda: A) for n in range(3)] == [B, B, A]


def test_affinity_release_does_not_wait_for_choose_in_another_thread(client: Client) -> None:
    choosing, released = threading.Event(), threading.Event()

    def choose_after_release() -> str:
        choosing.set()
        assert released.wait(WAIT_TIMEOUT_S)
        return B

    with open_affinity(client) as affinity, ThreadPoolExecutor(2) as pool:
        affinity.get_or_assign(make_flow(0), lambda: A)
        slow = pool.submit(affinity.get_or_assign, make_flow(1), choose_after_release)
        assert choosing.wait(WAIT_TIMEOUT_S)
        serial = pool.submit(affinity.get_or_assign, make_flow(2), lambda: C if released.is_set() else A)
        affinity.release(make_flow(0))
        released.set()
        assert (slow.result(), serial.result(), stored_backend(client)) == (B, C, None)
