"""Coverage-guided fuzzing. `python -m tests.fuzz --seconds 60` runs each target for 60 seconds, two at a time.

The branches of compiled modules are invisible. They therefore run interpreted for the first half of the time, which
finds inputs for their paths, and compiled for the second half, which also repeats those inputs.

`python -m tests.fuzz TARGET…` runs only the named targets. `python -m tests.fuzz --repeat TARGET FILE` replays one
input. Failing inputs are saved in .fuzz/crashes, and the command that replays each is printed. The exit status is 1 if
a target failed."""

import argparse
import hashlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

import psutil

from tests.fuzz.search import CURRENT_INPUT, FAILING_INPUT
from tests.fuzz.targets import FuzzTarget
from tests.support import interpreted
from tests.support.seeds import SEED_VARIABLE, exploration_seed
from tests.support.tools import ROOT

CRASHES: Final = ROOT / ".fuzz" / "crashes"
JOBS: Final = 2
INPUT_SECONDS_MAX: Final = 60
"""An input that takes longer counts as a failure, because it indicates a hang or unbounded allocation."""
RSS_MIB_MAX: Final = 2048
_POLL_INTERVAL_S: Final = 0.1


def find_exceeded_limit(process_id: int, directory: Path) -> str:
    """Describes the limit that a running search has exceeded, or returns an empty string."""
    if psutil.Process(process_id).memory_info().rss > RSS_MIB_MAX << 20:
        return f"the process needed more than {RSS_MIB_MAX} MiB"
    current = directory / CURRENT_INPUT
    if current.exists() and time.time() - current.stat().st_mtime > INPUT_SECONDS_MAX:
        return f"an input took more than {INPUT_SECONDS_MAX} s"
    return ""


def run_search(arguments: list[str], variables: dict[str, str], directory: Path) -> tuple[bool, str]:
    """Runs `search.py` within the limits. Returns whether it passed, and its output."""
    (directory / CURRENT_INPUT).unlink(missing_ok=True)
    command = [sys.executable, "-m", "tests.fuzz.search", *arguments, str(directory)]
    environment = os.environ | variables | {"PYTHONHASHSEED": "0"}
    log, problem = directory / "log", ""
    with (
        log.open("w") as output,
        subprocess.Popen(command, cwd=ROOT, env=environment, stdout=output, stderr=output) as process,
    ):
        while process.poll() is None:
            if not problem and (problem := find_exceeded_limit(process.pid, directory)):
                process.send_signal(signal.SIGABRT)  # prints the stack
            time.sleep(_POLL_INTERVAL_S)
    return not process.returncode, log.read_text(errors="replace") + problem


def save_failing_input(name: str, directory: Path) -> Path | None:
    """Returns the saved file, or None if the search failed before its first input."""
    source = next(filter(Path.exists, (directory / FAILING_INPUT, directory / CURRENT_INPUT)), None)
    if source is None:
        return None
    (CRASHES / name).mkdir(parents=True, exist_ok=True)
    return source.copy(CRASHES / name / hashlib.sha256(source.read_bytes()).hexdigest()[:16])


def fuzz_target(seconds: float, seed: int, target: FuzzTarget) -> bool:
    """Fuzzes one target and prints the result. Returns False if it failed."""
    name = target.name
    arguments = [target.run_input.__module__, name, str(seed), str(seconds / 2)]
    with tempfile.TemporaryDirectory(prefix="rocinante-fuzz-") as directory:
        for mode, variables in (("interpreted", {interpreted.ENV_VAR: "1"}), ("compiled", {})):
            has_passed, output = run_search(arguments, variables, Path(directory))
            if has_passed:
                print(f"{name} ({mode}): {output.splitlines()[-1]}", flush=True)
                continue
            lines = [f"{name} ({mode}): failed", *output.splitlines()[-60:]]
            if path := save_failing_input(name, Path(directory)):
                replay = [*map("=".join, variables.items()), sys.executable, "-m tests.fuzz --repeat", name, str(path)]
                lines.append(f"replay with: {' '.join(replay)}")
            print("\n    ".join(lines), flush=True)
            return False
    return True


def main() -> int:
    if interpreted.ENV_VAR in os.environ:
        interpreted.import_from_source()
    from tests.fuzz.targets.all import TARGETS

    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("targets", nargs="*", choices=list(TARGETS), help="default: all")
    parser.add_argument("--seconds", type=int, default=60, help="fuzzing time per target (default: 60)")
    parser.add_argument("--repeat", nargs=2, metavar=("TARGET", "FILE"), help="replay one input file")
    options = parser.parse_args()
    if options.repeat:
        name, file = options.repeat
        TARGETS[name].run_input(Path(file).read_bytes())
        print(f"{name}: passed")
        return 0
    names = options.targets or list(TARGETS)
    seed = exploration_seed()
    print(f"seed: {SEED_VARIABLE}={seed}", flush=True)
    with ThreadPoolExecutor(JOBS) as pool:
        results = pool.map(partial(fuzz_target, options.seconds, seed), [TARGETS[name] for name in names])
        failed = [name for name, passed in zip(names, results, strict=True) if not passed]
    print(f"{len(names)} targets; failed: {', '.join(failed) or 'none'}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
