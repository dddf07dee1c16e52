"""Measures the time until both gateways of a pair have no flow to a disabled backend that had all of them."""

import subprocess
import time
from dataclasses import dataclass
from typing import Final

from rocinante.tools.netns.network import NamespaceHost
from rocinante.tools.netns.topology import GatewayLab
from tests.benchmarks.gateway_deployment import count_entries
from tests.benchmarks.gateway_pair import BACKENDS, FILL_FILTER, FILL_SCRIPT, BalancingPair

_TIMEOUT_S: Final = 60.0


@dataclass(frozen=True)
class DisableResult:
    disable_s: float
    standby_s: float

    def __str__(self) -> str:
        return f"flows gone after {self.disable_s:.2f} s, at the standby after {self.standby_s:.2f} s"


def measure_disable(pair: BalancingPair, flows: int) -> DisableResult:
    lab, deployment = pair.lab, pair.deployment
    gateways = deployment.gateways
    pair.run_client("probe", *deployment.sources)  # finds the addresses that hash to the first backend
    sources = [line.partition("src=")[2].split()[0] for line in _list_flows(gateways[0])]
    pair.run_client("fill", str(flows - len(sources)), *sources)
    pair.wait_until_idle()
    lab.wait_until("the standby has the flows", lambda: len(_list_flows(gateways[1])) >= 0.99 * flows)
    counts = [len(_list_flows(gateway)) for gateway in gateways]
    if counts[0] != flows:
        raise SystemExit(f"the gateways have {counts} of {flows} flows")
    watchers = [_start_watcher(lab, gateway, count) for gateway, count in zip(gateways, counts, strict=True)]
    started_s, durations_s = time.monotonic(), []
    pair.disable(BACKENDS[0])
    for gateway, watcher in zip(gateways, watchers, strict=True):
        watcher.communicate(timeout=_TIMEOUT_S)
        lab.wait_until(f"{gateway.name} has no flow", lambda gateway=gateway: not _list_flows(gateway))
        durations_s.append(time.monotonic() - started_s)
    return DisableResult(*durations_s)


def _list_flows(gateway: NamespaceHost) -> list[str]:
    """Returns the entries of the first backend in the service that `fill` uses."""
    return gateway.run("conntrack", "-L", *FILL_FILTER, "--reply-src", BACKENDS[0]).splitlines()


def _start_watcher(lab: GatewayLab, gateway: NamespaceHost, flows: int) -> subprocess.Popen[bytes]:
    """Starts a process that exits when few of the flows are left. Listing all of them would slow their removal."""
    remaining = count_entries(gateway) - int(0.98 * flows)
    log = lab.directory / "watcher.log"
    watcher = gateway.start_python(*FILL_SCRIPT, "await-count", str(remaining), log=log, pipe=True)
    assert watcher.stdout is not None
    watcher.stdout.readline()
    return watcher
