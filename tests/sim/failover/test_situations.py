"""Scripted failures of three linked datacenters, which random scenarios rarely reach."""

from dataclasses import replace
from itertools import permutations
from unittest.mock import patch

import pytest

from rocinante.flows import FlowRecord, FlowTuple
from rocinante.formats.datacenter_links import LinkAction
from tests.sim.failover.plan import Disk, generate_plan
from tests.sim.failover.scenario import FailoverScenario

pytestmark = pytest.mark.slow

FLOW = FlowTuple.from_text("tcp", "192.0.2.1:1000", "198.51.100.1:443")
STICK = (1).to_bytes(4)


class Situation(FailoverScenario):
    def __init__(self, script, **clock_offsets_s):
        def make_plan(random):
            names = "dc1", "dc2", "dc3"
            return replace(
                generate_plan(random), sites=names, hub="", clock_offsets_s=dict.fromkeys(names, 0) | clock_offsets_s
            )

        with patch("tests.sim.failover.scenario.generate_plan", make_plan):
            super().__init__(1)
        self._script = script

    def simulate(self):
        for site in self.sites.values():
            site.start()
        self.wait(lambda: all(site.is_ready and not site.link_alerts() for site in self.sites.values()))
        self.run_for(2)
        self._script(self, *self.sites.values())

    def run_for(self, seconds):
        self.scheduler.run_until(self.scheduler.now + seconds)

    def wait(self, condition):
        self.scheduler.run_until(self.scheduler.now + 60, condition)
        assert condition()

    def cut(self, *pairs):
        """Partitions exactly these pairs of sites."""
        self.wan.partitioned = {link for pair in pairs for link in permutations(site.name for site in pair)}


def test_confirmed_deletion_of_a_third_datacenters_flow_is_not_visible():
    def script(situation, origin, subscriber, deleter):
        origin.put_flows([FlowRecord(FLOW)])
        situation.wait(lambda: subscriber.get_flows([FLOW.key()]) and deleter.get_flows([FLOW.key()]))
        for site in origin, deleter:
            subscriber.control_link(site.name, LinkAction.PAUSE)
        index = deleter.delete_flows([FLOW.key()])
        situation.run_for(5)  # the origin deletes its record, and so does the deleter's replica
        subscriber.control_link(deleter.name, LinkAction.RESYNC)
        subscriber.control_link(deleter.name, LinkAction.RESUME)
        situation.run_for(5)
        shown = []
        deleter.confirm(subscriber.name, index, lambda: shown.append(subscriber.get_flows([FLOW.key()])))
        situation.wait(lambda: shown)
        assert shown == [{}]

    Situation(script).run()


def test_older_stick_entry_replaces_no_later_one_after_a_clear():
    def script(situation, clearer, earlier, later):
        clearer.put_stick(STICK, 1)
        situation.run_for(2)
        situation.cut((clearer, earlier), (clearer, later), (earlier, later))
        clearer.clear_stick_table()
        for version, site in (2, earlier), (3, later):
            situation.run_for(4)
            site.put_stick(STICK, version)
        situation.cut((clearer, later), (earlier, later))
        situation.run_for(20)
        situation.cut((clearer, later))
        situation.run_for(20)
        situation.cut()
        situation.run_for(20)
        assert [site.get_sticks([STICK]) for site in (clearer, earlier, later)] == [{STICK: 3}] * 3

    Situation(script).run()


def test_clear_of_a_wiped_datacenter_with_a_slow_clock_holds():
    def script(situation, wiped, neighbor, fast):
        wiped.crash()
        situation.cut((wiped, fast))
        fast.put_stick(STICK, 1)
        wiped.replace_disk(Disk.EMPTY)
        wiped.start()
        situation.wait(lambda: wiped.is_ready and wiped.get_sticks([STICK]))
        situation.run_for(3)
        wiped.clear_stick(STICK)
        situation.cut()
        situation.run_for(30)
        assert [site.get_sticks([STICK]) for site in (wiped, neighbor, fast)] == [{}] * 3

    Situation(script, dc3=180).run()
