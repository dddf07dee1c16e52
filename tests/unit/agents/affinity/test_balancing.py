"""Tests how new sessions are spread over the backends, at one agent and in a fleet whose counts are delayed."""

import heapq
import math
import random
from collections import Counter, deque
from hashlib import blake2s
from statistics import mean

import pytest

from rocinante.backends.balancing import DRAWS, SessionBalancer
from rocinante.backends.policy import choose_backend, list_candidates
from rocinante.backends.settings import BackendConfig
from rocinante.errors import Unavailable
from rocinante.flows import Backend
from rocinante.formats.backends import BackendState
from tests.unit.agents.affinity.pools import DOWN, A, B, C, D, Host

SEEDS = range(2000)


def start_host(*entries, **settings):
    host = Host(*entries, **settings)
    host.check("++++")
    return host


def create_balancer(pool, counts):
    balancer = SessionBalancer(pool)
    balancer.update_counts(counts)
    return balancer


def choose_at_each_agent(pool, counts, seeds=SEEDS):
    """Returns the choices of agents that each get one client, and have the same counts."""
    balancer = SessionBalancer(pool)
    choices = []
    for seed in seeds:
        balancer.update_counts(None)
        balancer.update_counts(counts)
        choices.append(balancer.choose(seed))
    return choices


def measure_shares(pool, counts, seeds=SEEDS):
    return {
        backend: count / len(seeds) for backend, count in Counter(choose_at_each_agent(pool, counts, seeds)).items()
    }


# --- shares


@pytest.mark.parametrize("counts", [None, {}, {A: 100, B: 300, C: 600}])
def test_shares_follow_the_weights_if_the_load_is_unknown_or_even(counts):
    host = start_host(A, BackendConfig(B, weight=3), BackendConfig(C, weight=6))
    assert measure_shares(host.pool, counts) == pytest.approx({A: 0.1, B: 0.3, C: 0.6}, abs=0.03)


def test_load_is_compared_per_weight():
    host = start_host(A, BackendConfig(B, weight=3))
    assert measure_shares(host.pool, {A: 100, B: 300})[A] == pytest.approx(0.25, abs=0.03)
    assert measure_shares(host.pool, {A: 100, B: 150})[A] < 0.03


def test_empty_backend_gets_most_sessions_but_not_all():
    shares = measure_shares(start_host(A, B, C).pool, {A: 55, B: 78})
    assert shares[C] == pytest.approx(0.7, abs=0.03)
    assert shares[A] > shares[B] > 0


def test_empty_backend_among_many_gets_a_bounded_multiple_of_its_share():
    backends = [Backend("10.0.1.1", port) for port in range(1, 21)]
    host = Host(*backends)
    host.pool.restore({backend: BackendConfig(backend) for backend in backends}, backends, 0.0)
    host.reload(*backends)
    assert 2 / 20 < measure_shares(host.pool, dict.fromkeys(backends[1:], 1000))[backends[0]] < 3.2 / 20


def test_small_difference_hardly_changes_the_shares():
    shares = measure_shares(start_host(A, B, C).pool, {A: 1000, B: 1001, C: 1002})
    assert shares == pytest.approx(dict.fromkeys((A, B, C), 1 / 3), abs=0.04)


def test_agents_agree_whatever_the_order_of_their_backends():
    counts = {A: 500, B: 520, C: 480}
    choices = choose_at_each_agent(start_host(A, B, C).pool, counts)
    assert choose_at_each_agent(start_host(C, A, B).pool, counts) == choices
    later = choose_at_each_agent(start_host(A, B, C).pool, counts | {C: 481})
    assert mean(old == new for old, new in zip(choices, later, strict=True)) > 0.99


def test_reload_changes_the_backends_and_their_weights():
    host = start_host(A, B)
    balancer = SessionBalancer(host.pool)
    assert set(map(balancer.choose, SEEDS)) == {A, B}
    host.reload(A, BackendConfig(C, weight=9))
    host.check("+++")
    assert Counter(map(balancer.choose, SEEDS)) == pytest.approx({A: 200, C: 1800}, abs=60)


# --- this agent's own choices


