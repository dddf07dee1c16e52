"""Runs the system call fault scenarios (syscall_faults.py) and the hot copy and truncation scenarios (hot_copy.py). By
default, one of each kind is run.

    ROCINANTE_LIVES=all            runs all scenarios (several thousand), as `make faults` does
    ROCINANTE_LIVES="SYNC 12 EIO"  runs one scenario, by the name printed on failure
    ROCINANTE_TEST_SEED=7          selects a different sample
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from random import Random

import pytest

from tests.faults.hot_copy import copied, cut_files
from tests.faults.syscall_faults import Place, all_lives, named, one_of_each
from tests.support.seeds import SEED
from tests.support.tools import requires

CHOSEN = os.environ.get("ROCINANTE_LIVES", "")
PARTS = 4 if CHOSEN == "all" else 1
COPIES, CUTS = (100, None) if CHOSEN == "all" else (2, 4)
pytestmark = [
    requires("gcc", "/usr/include/dlfcn.h"),
    pytest.mark.timeout(0 if CHOSEN else 1200),  # on a busy host, most of the time is spent waiting for the disk
]


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Place]:
    place = Place(tmp_path_factory.mktemp("lives"))
    yield place
    place.close()


@pytest.mark.parametrize("part", range(PARTS))
def test_a_call_to_the_disk_that_fails_loses_nothing(place: Place, part: int) -> None:
    if CHOSEN == "all":
        lives = all_lives(place)[part::PARTS]
    else:
        lives = [named(CHOSEN)] if CHOSEN else one_of_each(all_lives(place), Random(SEED))
    assert list(place.failures(lives)) == []


def test_a_copy_of_a_running_node_is_whole_or_refused(place: Place) -> None:
    random = Random(SEED)
    assert [complaint for _ in range(COPIES) for complaint in copied(place, random)] == []


def test_a_file_that_has_lost_its_end_is_refused_or_harmless(place: Place) -> None:
    assert list(cut_files(place, Random(SEED), CUTS)) == []
