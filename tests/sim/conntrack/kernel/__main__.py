"""Compares the simulated kernel with this host's kernel. Run it as root: `unshare --net python -m
tests.sim.conntrack.kernel`.

Runs the scripts in `scripts/`, then scripts generated from seeds. `--write` records the output of this host's kernel in
the script files. The exit status is 1 if the kernels differ."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from difflib import unified_diff
from pathlib import Path
from typing import Final

from .generator import drawn
from .real import RealKernel
from .runner import SimulatedKernel, play

SCRIPTS: Final = sorted((Path(__file__).parent / "scripts").iterdir())
_DIFFERENCES_MAX: Final = 3
_QUICK_S: Final = 1.5
"""A script that takes this long is rerun, because the UDP timeout depends on whether two seconds have passed."""
_TRIES: Final = 5


def steps_of(script: str) -> list[str]:
    """Returns the steps of a script, without the indented recorded output."""
    return [line for line in script.splitlines() if line and not line[0].isspace()]


def simulated(steps: Sequence[str]) -> str:
    """Runs the steps on the simulated kernel and returns the output."""
    return play(SimulatedKernel(), steps)


def really(kernel: RealKernel, steps: Sequence[str]) -> str:
    """Runs the steps on this host's kernel and returns the output."""
    for _ in range(_TRIES):
        began, waits = (
            time.monotonic(),
            sum(int(step[5:]) for step in steps if step.startswith("wait ") and len(step) < 7),
        )
        outcome = play(kernel, [*steps, "flush"])
        if time.monotonic() - began < _QUICK_S + waits:
            break
    return outcome[: outcome.rindex("flush\n")]


def differs(name: str, expected: str, real: str) -> bool:
    """Prints a diff and returns True if the real kernel's output differs from the expected output."""
    if expected == real:
        return False
    print(f"{name}: the output of this host's kernel differs")
    print("".join(unified_diff(expected.splitlines(True), real.splitlines(True), "expected", "real", n=30)))
    return True


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.conntrack.kernel", description=__doc__)
    parser.add_argument("--seeds", type=int, default=30, metavar="N", help="number of generated scripts (default 30)")
    parser.add_argument("--write", action="store_true", help="record the output of this host's kernel in the scripts")
    chosen = parser.parse_args()
    kernel, wrong = RealKernel(), 0
    for path in SCRIPTS:
        steps = steps_of(path.read_text())
        kernel.begin()
        real = really(kernel, steps)
        if chosen.write:
            path.write_text(real)
        wrong += differs(path.name, simulated(steps), real) or differs(path.name, path.read_text(), real)
    for seed in range(1, chosen.seeds + 1):
        steps = drawn(seed)
        kernel.begin()
        wrong += differs(f"seed {seed}", simulated(steps), really(kernel, steps))
        if wrong >= _DIFFERENCES_MAX:
            break
    kernel.close()
    print(f"{len(SCRIPTS)} recorded and {chosen.seeds} generated scripts: {wrong or 'none'} differ")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
