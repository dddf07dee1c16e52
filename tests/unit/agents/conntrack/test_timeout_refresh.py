"""Tests that an entry installed from another gateway keeps the timeout of its policy."""

from collections.abc import Sequence
from typing import cast

from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import UNKNOWN_TIMEOUTS, ConntrackEntry, ConntrackStatus, default_timeout_index
from rocinante.agents.conntrack.layout import NO_STATE
from rocinante.agents.conntrack.timeout_refresh import TimeoutRefresher
from rocinante.flows.extensions import ExtensionKind, pack_extensions
from tests.support.conntrack_entries import entry

UDP, DEFAULT_TIMEOUT_S, POLICY_TIMEOUT_S = 17, 30, 600


class SingleEntryKernel:
    """A fake `CtnetlinkClient` with a single entry."""

    def __init__(self, current: ConntrackEntry) -> None:
        self.current, self.set_timeouts_s = current, list[int]()
        self.changed = [current]

    def take_policy_timeout_entries(self) -> list[ConntrackEntry]:
        changed, self.changed = self.changed, []
        return changed

    def look_up(self, entries: Sequence[ConntrackEntry]) -> dict[int, ConntrackEntry]:
        return dict.fromkeys(range(len(entries)), self.current)

    def set_timeouts(self, entries: Sequence[tuple[ConntrackEntry, int]]) -> None:
        self.set_timeouts_s += [timeout_s for _, timeout_s in entries]


def make_refresher() -> tuple[SingleEntryKernel, TimeoutRefresher]:
    """Returns a kernel with one entry, and a `TimeoutRefresher` that has checked it once."""
    default_timeouts_s = list(UNKNOWN_TIMEOUTS)
    default_timeouts_s[default_timeout_index(UDP, 0)] = default_timeouts_s[
        default_timeout_index(UDP, ConntrackStatus.ASSURED)
    ] = DEFAULT_TIMEOUT_S
    policy = pack_extensions({ExtensionKind.TIMEOUT: POLICY_TIMEOUT_S.to_bytes(4)})
    kernel = SingleEntryKernel(
        entry(protocol=UDP, tcp_state=NO_STATE, timeout_s=POLICY_TIMEOUT_S - 200)._replace(extras=policy)
    )
    refresher = TimeoutRefresher(cast(CtnetlinkClient, kernel), default_timeouts_s)
    refresher.refresh_due_entries(0.0)
    return kernel, refresher


def test_custom_timeout_is_restored_after_packet_resets_it_to_default() -> None:
    kernel, refresher = make_refresher()
    assert not kernel.set_timeouts_s
    kernel.current = kernel.current._replace(timeout_s=DEFAULT_TIMEOUT_S - 4)  # a packet arrived four seconds ago
    for now_s in (11.0, 12.0):
        refresher.refresh_due_entries(now_s)
    assert kernel.set_timeouts_s == [POLICY_TIMEOUT_S - 4]


def test_shortened_timeout_is_not_refreshed() -> None:
    """A short timeout means that the connection has ended on another gateway or has been idle for a long time."""
    kernel, refresher = make_refresher()
    kernel.current = kernel.current._replace(timeout_s=DEFAULT_TIMEOUT_S)
    kernel.changed = [kernel.current]
    for elapsed_s in (0, 1, 11):
        kernel.current = kernel.current._replace(timeout_s=DEFAULT_TIMEOUT_S - elapsed_s)
        refresher.refresh_due_entries(11.0 + elapsed_s)
    assert not kernel.set_timeouts_s


def test_timeout_extended_by_other_gateway_is_still_restored_after_packet() -> None:
    """Packets have passed through another gateway, whose record has a later deadline."""
    kernel, refresher = make_refresher()
    kernel.current = kernel.current._replace(timeout_s=POLICY_TIMEOUT_S)
    kernel.changed = [kernel.current]
    refresher.refresh_due_entries(11.0)
    kernel.current = kernel.current._replace(timeout_s=DEFAULT_TIMEOUT_S)
    for now_s in (22.0, 23.0):
        refresher.refresh_due_entries(now_s)
    assert kernel.set_timeouts_s == [POLICY_TIMEOUT_S]
