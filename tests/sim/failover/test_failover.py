"""Runs a few failover scenarios, and checks that the oracle detects violations. `make simulate` runs more seeds."""

import logging

import pytest

from tests.sim.failover.history import Evidence, Item, ItemKind
from tests.sim.failover.plan import Disk
from tests.sim.failover.scenario import FailoverScenario, run
from tests.sim.runner import run_seeds

pytestmark = pytest.mark.slow

SEEDS = range(1, 18)
REGRESSION_SEEDS = (
    # The first faults that the oracle found: P3, P5, F4, F7, E3, C2, R5, R6 and R7.
    *(169, 213, 238, 413, 523, 527, 540, 836, 1027, 1042, 1069),
    176,  # renewals across a failover: F6, R7
    308,  # a wiped datacenter lost a stick entry to an earlier clear: T3
    517,  # a second replica reopened a closed flow: R4
    674,  # a sync dated a deletion by an earlier tombstone: P3
    1180,  # a hub reported skipped keys as complete during its sync: K6
    1195,  # a wiped datacenter did not date its deletion: F3
    1833,  # a closed flow expired before its wiped datacenter had reached all others: E3
    *(1931, 1964),  # an expiry left no tombstone (E3), and a rewound datacenter recovered only its own key writes (K3)
    2312,  # an earlier deletion backdated a tombstone: F5
    2344,  # a second replica deleted a new write that the first had extended: R4
    *(2868, 3180),  # a deletion was confirmed before it had arrived: P5
    3495,  # a skipped record revived a closed flow: E3
    4633,  # a write lost to a recovered record: F2
    4777,  # a flow that ended during a fetch left no tombstone: R6
    *(41481, 41845),  # a reissued stick entry replaced a third datacenter's later put: T3
    *(41778, 700154, 700192),  # a recovery ended a record before its successor had arrived everywhere: R6
    578344256,  # a wiped datacenter cleared a stick entry before it knew the fastest clock: F2
    1202163521,  # the changes of an unfinished sync were not recovered: R8
)
"""Seeds that once failed. Their timing drifts, so the direct tests of the named rules (docs/internals/links.md) guard
the fixes."""


def test_first_seeds_pass() -> None:
    total = run_seeds(run, SEEDS[:5])
    assert not total.failures, "\n\n".join(total.failures.values())


@pytest.mark.extended
def test_failover_scenarios_keep_invariants() -> None:
    total = run_seeds(run, SEEDS, repeat_seeds=SEEDS[:1])
    assert not total.failures, "\n\n".join(total.failures.values())
    expected = [f"disk: {disk}" for disk in Disk]
    expected += ["topology: hub", "takeovers", "writes confirmed", "health reports checked"]
    expected += ["requests rejected by a full table", "flow: move", "flow: renew", "key: delete", "stick: delete"]
    expected += ["key: put with a lease", "full key stores", "stick: clear table"]
    assert [event for event in expected if not total.counts[event]] == []


@pytest.mark.extended
@pytest.mark.parametrize("seed", REGRESSION_SEEDS)
def test_regression_seed_passes(seed: int) -> None:
    assert not run(seed).failures


def test_first_write_of_wiped_site_replaces_older_key() -> None:
    class Scenario(FailoverScenario):
        def simulate(self) -> None:
            wiped, other = self.sites.values()
            self._start()
            other.put_key(b"shared/first", 1)
            wiped.crash()
            wiped.replace_disk(Disk.EMPTY)
            wiped.start()
            self.scheduler.run_until(self.scheduler.now + 10, lambda: wiped.is_ready)
            wiped.put_key(b"shared/first", 2)
            self.scheduler.run_until(self.scheduler.now + 20)
            assert [site.get_keys()[b"shared/first"] for site in (wiped, other)] == [2, 2]

    Scenario(1).run()  # two sites with equal clocks


def test_subscriber_logs_that_source_datacenter_is_recovering(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "rocinante.server.datacenter_links")
    run(1931, verbose=True)  # dc1 returns with an older disk
    assert "dc1 is recovering its flows" in caplog.text
    assert "starting incremental sync of dc1" not in caplog.text


@pytest.mark.parametrize(
    ("is_end", "evidence", "visible_version", "invariant"),
    [
        (False, Evidence.CONFIRMED, 2, None),
        (False, Evidence.CONFIRMED, 0, "flow lost"),
        (False, Evidence.SAW, 1, "flow rolled back"),
        (False, Evidence.HEALTHY, 1, "flow stale while healthy"),
        (True, Evidence.SAW, 0, None),
        (True, Evidence.SAW, 1, "flow revived"),
    ],
)
def test_oracle_reports_which_consistency_invariant_a_read_violates(
    *, is_end: bool, evidence: Evidence, visible_version: int, invariant: str | None
) -> None:
    item = Item(ItemKind.FLOW, "flow0", b"")
    first = item.begin_write("dc1", 0.0, 0, is_end=False, is_timed=True)
    item.learn("dc2", item.begin_write("dc1", 0.1, first.version, is_end=is_end, is_timed=True), evidence)
    violation = item.check("dc2", visible_version)
    assert (violation and violation.invariant) == invariant


def test_oracle_accepts_read_of_either_concurrent_write() -> None:
    item = Item(ItemKind.KEY, "key0", b"")
    for site in ("dc1", "dc2"):
        item.learn("dc3", item.begin_write(site, 0.0, 0, is_end=False, is_timed=False), Evidence.SAW)
    assert [item.check("dc3", visible_version) for visible_version in (1, 2)] == [None, None]
