"""Compares the CPU time of short commands with that of the previous release and of `etcdctl get`.

Each command is a new process that queries three nodes. The sides take turns, with the same interpreter."""

import compileall
import resource
import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final

from rocinante.net.secret import create_secret
from tests.benchmarks.command_line import add_baseline_option, create_parser, write_json
from tests.integration.node.helpers import install_secret
from tests.support.cluster import Cluster
from tests.support.tools import ROOT

COMMANDS: Final = ("kv get greeting", "status")
ROCINANTE: Final = (sys.executable, "-m", "rocinante")


def measure_cpu_ms(command: list[str], directory: Path) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, cwd=directory, capture_output=True, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def measure_cluster(baseline: Path, rounds: int, *, has_secret: bool) -> dict[str, float]:
    """Returns the median CPU time of each command. With a secret, the command reads it and the YAML, as on a node."""
    with TemporaryDirectory() as directory, Cluster(Path(directory)) as cluster:
        if has_secret:
            install_secret(cluster, create_secret())
        cluster.start()
        cluster.wait_leader()
        options = ["--config", str(cluster.config)] if has_secret else ["--cluster", cluster.endpoint(1)]
        subprocess.run([*ROCINANTE, *options, "kv", "put", "greeting", "hello"], capture_output=True, check=True)
        sides = {
            f"{command}{suffix}": ([*ROCINANTE, *options, *command.split()], tree)
            for command in COMMANDS
            for suffix, tree in (("", ROOT), (", baseline", baseline))
        }
        if not has_secret:
            sides["etcdctl get"] = ["etcdctl", "--endpoints", cluster.endpoint(1), "get", "greeting"], ROOT
        samples = [{name: measure_cpu_ms(*side) for name, side in sides.items()} for _ in range(rounds)]
    return {name: median(sample[name] for sample in samples) for name in sides}


def main() -> None:
    parser = create_parser(__doc__, rounds=30)
    add_baseline_option(parser, is_default=True)
    options = parser.parse_args()
    compileall.compile_dir(ROOT / "rocinante", quiet=1)
    results = {
        title: measure_cluster(options.baseline, options.rounds, has_secret=has_secret)
        for title, has_secret in (("plaintext", False), ("secret and YAML", True))
    }
    if write_json(options, results):
        return
    for title, medians in results.items():
        for name, cpu_ms in medians.items():
            baseline_ms = medians.get(f"{name}, baseline")
            print(f"{title:16}{name:26}{cpu_ms:5.0f} ms" + (f"  {cpu_ms / baseline_ms:.2f} ×" if baseline_ms else ""))


if __name__ == "__main__":
    main()
