"""Tests the coverage-guided search on decoders with planted bugs. It imports them from this file."""

import os
import signal
import threading
from pathlib import Path
from typing import Final

import pytest

from tests.fuzz import __main__ as fuzz
from tests.fuzz.targets import FuzzTarget

pytestmark = pytest.mark.slow
SEED_INPUT: Final = bytes(8)
SECONDS: Final = 120
"""Every search ends much earlier, when it finds the bug."""


def decode_nested(data: bytes) -> None:
    """Fails for a long input. One input's mutations cannot grow the seed that far, so the corpus must grow first."""
    if len(data) < 20:
        return
    if len(data) < 40:
        return
    if len(data) < 70:
        return
    if len(data) < 100:
        return
    if len(data) < 150:
        return
    if len(data) >= 200:
        raise IndexError("planted")


def decode_with_crash(data: bytes) -> None:
    if b"\xff" in data:
        os.kill(os.getpid(), signal.SIGKILL)


def decode_with_hang(data: bytes) -> None:
    if b"\xff" in data:
        threading.Event().wait()


def decode_with_allocation(data: bytes) -> None:
    if b"\xff" in data:
        _memory = b"x" * (300 << 20)
        threading.Event().wait()


TARGETS: Final = [
    FuzzTarget(decode.__name__, decode, lambda: [SEED_INPUT])
    for decode in (decode_nested, decode_with_crash, decode_with_hang, decode_with_allocation)
]
NESTED, CRASH, HANG, ALLOCATION = TARGETS


def find_failing_input(target: FuzzTarget, seed: int, crashes: Path) -> bytes:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fuzz, "CRASHES", crashes)
        assert not fuzz.fuzz_target(SECONDS, seed, target)
    (path,) = (crashes / target.name).iterdir()
    return path.read_bytes()


def test_search_follows_coverage_to_nested_bug(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    data = find_failing_input(NESTED, 1, tmp_path)
    with pytest.raises(IndexError):
        decode_nested(data)
    output = capsys.readouterr().out
    assert "IndexError: planted" in output
    assert f"--repeat decode_nested {tmp_path}" in output


def test_seed_determines_input_that_crashes_process(tmp_path: Path) -> None:
    first, again, other = (find_failing_input(CRASH, seed, tmp_path / str(i)) for i, seed in enumerate((1, 1, 2)))
    assert b"\xff" in first
    assert first == again
    assert first != other


@pytest.mark.parametrize(
    ("target", "limit", "value", "message"),
    [(HANG, "INPUT_SECONDS_MAX", 3, "more than 3 s"), (ALLOCATION, "RSS_MIB_MAX", 250, "more than 250 MiB")],
    ids=["hang", "allocation"],
)
def test_search_saves_input_that_exceeds_limit(
    target: FuzzTarget,
    limit: str,
    value: int,
    message: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(fuzz, limit, value)
    assert b"\xff" in find_failing_input(target, 1, tmp_path)
    assert message in capsys.readouterr().out
