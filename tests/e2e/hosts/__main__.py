"""Command-line tool for managing test labs: `python -m tests.e2e.hosts --help`."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from pathlib import Path
from typing import Final

from tests.e2e.hosts import lab, packages
from tests.e2e.hosts.names import LabError
from tests.e2e.hosts.tree import tree

ROOT: Final = Path(__file__).resolve().parents[3]


def _up(arguments: argparse.Namespace) -> None:
    layout = json.loads(arguments.layout) if arguments.layout else lab.TWO_DATACENTERS
    began = time.monotonic()
    made = lab.Lab(arguments.lab, layout, arguments.data_disks)
    made.up()
    print(*made.machines.values(), sep="\n")
    print(f"{len(made.machines)} hosts in {time.monotonic() - began:.1f} s; ssh: {made.ssh} USER@HOST", file=sys.stderr)


def _down(arguments: argparse.Namespace) -> None:
    lab.remove(arguments.lab)


def _list(arguments: argparse.Namespace) -> None:
    for name in lab.labs():
        print(name, *lab.leftovers(name), sep="\n  ")


def _tree(arguments: argparse.Namespace) -> None:
    print(tree())


def _packages(arguments: argparse.Namespace) -> None:
    if arguments.previous:
        packages.make_previous()
    print(packages.make_newest(arguments.dist))


def _run(arguments: argparse.Namespace) -> None:
    machine = lab.find(arguments.lab).machine(arguments.host)
    leader = machine.leader()
    if leader is None:
        raise LabError(f"{arguments.host} is powered off")
    os.execvp("nsenter", ["nsenter", "--all", f"--target={leader}", "--", *arguments.command])


def _power(arguments: argparse.Namespace) -> None:
    machine = lab.find(arguments.lab).machine(arguments.host)
    if arguments.subcommand == "off":
        machine.stop()
    else:
        machine.start()
        machine.wait()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.hosts", description=lab.__doc__)
    verbs = parser.add_subparsers(dest="subcommand", required=True)
    verbs.add_parser("tree", help="build the hosts' base file system and print its path").set_defaults(do=_tree)
    verbs.add_parser("list", help="list existing labs and their resources").set_defaults(do=_list)
    made = verbs.add_parser("packages", help="build the packages that scenarios install and print their directory")
    made.add_argument("--dist", type=Path, default=ROOT / "dist", help="output directory of `make package`")
    made.add_argument("--previous", action="store_true", help="also build the previous release from the git history")
    made.set_defaults(do=_packages)
    up = verbs.add_parser("up", help="create a lab and wait until all hosts have booted")
    up.add_argument("--layout", metavar="JSON", help='{"dc1": ["host", ...], ...}; default: two datacenters of three hosts')
    up.add_argument("--data-disks", action="store_true", help="mount a new disk at /var/lib/rocinante/HOST")
    up.set_defaults(do=_up)
    down = verbs.add_parser("down", help="remove a lab or its leftover resources")
    down.set_defaults(do=_down)
    run = verbs.add_parser("run", help="run a command on a host as root")
    power = [verbs.add_parser("off", help="power off a host without a shutdown"), verbs.add_parser("on", help="power on a host")]
    for verb in (up, down, run, *power):
        verb.add_argument("lab")
    for verb in (run, *power):
        verb.add_argument("host")
    run.add_argument("command", nargs=argparse.REMAINDER)
    run.set_defaults(do=_run)
    for verb in power:
        verb.set_defaults(do=_power)
    arguments = parser.parse_args()
    try:
        if os.getuid():
            raise LabError("managing test hosts requires root")
        arguments.do(arguments)
    except LabError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
