"""Compares the simulated kernel with this host's kernel. Run it as root: `unshare --net python -m
tests.sim.conntrack.kernel`.

Runs the scripts in `scripts/`, then scripts generated from seeds. `--write` records the output of this host's kernel in
the script files. The exit status is 1 if the kernels differ."""

import argparse
import sys
import time
from collections.abc import Sequence
from difflib import unified_diff
from pathlib import Path
from typing import Final

from .generator import generate_script
from .real import RealKernel
from .runner import SimulatedKernel, run_script

SCRIPTS: Final = sorted((Path(__file__).parent / "scripts").iterdir())
_DIFFERENCES_MAX: Final = 3
_RUN_TIME_MAX_S: Final = 1.5
"""A script that takes this long is rerun, because the UDP timeout depends on whether two seconds have passed."""
_ATTEMPTS_MAX: Final = 5


def parse_steps(script: str) -> list[str]:
    """Returns the steps of a script, without the indented recorded output."""
    return [line for line in script.splitlines() if line and not line[0].isspace()]


def run_on_simulated_kernel(steps: Sequence[str]) -> str:
    """Runs the steps on the simulated kernel and returns the output."""
    return run_script(SimulatedKernel(), steps)


def run_on_real_kernel(kernel: RealKernel, steps: Sequence[str]) -> str:
    """Runs the steps on this host's kernel and returns the output."""
    for _ in range(_ATTEMPTS_MAX):
        started_at, sleep_s = (
            time.monotonic(),
            sum(int(step[5:]) for step in steps if step.startswith("wait ") and len(step) < 7),
        )
        output = run_script(kernel, [*steps, "flush"])
        if time.monotonic() - started_at < _RUN_TIME_MAX_S + sleep_s:
            break
    return output[: output.rindex("flush\n")]


def report_difference(name: str, expected: str, real: str) -> bool:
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
    args = parser.parse_args()
    kernel, mismatches = RealKernel(), 0
    for path in SCRIPTS:
        steps = parse_steps(path.read_text())
        kernel.reset_settings()
        real = run_on_real_kernel(kernel, steps)
        if args.write:
            path.write_text(real)
        mismatches += report_difference(path.name, run_on_simulated_kernel(steps), real) or report_difference(
            path.name, path.read_text(), real
        )
    for seed in range(1, args.seeds + 1):
        steps = generate_script(seed)
        kernel.reset_settings()
        mismatches += report_difference(
            f"seed {seed}", run_on_simulated_kernel(steps), run_on_real_kernel(kernel, steps)
        )
        if mismatches >= _DIFFERENCES_MAX:
            break
    kernel.close()
    print(f"{len(SCRIPTS)} recorded and {args.seeds} generated scripts: {mismatches or 'none'} differ")
    return 1 if mismatches else 0


if __name__ == "__main__":
    sys.exit(main())
