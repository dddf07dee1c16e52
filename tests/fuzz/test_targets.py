"""Runs every fuzz target with its seeds, its regression corpus, and mutations of both."""

import logging
from collections.abc import Iterator

import pytest
from hypothesis import given, settings

from tests.fuzz.runs import fuzz_settings
from tests.fuzz.strategies import hostile_bytes
from tests.fuzz.targets import CORPUS, FuzzTarget, list_corpus_files
from tests.fuzz.targets.all import TARGETS


@pytest.fixture(autouse=True)
def _disable_logging() -> Iterator[None]:
    """Suppresses the thousands of log messages that invalid input causes."""
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize("target", TARGETS.values(), ids=TARGETS)
def test_target_handles_seeds_and_corpus(target: FuzzTarget) -> None:
    seeds = target.seeds()
    assert seeds
    assert max(map(len, seeds)) <= target.bytes_max, "the mutations would truncate this seed"
    for data in (*seeds, *(path.read_bytes() for path in list_corpus_files(target))):
        target.run_input(data)


@pytest.mark.slow
@pytest.mark.parametrize("target", TARGETS.values(), ids=TARGETS)
def test_target_handles_mutated_and_random_input(target: FuzzTarget) -> None:
    seeds = [*target.seeds(), *(path.read_bytes() for path in list_corpus_files(target))]

    @settings(fuzz_settings(target.examples))
    @given(data=hostile_bytes(seeds, bytes_max=target.bytes_max))
    def run(data: bytes) -> None:
        target.run_input(data)

    run()


def test_every_corpus_directory_has_target() -> None:
    assert {path.name for path in CORPUS.iterdir() if path.is_dir()} <= set(TARGETS)


def test_fuzzer_detects_planted_bug() -> None:
    """Verifies the harness: the mutation test must find a bug that is hidden behind a three-byte prefix."""

    def buggy_decoder(data: bytes) -> None:
        if data[:3] == b"RFB" and b"\xff" in data:
            raise IndexError

    target = FuzzTarget("example", buggy_decoder, lambda: [b"RFB1 and more"])
    with pytest.raises(IndexError):
        test_target_handles_mutated_and_random_input(target)
