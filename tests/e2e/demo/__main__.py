"""`make demo`: runs two load balancer scenarios and, as root, seven gateway scenarios. Exits with 0 if all end as
expected."""

import os
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from rocinante.tools.netns.network import NetnsError
from rocinante.tools.netns.topology import GatewayLab
from tests.e2e.demo import balancers
from tests.e2e.demo.drain import DrainScene
from tests.e2e.demo.routed import open_evacuation_lab, run_evacuation, run_route_move
from tests.e2e.demo.scenes import (
    FailoverResult,
    Transfer,
    run_failover,
    start_download_server,
)
from tests.e2e.demo.screen import DemoScreen

_INTRODUCTION = """\
A client runs four downloads from a server through Linux NAT gateways. When a gateway fails, keepalived moves the \
virtual address to the next one. Each character below is a tenth of a second: \
█ means that data arrived, and · that none did.
"""
_DOWNLOAD_MB = 1.7
"""Size of each download, which takes about five seconds."""


def main() -> int:
    """Runs the demo and returns the exit status."""
    # Handle them like Ctrl-C, so that the namespaces are removed.
    for signal_number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(signal_number, signal.default_int_handler)
    screen = DemoScreen()
    directory = Path(tempfile.mkdtemp(prefix="rocinante-demo-"))
    try:
        (directory / "balancers").mkdir()
        succeeded = balancers.run_balancer_scenarios(directory / "balancers", screen)
        screen.print_line("How to write such a balancer: docs/balancer.md.\n")
        if os.geteuid() == 0:
            succeeded = run_gateway_scenarios(directory, screen) and succeeded
        else:
            screen.print_line("`sudo make demo` continues with gateways, whose forwarded connections survive.")
    except NetnsError as error:
        screen.close()
        print(f"demo: {error}; logs are in {directory}", file=sys.stderr)
        return error.status
    except KeyboardInterrupt:
        screen.close()
        succeeded = True
    if succeeded:
        shutil.rmtree(directory)
    else:
        print(f"demo: a scenario did not end as expected; logs are in {directory}", file=sys.stderr)
    return 0 if succeeded else 1


def run_gateway_scenarios(directory: Path, screen: DemoScreen) -> bool:
    """Runs the gateway scenarios, which require root. Returns whether all ended as expected."""
    screen.print_line(_INTRODUCTION)
    with GatewayLab(directory) as lab:
        start_download_server(lab)
        scenarios = (run_without_agents, run_with_agents, run_drain)
        outcomes = [scenario(lab, screen) for scenario in scenarios]
    outcomes += [run_routed(directory, screen, has_agents=has_agents) for has_agents in (False, True)]
    outcomes.append(run_evacuations(directory, screen))
    screen.print_line(
        "How to set this up: docs/conntrack.md, docs/tcp-udp.md and docs/failover.md. The demo's namespaces and "
        "processes have been removed."
    )
    return all(outcomes)


def run_without_agents(lab: GatewayLab, screen: DemoScreen) -> bool:
    """Kills a gateway that runs no agent. Returns whether all connections broke, as expected."""
    screen.start_scenario("3  Without Rocinante, a gateway is killed")
    first, _ = lab.add_gateways("", "", agents=False)
    result = run_failover(
        lab, first.power_off, megabytes=_DOWNLOAD_MB, idle_timeout_s=3.0, on_progress=screen.print_progress
    )
    broken = [transfer for transfer in result.transfers if not transfer.is_complete]
    text = (
        f"gateway2 took over after {_takeover_s(result):.1f} s without their state: "
        f"{_format_count(broken, result)} connections broke."
    )
    screen.end(result, text, is_success=False)
    lab.remove_gateways()
    return len(broken) == len(result.transfers)


def run_with_agents(lab: GatewayLab, screen: DemoScreen) -> bool:
    screen.start_scenario("4  With Rocinante's agent, a gateway is killed")
    lab.add_datacenters("dc1")
    first, *_ = lab.add_gateways("dc1", "dc1")
    result = run_failover(lab, first.power_off, megabytes=_DOWNLOAD_MB, on_progress=screen.print_progress)
    return _report_survival(result, screen, "gateway2")


def run_routed(directory: Path, screen: DemoScreen, *, has_agents: bool) -> bool:
    title = "7  With Rocinante" if has_agents else "6  Without Rocinante"
    screen.start_scenario(f"{title}, BGP moves a service to another datacenter")
    result = run_route_move(
        directory / ("routed" if has_agents else "static"),
        has_agents=has_agents,
        megabytes=_DOWNLOAD_MB,
        idle_timeout_s=3.0,
        on_progress=screen.print_progress,
    )
    has_survived = result.transfers[0].is_complete
    if has_survived:
        text = f"The download continued through dc2 after a pause of {result.gap_s:.2f} s."
    else:
        text = "The gateway in dc2 did not know the connection, so the download broke."
    screen.end(result, text, is_success=has_survived)
    return has_survived == has_agents


def run_evacuations(directory: Path, screen: DemoScreen) -> bool:
    """Returns whether the first evacuation was undone, the second one verified, and both downloads survived."""
    scenarios = {
        "undone": "8  `failover evacuate dc1`, with a hidden filter in dc2 (0.4 s per character)",
        "moved": "9  The same command, after the filter is removed (0.4 s per character)",
    }
    outcomes = []
    with open_evacuation_lab(directory / "evacuation") as lab:
        for expected, title in scenarios.items():
            screen.start_scenario(title, char_s=0.4)
            result, move = run_evacuation(lab, has_filter=expected == "undone", on_progress=screen.print_progress)
            outcomes.append(move["outcome"] == expected and result.transfers[0].is_complete)
            screen.end(result, move["message"], is_success=outcomes[-1])
    return all(outcomes)


def run_drain(lab: GatewayLab, screen: DemoScreen) -> bool:
    screen.start_scenario("5  A gateway balances, and a backend is drained (0.2 s per character)", char_s=0.2)
    lab.remove_gateways()
    result = DrainScene(lab, "dc1", screen.print_progress).run(_DOWNLOAD_MB)
    complete = sum(transfer.is_complete for _, transfer in result.transfers)
    text = (
        "`backend drain --wait` returned after downloads 1 and 2 had finished. "
        "Downloads 3 and 4 went to the other backend, and none was cut."
        if result.is_as_expected
        else f"`backend drain --wait` exited with {result.exit_status}. {complete} of {len(result.transfers)} "
        f"downloads finished, on the backends {', '.join(result.served_by)}."
    )
    screen.end(result, text, is_success=result.is_as_expected)
    return result.is_as_expected


def _report_survival(result: FailoverResult, screen: DemoScreen, gateway: str) -> bool:
    survivors = [transfer for transfer in result.transfers if transfer.is_complete]
    succeeded = len(survivors) == len(result.transfers)
    text = (
        f"{_format_count(survivors, result).capitalize()} connections survived on {gateway} after a pause of "
        f"{result.gap_s:.2f} s."
    )
    screen.end(result, text, is_success=succeeded)
    return succeeded


def _format_count(transfers: list[Transfer], result: FailoverResult) -> str:
    return (
        f"all {len(transfers)}"
        if len(transfers) == len(result.transfers)
        else f"{len(transfers)} of {len(result.transfers)}"
    )


def _takeover_s(result: FailoverResult) -> float:
    """Returns the seconds from the gateway failure until the next gateway held the virtual address."""
    return next((since_s - result.failed_at_s for since_s, name in result.address_owners[1:] if name), 0.0)


if __name__ == "__main__":
    raise SystemExit(main())
