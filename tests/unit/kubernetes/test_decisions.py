"""Tests of the pod supervisor's decisions about its data, with fakes for the other nodes and Kubernetes: when an empty
node may bootstrap a cluster, and whether the data of a failed disk is reused."""

import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rocinante.errors import EXIT_STORAGE
from rocinante.kubernetes import PodSupervisor, constants
from rocinante.kubernetes.membership import MembershipState


class FakeCluster:
    """A fake of both the pod's `PodMembership` and its `StatefulSetClient`."""

    state = MembershipState.VOTER

    def __init__(self, *, has_quorum: bool = True, bootstrapped: bool = True, leaderless_polls: int = 0) -> None:
        """Creates the fake. `leaderless_polls` is the number of polls that report no leader."""
        self._has_quorum = has_quorum
        self._bootstrapped = bootstrapped
        self.leaderless_polls = leaderless_polls

    def peers_have_quorum(self) -> bool:
        return self._has_quorum

    def is_bootstrapped(self) -> bool:
        return self._bootstrapped

    def has_leader(self) -> bool:
        self.leaderless_polls -= 1
        return self.leaderless_polls < 0

    def reconcile(self, node_status: Any) -> None: ...

    def close(self) -> None: ...


@pytest.fixture(autouse=True)
def _restore_signal_handlers() -> Iterator[None]:
    numbers = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGCHLD)
    before = {number: signal.getsignal(number) for number in numbers}
    yield
    signal.set_wakeup_fd(-1)
    for number, handler in before.items():
        signal.signal(number, handler)


def make_supervisor(cluster: Any, command: str, data: Path, *, is_founder: bool = True) -> PodSupervisor:
    return PodSupervisor(
        [sys.executable, "-S", "-c", command],
        cluster,
        cluster,
        is_founder=is_founder,
        find_data_dir=lambda: data if data.exists() else None,
        fetch_status=lambda: None,
        refresh_config=lambda: None,
    )


@pytest.mark.parametrize(
    ("is_founder", "bootstrapped", "has_data", "joins"),
    [(True, False, False, False), (True, True, False, True), (False, False, False, True), (True, False, True, True)],
    ids=["new cluster", "lost volume", "additional pod", "with data"],
)
def test_only_initial_pods_bootstrap_new_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_founder: bool, bootstrapped: bool, has_data: bool, joins: bool
) -> None:
    """`--join` has no effect on a node that has data."""
    monkeypatch.setattr(constants, "POLL_INTERVAL_S", 0.01)
    cluster = FakeCluster(bootstrapped=bootstrapped, leaderless_polls=3)
    pod = make_supervisor(
        cluster,
        "import sys; raise SystemExit('--join' in sys.argv)",
        tmp_path if has_data else tmp_path / "nothing",
        is_founder=is_founder,
    )
    assert pod.run() == joins
    assert cluster.leaderless_polls == (3 if has_data or not joins else -1), (
        "only an empty joining node waits for a leader"
    )


@pytest.mark.parametrize("has_quorum", [True, False])
def test_data_directory_is_quarantined_after_disk_error_only_with_quorum(tmp_path: Path, has_quorum: bool) -> None:
    data = tmp_path / "app-0"
    for name in (data.name, "app-0.failed"):  # left over from an earlier disk failure
        (tmp_path / name).mkdir()
        (tmp_path / name / "log").write_text(name)
    pod = make_supervisor(FakeCluster(has_quorum=has_quorum), f"raise SystemExit({EXIT_STORAGE})", data)
    assert pod.run() == EXIT_STORAGE
    assert data.exists() is not has_quorum
    assert (tmp_path / "app-0.failed" / "log").read_text() == ("app-0" if has_quorum else "app-0.failed")
