"""`make demo`: runs two load balancer scenarios and, as root, three gateway scenarios. Exits with 0 if all end as
expected."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from rocinante.tools.netns.network import DemoError
from tests.e2e.demo import balancers
from tests.e2e.demo.scenes import Act, Stage, Transfer
from tests.e2e.demo.screen import Screen

_INTRODUCTION = """\
A user receives from a server, in four ways. Between them are Linux gateways that translate addresses, and keepalived, \
which moves the users' gateway address to the next one when one dies. Each place below is a tenth of a second: in █ \
something came, in · nothing.
"""
_PLAYED_MB = 1.7
"""Size of each download, which takes about five seconds."""


def main() -> int:
    """Runs the demo and returns the exit status."""
    for ends in (signal.SIGTERM, signal.SIGHUP):  # Handle them like Ctrl-C, so that the namespaces are removed.
        signal.signal(ends, signal.default_int_handler)
    screen = Screen()
    directory = Path(tempfile.mkdtemp(prefix="rocinante-demo-"))
    try:
        (directory / "balancers").mkdir()
        good = balancers.play(directory / "balancers", screen)
        screen.say("How to write such a balancer: docs/balancer.md.\n")
        if os.geteuid() == 0:
            good = gateways(directory, screen) and good
        else:
            screen.say("`sudo make demo` continues with gateways, whose forwarded connections survive.")
    except DemoError as error:
        screen.close()
        print(f"demo: {error}; logs are in {directory}", file=sys.stderr)
        return error.status
    except KeyboardInterrupt:
        screen.close()
        good = True
    if good:
        shutil.rmtree(directory)
    else:
        print(f"demo: a scenario did not end as expected; logs are in {directory}", file=sys.stderr)
    return 0 if good else 1


def gateways(directory: Path, screen: Screen) -> bool:
    """Runs the gateway scenarios, which require root. Returns whether all ended as expected."""
    screen.say(_INTRODUCTION)
    with Stage(directory) as stage:
        good = all([without(stage, screen), with_agents(stage, screen), datacenter(stage, screen)])
    screen.say("How to set this up: docs/conntrack.md. The demo's namespaces and processes have been removed.")
    return good


def without(stage: Stage, screen: Screen) -> bool:
    """Kills a gateway that runs no agent. Returns whether all connections broke, as expected."""
    screen.begin("3  Without Rocinante, a gateway is killed")
    first, _ = stage.add_gateways("", "", agents=False)
    act = stage.play(first.die, megabytes=_PLAYED_MB, patience_s=3.0, show=screen.show)
    broken = [each for each in act.transfers if not each.whole]
    text = (
        f"gateway2 took over after {_taken_s(act):.1f} s without their state: {_count(broken, act)} connections broke."
    )
    screen.end(act, text, good=False)
    stage.remove_gateways()
    return len(broken) == len(act.transfers)


def with_agents(stage: Stage, screen: Screen) -> bool:
    screen.begin("4  With Rocinante's agent, a gateway is killed")
    stage.add_datacenters("dc1", "dc2")
    first, *_ = stage.add_gateways("dc1", "dc1", "dc2")
    act = stage.play(first.die, megabytes=_PLAYED_MB, show=screen.show)
    return _lived(act, screen, "gateway2")


def datacenter(stage: Stage, screen: Screen) -> bool:
    screen.begin("5  A datacenter is killed: gateway2 and the Rocinante cluster in dc1")

    def death() -> None:
        stage.gateways[1].die()
        stage.kill_datacenter("dc1")

    act = stage.play(death, megabytes=_PLAYED_MB, show=screen.show)
    return _lived(act, screen, "gateway3 in dc2")


def _lived(act: Act, screen: Screen, gateway: str) -> bool:
    whole = [each for each in act.transfers if each.whole]
    good = len(whole) == len(act.transfers)
    text = f"{_count(whole, act).capitalize()} connections survived on {gateway} after a pause of {act.gap_s:.2f} s."
    screen.end(act, text, good=good)
    return good


def _count(some: list[Transfer], act: Act) -> str:
    return f"all {len(some)}" if len(some) == len(act.transfers) else f"{len(some)} of {len(act.transfers)}"


def _taken_s(act: Act) -> float:
    """Returns the seconds from the gateway failure until the next gateway held the virtual address."""
    return next((since_s - act.died_s for since_s, name in act.held[1:] if name), 0.0)


if __name__ == "__main__":
    raise SystemExit(main())
