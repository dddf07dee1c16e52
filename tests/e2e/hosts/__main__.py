"""Command-line tool for managing test labs: `python -m tests.e2e.hosts --help`."""

import argparse
import json
import os
import sys
import time
from pathlib import Path
from typing import Final

from tests.e2e.hosts import lab, packages
from tests.e2e.hosts.names import LabError
from tests.e2e.hosts.tree import ensure_tree

ROOT: Final = Path(__file__).resolve().parents[3]


def _create_lab(arguments: argparse.Namespace) -> None:
    layout = json.loads(arguments.layout) if arguments.layout else lab.TWO_DATACENTERS
    start = time.monotonic()
    new_lab = lab.Lab(arguments.lab, layout, arguments.data_disks)
    new_lab.up()
    print(*new_lab.machines.values(), sep="\n")
    print(
        f"{len(new_lab.machines)} hosts in {time.monotonic() - start:.1f} s; ssh: {new_lab.ssh} USER@HOST",
        file=sys.stderr,
    )


def _remove_lab(arguments: argparse.Namespace) -> None:
    lab.remove(arguments.lab)


def _list_labs(arguments: argparse.Namespace) -> None:
    for name in lab.list_labs():
        print(name, *lab.list_resources(name), sep="\n  ")


def _build_tree(arguments: argparse.Namespace) -> None:
    print(ensure_tree())


def _build_packages(arguments: argparse.Namespace) -> None:
    if arguments.previous:
        packages.build_previous()
    print(packages.build_from_newest(arguments.dist))
    if arguments.bad:
        packages.build_later("bad")
    if arguments.next:
        packages.build_later("next")
    if arguments.raised:
        packages.build_later("raised")


def _run_on_host(arguments: argparse.Namespace) -> None:
    machine = lab.find(arguments.lab).machine(arguments.host)
    init_pid = machine.init_pid()
    if init_pid is None:
        raise LabError(f"{arguments.host} is powered off")
    os.execvp("nsenter", ["nsenter", "--all", f"--target={init_pid}", "--", *arguments.command])


def _set_power(arguments: argparse.Namespace) -> None:
    running_lab = lab.find(arguments.lab)
    machine = running_lab.machine(arguments.host)
    if arguments.subcommand == "off":
        running_lab.disconnect()
        machine.stop()
    elif arguments.subcommand == "reboot":
        running_lab.reboot(arguments.host)
    else:
        machine.start()
        machine.wait_for_boot()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.hosts", description=lab.__doc__)
    subparsers = parser.add_subparsers(dest="subcommand", required=True)
    subparsers.add_parser("tree", help="build the hosts' base file system and print its path").set_defaults(
        do=_build_tree
    )
    subparsers.add_parser("list", help="list existing labs and their resources").set_defaults(do=_list_labs)
    packages_parser = subparsers.add_parser(
        "packages", help="build the packages that scenarios install and print their directory"
    )
    packages_parser.add_argument("--dist", type=Path, default=ROOT / "dist", help="output directory of `make package`")
    packages_parser.add_argument(
        "--previous", action="store_true", help="also build the previous release from the git history"
    )
    packages_parser.add_argument("--bad", action="store_true", help="also build a package whose node cannot start")
    packages_parser.add_argument("--next", action="store_true", help="also build a package with a higher version")
    packages_parser.add_argument("--raised", action="store_true", help="also build one with a newer cluster version")
    packages_parser.set_defaults(do=_build_packages)
    collection_parser = subparsers.add_parser("previous-collection", help="extract the previous release's ansible/")
    collection_parser.add_argument("directory", type=Path)
    collection_parser.set_defaults(do=lambda arguments: packages.extract_collection(arguments.directory))
    up_parser = subparsers.add_parser("up", help="create a lab and wait until all hosts have booted")
    up_parser.add_argument(
        "--layout", metavar="JSON", help='{"dc1": ["host", ...], ...}; default: two datacenters of three hosts'
    )
    up_parser.add_argument("--data-disks", action="store_true", help="mount a new disk at /var/lib/rocinante/HOST")
    up_parser.set_defaults(do=_create_lab)
    down_parser = subparsers.add_parser("down", help="remove a lab or its leftover resources")
    down_parser.set_defaults(do=_remove_lab)
    run_parser = subparsers.add_parser("run", help="run a command on a host as root")
    power_parsers = [
        subparsers.add_parser("off", help="power off a host without a shutdown"),
        subparsers.add_parser("on", help="power on a host"),
        subparsers.add_parser("reboot", help="reboot a host, and reset its network state"),
    ]
    for subparser in (up_parser, down_parser, run_parser, *power_parsers):
        subparser.add_argument("lab")
    for subparser in (run_parser, *power_parsers):
        subparser.add_argument("host")
    run_parser.add_argument("command", nargs=argparse.REMAINDER)
    run_parser.set_defaults(do=_run_on_host)
    for subparser in power_parsers:
        subparser.set_defaults(do=_set_power)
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