def test_twelve_users_are_spread_almost_evenly_before_any_is_stored():
    pool = start_host(A, B, C).pool
    busiest = [
        max(Counter(map(create_balancer(pool, {}).choose, range(first, first + 12))).values())
        for first in range(0, 2400, 12)
    ]
    assert mean(busiest) < 4.5
    assert max(busiest) <= 6


def test_clients_that_store_no_session_do_not_follow_a_small_difference():
    balancer = SessionBalancer(start_host(A, B, C).pool)
    choices = Counter()
    for seed in SEEDS:
        if seed % 20 == 0:
            balancer.update_counts({A: 1, B: 1})
        choices[balancer.choose(seed)] += 1
    assert choices == pytest.approx(dict.fromkeys((A, B, C), len(SEEDS) / 3), rel=0.06)


def count_sessions_on_a(counts, *updates):
    """Returns the first choices of agents that have sent 50 clients to A, and then received the updates."""
    pool = start_host(A, B).pool
    choices = []
    for seed in range(100):
        balancer = create_balancer(pool, counts)
        for _ in range(50):
            balancer.count_session(A)
        for update in updates:
            balancer.update_counts(update)
        choices.append(balancer.choose(seed))
    return choices


def test_own_choices_count_until_they_are_stored_or_old():
    pool = start_host(A, B).pool
    counts = {A: 10, B: 20}
    assert count_sessions_on_a(counts, counts).count(A) < 25
    stored = {A: 60, B: 60}
    assert count_sessions_on_a(counts, stored) == choose_at_each_agent(pool, stored, range(100))
    assert count_sessions_on_a(counts, *[counts] * 30) == choose_at_each_agent(pool, counts, range(100))


def test_choice_depends_only_on_the_seed_once_the_counts_are_unknown():
    pool = start_host(A, B).pool
    assert count_sessions_on_a({B: 500}, None) == choose_at_each_agent(pool, None, range(100))


# --- ranks


def drain(host):
    host.pool.apply_states({C: BackendState.DRAINING})


def disable(host):
    host.pool.apply_states({C: BackendState.DISABLED})


def add_standby(host):
    host.pool.set_standbys({D})
    host.pool.record_listing(D, host.now_s, exists=True)
    host.check("++++")


def fail_over(host):
    add_standby(host)
    host.check("rrr+")


@pytest.mark.parametrize("counts", [None, {A: 50, B: 50}])
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (drain, {A, B}),
        (disable, {A, B}),
        (lambda host: host.check("++r"), {A, B}),
        (lambda host: host.check("++d"), {A, B}),
        (lambda host: host.hear({C: DOWN}), {A, B}),
        (lambda host: host.reload(A, B, BackendConfig(C, is_draining=True)), {A, B}),
        (lambda host: host.reload(A, B), {A, B}),
        (lambda host: host.check("ddd"), {A, B, C}),
        (lambda host: host.check("rrr"), {A, B, C}),
        (add_standby, {A, B, C}),
        (fail_over, {D}),
    ],
)
def test_only_backends_with_the_best_rank_get_sessions_however_empty_the_others_are(change, expected, counts):
    host = start_host(A, B, C)
    change(host)
    assert set(measure_shares(host.pool, counts, range(200))) == set(host.list_choices()) == expected


@pytest.mark.parametrize("drained_weight", [1, 20, 1000])
def test_shares_do_not_depend_on_how_often_a_draw_misses(drained_weight):
    host = start_host(A, BackendConfig(B, weight=3), BackendConfig(C, weight=drained_weight))
    drain(host)
    assert measure_shares(host.pool, None)[A] == pytest.approx(0.25, abs=0.03)
    assert measure_shares(host.pool, {B: 10})[A] == pytest.approx(1 - 0.75**DRAWS, abs=0.03)


def test_service_without_a_usable_backend_is_unavailable():
    host = start_host(C)
    drain(host)
    with pytest.raises(Unavailable, match="drained or disabled"):
        create_balancer(host.pool, {}).choose(1)
    with pytest.raises(Unavailable, match="no host name"):
        create_balancer(Host().pool, {}).choose(1)


