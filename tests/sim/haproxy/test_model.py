"""Tests that the HAProxy model sends the same messages and stores the same entries as the installed HAProxy."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.integration.agents.haproxy.processes import servers
from tests.support.tools import requires

from .scripts import QUICK, SERVERS, Script, told
from .scripts_model import ModelSubject
from .scripts_real import RealSubject, version

Steps = Callable[[Script], None]


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[Steps, Future[list[str]]]]:
    """Runs every script against a real HAProxy and yields the transcripts. They run concurrently, because each takes a
    second."""
    directory = tmp_path_factory.mktemp("haproxys")
    behind, ports = servers(directory, len(SERVERS))
    behind.start()

    def tell(steps: Steps) -> list[str]:
        place: Path = directory / steps.__name__
        place.mkdir()
        subject = RealSubject(place, ports)
        try:
            return told(subject, steps)
        finally:
            subject.stop()

    with ThreadPoolExecutor(len(QUICK)) as pool:
        yield {steps: pool.submit(tell, steps) for steps in QUICK}
    behind.stop()


@requires("haproxy")
@pytest.mark.parametrize("steps", QUICK, ids=lambda steps: steps.__name__)
def test_the_model_does_what_haproxy_does(real: dict[Steps, Future[list[str]]], steps: Steps) -> None:
    assert told(ModelSubject(version()), steps) == real[steps].result()
