"""Runs the system call fault scenarios (syscall_faults.py) and the hot copy and truncation scenarios (hot_copy.py). By
default, one of each kind is run.

    ROCINANTE_LIVES=all            runs all scenarios (several thousand), as `make syscall-faults` does
    ROCINANTE_LIVES="SYNC 12 EIO"  runs one scenario, by the name printed on failure
    ROCINANTE_TEST_SEED=7          selects a different sample
"""

import os
from collections.abc import Iterator
from random import Random

import pytest

from tests.faults.hot_copy import check_hot_copy, check_truncated_files
from tests.faults.syscall_faults import NodeSandbox, generate_scenarios, parse_scenario, sample_scenarios
from tests.support.seeds import SEED
from tests.support.tools import requires

SELECTION = os.environ.get("ROCINANTE_LIVES", "")
PARTS = 4 if SELECTION == "all" else 1
COPIES, TRUNCATIONS = (100, None) if SELECTION == "all" else (2, 4)
pytestmark = [pytest.mark.slow, requires("gcc", "/usr/include/dlfcn.h"), pytest.mark.timeout(0 if SELECTION else 1200)]


@pytest.fixture(scope="module")
def sandbox(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeSandbox]:
    sandbox = NodeSandbox(tmp_path_factory.mktemp("lives"))
    yield sandbox
    sandbox.close()


@pytest.mark.parametrize("part", range(PARTS))
def test_failed_syscall_loses_no_acknowledged_data(sandbox: NodeSandbox, part: int) -> None:
    if SELECTION == "all":
        scenarios = generate_scenarios(sandbox)[part::PARTS]
    else:
        scenarios = (
            [parse_scenario(SELECTION)] if SELECTION else sample_scenarios(generate_scenarios(sandbox), Random(SEED))
        )
    assert list(sandbox.run_scenarios(scenarios)) == []


def test_hot_copy_is_consistent_or_rejected(sandbox: NodeSandbox) -> None:
    random = Random(SEED)
    assert [violation for _ in range(COPIES) for violation in check_hot_copy(sandbox, random)] == []


def test_truncated_file_is_rejected_or_harmless(sandbox: NodeSandbox) -> None:
    assert list(check_truncated_files(sandbox, Random(SEED), TRUNCATIONS)) == []
