"""Scripted scenarios on real nodes with simulated time: verification, full stores, retirement and a wipe."""

from collections.abc import Callable
from dataclasses import replace
from random import Random

import numpy as np
import pytest

from rocinante.formats.datacenter_links import LinkAction
from rocinante.formats.ttl_leases import create_ttl_lease_id
from rocinante.state.stick_tables import constants as stick_constants
from tests.sim.cluster.wan import Wan
from tests.sim.failover.plan import Disk, generate_plan
from tests.sim.failover.site import Site
from tests.sim.runner import Simulation
from tests.support.link_data import make_flow

pytestmark = pytest.mark.slow

STICKS = [number.to_bytes(4) for number in range(12)]


class Script(Simulation):
    """Starts linked sites that verify each other every two seconds, and calls `script` with itself and the sites."""

    def __init__(self, script: Callable[..., None], names: tuple[str, ...] = ("dc1", "dc2")) -> None:
        super().__init__(1, verbose=False)
        plan = replace(generate_plan(Random(1)), sites=names, hub="", clock_offsets_s=dict.fromkeys(names, 0))
        self.wan = Wan(self.scheduler)
        self.sites = [Site(self.scheduler, self.wan, name, plan, verify_seconds=2, hold_seconds=10) for name in names]
        self._script = script

    def describe(self) -> list[str]:
        return []

    def simulate(self) -> None:
        for site in self.sites:
            site.start()
        self.wait(self.is_healthy)
        self._script(self, *self.sites)

    def is_healthy(self) -> bool:
        return all(site.is_ready and not site.link_alerts() for site in self.sites)

    def sleep(self, seconds: float) -> None:
        self.scheduler.run_until(self.scheduler.now + seconds)

    def wait(self, condition: Callable[[], object], seconds: float = 25) -> None:
        deadline = self.scheduler.now + seconds
        while not condition():
            assert self.scheduler.now < deadline, [site.link_alerts() for site in self.sites if site.is_ready]
            self.sleep(0.25)


def test_verification_repairs_injected_differences() -> None:
    def script(run: Script, one: Site, two: Site) -> None:
        keys = {b"shared/changed": 1, b"shared/missing": 1}
        for key, stick in zip(keys, STICKS, strict=False):
            one.put_key(key, 1)
            one.put_stick(stick, 1)
        run.wait(lambda: len(two.get_sticks(STICKS)) == 2)
        state = two._host.node.state._state
        state.store.put(b"shared/changed", b"9", 0)
        state.store.delete_if_present([b"shared/missing"])
        state.store.commit()
        state.sticks.find_by_name("")[0].rows.delete(np.array([0]))
        run.wait(lambda: any("differs from its source" in alert for alert in two.link_alerts()))
        run.wait(run.is_healthy)
        assert one.get_keys() == two.get_keys() == keys
        assert one.get_sticks(STICKS) == two.get_sticks(STICKS) == dict.fromkeys(STICKS[:2], 1)
        assert two.links()[0].mismatches_total == 1

    Script(script).run()


def test_verification_raises_no_alarm_under_concurrent_writes_or_partition() -> None:
    def script(run: Script, *sites: Site) -> None:
        random = Random(1)
        for _ in range(40):
            for site in sites:
                site.put_key(b"shared/%d" % random.randrange(8), random.randrange(2))
                site.put_stick(random.choice(STICKS), random.randrange(2))
            random.choice(sites).delete_key(b"shared/%d" % random.randrange(8))
            random.choice(sites).clear_stick(random.choice(STICKS))
            run.sleep(0.3)
        run.wan.partitioned = run.wan.partitioned | {("dc1", "dc3"), ("dc3", "dc1")}
        sites[2].put_key(b"shared/not-in-dc1", 1)
        run.sleep(22)
        links = [link for site in sites for link in site.links()]
        assert all(link.verifications_total >= 2 for link in links)
        assert not any(link.mismatches_total for link in links)

    Script(script, ("dc1", "dc2", "dc3")).run()


