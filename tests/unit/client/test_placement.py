"""Tests the rules by which a mirror's stream chooses its follower, in virtual time."""

import random
from collections import Counter
from itertools import pairwise

from rocinante.client import constants
from rocinante.client.endpoints import EndpointSelector
from rocinante.client.placement import StreamPlacement

LEADER, *FOLLOWERS = NODES = ("a:1", "b:1", "c:1")


class Stream:
    def __init__(self, seed=0):
        rng = random.Random(seed)
        self.now_s = 0.0
        self.router = EndpointSelector(NODES[:1], discover=True, clock=lambda: self.now_s, rng=rng)
        self.router.set_discovered_endpoints(NODES)
        self.router.record_leader(LEADER)
        self.placement = StreamPlacement(self.router, rng)
        self.home = self.node = self.pick()
        self.other = self.pick(self.home)
        self.moves_s = []
        self.probes = 0

    def pick(self, *excluded):
        return self.placement.pick_node(excluded, self.now_s)

    def run(self, seconds, is_current=lambda _node: True, *, stays=True):
        def probe(node):
            self.probes += 1
            return is_current(node)

        for _ in range(seconds):
            self.now_s += 1
            if target := self.placement.find_move(self.node, self.now_s, probe):
                self.moves_s.append(self.now_s)
                self.node = target if stays else self.node


def displace():
    stream = Stream()
    stream.node = stream.other
    return stream


def test_fleet_spreads_again_gradually_and_then_sends_nothing():
    fleet = [Stream(seed) for seed in range(1000)]
    for stream in fleet:
        stream.node = FOLLOWERS[0]
        stream.run(17)
    assert all(450 < count < 550 for count in Counter(stream.node for stream in fleet).values())
    assert max(Counter(moved_s for stream in fleet for moved_s in stream.moves_s).values()) < 80
    for stream in fleet[:50]:
        stream.run(600)
        assert stream.probes == len(stream.moves_s) == (stream.home != FOLLOWERS[0])


def test_new_follower_takes_only_its_share():
    fleet = [Stream(seed) for seed in range(300)]
    for stream in fleet:
        stream.router.set_discovered_endpoints((*NODES, "d:1"))
        stream.run(17)
    moved = [stream.node for stream in fleet if stream.moves_s]
    assert set(moved) == {"d:1"}
    assert 75 < len(moved) < 125


def test_stream_leaves_a_follower_that_has_become_the_leader():
    stream = Stream()
    stream.router.record_leader(stream.home)
    stream.run(17)
    assert stream.node != stream.home


def test_stream_stays_while_its_follower_fails_the_probe_and_probes_less_often():
    stream = displace()
    stream.run(1000, lambda _node: False)
    assert not stream.moves_s
    assert 40 < stream.probes < 60


def test_stream_stays_if_the_probe_shows_that_its_follower_leads():
    stream = displace()

    def report_leader(node):
        stream.router.record_leader(stream.home)
        return node == stream.home

    stream.run(60, report_leader)
    assert not stream.moves_s


def test_stream_that_cannot_stay_on_its_follower_backs_off_up_to_a_limit():
    stream = displace()
    stream.run(5000, stays=False)
    pauses_s = [later - earlier for earlier, later in pairwise(stream.moves_s)]
    for pause_s, backoff_s in zip(pauses_s, (30, 60, 120, 240, 480, 960, 960, 960, 960), strict=True):
        assert backoff_s < pause_s < backoff_s + 33


def test_long_stay_resets_the_backoff():
    stream = displace()
    stream.run(300, stays=False)
    stream.run(1000)
    assert stream.node == stream.home
    stream.node = stream.other
    stream.moves_s.clear()
    stream.run(80, stays=False)
    assert len(stream.moves_s) >= 2


def test_new_call_prefers_a_follower_that_is_not_avoided():
    stream = displace()
    stream.run(33, stays=False)
    assert stream.pick() == stream.other
    assert stream.pick(stream.other) == stream.home
    assert stream.pick(*FOLLOWERS) == LEADER


def test_new_call_skips_a_follower_only_during_the_cooldown_of_a_certain_failure():
    stream = Stream()
    stream.router.record_failure(stream.home, is_certain=False)
    assert stream.pick() == stream.home
    stream.router.record_failure(stream.home)
    assert stream.pick() == stream.other
    stream.now_s += constants.CLIENT_NODE_COOLDOWN_S_MAX
    assert stream.pick() == stream.home
