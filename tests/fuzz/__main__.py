"""Coverage-guided fuzzing. `python -m tests.fuzz --seconds 60` runs each target for 60 seconds, two at a time.

atheris sees no branches in compiled modules. They therefore run interpreted for the first half of the time, which
finds inputs for their paths, and compiled for the second half, which starts from those inputs.

`python -m tests.fuzz TARGET…` runs only the named targets. `python -m tests.fuzz --repeat TARGET FILE` replays one
input without atheris. The corpus is saved in .fuzz/corpus and is the starting point of the next run. Failing inputs are
saved in .fuzz/crashes, and the command that replays each is printed. The exit status is 1 if a target failed, and 3 if
atheris is unavailable."""

import argparse
import importlib.util
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from tests.fuzz.targets import FuzzTarget, list_corpus_files
from tests.support import interpreted
from tests.support.seeds import SEED_VARIABLE, exploration_seed
from tests.support.tools import ROOT

WORK_DIRECTORY: Final = ROOT / ".fuzz"
JOBS: Final = 2
INPUT_SECONDS_MAX: Final = 60
"""An input that takes longer counts as a failure, because it indicates a hang or unbounded allocation."""
RSS_MIB_MAX: Final = 2048


def fuzz_target(seconds: int, seed: int, target: FuzzTarget) -> bool:
    """Fuzzes one target and prints the result. Returns False if it failed."""
    name = target.name
    corpus, seeds, crashes = (WORK_DIRECTORY / kind / name for kind in ("corpus", "seeds", "crashes"))
    for directory in (corpus, seeds, crashes):
        directory.mkdir(parents=True, exist_ok=True)
    for number, data in enumerate([*target.seeds(), *(path.read_bytes() for path in list_corpus_files(target))]):
        (seeds / f"{number:03}").write_bytes(data)
    command = [
        sys.executable,
        "-m",
        "tests.fuzz.coverage_run",
        target.run_input.__module__,
        name,
        f"-max_total_time={max(seconds // 2, 1)}",
        f"-max_len={target.bytes_max}",
        f"-timeout={INPUT_SECONDS_MAX}",
        f"-rss_limit_mb={RSS_MIB_MAX}",
        f"-artifact_prefix={crashes}/",
        "-verbosity=1",
        f"-seed={seed}",
        str(corpus),
        str(seeds),
    ]
    before = set(crashes.iterdir())
    for mode, variables in (("interpreted", {interpreted.ENV_VAR: "1"}), ("compiled", {})):
        result = subprocess.run(
            command, cwd=ROOT, env=os.environ | variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False
        )
        lines = [line for line in result.stdout.decode(errors="replace").splitlines() if not line.startswith("INFO: ")]
        summary = next((line for line in reversed(lines) if " cov: " in line), "no inputs were run")
        print(f"{name} ({mode}): {summary}", flush=True)
        if result.returncode:
            print(*lines[-40:], sep="\n    ")
            break
    for path in set(crashes.iterdir()) - before:
        replay = [*map("=".join, variables.items()), sys.executable, "-m tests.fuzz --repeat", name]
        print("    replay with:", *replay, path.relative_to(ROOT))
    return not result.returncode


def main() -> int:
    if interpreted.ENV_VAR in os.environ:
        interpreted.import_from_source()
    from tests.fuzz.targets.all import TARGETS

    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("targets", nargs="*", help=f"default: all of {', '.join(TARGETS)}")
    parser.add_argument("--seconds", type=int, default=60, help="fuzzing time per target (default: 60)")
    parser.add_argument("--repeat", nargs=2, metavar=("TARGET", "FILE"), help="replay one input file")
    options = parser.parse_args()
    if options.repeat:
        name, file = options.repeat
        TARGETS[name].run_input(Path(file).read_bytes())
        print(f"{name}: passed")
        return 0
    if importlib.util.find_spec("atheris") is None:
        print("atheris is not installed (wheels exist for CPython 3.11 to 3.13 on Linux x86_64)", file=sys.stderr)
        return 3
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
