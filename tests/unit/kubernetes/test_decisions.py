"""Tests of the pod supervisor's decisions about its data, with fakes for the other nodes and Kubernetes: when an empty
node may bootstrap a cluster, and whether the data of a failed disk is reused."""

from __future__ import annotations

import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rocinante.errors import EXIT_STORAGE
from rocinante.kubernetes import Pod, bounds
from rocinante.kubernetes.membership import Standing


class Others:
    """A fake of both the pod's `PodMembership` and its `StatefulSetClient`."""

    standing = Standing.VOTER

    def __init__(self, *, serve: bool = True, begun: bool = True, looks: int = 0) -> None:
        """Creates the fake. `leaderless_polls` is the number of polls that report no leader."""
        self._serve = serve
        self._begun = begun
        self.looks = looks

    def others_serve(self) -> bool:
        return self._serve

    def has_begun(self) -> bool:
        return self._begun

    def has_leader(self) -> bool:
        self.looks -= 1
        return self.looks < 0

    def look(self, own: Any) -> None: ...

    def close(self) -> None: ...


@pytest.fixture(autouse=True)
def _signals_as_before() -> Iterator[None]:
    numbers = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGCHLD)
    before = {number: signal.getsignal(number) for number in numbers}
    yield
    signal.set_wakeup_fd(-1)
    for number, handler in before.items():
        signal.signal(number, handler)


def pod_of(others: Any, command: str, data: Path, *, is_founder: bool = True) -> Pod:
    return Pod(
        [sys.executable, "-S", "-c", command],
        others,
        others,
        is_founder=is_founder,
        data=lambda: data if data.exists() else None,
        status=lambda: None,
        renew=lambda: None,
    )


@pytest.mark.parametrize(
    ("is_founder", "begun", "has_data", "joins"),
    [(True, False, False, False), (True, True, False, True), (False, False, False, True), (True, False, True, True)],
    ids=["new cluster", "lost volume", "additional pod", "with data"],
)
def test_only_the_first_pods_of_a_new_cluster_begin_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_founder: bool, begun: bool, has_data: bool, joins: bool
) -> None:
    """`--join` has no effect on a node that has data."""
    monkeypatch.setattr(bounds, "LOOK_S", 0.01)
    others = Others(begun=begun, looks=3)
    pod = pod_of(
        others,
        "import sys; raise SystemExit('--join' in sys.argv)",
        tmp_path if has_data else tmp_path / "nothing",
        is_founder=is_founder,
    )
    assert pod.run() == joins
    assert others.looks == (3 if has_data or not joins else -1), "only an empty joining node waits for a leader"


@pytest.mark.parametrize("serve", [True, False])
def test_its_data_is_put_aside_only_where_the_others_serve_without_it(tmp_path: Path, serve: bool) -> None:
    data = tmp_path / "app-0"
    for name in (data.name, "app-0.failed"):  # left over from an earlier disk failure
        (tmp_path / name).mkdir()
        (tmp_path / name / "log").write_text(name)
    pod = pod_of(Others(serve=serve), f"raise SystemExit({EXIT_STORAGE})", data)
    assert pod.run() == EXIT_STORAGE
    assert data.exists() is not serve
    assert (tmp_path / "app-0.failed" / "log").read_text() == ("app-0" if serve else "app-0.failed")
