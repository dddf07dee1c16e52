"""Tests that the HAProxy model sends the same messages and stores the same entries as the installed HAProxy."""

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.integration.agents.haproxy.processes import create_backend_servers
from tests.support.tools import requires

from .scripts import SCRIPTS, SERVERS, ScriptedPeer, run_script
from .scripts_model import ModelHaproxy
from .scripts_real import RealHaproxy, detect_version

ScriptFunction = Callable[[ScriptedPeer], None]


@pytest.fixture(scope="module")
def real_transcripts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[ScriptFunction, Future[list[str]]]]:
    """Runs every script against a real HAProxy and yields the transcripts. They run concurrently, because each takes a
    second."""
    directory = tmp_path_factory.mktemp("haproxys")
    backends, ports = create_backend_servers(directory, len(SERVERS))
    backends.start()

    def run_on_real_haproxy(steps: ScriptFunction) -> list[str]:
        work_directory: Path = directory / steps.__name__
        work_directory.mkdir()
        haproxy = RealHaproxy(work_directory, ports)
        try:
            return run_script(haproxy, steps)
        finally:
            haproxy.stop()

    with ThreadPoolExecutor(len(SCRIPTS)) as pool:
        yield {steps: pool.submit(run_on_real_haproxy, steps) for steps in SCRIPTS}
    backends.stop()


@requires("haproxy")
@pytest.mark.parametrize("steps", SCRIPTS, ids=lambda steps: steps.__name__)
def test_model_matches_installed_haproxy(
    real_transcripts: dict[ScriptFunction, Future[list[str]]], steps: ScriptFunction
) -> None:
    assert run_script(ModelHaproxy(detect_version()), steps) == real_transcripts[steps].result()