def test_full_key_store_passes_other_data_and_recovers_by_itself() -> None:
    def script(run: Script, one: Site, two: Site) -> None:
        one.put_key(b"shared/old", 1)
        run.wait(two.get_keys)
        two.fill_key_store()
        one.put_key(b"shared/new", 1)
        run.wait(lambda: any("limits.keyBytes" in alert for alert in two.link_alerts()))
        one.delete_key(b"shared/old")
        one.put_flows([make_flow(1)])
        one.put_stick(STICKS[0], 1)
        run.wait(lambda: two.get_sticks(STICKS) and two.get_flows([make_flow(1).original.key()]))
        assert two.get_keys() == {}
        two.free_key_store(compact=False)
        run.wait(run.is_healthy)
        assert two.get_keys() == {b"shared/new": 1}

    Script(script).run()


def test_full_stick_tables_pass_keys_and_recover_by_themselves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stick_constants, "ENTRIES_MAX", 10)

    def script(run: Script, one: Site, two: Site) -> None:
        for key in STICKS[:10]:
            one.put_stick(key, 1)
        run.wait(lambda: any("stick entries are skipped" in alert for alert in two.link_alerts()))
        one.put_key(b"shared/a", 1)
        run.wait(two.get_keys)
        one.clear_stick(STICKS[0])
        run.wait(run.is_healthy)
        assert two.get_sticks(STICKS) == dict.fromkeys(STICKS[1:10], 1)

    Script(script).run()


@pytest.mark.parametrize(("forgets", "lifetime_s"), [(False, 14), (True, 4)])
def test_leased_key_expires_once_its_datacenter_is_retired(*, forgets: bool, lifetime_s: int) -> None:
    def script(run: Script, one: Site, two: Site) -> None:
        one.grant_lease(7, 4)
        one.put_key(b"shared/lock", 1, 7)
        one.put_key(b"shared/permanent", 1)
        run.wait(lambda: len(two.get_keys()) == 2)
        one.crash()
        run.sleep(16)
        two.crash()
        two._host.config = replace(two._host.config, datacenters=())
        two.start()
        run.wait(lambda: two.is_ready)
        if forgets:
            run.sleep(2)
            two.control_link("dc1", LinkAction.FORGET)
        run.sleep(lifetime_s - 0.5)
        assert len(two.get_keys()) == 2
        run.wait(lambda: two.get_keys() == {b"shared/permanent": 1}, 3)

    Script(script).run()


def test_key_with_a_ttl_expires_while_its_datacenter_is_silent() -> None:
    def script(run: Script, one: Site, two: Site) -> None:
        def put_status(version: int) -> None:
            one.grant_lease(lease_id := create_ttl_lease_id(), 4)
            one.put_key(b"shared/status", version, lease_id)

        def run_for(seconds: int, version: int, *, has_status: bool = True) -> None:
            for _ in range(seconds):
                put_status(version)
                one.renew_lease(7)
                for _ in range(10):
                    run.sleep(0.1)
                    assert not has_status or b"shared/status" in two.get_keys()

        one.grant_lease(7, 4)
        one.put_key(b"shared/lock", 1, 7)
        put_status(1)
        run.wait(lambda: len(two.get_keys()) == 2)
        run_for(20, 1)
        run.wan.partitioned = {("dc1", "dc2"), ("dc2", "dc1")}
        run_for(12, 2)  # the hold time is 10 s
        run_for(4, 2, has_status=False)
        assert two.get_keys() == {b"shared/lock": 1}
        run.wan.partitioned = set()
        run_for(15, 3, has_status=False)
        assert one.get_keys() == two.get_keys() == {b"shared/lock": 1, b"shared/status": 3}

    Script(script).run()


def test_deletion_before_first_import_ends_earlier_remote_write() -> None:
    def script(run: Script, one: Site, two: Site) -> None:
        record = replace(make_flow(1), updated_ms=0)
        keys = [record.original.key()]
        one.crash()
        run.wan.partitioned = run.wan.partitioned | {("dc1", "dc2"), ("dc2", "dc1")}
        one.replace_disk(Disk.EMPTY)
        one.start()
        run.wait(lambda: one.is_ready)
        for site in (one, two):
            site.put_flows([record])
            run.sleep(3)
        one.delete_flows(keys)
        run.wan.partitioned = set()
        run.wait(lambda: run.is_healthy() and one.get_flows(keys) == two.get_flows(keys) == {})

    Script(script).run()