# --- known keys


def hash_like_previous_releases(seed, records):
    def score(record):
        digest = blake2s(seed + record.backend.address + record.backend.port.to_bytes(2), digest_size=6).digest()
        return -(record.config.weight if record.config else 1) / math.log((int.from_bytes(digest) + 0.5) / 2**48)

    return max(records, key=score).backend


@pytest.mark.parametrize("change", [add_standby, drain, fail_over, lambda host: host.check("rrr")])
@pytest.mark.parametrize("weight", [1, 3])
def test_known_keys_get_the_same_backend_as_in_previous_releases(change, weight):
    host = start_host(A, BackendConfig(B, weight=weight), C)
    change(host)
    for number in range(300):
        seed = number.to_bytes(16)
        assert choose_backend(host.pool, seed) == hash_like_previous_releases(seed, list_candidates(host.pool))


# --- a fleet


class Fleet:
    """Agents that get the counts every `refresh_s`, and then `delay_s` late. Time advances in whole seconds."""

    def __init__(self, agents, refresh_s, delay_s, seed):
        self.host = start_host(A, B, C)
        self.counts = Counter()
        self._balancers = [create_balancer(self.host.pool, {}) for _ in range(agents)]
        self._refresh_s = refresh_s
        self._history = deque(maxlen=delay_s + 1)
        self._random = random.Random(seed)
        self._ends = []
        self._now_s = 0

    def run(self, seconds, users_per_s):
        """Returns the new sessions of each backend. Three of ten last twenty times as long as the others."""
        started = Counter()
        for _ in range(seconds):
            self._now_s += 1
            while self._ends and self._ends[0][0] <= self._now_s:
                self.counts[heapq.heappop(self._ends)[1]] -= 1
            self._history.append(dict(self.counts))
            for balancer in self._balancers[self._now_s % self._refresh_s :: self._refresh_s]:
                balancer.update_counts(self._history[0])
            for _ in range(users_per_s):
                backend = self._random.choice(self._balancers).choose(self._random.getrandbits(64))
                duration_s = self._random.uniform(0.5, 1.5) * (4000 if self._random.random() < 0.3 else 200)
                heapq.heappush(self._ends, (self._now_s + duration_s, backend))
                self.counts[backend] += 1
                started[backend] += 1
        return started

    def restart(self, backend, users_per_s):
        self.host.pool.apply_states({backend: BackendState.DRAINING})
        while self.counts[backend]:
            assert backend not in self.run(10, users_per_s)
        self.host.pool.apply_states({})

    @property
    def imbalance(self):
        """The busiest backend's excess over the emptiest, relative to the mean."""
        counts = [self.counts[backend] for backend in (A, B, C)]
        return (max(counts) - min(counts)) / mean(counts)


@pytest.mark.slow
@pytest.mark.parametrize(("agents", "refresh_s", "delay_s"), [(3, 1, 0), (1000, 50, 10)])
def test_fleet_evens_out_after_a_rolling_deployment_without_a_rush(agents, refresh_s, delay_s):
    fleet = Fleet(agents, refresh_s, delay_s, seed=1)
    fleet.run(2000, 1)
    for backend in (A, B, C):
        fleet.restart(backend, 1)
    assert fleet.imbalance > 1.4
    assert 0.6 < fleet.run(200, 1)[C] / 200 < 0.8
    fleet.run(1200, 1)  # with plain weights, it takes as long as the long sessions
    for _ in range(10):
        fleet.run(100, 1)
        assert fleet.imbalance < 0.25


def test_fleet_with_old_counts_hardly_overfills_a_backend_during_a_surge():
    fleet = Fleet(1000, 50, 10, seed=2)
    fleet.host.pool.apply_states({C: BackendState.DRAINING})
    fleet.run(1000, 3)
    fleet.host.pool.apply_states({})
    fullness = []
    for _ in range(12):
        assert fleet.run(50, 10)[C] / 500 < 0.77
        fullness.append(fleet.counts[C] / mean(fleet.counts.values()))
    assert 0.95 < max(fullness) < 1.15
    assert fleet.imbalance < 0.1
