"""Runs 100 generated scenarios against a real etcd and a Rocinante cluster. `make etcd-alike` runs more."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

import pytest

from tests.differential.etcd.__main__ import run
from tests.differential.etcd.generator import draw
from tests.differential.etcd.servers import Servers
from tests.differential.etcd.shrinking import shrink
from tests.sim.runner import campaign
from tests.support.tools import requires

pytestmark = requires("etcd")
LIVES = 100


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    with Servers(tmp_path_factory.mktemp("alike")) as made:
        yield made


def test_the_answers_are_alike(servers: Servers) -> None:
    found = campaign(partial(run, servers), range(LIVES), failures_max=1)
    assert not found.failures, "\n\n".join(found.failures.values())


def test_a_difference_is_found_and_made_short(servers: Servers, monkeypatch: pytest.MonkeyPatch) -> None:
    """Empties the list of known differences, so that a seed with a harmless difference fails and can be minimized."""
    monkeypatch.setattr("tests.differential.etcd.differences.DIFFERENCES", ())
    life = draw(next(seed for seed in range(LIVES) if servers.play(draw(seed)) is not None))
    assert 1 <= len(shrink(life, lambda shorter: servers.play(shorter) is not None)) <= 4


def test_they_are_alike_without_a_leader_and_at_the_end(servers: Servers) -> None:
    """Must run last, because it stops both servers."""
    assert servers.without_a_leader(at_once=True) == {}
