"""Compares the results and lifetimes of one seeded sequence of flow operations (`flow_scenario.py`) between releases.
Each release runs it with its own client and a real node with the default settings."""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

from rocinante import __version__
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION, OLDEST_SERVED_VERSION
from tests.compatibility.released import PREVIOUS_RELEASE, extract_release
from tests.support.cluster import Cluster
from tests.support.node_versions import select_version
from tests.support.tools import ROOT

pytestmark = pytest.mark.slow

SEED: Final = os.environ.get("ROCINANTE_TEST_SEED", "1")
FLOWS: Final = 100
TIME_TOLERANCE_MS: Final = 100

Step = dict[str, Any]
Trace = list[list[Step]]
"""The steps of each flow."""
TraceRecorder = Callable[[str | None], Trace]


class Difference(NamedTuple):
    """The first step of a flow in which two releases differ. Later steps start from different records."""

    names: set[str]
    old: Step
    new: Step
    earlier: list[Step]

    def __str__(self) -> str:
        calls = [
            f"{step['method']} {step['options']}: {step['record'] and step['record']['tcp_state']}, "
            f"deadline {step.get('deadline_ms')}"
            for step in (*self.earlier, self.new)
        ]
        changes = [f"{name} was {self.old.get(name)}, and is {self.new.get(name)}" for name in sorted(self.names)]
        return "\n".join(calls + changes)


def is_intended(_difference: Difference) -> bool:
    """Returns whether the upgrade notes announce this difference from the previous release. They announce none."""
    return False


@pytest.fixture(scope="module")
def record_trace(tmp_path_factory: pytest.TempPathFactory) -> TraceRecorder:
    """Returns a function that runs the scenario with a release, or with the current code for None."""

    def run_scenario(release: str | None) -> Trace:
        tree = extract_release(release) if release else None
        with Cluster(tmp_path_factory.mktemp("node"), nodes=1) as cluster:
            select_version(cluster, 1, tree)
            cluster.start()
            cluster.wait_cluster_version(OLDEST_SERVED_VERSION.number if release else LATEST_CLUSTER_VERSION.number)
            output = subprocess.check_output(
                [sys.executable, Path(__file__).with_name("flow_scenario.py"), cluster.endpoint(1), SEED, str(FLOWS)],
                env={**os.environ, "PYTHONPATH": str(tree or ROOT), "PYTHONSAFEPATH": "1"},
                text=True,
            )
        version, *flows = output.splitlines()
        assert version.startswith(release or __version__)
        assert len(flows) == FLOWS
        return [json.loads(line) for line in flows]

    return run_scenario


def are_equivalent(name: str, old: object, new: object) -> bool:
    if name.endswith("_ms") and isinstance(old, list) and isinstance(new, list):
        return bool(max(old[0], new[0]) <= min(old[1], new[1]) + TIME_TOLERANCE_MS)
    if isinstance(old, dict) and isinstance(new, dict):  # a release may add fields
        return all(key in new and are_equivalent("", value, new[key]) for key, value in old.items())
    if isinstance(old, list) and isinstance(new, list):
        return len(old) == len(new) and all(are_equivalent("", *pair) for pair in zip(old, new, strict=True))
    return old == new


def find_differences(old_trace: Trace, new_trace: Trace) -> Iterator[Difference]:
    for old_steps, new_steps in zip(old_trace, new_trace, strict=True):
        for position, (old, new) in enumerate(zip(old_steps, new_steps, strict=True)):
            if names := {name for name in old | new if not are_equivalent(name, old.get(name), new.get(name))}:
                yield Difference(names, old, new, new_steps[:position])
                break


def test_flow_operations_behave_as_in_previous_release(record_trace: TraceRecorder) -> None:
    trace = record_trace(None)
    succeeded = {step["method"] for steps in trace for step in steps if "error" not in step["result"]}
    assert succeeded == {"put", "update", "renew", "delete", "delete_where", "cut"}
    unintended = [each for each in find_differences(record_trace(PREVIOUS_RELEASE), trace) if not is_intended(each)]
    assert not unintended, f"seed {SEED}: {len(unintended)} flows differ, such as\n{unintended[0]}"
