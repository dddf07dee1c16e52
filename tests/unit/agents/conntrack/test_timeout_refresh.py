"""Tests that an entry installed from another gateway keeps the timeout of its policy."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from rocinante.agents.conntrack.ctnetlink import Installer
from rocinante.agents.conntrack.entry import NO_STATE, UNLIMITED, Entry, Status, usual_at
from rocinante.agents.conntrack.timeout_refresh import Keeper
from rocinante.flows.extensions import Extra, pack_extras
from tests.support.conntrack_entries import entry

UDP, USUAL_S, POLICY_S = 17, 30, 600


class Kernel:
    """A fake `CtnetlinkClient` with a single entry."""

    def __init__(self, here: Entry) -> None:
        self.here, self.given_s = here, list[int]()
        self.changed = [here]

    def take_lasting(self) -> list[Entry]:
        changed, self.changed = self.changed, []
        return changed

    def look(self, entries: Sequence[Entry]) -> dict[int, Entry]:
        return dict.fromkeys(range(len(entries)), self.here)

    def prolong(self, entries: Sequence[tuple[Entry, int]]) -> None:
        self.given_s += [timeout_s for _, timeout_s in entries]


def kept() -> tuple[Kernel, Keeper]:
    """Returns a kernel with one entry, and a `TimeoutRefresher` that has checked it once."""
    usual_s = list(UNLIMITED)
    usual_s[usual_at(UDP, 0)] = usual_s[usual_at(UDP, Status.ASSURED)] = USUAL_S
    policy = pack_extras({Extra.TIMEOUT: POLICY_S.to_bytes(4)})
    kernel = Kernel(entry(protocol=UDP, tcp_state=NO_STATE, timeout_s=POLICY_S - 200)._replace(extras=policy))
    keeper = Keeper(cast(Installer, kernel), usual_s)
    keeper.go_on(0.0)
    return kernel, keeper


def test_a_packet_does_not_take_the_policys_time_out_away() -> None:
    kernel, keeper = kept()
    assert not kernel.given_s
    kernel.here = kernel.here._replace(timeout_s=USUAL_S - 4)  # a packet arrived four seconds ago
    for now_s in (11.0, 12.0):
        keeper.go_on(now_s)
    assert kernel.given_s == [POLICY_S - 4]


def test_an_entry_that_got_a_short_time_out_ends() -> None:
    """A short timeout means that the connection has ended on another gateway or has been idle for a long time."""
    kernel, keeper = kept()
    kernel.here = kernel.here._replace(timeout_s=USUAL_S)
    kernel.changed = [kernel.here]
    for passed_s in (0, 1, 11):
        kernel.here = kernel.here._replace(timeout_s=USUAL_S - passed_s)
        keeper.go_on(11.0 + passed_s)
    assert not kernel.given_s


def test_a_record_that_prolongs_the_entry_is_no_policy_of_this_kernel() -> None:
    """Packets have passed through another gateway, whose record has a later deadline."""
    kernel, keeper = kept()
    kernel.here = kernel.here._replace(timeout_s=POLICY_S)
    kernel.changed = [kernel.here]
    keeper.go_on(11.0)
    kernel.here = kernel.here._replace(timeout_s=USUAL_S)
    for now_s in (22.0, 23.0):
        keeper.go_on(now_s)
    assert kernel.given_s == [POLICY_S]
